"""The background task that runs the rounds of `upkeep.firing` while a repository is open."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from time import monotonic, monotonic_ns

from allsource.config.schema import Limits
from allsource.storage.concurrency.background_task import BackgroundTask
from allsource.storage.engine import Engine
from allsource.storage.model.deletion.retention import SUSPENSION_IN_PYTHON
from allsource.storage.model.errors import AllsourceError
from allsource.storage.reading.timers import NEVER, QueuePage
from allsource.storage.upkeep.firing import TimerFiring

POLL_S = 1.0
"""The longest pause, after which a step of the clock or another process's timer is noticed."""
AFTER_FAILURE_S = 5.0
REMIND_EVERY_S = 60.0
"""How often the log says that suspended timers are due."""

_log = logging.getLogger("allsource")


class FiringTask(BackgroundTask):
    """Fires the timers of one repository."""

    def __init__(
        self,
        engine: Engine,
        due: Callable[[int], AsyncGenerator[QueuePage]],
        now_us: Callable[[], Awaitable[int]],
        is_suspended: Callable[[], Awaitable[bool]],
    ) -> None:
        """`due` yields the streams that are due at a time. `now_us` returns the current time."""
        super().__init__("firing timers")
        self._engine, self._due, self._now_us, self._is_suspended = engine, due, now_us, is_suspended
        self._remind_at = 0.0
        self._enter_loop()

    def wake(self) -> None:
        """Look for timers that are due, because some were set."""
        self.start()
        self._changed.set()

    async def round(self) -> float:
        """Fire what is due. Returns the seconds until more is."""
        now_us, began_s = await self._now_us(), monotonic()
        next_us = await self._firing.round(self._due(now_us), now_us, self._is_suspended)
        if next_us is None and monotonic() >= self._remind_at:
            self._remind_at = monotonic() + REMIND_EVERY_S
            _log.error("timers are due and do not fire: %s", SUSPENSION_IN_PYTHON)
        return ((NEVER if next_us is None else next_us) - now_us) / 1e6 - (monotonic() - began_s)

    def _enter_loop(self) -> None:
        self._changed, pause_us = asyncio.Event(), int(AFTER_FAILURE_S * 1e6)
        self._firing = TimerFiring(
            self._engine, Limits(), lambda: monotonic_ns() // 1000, pause_us, _report
        )

    async def _repeat(self) -> None:
        firing = self._firing
        try:
            while True:
                self._changed.clear()
                try:
                    pause_s = await self.round()
                except AllsourceError as error:
                    _log.warning("timers are postponed for %g s: %s", AFTER_FAILURE_S, error)
                    await asyncio.sleep(AFTER_FAILURE_S)
                    continue
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(POLL_S, max(0, pause_s))):
                        await self._changed.wait()
        finally:
            await asyncio.gather(*firing.abandon(), return_exceptions=True)


def _report(partition: int, error: Exception) -> None:
    _log.warning(
        "timers of partition %d are postponed for %g s: %s",
        *(partition, AFTER_FAILURE_S, error),
        exc_info=None if isinstance(error, AllsourceError) else error,
    )
