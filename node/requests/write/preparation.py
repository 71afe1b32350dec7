"""Decides an append that changes many timers over several loop iterations, while it is first in the queue.

The batcher decides no other append meanwhile. So appends keep their order, only one draft is in memory, and
only consensus can change the partition's log. If it does, the batcher discards the work. Nothing has an
effect until the batcher takes the append from the queue, and dates its timers.
"""

from __future__ import annotations

from allsource.cluster.protocol.requests import AppendRequest
from allsource.node.requests.context import ReplicaState, RequestContext
from allsource.node.requests.write.pending import PendingAppends
from allsource.storage.model.decision import decide
from allsource.storage.model.errors import Corrupt, Unavailable
from allsource.storage.model.timed_append import Decision, Draft, dated, drafting
from allsource.storage.model.timer_scan import Pausing, TimerScan


class Preparation:
    """The decision on one validated append. It may be used only while it `holds_for` that append."""

    def __init__(
        self,
        context: RequestContext,
        replica: ReplicaState,
        backlog: PendingAppends,
        now_us: int,
        bytes_max: int,
    ) -> None:
        """`now_us` and `bytes_max` are those of `timed_append.with_timers`."""
        self._context, self._replica, self._backlog = context, replica, backlog
        self.scan, context.timer_scan = context.timer_scan or TimerScan(), None
        self._last_entry = self._log_end()
        self._work = _drafting(context, backlog, now_us, bytes_max, self.scan)
        self._outcome: Decision | Draft | Corrupt | Unavailable | None = None

    def _log_end(self) -> tuple[int, int | None]:
        """The index and term of the last entry, which identify the whole log."""
        index = self._replica.next_index(self._context.partition) - 1
        return index, self._replica.entry_term(self._context.partition, index)

    def holds_for(self, context: RequestContext) -> bool:
        """Whether it concerns this append, and all that it has read is still current. This node must lead
        the append's partition."""
        return (
            context is self._context and not self._backlog.is_open and self._log_end() == self._last_entry
        )

    @property
    def is_done(self) -> bool:
        """Whether only `decision` is left to do."""
        return self._outcome is not None

    def advance(self) -> bool:
        """Work on about one stream. Returns True if more work is left."""
        if self._outcome is None:
            try:
                next(self._work)
            except StopIteration as done:
                self._outcome = done.value
            except (Corrupt, Unavailable) as failure:
                self._outcome = failure
        return self._outcome is None

    def decision(self, now_us: int) -> Decision:
        """The decision, with delays that count from `now_us`. Raises `Corrupt` or `Unavailable` if a lookup
        has failed."""
        while self._outcome is None:
            self.advance()
        if isinstance(self._outcome, Corrupt | Unavailable):
            raise self._outcome
        return dated(self._outcome, now_us)


def _drafting(
    context: RequestContext, backlog: PendingAppends, now_us: int, bytes_max: int, scan: TimerScan
) -> Pausing[Decision | Draft]:
    request = context.request
    assert isinstance(request, AppendRequest)
    assert context.checked is not None
    decision = decide(request, context.checked, backlog.view, True, context.checked_to)
    yield
    return (yield from drafting(request, decision, backlog.view, now_us, bytes_max, scan))
