"""Removes from the database's files what scavenging has removed from its contents.

A rewritten entry hides its old version, which stays in the write-ahead log, in a table or in a blob file.
The MANIFEST and RocksDB's LOG hold keys but no values, and no key has a label's text. Log files are not
recycled. So a purge:

1. Flushes every column family, which makes the write-ahead log files obsolete.
2. Merges the upper levels into the bottom level. That drops every hidden version, and rewrites only the
   bottom tables that newer ones overlap. No record of the affected ranges is needed.
3. Copies the live entries out of the blob files that have garbage. RocksDB collects only the oldest files,
   so all older ones are copied too.
4. Waits until the obsolete files are deleted. An open iterator delays that.

A *complete* purge does all of it. Otherwise a step runs only if it frees a quarter of what it may rewrite,
which keeps its cost proportional to what was removed.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import accumulate
from pathlib import Path

from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict

from allsource.storage.model.errors import DiskFull, Overloaded, StorageFault
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.contiguity import count_keys
from allsource.storage.rocksdb.database import BlobFile, Database
from allsource.storage.rocksdb.options import COMPACTION_BYTES_MAX
from allsource.storage.rocksdb.pressure import free_bytes
from allsource.storage.rocksdb.reclaim import collecting, files_to_collect, unshared

WORTHWHILE = 1 / 4
"""The share of garbage at which a background purge rewrites files."""
REMOVED_BYTES_MIN = 1 << 20
TOMBSTONES_MIN = 10_000
"""Fewer tombstones delay a seek by less than a few milliseconds."""
TOMBSTONES_MAX = 250_000
"""So many are merged whatever their share, in the families that are read with seeks."""
DELETION_WAIT_S = 30.0
_POLL_S = 0.02
_POLL_S_MAX = 0.5
"""The pause grows to this, because each poll may write RocksDB's options file."""
_JOB_BYTES_MIN = 32 << 20
_BASE_LEVEL_BYTES = 256 << 20
"""What a compaction of level 0 rewrites besides level 0, whatever the limit on its size."""
_LEVEL0_MIB = re.compile(r"^ +0 +\d+ +(\d+)", re.MULTILINE)


def worthwhile_files(files: Sequence[BlobFile], table_bytes: int) -> int:
    """The largest number of oldest blob files whose garbage pays for copying them and the tables."""
    sums = zip(accumulate(f.garbage for f in files), accumulate(f.size for f in files), strict=True)
    return max(
        (
            count
            for count, (garbage, size) in enumerate(sums, 1)
            if files[count - 1].garbage and garbage >= WORTHWHILE * (size + table_bytes)
        ),
        default=0,
    )


class Purge:
    """One purge. It must run in the `Reclaimer`'s thread, so that no other manual compaction runs."""

    def __init__(self, database: Database, check: Callable[[], None], *, complete: bool) -> None:
        """`check` raises if the purge must end: the storage is closing, or has a corrupt file."""
        self._database = database
        self._check = check
        self._complete = complete

    def run(self, removed_bytes: int) -> bool:
        """Purge, given how much was removed from `events` since it was last purged. Returns whether it was
        purged now."""
        self._check()
        database = self._database
        stored = _table_bytes(database.events) + sum(file.size for file in database.blob_files())
        frees_space = self._complete or removed_bytes >= max(REMOVED_BYTES_MIN, WORTHWHILE * stored)
        due = [
            role
            for role in keys.BY_PARTITION
            if (role == keys.EVENTS and frees_space) or self._has_tombstones(role)
        ]
        if not due:
            return False
        logs = self._files("*.log")
        self._flush()
        for role in due:
            self._merge_levels(role)
        if keys.EVENTS in due:
            self._collect_blobs()
        if self._complete:
            self._await_deletion(logs | self._files("*.sst") | self._files("*.blob"))
        return keys.EVENTS in due

    def _has_tombstones(self, role: str, *, many: bool = False) -> bool:
        """Whether a family's tombstones are worth a merge or, with `many`, a rewrite of all its tables."""
        family = self._database.families[role]
        values, tombstones, _ = count_keys(family) or (0, 0, 0)
        for table in ("active-mem-table", "imm-mem-tables"):
            deletes = _property(family, f"num-deletes-{table}")
            values += _property(family, f"num-entries-{table}") - deletes
            tombstones += deletes
        if self._complete and role == keys.TAGS:  # a tombstone's key can hold the digest of a label
            return tombstones > 0
        if not many and (self._complete or (role != keys.IDS and tombstones >= TOMBSTONES_MAX)):
            return tombstones > 0
        return tombstones >= max(TOMBSTONES_MIN, WORTHWHILE * values)

    def _flush(self) -> None:
        families = [self._database.db, *self._database.families.values()]
        self._need(sum(_property(family, "cur-size-all-mem-tables") for family in families))
        for family in families:
            self._check()
            family.flush(wait=True)

    def _merge_levels(self, role: str) -> None:
        family = self._database.families[role]
        level0 = _LEVEL0_MIB.search(family.property_value("rocksdb.levelstats") or "")
        largest_job = (int(level0[1]) << 20 if level0 else 0) + _BASE_LEVEL_BYTES
        free = self._need(min(_table_bytes(family), largest_job))
        is_short = role == keys.EVENTS and free // 4 < min(_table_bytes(family), COMPACTION_BYTES_MAX)
        if is_short:  # a job frees its input only at its end
            family.set_options({"max_compaction_bytes": str(max(_JOB_BYTES_MIN, free // 4))})
        try:
            self._compact(family, BottommostLevelCompaction.skip())
            if self._has_tombstones(role, many=True):  # a table that overlaps no other is only moved
                self._compact(family, BottommostLevelCompaction.force_optimized())
        finally:
            if is_short:
                family.set_options({"max_compaction_bytes": str(COMPACTION_BYTES_MAX)})

    def _collect_blobs(self) -> None:
        database = self._database
        files = database.blob_files()
        if not self._complete:
            files = files[: worthwhile_files(files[: unshared(files)], _table_bytes(database.events))]
        wanted = {file.path for file in files if file.garbage}  # later garbage must not prolong the purge
        oldest = None
        while True:
            files = database.blob_files()
            needed = max((count for count, file in enumerate(files, 1) if file.path in wanted), default=0)
            if not needed:
                return
            count = files_to_collect(files[:needed], free_bytes(database.path))
            if not count:
                raise self._disk_full(files[0].size - files[0].garbage)
            if files[0].path == oldest:
                raise Overloaded(f"a compaction did not collect {oldest.name}; the purge will be repeated")
            oldest = files[0].path
            with collecting(database, count, len(files)):
                self._compact(database.events, BottommostLevelCompaction.force_optimized())

    def _compact(self, family: Rdict, bottom: BottommostLevelCompaction) -> None:
        """rocksdict discards the result of a compaction, so a failure shows only in a counter."""
        self._check()
        errors = _property(self._database.db, "background-errors")
        options = CompactOptions()
        options.set_bottommost_level_compaction(bottom)
        family.compact_range(None, None, options)
        self._check()
        if _property(self._database.db, "background-errors") > errors:
            raise StorageFault(f"a compaction failed; {self._database.path / 'LOG'} has the reason")
        self._database.delete_obsolete_files()

    def _await_deletion(self, files: set[Path]) -> None:
        """Wait until each file is deleted or live. The output of a running compaction becomes live."""
        database, end, pause_s = self._database, time.monotonic() + DELETION_WAIT_S, _POLL_S
        while True:
            files -= {database.path / table["name"].lstrip("/") for table in database.db.live_files()}
            files -= {file.path for file in database.blob_files()}
            files &= self._files("*")
            if not files:
                return
            if time.monotonic() > end:
                raise Overloaded(f"{min(files)} is still in use; the purge will be repeated")
            database.delete_obsolete_files()
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _POLL_S_MAX)
            self._check()

    def _files(self, pattern: str) -> set[Path]:
        """The files that are not empty."""
        paths = set()
        for path in self._database.path.glob(pattern):
            with suppress(FileNotFoundError):
                if path.stat().st_size:
                    paths.add(path)
        return paths

    def _need(self, size: int) -> int:
        """Return the free space, or raise `DiskFull` if writing `size` bytes might use it up."""
        free = free_bytes(self._database.path)
        if size > 0.9 * free:
            raise self._disk_full(size)
        return free

    def _disk_full(self, size: int) -> DiskFull:
        path = self._database.path
        return DiskFull(
            f"a purge must write up to {size >> 20} MiB before it frees any space, but the disk of {path}"
            f" has {free_bytes(path) >> 20} MiB free; free some space",
            path=str(path),
        )


def _property(family: Rdict, name: str) -> int:
    return family.property_int_value(f"rocksdb.{name}") or 0


def _table_bytes(family: Rdict) -> int:
    return _property(family, "live-sst-files-size")
