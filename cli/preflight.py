"""Checks before nodes start.

This machine must be able to run them, their backend's driver must be installed, on PostgreSQL each node's
schema name must be valid, and their data must not be in another place.

A relative `data_dir` is resolved against the config file's directory. If the events are only below the
current directory, the node must not start with an empty store; it reports where they are and how to move
them.
"""

import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import click

from allsource.config.backends import BACKENDS, Traits
from allsource.config.load import is_pipe
from allsource.config.schema import NodeSettings, Settings
from allsource.config.values import file_of
from allsource.node.bootstrap.store_record import StoreRecord
from allsource.storage.files.directory import RESTORING
from allsource.storage.files.format import FORMAT, read_format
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


def reject_pipes(settings: Settings, file: Path, nodes: Sequence[NodeSettings]) -> None:
    """Raise `UsageError` if the nodes that this process starts could not read one of their files."""
    users = [file_of(settings.auth.users_file, node.id) for node in nodes if settings.auth.users_file]
    if path := next(filter(is_pipe, (file, *settings.secret_files, *users)), None):
        raise click.UsageError(
            f"{path} is a pipe, and each node reads it again when it starts. Use a regular file, with"
            " {env: NAME} for the values that must stay out of it"
        )


# -- misplaced data


class Misplaced(NamedTuple):
    """A node whose events are in `found` instead of `data_dir`."""

    node_id: str
    found: Path
    data_dir: Path


class MisplacedData(click.ClickException):
    """Reports misplaced data, with the commands that move it."""

    exit_code = 73  # EX_CANTCREAT, as for every unusable data directory

    def __init__(self, misplaced: Sequence[Misplaced]) -> None:
        moves = "".join(f"\n  {_move(store)}" for store in misplaced)
        ids = ", ".join(store.node_id for store in misplaced)
        super().__init__(
            f"{misplaced[0].data_dir.parent} has no data of {ids}, but the current directory does. A"
            " relative data_dir is resolved against the config file's directory. Move the"
            f" data:{moves}\nTo start with an empty store instead, run the command from another directory"
        )


def reject_misplaced_data(settings: Settings, file: Path, node_ids: Sequence[str]) -> None:
    """Raise `MisplacedData` if a node would start empty although its events are in the old location."""
    if not settings.storage.traits.in_data_dir:
        return
    stores = [store for node_id in node_ids if (store := misplaced(settings, file, node_id, Path.cwd()))]
    if stores:
        raise MisplacedData(stores)


class MissingStore(click.ClickException):
    """A machine that is the whole cluster would found a second store."""

    exit_code = 73  # EX_CANTCREAT


def reject_missing_store(record: StoreRecord | None, nodes: Sequence[NodeSettings]) -> None:
    """Raise `MissingStore` if a store was founded on this machine, and none of its `nodes` has data."""
    if record is None or not (files := record.found()):
        return
    if not any(
        os.path.exists(node.data_dir / name) for node in nodes for name in (FORMAT, RESTORING, "db")
    ):
        raise MissingStore(
            f"{record.data_dir} had a store, but has none now. Mount its volume, or restore a backup. To"
            f" start a new, empty store instead, run: rm {shlex.join(map(str, files))}"
        )


class OutsideVolume(click.ClickException):
    """A data directory would be created outside the volume that holds its machine's first one."""

    exit_code = 73  # EX_CANTCREAT


def reject_leaving_a_volume(settings: Settings, nodes: Sequence[NodeSettings]) -> None:
    """Raise if a node's directory would be created beside a mount point. It would be on another file
    system than the operator chose, and in a container it would be lost at the next start."""
    for node in nodes if settings.storage.traits.in_data_dir else ():
        first = settings.node(node.machine_id).data_dir
        if node.machine and os.path.ismount(os.path.realpath(first)) and not node.data_dir.exists():
            raise OutsideVolume(
                f"{first} is a mount point, so {node.data_dir}, the data directory of {node.id}, would be"
                " outside that volume. Create or mount that directory yourself, or move the data into a"
                " subdirectory of the volume and name that as `data_dir`"
            )


def misplaced(settings: Settings, file: Path, node_id: str, here: Path) -> Misplaced | None:
    """Find a node's events in its `data_dir` as resolved against `here`, if the real one is empty."""
    wanted = settings.node(node_id).data_dir
    candidate = Path(os.path.normpath(here / os.path.relpath(wanted, Path(os.path.abspath(file)).parent)))
    try:
        if candidate == wanted or read_format(wanted) is not None:
            return None
        theirs = read_format(candidate)
    except StorageFault:  # opening the store reports the error
        return None
    if theirs is None or (theirs.cluster_id, theirs.node_id) != (settings.cluster_id, node_id):
        return None
    return Misplaced(node_id, candidate, wanted)


def _move(store: Misplaced) -> str:
    parent, actual, wanted = (
        shlex.quote(str(path)) for path in (store.data_dir.parent, store.found, store.data_dir)
    )
    room = f"rmdir {wanted}" if store.data_dir.exists() else f"mkdir -p {parent}"
    return f"{room} && mv {actual} {wanted}"
