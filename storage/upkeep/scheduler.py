"""When an engine without a node scavenges: on request, and in the background while it has policies or
deletions. `ScavengeScheduler` makes one run at a time, and throttles the background runs.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from time import monotonic
from typing import NamedTuple

from allsource.storage.concurrency.background_task import BackgroundTask
from allsource.storage.model.answers import ScavengeResult
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.deletion.retention import Policies
from allsource.storage.model.errors import AllsourceError, InvalidRequest
from allsource.storage.model.recovery.restores import WAITING, WaitingPolicies

DEDUPLICATION_WINDOW_S = 86_400.0
"""For how long after a deletion a retried append of the deleted events is recognized, by default."""
WINDOW_MAX_S = 100 * 365 * 86_400
INTERVAL_S = 10.0
"""The pause between two background runs."""
_EARLY_SHARE = 0.01
"""The part of that pause which precedes an early run."""
TIME_SHARE = 0.1
"""The share of the time in which a background run works."""
_WORK_S = 0.002
"""How long a run works before it lets other tasks run."""
_PAUSE_MAX_S = 1.0

_log = logging.getLogger("allsource")


class Run(NamedTuple):
    """The arguments of `Scavenging.run`."""

    policies: Policies
    now_us: int
    forget_until_us: int
    """Events that were deleted at this time or earlier lose their ids."""
    is_thorough: bool
    """Whether to apply the limits exactly and purge the files. A background run leaves small excesses."""
    pause: Callable[[], Awaitable[None]]
    """The engine awaits it after each short step."""


class ScavengeScheduler(BackgroundTask):
    """Schedules the scavenging of one repository."""

    def __init__(
        self,
        scavenge: Callable[[Run], Awaitable[ScavengeResult]],
        policies: Callable[[], Awaitable[Policies]],
        is_waiting: Callable[[], Awaitable[bool]],
        clock_us: Callable[[], int],
        window_s: float,
    ) -> None:
        """Background runs apply no policy while retention `is_waiting`. Raises `InvalidRequest` for an
        invalid deduplication window."""
        if type(window_s) not in (int, float) or not 0 <= window_s <= WINDOW_MAX_S:
            raise InvalidRequest(
                f"deduplication_window_s must be a number of seconds from 0 to {WINDOW_MAX_S},"
                f" not {describe_value(window_s)}"
            )
        super().__init__("scavenging")
        self._scavenge = scavenge
        self._policies = policies
        self._is_waiting, self._was_waiting, self._waiting = is_waiting, False, WaitingPolicies()
        self._clock_us = clock_us
        self._window_us = int(window_s * 1_000_000)
        self.turn: Callable[[bool], AbstractAsyncContextManager[bool]] = lambda _: nullcontext(True)
        """Encloses each background run, and yields whether to make it. Processes that share the store take
        turns with it. The argument is `is_early`."""
        self.is_early = False
        """Whether the next run starts almost at once, because the process may not last an interval."""
        self._lock = asyncio.Lock()
        self._callers = 0
        """How many callers wait for a run. A background run is not throttled while any do."""
        self._working_since = 0.0
        self._due_s = 0.0
        """When the next background run starts, even in another event loop; 0 if none is planned."""

    def window_start_us(self) -> int:
        """The time at which the deduplication window begins now."""
        return self._clock_us() - self._window_us

    def open(self, *, is_needed: bool) -> None:
        """Allow background runs, and start them if the store has policies or deletions."""
        self._due_s = 0.0
        super().open(is_needed=is_needed)

    def _enter_loop(self) -> None:
        self._lock = asyncio.Lock()

    async def run(self) -> ScavengeResult:
        """Make a thorough run, after the current one."""
        self.resume()
        self._callers += 1
        try:
            return await self._run(is_thorough=True)
        finally:
            self._callers -= 1

    async def run_if_due(self) -> None:
        """Make a background run, unless it is another process's turn."""
        async with self.turn(self.is_early) as is_due:
            if is_due:
                await self._run(is_thorough=False)

    async def _run(self, *, is_thorough: bool) -> ScavengeResult:
        async with self._lock:
            policies, now_us = await self._policies(), self._clock_us()
            if policies and not is_thorough and await self._must_wait(policies):
                policies = ()
            self._working_since = monotonic()
            return await self._scavenge(
                Run(policies, now_us, now_us - self._window_us, is_thorough, self._pause)
            )

    async def _must_wait(self, policies: Policies) -> bool:
        waits = self._waiting.still_wait(policies, is_recorded=await self._is_waiting())
        if waits and not self._was_waiting:
            _log.warning("%s", WAITING)
        self._was_waiting = waits
        return waits

    async def _repeat(self) -> None:
        while True:
            self._due_s = self._due_s or monotonic() + INTERVAL_S * (_EARLY_SHARE if self.is_early else 1)
            await asyncio.sleep(self._due_s - monotonic())
            try:
                await self.run_if_due()
            except AllsourceError as error:
                _log.warning("scavenging failed, and is repeated in %g s: %s", INTERVAL_S, error)
            finally:
                self._due_s, self.is_early = 0.0, False

    async def _pause(self) -> None:
        worked_s = monotonic() - self._working_since
        if worked_s >= _WORK_S:
            await asyncio.sleep(0 if self._callers else min(worked_s * (1 / TIME_SHARE - 1), _PAUSE_MAX_S))
            self._working_since = monotonic()
