"""Removes from the database's files what scavenging has removed from its contents.

A rewritten entry hides its old version, which stays in the write-ahead log, in a table or in a blob file.
The MANIFEST and RocksDB's LOG hold keys but no values, and no key has a label's text. Log files are not
recycled. So a purge:

1. Flushes every column family, which makes the write-ahead log files obsolete.
2. Merges the superseded keys (`superseded`) into the bottom level. That drops their hidden versions, and
   rewrites only the tables that hold them and those that RocksDB merges with these.
3. Empties the blob files that have garbage, by writing their live entries again and repeating step 2.
   RocksDB's own collection takes the files that remain, or all of them if that is cheaper. It also copies
   all older blob files, and all tables.
4. Waits until the obsolete files are deleted. An open iterator delays that.

A *complete* purge does all of it. Otherwise a step runs only if it frees a quarter of what it may rewrite,
which keeps its cost proportional to what was removed. But a purge that is *needed*, because rewriting has
little space left, frees all old versions of entries.

A compaction frees none of its input while a checkpoint or a snapshot of the file system keeps that. So on a
disk with little space, it runs in slices, and the purge fails before it would leave less than the floor.
"""

import os
import re
import time
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from contextlib import nullcontext, suppress
from itertools import accumulate
from pathlib import Path

from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict

from allsource.storage.model.errors import DiskFull, Overloaded, StorageFault
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.blobs import in_groups, live_blobs
from allsource.storage.rocksdb.database import BlobFile, Database
from allsource.storage.rocksdb.pressure import LAST_BYTES, free_bytes
from allsource.storage.rocksdb.reclaim import Reclaimer, collecting, files_to_collect, is_linked, unshared
from allsource.storage.rocksdb.superseded import EVERYTHING, Extent, Superseded
from allsource.storage.rocksdb.tables import Table, table_names, tables_by_name, tables_of
from allsource.storage.rocksdb.working_space import compaction_bytes, property_of

WORTHWHILE = 1 / 4
"""The share of garbage at which a background purge rewrites files."""
REMOVED_BYTES_MIN = 1 << 20
TOMBSTONES_MIN = 10_000
"""Fewer tombstones delay a seek by less than a few milliseconds."""
TOMBSTONES_MAX = 250_000
"""So many are merged whatever their share, in the families that are read with seeks."""
TABLES_BETWEEN_MIN = 4
"""Two ranges with fewer tables between them are compacted as one. Under load, each compaction can rewrite
the base level, which has about so many."""
DELETION_WAIT_S = 30.0
MANY_FILES = 2000
_COUNTING_S = 10.0
"""A listing of more files would block the event loop. So a purge first waits this long for a moment
without a compaction, at which counting the tables is enough."""
_POLL_S = 0.02
_POLL_S_MAX = 0.5
"""The pause grows to this, because each poll may run a compaction."""
_LEVEL_FILES = re.compile(r"^ +\d+ +(\d+)", re.MULTILINE)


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


def ranges_to_compact(prefixes: Iterable[bytes], tables: Sequence[Table]) -> list[tuple[bytes, bytes]]:
    """Ascending ranges that cover all keys with these prefixes, none of which is empty."""
    firsts = sorted(table.first for table in tables)
    ranges: list[tuple[bytes, bytes]] = []
    for prefix in sorted(prefixes):
        stem = prefix.rstrip(b"\xff")  # a partition's number does not begin with 0xFF
        begin, end = prefix, stem[:-1] + bytes([stem[-1] + 1])
        if (
            ranges
            and bisect_left(firsts, begin) - bisect_right(firsts, ranges[-1][1]) <= TABLES_BETWEEN_MIN
        ):
            begin, previous_end = ranges.pop()
            end = max(end, previous_end)
        ranges.append((begin, end))
    return ranges


def slices_of(tables: Iterable[Table], bytes_max: int) -> list[list[Table]]:
    """The tables by their first keys, in groups of at most `bytes_max`, or of one table."""
    slices: list[list[Table]] = []
    size = 0
    for table in sorted(tables):
        if not slices or size + table.size > bytes_max:
            slices.append([])
            size = 0
        slices[-1].append(table)
        size += table.size
    return slices


def is_cheaper_to_move(files: Sequence[BlobFile], table_bytes: int, spare: int) -> bool:
    """Whether to move the live entries of the files with garbage, instead of letting RocksDB collect them.
    A move writes an entry twice, and frees nothing until all are moved."""
    needed = max((count for count, file in enumerate(files, 1) if file.garbage), default=0)
    collected = table_bytes + sum(file.size - file.garbage for file in files[:needed])
    moved = 2 * sum(file.size - file.garbage for file in files if file.garbage)
    return 0 < moved < min(collected, spare)


class Purge:
    """One purge. It must run in the `Reclaimer`'s thread, so that no other manual compaction runs."""

    def __init__(
        self,
        database: Database,
        superseded: Superseded,
        reclaimer: Reclaimer,
        *,
        complete: bool,
        is_needed: bool = False,
    ) -> None:
        self._database = database
        self._superseded = superseded
        self._reclaimer = reclaimer
        self._returned = reclaimer.returned
        self._check = reclaimer.check
        self._complete = complete
        self._frees_all = complete or is_needed

    def run(self, removed_bytes: int) -> bool:
        """Purge, given how much was removed from `events` since it was last purged. Returns whether it was
        purged now."""
        self._check()
        database = self._database
        stored = _table_bytes(database.events) + property_of(database.events, "live-blob-file-size")
        frees_space = self._frees_all or removed_bytes >= max(REMOVED_BYTES_MIN, WORTHWHILE * stored)
        due = [
            role
            for role in keys.BY_PARTITION
            if (role == keys.EVENTS and frees_space) or self._has_tombstones(role)
        ]
        if not due or not (self._frees_all or self._returned.allows(0)):
            return False
        logs = self._not_empty(self._names(".log"))
        self._merge(due)
        if keys.EVENTS in due:
            self._collect_blobs()
        if self._complete:
            self._await_deletion(logs | self._names(".sst", ".blob"))
        return keys.EVENTS in due

    def _has_tombstones(self, role: str) -> bool:
        """Whether a family's tombstones are worth a merge."""
        tombstones = self._superseded.tombstones(role)
        if self._complete or (role != keys.IDS and tombstones >= TOMBSTONES_MAX):
            return tombstones > 0
        return self._are_many(role, tombstones)

    def _are_many(self, role: str, tombstones: int) -> bool:
        """Whether so many tombstones are worth a rewrite of all tables of a family."""
        values = property_of(self._database.families[role], "estimate-num-keys") + tombstones
        return tombstones >= max(TOMBSTONES_MIN, WORTHWHILE * values)

    def _merge(self, roles: Sequence[str]) -> None:
        with self._superseded.merging(roles) as extents:
            self._flush()
            for role, extent in extents.items():
                if extent.prefixes:
                    self._merge_levels(role, extent)
        self._database.delete_obsolete_files()

    def _flush(self) -> None:
        families = [self._database.db, *self._database.families.values()]
        self._need(sum(property_of(family, "cur-size-all-mem-tables") for family in families))
        for family in families:
            self._check()
            family.flush(wait=True)

    def _merge_levels(self, role: str, extent: Extent) -> None:
        family = self._database.families[role]
        # A table that overlaps no other is only moved, with its tombstones, unless that is forced.
        if EVERYTHING in extent.prefixes:  # in `tags`, a tombstone's key can hold the digest of a label
            self._compact(family, forced=role == keys.TAGS or self._are_many(role, extent.tombstones))
        else:
            for begin, end in ranges_to_compact(extent.prefixes, tables_of(family)):
                self._compact(family, begin, end, forced=extent.tombstones > 0)

    def _collect_blobs(self) -> None:
        database = self._database
        files = database.blob_files()
        if not self._frees_all:
            files = files[: worthwhile_files(files[: unshared(files)], _table_bytes(database.events))]
        elif not self._complete and any(file.garbage for file in files[unshared(files) :]):
            raise self._kept_by("a checkpoint")
        wanted = {file.path for file in files if file.garbage}  # later garbage must not prolong the purge
        if self._frees_all and is_cheaper_to_move(
            files, _table_bytes(database.events), self._spare_bytes()
        ):
            self._empty([file for file in files if file.garbage])
        oldest = None
        self._returned.is_proven = False  # the merge may have deleted only files that are new
        while True:
            files = database.blob_files()
            needed = max((count for count, file in enumerate(files, 1) if file.path in wanted), default=0)
            if not needed:
                return
            count = files_to_collect(files[:needed], self._reclaimer.round_bytes(self._spare_bytes())) or 1
            if files[0].path == oldest:
                raise Overloaded(f"a compaction did not collect {oldest.name}; the purge will be repeated")
            oldest = files[0].path
            with collecting(database, count, len(files)):
                self._compact(database.events, forced=True, blobs=files[:count])

    def _empty(self, files: Sequence[BlobFile]) -> None:
        for file in files:
            for group in in_groups(live_blobs(self._database, file, self._check)):
                self._check()
                self._need(compaction_bytes(self._database, self._database.events))
                self._superseded.write_again([blob.key for blob in group])
                if property_of(self._database.events, "num-immutable-mem-table") > 1:
                    self._flush()  # appends are refused if the flushes fall behind
        self._merge([keys.EVENTS])

    def _spare_bytes(self) -> int:
        """What may be written without rejecting a kind of write that is accepted now."""
        return self._reclaimer.pressure.spare_bytes(self._returned.usable_bytes())

    def _compact(
        self,
        family: Rdict,
        begin: bytes | None = None,
        end: bytes | None = None,
        *,
        forced: bool,
        blobs: Sequence[BlobFile] = (),
    ) -> None:
        """Compact a range, which collects these blob files."""
        copied = sum(file.size - file.garbage for file in blobs)
        if self._returned.is_ample():
            self._compact_range(family, begin, end, forced=forced)
            return
        path, job = self._database.path, compaction_bytes(self._database, family)
        names = {
            table: name
            for name, table in tables_by_name(family).items()
            if table.last >= (begin or b"") and (end is None or table.first <= end)
        }
        slices = slices_of(names, max(job, self._reclaimer.round_bytes(self._spare_bytes()) // 2)) or [[]]
        bounds = [begin, *(max(tables[0].first, begin or b"") for tables in slices[1:]), end]
        # A measurement reads the size of every file, which an erasure of a few events is not worth.
        is_measured = len(slices) > 1 or bool(blobs) or not self._complete
        for at, tables in enumerate(slices):
            kept = [(path / names[table], table.size) for table in tables]
            kept += [(file.path, file.size - file.garbage) for file in blobs]
            self._check_kept(kept)
            claim = self._reclaimer.pressure.claiming(job + copied, self._need(job + copied))
            with claim, self._returned.measuring() if is_measured else nullcontext():
                self._compact_range(family, bounds[at], bounds[at + 1], forced=forced)

    def _check_kept(self, files: Sequence[tuple[Path, int]]) -> None:
        """Raise `DiskFull` if the copies of these files, of these sizes, would stay beside them in space
        that the store needs. A background purge ends at once under a snapshot."""
        returned = self._returned
        may_continue = returned.allows(sum(size for _, size in files)) or self._complete
        kept = sum(size for path, size in files if returned.is_withheld or is_linked(path))
        if not may_continue or (
            kept and returned.usable_bytes() - kept < self._reclaimer.pressure.floor_bytes
        ):
            raise self._kept_by("a snapshot of the file system" if returned.is_withheld else "a checkpoint")

    def _kept_by(self, keeper: str) -> DiskFull:
        return DiskFull(
            f"a purge would fill the disk of {self._database.path}, because {keeper} seems to keep the"
            " files that it replaces; remove that, or free some space",
            path=str(self._database.path),
        )

    def _compact_range(
        self, family: Rdict, begin: bytes | None, end: bytes | None, *, forced: bool
    ) -> None:
        """rocksdict discards the result of a compaction, so a failure shows only in a counter."""
        self._check()
        errors = property_of(self._database.db, "background-errors")
        options = CompactOptions()
        bottom = BottommostLevelCompaction.force_optimized() if forced else BottommostLevelCompaction.skip()
        options.set_bottommost_level_compaction(bottom)
        family.compact_range(begin, end, options)
        self._check()
        if property_of(self._database.db, "background-errors") > errors:
            raise StorageFault(f"a compaction failed; {self._database.path / 'LOG'} has the reason")
        self._database.delete_obsolete_files()

    def _await_deletion(self, files: set[str]) -> None:
        """Wait until each file is deleted or live. The output of a running compaction becomes live."""
        database, end, pause_s = self._database, time.monotonic() + DELETION_WAIT_S, _POLL_S
        if len(files) > MANY_FILES and self._await_only_live_tables():
            files = {name for name in files if not name.endswith(".sst")}
        while True:
            if any(name.endswith(".sst") for name in files):
                for family in (database.db, *database.families.values()):
                    files -= table_names(family)
            files = self._not_empty(files - {file.path.name for file in database.blob_files()})
            if not files:
                return
            if time.monotonic() > end:
                raise Overloaded(
                    f"{database.path / min(files)} is still in use; the purge will be repeated"
                )
            database.delete_obsolete_files()
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _POLL_S_MAX)
            self._check()

    def _await_only_live_tables(self) -> bool:
        """Whether, at some moment, the directory has no other tables than the live ones."""
        database, end = self._database, time.monotonic() + _COUNTING_S
        while True:
            families = [database.db, *database.families.values()]
            before = list(map(_version, families))
            stored, live = len(self._names(".sst")), sum(map(_table_count, families))
            counts_agree = stored == live and before == list(map(_version, families))
            # They also agree if another program has deleted as many live tables as there are old ones.
            if counts_agree and not any(map(_keeps_old_tables, families)):
                return True
            if time.monotonic() > end:
                return False
            database.delete_obsolete_files()
            time.sleep(_POLL_S_MAX)
            self._check()

    def _names(self, *suffixes: str) -> set[str]:
        # A `Path` for each of thousands of files would keep the GIL from the event loop.
        return {name for name in os.listdir(self._database.path) if name.endswith(suffixes)}

    def _not_empty(self, names: Iterable[str]) -> set[str]:
        found = set()
        for name in names:
            with suppress(FileNotFoundError):
                if (self._database.path / name).stat().st_size:
                    found.add(name)
        return found

    def _need(self, size: int) -> int:
        """Return the free space, or raise `DiskFull` if writing `size` bytes might use it up."""
        free = free_bytes(self._database.path)
        if size + LAST_BYTES > free:
            path = self._database.path
            raise DiskFull(
                f"a purge must write up to {size >> 20} MiB before it frees any space, but the disk of"
                f" {path} has {free >> 20} MiB free; free some space",
                path=str(path),
            )
        return free


def _table_bytes(family: Rdict) -> int:
    return property_of(family, "live-sst-files-size")


def _table_count(family: Rdict) -> int:
    return sum(map(int, _LEVEL_FILES.findall(family.property_value("rocksdb.levelstats") or "")))


def _keeps_old_tables(family: Rdict) -> bool:
    """Whether RocksDB knows of replaced tables that a reader holds, or that await their deletion."""
    is_held = property_of(family, "total-sst-files-size") != _table_bytes(family)
    return is_held or property_of(family, "obsolete-sst-files-size") > 0


def _version(family: Rdict) -> tuple[int, int]:
    """A value that changes with the family's set of tables."""
    return property_of(family, "current-super-version-number"), _table_bytes(family)
