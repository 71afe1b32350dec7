"""The reads that wait for the disk (`storage.pacing`).

Such a read leaves its caller's queue, so the reads behind it go on. It holds the records that it has
fetched, so only a few are in progress at once. The others hold nothing, and start round-robin by user.
One connection gets only some of the places, so its backlog does not delay the others.
"""

from collections import deque
from collections.abc import Callable
from functools import partial

from allsource.cluster.budgets.time_slices import FairQueue, Scheduler
from allsource.node.requests.context import ReadContext, RequestSource

ACTIVE_MAX = 16
"""Each holds the entries of one step (`runs.WORK_BYTES_MAX`), and what was read ahead."""
CONNECTION_MAX = 4
"""How many reads of one connection compete for places. They can keep all fetching threads busy."""

CallSoon = Callable[[Callable[[], None]], object]


class ColdReads:
    """Repeats interrupted reads. `attempt` serves a read up to a log index, and returns whether it needs
    another turn. `call_soon` must be thread-safe."""

    def __init__(
        self, attempt: Callable[[ReadContext, int], bool], scheduler: Scheduler, call_soon: CallSoon
    ) -> None:
        self.count = 0
        self._attempt = attempt
        self._scheduler = scheduler
        self._call_soon = call_soon
        self._active: dict[_ColdRead, None] = {}
        self._waiting: FairQueue[_ColdRead] = FairQueue()
        self._by_source: dict[RequestSource, deque[_ColdRead]] = {}
        """Only the first `CONNECTION_MAX` of each are active or waiting."""

    def add(self, context: ReadContext, bound: int) -> None:
        """Take over a read that was interrupted."""
        self.count += 1
        read, competes = _ColdRead(context, bound, self._serve), True
        if context.source is not None:
            reads = self._by_source.setdefault(context.source, deque())
            reads.append(read)
            competes = len(reads) <= CONNECTION_MAX
        if len(self._active) >= ACTIVE_MAX or not competes:
            context.restart_read()
        if competes:
            self._waiting.add(read, context.user)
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
            if (source := read.context.source) is not None:
                reads = self._by_source[source]
                reads.remove(read)
                if len(reads) >= CONNECTION_MAX:
                    following = reads[CONNECTION_MAX - 1]
                    self._waiting.add(following, following.context.user)
                elif not reads:
                    del self._by_source[source]
            self._start_waiting()


class _ColdRead:
    """A read as a `time_slices.Worker`, which is added again for each attempt."""

    def __init__(self, context: ReadContext, bound: int, serve: Callable[[_ColdRead], None]) -> None:
        self.context = context
        self.bound = bound
        self._serve = serve

    def step(self) -> bool:
        self._serve(self)
        return False
