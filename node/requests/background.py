"""Bounds how long background work makes the event loop wait for the disk.

The work reads in attempts, which the storage interrupts by the clock (`storage.pacing`). The tasks also
take turns, because one attempt of each could add up to a suspicion timeout. Only the time in which the loop
was blocked counts, so nothing waits on a fast disk.

The reads stay on the loop. Most are seeks and scans, which hold the GIL in any thread.
"""

import asyncio
from collections.abc import Callable, Generator
from time import monotonic

from allsource.storage.interface import Storage
from allsource.storage.model.cleanup.pace import Pace
from allsource.storage.pacing import BACKGROUND_GRACE_S, Interrupted, Paced, pacer_of

TURN_S = 0.005
"""No more work begins in a loop iteration that has waited this long."""
REST_S_MAX = 0.05
"""After such an iteration, the work rests for half as long, up to this limit."""
_STEP_S = 0.001


class Background(Pace):
    """The pace of the tasks that share it."""

    def __init__(self, storage: Storage) -> None:
        self._pacer = pacer_of(storage)
        self._has_disk = isinstance(storage, Paced)
        self._step_ends = 0.0
        self._waited_before_s: float | None = None
        """The pacer's `waited_s` at the first turn of this loop iteration."""
        self._queue = asyncio.Lock()
        self._rested = asyncio.Event()

    def read[*Arguments, T](
        self, attempt: Callable[[*Arguments], T], *arguments: *Arguments
    ) -> Generator[None, None, T]:
        if monotonic() >= self._step_ends:
            yield
            self._step_ends = monotonic() + _STEP_S
        pacer, progress = self._pacer, None
        while True:
            pacer.begin(progress, False, BACKGROUND_GRACE_S)
            try:
                return attempt(*arguments)
            except Interrupted as interrupted:
                progress = interrupted.progress
            finally:
                pacer.end()
            yield

    async def run[*Arguments, T](self, attempt: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """Like `read`, for a coroutine. Nothing else runs between the last attempt and the return."""
        steps = self.read(attempt, *arguments)
        while True:
            await self.turn()
            try:
                next(steps)
            except StopIteration as done:
                result: T = done.value
                return result

    async def turn(self) -> None:
        """Wait until this task may read for a few milliseconds."""
        async with self._queue:
            while not self.may_read():
                await self._rested.wait()

    def may_read(self) -> bool:
        """Take a turn if that needs no wait."""
        if self._waited_before_s is not None:
            return self._pacer.waited_s() - self._waited_before_s < TURN_S
        if self._has_disk:
            self._waited_before_s = self._pacer.waited_s()
            self._rested.clear()
            # This also keeps the loop from sleeping, which would count as waiting.
            asyncio.get_running_loop().call_soon(self._end_iteration, self._waited_before_s)
        return True

    def _end_iteration(self, before_s: float) -> None:
        if (waited_s := self._pacer.waited_s() - before_s) < TURN_S:
            self._resume()
        else:
            asyncio.get_running_loop().call_later(min(waited_s / 2, REST_S_MAX), self._resume)

    def _resume(self) -> None:
        self._waited_before_s = None
        self._rested.set()
