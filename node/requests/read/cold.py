"""The reads that wait for the disk (`storage.pacing`).

Such a read leaves its caller's queue, so the reads behind it go on. It holds the records that it has
fetched, so only a few are in progress at once. The others hold nothing, and start round-robin by user.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from allsource.cluster.budgets.time_slices import FairQueue, Scheduler
from allsource.node.requests.context import RequestContext

ACTIVE_MAX = 16
"""Each holds the entries of one step (`runs.WORK_BYTES_MAX`), and what was read ahead."""

CallSoon = Callable[[Callable[[], None]], object]


class ColdReads:
    """Repeats interrupted reads. `attempt` serves a read up to a log index, and returns whether it needs
    another turn. `call_soon` must be thread-safe."""

    def __init__(
        self, attempt: Callable[[RequestContext, int], bool], scheduler: Scheduler, call_soon: CallSoon
    ) -> None:
        self.count = 0
        self._attempt = attempt
        self._scheduler = scheduler
        self._call_soon = call_soon
        self._active: dict[_ColdRead, None] = {}
        self._waiting: FairQueue[_ColdRead] = FairQueue()

    def add(self, context: RequestContext, bound: int) -> None:
        """Take over a read that was interrupted."""
        self.count += 1
        if len(self._active) >= ACTIVE_MAX:
            context.restart_read()
        self._waiting.add(_ColdRead(context, bound, self._serve), context.user)
        self._start_waiting()

    def forget_finished(self) -> None:
        """Free the places of the reads whose deadline has passed, even if their fetches never end."""
        for read in [read for read in self._active if read.context.reply is None]:
            self._remove(read)

    def _start_waiting(self) -> None:
        while self._waiting and len(self._active) < ACTIVE_MAX:
            read, _ = self._waiting.take()
            self._active[read] = None
            self._schedule(read)

    def _schedule(self, read: _ColdRead) -> None:
        wake = partial(self._call_soon, partial(self._scheduler.add, read, read.context.user))
        if (progress := read.context.progress) is None:
            wake()
        else:
            progress.when_ready(wake)

    def _serve(self, read: _ColdRead) -> None:
        if self._attempt(read.context, read.bound):
            self._schedule(read)
        else:
            self._remove(read)

    def _remove(self, read: _ColdRead) -> None:
        if read in self._active:
            del self._active[read]
            self.count -= 1
            self._start_waiting()


class _ColdRead:
    """A read as a `time_slices.Worker`, which is added again for each attempt."""

    def __init__(self, context: RequestContext, bound: int, serve: Callable[[_ColdRead], None]) -> None:
        self.context = context
        self.bound = bound
        self._serve = serve

    def step(self) -> bool:
        self._serve(self)
        return False
