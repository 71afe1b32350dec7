"""The disk to which a command writes a backup or an export.

A node may use the same disk. The command then stops early enough for the node to keep accepting appends.
"""

import errno
import os
import shutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from allsource.cli.targets import Target
from allsource.config.disk import reserve_on, working_bytes_on
from allsource.config.resources import KEEP_FREE_VARIABLE, mounts_sharing_space, share_space, withheld_bytes
from allsource.config.schema import StorageSettings
from allsource.config.values import AUTO
from allsource.storage.files.checkpoint import size_of
from allsource.storage.files.disk_full import means_full
from allsource.storage.files.site import file_system_id
from allsource.storage.model.errors import DiskFull

MARGIN_BYTES_MAX = 256 << 20
"""A command leaves a second reserve of up to this size, for the appends that follow it."""


class NodeNeedsSpace(OSError):
    """A write would take the space that a node needs. Callers treat it like a full disk."""


class OutputDisk(NamedTuple):
    """The disk of a path, which need not exist yet."""

    path: Path
    node: str = ""
    """A node that uses the disk; empty if none is known."""
    kept_bytes: int = 0
    """What must stay free for the nodes on the disk, and for an orchestrator (`withheld_bytes`)."""

    @classmethod
    def of(cls, path: Path, target: Target, view: Mapping[str, Any] = {}) -> OutputDisk:
        """Look for nodes on the disk of `path`: in the config file of `target`, and else in `view`, the
        status of its cluster."""
        place = _nearest_existing(path)
        mounts = [place, *mounts_sharing_space(place)]  # these may have other device numbers
        size, withheld = shutil.disk_usage(place).total, max(map(withheld_bytes, mounts))
        stores = _configured(place, target) or _running(mounts, view)
        if not stores:
            return cls(path, "", withheld and withheld + reserve_on(size, AUTO))
        reserve = max(store.reserve_bytes for store in stores)
        margin = min(reserve_on(size, reserve), MARGIN_BYTES_MAX)
        most = working_bytes_on(size, target.buffer_bytes or StorageSettings().write_buffer_bytes)
        working = sum(min(most, store.stored_bytes) for store in stores)  # it is at most a store's size
        # A node sizes its reserve at its start, and a file system in a pool may have shrunk since.
        return cls(path, stores[0].node, withheld + working + reserve_on(sys.maxsize, reserve) + margin)

    def check(self, size: int) -> None:
        """Raise `NodeNeedsSpace` unless the disk can spare `size` more bytes."""
        if (
            self.kept_bytes
            and shutil.disk_usage(_nearest_existing(self.path)).free - size < self.kept_bytes
        ):
            who = f"node {self.node} uses the same disk, and" if self.node else KEEP_FREE_VARIABLE
            raise NodeNeedsSpace(errno.ENOSPC, f"{who} needs {self.kept_bytes >> 20:,} MiB to stay free")

    def full(self, error: OSError, outcome: str) -> DiskFull:
        """The message for an error that `means_full`. `outcome` says what the command has left behind."""
        return DiskFull(
            f"no space for {self.path}: {error.strerror}. {outcome}. Free some space, or use another disk",
            path=str(self.path),
        )

    @contextmanager
    def explained(self, outcome: str) -> Iterator[None]:
        """Raise `full` if the block runs out of space."""
        try:
            yield
        except OSError as error:
            if not means_full(error):
                raise
            raise self.full(error, outcome) from error


class _Store(NamedTuple):
    """A node's data directory."""

    node: str
    reserve_bytes: int
    stored_bytes: int = sys.maxsize
    """The default stands for an unknown size."""


def _configured(place: Path, target: Target) -> list[_Store]:
    stores = dict[Path, _Store]()
    for node, data_dir in target.data_dirs:
        with suppress(OSError):  # the node runs on another machine
            if data_dir not in stores and share_space(data_dir, place):
                stored = size_of(data_dir) if os.access(data_dir, os.R_OK) else sys.maxsize
                stores[data_dir] = _Store(node, target.reserve_bytes, stored)
    return list(stores.values())


def _running(mounts: list[Path], view: Mapping[str, Any]) -> list[_Store]:
    """These need no config file, and may run in another container. Only some users see their sizes."""
    here = set(map(file_system_id, mounts)) - {""}
    machines = (view.get("space") or {}).get("machines", ())
    stored = {machine["machine"]: machine["stored_bytes"] for machine in machines}
    return [
        _Store(node["id"], node["reserve_bytes"], stored.get(node["machine"] or node["id"], sys.maxsize))
        for node in view.get("nodes", ())
        if node.get("file_system_id") in here
    ]


def _nearest_existing(path: Path) -> Path:
    return next(each for each in (path, *path.absolute().parents) if each.exists())
