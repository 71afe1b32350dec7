"""The background task that fires the timers of a repository while it is open.

A backend supplies the streams that are due. Their firings are ordinary appends (`timed_append`), so
a timer fires once even if several processes on one database try. A firing that waits or fails holds back
only the timers of its partition.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from contextvars import Context
from time import monotonic

from allsource.config.schema import Limits
from allsource.storage.concurrency.event_loop import keep_running
from allsource.storage.concurrency.tasks import has_ended_elsewhere
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.deletion.retention import SUSPENSION_IN_PYTHON
from allsource.storage.model.errors import AllsourceError, EventIdConflict, NotFound
from allsource.storage.model.partition import partition_of
from allsource.storage.model.timer_rules.timed_append import DueStream
from allsource.storage.reading.timers import NEVER, QueuePage

POLL_S = 1.0
"""The longest pause, after which a step of the clock or another process's timer is noticed."""
AFTER_FAILURE_S = 5.0
LATE_S = 1.0
"""If no firing ends for this long, a round goes on without the unfinished ones."""
REMIND_EVERY_S = 60.0
"""How often the log says that suspended timers are due."""
_LIMITS = Limits()

_log = logging.getLogger("allsource")


class TimerFiring:
    """Fires the timers of one repository."""

    def __init__(
        self,
        due: Callable[[int], AsyncGenerator[QueuePage]],
        append: Callable[[AppendRequest], Awaitable[object]],
        now_us: Callable[[], Awaitable[int]],
        is_suspended: Callable[[], Awaitable[bool]],
    ) -> None:
        """`due` yields the streams that are due at a time. `now_us` returns the current time."""
        self._is_suspended = is_suspended
        self._remind_at = 0.0
        self._due = due
        self._append = append
        self._now_us = now_us
        self._is_open = False
        self._task: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._unfinished: dict[asyncio.Task[object], int] = {}
        """The firings whose outcome no round has seen, with their partitions."""
        self._postponed: dict[int, float] = {}
        """By partition, until when a failure has postponed its timers."""

    def open(self, *, is_needed: bool) -> None:
        """Allow the task, and start it if the store may have timers."""
        self._is_open, self._changed = True, asyncio.Event()
        if is_needed:
            self.wake()

    def wake(self) -> None:
        """Look for timers that are due, because some were set."""
        if self._task is not None and (self._task.done() or has_ended_elsewhere(self._task)):
            self._task, self._changed = None, asyncio.Event()
        self._changed.set()
        if self._is_open and self._task is None:
            work = keep_running(self._repeat, "firing timers")
            self._task = asyncio.create_task(work, context=Context())  # not the caller's trace or batch

    def resume(self) -> None:
        """Continue in the running event loop, if the task has ended with another."""
        if self._task is not None and has_ended_elsewhere(self._task):
            self.wake()

    async def close(self) -> None:
        """Stop firing."""
        task, self._task, self._is_open = self._task, None, False
        if task is not None and task.get_loop() is asyncio.get_running_loop():  # not so after a fork
            task.cancel()
            await asyncio.wait([task])

    async def _repeat(self) -> None:
        unfinished = self._unfinished = {}
        try:
            await self._make_rounds()
        finally:
            for firing in unfinished:
                firing.cancel()
            await asyncio.gather(*unfinished, return_exceptions=True)

    async def _make_rounds(self) -> None:
        while True:
            self._changed.clear()
            try:
                now_us, began_s = await self._now_us(), monotonic()
                next_us = await self._round(now_us)
            except AllsourceError as error:
                _log.warning("timers are postponed for %g s: %s", AFTER_FAILURE_S, error)
                await asyncio.sleep(AFTER_FAILURE_S)
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    min(POLL_S, max(0, (next_us - now_us) / 1e6 - (monotonic() - began_s)))
                ):
                    await self._changed.wait()

    async def _round(self, now_us: int) -> int:
        """Fire what is due. Returns when to look again."""
        next_us, has_fired = NEVER, False
        self._collect_outcomes()
        async with aclosing(self._due(now_us)) as pages:
            async for page in pages:
                # After the read, which may have been the first one from a restored database.
                if page.due and await self._is_suspended():
                    self._remind()
                    return NEVER
                has_fired |= await self._fire(page.due, now_us)
                self._collect_outcomes()
                next_us = min(next_us, now_us if page.due else page.next_us)
                await asyncio.sleep(0)
        if has_fired or not (self._unfinished or self._postponed):
            return next_us
        # The timers that are held back are still due, and must not cause one round after another.
        return max(next_us, now_us + int(min(LATE_S, AFTER_FAILURE_S) * 1e6))

    def _remind(self) -> None:
        if monotonic() >= self._remind_at:
            self._remind_at = monotonic() + REMIND_EVERY_S
            _log.error("timers are due and do not fire: %s", SUSPENSION_IN_PYTHON)

    async def _fire(self, streams: Iterable[DueStream], now_us: int) -> bool:
        """Returns whether it has begun any firing."""
        held_back = {*self._unfinished.values(), *self._postponed}
        firings = {
            asyncio.ensure_future(self._append(stream.firing(now_us, _LIMITS))): partition
            for stream in streams
            if (partition := partition_of(stream.timers.stream)) not in held_back
        }
        self._unfinished.update(firings)
        pending = set(firings)
        while pending:  # as long as any of them makes progress
            done, pending = await asyncio.wait(pending, timeout=LATE_S)
            if not done:
                break
        return bool(firings)

    def _collect_outcomes(self) -> None:
        """Forget the firings that have ended, and postpone the partitions of those that have failed."""
        now, failures = monotonic(), []
        self._postponed = {partition: until for partition, until in self._postponed.items() if now < until}
        for firing in [each for each in self._unfinished if each.done()]:
            partition, error = self._unfinished.pop(firing), firing.exception()
            if error is None or isinstance(error, NotFound | EventIdConflict):
                continue  # the two errors mean that the timers have changed since they were read
            if not isinstance(error, AllsourceError):
                raise error
            self._postponed[partition] = now + AFTER_FAILURE_S
            failures.append(error)
        if failures:
            _log.warning("some timers are postponed for %g s: %s", AFTER_FAILURE_S, failures[0])
