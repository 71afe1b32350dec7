"""A node's default storage: one RocksDB for the logs and indexes of all its partitions.

One `write` call is one `WriteBatch`, so logs, indexes and hard states change atomically. RocksDB passes
each batch to the operating system before `write` returns (rocksdict has no `manual_wal_flush`). A killed
process therefore loses no write, and a power loss only unsynced ones. `sync` fsyncs the write-ahead log,
and does nothing with durability "os".

Startup normally scans no log. It finds the end of a log with one reverse seek, terms and configurations
through markers in `meta`, and holes by counting keys (`contiguity`).
"""

import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import starmap
from pathlib import Path
from threading import Lock

from allsource.config.disk import reserve_on, write_buffer_on
from allsource.storage.files.directory import CHECKPOINTS, DataDirectory, claim_directory
from allsource.storage.files.disk_full import disk_ran_full, means_full
from allsource.storage.files.durable import explained
from allsource.storage.files.format import STANDALONE
from allsource.storage.files.site import is_overwritten, renew_marker, site_of
from allsource.storage.interface import Refusal
from allsource.storage.migration.format1_directory import ConvertedCopy, migrated
from allsource.storage.model.entry import (
    FORMAT_WITH_ARCHIVES,
    Configuration,
    Entry,
)
from allsource.storage.model.errors import (
    Corrupt,
    DiskFull,
    DiskRanFull,
    Overloaded,
    StorageFault,
)
from allsource.storage.model.index_rows import LABEL_SLICES, Index, Row
from allsource.storage.model.log import (
    ConfigurationAt,
    HardState,
    PartitionState,
    PartitionWrite,
    TermStart,
    combined,
)
from allsource.storage.model.recovery.restores import Facts
from allsource.storage.model.recovery.verification import audit
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.batch import BatchBuilder, Tail, dropping
from allsource.storage.rocksdb.bulk import Load, ingest_tables
from allsource.storage.rocksdb.checkpoint import flush_the_bulk, take_checkpoint
from allsource.storage.rocksdb.contiguity import count_keys, find_holes
from allsource.storage.rocksdb.database import Batch, Database, fault_of, named_faults, noted_fault
from allsource.storage.rocksdb.file_watch import FileWatch
from allsource.storage.rocksdb.label_backlog import BEHIND_LABELS, LABELS_AT_ONCE, LABELS_MAX, LabelBacklog
from allsource.storage.rocksdb.loading import RocksEngine
from allsource.storage.rocksdb.metrics import database_metrics, unflushed_bytes
from allsource.storage.rocksdb.opening import fits_any_compaction, open_database, with_missing_bytes
from allsource.storage.rocksdb.options import RocksOptions
from allsource.storage.rocksdb.pressure import Pressure, free_bytes
from allsource.storage.rocksdb.purge import REMOVED_BYTES_MIN, Purge
from allsource.storage.rocksdb.reader import RocksReader
from allsource.storage.rocksdb.reclaim import Reclaimer
from allsource.storage.rocksdb.repair import Damage, indexes_to_rebuild, rebuild_indexes
from allsource.storage.rocksdb.sizes import ReplicaSizes
from allsource.storage.rocksdb.small_files import merge_small_files
from allsource.storage.rocksdb.superseded import NotingBatch, Superseded
from allsource.storage.rocksdb.wal import Padding

FSYNC = "fsync"


class RocksStorage(RocksReader):
    """A `Storage` in RocksDB: it opens, writes and closes the database that its base class reads. See
    `storage.interface` for the guarantees of its methods."""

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
        self._removed_bytes = self._purged_bytes = 0
        """How much `rewrite` has replaced since the storage was opened, and how much of that is purged."""
        self._rewritten_bytes = REMOVED_BYTES_MIN if directory.format.has_deletions else 0
        """How much `rewrite` has written since a purge last freed all old versions. An earlier process may
        have left some."""
        self._lacks_space = False
        """Whether the next purge must free all old versions, whatever their share of the store."""
        self._holes: dict[int, int] = {}
        """By partition, an index that its log lacked when the database was opened."""
        self.path = directory.path
        self.partition_count = directory.format.partitions
        self._fsync = durability == FSYNC
        self._fault: StorageFault | None = None  # once set, all writes raise it
        self._closed = self._has_started = False
        self._directory = directory
        self._checkpointing, self._syncing_meta, self._writing = Lock(), Lock(), Lock()
        self._damage: Damage | None = None
        self._reclaimer: Reclaimer | None = None
        self._defers_indexing = False
        options = replace(options or RocksOptions(), compacts=not directory.is_suspect)
        try:
            options = self._fit_to_disk(options, disk_free_bytes_min)
            self._directory = migrated(directory, RocksEngine(options), read_only=read_only)
            self.has_deletions = self._directory.format.has_deletions
            self.has_format_4 = self._directory.format.has_format_4
            self.has_format_5 = self._directory.format.has_format_5
            self._open_or_repair(options, read_only=read_only)
        except BaseException:
            self._directory.release()
            raise
        self._padding = Padding(self._database.path)
        self._sizes = ReplicaSizes(self._database, self.partition_count + 1, self.path / CHECKPOINTS)
        self._pressure = Pressure(self._database, self.reserve_bytes)
        if not read_only:
            self._superseded = Superseded(self._database, self._commit, self.sync)
            self._damage = Damage(self._database, directory, self, self.partition_count + 1)
            self._pressure.uncompacted = self._damage.families
            if not options.compacts:
                self._start_compactions(self._damage)
            self._reclaimer = Reclaimer(self._database, self._damage, self._pressure)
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
    def _fit_to_disk(self, options: RocksOptions, disk_free_bytes_min: int) -> RocksOptions:
        size = self.disk_bytes()
        self.reserve_bytes = reserve_on(size, disk_free_bytes_min)
        buffer = write_buffer_on(size // options.stores_on_disk, options.write_buffer_bytes)
        compacts = options.compacts and fits_any_compaction(self._directory.database, self.reserve_bytes)
        return replace(options, write_buffer_bytes=buffer, compacts=compacts)

    @named_faults
    def _start_compactions(self, damage: Damage) -> None:
        """RocksDB starts a compaction whether or not it fits. So those of the partitions' families wait for
        the working space, as entries do."""
        damage.start_compactions(self._database.families.keys() - keys.BY_PARTITION)
        start = partial(damage.start_compactions, keys.BY_PARTITION)
        self._pressure.once_above_floor(partial(self.pause_gate.defer, start))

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
            except DiskFull as full:
                raise with_missing_bytes(full, self._directory.database) from full
            self._open(replace(options, compacts=False, checks_tables=False), read_only=False)
            with closing(self._opened):
                rebuild_indexes(self._database, indexes, self, self.partition_count + 1, self._opened.sync)
        self._open(options, read_only=read_only)

    @named_faults
    def _open(self, options: RocksOptions, *, read_only: bool) -> None:
        self._opened = open_database(self._directory, options, read_only=read_only)
        database, _, self.identity = self._opened
        self.pause_gate = database.pause_gate
        super().__init__(database, LabelBacklog(database, self._commit))

    # -- startup

    def facts(self) -> Facts | None:
        """See `storage.interface.HasSite`."""
        if self._fault is not None:
            return None
        with explained(self.path, "use"):
            return Facts(site_of(self._directory), is_overwritten=is_overwritten(self._directory))

    def note_start(self) -> None:
        """See `storage.interface.HasSite`."""
        renew_marker(self._directory, self._opened.mark)
        self._has_started = True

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
        """Write all label rows, and record that the next start need not look for markers."""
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
        if builder.is_essential(self.partition_count):
            self._admit(self._pressure.refuses_essential(builder.size()))
        else:
            self._admit(self._pressure.refuses(builder.size()))
        self._raise_format(builder)
        if builder.unindexed:
            self._directory.note_backlog(has_backlog=True)
        if noting is None:
            self._commit(builder.batch)
        else:
            self._superseded.commit(noting)
        self._tails.update(builder.tails)
        self._sizes.written.add_appended(builder.appended)
        if truncated:
            self._forget_truncated(writes)
        self._heads.update(builder.heads)  # None invalidates a head after a truncation
        self._heads.age()
        if builder.unindexed:
            self._backlog.add(builder.unindexed)

    def _admit(self, refusal: str | None) -> None:
        if refusal is not None:
            raise DiskFull(f"{refusal}: nothing was written; free some space", path=str(self.path))

    @named_faults
    def ingest(self, partition: int, load: Load, *, moves: bool = False) -> None:
        """Extend a log that nobody reads yet. With `moves`, take the load's files."""
        if self._fault is not None:
            raise self._fault
        self._admit(self._pressure.refuses(load.size))
        self._raise_format(load)
        self._tails.pop(partition, None)
        self._forget_entries(partition)
        if load.tables:
            ingest_tables(self._database, load.tables, moves=moves)
        if load.rows:
            batch = self._database.batch()
            for family, rows in load.rows.items():
                for key, value in rows.items():
                    batch.put(key, value, self._database.handles[family])
            self._commit(batch)

    @property
    def database(self) -> Database:
        """For `copying`, which adds tables to a partition that nobody reads yet."""
        return self._database

    def reclaim(self, partition: int) -> None:
        """Compact a partition's keys in the background, which removes the tombstones of a drop."""
        if self._reclaimer is not None:
            self._reclaimer.dropped([partition])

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
        for write in writes:
            if write.truncate_from is not None:
                self._forget_entries(write.partition, write.truncate_from)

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
        size = batch.size_in_bytes()
        if entries:
            self._admit(self._pressure.refuses(size))
            self._allow_deletions()
            self._rewritten_bytes += size
        else:
            self._admit(self._pressure.refuses_essential(size))
        self._superseded.commit(batch)
        self._sizes.written.add_entries(partition, entries)
        self._heads.drop(builder.heads)
        if entries:
            self._forget_entries(
                partition, min(e.first_index for e in entries), max(e.index for e in entries)
            )
        if entries and entries[-1].index == (tail := self._tail(partition)).last_index:
            self._tails[partition] = Tail(
                tail.last_index, tail.last_term, tail.next_position, entries[-1].timestamp_us
            )
        self._removed_bytes += builder.replaced_bytes

    @named_faults
    def needs_purge(self) -> bool:
        """See `OnLocalDisk`. Rewrites may take half of the space that the last purge has left them."""
        left = max(1, self._pressure.rewritable_bytes())
        self._lacks_space = max(self._rewritten_bytes, self._removed_bytes - self._purged_bytes) >= left
        return self._rewritten_bytes >= left

    @named_faults
    def purge(self, *, complete: bool = True) -> None:
        if self._fault is not None:
            raise self._fault
        reclaimer = self._reclaimer
        assert reclaimer is not None, "only a read-only storage has none"

        def task() -> None:
            removed, is_needed = self._removed_bytes, self._lacks_space
            purge = Purge(
                self._database, self._superseded, reclaimer, complete=complete, is_needed=is_needed
            )
            if purge.run(removed - self._purged_bytes):
                self._purged_bytes = removed
                if complete or is_needed:  # any other may leave most of the garbage
                    self._rewritten_bytes, self._lacks_space = 0, False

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
        self.pause_gate.run_deferred()  # a drop causes compactions, which must not read a corrupt block
        batch = NotingBatch(self._database, dropping(self._database, partitions, meta or {}))
        self._admit(self._pressure.refuses_essential(batch.size_in_bytes()))
        batch.note_dropped(partitions)
        self._superseded.commit(batch)
        self._backlog.forget(partitions)
        for partition in partitions:
            self._tails[partition] = Tail()
            self._holes.pop(partition, None)
            self._sizes.dropped(partition)
            self._forget_entries(partition)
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

    # -- corruption

    @property
    def is_suspect(self) -> bool:
        """Whether a corrupt block was found, now or earlier. If so, the other data should be checked."""
        return bool(self._damage and self._damage.families) or self._directory.is_suspect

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
        batch = dropping(self._database, (), values)
        self._admit(self._pressure.refuses_essential(batch.size_in_bytes()))
        self._commit(batch)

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

    def disk_bytes(self) -> int:
        """See `OnLocalDisk`."""
        usage = shutil.disk_usage(self.path)
        return usage.used + usage.free

    def disk_space(self) -> tuple[int, int]:
        """See `OnLocalDisk`."""
        usable = self._pressure.usable_bytes(free_bytes(self.path))
        return max(0, usable.lasting), unflushed_bytes(self._database)

    def replica_bytes(self) -> Mapping[int, int]:
        """See `OnLocalDisk`."""
        return self._sizes.of(self._held())

    def reclaimable_bytes(self) -> int:
        """See `OnLocalDisk`."""
        work = self._reclaimer
        if work is None or not work.has_work or self._awaits_checkpoint() or self.keeps_deleted_files():
            return 0
        return self._sizes.unowned(self._held())

    def _awaits_checkpoint(self) -> bool:
        """The checkpoint of a copy does not count, because it is removed by itself."""
        work = self._reclaimer
        return work is not None and work.awaits_checkpoint and self._sizes.has_checkpoints()

    def is_checkpointed(self) -> bool:
        """See `OnLocalDisk`."""
        return self._awaits_checkpoint() or self._sizes.is_checkpointed

    def keeps_deleted_files(self) -> bool:
        """See `OnLocalDisk`."""
        return self._reclaimer is not None and self._reclaimer.returned.is_withheld

    def _held(self) -> list[int]:
        """The partitions with data. An empty log has had its tail since the start, or since its drop."""
        empty = {partition for partition, tail in self._tails.items() if not tail.last_index}
        return [partition for partition in range(self.partition_count + 1) if partition not in empty]

    def missing_bytes(self) -> int:
        """See `OnLocalDisk`."""
        return self._pressure.missing_bytes(self._reclaimer.awaited_bytes if self._reclaimer else 0)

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
                self.reserve_bytes,
            )
        finally:
            self._checkpointing.release()

    @named_faults
    def prepare_snapshot(self) -> int:
        """Shorten the write-ahead log, which a snapshot copies and its readers replay. Returns the sequence
        number of the last write. Call it in a thread; it releases the GIL."""
        with self._checkpointing:
            if self._fault is not None:
                raise self._fault
            flush_the_bulk(self._database, rounds_min=1)
            return self._database.db.latest_sequence_number()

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
            self.pause_gate.run_deferred()
            if self._fault is None:
                self._finish_writing()
                if self._has_started:  # a tool must leave the proof of a restore to the next start
                    self.note_start()
        finally:
            try:
                self._close_database()
            finally:
                self._directory.release()

    @named_faults
    def _finish_writing(self) -> None:
        if self._defers_indexing and self._directory.format.has_backlog:
            self._clear_backlog()
        self._sync()  # RocksDB cannot sync after a failed write
        if self._superseded.close(self._pressure.refuses_essential):
            self._sync()

    @named_faults  # while the directory is still claimed, so that corruption can be recorded in it
    def _close_database(self) -> None:
        self._closed = True
        ran_full = isinstance(self._fault, DiskRanFull)
        self._fault = StorageFault("this storage was closed", path=str(self.path))
        try:
            self.pacer.close()
            self._sizes.close()
            if self._reclaimer is not None:
                self._reclaimer.close()
            self._opened.close()
        except Exception:
            if not ran_full:  # a full disk was already reported, or has cost only the `Superseded` record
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
