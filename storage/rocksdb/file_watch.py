"""Detects that another program has deleted, replaced or truncated a file of an open store.

Writes to a deleted file succeed, and so do its syncs. Only the next start would find the loss. The watch
compares each listing of the directory with the one before. RocksDB deletes obsolete files itself, so a
change counts only if the database still needs the file afterwards.

Blob files are not watched: a store opens without them, and a node fetches their partitions again.
"""

import os
import re
from pathlib import Path
from typing import NamedTuple

from allsource.storage.files.directory import DataDirectory
from allsource.storage.files.format import FORMAT
from allsource.storage.rocksdb.database import Database
from allsource.storage.rocksdb.wal import BLOCK_BYTES, FRAGMENT_HEADER_BYTES, log_files

_APPEND_ONLY = re.compile(r"\d+\.log|MANIFEST-\d+")
_DELETION = re.compile(rb'"table_file_deletion", "file_number": (\d+)}')
_LOG_TAIL_BYTES = 1 << 20


class _Seen(NamedTuple):
    inode: int
    size: int = 0
    start: bytes = b""
    """After a truncation, RocksDB's next write restores the file's size, but not its first bytes."""

    def continues(self, earlier: _Seen) -> bool:
        return (
            self.inode == earlier.inode
            and self.size >= earlier.size - BLOCK_BYTES  # closing a log file removes its padding
            and self.start.startswith(earlier.start)
        )


class FileWatch:
    """The files without which a store does not open."""

    def __init__(self, directory: DataDirectory, database: Database) -> None:
        self._database = database
        self._required = [directory.path / FORMAT, directory.synced, database.path / "CURRENT"]
        self._held_open = [directory.synced, database.path]
        self._any_log = database.path / "*.log"
        self._seen: dict[Path, _Seen] = {}
        self._tables: set[str] = set()

    def changed(self) -> list[Path]:
        """The files that are missing, or not the same as at the previous call. It only reads the directory,
        so any thread can call it. Raises `OSError`."""
        if missing := [path for path in self._required if _look_at(path) is None]:
            return missing
        folder = self._database.path
        before, tables_before = self._seen, self._tables  # first, because calls can overlap
        names = os.listdir(folder)
        paths = [*self._held_open, *(folder / name for name in names if _APPEND_ONLY.fullmatch(name))]
        seen = {path: now for path in paths if (now := _look_at(path)) is not None}
        tables = {name for name in names if name.endswith(".sst")}
        changed = [path for path, old in before.items() if not (path in seen and seen[path].continues(old))]
        if gone := tables_before - tables:
            changed += [folder / name for name in sorted(gone - _reported_as_deleted(folder))]
        if not any(path.suffix == ".log" for path in seen) and not log_files(folder):
            changed.append(self._any_log)  # also one that was created after the previous call
        manifest = (folder / "CURRENT").read_text(errors="replace").strip()
        self._seen, self._tables = seen, tables
        return [path for path in changed if not path.name.startswith("MANIFEST-") or path.name == manifest]

    def needed(self, changed: list[Path]) -> list[Path]:
        """Those of the `changed` files that are not obsolete. Call it from the writing thread."""
        db = self._database.db
        has_tables = any(path.suffix == ".sst" for path in changed)
        live = {file["name"].lstrip("/") for file in db.live_files()} if has_tables else set()

        def is_needed(path: Path) -> bool:
            if path.suffix == ".log" and path != self._any_log:
                return int(path.stem) >= (db.property_int_value("rocksdb.min-log-number-to-keep") or 0)
            return path.suffix != ".sst" or path.name in live

        return list(filter(is_needed, changed))

    def save(self, lost: list[Path]) -> bool:
        """If only log files are lost, write their contents from memory into tables. Returns whether the
        store is complete again. Call it from the writing thread.

        After any other loss, the store must not be flushed or closed: RocksDB creates and deletes files by
        their paths, which would corrupt both a directory that was moved away and the one in its place.
        """
        try:
            if any(path.suffix != ".log" for path in lost + self.needed(self.changed())):
                return False
            self._database.db.delete(b"")  # an unused key: RocksDB keeps its log file while that is empty
            for family in (self._database.db, *self._database.families.values()):
                family.flush(wait=True)
        except Exception:  # rocksdict raises plain exceptions
            return False
        return True


def _reported_as_deleted(folder: Path) -> set[str]:
    """Tables that RocksDB has recently deleted itself, according to its LOG. Without this, `needed` would
    list all tables after each compaction, which blocks the event loop of a large store."""
    try:
        with (folder / "LOG").open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _LOG_TAIL_BYTES))
            return {f"{int(number):06}.sst" for number in _DELETION.findall(file.read())}
    except OSError:
        return set()


def _look_at(path: Path) -> _Seen | None:
    try:
        status = path.stat()
        if not _APPEND_ONLY.fullmatch(path.name):
            return _Seen(status.st_ino)
        with path.open("rb", buffering=0) as file:
            return _Seen(status.st_ino, status.st_size, file.read(FRAGMENT_HEADER_BYTES).rstrip(b"\0"))
    except FileNotFoundError, NotADirectoryError:
        return None
