"""Spreads the work on a large or costly append over several loop iterations.

Such an append stays first in the queue, and later ones wait, while it passes these stages:

1. Validation, which ends with `AppendContext.checked`. An append that exceeds a limit goes to stage 3.
2. A `Preparation` of its decision, if it has many streams, changes timers, or has proved costly.
3. It is ready, and the next run takes it like any other.

A small append proves costly when its decision raises `LimitReached`. The run then puts it back.
"""

from collections.abc import Generator

from allsource.config.schema import Limits
from allsource.node.requests.context import AppendContext, ReplicaState
from allsource.node.requests.queue import LockFreeEventQueue
from allsource.node.requests.write.pending import PendingAppends
from allsource.node.requests.write.preparation import Preparation
from allsource.node.requests.write.run_clock import RUN_US, RunClock
from allsource.node.requests.write.validator import Validator
from allsource.storage.model.appends.append import (
    size_of,
)
from allsource.storage.model.chunks import CheckedEvents
from allsource.storage.model.errors import (
    TooLarge,
)

CHECKED_APART_BYTES = 16 << 10
"""While several users are active, an append of this size is validated ahead of time, over several loop
iterations. Validation is half of its cost."""
HUGE_BYTES = 256 << 10
"""An append of this size, unpacked or in memory, is validated ahead of time even for a single user."""
_TIMER_BYTES = 2_048
"""The change of a timer counts as an event of this size."""
_PARTS_AT_ONCE = 256
"""A huge append with more parts is decided in another loop iteration than it is written."""


class LargeAppends:
    """The stage of the queue's first append. `shared` means that several users are active."""

    def __init__(
        self,
        queue: LockFreeEventQueue[AppendContext],
        replica: ReplicaState,
        validator: Validator,
        clock: RunClock,
        limits: Limits,
    ) -> None:
        self._queue = queue
        self._replica = replica
        self._validator = validator
        self._clock = clock
        self._limits = limits
        self._until_huge = 0
        """After this many more appends are drained, the queue has none of `HUGE_BYTES`."""
        self._checking: tuple[AppendContext, Generator[None, None, list[CheckedEvents]]] | None = None
        """The append that is being validated, and the remaining steps."""
        self._oversized: AppendContext | None = None
        """The first append, if its validation in steps found that it exceeds a limit."""
        self.costly: AppendContext | None = None
        """The first append, if it is known to need a `Preparation`."""
        self._preparation: Preparation | None = None
        """The decision on the `costly` append."""

    # -- what the batcher reports

    def queued_huge(self) -> None:
        """The newest append in the queue has `HUGE_BYTES`."""
        self._until_huge = len(self._queue)

    def drop_validation(self) -> None:
        """No step is due. Free the memory of a validation that has ended or was interrupted."""
        self._checking = None

    def run_ended(self, drained: int, costly: AppendContext | None) -> None:
        """A run took `drained` appends from the queue, and put the `costly` one back."""
        self._preparation = None if costly is None else self.preparation_of(costly)
        self.costly, self._oversized = costly, None
        if self._until_huge:
            self._until_huge = max(0, self._until_huge - drained)

    # -- queries

    def are_possible(self, shared: bool) -> bool:
        """Whether any queued append can need steps. If not, a run need not ask for `first_unready`."""
        return shared or self._until_huge > 0 or self.costly is not None

    def first_unready(self, shared: bool) -> AppendContext | None:
        """The first append in the queue, if it is large or costly, for a partition led here, and not yet
        validated and prepared."""
        context = self._queue.peek()
        if context is None or context.reply is None or context is self._oversized:
            return None
        large_bytes = CHECKED_APART_BYTES if shared else HUGE_BYTES
        if context is not self.costly and not costs_at_least(context, large_bytes):
            return None
        if not self._replica.is_leader(context.partition):
            return None
        if context.checked is None:
            return context
        request = context.request
        is_wide = len(request.parts) > _PARTS_AT_ONCE
        if not (is_wide or request.timers or request.cancelled_timers or context is self.costly):
            return None
        preparation = self.preparation_of(context)
        return context if preparation is None or not preparation.is_done else None

    def preparation_of(self, context: AppendContext) -> Preparation | None:
        """The work done so far on this append, unless the log has changed since it began."""
        preparation = self._preparation
        return preparation if preparation is not None and preparation.holds_for(context) else None

    # -- steps

    def advance(self, context: AppendContext, pending: PendingAppends, budget_us: int) -> None:
        """Work on the `first_unready` append for one time slice."""
        if context.checked is None:
            self._check_some(context, budget_us)
        else:
            self._prepare_some(context, pending)

    def _check_some(self, context: AppendContext, budget_us: int) -> None:
        """Validate a large append for one time slice."""
        if self._checking is None or self._checking[0] is not context:
            self._checking = context, self._validator.check_in_steps(context)
        steps, end = self._checking[1], self._clock.now_us() + budget_us
        try:
            while self._clock.now_us() < end:
                next(steps)
        except StopIteration as checked:
            context.checked = checked.value
        except TooLarge:
            self._checking, self._oversized = None, context
        except Exception as error:
            self._validator.reject(context, error)

    def _prepare_some(self, context: AppendContext, pending: PendingAppends) -> None:
        """Work on the decision of a validated append for one time slice. Later appends wait for it, so a
        shorter slice would not help other users."""
        preparation = self.preparation_of(context)
        if preparation is None:
            request = context.request
            self._clock.timestamp_us = self._clock.wall_us()
            now_us = self._clock.start_of_delays(self._replica, pending, request)
            room = self._limits.append_bytes_max
            preparation = self._preparation = Preparation(context, self._replica, pending, now_us, room)
            self.costly = context
        end = self._clock.now_us() + RUN_US
        while preparation.advance() and self._clock.now_us() < end:
            pass


def costs_at_least(context: AppendContext, limit: int) -> bool:
    """Whether an append's memory, or its unpacked events and the cost of its timers, reach this size."""
    if context.size >= limit:
        return True
    request = context.request
    size = _TIMER_BYTES * (len(request.timers) + len(request.cancelled_timers))
    for part in request.parts:
        size += size_of(part.chunks)
    return size >= limit
