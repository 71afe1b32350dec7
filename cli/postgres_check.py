"""Checks before nodes start: this machine must be able to run them, their backend's driver must be
installed, and on PostgreSQL each node's schema name must be valid."""

from __future__ import annotations

import click

from allsource.config.backends import BACKENDS, Traits
from allsource.config.schema import Settings
from allsource.storage.model.errors import StorageFault
from allsource.storage.platform import require_posix, require_rocksdb
from allsource.storage.postgres.failures import driver
from allsource.storage.postgres.target import node_target


def require_platform(traits: Traits) -> None:
    """Raise `StorageFault` if this platform cannot run a node with such a backend."""
    if traits.in_data_dir:
        require_rocksdb()
    require_posix("a node")


def require_driver(settings: Settings, backend: str | None = None) -> None:
    """Raise `ClickException` if nodes cannot run here. `backend` overrides the one in the settings."""
    traits = BACKENDS[backend] if backend else settings.storage.traits
    if traits.in_server and (wrong := schema_fault(settings)) is not None:
        raise click.ClickException(wrong)
    try:
        require_platform(traits)
        if traits.in_server:
            driver()
    except StorageFault as error:
        raise click.ClickException(error.message) from None


def schema_fault(settings: Settings) -> str | None:
    """The first error in the nodes' schema names, or None."""
    if settings.storage.traits.in_server:
        for node in settings.nodes:
            try:
                node_target(settings.storage.dsn, node.id)
            except StorageFault as error:
                return f"{node.id}: {error.message}"
    return None
