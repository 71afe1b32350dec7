"""When a repository scavenges: on request, and in the background while it has policies or deletions.

A backend supplies one function that applies the policies and removes what is deleted. `Scavenger` runs it
one call at a time, and throttles the background runs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextvars import Context
from time import monotonic
from typing import NamedTuple

from allsource.storage.concurrency.background import keep_running
from allsource.storage.model.answers import ScavengeResult as ScavengeResult
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import AllsourceError, InvalidRequest
from allsource.storage.model.retention import Policies

DEDUPLICATION_WINDOW_S = 86_400.0
"""For how long after a deletion a retried append of the deleted events is recognized, by default."""
WINDOW_MAX_S = 100 * 365 * 86_400
INTERVAL_S = 10.0
"""The pause between two background runs."""
TIME_SHARE = 0.1
"""The share of the time in which a background run works."""
_WORK_S = 0.002
"""How long a run works before it lets other tasks run."""
_PAUSE_MAX_S = 1.0

_log = logging.getLogger("allsource")


class Run(NamedTuple):
    """The arguments of a backend's scavenging function."""

    policies: Policies
    now_us: int
    forget_until_us: int
    """Events that were deleted at this time or earlier lose their ids."""
    is_thorough: bool
    """Whether to apply the limits exactly and purge the files. A background run leaves small excesses."""
    pause: Callable[[], Awaitable[None]]
    """The backend awaits it after each short step."""


class Scavenger:
    """Schedules the scavenging of one repository."""

    def __init__(
        self,
        scavenge: Callable[[Run], Awaitable[ScavengeResult]],
        policies: Callable[[], Awaitable[Policies]],
        clock_us: Callable[[], int],
        window_s: float,
    ) -> None:
        """Raises `InvalidRequest` for an invalid deduplication window."""
        if type(window_s) not in (int, float) or not 0 <= window_s <= WINDOW_MAX_S:
            raise InvalidRequest(
                f"deduplication_window_s must be a number of seconds from 0 to {WINDOW_MAX_S},"
                f" not {describe_value(window_s)}"
            )
        self._scavenge = scavenge
        self._policies = policies
        self._clock_us = clock_us
        self._window_us = int(window_s * 1_000_000)
        self._is_open = False
        self._task: asyncio.Task[None] | None = None
        self._lock = asyncio.Lock()
        self._callers = 0
        """How many callers wait for a run. A background run is not throttled while any do."""
        self._working_since = 0.0

    def window_start_us(self) -> int:
        """The time at which the deduplication window begins now."""
        return self._clock_us() - self._window_us

    def open(self, *, is_needed: bool) -> None:
        """Allow background runs, and start them if the store has policies or deletions."""
        self._is_open, self._lock = True, asyncio.Lock()
        if is_needed:
            self.start()

    def start(self) -> None:
        """Start the background runs, unless they are started or not allowed."""
        if self._is_open and self._task is None:
            work = keep_running(self._repeat, "scavenging")
            self._task = asyncio.create_task(work, context=Context())  # not the caller's trace or batch

    async def close(self) -> None:
        """Stop the background runs. The next one resumes from the stored progress."""
        task, self._task, self._is_open = self._task, None, False
        if task is not None and task.get_loop() is asyncio.get_running_loop():  # not so after a fork
            task.cancel()
            await asyncio.wait([task])

    async def run(self) -> ScavengeResult:
        """Make a thorough run, after the current one."""
        self._callers += 1
        try:
            return await self._run(is_thorough=True)
        finally:
            self._callers -= 1

    async def _run(self, *, is_thorough: bool) -> ScavengeResult:
        async with self._lock:
            policies, now_us = await self._policies(), self._clock_us()
            self._working_since = monotonic()
            return await self._scavenge(
                Run(policies, now_us, now_us - self._window_us, is_thorough, self._pause)
            )

    async def _repeat(self) -> None:
        while True:
            await asyncio.sleep(INTERVAL_S)
            try:
                await self._run(is_thorough=False)
            except AllsourceError as error:
                _log.warning("scavenging failed, and is repeated in %g s: %s", INTERVAL_S, error)

    async def _pause(self) -> None:
        worked_s = monotonic() - self._working_since
        if worked_s >= _WORK_S:
            await asyncio.sleep(0 if self._callers else min(worked_s * (1 / TIME_SHARE - 1), _PAUSE_MAX_S))
            self._working_since = monotonic()
