"""Turns a `Storage.write` into one RocksDB batch, including truncations and indexes.

A batch cannot be read back, so the builder reads the database plus an overlay of the tails and heads that
this batch has changed. The caller copies the overlay to its caches only after RocksDB has accepted the
batch, so a rejected write changes nothing.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from allsource.storage.model.entry import (
    CONFIG,
    GAP,
    NOOP,
    Entry,
    LabelledPart,
    decode_entry,
    is_filler,
    with_deletions,
)
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.index_rows import Row, label_digest, label_rows, removed_rows
from allsource.storage.model.log import PartitionWrite, StreamHead, progress_key
from allsource.storage.model.partition import tag_of
from allsource.storage.model.recent import Recent
from allsource.storage.model.structs import NativeStruct
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.database import Batch, Database, of_partition
from allsource.storage.rocksdb.pacer import RocksPacer

HeadCache = Recent[bytes, StreamHead]
"""Recently used stream heads, by key. A read adds a head, and writes keep it current. Creating a stream
does not add one: followers rarely read heads, and caching all of them would be a twentieth of their work.
"""
CACHED_HEADS = 1 << 15
_FEW_LABELS = 128
"""An entry with so few is always indexed at once, which keeps the backlog short."""


class Tail(NativeStruct, frozen=True, gc=False):
    """The end of a partition's log."""

    last_index: int = 0
    last_term: int = 0
    next_position: int = 1
    last_timestamp_us: int = 0


def dropping(database: Database, partitions: Iterable[int], meta: Mapping[str, bytes]) -> Batch:
    """Build the batch that erases these partitions and sets metadata values. It uses range deletes, and
    reads nothing."""
    batch, handles = database.batch(), database.handles
    for partition in partitions:
        for family in keys.BY_PARTITION:
            begin, end = keys.partition_prefix(partition), keys.partition_prefix(partition + 1)
            batch.delete_range(begin, end, handles[family])
        for key in (keys.term_key, keys.configuration_key, keys.unindexed_key):
            batch.delete_range(key(partition, 0), key(partition + 1, 0), handles[keys.META])
        batch.delete(keys.hard_key(partition), handles[keys.META])
        batch.delete(keys.named_key(progress_key(partition)), handles[keys.META])
    for name, value in meta.items():
        batch.put(keys.named_key(name), value, handles[keys.META])
    return batch


def label_count(entry: Entry) -> int:
    """The number of labels in all parts of an entry."""
    return sum([len(part.labels) for part in entry.parts])


def label_key(partition: int, row: Row) -> bytes:
    """The key in `tags` of a row of `LABEL_SLICES`."""
    return keys.label_prefix(partition, row[0]) + keys.pack_u64(row[1])


class RowBuilder:
    """Derives the rows of new entries. It reads no database."""

    def __init__(self, batch: Any, handles: Mapping[str, Any], cache: HeadCache) -> None:
        """`batch.put` receives each row's key and value, and the handle of its column family."""
        self.batch = batch
        self.heads: dict[bytes, StreamHead | None] = {}
        """The new heads by key, where known without a read. None invalidates a cached head."""
        self.needs_deletions = False
        self.has_format_4 = self.has_format_5 = False
        self.labels_left = -1
        """How many more labels the batch may index, or -1 for all."""
        self.unindexed: list[Entry] = []
        """The entries that got a marker instead of their label rows (`label_backlog`)."""
        self._cache = cache
        self._has_heads = not cache.is_empty()
        self._events, self._streams = handles[keys.EVENTS], handles[keys.STREAMS]
        self._slices, self._ids = handles[keys.PARTITION_INDEX], handles[keys.IDS]
        self._tags, self._marks = handles[keys.TAGS], handles[keys.MARKS]
        self._meta = handles[keys.META]

    def append(self, partition: int, entries: Sequence[Entry], tail: Tail) -> Tail:
        """Add the entries that follow `tail`, and return the new tail."""
        last_index, last_term, position = tail.last_index, tail.last_term, tail.next_position
        put, prefix = self.batch.put, keys.partition_prefix(partition)
        for entry in entries:
            index, record = entry.index, entry.record
            first = entry.first_index if entry.kind == GAP else index
            assert first == last_index + 1, f"entry {partition}/{index} after {last_index}"
            assert entry.partition == partition, f"entry of partition {entry.partition}"
            assert entry.first_position == position, f"position {entry.first_position}, not {position}"
            if entry.term != last_term or last_index == 0:
                put(keys.term_key(partition, last_index + 1), keys.pack_u64(entry.term), self._meta)
            if entry.kind == CONFIG:
                put(keys.configuration_key(partition, index), b"", self._meta)
            self._index(prefix, entry, put)
            # Last, because a put after a large record makes the batch grow, which copies the record.
            put(keys.entry_key(partition, index), record, self._events)
            last_index, last_term, position = index, entry.term, position + entry.count
        for entry in with_deletions(entries):
            self.needs_deletions = True
            self.has_format_4 |= entry.has_format_4
            self.has_format_5 |= entry.has_format_5
        return Tail(last_index, last_term, position, entries[-1].timestamp_us)

    def index(self, entry: Entry) -> None:
        """Add the index rows of an entry that is already in the log."""
        self._index(keys.partition_prefix(entry.partition), entry, self.batch.put)

    def _index(self, prefix: bytes, entry: Entry, put: Callable[[bytes, bytes, Any], None]) -> None:
        # The hottest code in this package. Keys are built inline, because each call would add 1 us.
        index, timestamp_us = entry.index, entry.timestamp_us
        number = labels = 0
        stream, key, tag = "", b"", b""
        for ordinal, append in enumerate(entry.appends):
            place = keys.pack_place(index, ordinal)
            for part in append.parts:
                if not part.chunks and is_filler(part):
                    number += 1
                    continue
                first_version, count = part.first_version, part.count
                if part.stream != stream:
                    stream = part.stream
                    key, tag = prefix + stream.encode(), b""
                if first_version == 1:
                    put(key, keys.pack_u64(timestamp_us), self._streams)
                elif self._has_heads:
                    heads = self.heads
                    head = heads[key] if key in heads else self._cache[key]
                    if head is not None:
                        assert head.version < first_version, f"{stream!r}: {first_version} after {head}"
                        heads[key] = StreamHead(
                            first_version + count - 1, index, head.created_us, timestamp_us
                        )
                value = keys.pack_slice(index, number, count, timestamp_us)
                put(key + keys.pack_after_name(first_version), value, self._slices)
                put(prefix + part.first_id, place, self._ids)
                if part.first_tag_number:
                    tag = tag or prefix + tag_of(stream).encode()
                    value = keys.pack_tag_slice(index, number, count)
                    put(tag + keys.pack_after_name(part.first_tag_number), value, self._tags)
                if type(part) is LabelledPart:
                    labels += len(part.labels)
                number += 1
            for name, position, generation in append.marks:
                put(
                    prefix + name.encode() + b"\0" + place,
                    keys.pack_move(position, generation),
                    self._marks,
                )
        if labels:
            self._index_labels(entry, labels, put)

    def _index_labels(self, entry: Entry, count: int, put: Callable[[bytes, bytes, Any], None]) -> None:
        """Add the rows of `label_rows`, or a marker if the entry's `count` labels are too many."""
        self.has_format_4 = True
        partition, left = entry.partition, self.labels_left
        if left >= 0:
            if count > _FEW_LABELS and count > left:
                put(keys.unindexed_key(partition, entry.index), b"", self._meta)
                self.unindexed.append(entry)
                return
            self.labels_left = left - count if left > count else 0
        number, position = 0, entry.first_position
        for append in entry.appends:
            for part in append.parts:
                for label in part.labels:
                    value = keys.pack_tag_slice(entry.index, number, part.count)
                    key = keys.pack_label(partition, keys.LABEL, label_digest(label, ""), position)
                    put(key, value, self._tags)
                    if part.first_tag_number:
                        digest = label_digest(label, tag_of(part.stream))
                        key = keys.pack_label(partition, keys.LABEL, digest, part.first_tag_number)
                        put(key, value, self._tags)
                number, position = number + 1, position + part.count


class BatchBuilder(RowBuilder):
    """Builds the batch of one `write`."""

    def __init__(
        self,
        database: Database,
        cache: HeadCache,
        tail_of: Callable[[int], Tail],
        batch: Any = None,
    ) -> None:
        """`batch` replaces the default batch, which writes to the whole database."""
        super().__init__(batch or database.batch(), database.handles, cache)
        self.tails: dict[int, Tail] = {}
        """The new tails."""
        self.appended: list[tuple[PartitionWrite, int]] = []
        """The writes with entries, and the bytes that those and their index rows add to the batch."""
        self.replaced_bytes = 0
        """The size of the records that `replace` has made obsolete."""
        self._database = database
        self._tail_of = tail_of

    def add_all(self, writes: Iterable[PartitionWrite]) -> bool:
        """Add the writes. Returns whether anything was truncated."""
        truncated = False
        for write in writes:
            try:
                truncated |= self._add(write)
            except Exception as error:
                raise of_partition(error, write.partition, self._database.path) from error
        return truncated

    def _add(self, write: PartitionWrite) -> bool:
        partition, tail = write.partition, self._tail_of(write.partition)
        truncates = write.truncate_from is not None and write.truncate_from <= tail.last_index
        if write.hard is not None:
            self.batch.put(keys.hard_key(partition), keys.pack_hard(write.hard), self._meta)
        if truncates:
            assert write.truncate_from is not None
            tail = self._truncate(partition, write.truncate_from, tail)
        if write.entries:
            before = self.size()
            tail = self.append(partition, write.entries, tail)
            self.appended.append((write, self.size() - before))
        self.tails[partition] = tail
        return truncates

    def is_essential(self, control: int) -> bool:
        """Whether the batch has only what elections, moves and the cluster map need (rule 24). `control` is
        the map's partition."""
        for write, _ in self.appended:
            if write.partition != control:
                for entry in write.entries:
                    if entry.kind not in (NOOP, CONFIG):
                        return False
        return True

    def size(self) -> int:
        """Bytes that the batch adds."""
        size: int = self.batch.size_in_bytes()
        return size

    def replace(self, new: Entry, pacer: RocksPacer) -> None:
        """Replace the stored entries that `new` stands for, and remove the index rows that it lacks."""
        partition, index, old = new.partition, new.index, []
        delete, prefix = self.batch.delete, keys.partition_prefix(partition)
        while index >= new.first_index:  # point lookups, because a cursor would step over every tombstone
            old.append(self._decoded(partition, index, pacer.record(partition, index)))
            self.replaced_bytes += len(old[-1].record)
            if index < new.index:
                delete(keys.entry_key(partition, index), self._events)
            index = old[-1].first_index - 1
        assert index == new.first_index - 1, f"entry {partition}/{new.index} begins inside a gap"
        self.batch.put(keys.entry_key(partition, new.index), new.record, self._events)
        slices, ids, tags, moves, labels = removed_rows(old, new)
        for rows, family in ((slices, self._slices), (tags, self._tags)):
            for row in rows:
                delete(keys.prefix_of(partition, row[0]) + keys.pack_u64(row[1]), family)
        for row in labels:
            delete(label_key(partition, row), self._tags)
        for row in moves:
            delete(keys.prefix_of(partition, row[0]) + keys.pack_place(row[1], row[2]), self._marks)
        for row in ids:
            pacer.admit(row[0])
            if self._database.ids.get(prefix + row[0]) == keys.pack_place(row[1], row[2]):
                delete(prefix + row[0], self._ids)
        if new.timestamp_us != old[0].timestamp_us:
            self._redate(prefix, new)

    def _redate(self, prefix: bytes, entry: Entry) -> None:
        """Write the rows that hold an entry's timestamp again."""
        for number, part in enumerate(entry.parts):
            if is_filler(part):
                continue
            key = prefix + part.stream.encode()
            self.heads[key] = None
            if part.first_version == 1:
                self.batch.put(key, keys.pack_u64(entry.timestamp_us), self._streams)
            value = keys.pack_slice(entry.index, number, part.count, entry.timestamp_us)
            self.batch.put(key + b"\0" + keys.pack_u64(part.first_version), value, self._slices)

    def _truncate(self, partition: int, first: int, tail: Tail) -> Tail:
        delete, prefix = self.batch.delete, keys.partition_prefix(partition)
        for index in range(tail.last_index, first - 1, -1):
            entry = self._entry(partition, index)
            delete(keys.entry_key(partition, index), self._events)
            delete(keys.term_key(partition, index), self._meta)
            delete(keys.configuration_key(partition, index), self._meta)
            for row in label_rows(entry):
                delete(label_key(partition, row), self._tags)
            for ordinal, append in enumerate(entry.appends):
                for part in append.parts:
                    key = prefix + part.stream.encode()
                    self.heads[key] = None  # the cached head is now stale
                    if part.first_version == 1:
                        delete(key, self._streams)
                    delete(key + b"\0" + keys.pack_u64(part.first_version), self._slices)
                    delete(prefix + part.first_id, self._ids)
                    if part.first_tag_number:
                        tag = prefix + tag_of(part.stream).encode() + b"\0"
                        delete(tag + keys.pack_u64(part.first_tag_number), self._tags)
                for mark in append.marks:
                    place = keys.pack_place(index, ordinal)
                    delete(prefix + mark.name.encode() + b"\0" + place, self._marks)
        if first == 1:
            return Tail()
        last = self._entry(partition, first - 1)
        return Tail(last.index, last.term, last.next_position, last.timestamp_us)

    def _entry(self, partition: int, index: int) -> Entry:
        return self._decoded(partition, index, self._database.events.get(keys.entry_key(partition, index)))

    def _decoded(self, partition: int, index: int, record: bytes | None) -> Entry:
        if record is None:
            raise Corrupt(f"{self._database.path}: partition {partition} has no entry {index}")
        return decode_entry(record, whole=False)
