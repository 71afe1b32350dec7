"""Spreads the retries of many requests over several loop iterations.

The end of an election, a broken link or a leadership transfer can release tens of thousands of requests at
once. Routing, encoding or rejecting each takes microseconds. So they restart in order, as many per
iteration as the time budget allows (`cluster.budgets.time_slices`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from allsource.cluster.budgets.time_slices import Scheduler
from allsource.node.requests.context import RequestContext

_AT_ONCE = 32


class RetryQueue:
    """A FIFO queue of requests to retry. `start` starts one request's next attempt."""

    def __init__(self, scheduler: Scheduler, start: Callable[[RequestContext], None]) -> None:
        self._scheduler = scheduler
        self._start = start
        self._contexts: deque[RequestContext] = deque()

    def add(self, contexts: Iterable[RequestContext]) -> None:
        """Queue these requests. They start at once if the current time slice allows."""
        self._contexts.extend(contexts)
        if self._contexts:
            self._scheduler.add(self)

    def step(self) -> bool:
        """Start a few attempts (`time_slices.Worker`)."""
        contexts = self._contexts
        for _ in range(min(len(contexts), _AT_ONCE)):
            context = contexts.popleft()
            if context.reply is not None:
                self._start(context)
        return bool(contexts)
