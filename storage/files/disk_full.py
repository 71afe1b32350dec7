"""Recognizes a full disk: no free bytes or inodes, an exceeded quota, or a file size limit.

The remedy is the same for all of these, so they share two errors. `DiskFull` means that the request changed
nothing and can be retried. `DiskRanFull` means that a write was in flight, and the database rejects writes
until it is reopened.
"""

import errno
from pathlib import Path

from allsource.storage.model.errors import DiskFull, DiskRanFull

_NUMBERS = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG))
_WORDS = ("No space left on device", "Disk quota exceeded", "File too large")
"""The same errors as they appear in RocksDB's messages (`strerror`)."""

_MEANS = "the disk is full: no bytes or no inodes are left, or a quota is reached"


def means_full(error: BaseException) -> bool:
    """Whether an error from the operating system or RocksDB means that the disk is full."""
    if isinstance(error, OSError):
        return error.errno in _NUMBERS
    text = str(error)
    return any(words in text for words in _WORDS)


def disk_full(doing: str, path: Path) -> DiskFull:
    """The error for an operation that had no effect because the disk is full."""
    return DiskFull(f"cannot {doing} {path}: {_MEANS}; free some space, then try again", path=str(path))


def disk_ran_full(path: Path) -> DiskRanFull:
    """The error for a write or sync during which the disk filled up."""
    return DiskRanFull(
        f"{path}: {_MEANS}, in the middle of a write; free some space, then start again", path=str(path)
    )
