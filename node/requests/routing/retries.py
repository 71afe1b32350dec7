"""Requests that are to be tried anew: all of them soon, but not all in one turn of the loop.

An election that ends, a link that breaks and a leadership that moves may each set free every request
that waited for it. To route, encode or refuse one takes microseconds, and there may be tens of
thousands; so they are begun in order, as many in each turn as its budget allows (`cluster.budgets.time_slices`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from allsource.cluster.budgets.time_slices import Scheduler
from allsource.node.requests.context import RequestContext

_AT_ONCE = 32


class RetryQueue:
    """See the module's page. `start` begins an attempt of one ticket."""

    def __init__(self, turns: Scheduler, start: Callable[[RequestContext], None]) -> None:
        self._turns = turns
        self._start = start
        self._contexts: deque[RequestContext] = deque()

    def add(self, contexts: Iterable[RequestContext]) -> None:
        """Have attempts of these begin when it is their turn; at once, if there is time."""
        self._contexts.extend(contexts)
        if self._contexts:
            self._turns.add(self)

    def step(self) -> bool:
        """Begin a few (`turns.Worker`)."""
        contexts = self._contexts
        for _ in range(min(len(contexts), _AT_ONCE)):
            context = contexts.popleft()
            if context.reply is not None:
                self._start(context)
        return bool(contexts)
