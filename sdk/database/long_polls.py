"""Serves the long polls of a client. One loop reads the new events of all partitions for all of them.

A read gets events only from a statement that began after it, and no event is kept for a later read. So an
erased event is not delivered, and a reader that has stopped costs no memory.

The loop slows down while nothing is appended. A hint wakes it at once (`hints`).
"""

import asyncio

from allsource.database.batches import LOOKUPS_MAX, READ_S, Batches
from allsource.database.hints import Hints, PollSchedule
from allsource.database.queues import Tasks
from allsource.database.store import Store
from allsource.database.tails import EVENTS_MAX, TailEvent, read_tails, tail_page
from allsource.storage.embedded.feed import PASSED_OVER_S
from allsource.storage.model.backoff import BUSY_POLL_S
from allsource.storage.model.errors import AllsourceError, Rejected
from allsource.storage.model.partition import DELETIONS
from allsource.storage.model.reads.pages import PageRead, PartitionPage, ReadPartition, start_of
from allsource.storage.postgres.restores import on_same_tables
from allsource.storage.reading.filters import Filter

_BEHIND_MAX = EVENTS_MAX // 8

_ENDS = "SELECT last_position FROM partitions WHERE partition_id < $1 ORDER BY partition_id"


class _Waiter:
    def __init__(self, read: PageRead, partition: int, position: int, history: int, until: float) -> None:
        self.read, self.partition, self.history = read, partition, history
        self.position = position
        """Up to here, the partition has nothing for the read."""
        self._can_share = position + 1 == max(start_of(read), 1) and read.history in (None, history)
        self._loop = asyncio.get_running_loop()
        self.outcome: asyncio.Future[PartitionPage | Exception | bool] = self._loop.create_future()
        self._at_timeout: PartitionPage | bool = False
        self._until = until
        self.timer = self._loop.call_at(until, self._time_out)

    def wake(self, outcome: PartitionPage | Exception | bool = True) -> None:
        if not self.outcome.done():
            self.outcome.set_result(outcome)

    def _time_out(self) -> None:
        self.wake(self._at_timeout)

    def inspect(self, tail: list[TailEvent], end: int) -> None:
        """Wake up if the partition's new events, up to the position `end`, concern the read."""
        read, new = self.read, [each for each in tail if each.event.position > self.position]
        if len(new) != end - self.position or any(each.event.stream.startswith(DELETIONS) for each in new):
            self.wake()
        elif isinstance(read, ReadPartition):
            self._select(read, new)
        elif any(read[0] in (event.stream, tag) for event, tag, _ in new):
            self.wake()
        self.position = end

    def _select(self, read: ReadPartition, new: list[TailEvent]) -> None:
        wants = Filter(read.types, read.not_types, read.prefixes or read.prefix).wants_any
        wanted = [each for each in new if wants(each.event.stream, (each.event.type,))]
        page = tail_page(read, wanted, new[-1].event) if self._can_share else None
        if wanted:
            self.wake(page or True)
        elif (due := self._loop.time() + PASSED_OVER_S) < self._until:
            self.timer.cancel()
            self._until, self.timer = due, self._loop.call_at(due, self._time_out)
        self._at_timeout = page or True


class LongPolls:
    """The waiting reads of one client. The loop runs only while there are any."""

    def __init__(self, store: Store, tasks: Tasks) -> None:
        self._store, self._tasks = store, tasks
        self._ends = [0] * store.partition_count
        self._reads = Batches(tasks, self._read_ends, LOOKUPS_MAX, store.pool_size, READ_S)
        self._waiters: dict[_Waiter, None] = {}
        self._loop: asyncio.Task[None] | None = None
        self._is_due = asyncio.Event()
        self._schedule: PollSchedule | None = None
        self.hints = Hints(store, tasks, self._hinted)

    def is_near_end(self, read: ReadPartition) -> bool:
        """Whether the read probably finds nothing, or waits and finds few enough events for the loop."""
        behind = self._ends[read.partition] + 1 - read.from_position
        return read.from_position > 0 and behind <= (_BEHIND_MAX if read.waits else 0)

    async def end(self, partition: int) -> int:
        """Where the partition ends now."""
        return await self._reads.get(partition)

    async def wait(self, read: PageRead, position: int, until: float) -> PartitionPage | bool:
        """Wait for the page of a read that saw the partition up to `position`. Returns True instead if the
        read must run its own statement, and False if nothing has happened by the time `until`. Raises
        `Rejected` if the store has moved to a cluster."""
        if (partition := self._store.source_of(read).partition) == len(self._ends):
            # Only nodes append to the control partition.
            return await asyncio.sleep(until - asyncio.get_running_loop().time(), False)
        waiter = _Waiter(read, partition, position, self._store.history, until)
        self._waiters[waiter] = None
        if position < self._ends[waiter.partition]:
            self._is_due.set()
        if self._loop is None or self._loop.done():
            self._schedule = self._schedule or PollSchedule(asyncio.get_running_loop().time())
            self._loop = self._tasks.start(self._repeat(self._schedule))
        try:
            outcome = await waiter.outcome
        finally:
            waiter.timer.cancel()
            del self._waiters[waiter]
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def _read_ends(self, partitions: list[int]) -> list[int]:
        self._ends = [end for (end,) in await self._store.fetch(on_same_tables(_ENDS), len(self._ends))]
        return [self._ends[partition] for partition in partitions]

    def _hinted(self, count: int) -> None:
        self._is_due.set()
        if self._schedule is not None:
            self._schedule.hinted(asyncio.get_running_loop().time(), count)

    async def _repeat(self, schedule: PollSchedule) -> None:
        loop, before = asyncio.get_running_loop(), sum(self._ends)
        while self._waiters:
            self._is_due.clear()
            began_at = loop.time()
            try:
                await self._poll()
                self.hints.listen()
            except AllsourceError:  # their own reads report it
                for waiter in self._waiters:
                    waiter.wake()
            except Exception as error:  # nobody awaits this task
                for waiter in self._waiters:
                    waiter.wake(error)
            schedule.polled(began_at, loop.time(), abs(sum(self._ends) - before))
            before = sum(self._ends)
            await asyncio.sleep(BUSY_POLL_S)
            timer = loop.call_later(schedule.pause_s(loop.time()) - BUSY_POLL_S, self._is_due.set)
            await self._is_due.wait()
            timer.cancel()

    async def _poll(self) -> None:
        polled = self._waiters.copy()  # a later one may have seen more than the statement does
        seen: dict[int, int] = {}
        for waiter in polled:
            if waiter.position < seen.setdefault(waiter.partition, waiter.position):
                seen[waiter.partition] = waiter.position
        reads = [waiter.read for waiter in polled if type(waiter.read) is ReadPartition]
        ends, events, may_have_moved = await read_tails(self._store, seen, reads)
        self._ends = ends
        history = self._store.history
        for waiter in self._waiters:
            if waiter.history != history:
                waiter.wake()
            elif waiter.position != (end := ends[waiter.partition]):
                if waiter in polled:
                    waiter.inspect(events.get(waiter.partition, []), end)
                else:
                    self._is_due.set()
        if may_have_moved:
            try:
                await self._store.check_not_moved()
            except Rejected as error:
                for waiter in polled:
                    waiter.wake(error)
