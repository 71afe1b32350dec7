"""The disk to which a command writes a backup or an export.

A node may use the same disk. The command then stops early enough for the node to keep accepting appends.
"""

from __future__ import annotations

import errno
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from allsource.cli.targets import Target
from allsource.config.disk import reserve_on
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
    """What must stay free for that node."""

    @classmethod
    def of(cls, path: Path, target: Target) -> OutputDisk:
        """Look for a node of `target` on the disk of `path`."""
        for node, data_dir in target.data_dirs:
            with suppress(OSError):  # the node runs on another machine
                if data_dir.stat().st_dev == _nearest_existing(path).stat().st_dev:
                    size = shutil.disk_usage(data_dir).total
                    reserve = reserve_on(size, target.reserve_bytes)
                    return cls(path, node, reserve + min(reserve, MARGIN_BYTES_MAX))
        return cls(path)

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
