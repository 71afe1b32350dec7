"""Limits the work that a listener does in one iteration of the event loop.

The same loop runs heartbeats and consensus. When much arrives at once (a thousand requests, or a hundred
large bodies that complete together), a listener uses its budget and defers the rest to later iterations, in
order.

This work runs later or inside a library, so no clock can measure it. The budget is a `TimeSlices` whose
clock stands still, and which is charged each estimated cost.
"""

import asyncio
from collections.abc import Callable

from allsource.cluster.budgets.time_slices import TimeSlices


class AcceptBudget:
    """A budget of `most` units of work per loop iteration."""

    def __init__(self, most: int, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._scheduler = TimeSlices(loop.call_soon, int, most)

    def take(self, cost: int) -> bool:
        """Spend `cost` now, if budget is left and nothing is queued. The last call may overdraw the
        budget."""
        if has_time := self._scheduler.has_time():
            self._scheduler.charge(cost)
        return has_time

    def call(self, cost: int, run: Callable[[], object]) -> None:
        """Call `run` now, or queue it for a later iteration. If `run` returns False, it had
        nothing left to do and costs nothing."""
        self._scheduler.add(_CostedCall(self._scheduler, cost, run))

    def turn(self, cost: int) -> asyncio.Future[None]:
        """A future that completes when work of this cost may start. Completing or cancelling it earlier
        gives up the slot."""
        mine: asyncio.Future[None] = self._loop.create_future()

        def begin() -> bool:
            if mine.done():
                return False
            mine.set_result(None)
            return True

        self.call(cost, begin)
        return mine


class _CostedCall:
    """One call and its cost (`time_slices.Worker`)."""

    def __init__(self, scheduler: TimeSlices, cost: int, run: Callable[[], object]) -> None:
        self._scheduler, self._cost, self._run = scheduler, cost, run

    def step(self) -> bool:
        if self._run() is not False:
            self._scheduler.charge(self._cost)
        return False
