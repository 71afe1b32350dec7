"""Keeps the calls that wait for a lock from occupying a pool.

A call whose first attempt times out gives up its connection and its slots, and takes turns with the other
waiting calls on half of the pool. However many rows are locked, other calls go on.

The server logs each timeout as an error, and the call loses its place in the queue. So a write's first
attempt takes a turn if one is free, and then waits `QUEUE_S`, which covers a queue of other writers. All
other first attempts are brief.

The server ends a frozen process's transaction only between two statements. No timeout covers the wait
between Parse and Bind, or for a client to take its rows. So a waiting call ends such sessions between its
attempts.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from time import monotonic
from typing import Any

from allsource.storage.postgres.driver import literal, quoted
from allsource.storage.postgres.failures import driver

BRIEF_S = 0.2
QUEUE_S = 1.5
ATTEMPTS = 5
"""How many long attempts fit into the time for which a frozen process may hold a lock."""
_SPARE_CONNECTIONS = 2
"""Long first attempts must leave one connection for reads, and one for the other writes."""
_PAUSES = 3
"""With only one connection, the pause before an attempt is this many times as long as a brief attempt."""

_END_FROZEN = """
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE datname = current_database() AND state = 'active' AND wait_event IN ('ClientRead', 'ClientWrite')
      AND backend_xid IS NOT NULL AND state_change < clock_timestamp() - interval '{seconds:f} s'
      AND pid IN (
          SELECT pid FROM pg_locks WHERE relation = to_regclass({table}) AND mode <> 'AccessShareLock')
"""

_slots: ContextVar[tuple[Slot, ...]] = ContextVar("slots", default=())


class Slot:
    """A unit of a semaphore that the caller has acquired."""

    def __init__(self, semaphore: asyncio.Semaphore) -> None:
        self._semaphore: asyncio.Semaphore | None = semaphore

    def release(self) -> None:
        """Return the unit. Further calls do nothing."""
        semaphore, self._semaphore = self._semaphore, None
        if semaphore is not None:
            semaphore.release()

    @contextmanager
    def until_lock_wait(self) -> Iterator[None]:
        """Release the unit early if the block, or a task that it starts, has to wait for a lock."""
        token = _slots.set((*_slots.get(), self))
        try:
            yield
        finally:
            _slots.reset(token)


class LockWaits:
    """The calls of one pool that may wait long for a lock."""

    def __init__(self, schema: str, pool_size: int, frozen_s: float, statement_timeout_s: float) -> None:
        self._long_s = min(frozen_s, statement_timeout_s or frozen_s) / ATTEMPTS
        self.brief_s = min(BRIEF_S, self._long_s)
        self._end_frozen = _END_FROZEN.format(
            seconds=frozen_s - self._long_s, table=literal(f"{quoted(schema)}.partitions")
        )
        self._width, self._takes_all = max(1, pool_size // 2), pool_size == 1
        self._turns = asyncio.Semaphore(self._width)
        self._queue_s = min(QUEUE_S, self._long_s)
        self._may_queue = pool_size - self._width >= _SPARE_CONNECTIONS
        self._queued_at: list[float] = []
        """When each first attempt that has a turn began, oldest first."""
        self._callers = 0

    @asynccontextmanager
    async def first_attempt(self) -> AsyncIterator[float]:
        """The lock timeout of a write's first attempt. It never waits for a turn."""
        now = monotonic()
        if not self._may_queue or self._turns.locked():
            # A queued write keeps its slots, so the others must pass through the remaining ones faster.
            is_crowded = self._queued_at and now - self._queued_at[0] > self.brief_s
            yield self.brief_s / 2 if is_crowded else self.brief_s
            return
        async with self._turns:
            self._queued_at.append(now)
            try:
                yield self._queue_s
            finally:
                self._queued_at.remove(now)

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Give up the caller's slots, and wait for its next attempt."""
        for slot in _slots.get():
            slot.release()
        self._callers += 1
        try:
            async with self._turns:
                if self._takes_all:
                    await asyncio.sleep(_PAUSES * self.brief_s)
                yield
        finally:
            self._callers -= 1

    def attempt_s(self, *, has_other_callers: bool) -> float:
        """The lock timeout of an attempt. It is long unless that would delay another call. A long attempt
        keeps its place in the server's queue, and makes an autovacuum yield to a migration."""
        callers = self._callers + len(self._queued_at)
        delays_others = callers > self._width or (self._takes_all and has_other_callers)
        return self.brief_s if delays_others else self._long_s

    async def end_frozen(self, connection: Any) -> None:
        """End the sessions of frozen writers."""
        with suppress(driver().InsufficientPrivilegeError):  # the session is another role's
            await connection.execute(self._end_frozen)
