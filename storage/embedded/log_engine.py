"""The engine on top of `Storage`, the interface that nodes also use, in memory or in RocksDB.

The engine is the only writer of each log, so it never truncates and every entry is committed. A read
returns only when everything that it found is durable, including the deletions that it applied.

Reads use `storage.reading`. A stream is read without awaiting between its pages, so that no
deletion can overtake the read.
"""

import asyncio
import heapq
import logging
import os
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import repeat
from pathlib import Path
from time import time_ns
from types import TracebackType
from typing import Any, Self

from allsource.config.schema import Limits
from allsource.storage.concurrency.event_loop import has_other_work
from allsource.storage.concurrency.threads import in_thread
from allsource.storage.copies import forks_due, has_timers, is_retention_waiting
from allsource.storage.embedded.append_order import AppendOrder, PartitionTurns
from allsource.storage.embedded.feed import PASSED_OVER_S, AppendNotifier, require_history
from allsource.storage.embedded.group_sync import GroupSync
from allsource.storage.embedded.local_engine import LocalEngine, ValidAppend
from allsource.storage.embedded.log_writer import LogWriter
from allsource.storage.embedded.move_record import Move, store_move, stored_move
from allsource.storage.embedded.scavenging import LogScavenging
from allsource.storage.interface import Storage
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.answers import (
    AppendResult,
    ScavengeResult,
    StreamInfo,
)
from allsource.storage.model.appends.append import (
    AppendRequest,
    accepts_later_time,
    compressed,
    may_change_timers,
    may_shrink,
    size_of,
    with_parts,
)
from allsource.storage.model.appends.append_results import result_of, result_of_retry
from allsource.storage.model.appends.conditions import Unfinished
from allsource.storage.model.appends.decision import (
    DuplicateIds,
    ExpectationFailed,
    decide,
    skipped_versions,
)
from allsource.storage.model.appends.stored_ids import IdsPage, LookupIds
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.batches import pack_rows
from allsource.storage.model.chunks import (
    CHUNK_EVENTS_MAX,
    CHUNK_RAW_MAX,
    COMPRESS_FROM,
    CheckedEvents,
    Chunk,
    PackedEvent,
    compress_chunks,
)
from allsource.storage.model.cleanup.retention_plan import Expired
from allsource.storage.model.deletion.retention import SUSPENSION_IN_PYTHON, Policies
from allsource.storage.model.deletion.views import head_of, state_at
from allsource.storage.model.entry import Configuration, NewAppend
from allsource.storage.model.errors import (
    Corrupt,
    DiskFull,
    EventIdConflict,
    NotFound,
    StorageFault,
    StreamDeleted,
)
from allsource.storage.model.events import Event
from allsource.storage.model.history import CONTINUED, Lineage, current_history, history_id, restores_of
from allsource.storage.model.log import (
    PartitionState,
    forks_in,
)
from allsource.storage.model.partition import (
    DELETIONS,
    POLICY_STREAM,
    SYSTEM_PREFIX,
    is_unlisted,
    partition_of,
    partition_of_tag,
)
from allsource.storage.model.queries import StreamsRead
from allsource.storage.model.reads.finding import FindEvents, Found, FoundPage, Search
from allsource.storage.model.reads.pages import (
    Page,
    PageRead,
    PartitionPage,
    ReadPartition,
    ReadStream,
    StreamPage,
    TagPage,
    is_empty_at_end,
    newest_of,
    of_types,
    read_after,
    read_from,
)
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.reads.whole import MemoryBound
from allsource.storage.model.recovery.copies import SUSPENDING_HISTORY
from allsource.storage.model.recovery.forced import found_history, reconfigured
from allsource.storage.model.requests import (
    LogRead,
    MarkState,
    ReadAllTimers,
    ReadMark,
    ReadTimers,
    TimersPage,
)
from allsource.storage.model.timer_rules.timed_append import Decision, with_timers
from allsource.storage.model.timer_state.timer_scan import TimerScan
from allsource.storage.model.times import time_of_append
from allsource.storage.reading.answers import Pages
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.timers import (
    NEVER,
    QueuePage,
    TimerQueue,
    timers_at,
)
from allsource.storage.upkeep.logs import Logs
from allsource.storage.upkeep.scheduler import DEDUPLICATION_WINDOW_S, Run
from allsource.storage.upkeep.suspension import suspend_after_restore

LARGE_APPEND_BYTES = 128 << 10
"""From this size, an append is prepared in steps."""
_STEP_EVENTS = 4 * CHUNK_EVENTS_MAX
"""How many events one step packs. It is a whole number of chunks, so the steps do not change the chunks.
Smaller steps cost throughput, and do not shorten a read's wait."""
_PAGE = 1000
_PAGE_LIMITS = Limits(read_bytes_max=256 << 10)
"""The limits of one page. Other tasks run between the pages of a scan."""

_log = logging.getLogger("allsource")


async def _compressed_in_steps(request: AppendRequest) -> AppendRequest:
    """`compressed`, with about one chunk in each step. A thread would wait for the interpreter's lock after
    each chunk, so only an event that exceeds a chunk goes to one."""
    parts, size = [], CHUNK_RAW_MAX
    for part in request.parts:
        if not may_shrink(part):
            parts.append(part)
            continue
        chunks: list[Chunk] = []
        for chunk in part.chunks:
            if chunk.raw_size > CHUNK_RAW_MAX:
                chunks += await in_thread(compress_chunks, [chunk])
                continue
            if (size := size + chunk.raw_size) > CHUNK_RAW_MAX:
                await asyncio.sleep(0)
                size = chunk.raw_size
            chunks += compress_chunks([chunk])
        parts.append(part._replace(chunks=tuple(chunks)))
    return with_parts(request, parts)


class LogEngine(LocalEngine):
    """Keeps the events in the logs of a `Storage`."""

    packed_max: int | None = CHUNK_EVENTS_MAX
    maintains = True
    """Whether its background work starts when it opens."""
    description = "the store in memory"
    after_failed_scavenge = "solve that, and run `allsource scavenge`"
    _scavenging: LogScavenging

    def __init__(
        self,
        opener: Callable[[], Storage],
        *,
        compresses: bool = True,
        limits: Limits | None = None,
        clock_us: Callable[[], int] = lambda: time_ns() // 1000,
        deduplication_window_s: float = DEDUPLICATION_WINDOW_S,
    ) -> None:
        """`opener` may block. It is called in a thread when the `async with` begins."""
        super().__init__(limits=limits, clock_us=clock_us, deduplication_window_s=deduplication_window_s)
        self._opener, self._compresses = opener, compresses
        self._is_entered = False
        self._opened: Storage | None = None
        self._process = 0
        """The id of the process that opened the storage."""
        self._sync: GroupSync
        self._writer: LogWriter
        self._order, self._turns = AppendOrder(), PartitionTurns()
        self._why_read_only = ""
        """The error of every write, if the opener has set one. No background work runs then."""
        self.move: Move | None = None
        """The recorded `allsource move`. It forbids appends and background work."""
        self._ends: dict[int, PartitionState] = {}
        """The current end of each partition's log."""
        self._durable: dict[int, int] = {}
        """The last synced index of each partition."""
        self._durable_positions: dict[int, int] = {}
        """The position after the last synced event of each partition."""
        self._new_events: dict[int, AppendNotifier] = defaultdict(AppendNotifier)
        """By partition."""
        self._reader: Pages
        self._queues: dict[int, TimerQueue] = {}
        self._next_due_us: dict[int, int] = {}
        """By partition, when its queue of timers must be read next."""

    async def __aenter__(self) -> Self:
        if self._is_entered:  # reopening would lose the events of an in-memory store
            raise StorageFault("this repository is already open; use it inside its existing `async with`")
        self._is_entered = True
        opening: Future[Storage] = Future()
        try:
            await in_thread(_open, self._opener, opening)
            storage = opening.result()
            policies = storage.head(partition_of(POLICY_STREAM, storage.partition_count), POLICY_STREAM)
            self.move = stored_move(storage)
            self._sync = GroupSync(storage)
        except BaseException:
            self._is_entered = False
            opening.add_done_callback(_close_again)  # if cancelled, the thread keeps running
            raise
        self._opened, self._process = storage, os.getpid()
        self._ends, self._durable, self._durable_positions = {}, {}, {}
        self._order, self._turns = AppendOrder(), PartitionTurns()
        self._reader = self._new_reader()
        self._writer = LogWriter(
            lambda: self._still(storage),
            self._sync,
            self._stored_end,
            self._scavenger.window_start_us,
            self._timers_changed,
            lambda partition: self._new_events[partition].notify(),
        )
        self._scavenging = LogScavenging(
            self, self._policies, lambda: self._still(storage), self._durable_end
        )
        self._queues = {each: TimerQueue(storage, each) for each in range(storage.partition_count)}
        self._next_due_us = dict.fromkeys(self._queues, 0) if storage.has_format_4 else {}
        if not (self._why_read_only or self.move):
            try:
                if storage.get_meta(SUSPENDING_HISTORY):
                    await self._suspend_after_restore()
                    await in_thread(storage.put_meta, {SUSPENDING_HISTORY: b""})
                elif (storage.has_format_4 or policies is not None) and self._is_unchanged_checkpoint():
                    await self._suspend_after_restore()
            except BaseException:
                await self._close()
                raise
        if self.maintains:
            self.start_background_work()
        return self

    def start_background_work(self) -> None:
        """Fire timers and scavenge from now on, unless the store is read-only. Call it once."""
        if not (self._why_read_only or self.move):
            storage = self._storage
            policies = storage.head(partition_of(POLICY_STREAM, storage.partition_count), POLICY_STREAM)
            self._scavenger.open(is_needed=storage.has_deletions or policies is not None)
            self._firing.open(is_needed=storage.has_format_4)

    async def _is_retention_waiting(self) -> bool:
        return is_retention_waiting(self._storage)

    async def _suspend_after_restore(self) -> None:
        if await suspend_after_restore(self, has_timers=has_timers(self._storage)):
            _log.warning("%s", SUSPENSION_IN_PYTHON)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self._process == os.getpid():
                await self._order.wait()
                await self._turns.wait()
        finally:
            await self._close()

    async def _close(self) -> None:
        if self._opened is not None:
            self._writer.flush()
        storage, self._opened = self._opened, None
        self._is_entered = False
        self._appends.notify()  # subscriptions then find that the repository is closed
        if storage is not None and self._process == os.getpid():  # a child must not close its parent's
            try:
                try:
                    await self._stop_background_work()
                finally:
                    await self._sync.close()
            finally:  # even if this task is cancelled, or the storage would stay locked
                # Use a thread, because closing waits for a running checkpoint and a final sync.
                await in_thread(storage.close)

    @property
    def partition_count(self) -> int:
        return self._storage.partition_count

    @property
    def store_id(self) -> str:
        """An id that the store keeps for life. A restored checkpoint has its own."""
        return self._storage.identity.replica_id

    def now_us(self) -> int:
        """The time by which it dates events and fires timers."""
        return self._clock_us()

    # -- appending

    def append(
        self, request: AppendRequest, events: Sequence[Sequence[PackedEvent]] = ()
    ) -> Awaitable[AppendResult]:
        size = 0
        for _, _, chunks in request.parts:
            size += size_of(chunks) if chunks else LARGE_APPEND_BYTES  # too many events to pack at once
        if size >= LARGE_APPEND_BYTES:
            return self._append_large(request, events)
        partition, request, checked = self._validated(request, events)
        if size >= COMPRESS_FROM and self._compresses:
            request = compressed(request)
        if self._order.is_clear:
            return self._append_and_notify(partition, request, checked)
        return self._append_after_large((partition, request, checked))

    async def _after_earlier_appends(self) -> None:
        if not self._order.is_clear:
            self._sync.check_loop()
            await self._order.wait()

    async def _append_after_large(self, valid: ValidAppend) -> AppendResult:
        await self._after_earlier_appends()
        return await self._append_and_notify(*valid)

    async def _append_large(
        self, request: AppendRequest, events: Sequence[Sequence[PackedEvent]]
    ) -> AppendResult:
        storage = self._storage
        self._sync.check_loop()
        # The caller may reuse its list meanwhile.
        events = [tuple(some) if isinstance(some, list) else some for some in events]
        valid = await self._order.prepare(self._validated_in_steps(request, events))
        self._still(storage)
        return await self._append_and_notify(*valid)

    async def _validated_in_steps(
        self, request: AppendRequest, events: Sequence[Sequence[PackedEvent]]
    ) -> ValidAppend:
        """Pack, validate and compress a large append. Other tasks, if there are any, run between the
        steps. No step changes the store, so a cancellation leaves nothing behind."""
        is_shared = has_other_work(asyncio.get_running_loop())
        parts, total = [], 0
        for part, rows in zip(request.parts, events or repeat(()), strict=False):
            chunks, count = part.chunks, len(rows)
            if not chunks:
                for start in range(0, count, _STEP_EVENTS):
                    if is_shared:
                        await asyncio.sleep(0)
                    chunks += pack_rows(rows, start, min(start + _STEP_EVENTS, count), compress=False)
                part = part._replace(chunks=chunks)
            parts.append(part)
            total += count
        if is_shared and total > _STEP_EVENTS:
            await asyncio.sleep(0)
        partition, request, checked = self._validated(with_parts(request, parts), events)
        if self._compresses:
            request = await _compressed_in_steps(request) if is_shared else compressed(request)
        if is_shared and (self._compresses or request.data_bytes() >= LARGE_APPEND_BYTES):
            await asyncio.sleep(0)
        return partition, request, checked

    async def _append(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        storage = self._storage
        if self._why_read_only:
            raise StorageFault(self._why_read_only)
        if self.move is not None:
            raise self.move.refusal(self.description)
        self._sync.check_loop()
        self._scavenger.resume()
        self._firing.resume()
        scan = TimerScan() if may_change_timers(request) else None
        decision, timestamp_us = None, 0
        if partition not in self._turns.busy:
            decision, timestamp_us = self._decide(partition, request, checked, 0, scan)
        if not isinstance(decision, NewAppend):
            if decision is None or isinstance(decision, Unfinished):
                decision, timestamp_us = await self._decide_in_turn(
                    partition, request, checked, decision, scan
                )
            if not isinstance(decision, NewAppend):
                return await self._without_write(storage, partition, request, decision)
        if (refusal := storage.pressure()) and refusal.applies_to(request):
            raise refusal.as_error(partition)
        # The delays of timers count from the timestamp.
        keeps_time = request.timestamp_us is not None or bool(request.timers)
        durable, positions = self._durable, self._durable_positions  # reopening replaces them
        is_deletion = request.parts and request.parts[0].stream.startswith(DELETIONS)
        skipped = skipped_versions(request, self._writer.view(partition)) if is_deletion else ()
        stored, next_position = await self._writer.append(
            partition, decision, timestamp_us, keeps_time, skipped
        )
        if stored.index > durable[partition]:
            durable[partition], positions[partition] = stored.index, next_position
        return result_of(stored, duplicate=False)

    async def _decide_in_turn(
        self,
        partition: int,
        request: AppendRequest,
        checked: Sequence[CheckedEvents],
        decision: Decision | None,
        scan: TimerScan | None,
    ) -> tuple[NewAppend | DuplicateIds | ExpectationFailed, int]:
        """Decide in steps, after the partition's earlier appends. `decision` is that of a first step."""
        storage, checked_to = self._storage, 0
        async with self._turns.take(partition):
            while True:
                if isinstance(decision, Unfinished):
                    checked_to = max(checked_to, decision.checked_to)
                    await asyncio.sleep(0)
                self._still(storage)
                decision, timestamp_us = self._decide(partition, request, checked, checked_to, scan)
                if not isinstance(decision, Unfinished):
                    return decision, timestamp_us

    async def _without_write(
        self,
        storage: Storage,
        partition: int,
        request: AppendRequest,
        decision: DuplicateIds | ExpectationFailed,
    ) -> AppendResult:
        """Callers act on every outcome, so the entry that decides the outcome must be durable first."""
        if isinstance(decision, ExpectationFailed):
            await self._wait_for_cause(partition, decision.index)
            raise decision.error
        index, ordinal = decision.place
        entry = storage.entries_at(partition, [index])[0]
        await self._wait_for_cause(partition, index)
        answer = result_of_retry(request, entry.stored(ordinal), entry.content(ordinal), decision.unmade)
        if isinstance(answer, EventIdConflict):
            raise answer
        return answer

    def _decide(
        self,
        partition: int,
        request: AppendRequest,
        checked: Sequence[CheckedEvents],
        checked_to: int,
        scan: TimerScan | None,
    ) -> tuple[Decision, int]:
        """One step of deciding an append, and the timestamp that it gets if it is new."""
        writer = self._writer
        log = writer.view(partition)
        while True:
            decision = decide(request, checked, log, may_skip=True, checked_to=checked_to)
            if isinstance(decision, Unfinished):
                return decision, 0
            # `with_timers` can turn any decision into a write, so each needs a time.
            given_us = request.timestamp_us if isinstance(decision, NewAppend) else None
            timestamp_us = writer.newest_us(partition)
            if given_us is None or given_us >= timestamp_us or not accepts_later_time(request):
                now_us = self._clock_us()
                timestamp_us = time_of_append(partition, given_us, timestamp_us, now_us, request.after_us)
            if scan is not None:
                room = self._limits.append_bytes_max
                decision = with_timers(request, decision, log, timestamp_us, room, scan)
            if isinstance(decision, (NewAppend, Unfinished)) or not writer.is_ahead(partition):
                return decision, timestamp_us
            writer.flush()  # the outcome may rest on an append whose write fails, so decide again

    async def _wait_for_cause(self, partition: int, index: int) -> None:
        """Wait until the entry that decided an outcome is durable, and its own caller has been told."""
        if self._sync.is_instant and index > self._durable[partition]:
            await asyncio.sleep(0)
        await self._wait_until_durable(partition, index)

    async def _wait_until_durable(self, partition: int, index: int) -> None:
        if index <= self._durable.get(partition, 0):
            return
        end = self._stored_end(partition)
        covered, position = end.last_index, end.next_position
        await self._sync.durable()
        if covered > self._durable.get(partition, 0):
            self._durable[partition], self._durable_positions[partition] = covered, position

    def _end(self, partition: int) -> PartitionState:
        """The end of a partition's log for a read, which sees every append that was accepted before."""
        end = self._stored_end(partition)
        if self._writer.is_ahead(partition):
            self._writer.flush()
        return end

    def _stored_end(self, partition: int) -> PartitionState:
        """The end of a partition's log in storage. Everything in a newly opened storage is durable."""
        end = self._ends.get(partition)
        if end is None:
            end = self._ends[partition] = self._storage.load(partition)
            self._durable[partition], self._durable_positions[partition] = end.last_index, end.next_position
        return end

    # -- timers

    def _is_unchanged_checkpoint(self) -> bool:
        """Whether every log still ends with the entry that made a checkpoint into this store."""
        for partition in range(self.partition_count):
            with suppress(Corrupt):  # the calls that it affects report it
                end = self._stored_end(partition)
                forks = forks_in(end.configurations)
                if not (restores := restores_of(forks)) or restores[-1].cause != CONTINUED:
                    return False
                if end.last_index > restores[-1].after + len(forks) - forks.index(restores[-1]):
                    return False  # it has more entries than those of the later forks
        return True

    def _timers_changed(self, partition: int) -> None:
        self._next_due_us[partition] = 0
        self._firing.wake()
        self._scavenger.start()  # it removes the records that are now superseded

    async def _due_timers(self, now_us: int) -> AsyncGenerator[QueuePage]:
        """A firing is decided on the whole log, so it does no harm that the end may not be durable yet."""
        damage = None
        for partition in [each for each, next_us in self._next_due_us.items() if next_us <= now_us]:
            queue, page = self._queues[partition], QueuePage([], "")
            self._next_due_us[partition], next_us = NEVER, 0  # an interrupted round is repeated
            try:
                end, was_due = self._end(partition), False
                while end.last_index:
                    page = queue.page(end.last_index, now_us, page.next_after)
                    was_due = was_due or bool(page.due)
                    yield queue.with_start(page)
                    await asyncio.sleep(0)
                    if not page.next_after:
                        break
                next_us = 0 if was_due else page.next_us  # a firing may have failed
            except Corrupt as error:  # it must not hold up the other partitions
                damage = error
            finally:
                self._next_due_us[partition] = min(self._next_due_us[partition], next_us)
        if damage is not None:
            raise damage
        yield QueuePage([], "", min(self._next_due_us.values(), default=NEVER))

    # -- scavenging

    async def _scavenge(self, run: Run) -> ScavengeResult:
        if self._why_read_only:
            raise StorageFault(self._why_read_only)
        if run.policies and not run.is_thorough and self.has_inherited_policies():
            run = run._replace(policies=())  # reading an old backup must not expire its events
        result = await self._scavenging.run(run)
        if result.removed_bytes:
            self._reader = self._new_reader()  # its caches may hold the removed data
        return result

    async def expired_under(self, policies: Policies) -> list[Expired]:
        """What these policies would delete now, and what consumer groups hold back."""
        run = Run(policies, self._clock_us(), 0, True, partial(asyncio.sleep, 0))
        return await self._scavenging.preview(run)

    def has_inherited_policies(self) -> bool:
        partition = partition_of(POLICY_STREAM, self.partition_count)
        head = self._storage.head(partition, POLICY_STREAM)
        forks = restores_of(forks_in(self._end(partition).configurations))
        return head is not None and any(head.index <= fork.after for fork in forks)

    async def _durable_end(self, partition: int) -> int:
        index = self._end(partition).last_index
        await self._wait_until_durable(partition, index)
        return index

    # -- reading

    def _last_index(self, partition: int) -> int:
        return self._end(partition).last_index if partition < self.partition_count else 0

    async def lineage_of(self, source: EventSource) -> Lineage:
        read = source.read()
        partition = self.partition_of(read)
        return tuple(
            fork._replace(after=self._reader.newest(read, partition, fork.after))
            for fork in forks_in(self._end(partition).configurations)
        )

    def history_of(self, source: EventSource) -> int:
        return current_history(forks_in(self._end(self.partition_of(source.read())).configurations))

    async def newest(self, source: EventSource, *, is_local: bool = True) -> int:
        kind, partition, name = source
        if kind == "stream":
            partition = self._holder_of(name)
        storage, end = self._storage, self._end(partition)
        number, index = end.next_position - 1, end.last_index
        if kind == "tag":
            number, index = storage.tag_head(partition, name) or (0, 0)
        elif kind == "stream":
            number, index = head_of(storage, partition, name)
        is_tombstone = number < 0 and state_at(storage, partition, name)[0].forever
        await self._wait_until_durable(partition, index)
        if is_tombstone:
            raise StreamDeleted(name)
        return abs(number)

    async def _answer(self, read: LogRead) -> Any:
        if isinstance(read, ReadAllTimers):
            return await self._timers_of_all(read)
        storage, partition = self._storage, self.partition_of(read)
        end = self._end(partition)
        bound = end.last_index
        self._reader.last_positions[partition] = bound, end.next_position - 1
        try:
            result = self._reader.answer(read, partition, bound)
        except NotFound, StreamDeleted:
            await self._wait_until_durable(partition, self._record_index(partition))
            raise
        if bound > self._durable[partition]:
            await self._wait_until_durable(partition, self._newest_shown(read, result, partition, bound))
        if isinstance(result, TagPage):
            return result._replace(history=current_history(forks_in(end.configurations)))
        if getattr(result, "next_after", "") or (isinstance(read, LookupIds) and len(read.ids) > 1):
            await asyncio.sleep(0)  # a read of many pages must not block the loop
            self._still(storage)
        return result

    async def poll(self, read: PageRead, until: float) -> Page:
        """Answer a subscription's read as a node does. If it `waits`, an empty page is returned only at the
        loop's time `until`."""
        loop, partition, has_waited = asyncio.get_running_loop(), self.partition_of(read), False
        if read.history is not None:  # it changes only while the store opens
            source = self.source_of(read)
            await require_history(source, read.history, self.history_of(source), self.lineage_of)
        while True:
            end = self._end(partition)
            seen = end.next_position
            try:
                page: Page = await self.submit(read)
            except NotFound:
                if not (isinstance(read, ReadStream) and read.waits):
                    raise
                page = StreamPage(read.stream, partition, 0, 0, 0, 0, True, ())
            if not (read.waits and is_empty_at_end(page)) or loop.time() >= until:
                return page
            if (resumed := read_after(read, page)) != read:
                if not has_waited:
                    return page
                read, until = resumed, min(until, loop.time() + PASSED_OVER_S)
            if end.next_position == seen:
                await self._new_events[partition].wait(until - loop.time())
            has_waited = True

    def read_at_once(self, read: ReadStream | LookupIds | ReadMark) -> Any:
        """The result of `submit`, or None if that might have to wait. It does not use the event loop."""
        if isinstance(read, ReadStream) and (read.waits or read.history is not None):
            return None
        partition = self.partition_of(read)
        if self._stored_end(partition).last_index > self._durable[partition]:
            return None
        if self._writer.is_ahead(partition):
            return None
        with closing(self.submit(read)) as steps:
            try:
                steps.send(None)
            except StopIteration as done:
                return done.value
        return None  # it yields between its pages

    def read_stream(self, request: ReadStream, partition: int, bound: int) -> StreamPage:
        """A page at once, although its events may not be durable yet."""
        return self._reader.read_stream(request, partition, min(bound, self._last_index(partition)))

    def _newest_shown(self, read: LogRead, result: object, partition: int, bound: int) -> int:
        """The newest entry on which a result may rest, so that a read waits for no other stream's sync."""
        if isinstance(result, MarkState):
            return result.index
        if isinstance(result, IdsPage) and not result.command:
            return max([each.index for each in result.appends], default=0)
        if isinstance(read, ReadStream) and (head := self._storage.head(partition, read.stream)):
            return max(head.index, state_at(self._storage, partition, read.stream)[1])
        if isinstance(read, ReadTimers) and read.stream:
            return timers_at(self._storage, partition, read.stream)[1].index
        return bound

    async def _timers_of_all(self, read: ReadAllTimers) -> TimersPage:
        """Its `after` begins with a partition, with leading zeros because it must ascend."""
        number, _, after = read.after.partition(" ")
        own = ReadTimers(*read)._replace(partition=int(number or 0), after=after)
        page: TimersPage = await self._answer(own)
        following = own.partition + (not page.next_after)
        is_last = following == self.partition_count
        return page._replace(next_after="" if is_last else f"{following:05} {page.next_after}")

    async def events(
        self, read: PageRead, *, records: bool = False, bound: MemoryBound | None = None
    ) -> list[Event]:
        storage, partition, most = self._storage, self.partition_of(read), read.limit
        if read.token:
            self.check_token(read.token, partition)
        collected: list[Event] = []
        end, newest, dropped, position = self._end(partition), 0, 0, 0
        hides_records = isinstance(read, ReadPartition) and not records and read.prefix[:1] != SYSTEM_PREFIX
        try:
            while len(collected) < most:
                self._reader.last_positions[partition] = end.last_index, end.next_position - 1
                page = self._reader.page(read, partition, end.last_index)
                events = page.events()
                if events:
                    position = max(position, events[0].position, events[-1].position)
                wanted = of_types(events, read.types, read.not_types)
                if isinstance(page, PartitionPage) and hides_records and _has_system_streams(page):
                    wanted = [event for event in wanted if not is_unlisted(event.stream)]
                if bound is not None:
                    bound.add(wanted)
                collected += wanted
                if len(collected) >= most or not page.next_from:
                    break
                newest = newest or newest_of(page)
                if read.forward and page.next_from > newest:
                    break
                dropped += len(events) - len(wanted)  # pages grow while their events are dropped
                read = read_from(read, page.next_from)._replace(limit=max(most - len(collected), dropped))
                if not isinstance(read, ReadStream):
                    await asyncio.sleep(0)  # a long scan must not block the loop
                    self._still(storage)
        except NotFound, StreamDeleted:
            await self._wait_until_durable(partition, self._record_index(partition))
            raise
        if end.last_index > self._durable[partition]:
            is_durable = position < self._durable_positions[partition]
            index = self._record_index(partition) if is_durable else end.last_index
            await self._wait_until_durable(partition, index)
        if not isinstance(read, ReadStream):
            await asyncio.sleep(0)  # a caller that reads in a loop must let other tasks run
        return self._seen(collected[:most])

    async def search(self, read: Search) -> Found:
        await asyncio.sleep(0)  # a long search must not block the loop
        storage = self._storage
        self.check_token(read.token, partition := self.partition_of(read))
        end = self._end(partition)
        index = end.last_index
        self._reader.last_positions[partition] = index, end.next_position - 1
        page: FoundPage | TagPage
        if isinstance(read, FindEvents):
            page = self._reader.find(read, index)
        else:
            history = current_history(forks_in(end.configurations))
            page = self._reader.read_tag(read, partition, index)._replace(history=history)
        await self._wait_until_durable(partition, index)
        self._still(storage)
        return Found.of(read, page, self._seen(page.events()))

    # -- checkpoints

    async def checkpoint(self, path: Path | str) -> None:
        storage = self._storage
        self._writer.flush()
        await in_thread(storage.checkpoint, Path(path))

    # -- moving

    async def replace_move(self, old: Move | None, new: Move | None) -> bool:
        """Begin, advance or abandon a move. Returns False if `old` is not the stored one."""
        if self._why_read_only:
            raise StorageFault(self._why_read_only)
        if self.move != old:
            return False
        self.move = new or old  # no append may follow the record, or precede its removal
        await self._turns.wait()
        self._writer.flush()
        await in_thread(store_move, self._storage, new)
        self.move = new
        return True

    async def check_not_moved(self) -> None:
        if self.move is not None and self.move.stage == "done":
            raise self.move.refusal(self.description)

    async def logs(self) -> Logs:
        """The durable logs, for what no request reads."""
        return await self._scavenging.durable_logs()

    def why_read_only(self) -> str:
        """Why it refuses appends until somebody acts, apart from a move; or ""."""
        if self._why_read_only:
            return "it is a checkpoint"
        refusal = self._storage.pressure()
        return refusal.reason if refusal and refusal.error is DiskFull else ""

    # -- stream metadata

    async def streams(self, wanted: StreamsRead) -> list[StreamInfo]:
        if wanted.partition is not None:
            return await self._streams_of(wanted.partition, wanted)
        pages = [await self._streams_of(partition, wanted) for partition in range(self.partition_count)]
        return list(heapq.merge(*filter(None, pages), key=lambda info: info.stream.encode()))[
            : wanted.limit
        ]

    async def _streams_of(self, partition: int, wanted: StreamsRead) -> list[StreamInfo]:
        storage = self._storage
        self._end(partition)
        _, prefix, after, most, *_ = wanted
        listed: list[StreamInfo] = []
        while True:
            infos, after, index = self._reader.streams(partition, prefix, after, most, NUMBER_MAX)
            listed += infos
            if index:  # otherwise it has examined no stream
                await self._wait_until_durable(partition, max(index, self._record_index(partition)))
            if not after or len(listed) >= wanted.limit:
                break
            most = min(2 * most, _PAGE)  # deleted streams took up the page
            await asyncio.sleep(0)
            self._still(storage)
        return listed[: wanted.limit]

    # -- helpers

    def _new_reader(self) -> Pages:
        storage = self._storage
        return Pages(storage, RecentEntries(storage, 0), _PAGE_LIMITS, self._scavenger.window_start_us)

    @property
    def _storage(self) -> Storage:
        if self._opened is None:
            raise StorageFault("this repository is not open, or was closed; use it in `async with`")
        if not isinstance(self._opened, MemoryStorage) and self._process != os.getpid():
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

    def _record_index(self, partition: int) -> int:
        """The index of the partition's newest deletion record, or 0."""
        view = self._reader.deletions.at(partition, NUMBER_MAX)
        return 0 if view is None else view.bound

    def _holder_of(self, stream: str) -> int:
        """The partition that holds a stream. Log format 1 hashed `$cluster` and `$audit` like any name."""
        storage = self._storage
        partition = partition_of(stream, storage.partition_count)
        if partition == storage.partition_count:
            hashed = partition_of_tag(stream, storage.partition_count)
            if storage.head(hashed, stream) is not None:
                return hashed
        return partition


def _open(opener: Callable[[], Storage], opening: Future[Storage]) -> None:
    try:
        with ExitStack() as undo:
            storage = opener()
            undo.callback(storage.close)
            _start_history(storage)
            undo.pop_all()
        opening.set_result(storage)
    except BaseException as error:
        opening.set_exception(error)


def _start_history(storage: Storage) -> None:
    """Give a new store, or one that may be an older copy, a history of its own, so that it rejects the
    cursors of any other store. The first append's sync makes it durable."""
    states = {}
    for partition in range(storage.partition_count):
        with suppress(Corrupt):  # the calls that these errors affect report them
            states[partition] = storage.load(partition)
    # A short job in a container would start a history with each run.
    forks = forks_due(storage, states, counts_mounts=False)
    with suppress(DiskFull):
        if forks:
            storage.write([reconfigured(states[p], Configuration((), fork=forks[p])) for p in forks])
        elif sum(not state.last_index for state in states.values()) == storage.partition_count:
            history = history_id(os.urandom(8))
            storage.write([found_history(partition, history) for partition in states])


def _close_again(opening: Future[Storage]) -> None:
    """Close a storage whose opening was cancelled. The caller's event loop may have ended."""
    if opening.exception() is None:
        opening.result().close()


def _has_system_streams(page: PartitionPage) -> bool:
    return SYSTEM_PREFIX in {piece.stream[:1] for piece in page.slices}
