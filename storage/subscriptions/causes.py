"""The `Cause` that a handler's changes of timers carry (`storage.model.timer_causes`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar

from allsource.storage.model.answers import AppendResult
from allsource.storage.model.append import AppendRequest
from allsource.storage.model.errors import EventIdConflict, UpgradeRequired
from allsource.storage.model.events import Event
from allsource.storage.model.timed_append import BATCH_OVERLAPS
from allsource.storage.model.timer_records import key_of
from allsource.storage.model.timers import Cause, point_of

Send = Callable[[AppendRequest], Awaitable[AppendResult]]


class HandlerCall:
    """One call of a group's handler. It covers the appends inside its `with` block, also those of other
    tasks. `partition` is None if the handler gets the events of all partitions in one order."""

    __slots__ = ("_consumer", "_events", "_span", "_steps", "_token", "is_running", "must_divide")

    def __init__(self, group: str, partition: int | None, events: Sequence[Event]) -> None:
        self._consumer, self._events = (group, partition), events
        self._span: tuple[bytes, bytes, bytes] | None = None
        self._steps = 0
        self.is_running = True
        self.must_divide = False
        """Whether an append was rejected because it needs these events to be handled singly."""

    def __enter__(self) -> HandlerCall:
        self._token = _CALL.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        self.is_running = False  # a task of the handler may outlive the call
        _CALL.reset(self._token)

    def next_cause(self) -> Cause:
        """The cause of the handler's next append that changes timers."""
        if self._span is None:
            points = [point_of(each.timestamp_us, each.partition, each.position) for each in self._events]
            self._span = key_of(*self._consumer), min(points), max(points)
        self._steps += 1
        return Cause(*self._span, self._steps)


_CALL: ContextVar[HandlerCall | None] = ContextVar("allsource.handler_call", default=None)


def has_cause(request: AppendRequest) -> bool:
    """Whether the request changes timers in a call of a handler."""
    if not (request.timers or request.cancelled_timers) or request.fired_timers is not None:
        return False
    return (call := _CALL.get()) is not None and call.is_running


def with_cause(request: AppendRequest, send: Send) -> Send:
    """`send`, which adds the cause of `request` to the appends that it becomes."""
    if (call := _CALL.get()) is None or not has_cause(request):
        return send
    cause, count = call.next_cause(), _event_count(request)

    async def send_with_cause(some: AppendRequest) -> AppendResult:
        if some.timers or some.cancelled_timers:
            try:
                return await send(
                    some._replace(cause=cause._replace(is_partial=_event_count(some) < count))
                )
            except EventIdConflict as conflict:
                call.must_divide |= conflict.details.get("reason") == BATCH_OVERLAPS
                raise
            except UpgradeRequired:  # release 0.4 keeps no causes
                pass
        return await send(some)

    return send_with_cause


def _event_count(request: AppendRequest) -> int:
    return sum([chunk.count for part in request.parts for chunk in part.chunks])
