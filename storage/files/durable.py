"""Durable writes of small files that only the current user can read."""

import errno
import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from allsource.storage.files.disk_full import disk_full, means_full
from allsource.storage.model.errors import StorageFault
from allsource.storage.platform import IS_POSIX

if IS_POSIX:
    import fcntl

DIRECTORY_MODE, FILE_MODE = 0o700, 0o600
"""Private to the user regardless of the umask, because events may be confidential. The backend's files
follow the umask, but the directory's mode protects them. Commands also set their umask to 077."""

_UNSUPPORTED = frozenset((errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY))


def fsync(descriptor: int) -> None:
    """Make a file durable. On macOS, `os.fsync` leaves the data in the drive's cache, so this uses
    `F_FULLFSYNC` unless the file system lacks it. An I/O error is never retried (RULES.md rule 16)."""
    command: int | None = getattr(fcntl, "F_FULLFSYNC", None) if IS_POSIX else None
    if command is not None:
        try:
            fcntl.fcntl(descriptor, command)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            return
    os.fsync(descriptor)


def flush_drive_cache(directory: Path) -> None:
    """Make durable what RocksDB has synced in a directory. Does nothing except on macOS.

    The macOS wheel of rocksdict is built without `HAVE_FULLFSYNC`, so RocksDB calls plain `fsync` there.
    `F_FULLFSYNC` flushes the whole cache of the drive, whichever of its files it is called on.
    """
    if hasattr(fcntl, "F_FULLFSYNC"):
        fsync_directory(directory)


def write_durably(path: Path, content: bytes) -> None:
    """Write a file, and sync it and its directory. This is not atomic: to replace a file safely, write
    another one and rename it."""
    with open(path, "wb", opener=_private) as file:
        file.write(content)
        file.flush()
        fsync(file.fileno())
    fsync_directory(path.parent)


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, FILE_MODE)


def fsync_directory(path: Path) -> None:
    """Make the names in a directory durable (creating or renaming a file does not do so by itself)."""
    if not IS_POSIX:  # Windows cannot open a directory
        return
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fsync(directory)
    finally:
        os.close(directory)


@contextmanager
def explained(path: Path, doing: str) -> Iterator[None]:
    """Convert an `OSError` into a `StorageFault` or `DiskFull` about a data directory."""
    try:
        yield
    except OSError as error:
        if means_full(error):
            raise disk_full(f"{doing} the data directory", path) from error
        advice = ""
        if IS_POSIX and error.errno == errno.EACCES:
            command = f"chown -R {os.geteuid()}:{os.getegid()} {shlex.quote(os.path.realpath(path))}"
            advice = f". If another user has copied or restored it, run as root: {command}"
        raise StorageFault(
            f"cannot {doing} the data directory {path}: {error.strerror or error};"
            f" make it a directory that this user may read and write, or choose another data_dir{advice}",
            path=str(path),
        ) from error
