"""`PostgresStorage`: a node's replicated logs in its own PostgreSQL schema.

It gives the guarantees of `storage.interface` although the server is a round trip away:

* A write goes into an in-memory layer (`overlay`), and is visible at once.
* A read uses the caches, then the layers, and only then the database.
* A sync writes the whole layer with one statement (`write_log`), so it is atomic and ordered. With
  durability "os", the server responds before it has synced.
* A sync whose connection is lost waits for the server, finds out whether it was committed, and is repeated
  if not (`writer`). So is one that the server rolled back, or that meets a full disk. Meanwhile the node
  sends no heartbeats (RULES.md rule 25), and `pressure` rejects new appends.
* `put_meta`, `drop` and `rewrite` sync on behalf of the event loop, which must not wait for a lost server.
  They raise `Unavailable` as soon as there is an outage, and their sync continues in a thread.
* A sync that gives up is fatal, because its outcome is unknown: this object rejects further writes and the
  process must exit. The next start reads the outcome from the log.

`session` manages the connections, and ensures that only one process uses the schema.
"""

import threading
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

from allsource.storage.interface import INDEX_MAX, Checked, Refusal, checked
from allsource.storage.model.entry import (
    FORMAT_WITH_ARCHIVES,
    Entry,
    Part,
    Place,
    decode_entry,
    is_filler,
)
from allsource.storage.model.errors import (
    PARTITION_ADVICE,
    AllsourceError,
    CheckpointsUnsupported,
    Corrupt,
    DiskFull,
    Overloaded,
    StorageFault,
    Unavailable,
)
from allsource.storage.model.index_rows import (
    IDS,
    LABEL_SLICES,
    MARKS,
    SLICES,
    TAG_SLICES,
    Index,
    Row,
    label_digest,
    removed_rows,
)
from allsource.storage.model.log import (
    MarkAt,
    PartitionState,
    PartitionWrite,
    StreamHead,
    StreamSlice,
    TagHead,
    TagSlice,
    check_continues,
    combined,
    progress_key,
)
from allsource.storage.model.lookups import until_bytes
from allsource.storage.model.partition import DELETION_MARKS, PARTITION_COUNT, tag_of
from allsource.storage.model.recent import Recent
from allsource.storage.model.recovery.restores import Facts
from allsource.storage.model.recovery.verification import audit
from allsource.storage.postgres import log_indexes, log_tables
from allsource.storage.postgres.driver import NO_CHECKPOINTS
from allsource.storage.postgres.key_filter import tag_key
from allsource.storage.postgres.migrate import LOCK_TIMEOUT_S, NODE, SchemaOwner
from allsource.storage.postgres.overlay import Layer, Overlay, PartitionLayer, Rewritten, page
from allsource.storage.postgres.session import Session
from allsource.storage.postgres.target import Target

CACHED_HEADS = 1 << 15
CACHED_TAGS = CACHED_MARKS = 1 << 13
CACHED_BYTES = 24 << 20
CACHED_READ_BYTES = 8 << 20
_AUDIT_BYTES = 8 << 20
UNSYNCED_BYTES_MAX = 64 << 20
"""New appends are rejected while more than this many bytes wait for a sync."""
REWRITTEN_BYTES_MAX = 16 << 20
"""`rewrite` syncs when the unsynced rewrites need more memory than this. An idle node does not sync."""
_ROW_BYTES = 250
_OUTAGE_POLL_S = 0.02


class PostgresStorage:
    """A `Storage` in PostgreSQL. See `storage.interface` for the guarantees of its methods.

    Locking: `_layers` is replaced as a whole under `_lock`. Only the writing thread changes the newest
    layer, under the same lock. `_flushing` serializes syncs.
    """

    def __init__(
        self,
        target: Target,
        *,
        cluster_id: str,
        node_id: str,
        partition_count: int = PARTITION_COUNT,
        durability: str = "fsync",
        lock_timeout_s: float = LOCK_TIMEOUT_S,
    ) -> None:
        """Connect, create or upgrade the schema, and lock it. Raises `StorageFault` or a subclass."""
        session = Session(
            target,
            SchemaOwner(NODE, partition_count, cluster_id, node_id),
            fsync=durability == "fsync",
            lock_timeout_s=lock_timeout_s,
        )
        self.target = target
        self._session = session
        self._seen = session.seen
        self._closed = False
        self._layers: tuple[Layer, ...] = (Layer(),)
        """What is not in the database yet, newest first."""
        self._logs: dict[int, PartitionState] = {}
        self._heads: Recent[tuple[int, str], StreamHead] = Recent(CACHED_HEADS)
        self._tag_heads: Recent[tuple[int, str], TagHead] = Recent(CACHED_TAGS)
        self._marks: Recent[tuple[int, str], MarkAt] = Recent(CACHED_MARKS)
        self._recent: Recent[tuple[int, int], Entry] = Recent(CACHED_BYTES, lambda e: len(e.record))
        """Entries that were written here or verified."""
        self._read: Recent[tuple[int, int], Entry] = Recent(CACHED_READ_BYTES, lambda e: len(e.record))
        """Entries whose chunks are verified only when they are read."""
        self._meta: dict[str, bytes | None] = {}
        """The metadata that was read or written, so that peers can connect during an outage."""
        self.partition_count = partition_count
        self.identity = session.identity
        self.has_deletions = session.has_deletions
        self.has_format_4 = session.has_format_4
        self.has_format_5 = session.has_format_5
        self.log_format_max = FORMAT_WITH_ARCHIVES
        self._removals = int(self.has_deletions or session.has_dropped)
        """Counts the calls that removed data. An earlier process may have left some in the files."""
        self._log_purged = self._events_purged = 0
        self._fault: StorageFault | None = None
        self._lock = threading.Lock()
        self._flushing = threading.Lock()
        self._syncer = ThreadPoolExecutor(1, "PostgreSQL sync")
        self._abandoned: Future[None] | None = None
        """The newest sync that a caller stopped waiting for."""
        self._sync_failed: Callable[[BaseException], None] = lambda error: None

    # -- writing

    def write(self, writes: Sequence[PartitionWrite]) -> None:
        self._check_writable()
        writes = combined(writes)
        ends = [self._end_after_cut(write) for write in writes]  # fail before any change
        with self._lock:
            for write, end in zip(writes, ends, strict=True):
                self._apply(write, end)

    def _end_after_cut(self, write: PartitionWrite) -> Entry | None:
        """The last entry that a truncating write leaves in its log; None if it leaves none or truncates
        nothing. Raises `Corrupt` with the partition in its details (rule 17)."""
        partition, first = write.partition, write.truncate_from
        try:
            last_index = self._log(partition).last_index
            check_continues(write, last_index)
            if first is None or not 1 < first <= last_index:
                return None
            return self._entries_at(partition, [first - 1])[0]
        except Corrupt as error:
            error.details.setdefault("partition", partition)
            raise

    def _apply(self, write: PartitionWrite, end: Entry | None) -> None:
        partition, log, layer = write.partition, self._logs[write.partition], self._layers[0]
        share = layer.of(partition)
        if write.hard is not None:
            share.hard = log.hard = write.hard
        if write.truncate_from is not None and write.truncate_from <= log.last_index:
            self._truncate(partition, write.truncate_from, log, end)
        for entry in write.entries:
            share.append(entry, opens_term=log.append(entry))
            self._note(entry)
            self._recent.put((partition, entry.index), entry)
            layer.size += len(entry.record)
            if entry.needs_deletions:
                self._allow_deletions()
            if entry.has_format_4:
                self.has_format_4 = layer.has_format_4 = True
            if entry.has_format_5 and not self.has_format_5:
                self.has_format_5 = layer.has_format_5 = True

    def _allow_deletions(self) -> None:
        if not self.has_deletions:
            self.has_deletions = self._layers[0].needs_deletions = True
            self._removals += 1  # an earlier process may have truncated entries with the deleted data

    def rewrite(self, partition: int, entries: Sequence[Entry], meta: Mapping[str, bytes]) -> None:
        self._check_writable()
        log = self._log(partition)
        replaced = [self._replaced_by(entry) for entry in entries]  # fail before any change
        with self._lock:
            layer = self._layers[0]
            for entry, old in zip(entries, replaced, strict=True):
                removed = removed_rows(old, entry)
                layer.of(partition).rewrite(Rewritten(entry, _opens_term(log, entry)), removed)
                layer.rewritten_size += entry.memory_bytes + _ROW_BYTES * sum(map(len, removed))
                for cache in (self._recent, self._read):
                    cache.drop([(partition, obsolete.index) for obsolete in old])
                self._allow_deletions()
            layer.meta.update(meta)
            self._meta.update(meta)
        if entries:
            self._removals += 1
        if layer.rewritten_size > REWRITTEN_BYTES_MAX:
            self._sync_unless_outage()

    def _replaced_by(self, new: Entry) -> list[Entry]:
        old: list[Entry] = []
        index = new.first_index
        while index <= new.index:
            old += self.entries_at(new.partition, [index])
            index = old[-1].index + 1
        return old

    def _note(self, entry: Entry) -> None:
        """Update the key filter and the caches for a new entry."""
        partition, seen = entry.partition, self._seen
        for ordinal, append in enumerate(entry.appends):
            for part in append.parts:
                if not part.chunks and is_filler(part):
                    continue
                seen.add(partition, part.first_id)
                self._note_head(entry, part)
                if part.first_tag_number:
                    self._note_tag(entry, part)
            for name, position, generation in append.marks:
                moved = MarkAt(position, generation, entry.index, ordinal)
                self._marks.put((partition, name), moved)
                if name.startswith(DELETION_MARKS):
                    seen.add(partition, name)

    def _note_head(self, entry: Entry, part: Part) -> None:
        """Update a stream's head. An uncached head is not fetched: a replica writes more streams than it
        reads."""
        partition, stream = entry.partition, part.stream
        created_us = entry.timestamp_us
        if part.first_version == 1:
            self._seen.add(partition, stream)
        else:
            head = self._heads[partition, stream]
            if head is None:
                return
            assert head.version < part.first_version, f"{stream!r}: {part.first_version} after {head}"
            created_us = head.created_us
        head = StreamHead(part.last_version, entry.index, created_us, entry.timestamp_us)
        self._heads.put((partition, stream), head)

    def _note_tag(self, entry: Entry, part: Part) -> None:
        partition, tag = entry.partition, tag_of(part.stream)
        if part.first_tag_number == 1:
            self._seen.add(partition, tag_key(tag))
        head = TagHead(part.first_tag_number + part.count - 1, entry.index)
        self._tag_heads.put((partition, tag), head)

    def _truncate(self, partition: int, first: int, log: PartitionState, end: Entry | None) -> None:
        for cache in (self._heads, self._tag_heads, self._marks):
            cache.clear()
        gone = [(partition, index) for index in range(first, log.last_index + 1)]
        self._recent.drop(gone)
        self._read.drop(gone)
        self._layers[0].of(partition).truncate(first)
        self._layers[0].has_format_4 |= self.has_format_4
        log.end_with(end)
        self._removals += 1

    def drop(self, *partitions: int, meta: Mapping[str, bytes] | None = None) -> None:
        self._check_writable()
        with self._lock:
            for cache in (self._heads, self._tag_heads, self._marks, self._recent, self._read):
                cache.clear()
            for partition in partitions:
                self._logs[partition] = PartitionState(partition)
                self._layers[0].partitions[partition] = PartitionLayer.dropped()
                self._layers[0].meta.pop(progress_key(partition), None)
                self._meta[progress_key(partition)] = None
            self._layers[0].meta.update(meta or {})
            self._meta.update(meta or {})
        self._removals += 1
        self._sync_unless_outage()

    def purge(self, *, complete: bool = True) -> None:
        removals = self._removals
        try:
            self.sync()  # autovacuum then makes the space reusable
            if complete and self._log_purged < removals:
                self._session.purge_log()
                self._log_purged = removals
            if complete and self._events_purged < removals:
                self._session.purge_events()
                self._events_purged = removals
        except Unavailable:
            self._check_open()
            raise

    def sync(self) -> None:
        with self._flushing:
            self._check_writable()
            with self._lock:
                layer = self._layers[0]
                if not layer:
                    return
                self._layers = (Layer(), layer)
            try:
                self._session.flush(layer)
            except Exception as error:
                self._fault = StorageFault(
                    f"{self.target.description}: a sync failed ({error}), and whether it was committed is"
                    " unknown; the process must exit"
                )
                raise self._fault from error
            with self._lock:
                self._layers = self._layers[:1]

    def _sync_unless_outage(self) -> None:
        """Sync, or raise `Unavailable` once the server cannot be written to. The sync then continues."""
        if self._abandoned is not None:
            self._abandoned.cancel()  # if it has not begun, the new one covers it
        syncing = self._syncer.submit(self.sync)
        while not syncing.done():
            if why := self._session.writer.outage or self._session.full:
                self._abandoned = syncing
                syncing.add_done_callback(self._report_failure)
                raise Unavailable(why)
            wait([syncing], _OUTAGE_POLL_S)
        syncing.result()

    def _report_failure(self, syncing: Future[None]) -> None:
        if not syncing.cancelled() and (error := syncing.exception()) is not None:
            self._sync_failed(error)

    def report_failed_syncs(self, report: Callable[[BaseException], None]) -> None:
        """See `storage.interface.Remote`."""
        self._sync_failed = report

    @property
    def sync_is_short(self) -> bool:
        return False

    @property
    def no_checkpoints(self) -> str:
        return NO_CHECKPOINTS

    def checkpoint(self, target: Path) -> None:
        raise CheckpointsUnsupported(f"PostgreSQL storage does not support checkpoints: {NO_CHECKPOINTS}")

    @property
    def outage(self) -> str | None:
        """See `storage.interface.Remote`."""
        return self._session.outage

    def stop_waiting(self) -> None:
        """See `storage.interface.Remote`."""
        self._session.stop_waiting()

    def pressure(self) -> Refusal | None:
        if self._session.full is not None:
            return Refusal(DiskFull, self._session.full)
        if (outage := self.outage) is not None:
            return Refusal(Unavailable, outage)
        unsynced = sum(layer.size for layer in self._layers)
        if unsynced > UNSYNCED_BYTES_MAX:
            return Refusal(
                Overloaded, f"the PostgreSQL server falls behind: {unsynced >> 20} MiB wait for it"
            )
        return None

    # -- startup

    def load(self, partition: int) -> PartitionState:
        return self._log(partition).checked_copy(self.target.description)

    # -- the log

    def entries(self, partition: int, first: int, last: int, bytes_max: int) -> list[Entry]:
        last = min(last, self._log(partition).last_index)
        entries: list[Entry] = []
        size = 0
        for entry in self._ascending(partition, first, last, bytes_max):
            size += len(entry.record)
            if entries and size > bytes_max:
                break
            entries.append(entry)
        return entries

    def _ascending(self, partition: int, first: int, last: int, bytes_max: int) -> Iterator[Entry]:
        overlay, recent, index = self._overlay(partition), self._recent, first
        rows: deque[tuple[int, bytes]] = deque()
        while index <= last:
            entry = overlay.entry(index) or recent[partition, index]
            if entry is None:
                while rows and rows[0][0] < index:
                    rows.popleft()
                if not rows:
                    stop = min(last, overlay.bound - 1)
                    rows += self._session.query_log(log_tables.entries, partition, index, stop, bytes_max)
                entry = self._decoded(partition, index, rows.popleft() if rows else None)
            yield entry
            index = entry.index + 1

    def records(self, partition: int, first: int, last: int, bytes_max: int) -> list[bytes]:
        # New entries are cached decoded. Older ones cost a round trip, which dwarfs the decoding.
        return [entry.record for entry in self.entries(partition, first, last, bytes_max)]

    def entries_at(self, partition: int, indexes: Sequence[int], bytes_max: int = 0) -> list[Entry]:
        last = self._log(partition).last_index
        for index in indexes:
            if not 0 < index <= last:
                raise self._missing(partition, index)
        return self._entries_at(partition, indexes, bytes_max)

    def _entries_at(self, partition: int, indexes: Sequence[int], bytes_max: int = 0) -> list[Entry]:
        overlay = self._overlay(partition)
        by_index = {
            index: entry
            for index in indexes
            if (entry := overlay.entry(index) or self._recent[key := (partition, index)] or self._read[key])
            is not None
        }
        uncached = [index for index in indexes if index not in by_index]
        query = self._session.query_log
        rows = query(log_tables.entries_at, partition, uncached, bytes_max) if uncached else {}
        entries = (
            by_index.get(index) or self._decoded(partition, index, rows.get(index), whole=False)
            for index in indexes
        )
        return until_bytes(entries, bytes_max)

    def _decoded(
        self, partition: int, wanted: int, row: tuple[int, bytes] | None, *, whole: bool = True
    ) -> Entry:
        """The entry that stands for index `wanted`, given the first row at or after that index."""
        if row is None:
            raise self._missing(partition, wanted)
        index, record = row
        entry = decode_entry(record, whole=whole)
        if entry.index != index or entry.partition != partition:
            raise Corrupt(
                f"{self.target.description}: expected entry {partition}/{index}, found entry"
                f" {entry.partition}/{entry.index}; {PARTITION_ADVICE}"
            )
        if entry.first_index > wanted:
            raise self._missing(partition, wanted)
        (self._recent if whole else self._read).put((partition, index), entry)
        return entry

    def _missing(self, partition: int, index: int) -> Corrupt:
        return Corrupt(
            f"{self.target.description}: partition {partition} has no entry {index}, its log ends at"
            f" {self._log(partition).last_index}; {PARTITION_ADVICE}"
        )

    def index_of_position(self, partition: int, position: int) -> int | None:
        if not 1 <= position < self._log(partition).next_position:
            return None
        overlay = self._overlay(partition)
        index = overlay.index_of_position(position)
        if index is None:
            index = self._session.query_log(
                log_tables.index_of_position, partition, position, overlay.bound
            )
        return index

    # -- the indexes

    def head(self, partition: int, stream: str) -> StreamHead | None:
        self._check_open()
        head = self._heads[partition, stream]
        if head is None:
            overlay = self._overlay(partition)
            newest = overlay.newest(stream)
            if newest is not None:
                (first,) = self.slices(partition, stream, 1, forward=True, slices_max=1)
                version = newest.first_version + newest.count - 1
                head = StreamHead(version, newest.index, first.timestamp_us, newest.timestamp_us)
            elif self._seen.may_hold(partition, stream):
                head = self._session.query_log(log_indexes.head, partition, stream, overlay.bound)
            if head is not None:
                self._heads.put((partition, stream), head)
        return head

    def place_of_append(self, partition: int, first_event_id: bytes) -> Place | None:
        self._check_open()
        if not self._seen.may_hold(partition, first_event_id):
            return None
        overlay = self._overlay(partition)
        place = overlay.place_of_append(first_event_id)
        if place is None:
            place = self._session.query_log(
                log_indexes.place_of_append, partition, first_event_id, overlay.bound
            )
        return None if place is None or overlay.is_removed(IDS, (first_event_id, *place)) else place

    def slices(
        self, partition: int, stream: str, from_version: int, *, forward: bool, slices_max: int
    ) -> list[StreamSlice]:
        return self._slices(partition, SLICES, stream, from_version, forward, slices_max)

    def tag_slices(
        self, partition: int, tag: str, from_number: int, *, forward: bool, slices_max: int
    ) -> list[TagSlice]:
        return self._slices(partition, TAG_SLICES, tag, from_number, forward, slices_max)

    def label_slices(
        self, partition: int, label: str, tag: str, from_number: int, *, forward: bool, slices_max: int
    ) -> list[TagSlice]:
        digest = label_digest(label, tag)
        return self._slices(partition, LABEL_SLICES, digest, from_number, forward, slices_max)

    def _slices(
        self, partition: int, index: Index, name: Any, start: int, forward: bool, slices_max: int
    ) -> list[Any]:
        self._check_open()
        start, overlay = min(max(start, 0), INDEX_MAX), self._overlay(partition)
        removed = overlay.removed_count(index, name)

        def kept(slices: list[Any]) -> list[Any]:
            if not removed:
                return slices
            return [piece for piece in slices if not overlay.is_removed(index, (name, *piece))]

        def stored(limit: int) -> list[Any]:
            if not self._may_hold(partition, index, name):
                return []
            rows = self._session.query_log(
                log_indexes.slices, partition, index, name, start, overlay.bound, forward, limit + removed
            )
            return kept(rows)[:limit]

        above = kept(overlay.slices_in(index, name))
        return page(above, start, forward=forward, slices_max=slices_max, stored=stored)

    def _may_hold(self, partition: int, index: Index, name: str) -> bool:
        """Whether the database may have slices under this name."""
        if index is LABEL_SLICES:
            return self.has_format_4
        return self._seen.may_hold(partition, name if index is SLICES else tag_key(name))

    def tag_head(self, partition: int, tag: str) -> TagHead | None:
        self._check_open()
        head = self._tag_heads[partition, tag]
        if head is None:
            overlay = self._overlay(partition)
            head = overlay.tag_head(tag)
            if head is None and self._seen.may_hold(partition, tag_key(tag)):
                head = self._session.query_log(log_indexes.tag_head, partition, tag, overlay.bound)
            if head is not None:
                self._tag_heads.put((partition, tag), head)
        return head

    def mark(self, partition: int, name: str, *, index_max: int = INDEX_MAX) -> MarkAt | None:
        self._check_open()
        newest = self._marks[partition, name]
        if newest is not None and newest.index <= index_max:
            return newest
        if name.startswith(DELETION_MARKS) and self.lacks_deletion_mark(partition, name):
            return None
        overlay, last = self._overlay(partition), index_max
        while True:
            # A missing mark is not cached, because the caller is usually about to set it.
            move = overlay.mark(name, last) or self._session.query_log(
                log_indexes.mark, partition, name, min(overlay.bound, last + 1)
            )
            if move is None or not overlay.is_removed(MARKS, (name, *move[2:], *move[:2])):
                break
            last = move.index - 1  # an entry loses its earlier moves together with this one
        if move is not None and index_max == INDEX_MAX:
            self._marks.put((partition, name), move)
        return move

    def lacks_deletion_mark(self, partition: int, name: str) -> bool:
        return not self._seen.may_hold(partition, name)

    def mark_names(self, partition: int, prefix: str, after: str, limit: int) -> list[str]:
        self._check_open()
        overlay = self._overlay(partition)
        names = self._session.query_log(
            log_indexes.mark_names, partition, prefix, after, overlay.bound, limit
        )
        return sorted({*names, *overlay.mark_names(prefix, after, limit)})[:limit]

    def streams(
        self, partition: int, *, prefix: str = "", after: str = "", limit: int = 1000
    ) -> list[tuple[str, StreamHead]]:
        self._check_open()
        overlay = self._overlay(partition)
        heads = dict(
            self._session.query_log(log_indexes.streams, partition, prefix, after, overlay.bound, limit)
        )
        start = after.encode()
        for stream in overlay.streams():
            if stream.startswith(prefix) and stream.encode() > start:
                head = self.head(partition, stream)
                assert head is not None
                heads[stream] = head
        return sorted(heads.items(), key=lambda item: item[0].encode())[:limit]

    # -- metadata, verification and lifecycle

    def facts(self) -> Facts:
        """See `storage.interface.HasSite`."""
        return self._session.writer.facts

    def note_start(self) -> None:
        """Do nothing: the server supplies all facts."""

    def get_meta(self, key: str) -> bytes | None:
        self._check_open()
        if key not in self._meta:
            self._meta.setdefault(key, self._session.query(log_tables.meta, key))
        return self._meta[key]

    def check(self, partition: int, first: int, bytes_max: int) -> Checked:
        last, overlay = self._log(partition).last_index, self._overlay(partition)
        if first > last:
            return Checked(0, 0)
        stop = min(last, overlay.bound - 1)
        rows = []
        if first <= stop:
            rows = self._session.query_log(log_tables.entries, partition, first, stop, bytes_max)
            if not rows:
                raise self._missing(partition, first)
        after, size = rows[-1][0] + 1 if rows else first, sum([len(record) for _, record in rows])
        while stop < after <= last and (entry := overlay.entry(after)) is not None:
            size += len(entry.record)
            if rows and size > bytes_max:
                break
            rows.append((entry.index, entry.record))
            after = entry.index + 1
        return checked([record for _, record in _rewritten(overlay, rows)], partition, first)

    def verify(self, partition: int) -> Iterator[str]:
        try:
            state = self.load(partition)
            yield from audit(state, lambda: self._records(partition), self)
        except AllsourceError as fault:
            yield f"partition {partition}: {fault.message}"

    def _records(self, partition: int) -> Iterator[tuple[int, bytes]]:
        overlay = self._overlay(partition)

        def rows() -> Iterator[tuple[int, bytes]]:
            index, stop = 1, overlay.bound - 1
            while fetched := self._session.query_log(
                log_tables.entries, partition, index, stop, _AUDIT_BYTES
            ):
                yield from (row for row in fetched if row[0] <= stop)
                index = fetched[-1][0] + 1
            yield from ((entry.index, entry.record) for entry in overlay.entries())

        return _rewritten(overlay, rows())

    def index_rows(self, partition: int, index: Index) -> Iterator[Row]:
        """All rows of one index, for verification."""
        overlay = self._overlay(partition)
        last: Row | None = None
        while rows := self._session.query_log(log_indexes.rows, partition, index, overlay.bound, last):
            yield from (row for row in rows if not overlay.is_removed(index, row))
            last = rows[-1]
        yield from (row for row in overlay.index_rows(index) if not overlay.is_removed(index, row))

    def put_meta(self, values: Mapping[str, bytes]) -> None:
        self.stage_meta(values)
        self._sync_unless_outage()

    def sync_meta(self) -> None:
        self._check_writable()
        self._sync_unless_outage()

    def stage_meta(self, values: Mapping[str, bytes]) -> None:
        self._check_writable()
        with self._lock:
            self._layers[0].meta.update(values)
            self._meta.update(values)

    def properties(self) -> Mapping[str, int]:
        session = self._session
        return {
            "postgres_syncs": session.flushes,
            "postgres_reads": session.reads,
            "postgres_unsynced_bytes": sum(layer.size for layer in self._layers),
            "postgres_view_lag_entries": session.projection.lag,
            "postgres_view_failures": session.projection.failures,
        }

    def close(self) -> None:
        if self._closed:
            return
        try:
            if self._fault is None:
                self.sync()
                self._session.catch_up()
        finally:
            self._syncer.shutdown(cancel_futures=True)
            self._closed = True
            self._session.close()

    def _check_writable(self) -> None:
        self._check_open()
        if self._fault is not None:
            raise self._fault

    def _log(self, partition: int) -> PartitionState:
        self._check_open()
        log = self._logs.get(partition)
        if log is None:
            log, last = self._session.query_log(log_tables.load, partition)
            log.end_with(self._decoded(partition, last[0], last) if last else None)
            self._logs[partition] = log
        return log

    def _overlay(self, partition: int) -> Overlay:
        # Read the layers before the database, so that a concurrent sync shows a row twice, never not at
        # all.
        return Overlay(self._layers, partition)

    def _check_open(self) -> None:
        if self._closed:
            raise StorageFault("this storage was closed")


def _opens_term(log: PartitionState, entry: Entry) -> bool:
    """Whether an entry of the log is the first of its term."""
    start = log.terms[bisect_left(log.terms, entry.term, key=lambda start: start.term)]
    return start.index == entry.first_index


def _rewritten(overlay: Overlay, rows: Iterable[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
    """Ascending `(index, record)` pairs, with each rewritten entry in place of those that it replaces."""
    done = 0
    for index, record in rows:
        new = overlay.replacement(index)
        if new is None:
            yield index, record
        elif new.index > done:
            yield new.index, new.record
            done = new.index
