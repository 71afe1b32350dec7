"""Limits the work that a listener does in one iteration of the event loop.

The same loop runs heartbeats and consensus. When much arrives at once (a thousand requests, or a hundred
large bodies that complete together), a listener uses its budget and defers the rest to later iterations, in
order.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable


class AcceptBudget:
    """A budget of `most` units of work per loop iteration."""

    def __init__(self, most: int, loop: asyncio.AbstractEventLoop) -> None:
        self._most = most
        self._left = most
        self._loop = loop
        self._waiting: deque[tuple[int, Callable[[], object]]] = deque()
        self._is_scheduled = False

    def take(self, cost: int) -> bool:
        """Spend `cost` now, if budget is left and nothing is queued. The last call may overdraw the
        budget."""
        if self._waiting or self._left <= 0:
            return False
        self._left -= cost
        self._schedule()
        return True

    def call(self, cost: int, run: Callable[[], object]) -> None:
        """Call `run` now, or queue it for a later iteration. If a queued `run` returns False, it had
        nothing left to do and its cost is refunded."""
        if self.take(cost):
            run()
        else:
            self._waiting.append((cost, run))
            self._schedule()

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

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._next_iteration)

    def _next_iteration(self) -> None:
        self._is_scheduled = False
        self._left = self._most
        while self._waiting and self._left > 0:
            cost, run = self._waiting.popleft()
            self._left -= cost
            if run() is False:
                self._left += cost
        if self._left < self._most:
            self._schedule()
