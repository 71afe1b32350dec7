"""Collects the appends of one loop iteration, and stores them with one write and one sync.

As on a node, each append is decided against a `LogView`, which includes the accepted appends that storage
does not have yet. A read of their partition calls `flush` first. An accepted append is written even if its
caller is cancelled, because later decisions build on it. If a write fails, its appends get the error.

A node fills an entry with up to a thousand appends, and caches decoded entries for its readers. A
repository has no such cache, and a read decodes the heads of a whole entry, so its entries stay small.
"""

import asyncio
from collections.abc import Callable, Generator, Sequence
from types import coroutine

import msgspec

from allsource.storage.embedded.group_sync import GroupSync
from allsource.storage.interface import Storage
from allsource.storage.model.appends.decision import size_in_record
from allsource.storage.model.entry import EVENTS, NewAppend, Place, StoredAppend, TimedAppend, make_entry
from allsource.storage.model.errors import OutcomeUnknown
from allsource.storage.model.history import Lineage
from allsource.storage.model.log import HardState, PartitionState, PartitionWrite, forks_in
from allsource.storage.model.packing import new_tuple
from allsource.storage.reading.log_view import LogView

ENTRY_APPENDS_MAX = 16
ENTRY_BYTES_MAX = 16 << 10
"""A larger append gets an entry of its own."""
WRITE_BYTES_MAX = 1 << 20
"""A write that has reached this size does not wait for the end of the loop iteration."""
_TERM = 1  # a single writer needs one term; a log from a node continues in its last term


@coroutine
def _next_iteration() -> Generator[None]:
    """`asyncio.sleep(0)`, with one frame instead of two."""
    yield


class _Batch(msgspec.Struct, gc=False):
    """The appends that will form one entry."""

    index: int
    first_position: int
    next_position: int
    appends: list[NewAppend] = []
    size: int = 0
    timestamp_us: int = 0
    keeps_time: bool = False
    """Whether one of its appends needs exactly this timestamp."""

    def accepts(self, size: int, timestamp_us: int) -> bool:
        """Whether an append can join. The entry gets the latest timestamp of its appends."""
        if self.keeps_time and timestamp_us != self.timestamp_us:
            return False
        return self.size + size <= ENTRY_BYTES_MAX and len(self.appends) < ENTRY_APPENDS_MAX


class _Write(msgspec.Struct):
    """The batches of all partitions that share one write, and its outcome."""

    done: asyncio.Event | None
    """None with an instant sync, for which nobody waits."""
    batches: dict[int, list[_Batch]] = {}
    with_timers: list[int] = []
    """The partition of each append that changes timers."""
    appends: int = 0
    size: int = 0
    error: Exception | None = None


class LogWriter:
    """The only writer of the logs of one opened storage."""

    def __init__(
        self,
        storage: Callable[[], Storage],
        sync: GroupSync,
        end_of: Callable[[int], PartitionState],
        window_start_us: Callable[[], int],
        on_timers: Callable[[int], None],
        on_events: Callable[[int], None],
    ) -> None:
        """`storage` raises if nothing may be written any more. `end_of` returns the end of a partition's
        log, which each write advances. `on_timers` receives a partition whose timers a write changed,
        and `on_events` one that has new events, which may not be durable yet."""
        self._storage = storage
        self._sync = sync
        self._end_of = end_of
        self._ends: dict[int, PartitionState] = {}
        """The result of `end_of` for each partition that has a view."""
        self._window_start_us = window_start_us
        self._on_timers, self._on_events = on_timers, on_events
        self._views: dict[int, LogView] = {}
        self._open: _Write | None = None
        self._yielding = 0
        """How many callers are in their one loop iteration with an instant sync."""

    def view(self, partition: int) -> LogView:
        """The log against which the partition's next append is decided."""
        view = self._views.get(partition)
        if view is None:
            self._ends[partition] = self._end_of(partition)
            view = LogView(self._storage(), partition, self._window_start_us, self._lineage)
            self._views[partition] = view
        return view

    def _lineage(self, partition: int) -> Lineage:
        return forks_in(self._ends[partition].configurations)

    def is_ahead(self, partition: int) -> bool:
        """Whether the partition has accepted appends that are not written yet."""
        return self._open is not None and partition in self._open.batches

    def newest_us(self, partition: int) -> int:
        """The partition's newest timestamp, written or not."""
        if self._open is not None and (batches := self._open.batches.get(partition)):
            return batches[-1].timestamp_us
        return self._ends[partition].last_timestamp_us

    async def append(
        self,
        partition: int,
        new: NewAppend,
        timestamp_us: int,
        keeps_time: bool,
        skipped: Sequence[NewAppend] = (),
    ) -> tuple[StoredAppend, int]:
        """Store an append that was just decided against `view`. When it is durable, return it and the
        position after its entry. Unless it `keeps_time`, it may get the timestamp of a later append.
        The `skipped_versions` of a deletion precede it in its entry."""
        write, blocks = self._open, False
        if write is None:
            write = self._open = _Write(None if self._sync.is_instant else asyncio.Event())
            blocks = not self._yielding if self._sync.is_instant else self._sync.may_block()
            if not blocks:
                asyncio.get_running_loop().call_soon(self.flush)
        size = size_in_record(new) + (sum(map(size_in_record, skipped)) if skipped else 0)
        batch = self._batch_for(write, partition, size, timestamp_us)
        for each in (*skipped, new):
            self._views[partition].decided(each, new_tuple(Place, (batch.index, len(batch.appends))))
            position, parts = batch.next_position, each.append.parts
            for part in parts:
                batch.next_position += part.count
            batch.appends.append(each)
        batch.size += size
        batch.timestamp_us = timestamp_us
        batch.keeps_time |= keeps_time
        write.appends += 1
        write.size += size
        if type(new.append) is TimedAppend:
            write.with_timers.append(partition)
        if blocks or write.size >= WRITE_BYTES_MAX:
            self.flush(blocks=blocks)
        if write.done is None:
            self._yielding += 1
            try:
                await _next_iteration()  # a loop of appends must not starve others; `flush` runs first
            finally:
                self._yielding -= 1
        else:
            await write.done.wait()
        if write.error is not None:
            raise write.error
        self._sync.check()
        return StoredAppend(
            partition, batch.index, position, parts, batch.timestamp_us
        ), batch.next_position

    def _batch_for(self, write: _Write, partition: int, size: int, timestamp_us: int) -> _Batch:
        batches = write.batches.get(partition)
        if batches is None:
            end = self._ends[partition]
            batches = write.batches[partition] = [
                _Batch(end.last_index + 1, end.next_position, end.next_position)
            ]
        elif not (last := batches[-1]).accepts(size, timestamp_us):
            batches.append(_Batch(last.index + 1, last.next_position, last.next_position))
        return batches[-1]

    def flush(self, *, blocks: bool = False) -> None:
        """Write the accepted appends, and request their sync. Their callers get any error."""
        write, self._open = self._open, None
        if write is None:
            return
        changes = []
        try:
            for partition, batches in write.batches.items():
                changes.append(self._change(partition, batches))
            self._storage().write(changes)
        except Exception as error:
            self._fail(write, error)
            return
        except BaseException:  # Ctrl-C
            self._fail(write, OutcomeUnknown("the write was interrupted, and may be stored"))
            raise
        for partition, batches in write.batches.items():
            end, last = self._ends[partition], batches[-1]
            if last.next_position > end.next_position:
                self._on_events(partition)
            end.last_index, end.next_position = last.index, last.next_position
            end.last_timestamp_us = last.timestamp_us
            self._views[partition].written()
        if write.done is None:
            self._sync.sync_instantly()
        else:
            self._sync.request(write.done, write.appends, blocks=blocks)
        for partition in write.with_timers:
            self._on_timers(partition)

    def _change(self, partition: int, batches: list[_Batch]) -> PartitionWrite:
        term = self._ends[partition].last_term or _TERM
        entries = []
        for batch in batches:
            entry = make_entry(
                partition=partition,
                index=batch.index,
                term=term,
                kind=EVENTS,
                first_position=batch.first_position,
                timestamp_us=batch.timestamp_us,
                appends=batch.appends,
            )
            entries.append(entry)
        return PartitionWrite(partition, new_tuple(HardState, (term, "", batches[-1].index)), None, entries)

    def _fail(self, write: _Write, error: Exception) -> None:
        for partition in write.batches:
            self._views[partition].forget()
        write.error = error
        if write.done is not None:
            write.done.set()
