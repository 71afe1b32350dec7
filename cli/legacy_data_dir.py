"""Detects data in the wrong place because a relative `data_dir` was resolved differently.

A relative `data_dir` is resolved against the config file's directory. Older releases resolve it against the
current directory. If the events are only in the old location, the node must not start with an empty store;
it reports where they are and how to move them.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import click

from allsource.config.schema import Settings
from allsource.storage.files.format import read_format
from allsource.storage.model.errors import StorageFault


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
    parent, found, wanted = (
        shlex.quote(str(path)) for path in (store.data_dir.parent, store.found, store.data_dir)
    )
    room = f"rmdir {wanted}" if store.data_dir.exists() else f"mkdir -p {parent}"
    return f"{room} && mv {found} {wanted}"
