"""The disk to which a command writes a backup or an export.

A node may use the same disk. The command then stops early enough for the node to keep accepting appends.
"""

from __future__ import annotations

import errno
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from allsource.cli.targets import Target
from allsource.config.disk import reserve_on, working_bytes_on
from allsource.config.resources import withheld_bytes
from allsource.storage.files.checkpoint import size_of
from allsource.storage.files.disk_full import means_full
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
    """What must stay free for the nodes on the disk."""

    @classmethod
    def of(cls, path: Path, target: Target) -> OutputDisk:
        """Look for the nodes of `target` on the disk of `path`."""
        place, nodes = _nearest_existing(path), dict[Path, str]()
        for node, data_dir in target.data_dirs:
            with suppress(OSError):  # the node runs on another machine
                if data_dir.stat().st_dev == place.stat().st_dev:
                    nodes.setdefault(data_dir, node)
        if not nodes:
            return cls(path)
        size = shutil.disk_usage(place).total
        # A node sizes its reserve at its start, and a file system in a pool may have shrunk since.
        reserve = reserve_on(sys.maxsize, target.reserve_bytes)
        margin = min(reserve_on(size, target.reserve_bytes), MARGIN_BYTES_MAX)
        most = working_bytes_on(size, target.buffer_bytes)
        # A store's working space is at most its size.
        working = sum(min(most, size_of(each)) if os.access(each, os.R_OK) else most for each in nodes)
        return cls(path, next(iter(nodes.values())), withheld_bytes(place) + working + reserve + margin)

    def check(self, size: int) -> None:
        """Raise `NodeNeedsSpace` unless the node can spare `size` more bytes."""
        if (
            self.kept_bytes
            and shutil.disk_usage(_nearest_existing(self.path)).free - size < self.kept_bytes
        ):
            reason = (
                f"node {self.node} uses the same disk, and needs {self.kept_bytes >> 20:,} MiB to stay free"
            )
            raise NodeNeedsSpace(errno.ENOSPC, reason)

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


def _nearest_existing(path: Path) -> Path:
    return next(each for each in (path, *path.absolute().parents) if each.exists())
