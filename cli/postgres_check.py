"""Checks before nodes start on PostgreSQL: the optional driver must be installed, and each node's schema
name must be valid."""

from __future__ import annotations

import click

from allsource.config.schema import Settings
from allsource.storage.model.errors import StorageFault
from allsource.storage.postgres.driver import driver, node_target


def require_driver(settings: Settings) -> None:
    """Raise `ClickException` if the driver is missing or a schema name is invalid."""
    if not settings.storage.traits.in_server:
        return
    if (wrong := schema_fault(settings)) is not None:
        raise click.ClickException(wrong)
    try:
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
