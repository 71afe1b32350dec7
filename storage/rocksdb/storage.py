"""A node's default storage: one RocksDB for the logs and indexes of all its partitions.

One `write` call is one `WriteBatch`, so logs, indexes and hard states change atomically. RocksDB passes
each batch to the operating system before `write` returns (rocksdict has no `manual_wal_flush`). A killed
process therefore loses no write, and a power loss only unsynced ones. `sync` fsyncs the write-ahead log,
and does nothing with durability "os".

Startup normally scans no log. It finds the end of a log with one reverse seek, terms and configurations
through markers in `meta`, and holes by counting keys (`contiguity`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import starmap
from pathlib import Path
from threading import Lock
from typing import TypeVar

from rocksdict import RdictIter, ReadOptions

from allsource.storage.files.directory import DataDirectory, claim_directory
from allsource.storage.files.disk_full import disk_ran_full, means_full
from allsource.storage.files.format import STANDALONE
from allsource.storage.interface import Checked, Refusal
from allsource.storage.model.entry import (
    FORMAT_WITH_ARCHIVES,
    Configuration,
    Entry,
    Place,
    check_record,
    decode_entry,
    indexes_of,
    span_of,
)
from allsource.storage.model.errors import (
    PARTITION_ADVICE,
    Corrupt,
    DiskFull,
    DiskRanFull,
    Overloaded,
    StorageFault,
)
from allsource.storage.model.index_rows import LABEL_SLICES, Index, Row, label_digest
from allsource.storage.model.log import (
    ConfigurationAt,
    HardState,
    MarkAt,
    PartitionState,
    PartitionWrite,
    StreamHead,
    StreamSlice,
    TagHead,
    TagSlice,
    TermStart,
    combined,
)
from allsource.storage.model.lookups import until_bytes
from allsource.storage.model.recent import Recent
from allsource.storage.model.recovery.verification import audit
from allsource.storage.model.timer_state.timer_records import STREAM_MARKS
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.batch import CACHED_HEADS, BatchBuilder, HeadCache, Tail, dropping
from allsource.storage.rocksdb.bulk import Load, ingest_tables
from allsource.storage.rocksdb.checkpoint import take_checkpoint
from allsource.storage.rocksdb.contiguity import count_keys, find_holes
from allsource.storage.rocksdb.database import Batch, Database, fault_of, named_faults, noted_fault
from allsource.storage.rocksdb.file_watch import FileWatch
from allsource.storage.rocksdb.label_backlog import BEHIND_LABELS, LABELS_AT_ONCE, LABELS_MAX, LabelBacklog
from allsource.storage.rocksdb.metrics import database_metrics
from allsource.storage.rocksdb.migration import ConvertedCopy, migrated
from allsource.storage.rocksdb.opening import open_database
from allsource.storage.rocksdb.options import RocksOptions
from allsource.storage.rocksdb.pacer import RocksPacer
from allsource.storage.rocksdb.pressure import Pressure, free_bytes
from allsource.storage.rocksdb.purge import Purge
from allsource.storage.rocksdb.reclaim import Reclaimer
from allsource.storage.rocksdb.repair import Damage, indexes_to_rebuild, rebuild_indexes
from allsource.storage.rocksdb.small_files import merge_small_files
from allsource.storage.rocksdb.superseded import NotingBatch, Superseded
from allsource.storage.rocksdb.wal import Padding

FSYNC = "fsync"
_BLOCK_BYTES = 4 << 10
"""A scan looks at the clock whenever it has read this much."""

_Span = tuple[int, int, int, int]
"""An entry's first index, last index, first position and next position."""
_Seek = tuple[str, bytes, int, bool]
"""A column family, a key prefix, the number to start at, and whether to go forward."""
_Row = TypeVar("_Row", StreamSlice, TagSlice)


class RocksStorage:
    """A `Storage` in RocksDB. See `storage.interface` for the guarantees of its methods.

    `write` keeps three caches consistent with the database: `_tails`, `_heads` and `_last_read`.
    `_last_read` holds the last entry read in each partition, as a `_Span`.
    """

    log_format_max = FORMAT_WITH_ARCHIVES

    def __init__(
        self,
        directory: DataDirectory,
        *,
        durability: str = FSYNC,
        options: RocksOptions | None = None,
        disk_free_bytes_min: int = 0,
        read_only: bool = False,
    ) -> None:
        """Open the database in a claimed directory. Creates it if the directory is new, and migrates it if
        it has log format 1.

        With `read_only`, no file changes, even during recovery. On failure, releases the directory and
        raises `StorageFault` or a subclass.
        """
        self._tails: dict[int, Tail] = {}
        self._heads: HeadCache = Recent(CACHED_HEADS)
        self._last_read: dict[int, _Span] = {}
        self._last_gap: dict[int, int] = {}
        """By partition, the last index of the gap that was last searched for."""
        self._removed_bytes = self._purged_bytes = 0
        """How much `rewrite` has replaced since the storage was opened, and how much of that is purged."""
        self._holes: dict[int, int] = {}
        """By partition, an index that its log lacked when the database was opened."""
        self.path = directory.path
        self.partition_count = directory.format.partitions
        self._fsync = durability == FSYNC
        self._fault: StorageFault | None = None  # once set, all writes raise it
        self._closed = False
        self._directory = directory
        self._disk_free_bytes_min = disk_free_bytes_min
        self._checkpointing, self._syncing_meta, self._writing = Lock(), Lock(), Lock()
        self._damage: Damage | None = None
        self._reclaimer: Reclaimer | None = None
        self._defers_indexing = False
        options = replace(options or RocksOptions(), compacts=not directory.is_suspect)
        try:
            self._directory = migrated(directory, options, read_only=read_only)
            self.has_deletions = self._directory.format.has_deletions
            self.has_format_4 = self._directory.format.has_format_4
            self.has_format_5 = self._directory.format.has_format_5
            self._open_or_repair(options, read_only=read_only)
        except BaseException:
            self._directory.release()
            raise
        self._padding = Padding(self._database.path)
        self._pressure = Pressure(self._database, disk_free_bytes_min)
        if not read_only:
            self._superseded = Superseded(self._database, self._commit, self.sync)
            self._damage = Damage(self._database, directory, self, self.partition_count + 1)
            self._pressure.uncompacted = self._damage.families
            self._reclaimer = Reclaimer(self._database, self._damage)
            dropped = self._check_logs(self.partition_count + 1)
            if directory.format.cluster_id == STANDALONE and not self._damage.families:
                with suppress(Exception):  # the next write reports any error that matters
                    merge_small_files(self._database)
            self._reclaimer.dropped(dropped)
        else:
            self._fault = StorageFault("this storage is open read-only; nothing is written")
        try:
            self._recover_backlog()
        except BaseException:
            self.close()
            raise

    @named_faults
    def _open_or_repair(self, options: RocksOptions, *, read_only: bool) -> None:
        """RocksDB refuses to open if it cannot read the end of a table. An index is then rebuilt first."""
        for _ in keys.BY_PARTITION:  # each failure names one table
            try:
                self._open(options, read_only=read_only)
                return
            except Corrupt as fault:
                indexes = [] if read_only else indexes_to_rebuild(self._directory.database, options, fault)
                if not indexes:
                    raise
            self._open(replace(options, compacts=False, checks_tables=False), read_only=False)
            with closing(self._opened):
                rebuild_indexes(self._database, indexes, self, self.partition_count + 1, self._opened.sync)
        self._open(options, read_only=read_only)

    @named_faults
    def _open(self, options: RocksOptions, *, read_only: bool) -> None:
        self._opened = open_database(self._directory, options, read_only=read_only)
        self._database, _, self.identity = self._opened
        self._backlog = LabelBacklog(self._database, self._commit)
        self.pacer = RocksPacer(self._database)

    # -- startup

    def _check_logs(self, partitions: int) -> list[int]:
        """Look for holes in the logs of a database that was just recovered. Returns the partitions that
        may have been dropped without their space being reclaimed."""
        last_indexes = {}
        for partition in range(partitions):
            with suppress(Exception):  # `load` reports it
                last_indexes[partition] = self._last_index(partition)
        # Hosting one of these partitions later then needs no read.
        self._tails.update({partition: Tail() for partition, last in last_indexes.items() if not last})
        count = count_keys(self._database.events)
        self._holes = find_holes(self._database.events, None if self.has_deletions else count, last_indexes)
        if count is None or not count.range_tombstones:
            return []
        return [partition for partition, last in last_indexes.items() if not last]

    @named_faults
    def _recover_backlog(self) -> None:
        """Write the label rows that a crash has left out. A read-only storage keeps them in memory."""
        if not self._directory.format.has_backlog:
            return
        for partition, index in self._backlog.marked():
            try:
                self._backlog.add(self.entries(partition, index, index, 0))
            except Corrupt:
                self._holes.setdefault(partition, index)  # `load` reports it
        if self._fault is None:
            self._clear_backlog()

    def _clear_backlog(self) -> None:
        """Write all label rows, and let earlier releases open the store again."""
        self._backlog.finish()
        self._sync()
        if not self._backlog.marked():  # a corrupt entry keeps its marker
            with suppress(DiskFull):  # the next start tries again
                self._directory.note_backlog(has_backlog=False)

    @named_faults
    def load(self, partition: int) -> PartitionState:
        if partition in self._holes:
            raise self._missing(partition, self._holes[partition])
        tail = self._tail(partition)
        stored = self._database.meta.get(keys.hard_key(partition))
        hard = keys.unpack_hard(stored) if stored else HardState()
        marks = list(self._database.scan(keys.META, keys.term_key(partition, 0)[:3]))
        return PartitionState(
            partition=partition,
            hard=hard,
            last_index=tail.last_index,
            last_term=tail.last_term,
            terms=[TermStart(keys.index_of(key), keys.unpack_u64(term)) for key, term in marks],
            next_position=tail.next_position,
            last_timestamp_us=tail.last_timestamp_us,
            configurations=self._configurations(partition),
        ).checked_copy(self.path)

    def _configurations(self, partition: int) -> list[ConfigurationAt]:
        prefix = keys.configuration_key(partition, 0)[:3]
        indexes = [keys.index_of(key) for key, _ in self._database.scan(keys.META, prefix)]
        entries = self.entries_at(partition, indexes)
        return [ConfigurationAt(entry.index, Configuration.decode(entry.payload())) for entry in entries]

    # -- writing

    @named_faults
    def write(self, writes: Sequence[PartitionWrite]) -> None:
        if self._fault is not None:
            raise self._fault
        noting = self._batch_if_truncating(writes)
        builder = BatchBuilder(self._database, self._heads, self._tail, noting)
        if self._backlog.labels:
            cuts = [(w.partition, w.truncate_from) for w in writes if w.truncate_from is not None]
            self._backlog.finish(
                lambda entry: any(entry.partition == p and entry.index >= i for p, i in cuts)
            )
        if self._defers_indexing and self._backlog.labels <= LABELS_MAX:
            builder.labels_left = LABELS_AT_ONCE
        truncated = builder.add_all(combined(writes))
        if builder.has_entries and (full := self._pressure.refuses(builder.size())):
            raise DiskFull(f"{full}: nothing was written; free some space", path=str(self.path))
        self._raise_format(builder)
        if builder.unindexed:
            self._directory.note_backlog(has_backlog=True)
        if noting is None:
            self._commit(builder.batch)
        else:
            self._superseded.commit(noting)
        self._tails.update(builder.tails)
        if truncated:
            self._forget_truncated(writes)
        self._heads.update(builder.heads)  # None invalidates a head after a truncation
        self._heads.age()
        if builder.unindexed:
            self._backlog.add(builder.unindexed)

    @named_faults
    def ingest(self, partition: int, load: Load, *, moves: bool = False) -> None:
        """Extend a log of a store that nobody reads yet. With `moves`, take the load's files."""
        if self._fault is not None:
            raise self._fault
        if full := self._pressure.refuses(load.size):
            raise DiskFull(f"{full}: nothing was written; free some space", path=str(self.path))
        self._raise_format(load)
        self._tails.pop(partition, None)
        if load.tables:
            ingest_tables(self._database, load.tables, moves=moves)
        if load.rows:
            batch = self._database.batch()
            for family, rows in load.rows.items():
                for key, value in rows.items():
                    batch.put(key, value, self._database.handles[family])
            self._commit(batch)

    def _raise_format(self, new: BatchBuilder | Load) -> None:
        if new.needs_deletions:
            self._allow_deletions()
        if new.has_format_4 and not self.has_format_4:
            self._directory.raise_format(has_format_4=True)
            self.has_format_4 = True
        if new.has_format_5 and not self.has_format_5:
            self._directory.raise_format(has_format_5=True)
            self.has_format_5 = True

    def _batch_if_truncating(self, writes: Sequence[PartitionWrite]) -> NotingBatch | None:
        """A truncated entry can hold a copy of data that is erased later."""
        for write in writes:
            if write.truncate_from is not None:
                return NotingBatch(self._database, self._database.batch())
        return None

    def _forget_truncated(self, writes: Sequence[PartitionWrite]) -> None:
        self._heads.clear()
        self._last_read.clear()
        for write in writes:
            if write.truncate_from is not None:
                self.pacer.forget(write.partition, write.truncate_from)

    def defer_indexing(self) -> None:
        """See `storage.interface.IndexesInSteps`, also for the next three."""
        self._defers_indexing = True

    @property
    def has_unindexed(self) -> bool:
        return self._backlog.labels > 0

    @property
    def is_far_behind(self) -> bool:
        return self._backlog.labels > BEHIND_LABELS

    @named_faults
    def index_some(self) -> None:
        if self._fault is not None:
            raise self._fault
        self._backlog.step()

    @named_faults
    def rewrite(self, partition: int, entries: Sequence[Entry], meta: Mapping[str, bytes]) -> None:
        if self._fault is not None:
            raise self._fault
        self._backlog.finish(
            lambda old: (
                old.partition == partition and any(e.first_index <= old.index <= e.index for e in entries)
            )
        )
        batch = NotingBatch(self._database, dropping(self._database, (), meta))
        builder = BatchBuilder(self._database, self._heads, self._tail, batch)
        for entry in entries:
            builder.replace(entry, self.pacer)
        if entries:
            self._allow_deletions()
        self._superseded.commit(batch)
        self._heads.drop(builder.heads)
        if entries:
            self.pacer.forget(partition, min(e.first_index for e in entries), max(e.index for e in entries))
        if entries and entries[-1].index == (tail := self._tail(partition)).last_index:
            self._tails[partition] = Tail(
                tail.last_index, tail.last_term, tail.next_position, entries[-1].timestamp_us
            )
        self._last_read.pop(partition, None)
        self._removed_bytes += builder.replaced_bytes

    @named_faults
    def purge(self, *, complete: bool = True) -> None:
        if self._fault is not None:
            raise self._fault
        reclaimer = self._reclaimer
        assert reclaimer is not None, "only a read-only storage has none"

        def task() -> None:
            removed = self._removed_bytes
            purge = Purge(self._database, self._superseded, reclaimer.check, complete=complete)
            if purge.run(removed - self._purged_bytes):
                self._purged_bytes = removed

        reclaimer.run(task)

    def _allow_deletions(self) -> None:
        if not self.has_deletions:
            self._directory.raise_format(has_deletions=True)
            self.has_deletions = True

    def _commit(self, batch: Batch) -> None:
        size = batch.size_in_bytes()
        with self._writing:  # a purge writes from its own thread
            try:
                self._database.write(batch)
            except Exception as error:
                if means_full(error):  # RocksDB now rejects all writes, and this one may be partial
                    self._fault = disk_ran_full(self.path)
                    raise self._fault from error
                raise
            if self._fsync:
                self._padding.wrote(size)

    @named_faults
    def drop(self, *partitions: int, meta: Mapping[str, bytes] | None = None) -> None:
        if self._fault is not None:
            raise self._fault
        batch = NotingBatch(self._database, dropping(self._database, partitions, meta or {}))
        batch.note_dropped(partitions)
        self._superseded.commit(batch)
        self._backlog.forget(partitions)
        for partition in partitions:
            self._tails[partition] = Tail()
            self._last_read.pop(partition, None)
            self._holes.pop(partition, None)
            self.pacer.forget(partition)
        self._heads.clear()
        self._sync()
        if self._reclaimer is not None:
            self._reclaimer.dropped(partitions)

    @property
    def sync_is_short(self) -> bool:
        return not self._fsync

    @named_faults
    def sync(self) -> None:
        if self._fault is not None:
            raise self._fault
        if self._fsync:
            self._sync()

    def _sync(self) -> None:
        try:
            self._opened.sync()
        except Exception as error:
            if isinstance(fault := fault_of(error, self.path), Corrupt):
                self.note_damage(fault)
            # The kernel may report a failed write-back only once, so no write may follow.
            self._fault = (
                disk_ran_full(self.path)
                if means_full(error)
                else StorageFault(
                    f"{self.path}: a sync failed ({error}); the process must exit", path=str(self.path)
                )
            )
            raise self._fault from error

    # -- the log

    @named_faults
    def entries(self, partition: int, first: int, last: int, bytes_max: int) -> list[Entry]:
        entries: list[Entry] = []
        for record in self._raw(partition, first, last, bytes_max, may_stop=self.pacer.has_grace):
            entries.append(self._decoded(partition, first, record, whole=False))
            first = entries[-1].index + 1
        if entries:
            entry = entries[-1]
            self._last_read[partition] = (
                entry.first_index,
                entry.index,
                entry.first_position,
                entry.next_position,
            )
        return entries

    @named_faults
    def records(self, partition: int, first: int, last: int, bytes_max: int) -> list[bytes]:
        records = self._raw(partition, first, last, bytes_max, may_stop=True)
        for record in records:
            first = check_record(record, partition, first) + 1
        return records

    @named_faults
    def check(self, partition: int, first: int, bytes_max: int) -> Checked:
        records = self._raw(partition, first, keys.INDEX_MAX, bytes_max, _uncached(), may_stop=True)
        # RocksDB has verified each block and blob. Verifying the chunks too would cost ten times as much.
        index = first
        for record in records:
            index = check_record(record, partition, index) + 1
        return Checked(index - first, sum(map(len, records)))

    @named_faults
    def check_indexes(self, partition: int, start: bytes, bytes_max: int) -> tuple[int, bytes]:
        """Read about `bytes_max` of a partition's rows in the families other than `events`, so that RocksDB
        verifies their blocks. `meta` and the default family are read with partition 0. Raises `Corrupt`.

        Returns the bytes read and the next `start`, which is empty before the first row and after the last.
        """
        options = _uncached()
        database, partition_prefix = self._database, keys.partition_prefix(partition)
        ranges = [
            (database.families[name], partition_prefix) for name in keys.BY_PARTITION if name != keys.EVENTS
        ]
        if partition == 0:
            ranges += [(database.meta, b""), (database.db, b"")]
        size, first, resume = 0, start[0] if start else 0, start[1:]
        for number, (family, prefix) in enumerate(ranges[first:], first):
            if self.pacer.is_overdue() and number > first:
                return size, bytes([number])
            cursor = family.iter(options)
            cursor.seek(resume if number == first and resume else prefix)
            while cursor.valid() and (key := cursor.key()).startswith(prefix):
                if (self.pacer.is_overdue() or size >= bytes_max) and size:
                    return size, bytes([number]) + key
                size += len(key) + len(cursor.value())
                cursor.next()
            cursor.status()
        return size, b""

    def _raw(
        self,
        partition: int,
        first: int,
        last: int,
        bytes_max: int,
        options: ReadOptions | None = None,
        *,
        may_stop: bool = False,
    ) -> list[bytes]:
        last = min(last, self._tail(partition).last_index)
        if first > last:
            return []
        if may_stop:
            self.pacer.is_overdue()  # starts its clock
        elif self.pacer.progress is not None:
            return self._raw_by_lookup(partition, range(first, last + 1), bytes_max)
        else:
            self.pacer.admit(first)
        return self._raw_by_cursor(partition, first, last, bytes_max, options, may_stop=may_stop)

    def _raw_by_cursor(
        self,
        partition: int,
        first: int,
        last: int,
        bytes_max: int,
        options: ReadOptions | None,
        *,
        may_stop: bool,
    ) -> list[bytes]:
        # Keys are not checked, because each record holds its partition and index under its CRC.
        cursor = self._database.events.iter(options)
        cursor.seek(keys.entry_key(partition, first))
        records: list[bytes] = []
        size, block_end, index, has_gaps = 0, _BLOCK_BYTES, first, self.has_deletions
        while index <= last:
            record = cursor.value() if cursor.valid() else self._record(partition, index)
            if record is None:
                raise self._missing(partition, index)
            size += len(record)
            if records and size > bytes_max:
                break
            records.append(record)
            if index == last or size >= bytes_max:  # `next` would load a value, which can have megabytes
                break
            if size >= block_end:
                block_end = size + _BLOCK_BYTES
                if not may_stop:
                    self.pacer.admit(index)
                elif self.pacer.is_overdue():
                    break
            if cursor.valid():
                if has_gaps:  # a gap is stored under its last index
                    index = max(index, keys.index_of(cursor.key()))
                cursor.next()
            index += 1
        return records

    def _raw_by_lookup(self, partition: int, indexes: range, bytes_max: int) -> list[bytes]:
        """Like `_raw_by_cursor`, with the records that threads have fetched."""
        records: list[bytes] = []
        index, bytes_left = indexes.start, bytes_max
        while index in indexes and (bytes_left > 0 or not records):
            if (record := self.pacer.record(partition, index, indexes, bytes_left)) is None:
                record = self._gap_over(partition, index)
                _, index = indexes_of(record)
            bytes_left -= len(record)
            if bytes_left >= 0 or not records:
                records.append(record)
            index += 1
        return records

    def _record(self, partition: int, index: int) -> bytes | None:
        """Read one record with a point lookup, which touches only its own block. A cursor also reads
        adjacent blocks, so it can fail on corruption in a neighbouring partition or in dropped data."""
        record: bytes | None = self._database.events.get(keys.entry_key(partition, index))
        return record

    @named_faults
    def entries_at(self, partition: int, indexes: Sequence[int], bytes_max: int = 0) -> list[Entry]:
        get = self.pacer.record
        if len(indexes) == 1:
            return [self._decoded(partition, indexes[0], get(partition, indexes[0]), whole=False)]
        if bytes_max or self.pacer.is_on:  # the size and the time of a lookup are unknown until it is made
            among = list(indexes)
            return until_bytes(
                (
                    self._decoded(partition, index, get(partition, index, among), whole=False)
                    for index in among
                ),
                bytes_max,
            )
        records = self._database.events.get([keys.entry_key(partition, index) for index in indexes]) or []
        return [
            self._decoded(partition, index, record, whole=False)
            for index, record in zip(indexes, records, strict=True)
        ]

    def _decoded(self, partition: int, index: int, record: bytes | None, *, whole: bool) -> Entry:
        entry = decode_entry(self._gap_over(partition, index) if record is None else record, whole=whole)
        if entry.partition != partition or (
            entry.index != index and not entry.first_index <= index < entry.index
        ):
            raise Corrupt(
                f"{self.path}: expected entry {partition}/{index}, found entry"
                f" {entry.partition}/{entry.index}; {PARTITION_ADVICE}"
            )
        return entry

    def _gap_over(self, partition: int, index: int) -> bytes:
        """The record that stands for an index without a key of its own. Raises `Corrupt` if none does."""
        if self.has_deletions:
            # A seek steps over the tombstones of the gap's other indexes, so first try the previous result.
            if (last := self._last_gap.get(partition, 0)) > index and (
                known := self._record(partition, last)
            ):
                with suppress(Corrupt):
                    check_record(known, partition, index)
                    return known
            cursor = self._database.events.iter()
            cursor.seek(keys.entry_key(partition, index))
            if cursor.valid():
                record: bytes = cursor.value()
                with suppress(Corrupt):
                    self._last_gap[partition] = check_record(record, partition, index)
                    return record
            cursor.status()
        raise self._missing(partition, index)

    def _missing(self, partition: int, index: int) -> Corrupt:
        return Corrupt(
            f"{self.path}: partition {partition} has no entry {index}, its log ends at"
            f" {self._tail(partition).last_index}; {PARTITION_ADVICE}"
        )

    @named_faults
    def index_of_position(self, partition: int, position: int) -> int | None:
        """Interpolation search. With one event per entry, the first guess is correct.

        Every second step bisects, so the worst case is twice the steps of a binary search. The previous
        result narrows the range, because reads are usually sequential.
        """
        tail = self._tail(partition)
        if not 1 <= position < tail.next_position:
            return None
        span, halve = self._last_read.get(partition), False
        if span is None or not span[2] <= position < span[3]:  # an old span may narrow, but not answer
            tail, span = self.pacer.recall(partition, ("position", position), (tail, span))
        low, low_position = 1, 1
        high, high_position = tail.last_index, tail.next_position
        while True:
            if span is not None:
                first_index, index, first, end = span
                if position < first:
                    high, high_position = first_index - 1, first
                elif position < end:
                    self._last_read[partition] = span
                    return index
                else:
                    low, low_position = index + 1, end
            if low > high:
                raise self._missing(partition, low)
            if halve:
                guess = (low + high) // 2
            else:
                guess = low + (position - low_position) * (high - low + 1) // (high_position - low_position)
            halve = not halve
            span = self._span(partition, guess)

    def _span(self, partition: int, index: int) -> _Span:
        record = self.pacer.record(partition, index) or self._gap_over(partition, index)
        first, count = span_of(record)
        first_index, last_index = indexes_of(record)
        return min(first_index, index), max(last_index, index), first, first + count

    # -- the indexes

    def head(self, partition: int, stream: str) -> StreamHead | None:
        key = keys.stream_key(partition, stream)
        head = self._heads[key]
        return self._stored_head(key) if head is None else head

    @named_faults  # not on `head`, where the wrapper would cost as much as the lookup in the cache
    def _stored_head(self, key: bytes) -> StreamHead | None:
        if self.pacer.is_on:
            self.pacer.admit(key)
        created = self._database.streams.get(key)
        if created is None:
            return None
        head = self._head_of(self._database.partition_index.iter(), key, created)
        self._heads.put(key, head)
        return head

    def _head_of(self, cursor: RdictIter, key: bytes, created: bytes) -> StreamHead:
        """Build the head of the stream with this key from its creation time and last slice."""
        prefix = key + b"\0"
        if self.pacer.is_on:
            self.pacer.admit(prefix)
        cursor.seek_for_prev(prefix + keys.LAST)
        if not cursor.valid() or not cursor.key().startswith(prefix):
            cursor.status()
            raise Corrupt(
                f"{self.path}: stream {keys.stream_of(key)!r} was created, but has no index rows;"
                f" {PARTITION_ADVICE}"
            )
        last = keys.slice_of(cursor.key(), cursor.value())
        version = last.first_version + last.count - 1
        return StreamHead(version, last.index, keys.unpack_u64(created), last.timestamp_us)

    def place_of_append(self, partition: int, first_event_id: bytes) -> Place | None:
        key = keys.id_key(partition, first_event_id)
        if self.pacer.is_on:
            self.pacer.admit(key)
        try:  # runs for every append, and `named_faults` would double its cost
            stored = self._database.ids.get(key)
        except Exception as error:
            raise noted_fault(self, error) from error
        return None if stored is None else keys.place_of(stored)

    @named_faults
    def slices(
        self, partition: int, stream: str, from_version: int, *, forward: bool, slices_max: int
    ) -> list[StreamSlice]:
        seek = keys.PARTITION_INDEX, keys.prefix_of(partition, stream), from_version, forward
        return self._slices(seek, keys.slice_of, slices_max)

    def _slices(self, seek: _Seek, row_of: Callable[[bytes, bytes], _Row], slices_max: int) -> list[_Row]:
        self.pacer.admit(seek)
        page = _page(self._database, seek, row_of, slices_max)
        if self.pacer.progress is not None:
            self.pacer.note_rows(page, partial(_page, self._database, seek, row_of))
        return page

    @named_faults
    def tag_slices(
        self, partition: int, tag: str, from_number: int, *, forward: bool, slices_max: int
    ) -> list[TagSlice]:
        seek = keys.TAGS, keys.prefix_of(partition, tag), from_number, forward
        return self._slices(seek, keys.tag_slice_of, slices_max)

    @named_faults
    def label_slices(
        self, partition: int, label: str, tag: str, from_number: int, *, forward: bool, slices_max: int
    ) -> list[TagSlice]:
        prefix = keys.label_prefix(partition, label_digest(label, tag))
        page = self._slices((keys.TAGS, prefix, from_number, forward), keys.tag_slice_of, slices_max)
        if self._backlog.labels:
            page = self._backlog.with_slices(page[:], partition, label, tag, from_number, forward=forward)
            del page[slices_max:]
        return page

    @named_faults
    def tag_head(self, partition: int, tag: str) -> TagHead | None:
        for last in self.tag_slices(partition, tag, keys.INDEX_MAX, forward=False, slices_max=1):
            return TagHead(last.first_number + last.count - 1, last.index)
        return None

    @named_faults
    def mark(self, partition: int, name: str, *, index_max: int = keys.INDEX_MAX) -> MarkAt | None:
        prefix = keys.prefix_of(partition, name)
        self.pacer.admit((prefix, index_max))
        # Millions of streams can have timers. Their marks are read at random, and would fill the cache.
        is_read_once = name.startswith(STREAM_MARKS) and self.pacer.progress is None
        cursor = self._database.marks.iter(_uncached() if is_read_once else None)
        cursor.seek_for_prev(prefix + keys.pack_u64(index_max) + keys.LAST)
        if cursor.valid() and (key := cursor.key()).startswith(prefix):
            return keys.move_of(key, cursor.value())
        cursor.status()
        return None

    @named_faults
    def mark_names(self, partition: int, prefix: str, after: str, limit: int) -> list[str]:
        begin = keys.stream_key(partition, prefix)
        self.pacer.admit((keys.MARKS, begin, after))
        cursor, names = self._database.marks.iter(), list[str]()
        # 0x01 sorts after all moves of a mark, and before every longer name.
        cursor.seek(max(begin, keys.stream_key(partition, after) + b"\1"))
        while len(names) < limit and cursor.valid() and (key := cursor.key()).startswith(begin):
            self.pacer.admit(key)
            name = keys.mark_of(key)
            if names and names[-1] == name:
                cursor.seek(keys.stream_key(partition, name) + b"\1")
            else:
                names.append(name)
                cursor.next()
        cursor.status()
        return names

    @named_faults
    def streams(
        self, partition: int, *, prefix: str = "", after: str = "", limit: int = 1000
    ) -> list[tuple[str, StreamHead]]:
        begin = keys.stream_key(partition, prefix)
        self.pacer.admit((keys.STREAMS, begin, after))
        cursor = self._database.streams.iter()
        # 0x00 sorts after the stream itself, and before every longer name that starts with it.
        cursor.seek(max(begin, keys.stream_key(partition, after) + b"\0" if after else begin))
        slices = self._database.partition_index.iter()
        heads: list[tuple[str, StreamHead]] = []
        while len(heads) < limit and cursor.valid():
            key = cursor.key()
            if not key.startswith(begin):
                return heads
            heads.append((keys.stream_of(key), self._head_of(slices, key, cursor.value())))
            cursor.next()
        cursor.status()
        return heads

    # -- verification

    def verify(self, partition: int) -> Iterator[str]:
        if isinstance(self._directory, ConvertedCopy) and partition in self._directory.faults:
            yield f"partition {partition}: {self._directory.faults[partition]}"
            return
        try:
            state = self.load(partition)
            yield from audit(state, lambda: self._records(partition), self)
        except StorageFault as fault:
            yield f"partition {partition}: {fault.message}"

    def _records(self, partition: int) -> Iterator[tuple[int, bytes]]:
        last = self._tail(partition).last_index
        if not last:
            return
        for key, record in self._scan(keys.EVENTS, partition):
            index = keys.index_of(key)
            yield index, record
            if index >= last:
                return  # the next block belongs to another partition, and may be corrupt

    def index_rows(self, partition: int, index: Index) -> Iterator[Row]:
        """All rows of one index, for verification."""
        family, row_of = keys.ROWS[index]
        rows = self._scan(family, partition)
        if family == keys.TAGS:  # it holds two indexes
            rows = (row for row in rows if keys.is_label(row[0]) == (index is LABEL_SLICES))
        stored = starmap(row_of, rows)
        return self._backlog.with_rows(stored, partition) if index is LABEL_SLICES else stored

    def _scan(self, family: str, partition: int) -> Iterator[tuple[bytes, bytes]]:
        """All of a partition's rows in a family, in order of their keys."""
        try:
            yield from self._database.scan(family, keys.partition_prefix(partition))
        except Exception as error:
            raise noted_fault(self, error) from error

    # -- the end of a log

    def _tail(self, partition: int) -> Tail:
        """The end of a partition's log; the first time, it is looked up and its last record verified."""
        tail = self._tails.get(partition)
        if tail is None:
            tail = Tail()
            if index := self._last_index(partition):
                record = self._database.events.get(keys.entry_key(partition, index))
                entry = self._decoded(partition, index, record, whole=True)
                tail = Tail(entry.index, entry.term, entry.next_position, entry.timestamp_us)
            self._tails[partition] = tail
        return tail

    def _last_index(self, partition: int) -> int:
        cursor = self._database.events.iter()
        cursor.seek_for_prev(keys.entry_key(partition, keys.INDEX_MAX))
        if cursor.valid():
            has_entries = cursor.key().startswith(keys.partition_prefix(partition))
            return keys.index_of(cursor.key()) if has_entries else 0
        with suppress(Exception):
            cursor.status()
            return 0
        # The seek hit a corrupt block, which holds the end of this log or the data after it.
        return self._last_index_by_lookup(partition)

    def _last_index_by_lookup(self, partition: int) -> int:
        """Binary search with point lookups. Past the end, Bloom filters avoid 99 of 100 block reads."""

        def is_there(index: int) -> bool:
            return self._record(partition, index) is not None

        present, missing = 0, 1
        while is_there(missing):
            present, missing = missing, 2 * missing
        while missing - present > 1:
            middle = (present + missing) // 2
            if is_there(middle):
                present = middle
            else:
                missing = middle
        return present

    # -- corruption

    @property
    def is_suspect(self) -> bool:
        """Whether a corrupt block was found, now or earlier. If so, the other data should be checked."""
        return self._directory.is_suspect

    def note_damage(self, fault: Corrupt) -> None:
        """Record a corrupt block, and stop compacting its family until it is repaired (rule 17). A
        compaction that reads the block would make RocksDB reject the writes of all partitions."""
        if self._damage is not None:
            self._damage.note(fault)

    @named_faults
    def repair_step(self, bytes_max: int) -> bool:
        """Copy about `bytes_max` of a corrupt column family. Returns False if nothing is left to repair.

        Call it from the writing thread. Raises `Corrupt`, with the partition in its details, if live data
        is unreadable: `drop` that partition and continue. Raises `DiskFull` if there is no space for the
        copy.
        """
        if self._fault is not None:
            raise self._fault
        if self._damage is None or not self._damage.families:
            return False
        if full := self._pressure.refuses(bytes_max):
            raise DiskFull(
                f"{full}: a damaged file waits to be replaced; free some space", path=str(self.path)
            )
        if not self._checkpointing.acquire(blocking=False):  # a checkpoint iterates over the families
            return True
        try:
            return self._damage.repair_step(bytes_max, self._sync)
        finally:
            self._checkpointing.release()

    def repair_progress(self) -> tuple[int, int]:
        """See `storage.interface.Suspect`."""
        last_indexes = {partition: tail.last_index for partition, tail in self._tails.items()}
        return (0, 0) if self._damage is None else self._damage.progress(last_indexes)

    def watch_files(self) -> FileWatch:
        """A watch for the loss of this store's files, to be used until the store closes."""
        return FileWatch(self._directory, self._database)

    def pressure(self) -> Refusal | None:
        return self._pressure.refusal()

    # -- metadata and metrics

    @named_faults
    def get_meta(self, key: str) -> bytes | None:
        value: bytes | None = self._database.meta.get(keys.named_key(key))
        return value

    def put_meta(self, values: Mapping[str, bytes]) -> None:
        self.stage_meta(values)
        self.sync_meta()

    @named_faults
    def stage_meta(self, values: Mapping[str, bytes]) -> None:
        if self._fault is not None:
            raise self._fault
        self._commit(dropping(self._database, (), values))

    @named_faults
    def sync_meta(self) -> None:
        with self._syncing_meta:
            if self._fault is not None:
                raise self._fault
            self._sync()

    @named_faults
    def check_meta(self) -> None:
        """Read all metadata values, which no partition's `verify` covers. Raises `Corrupt`."""
        for _ in self._database.scan(keys.META, keys.named_key("")):
            pass

    @named_faults
    def properties(self) -> Mapping[str, int]:
        metrics = database_metrics(self._database)
        with suppress(OSError):  # the other metrics are still useful
            metrics = {**metrics, "disk_free_bytes": free_bytes(self.path)}
        return metrics

    # -- checkpoints

    @property
    def no_checkpoints(self) -> str:
        return ""

    def checkpoint(self, target: Path) -> None:
        if not self._checkpointing.acquire(blocking=False):
            raise Overloaded("another checkpoint is being made; nothing was done, try again later")
        try:
            if self._fault is not None:
                raise self._fault
            take_checkpoint(
                self._database,
                self._directory,
                self.identity.incarnation,
                target,
                self._disk_free_bytes_min,
            )
        finally:
            self._checkpointing.release()

    def become(self, replica_id: str) -> None:
        """Durably store a new replica id in the database. The caller updates FORMAT."""
        self.identity = self._opened.start_incarnation(replica_id, 1).identity

    # -- closing

    def close(self) -> None:
        with self._checkpointing, self._syncing_meta:  # their threads need the database until they end
            self._close()

    def _close(self) -> None:
        if self._closed:
            return
        try:
            if self._fault is None:
                self._finish_writing()
        finally:
            try:
                self._close_database()
            finally:
                self._directory.release()

    @named_faults
    def _finish_writing(self) -> None:
        if self._defers_indexing and self._directory.format.has_backlog:
            self._clear_backlog()
        self._superseded.close()
        self._sync()

    @named_faults  # while the directory is still claimed, so that corruption can be recorded in it
    def _close_database(self) -> None:
        self._closed = True
        ran_full = isinstance(self._fault, DiskRanFull)
        self._fault = StorageFault("this storage was closed", path=str(self.path))
        try:
            self.pacer.close()
            if self._reclaimer is not None:
                self._reclaimer.close()
            self._opened.close()
        except Exception:
            if not ran_full:  # a full disk was already reported
                raise


def claim_and_open(
    data_dir: Path,
    *,
    cluster_id: str,
    node_id: str,
    partitions: int,
    durability: str = FSYNC,
    options: RocksOptions | None = None,
    disk_free_bytes_min: int = 0,
) -> RocksStorage:
    """Claim this node's directory and open its storage, creating both if needed. Raises `StorageFault`."""
    return RocksStorage(
        claim_directory(data_dir, cluster_id=cluster_id, node_id=node_id, partitions=partitions),
        durability=durability,
        options=options,
        disk_free_bytes_min=disk_free_bytes_min,
    )


def _rows(cursor: RdictIter, prefix: bytes, start: int, *, forward: bool) -> Iterator[tuple[bytes, bytes]]:
    """The rows under a prefix from the newest at or before `start` on; forward, from the first if there is
    none."""
    if forward and start <= 1:  # the common case: reversing a cursor seeks in every file again
        cursor.seek(prefix)
    else:
        cursor.seek_for_prev(prefix + keys.pack_u64(min(max(start, 0), keys.INDEX_MAX)))
        if forward and not (cursor.valid() and cursor.key().startswith(prefix)):
            cursor.seek(prefix)
    step = cursor.next if forward else cursor.prev
    while cursor.valid():
        key = cursor.key()
        if not key.startswith(prefix):
            return
        yield key, cursor.value()
        step()
    cursor.status()


def _page(
    database: Database, seek: _Seek, row_of: Callable[[bytes, bytes], _Row], slices_max: int
) -> list[_Row]:
    """Up to `slices_max` slices. Going forward, skips the first if it ends before `start`."""
    slices: list[_Row] = []
    family, prefix, start, forward = seek
    for key, value in _rows(database.families[family].iter(), prefix, start, forward=forward):
        row = row_of(key, value)
        if forward and not slices and row[0] + row.count <= start:
            continue
        slices.append(row)
        if len(slices) == slices_max:
            break
    return slices


def _uncached() -> ReadOptions:
    """Options for a read whose blocks stay out of the block cache."""
    options = ReadOptions()
    options.fill_cache(False)  # type: ignore[call-arg]  # its stub lacks the argument
    return options
