"""The `Cause` that a handler's changes of timers carry (`storage.model.timer_state.timer_causes`)."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from math import inf
from time import monotonic

from allsource.storage.model.answers import AppendResult
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.errors import InvalidRequest, NotFound
from allsource.storage.model.events import Event
from allsource.storage.model.timer_rules.timer_changes import BATCH_OVERLAPS
from allsource.storage.model.timer_state.timer_causes import ALL_PARTITIONS, consumer_of
from allsource.storage.model.timers import Cause, point_of

Send = Callable[[AppendRequest], Awaitable[AppendResult]]

AFTER_FAILURE_S = 60.0
"""How long the tasks of a failed call still belong to it. `asyncio.gather` leaves its other tasks running,
and their changes race with the next attempt. A task that lives on is another writer."""


class HandlerCall:
    """One call of a group's handler. It covers the appends inside its `with` block, also those of other
    tasks. `partition` is the one that the consumer handles. An ordered group with batches handles all, and
    passes its position in each instead. The flags are those of `Cause`."""

    __slots__ = (
        "_cause",
        "_ends_at",
        "_events",
        "_group",
        "_is_in_order",
        "_is_parked",
        "_partition",
        "_steps",
        "_token",
        "must_divide",
    )

    def __init__(
        self,
        group: str,
        partition: int | Sequence[int],
        events: Sequence[Event],
        is_in_order: bool = True,
        is_parked: bool = False,
    ) -> None:
        self._group, self._partition, self._events = group, partition, events
        self._is_in_order, self._is_parked = is_in_order and not is_parked, is_parked
        self._cause: Cause | None = None
        self._steps: dict[tuple[str, str], int] = {}
        self._ends_at = inf
        self.must_divide = False
        """Whether an append was rejected because it needs these events to be handled singly."""

    def __enter__(self) -> HandlerCall:
        self._token = _CALL.set(self)
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        self._ends_at = monotonic() + AFTER_FAILURE_S if failure else -inf
        _CALL.reset(self._token)

    @property
    def group(self) -> str:
        """The name of the handler's group."""
        return self._group

    @property
    def events(self) -> Sequence[Event]:
        """The events that the handler has got."""
        return self._events

    @property
    def is_running(self) -> bool:
        """Whether the appends of its tasks belong to it. A task can outlive the call."""
        return monotonic() < self._ends_at

    def next_cause(self, request: AppendRequest) -> Cause:
        """The cause of the handler's next append that changes timers. Each timer has its own count of
        steps, because another delivery may change different timers in another order."""
        self._cause = self._cause or self._first_cause()
        names = timer_names_in(request)
        step = 1 + max([self._steps.get(name, 0) for name in names])
        self._steps.update(dict.fromkeys(names, step))
        return self._cause._replace(step=step)

    def _first_cause(self) -> Cause:
        events, partition = self._events, self._partition
        points = [point_of(each.timestamp_us, each.partition, each.position) for each in events]
        consumer = consumer_of(self._group, partition if isinstance(partition, int) else ALL_PARTITIONS)
        cause = Cause(consumer, min(points), max(points), 0, self._is_in_order, is_parked=self._is_parked)
        if isinstance(partition, int):
            return cause
        before, after = list(partition), list(partition)
        for each in events:
            after[each.partition] = each.position
        for each in reversed(events):
            before[each.partition] = each.position - 1
        return cause._replace(before=tuple(before), after=tuple(after))


_CALL: ContextVar[HandlerCall | None] = ContextVar("allsource.handler_call", default=None)
current_call = _CALL.get


def timer_names_in(request: AppendRequest) -> set[tuple[str, str]]:
    """The streams and names of the timers that it sets or cancels."""
    return {each[:2] for each in request.timers} | {each[:2] for each in request.cancelled_timers}


def has_cause(request: AppendRequest) -> bool:
    """Whether the request changes timers in a call of a handler."""
    if not (request.timers or request.cancelled_timers) or request.fired_timers is not None:
        return False
    return is_in_handler()


def is_in_handler() -> bool:
    """Whether a call of a handler is running in this context."""
    return (call := _CALL.get()) is not None and call.is_running


def resume_call(work: Callable[[], object]) -> None:
    """Run `work` as a late part of this context's call, which has ended. A rebuild has no call."""
    if (call := _CALL.get()) is None:
        work()
        return
    ends_at, call._ends_at = call._ends_at, inf
    try:
        work()
    finally:
        call._ends_at = ends_at


def check_batch_may_commit() -> None:
    """Raises `InvalidRequest` if the running handler has caught the error that asks to divide its batch."""
    if (call := _CALL.get()) is not None and call.must_divide:
        raise InvalidRequest(
            "an append of this batch was rejected, because another batch may have changed its timers. Let"
            " this error leave the handler, which then gets the events one at a time",
            reason=BATCH_OVERLAPS,
        )


async def with_cause(
    request: AppendRequest, send: Send, append: Callable[[Send], Awaitable[AppendResult]]
) -> AppendResult:
    """Run `append`, which sends a request that `has_cause` in one or more appends, and add the cause to
    those. If events were found stored, the node has ignored their changes of timers, so it is then told of
    them."""
    call = _CALL.get()
    assert call is not None
    cause, count, was_stored = call.next_cause(request), _event_count(request), False

    async def send_with_cause(some: AppendRequest) -> AppendResult:
        nonlocal was_stored
        is_partial = _event_count(some) < count
        was_stored |= is_partial
        if some.timers or some.cancelled_timers:
            some = some._replace(cause=cause._replace(is_partial=is_partial))
        return await send(some)

    try:
        result = await append(send_with_cause)
        if request.parts and (was_stored or result.duplicate):
            changes = AppendRequest((), timers=request.timers, cancelled_timers=request.cancelled_timers)
            with suppress(NotFound):
                await send(changes._replace(cause=cause._replace(is_stored=True)))
    except InvalidRequest as error:
        call.must_divide |= error.details.get("reason") == BATCH_OVERLAPS
        raise
    return result


def _event_count(request: AppendRequest) -> int:
    return sum([chunk.count for part in request.parts for chunk in part.chunks])
