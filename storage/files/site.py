"""Where a data directory's files are. A copy has the contents of its original, but another site.

Older files that are written over a store's own keep their site. Three things prove that:

- db/STARTED has another file's creation time in it. Each start and each clean stop re-creates the file, and
  writes its own creation time into it.
- SYNCED is behind the sequence number in db/STARTED. A copy from before that file existed leaves it alone.
- The files of a later start lie beside the database's own.

A tool that sets the times of SYNCED leaves a trace too. So does `chmod`, so that proves nothing.
"""

import hashlib
import os
import struct
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from allsource.storage.files.directory import DataDirectory
from allsource.storage.files.durable import FILE_MODE, write_durably
from allsource.storage.files.synced import SyncedMark
from allsource.storage.model.recovery.restores import Site

_STARTED, _RESTORED = "STARTED", b"restored"
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
# From <linux/stat.h> and <fcntl.h>: the flags of statx(2), and its fields `stx_mask`, `stx_btime` and
# `stx_mnt_id`.
_AT_FDCWD, _BIRTH_TIME, _MOUNT_ID, _UNIQUE_MOUNT_ID = -100, 0x800, 0x1000, 0x4000
_STATX = struct.Struct("=I76xqI52xQ104x")


def site_of(directory: DataDirectory) -> Site:
    """The site of an open store. Raises `OSError`.

    SYNCED stands for the files, because it changes with the data: even a tool that skips unchanged files
    replaces it. The database's lock file is never written, so it changes only if a copy overwrites it,
    if its owner or mode is set, or by `keep_traces`.
    """
    status, (birth, mount) = directory.synced.stat(), _birth_and_mount(directory.synced)
    boot = overwritten = ""
    with suppress(OSError):
        boot = _BOOT_ID.read_text().strip()
    with suppress(FileNotFoundError):
        overwritten = str((directory.database / "LOCK").stat().st_ctime_ns)
    # A new file can get the inode number of a deleted one, so that is the last resort.
    return Site(birth or str(status.st_ino), f"{boot}/{status.st_dev}/{overwritten}", mount, bool(birth))


def keep_traces(directory: DataDirectory, mark: SyncedMark) -> None:
    """Record the traces of an overwrite that opening the database would wipe out. Raises `OSError`."""
    status = directory.synced.stat()
    if status.st_ctime_ns != status.st_mtime_ns:  # a write sets both
        with suppress(OSError):
            os.utime(directory.database / "LOCK")
    sequence = _started(directory).partition(b" ")[2]
    is_behind = sequence.isdigit() and mark.sequence < int(sequence)
    if is_behind or _has_later_start(directory.database):
        declare_restored(directory)


def _has_later_start(database: Path) -> bool:
    """Whether a start has succeeded after the one that CURRENT records. RocksDB numbers its files in order.
    A start writes a MANIFEST, names it in CURRENT, and only then writes its OPTIONS."""

    def numbers(names: Iterable[str]) -> list[int]:
        return [int(number) for name in names if (number := name.partition("-")[2]).isdecimal()]

    current = numbers((database / "CURRENT").read_text(errors="replace").split())
    manifests, options = (
        numbers(p.name for p in database.glob(kind)) for kind in ("MANIFEST-*", "OPTIONS-*")
    )
    return any(own < other < max(options, default=0) for own in current for other in manifests)


def is_overwritten(directory: DataDirectory) -> bool:
    """Whether db/STARTED has the content of another file, or records a proof. Raises `OSError`."""
    if not (content := _started(directory).partition(b" ")[0]):
        return False
    return (
        content == _RESTORED
        or content != _birth_and_mount(directory.database / _STARTED)[0].encode() != b""
    )


def _started(directory: DataDirectory) -> bytes:
    try:
        return (directory.database / _STARTED).read_bytes().strip(b"\0")  # a power cut can leave zeros
    except FileNotFoundError:
        return b""


def renew_marker(directory: DataDirectory, mark: SyncedMark) -> None:
    """Re-create db/STARTED. A missing or empty file proves nothing, so it needs no sync, and may fail."""
    path = directory.database / _STARTED
    with suppress(OSError):
        path.unlink(missing_ok=True)
        sequence = mark.make_durable()
        path.touch(FILE_MODE)
        path.write_text(f"{_birth_and_mount(path)[0]} {sequence}")


def declare_restored(directory: DataDirectory) -> None:
    """Make the next start treat the files as overwritten. Raises `OSError`."""
    write_durably(directory.database / _STARTED, _RESTORED)


def file_system_id(path: Path) -> str:
    """A name that all processes and containers of one running kernel give to the file system of `path`, and
    to no other. Empty if the path does not exist, or the system does not identify its boot."""
    try:
        name = f"{_BOOT_ID.read_text().strip()}/{path.stat().st_dev}"
    except OSError:
        return ""
    return hashlib.sha256(name.encode()).hexdigest()[:16]


def _birth_and_mount(path: Path) -> tuple[str, str]:
    """When the file was created, and the id of its mount. Each is empty if the system does not tell."""
    import ctypes  # Python may lack it, and the commands of a client load this module

    statx, result = getattr(ctypes.CDLL(None), "statx", None), ctypes.create_string_buffer(_STATX.size)
    wanted = _BIRTH_TIME | _MOUNT_ID | _UNIQUE_MOUNT_ID
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, wanted, result):
        return str(getattr(path.stat(), "st_birthtime", "")), ""
    known, seconds, nanoseconds, mount = _STATX.unpack(result.raw)
    return (
        f"{seconds}.{nanoseconds:09}" if known & _BIRTH_TIME and seconds else "",
        str(mount) if known & (_MOUNT_ID | _UNIQUE_MOUNT_ID) else "",
    )
