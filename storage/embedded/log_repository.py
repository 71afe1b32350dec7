"""A repository on top of `Storage`, the interface that nodes also use, in memory or in RocksDB.

The repository is the only writer of each log, so it never truncates and every entry is committed. A read
returns only when everything that it found is durable, including the deletions that it applied.

Scavenging rewrites entries whenever another task awaits. A read therefore looks up slices, their entries
and the deletion states without awaiting in between.
"""

from __future__ import annotations

import asyncio
import heapq
import os
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from time import time_ns
from types import TracebackType
from typing import Self, TypeVar

from allsource.config.schema import Limits
from allsource.storage.concurrency.threads import in_thread
from allsource.storage.embedded.group_sync import GroupSync
from allsource.storage.embedded.live_events import SliceRange, events_of_entry, events_of_slice, state_in
from allsource.storage.embedded.log_scavenging import Host, LogScavenging
from allsource.storage.embedded.queries import (
    NO_LIMIT,
    PartitionRead,
    StreamRead,
    StreamsRead,
    TagRead,
)
from allsource.storage.embedded.scavenging import DEDUPLICATION_WINDOW_S, Run, ScavengeResult
from allsource.storage.embedded.stream_repository import EventStreamRepository
from allsource.storage.interface import Storage
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.answers import AppendResult, PartitionStats, StreamInfo
from allsource.storage.model.append import (
    AppendRequest,
    DuplicateIds,
    ExpectationFailed,
    decide,
    result_of,
    result_of_retry,
)
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.chunks import CheckedEvents
from allsource.storage.model.deletions import (
    DeletionState,
    DeletionView,
    DeletionViews,
    head_of,
    listed,
    state_at,
)
from allsource.storage.model.entry import EVENTS, Entry, NewAppend, Place, make_entry
from allsource.storage.model.errors import EventIdConflict, NotFound, StorageFault, StreamDeleted
from allsource.storage.model.events import Event
from allsource.storage.model.history import Fork, Lineage
from allsource.storage.model.log import (
    HardState,
    MarkAt,
    PartitionState,
    PartitionWrite,
    StreamHead,
    StreamSlice,
    TagSlice,
    forks_in,
)
from allsource.storage.model.partition import POLICY_STREAM, EntityId, partition_of, partition_of_tag
from allsource.storage.model.subscriptions import Track

_TERM = 1  # a single writer needs one term; a log from a node continues in its last term
_SCAN_BYTES = 1 << 20
_SCAN_ENTRIES = 1000
_BACKWARD_ENTRIES = 64
_ENTRIES_AT_ONCE = 32
_SLICES = 256
_PAGE = 1000

_Slice = TypeVar("_Slice", StreamSlice, TagSlice)


class LogRepository(EventStreamRepository):
    """An `EventStreamRepository` that writes each append as one log entry of a `Storage`."""

    def __init__(
        self,
        opener: Callable[[], Storage],
        *,
        limits: Limits | None = None,
        clock_us: Callable[[], int] = lambda: time_ns() // 1000,
        deduplication_window_s: float = DEDUPLICATION_WINDOW_S,
    ) -> None:
        """`opener` may block. It is called in a thread when the `async with` begins."""
        super().__init__(limits=limits, clock_us=clock_us, deduplication_window_s=deduplication_window_s)
        self._opener = opener
        self._is_entered = False
        self._opened: Storage | None = None
        self._process = 0
        """The id of the process that opened the storage."""
        self._sync: GroupSync
        self._ends: dict[int, PartitionState] = {}
        """The current end of each partition's log."""
        self._durable: dict[int, int] = {}
        """The last synced index of each partition."""
        self._views: DeletionViews
        self._scavenging: LogScavenging

    async def __aenter__(self) -> Self:
        if self._is_entered:  # reopening would lose the events of an in-memory store
            raise StorageFault("this repository is already open; use it inside its existing `async with`")
        self._is_entered = True
        opening: Future[Storage] = Future()
        try:
            await in_thread(_open, self._opener, opening)
            storage = opening.result()
            policies = storage.head(partition_of(POLICY_STREAM, storage.partition_count), POLICY_STREAM)
            self._sync = GroupSync(storage)
        except BaseException:
            self._is_entered = False
            opening.add_done_callback(_close_again)  # if cancelled, the thread keeps running
            raise
        self._opened, self._process = storage, os.getpid()
        self._ends, self._durable = {}, {}
        self._views = DeletionViews(storage)
        self._scavenging = LogScavenging(
            Host(lambda: self._still(storage), self._durable_end, self._remove)
        )
        self._scavenger.open(is_needed=storage.has_deletions or policies is not None)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        storage, self._opened = self._opened, None
        self._is_entered = False
        self._news.tell()  # subscriptions then find that the repository is closed
        if storage is not None and self._process == os.getpid():  # a child must not close its parent's
            try:
                try:
                    await self._scavenger.close()
                finally:
                    await self._sync.close()
            finally:  # even if this task is cancelled, or the storage would stay locked
                # Use a thread, because closing waits for a running checkpoint and a final sync.
                await in_thread(storage.close)

    @property
    def partition_count(self) -> int:
        return self._storage.partition_count

    # -- appending

    async def _append(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        storage = self._storage
        self._end(partition)
        # Callers act on every outcome, so the entry that decides the outcome must be durable first.
        match decide(request, checked, _Log(storage, partition)):
            case DuplicateIds((index, ordinal)):
                entry = storage.entries_at(partition, [index])[0]
                await self._wait_until_durable(partition, index)
                answer = result_of_retry(request, entry.stored(ordinal), entry.content(ordinal))
                if isinstance(answer, EventIdConflict):
                    raise answer
                return answer
            case ExpectationFailed(error, index):
                await self._wait_until_durable(partition, index)
                raise error
            case decided:
                if (refusal := storage.pressure()) and refusal.applies_to(request):
                    raise refusal.as_error(partition)
                entry = self._write(partition, decided)
        await self._wait_until_durable(partition, entry.index)
        return result_of(entry.stored(0), duplicate=False)

    def _write(self, partition: int, append: NewAppend) -> Entry:
        end = self._end(partition)
        term = max(end.last_term, _TERM)
        entry = make_entry(
            partition=partition,
            index=end.last_index + 1,
            term=term,
            kind=EVENTS,
            first_position=end.next_position,
            timestamp_us=max(self._clock_us(), end.last_timestamp_us),
            appends=[append],
        )
        self._storage.write([PartitionWrite(partition, HardState(term, "", entry.index), None, [entry])])
        end.last_index, end.next_position = entry.index, entry.next_position
        end.last_timestamp_us = entry.timestamp_us
        return entry

    async def _wait_until_durable(self, partition: int, index: int) -> None:
        if index <= self._durable.get(partition, 0):
            return
        covered = self._end(partition).last_index
        await self._sync.durable()
        self._durable[partition] = max(self._durable.get(partition, 0), covered)

    def _end(self, partition: int) -> PartitionState:
        """The end of a partition's log. Everything in a newly opened storage is durable."""
        end = self._ends.get(partition)
        if end is None:
            end = self._ends[partition] = self._storage.load(partition)
            self._durable[partition] = end.last_index
        return end

    # -- scavenging

    async def _scavenge(self, run: Run) -> ScavengeResult:
        if run.policies and not run.is_thorough and self._has_inherited_policies():
            run = run._replace(policies=())  # reading an old backup must not expire its events
        return await self._scavenging.run(run)

    def _has_inherited_policies(self) -> bool:
        partition = partition_of(POLICY_STREAM, self.partition_count)
        head = self._storage.head(partition, POLICY_STREAM)
        forks = forks_in(self._end(partition).configurations)
        return head is not None and any(head.index <= fork.after for fork in forks)

    async def _durable_end(self, partition: int) -> int:
        index = self._end(partition).last_index
        await self._wait_until_durable(partition, index)
        return index

    # -- reading

    def _lineage(self, partition: int) -> Lineage:
        forks = forks_in(self._end(partition).configurations)
        entries = self._storage.entries_at(partition, [fork.after + 1 for fork in forks]) if forks else []
        return tuple(
            Fork(entry.first_position - 1, fork.history) for entry, fork in zip(entries, forks, strict=True)
        )

    async def _newest(self, track: Track) -> int:
        kind, partition, name = track
        if kind == "stream":
            partition = self._holder_of(name, partition)
        storage, end = self._storage, self._end(partition)
        number, index = end.next_position - 1, end.last_index
        if kind == "tag":
            number, index = storage.tag_head(partition, name) or (0, 0)
        elif kind == "stream":
            number, index = head_of(storage, partition, name)
        is_tombstone = number < 0 and state_in(self._view(partition), name).forever
        await self._wait_until_durable(partition, index)
        if is_tombstone:
            raise StreamDeleted(name)
        return abs(number)

    async def _read_stream(self, wanted: StreamRead) -> list[Event]:
        stream, partition, start, most, backward, until_us = wanted
        partition = self._holder_of(stream, partition)
        head, view = self._existing_head(partition, stream), self._view(partition)
        state, index = state_in(view, stream), _record_index(view)
        version = _first_wanted(start, head.version, backward=backward)
        if not backward:
            version = max(version, state.first_version)
        found: list[Event] = []
        while len(found) < most and state.first_version <= version <= head.version:
            # Each slice has at least one event, and only `until_us` can exclude it.
            at_once = _SLICES if until_us is not None else min(_SLICES, most - len(found))
            slices = self._storage.slices(
                partition, stream, version, forward=not backward, slices_max=at_once
            )
            if not slices:
                break
            index = max(index, slices[0].index, slices[-1].index)
            in_time = [piece for piece in slices if until_us is None or piece.timestamp_us <= until_us]
            for piece, entry in self._entries_of(partition, in_time):
                wanted_here = SliceRange(version, most - len(found), backward)
                found += events_of_slice(entry, piece.part, wanted_here, piece.first_version, view)
                if len(found) >= most:
                    break
            last = slices[-1]
            if not backward and until_us is not None and last.timestamp_us > until_us:
                break
            version = last.first_version - 1 if backward else last.first_version + last.count
        await self._wait_until_durable(partition, index)
        state.check_readable(stream, head.version)
        return found

    def _entries_of(self, partition: int, slices: Sequence[_Slice]) -> Iterator[tuple[_Slice, Entry]]:
        """Yield each slice with its entry. Entries are fetched lazily, once each."""
        entries = self._fetched(partition, list(dict.fromkeys(piece.index for piece in slices)))
        entry: Entry | None = None
        for piece in slices:
            if entry is None or entry.index != piece.index:
                entry = next(entries)
            yield piece, entry

    def _fetched(self, partition: int, indexes: Sequence[int]) -> Iterator[Entry]:
        """Yield the entries at these indexes. The first alone may satisfy the read, so the batch size
        starts at one and grows while the entries are small."""
        done, at_once = 0, 1
        while done < len(indexes):
            entries = self._storage.entries_at(partition, indexes[done : done + at_once])
            yield from entries
            done += at_once
            small = _SCAN_BYTES // max(len(entry.record) for entry in entries)
            at_once = max(1, min(2 * at_once, small, _ENTRIES_AT_ONCE))

    async def _read_tag(self, wanted: TagRead) -> list[Event]:
        tag, partition, start, most, backward, types = wanted
        self._end(partition)
        head = self._storage.tag_head(partition, tag)
        last = head.number if head is not None else 0
        number = _first_wanted(start, last, backward=backward)
        found: list[Event] = []
        while len(found) < most and 1 <= number <= last:
            slices = self._storage.tag_slices(
                partition, tag, number, forward=not backward, slices_max=_SLICES
            )
            if not slices:
                break
            view = self._view(partition)
            for piece, entry in self._entries_of(partition, slices):
                if types is not None and set(entry.parts[piece.part].types).isdisjoint(types):
                    continue
                wanted_here = SliceRange(number, most - len(found) if types is None else NO_LIMIT, backward)
                events = events_of_slice(entry, piece.part, wanted_here, piece.first_number, view)
                found += [event for event in events if types is None or event.type in types]
                if len(found) >= most:
                    break
            last_piece = slices[-1]
            await self._wait_until_durable(
                partition, max(slices[0].index, last_piece.index, _record_index(view))
            )
            number = last_piece.first_number - 1 if backward else last_piece.first_number + last_piece.count
            await asyncio.sleep(0)  # a long scan must not block the loop
        return found[:most]

    async def _mark(self, partition: int, name: str) -> MarkAt | None:
        self._end(partition)
        found = self._storage.mark(partition, name)
        if found is not None:
            await self._wait_until_durable(partition, found.index)
        return found

    async def _read_partition(self, wanted: PartitionRead) -> list[Event]:
        partition, start, most, backward, types, since_us, until_us, records = wanted
        newest = self._end(partition).next_position - 1
        low, high = (1, newest) if start is None else _span(start, newest, backward)
        if low > high:
            return []
        first, last = self._index_of(partition, low), self._index_of(partition, high)
        if since_us is not None:
            first = max(first, self._first_index_at(partition, since_us))
        if until_us is not None:
            last = min(last, self._first_index_at(partition, until_us + 1) - 1)
        found: list[Event] = []
        at_once = most if types is None else _SCAN_ENTRIES
        async for entries in self._walk(partition, first, last, at_once, backward=backward):
            view = self._view(partition)
            for entry in entries:
                events = [
                    event
                    for event in events_of_entry(entry, view, records=records)
                    if low <= event.position <= high and (types is None or event.type in types)
                    if records or event.stream != POLICY_STREAM
                ]
                found += reversed(events) if backward else events
                if len(found) >= most:
                    break
            await self._wait_until_durable(partition, _record_index(view))
            if len(found) >= most:
                break
        return found[:most]

    async def _walk(
        self, partition: int, first: int, last: int, most: int, *, backward: bool
    ) -> AsyncIterator[Iterable[Entry]]:
        """Yield the entries from `first` to `last` in batches, reversed if `backward`, once they are
        durable. The first batch has at most `most` entries. Later ones grow, since entries may be empty."""
        while first <= last:
            most = min(most, _BACKWARD_ENTRIES if backward else _SCAN_ENTRIES)
            if backward:
                await self._wait_until_durable(partition, last)
                oldest = max(first, last - most + 1)
                yield self._fetched(partition, range(last, oldest - 1, -1))
                last = oldest - 1
                if first <= last and self._storage.has_deletions:  # pass a long gap in one step
                    last = self._storage.entries_at(partition, [oldest])[0].first_index - 1
            else:
                entries = self._storage.entries(partition, first, min(last, first + most - 1), _SCAN_BYTES)
                first = entries[-1].index + 1
                await self._wait_until_durable(partition, entries[-1].index)
                yield entries
            most *= 2
            await asyncio.sleep(0)  # a long scan must not block the loop

    def _index_of(self, partition: int, position: int) -> int:
        index = self._storage.index_of_position(partition, position)
        assert index is not None, "every position up to the end of the log has an index"
        return index

    def _first_index_at(self, partition: int, time_us: int) -> int:
        """The first index with this timestamp or a later one. Timestamps never decrease in a partition."""
        low, high = 1, self._end(partition).last_index + 1
        while low < high:
            middle = (low + high) // 2
            if self._storage.entries_at(partition, [middle])[0].timestamp_us < time_us:
                low = middle + 1
            else:
                high = middle
        return low

    # -- checkpoints

    async def checkpoint(self, path: Path | str) -> None:
        await in_thread(self._storage.checkpoint, Path(path))

    # -- stream metadata

    async def _stream_info(self, stream: EntityId) -> StreamInfo:
        partition = self._holder_of(stream, partition_of(stream, self.partition_count))
        head = self._existing_head(partition, stream)
        view = self._view(partition)
        state = state_in(view, stream)
        await self._wait_until_durable(partition, max(head.index, _record_index(view)))
        state.check_readable(stream, head.version)
        return state.described(_info(partition, stream, head))

    async def _streams(self, wanted: StreamsRead) -> list[StreamInfo]:
        if wanted.partition is not None:
            return await self._streams_of(wanted.partition, wanted)
        pages = [await self._streams_of(partition, wanted) for partition in range(self.partition_count)]
        return list(heapq.merge(*pages, key=lambda info: info.stream.encode()))[: wanted.most]

    async def _streams_of(self, partition: int, wanted: StreamsRead) -> list[StreamInfo]:
        self._end(partition)
        _, prefix, after, most = wanted
        found: list[StreamInfo] = []
        while heads := self._storage.streams(partition, prefix=prefix, after=after, limit=most):
            view = self._view(partition)
            infos = [_info(partition, stream, head) for stream, head in heads]
            found += listed(infos, partial(state_in, view), prefix)
            index = max(head.index for _, head in heads)
            await self._wait_until_durable(partition, max(index, _record_index(view)))
            if len(heads) < most or len(found) >= wanted.most:
                break
            after, most = heads[-1][0], min(2 * most, _PAGE)  # deleted streams took up the page
            await asyncio.sleep(0)
        return found[: wanted.most]

    async def _partition_stats(self, partition: int) -> PartitionStats:
        """Compute the statistics by scanning the heads of the partition's streams."""
        versions: list[int] = []
        updates: list[int] = []
        wanted = StreamsRead(partition, "", "", _PAGE)
        while page := await self._streams(wanted):
            versions += [info.current_version - info.first_version + 1 for info in page]
            updates += (min(info.updated_us for info in page), max(info.updated_us for info in page))
            wanted = wanted._replace(after=page[-1].stream)
            await asyncio.sleep(0)
        return PartitionStats(
            partition=partition,
            stream_count=len(versions),
            total_events=sum(versions),
            avg_events_per_stream=sum(versions) / len(versions) if versions else 0.0,
            max_events_per_stream=max(versions, default=0),
            oldest_update_us=min(updates, default=None),
            newest_update_us=max(updates, default=None),
        )

    # -- helpers

    @property
    def _storage(self) -> Storage:
        if self._opened is None:
            raise StorageFault("this repository is not open, or was closed; use it in `async with`")
        if self._process != os.getpid() and not isinstance(self._opened, MemoryStorage):
            raise StorageFault(
                "this repository was opened before the process forked, and works only in the parent"
            )
        if self._sync.failure is not None:
            raise StorageFault(f"a sync failed ({self._sync.failure}); close this repository and reopen it")
        return self._opened

    def _still(self, storage: Storage) -> Storage:
        """Return `storage`. Raises `StorageFault` if the repository has closed it."""
        if self._storage is not storage:
            raise StorageFault("this repository was closed and opened again during the call")
        return storage

    def _view(self, partition: int) -> DeletionView | None:
        """The partition's deletions, durable or not. It is valid until the caller awaits."""
        return self._views.at(partition, NUMBER_MAX)

    def _holder_of(self, stream: str, partition: int) -> int:
        """The partition that holds a stream. Log format 1 hashed `$cluster` and `$audit` like any name."""
        if partition == self.partition_count:
            hashed = partition_of_tag(stream, self.partition_count)
            if self._storage.head(hashed, stream) is not None:
                return hashed
        return partition

    def _existing_head(self, partition: int, stream: str) -> StreamHead:
        self._end(partition)
        head = self._storage.head(partition, stream)
        if head is None:
            raise NotFound(f"there is no stream {stream!r}", stream=stream)
        return head


class _Log:
    """A partition's log for `model.append.decide`: everything that is written, durable or not."""

    def __init__(self, storage: Storage, partition: int) -> None:
        self._storage = storage
        self._partition = partition

    def place_of_append(self, first_event_id: bytes) -> Place | None:
        return self._storage.place_of_append(self._partition, first_event_id)

    def tag(self, tag: str) -> tuple[int, int]:
        return self._storage.tag_head(self._partition, tag) or (0, 0)

    def mark(self, name: str) -> MarkAt | None:
        return self._storage.mark(self._partition, name)

    def head(self, stream: str) -> tuple[int, int]:
        return head_of(self._storage, self._partition, stream)

    def deletion(self, stream: str) -> DeletionState:
        return state_at(self._storage, self._partition, stream)[0]


def _open(opener: Callable[[], Storage], opening: Future[Storage]) -> None:
    try:
        opening.set_result(opener())
    except BaseException as error:
        opening.set_exception(error)


def _close_again(opening: Future[Storage]) -> None:
    """Close a storage whose opening was cancelled. The caller's event loop may have ended."""
    if opening.exception() is None:
        opening.result().close()


def _record_index(view: DeletionView | None) -> int:
    """The index of the newest deletion record in the view, or 0."""
    return 0 if view is None else view.bound


def _first_wanted(start: int | None, newest: int, *, backward: bool) -> int:
    """The version or tag number at which a read starts. A backward read is clamped to the newest."""
    if start is None:
        return newest if backward else 1
    return min(start, newest) if backward else start


def _span(from_position: int, newest: int, backward: bool) -> tuple[int, int]:
    """The lowest and the highest position that are asked for."""
    return (1, min(from_position, newest)) if backward else (max(from_position, 1), newest)


def _info(partition: int, stream: str, head: StreamHead) -> StreamInfo:
    return StreamInfo(stream, partition, head.version, head.created_us, head.updated_us)
