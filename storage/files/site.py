"""Where a data directory's files are. A copy has the contents of its original, but another site.

Older files that are written over a store's own keep their site. The file db/STARTED reveals them: each
start re-creates it, and writes the file's own creation time into it.
"""

import hashlib
import os
import struct
from contextlib import suppress
from pathlib import Path

from allsource.storage.files.directory import DataDirectory
from allsource.storage.files.durable import FILE_MODE, write_durably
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
    or if its owner or mode is set.
    """
    status, (birth, mount) = directory.synced.stat(), _birth_and_mount(directory.synced)
    boot = overwritten = ""
    with suppress(OSError):
        boot = _BOOT_ID.read_text().strip()
    with suppress(FileNotFoundError):
        overwritten = str((directory.database / "LOCK").stat().st_ctime_ns)
    # A new file can get the inode number of a deleted one, so that is the last resort.
    return Site(birth or str(status.st_ino), f"{boot}/{status.st_dev}/{overwritten}", mount, bool(birth))


def is_overwritten(directory: DataDirectory) -> bool:
    """Whether db/STARTED has the content of another file. Raises `OSError`."""
    path = directory.database / _STARTED
    try:
        content = path.read_bytes().strip(b"\0")  # a power cut can leave zeros
    except FileNotFoundError:
        return False
    birth = _birth_and_mount(path)[0].encode()
    return content == _RESTORED or b"" != content != birth != b""


def note_start(directory: DataDirectory) -> None:
    """Re-create db/STARTED. A missing or empty file proves nothing, so it needs no sync, and may fail."""
    path = directory.database / _STARTED
    with suppress(OSError):
        path.unlink(missing_ok=True)
        path.touch(FILE_MODE)
        path.write_text(_birth_and_mount(path)[0])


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
