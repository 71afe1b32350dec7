"""In-memory storage, for tests, demos, caches and embedded use without a disk.

It gives every guarantee of `storage.interface` except durability: when the process exits, it loses its log
*and its votes*. Each `MemoryStorage` therefore gets a new `replica_id`, so that a cluster never mistakes a
restarted node for the one that voted earlier (RULES.md rule 9).

For tests, `crash()` discards exactly the unsynced writes, as a power loss would. Each write keeps an undo
record until the next sync.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from uuid import uuid4

import msgspec

from allsource.storage.interface import INDEX_MAX, Checked, Refusal, checked
from allsource.storage.model.entry import FORMAT_WITH_ARCHIVES, Entry, Place
from allsource.storage.model.errors import CheckpointsUnsupported, Corrupt, StorageFault
from allsource.storage.model.identity import Identity
from allsource.storage.model.index_rows import (
    Index,
    MemoryIndexes,
    Row,
    label_digest,
    removed_rows,
    rows_of,
)
from allsource.storage.model.log import (
    HardState,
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
from allsource.storage.model.partition import PARTITION_COUNT
from allsource.storage.model.recovery.verification import audit

_CLOSED = "this storage was closed"


class _Undo(msgspec.Struct, frozen=True, gc=False):
    """The state of one partition before a write."""

    partition: int
    hard: HardState
    last_index: int
    removed: list[Entry]
    """The entries that the write truncated, which an undo appends again."""


class MemoryStorage:
    """A `Storage` that keeps logs and indexes in memory."""

    log_format_max = FORMAT_WITH_ARCHIVES

    def __init__(
        self, *, cluster_id: str = "", node_id: str = "", partition_count: int = PARTITION_COUNT
    ) -> None:
        self.identity = Identity(cluster_id, node_id, uuid4().hex, 1)
        self.partition_count = partition_count
        self.has_deletions = self.has_format_4 = self.has_format_5 = False
        self._logs = [_MemoryLog(state=PartitionState(p)) for p in range(partition_count + 1)]
        self._meta: dict[str, bytes] = {}
        self._unsynced: list[list[_Undo]] = []
        self._closed = False

    # -- writing

    def load(self, partition: int) -> PartitionState:
        return self._log(partition).state.checked_copy("memory")

    def write(self, writes: Sequence[PartitionWrite]) -> None:
        self._check_open()
        writes = combined(writes)
        for write in writes:
            check_continues(write, self._logs[write.partition].state.last_index)
        undo = []
        for write in writes:
            log = self._logs[write.partition]
            hard, last_index, removed = log.state.hard, log.state.last_index, log.apply(write)
            undo.append(
                _Undo(write.partition, hard, removed[0].first_index - 1 if removed else last_index, removed)
            )
            for entry in write.entries:
                if not entry.has_format_2:
                    self.has_deletions |= entry.needs_deletions
                    self.has_format_4 |= entry.has_format_4
                    self.has_format_5 |= entry.has_format_5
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
        self._unsynced.clear()  # atomic, so the writing thread may append concurrently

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
        entries: list[Entry] = []
        size = 0
        log = self._log(partition)
        if first > last:
            return entries
        for at in range(log.offset_of(first), min(log.offset_of(last) + 1, len(log.entries))):
            entry = log.entries[at]
            size += len(entry.record)
            if entries and size > bytes_max:
                break
            entries.append(entry)
        return entries

    def records(self, partition: int, first: int, last: int, bytes_max: int) -> list[bytes]:
        return [entry.record for entry in self.entries(partition, first, last, bytes_max)]

    def entries_at(self, partition: int, indexes: Sequence[int], bytes_max: int = 0) -> list[Entry]:
        log = self._log(partition)
        last = log.state.last_index
        for index in indexes:
            if not 0 < index <= last:
                raise Corrupt(f"partition {partition} has no entry {index}; its log ends at {last}")
        return until_bytes([log.entries[log.offset_of(index)] for index in indexes], bytes_max)

    def index_of_position(self, partition: int, position: int) -> int | None:
        entries = self._log(partition).entries
        # Entries without events share the position of the next event, so the rightmost one counts.
        at = bisect_right(entries, position, key=_first_position) - 1
        return entries[at].index if at >= 0 and position < entries[at].next_position else None

    # -- the indexes

    def head(self, partition: int, stream: str) -> StreamHead | None:
        slices = self._log(partition).slices.get(stream)
        return _head(slices) if slices else None

    def place_of_append(self, partition: int, first_event_id: bytes) -> Place | None:
        return self._log(partition).ids.get(first_event_id)

    def tag_head(self, partition: int, tag: str) -> TagHead | None:
        slices = self._log(partition).tags.get(tag)
        return TagHead(slices[-1].first_number + slices[-1].count - 1, slices[-1].index) if slices else None

    def mark(self, partition: int, name: str, *, index_max: int = INDEX_MAX) -> MarkAt | None:
        moves = self._log(partition).marks.get(name, [])
        at = bisect_right(moves, index_max, key=_index) - 1
        return moves[at] if at >= 0 else None

    def mark_names(self, partition: int, prefix: str, after: str, limit: int) -> list[str]:
        return self._log(partition).mark_names(prefix, after, limit)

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

    def label_slices(
        self, partition: int, label: str, tag: str, from_number: int, *, forward: bool, slices_max: int
    ) -> list[TagSlice]:
        slices = self._log(partition).labels.get(label_digest(label, tag), [])
        return _page(slices, from_number, forward=forward, slices_max=slices_max)

    def streams(
        self, partition: int, *, prefix: str = "", after: str = "", limit: int = 1000
    ) -> list[tuple[str, StreamHead]]:
        log = self._log(partition)
        names, start, begin = log.sorted_names(), after.encode(), prefix.encode()
        at = max(bisect_left(names, begin), bisect_right(names, start) if start else 0)
        heads: list[tuple[str, StreamHead]] = []
        for name in names[at : at + limit]:
            if not name.startswith(begin):
                break
            stream = name.decode()
            heads.append((stream, _head(log.slices[stream])))
        return heads

    # -- metadata, verification and lifecycle

    def get_meta(self, key: str) -> bytes | None:
        self._check_open()
        return self._meta.get(key)

    def put_meta(self, values: Mapping[str, bytes]) -> None:
        self._check_open()
        self._meta.update(values)

    def stage_meta(self, values: Mapping[str, bytes]) -> None:
        self._check_open()
        self._meta.update(values)

    def sync_meta(self) -> None:
        self._check_open()

    def check(self, partition: int, first: int, bytes_max: int) -> Checked:
        return checked(self.records(partition, first, INDEX_MAX, bytes_max), partition, first)

    def verify(self, partition: int) -> Iterator[str]:
        records = [(entry.index, entry.record) for entry in self._log(partition).entries]
        return audit(self.load(partition), lambda: records, self)

    def index_rows(self, partition: int, index: Index) -> Iterator[Row]:
        """All rows of one index, for verification."""
        return self._log(partition).rows(index)

    def properties(self) -> Mapping[str, int]:
        return {
            "entries": sum(len(log.entries) for log in self._logs),
            "streams": sum(len(log.slices) for log in self._logs),
            "unsynced_writes": len(self._unsynced),
        }

    def close(self) -> None:
        if not self._closed:
            self.sync()
            self._closed = True

    def _log(self, partition: int) -> _MemoryLog:
        if self._closed:
            raise StorageFault(_CLOSED)
        return self._logs[partition]

    def _check_open(self) -> None:
        if self._closed:
            raise StorageFault(_CLOSED)


def _first_position(entry: Entry) -> int:
    return entry.first_position


def _first(piece: StreamSlice | TagSlice) -> int:
    return piece[0]


def _index(item: MarkAt | Entry) -> int:
    return item.index


def _head(slices: list[StreamSlice]) -> StreamHead:
    """Scavenging keeps a stream's first and last slice."""
    last = slices[-1]
    return StreamHead(
        last.first_version + last.count - 1, last.index, slices[0].timestamp_us, last.timestamp_us
    )


def _page[Slice: (StreamSlice, TagSlice)](
    slices: list[Slice], start: int, *, forward: bool, slices_max: int
) -> list[Slice]:
    """The slice that holds `start` (forward: or the first one after it), and those that follow it."""
    holder = bisect_right(slices, start, key=_first) - 1
    if not forward:
        return slices[max(0, holder + 1 - slices_max) : holder + 1][::-1]
    at = max(holder, 0)
    if slices and start >= slices[at][0] + slices[at].count:
        at += 1
    return slices[at : at + slices_max]


@dataclass(slots=True, kw_only=True)
class _MemoryLog(MemoryIndexes):
    """One partition: its entries (index 1 first) and the indexes that follow from them."""

    state: PartitionState
    entries: list[Entry] = field(default_factory=list)
    names: list[bytes] = field(default_factory=list)
    """The cache of `sorted_names`. A truncation empties it."""

    def offset_of(self, index: int) -> int:
        """The offset in `entries` of the entry that stands for `index`, or an offset past their end."""
        entries = self.entries
        if not entries or entries[-1].index == len(entries):  # there are no gaps
            return index - 1
        return bisect_left(entries, index, key=_index)

    def replace(self, new: Entry) -> None:
        """Replace the entries that `new` stands for, and remove the index rows that it lacks."""
        span = slice(self.offset_of(new.first_index), self.offset_of(new.index) + 1)
        self.remove(removed_rows(self.entries[span], new))
        self.entries[span] = [new]

    def apply(self, write: PartitionWrite) -> list[Entry]:
        """Apply the write, and return the entries that it truncated."""
        if write.hard is not None:
            self.state.hard = write.hard
        removed = [] if write.truncate_from is None else self._truncate(write.truncate_from)
        for entry in write.entries:
            self.state.append(entry)
            self.entries.append(entry)
            self.index(entry)
        return removed

    def _truncate(self, index: int) -> list[Entry]:
        at = self.offset_of(index)
        removed = self.entries[at:]
        del self.entries[at:]
        for entry in reversed(removed):
            self.remove(rows_of(entry))
        self.state.end_with(self.entries[-1] if self.entries else None)
        self.names = []
        return removed

    def sorted_names(self) -> list[bytes]:
        """The stream names in UTF-8 byte order."""
        if len(self.names) != len(self.slices):
            self.names = sorted(stream.encode() for stream in self.slices)
        return self.names
