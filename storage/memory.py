"""In-memory storage, for tests, demos, caches and embedded use without a disk.

It gives every guarantee of `storage.interface` except durability: when the process exits, it loses its log
*and its votes*. Each `MemoryStorage` therefore gets a new `replica_id`, so that a cluster never mistakes a
restarted node for the one that voted earlier (RULES.md rule 9).

For tests, `crash()` discards exactly the unsynced writes, as a power loss would. Each write keeps an undo
record until the next sync.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, TypeVar
from uuid import uuid4

from allsource.storage.interface import INDEX_MAX, Checked, Refusal, checked
from allsource.storage.model.entry import Entry, Part, Place, is_filler
from allsource.storage.model.errors import CheckpointsUnsupported, Corrupt, StorageFault
from allsource.storage.model.identity import Identity
from allsource.storage.model.index_rows import Index, Row, removed_rows, rows_of_maps
from allsource.storage.model.log import (
    HardState,
    LogMarks,
    MarkAt,
    PartitionState,
    PartitionWrite,
    StreamHead,
    StreamSlice,
    TagHead,
    TagSlice,
    progress_key,
)
from allsource.storage.model.partition import PARTITION_COUNT, tag_of
from allsource.storage.model.verification import audit
from allsource.storage.model.writes import check_continues, combined


class _Undo(NamedTuple):
    """The state of one partition before a write."""

    partition: int
    hard: HardState
    last_index: int
    removed: list[Entry]
    """The entries that the write truncated, which an undo appends again."""


class MemoryStorage:
    """A `Storage` that keeps logs and indexes in memory."""

    def __init__(
        self, *, cluster_id: str = "", node_id: str = "", partition_count: int = PARTITION_COUNT
    ) -> None:
        self.identity = Identity(cluster_id, node_id, uuid4().hex, 1)
        self.partition_count = partition_count
        self.has_deletions = False
        self._logs = [_Log() for _ in range(partition_count + 1)]
        self._meta: dict[str, bytes] = {}
        self._unsynced: deque[list[_Undo]] = deque()
        self._closed = False

    # -- writing

    def load(self, partition: int) -> PartitionState:
        self._check_open()
        log = self._logs[partition]
        last = log.entries[-1] if log.entries else None
        if log.hard.commit > log.last_index:
            raise Corrupt(f"partition {partition}: committed up to {log.hard.commit}, log ends before it")
        return PartitionState(
            partition=partition,
            hard=log.hard,
            last_index=log.last_index,
            last_term=last.term if last else 0,
            terms=list(log.marks.terms),
            next_position=last.next_position if last else 1,
            last_timestamp_us=last.timestamp_us if last else 0,
            configurations=list(log.marks.configurations),
        )

    def write(self, writes: Sequence[PartitionWrite]) -> None:
        self._check_open()
        writes = combined(writes)
        for write in writes:
            check_continues(write, self._logs[write.partition].last_index)
        undo = []
        for write in writes:
            log = self._logs[write.partition]
            hard, last_index, removed = log.hard, log.last_index, log.apply(write)
            undo.append(
                _Undo(write.partition, hard, removed[0].first_index - 1 if removed else last_index, removed)
            )
            for entry in write.entries:
                self.has_deletions |= entry.needs_deletions
        self._unsynced.append(undo)

    def rewrite(self, partition: int, entries: Sequence[Entry], meta: Mapping[str, bytes]) -> None:
        self.sync()  # a rewrite has no undo record, and must not outlast an earlier write
        for entry in entries:
            self._logs[partition].replace(entry)
            self.has_deletions = True
        self._meta.update(meta)

    def purge(self, *, complete: bool = True) -> None:
        self._check_open()  # there are no files

    def sync(self) -> None:
        self._check_open()
        # Pop one by one, because the writing thread may append concurrently.
        for _ in range(len(self._unsynced)):
            self._unsynced.popleft()

    def drop(self, *partitions: int, meta: Mapping[str, bytes] | None = None) -> None:
        self.write([PartitionWrite(partition, HardState(), truncate_from=1) for partition in partitions])
        self.sync()
        for partition in partitions:
            self._meta.pop(progress_key(partition), None)
        self._meta.update(meta or {})

    @property
    def sync_is_short(self) -> bool:
        return True

    @property
    def no_checkpoints(self) -> str:
        return "its events exist only in memory, and are lost when the process exits"

    def checkpoint(self, target: Path) -> None:
        raise CheckpointsUnsupported(
            f"in-memory storage does not support checkpoints: {self.no_checkpoints}"
        )

    def crash(self) -> None:
        """Simulate a power loss and restart: discard unsynced writes, and increment the incarnation."""
        while self._unsynced:
            for undo in reversed(self._unsynced.pop()):
                log = self._logs[undo.partition]
                log.apply(PartitionWrite(undo.partition, undo.hard, undo.last_index + 1, undo.removed))
        self.identity = self.identity._replace(incarnation=self.identity.incarnation + 1)
        self._closed = False

    def pressure(self) -> Refusal | None:
        return None

    # -- the log

    def entries(self, partition: int, first: int, last: int, bytes_max: int) -> list[Entry]:
        found: list[Entry] = []
        size = 0
        log = self._log(partition)
        if first > last:
            return found
        for at in range(log.offset_of(first), min(log.offset_of(last) + 1, len(log.entries))):
            entry = log.entries[at]
            size += len(entry.record)
            if found and size > bytes_max:
                break
            found.append(entry)
        return found

    def records(self, partition: int, first: int, last: int, bytes_max: int) -> list[bytes]:
        return [entry.record for entry in self.entries(partition, first, last, bytes_max)]

    def entries_at(self, partition: int, indexes: Sequence[int]) -> list[Entry]:
        log = self._log(partition)
        last = log.last_index
        for index in indexes:
            if not 0 < index <= last:
                raise Corrupt(f"partition {partition} has no entry {index}; its log ends at {last}")
        return [log.entries[log.offset_of(index)] for index in indexes]

    def index_of_position(self, partition: int, position: int) -> int | None:
        entries = self._log(partition).entries
        # Entries without events share the position of the next event, so the rightmost one counts.
        at = bisect_right(entries, position, key=_first_position) - 1
        return entries[at].index if at >= 0 and position < entries[at].next_position else None

    # -- the indexes

    def head(self, partition: int, stream: str) -> StreamHead | None:
        return self._log(partition).heads.get(stream)

    def place_of_append(self, partition: int, first_event_id: bytes) -> Place | None:
        return self._log(partition).ids.get(first_event_id)

    def tag_head(self, partition: int, tag: str) -> TagHead | None:
        slices = self._log(partition).tags.get(tag)
        return TagHead(slices[-1].first_number + slices[-1].count - 1, slices[-1].index) if slices else None

    def mark(self, partition: int, name: str, *, index_max: int = INDEX_MAX) -> MarkAt | None:
        moves = self._log(partition).moved.get(name, [])
        at = bisect_right(moves, index_max, key=_index) - 1
        return moves[at] if at >= 0 else None

    def slices(
        self, partition: int, stream: str, from_version: int, *, forward: bool, slices_max: int
    ) -> list[StreamSlice]:
        slices = self._log(partition).slices.get(stream, [])
        return _page(slices, from_version, forward=forward, slices_max=slices_max)

    def tag_slices(
        self, partition: int, tag: str, from_number: int, *, forward: bool, slices_max: int
    ) -> list[TagSlice]:
        slices = self._log(partition).tags.get(tag, [])
        return _page(slices, from_number, forward=forward, slices_max=slices_max)

    def streams(
        self, partition: int, *, prefix: str = "", after: str = "", limit: int = 1000
    ) -> list[tuple[str, StreamHead]]:
        log = self._log(partition)
        names, start, begin = log.sorted_names(), after.encode(), prefix.encode()
        at = max(bisect_left(names, begin), bisect_right(names, start) if start else 0)
        found: list[tuple[str, StreamHead]] = []
        for name in names[at : at + limit]:
            if not name.startswith(begin):
                break
            stream = name.decode()
            found.append((stream, log.heads[stream]))
        return found

    # -- metadata, verification and lifecycle

    def get_meta(self, key: str) -> bytes | None:
        self._check_open()
        return self._meta.get(key)

    def put_meta(self, values: Mapping[str, bytes]) -> None:
        self._check_open()
        self._meta.update(values)

    def check(self, partition: int, first: int, bytes_max: int) -> Checked:
        return checked(self.records(partition, first, INDEX_MAX, bytes_max), partition, first)

    def verify(self, partition: int) -> Iterator[str]:
        records = [(entry.index, entry.record) for entry in self._log(partition).entries]
        return audit(self.load(partition), lambda: records, self)

    def index_rows(self, partition: int, index: Index) -> Iterator[Row]:
        """All rows of one index, for verification."""
        log = self._log(partition)
        return rows_of_maps(index, log.slices, log.ids, log.tags, log.moved)

    def properties(self) -> Mapping[str, int]:
        return {
            "entries": sum(len(log.entries) for log in self._logs),
            "streams": sum(len(log.heads) for log in self._logs),
            "unsynced_writes": len(self._unsynced),
        }

    def close(self) -> None:
        if not self._closed:
            self.sync()
            self._closed = True

    def _log(self, partition: int) -> _Log:
        self._check_open()
        return self._logs[partition]

    def _check_open(self) -> None:
        if self._closed:
            raise StorageFault("this storage was closed")


def _first_position(entry: Entry) -> int:
    return entry.first_position


_Item = TypeVar("_Item")
_Slice = TypeVar("_Slice", StreamSlice, TagSlice)


def _first(piece: StreamSlice | TagSlice) -> int:
    return piece[0]


def _index(one: MarkAt | Entry) -> int:
    return one.index


def _page(slices: list[_Slice], start: int, *, forward: bool, slices_max: int) -> list[_Slice]:
    """The slice that holds `start` (forward: or the first one after it), and those that follow it."""
    holder = bisect_right(slices, start, key=_first) - 1
    if not forward:
        return slices[max(0, holder + 1 - slices_max) : holder + 1][::-1]
    at = max(holder, 0)
    if slices and start >= slices[at][0] + slices[at].count:
        at += 1
    return slices[at : at + slices_max]


@dataclass(slots=True)
class _Log:
    """One partition: its entries (index 1 first) and the indexes that follow from them."""

    hard: HardState = field(default_factory=HardState)
    entries: list[Entry] = field(default_factory=list)
    heads: dict[str, StreamHead] = field(default_factory=dict)
    slices: dict[str, list[StreamSlice]] = field(default_factory=dict)
    ids: dict[bytes, Place] = field(default_factory=dict)
    tags: dict[str, list[TagSlice]] = field(default_factory=dict)
    moved: dict[str, list[MarkAt]] = field(default_factory=dict)
    """Every move of every mark, by its name."""
    marks: LogMarks = field(default_factory=LogMarks)
    names: list[bytes] | None = None
    """Stream names in UTF-8 byte order, or None if they need sorting."""

    @property
    def last_index(self) -> int:
        return self.entries[-1].index if self.entries else 0

    def offset_of(self, index: int) -> int:
        """The offset in `entries` of the entry that stands for `index`, or an offset past their end."""
        entries = self.entries
        if not entries or entries[-1].index == len(entries):  # there are no gaps
            return index - 1
        return bisect_left(entries, index, key=_index)

    def replace(self, new: Entry) -> None:
        """Replace the entries that `new` stands for, and remove the index rows that it lacks."""
        span = slice(self.offset_of(new.first_index), self.offset_of(new.index) + 1)
        slices, ids, tags, moves = removed_rows(self.entries[span], new)
        self.entries[span] = [new]
        for stream, version, *_ in slices:
            del self.slices[stream][bisect_left(self.slices[stream], version, key=_first)]
        for tag, number, *_ in tags:
            del self.tags[tag][bisect_left(self.tags[tag], number, key=_first)]
        for first_id, *place in ids:
            if self.ids.get(first_id) == tuple(place):
                del self.ids[first_id]
        for name, index, ordinal, position, generation in moves:
            self.moved[name].remove(MarkAt(position, generation, index, ordinal))

    def apply(self, write: PartitionWrite) -> list[Entry]:
        """Apply the write, and return the entries that it truncated."""
        removed: list[Entry] = []
        if write.hard is not None:
            self.hard = write.hard
        if write.truncate_from is not None:
            removed = self._truncate(write.truncate_from)
        for entry in write.entries:
            self._append(entry)
        return removed

    def _append(self, entry: Entry) -> None:
        self.marks.append(entry)
        self.entries.append(entry)
        part_number = 0
        for ordinal, append in enumerate(entry.appends):
            for part in append.parts:
                if part.chunks or not is_filler(part):
                    self._add(entry, part_number, part)
                    self.ids[part.first_id] = Place(entry.index, ordinal)
                part_number += 1
            for name, position, generation in append.marks:
                moved = MarkAt(position, generation, entry.index, ordinal)
                self.moved.setdefault(name, []).append(moved)

    def _add(self, entry: Entry, number: int, part: Part) -> None:
        stream, index, timestamp_us = part.stream, entry.index, entry.timestamp_us
        head = self.heads.get(stream)
        if head is None:
            self.names = None
        created_us = head.created_us if head else timestamp_us
        self.heads[stream] = StreamHead(part.last_version, index, created_us, timestamp_us)
        self.slices.setdefault(stream, []).append(
            StreamSlice(part.first_version, part.count, index, number, timestamp_us)
        )
        if tag := tag_of(stream):
            self.tags.setdefault(tag, []).append(TagSlice(part.first_tag_number, part.count, index, number))

    def _truncate(self, index: int) -> list[Entry]:
        at = self.offset_of(index)
        removed = self.entries[at:]
        self.marks.truncate(index)
        for entry in reversed(removed):
            for part in reversed(entry.parts):
                if is_filler(part):
                    continue
                self.ids.pop(part.first_id, None)
                self._drop_last_slice(part.stream)
                if tag := tag_of(part.stream):
                    _drop_last(self.tags, tag)
            for append in entry.appends:
                for mark in append.marks:
                    _drop_last(self.moved, mark.name)
        del self.entries[at:]
        return removed

    def _drop_last_slice(self, stream: str) -> None:
        slices = self.slices[stream]
        slices.pop()
        if not slices:
            del self.slices[stream], self.heads[stream]
            self.names = None
            return
        last = slices[-1]
        self.heads[stream] = StreamHead(
            last.first_version + last.count - 1,
            last.index,
            self.heads[stream].created_us,
            last.timestamp_us,
        )

    def sorted_names(self) -> list[bytes]:
        if self.names is None:
            self.names = sorted(stream.encode() for stream in self.heads)
        return self.names


def _drop_last(lists: dict[str, list[_Item]], name: str) -> None:
    items = lists[name]
    items.pop()
    if not items:
        del lists[name]
