"""Wakes the long polls of a client. One statement reads the ends of all partitions for all of them, and a
second one the streams and types of the new events.

LISTEN would need a session, which a pooler does not give, and NOTIFY would serialize the commits. So the
loop polls, and slows down while nothing is appended. This process's own appends wake it at once.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import starmap
from typing import Any

from allsource.database.queues import BatchedRead, Tasks
from allsource.database.store import Store
from allsource.storage.model.backoff import BUSY_POLL_S, poll_interval_s
from allsource.storage.model.errors import AllsourceError, Rejected
from allsource.storage.model.partition import DELETIONS
from allsource.storage.model.reads.pages import PageRead, ReadPartition
from allsource.storage.postgres.moving import MAY_HAVE_MOVED
from allsource.storage.reading.filters import Filter

PASSED_OVER_S = 1.0
"""A long poll returns this long after an event that its filter excludes, so that its cursor advances."""
_INSPECTED_MAX = 256
"""After more new events than this, all long polls of the partition are woken."""

_ENDS = f"SELECT last_position, {MAY_HAVE_MOVED} FROM partitions ORDER BY partition_id"
_NEW_EVENTS = """
    SELECT new.*
    FROM unnest($1::integer[], $2::bigint[], $3::bigint[]) AS w (partition, seen, last), LATERAL (
        SELECT partition_id, position, stream_id, tag, event_type FROM events
        WHERE partition_id = w.partition AND position > w.seen AND position <= w.last
        ORDER BY position) AS new
"""


@dataclass(slots=True, eq=False)
class _Waiter:
    read: PageRead
    partition: int
    position: int
    """Up to here, the partition has nothing for the read."""
    history: int
    woken: asyncio.Event = field(default_factory=asyncio.Event)
    passing: asyncio.TimerHandle | None = None
    error: Rejected | None = None

    def inspect(self, rows: list[Any], end: int) -> None:
        """Wake up if the partition's new events, up to the position `end`, concern the read."""
        new = [row[2:] for row in rows if row[1] > self.position]
        if len(new) < end - self.position or any(starmap(self._wants, new)):
            self.woken.set()
        elif isinstance(self.read, ReadPartition) and self.passing is None:
            self.passing = asyncio.get_running_loop().call_later(PASSED_OVER_S, self.woken.set)
        self.position = end

    def _wants(self, stream: str, tag: str | None, event_type: str) -> bool:
        read = self.read
        if stream.startswith(DELETIONS):
            return True
        if not isinstance(read, ReadPartition):
            return read[0] in (stream, tag)
        return Filter(read.types, read.not_types, read.prefixes or read.prefix).wants_any(
            stream, (event_type,)
        )


class LongPolls:
    """The waiting reads of one client. The loop runs only while there are any."""

    def __init__(self, store: Store, tasks: Tasks) -> None:
        self._store, self._tasks = store, tasks
        self._ends = [0] * store.partition_count
        self._reads = BatchedRead(tasks, self._read_ends)
        self._waiters: set[_Waiter] = set()
        self._loop: asyncio.Task[None] | None = None
        self._changed_at = 0.0
        self._may_have_moved = False

    def known_end(self, partition: int) -> int:
        """Where the partition ended when it was last polled."""
        return self._ends[partition]

    async def end(self, partition: int) -> int:
        """Where the partition ends now."""
        return await self._reads.get(partition)

    async def wait(self, read: PageRead, position: int, until: float) -> bool:
        """Return True when a read that saw the partition up to `position` may have another outcome, or
        False at the time `until`. Raises `Rejected` if the store has moved to a cluster."""
        waiter = _Waiter(read, self._store.source_of(read).partition, position, self._store.history)
        self._waiters.add(waiter)
        if self._loop is None or self._loop.done():
            self._changed_at = self._changed_at or asyncio.get_running_loop().time()
            self._loop = self._tasks.start(self._repeat())
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(until):
                    await waiter.woken.wait()
            if waiter.error is not None:
                raise waiter.error
            return waiter.woken.is_set()
        finally:
            self._waiters.remove(waiter)

    async def _read_ends(self, partitions: list[int]) -> list[int]:
        rows = await self._store.fetch(_ENDS)
        ends, self._may_have_moved = [end for end, _ in rows], rows[0][1]
        if ends != self._ends:
            self._ends, self._changed_at = ends, asyncio.get_running_loop().time()
        return [ends[partition] for partition in partitions]

    async def _repeat(self) -> None:
        has_appended = self._store.has_appended
        while self._waiters:
            has_appended.clear()
            try:
                await self._poll()
            except AllsourceError:  # their own reads report it
                for waiter in self._waiters:
                    waiter.woken.set()
            await asyncio.sleep(BUSY_POLL_S)
            idle_s = asyncio.get_running_loop().time() - self._changed_at
            with suppress(TimeoutError):
                async with asyncio.timeout(poll_interval_s(idle_s) - BUSY_POLL_S):
                    await has_appended.wait()

    async def _poll(self) -> None:
        waiters = list(self._waiters)  # a later one may have seen more than the statement does
        await self.end(0)
        ends, history = self._ends, self._store.history
        behind: dict[int, list[_Waiter]] = defaultdict(list)
        for waiter in waiters:
            new = ends[waiter.partition] - waiter.position
            if waiter.history != history or not 0 <= new <= _INSPECTED_MAX:
                waiter.woken.set()
            elif new:
                behind[waiter.partition].append(waiter)
        if behind:
            seen = [min(waiter.position for waiter in some) for some in behind.values()]
            rows = await self._store.fetch(_NEW_EVENTS, list(behind), seen, [ends[each] for each in behind])
            for partition, some in behind.items():
                own = [row for row in rows if row[0] == partition]
                for waiter in some:
                    waiter.inspect(own, ends[partition])
        if self._may_have_moved:
            await self._fail_if_moved([waiter for waiter in waiters if not waiter.woken.is_set()])

    async def _fail_if_moved(self, waiters: list[_Waiter]) -> None:
        try:
            await self._store.check_not_moved()
        except Rejected as error:
            for waiter in waiters:
                waiter.error = error
                waiter.woken.set()
