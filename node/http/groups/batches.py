"""Turns the handler calls of a member into batches that its worker fetches and settles.

A call has the events of one partition, or of several in an ordered group. It waits here until the worker
has settled it, so the member's own rules decide on order, positions, retries and dead letters. A member
makes one call at a time for each partition, and a batch joins the waiting calls to save round trips.

One batch is out at a time, and a fetch repeats it until it is settled. A lost response therefore needs no
timer, and a worker never has two batches with events of one stream.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from allsource.client.consuming.attempts import LastAttempt, ReportedError
from allsource.client.consuming.options import BatchContext, Context, ReplayContext
from allsource.client.consuming.prefetch import size_of
from allsource.client.consuming.retry import RetryAbandoned
from allsource.node.http.errors import BatchLost
from allsource.storage.model.deletion.stored_errors import WHOLE_BATCH
from allsource.storage.model.errors import InvalidRequest, QuotaExceeded
from allsource.storage.model.events import Event

type Outcome = Literal["ack", "retry", "park", "wait"]
"""`wait` is a retry after a quota has rejected the worker's output. It is no attempt."""

JOINED_BYTES_MAX = 1 << 20
"""A batch of this size takes no further call."""
SETTLED_MAX = 64
"""For how many batches a repeated settlement succeeds again."""


class _WorkersLastAttempt(ReportedError, LastAttempt):
    """A failure after which the event is parked, waits or stops the member."""


@dataclass
class _Reports:
    """What the worker has reported about the events of one partition in a call. The member knows only whole
    calls, and repeats them or their parts."""

    generation: int
    events: dict[int, Event]
    """By position. A repeated call has the same objects, and a new claim reads new ones. Its generation
    does not identify a claim, because a forced recovery can set it back."""
    is_divisible: bool = False
    """Whether the call had several events, so that the member cannot tell how far the worker has come."""
    handled: int = 0
    """The position up to which events are not delivered again."""
    failures: dict[int, int] = field(default_factory=dict)
    """By position."""
    last_attempts: dict[int, LastAttempt] = field(default_factory=dict)
    """By position, for the events that are not delivered again because they failed."""


@dataclass(eq=False)
class _Call:
    """A handler call that waits for the worker."""

    events: list[Event]
    reports: dict[int, _Reports]
    """By partition."""
    attempt: int
    is_alone: bool
    """Whether it needs a batch of its own, because it may be the cause of a failure."""
    result: asyncio.Future[None]
    """It is cancelled when the member loses the partition."""
    is_single: bool
    """Whether the member has passed one event, and so knows which one has failed."""


class Batch(NamedTuple):
    """The calls that the worker is handling."""

    number: int
    calls: list[_Call]

    @property
    def events(self) -> list[Event]:
        return [event for call in self.calls for event in call.events]

    @property
    def attempt(self) -> int:
        return self.calls[0].attempt

    @property
    def generations(self) -> dict[int, int]:
        """By partition."""
        return {number: each.generation for call in self.calls for number, each in call.reports.items()}


class Batches:
    """The calls of one member. A batch has at most `size` events, and an event `attempts` attempts.
    `arrived` is called for each new call, and `advanced` with a partition and the position up to which a
    call has handled it."""

    def __init__(
        self, size: int, attempts: int, arrived: Callable[[], None], advanced: Callable[[int, int], None]
    ) -> None:
        self._size, self._attempts, self._arrived, self._advanced = size, attempts, arrived, advanced
        self._waiting: deque[_Call] = deque()
        self._reports: dict[int, _Reports] = {}
        self._current: Batch | None = None
        self._count = 0
        self._settled: deque[tuple[int, Outcome]] = deque(maxlen=SETTLED_MAX)

    @property
    def is_out(self) -> bool:
        """Whether the worker has a batch that it has not settled."""
        return self._current is not None

    async def handle(self, events: list[Event], context: Context) -> None:
        """The member's handler."""
        attempt = context.attempt
        parts = context.parts if isinstance(context, BatchContext) else [context]
        if isinstance(context, ReplayContext):  # its event is before `handled`, and gets new attempts
            reports = {context.partition: _Reports(context.generation, {})}
        else:
            reports = {part.partition: self._reports_of(part, events) for part in parts}
        is_single = len(events) == 1
        events = [event for event in events if event.position > reports[event.partition].handled]
        if not events:
            return
        for event in events:
            of_partition = reports[event.partition]
            if (error := of_partition.last_attempts.get(event.position)) is not None:
                if is_single:  # with `poison` "wait", the member's next call is another attempt
                    del of_partition.last_attempts[event.position]
                raise error.with_traceback(None)
            attempt = max(attempt, of_partition.failures.get(event.position, 0) + 1)
        result = asyncio.get_running_loop().create_future()
        self._waiting.append(_Call(events, reports, attempt, attempt > 1, result, is_single))
        self._arrived()
        try:
            await result
        finally:
            del result  # it holds its error, whose traceback holds this frame and the events

    def _reports_of(self, context: Context, events: list[Event]) -> _Reports:
        own = {event.position: event for event in events if event.partition == context.partition}
        reports = self._reports.get(context.partition)
        if reports is None or reports.events.get(context.position) is not own[context.position]:
            reports = self._reports[context.partition] = _Reports(context.generation, own, len(events) > 1)
        return reports

    def fetch(self) -> Batch | None:
        """The batch that is out, or else a new one; None if no call waits."""
        self._drop_if_lost()
        if self._current is not None:
            return self._current
        self._waiting = waiting = deque(call for call in self._waiting if not call.result.done())
        calls: list[_Call] = []
        count = size = 0
        for call in list(waiting):
            if calls and (calls[0].is_alone or call.is_alone or size >= JOINED_BYTES_MAX):
                break
            if not calls or count + len(call.events) <= self._size:  # else it stays at the front
                waiting.remove(call)
                calls.append(call)
                count, size = count + len(call.events), size + sum(map(size_of, call.events))
        if calls:
            self._count += 1
            self._current = Batch(self._count, calls)
        return self._current

    def current(self, number: int) -> Batch:
        """The batch that is out. Raises `BatchLost` unless it has this number and all its partitions."""
        self._drop_if_lost()
        if self._current is None or self._current.number != number:
            raise BatchLost(
                f"batch {number} is not this member's current one: it was settled, or the member has lost"
                " one of its partitions. Stop working on it, and fetch again"
            )
        return self._current

    def current_batch(self) -> Batch | None:
        """The batch that is out, if it has all its partitions."""
        self._drop_if_lost()
        return self._current

    def _drop_if_lost(self) -> None:
        if self._current is not None and any(call.result.done() for call in self._current.calls):
            self.take_back()

    def take_back(self) -> None:
        """Let the calls of the batch that is out wait again."""
        if self._current is not None:
            self._waiting.extendleft(reversed(self._current.calls))
            self._current = None

    def acknowledge(self, number: int, count: int | None) -> None:
        """Settle a batch whose first `count` events are handled, or all. The others wait for the next
        batch, and use up no attempt. Raises as `settle` does."""
        if count is None or (number, "ack") in self._settled:
            self.settle(number, "ack")
            return
        batch = self.current(number)
        if count > len(batch.events):
            raise InvalidRequest(f"count {count} is out of range: 1 to {len(batch.events)}")
        for call in batch.calls:
            handled, call.events = call.events[:count], call.events[count:]
            count -= len(handled)
            for event in handled:
                self._record_handled(call, event)
            if not call.events:
                call.result.set_result(None)
        self.take_back()
        self._settled.append((number, "ack"))

    def settle(self, number: int, outcome: Outcome, index: int | None = None, reason: str = "") -> None:
        """End the calls of a batch. With `index`, only that event has failed, and the events before it are
        handled. Raises `BatchLost` and `InvalidRequest`, and then changes nothing."""
        if (number, outcome) in self._settled:
            return
        calls = self.current(number).calls
        events = [(call, event) for call in calls for event in call.events]
        if index is not None and index >= len(events):
            raise InvalidRequest(f"index {index} is out of range: 0 to {len(events) - 1}")
        if outcome == "ack":
            handled, failed = events, []
        elif index is not None:
            handled, failed = events[:index], [events[index]]
        else:
            handled, failed = [], events if outcome != "retry" or len(events) == 1 else []
        if len(failed) > 1:  # an error goes with its event, and this one may quote any of them
            reason = WHOLE_BATCH
        for call, event in handled:
            self._record_handled(call, event)
            if event is call.events[-1]:
                call.result.set_result(None)
        for call, event in failed:
            error = self._count_failure(call, event, reason, outcome)
            if not call.result.done():
                call.result.set_exception(error)
        if not handled and not failed:
            self._fail_whole(calls, reason)
        self.take_back()
        self._settled.append((number, outcome))

    def _record_handled(self, call: _Call, event: Event) -> None:
        reports = call.reports[event.partition]
        reports.handled = event.position
        if reports.is_divisible:
            self._advanced(event.partition, event.position)

    def _count_failure(self, call: _Call, event: Event, reason: str, outcome: Outcome) -> Exception:
        if outcome == "wait":
            return QuotaExceeded("a quota has rejected the worker's output")
        reports, parks = call.reports[event.partition], outcome == "park"
        count = reports.failures[event.position] = reports.failures.get(event.position, 0) + 1
        error = ReportedError(reason)
        if parks or count >= self._attempts:
            error = _WorkersLastAttempt(reason, count, parks=parks)
            if not call.is_single:
                reports.last_attempts[event.position] = error
        error.event = event
        return error

    def _fail_whole(self, calls: list[_Call], reason: str) -> None:
        """Nobody knows which event has failed. Joined calls are separated, and use up no attempt."""
        for call in calls:
            call.is_alone = True
        if len(calls) == 1:
            calls[0].result.set_exception(ReportedError(reason))

    def abandon(self, is_releasing: Callable[[int], bool]) -> None:
        """Leave to the next member the waiting calls of the partitions that are being released."""
        for call in self._waiting:
            if not call.result.done() and any(map(is_releasing, call.reports)):
                call.result.set_exception(RetryAbandoned())
