"""Wakes the long polls of a client. One statement reads the ends of all partitions for all of them.

LISTEN would need a session, which a pooler does not give, and NOTIFY would serialize the commits. So the
loop polls, and slows down while nothing is appended. This process's own appends wake it at once.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from allsource.database.queues import BatchedRead, Tasks
from allsource.database.store import Store
from allsource.storage.model.backoff import BUSY_POLL_S, poll_interval_s
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.partition import DELETIONS
from allsource.storage.model.reads.subscriptions import EventSource

_INSPECTED_MAX = 256
"""After more new events than this, all long polls of the partition are woken."""

_ENDS = "SELECT last_position FROM partitions ORDER BY partition_id"
_NEW_EVENTS = """
    SELECT stream_id, tag FROM events WHERE partition_id = $1 AND position BETWEEN $2 AND $3
    ORDER BY position
"""


class _Waiter(NamedTuple):
    source: EventSource
    history: int
    woken: asyncio.Event


class LongPolls:
    """The waiting reads of one client. The loop runs only while there are any."""

    def __init__(self, store: Store, tasks: Tasks) -> None:
        self._store, self._tasks = store, tasks
        self._ends = [0] * store.partition_count
        self._reads = BatchedRead(tasks, self._read_ends)
        self._waiters: dict[_Waiter, int] = {}
        """Each with the position of its partition up to which its source has nothing new."""
        self._loop: asyncio.Task[None] | None = None
        self._changed_at = 0.0

    def known_end(self, partition: int) -> int:
        """Where the partition ended when it was last polled."""
        return self._ends[partition]

    async def end(self, partition: int) -> int:
        """Where the partition ends now."""
        return await self._reads.get(partition)

    async def wait(self, source: EventSource, position: int, until: float) -> bool:
        """Return True when a read that saw the partition up to `position` may have another outcome, or
        False at the time `until`."""
        waiter = _Waiter(source, self._store.history, asyncio.Event())
        self._waiters[waiter] = position
        if self._loop is None or self._loop.done():
            self._changed_at = self._changed_at or asyncio.get_running_loop().time()
            self._loop = self._tasks.start(self._repeat())
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(until):
                    await waiter.woken.wait()
            return waiter.woken.is_set()
        finally:
            del self._waiters[waiter]

    async def _read_ends(self, partitions: list[int]) -> list[int]:
        ends = [end for (end,) in await self._store.fetch(_ENDS)]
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
                _wake(self._waiters)
            await asyncio.sleep(BUSY_POLL_S)
            idle_s = asyncio.get_running_loop().time() - self._changed_at
            with suppress(TimeoutError):
                async with asyncio.timeout(poll_interval_s(idle_s) - BUSY_POLL_S):
                    await has_appended.wait()

    async def _poll(self) -> None:
        waiters = dict(self._waiters)  # a later one may have seen more than the statement does
        await self.end(0)
        ends, history = self._ends, self._store.history
        uncertain: dict[int, list[_Waiter]] = defaultdict(list)
        for waiter, position in waiters.items():
            kind, partition, _ = waiter.source
            new = ends[partition] - position
            if waiter.history != history or not 0 <= new <= (0 if kind == "partition" else _INSPECTED_MAX):
                waiter.woken.set()
            elif new:
                uncertain[partition].append(waiter)
        for partition, some in uncertain.items():
            await self._inspect(some, partition, min(map(waiters.__getitem__, some)) + 1, ends[partition])

    async def _inspect(self, waiters: list[_Waiter], partition: int, first: int, last: int) -> None:
        """Wake those readers of streams and tags whom the events at these positions concern."""
        rows = await self._store.fetch(_NEW_EVENTS, partition, first, last)
        has_deletions = len(rows) <= last - first or any(stream.startswith(DELETIONS) for stream, _ in rows)
        names = {name for row in rows for name in row}
        _wake(waiter for waiter in waiters if has_deletions or waiter.source.name in names)
        self._waiters.update({waiter: last for waiter in waiters if waiter in self._waiters})


def _wake(waiters: Iterable[_Waiter]) -> None:
    for waiter in waiters:
        waiter.woken.set()
