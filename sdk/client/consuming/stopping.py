"""Decides when a failure ends the work on a partition.

A user may answer a failure with a `skip` to its position, so the events before it are handled first. If the
partition is released before that, nothing is reported, and the next member meets the failure again.
"""

from collections.abc import Callable

from allsource.client.consuming.options import Options
from allsource.client.consuming.release import Reason, Release
from allsource.client.errors import HandlerFailed
from allsource.storage.model.errors import EventsDeleted
from allsource.storage.model.events import Event
from allsource.storage.model.printable import pluralize


class Stopping:
    """`handled` returns the position up to which all events are handled. A failure begins the release."""

    def __init__(self, options: Options, release: Release, handled: Callable[[], int]) -> None:
        self._options, self.release, self._handled = options, release, handled
        self.failure: HandlerFailed | EventsDeleted | None = None
        self._pending: tuple[int, HandlerFailed | EventsDeleted] | None = None
        """A position, and what becomes the `failure` once it is handled."""
        self._events: dict[Exception | None, Event] = {}

    @property
    def failed_event(self) -> Event | None:
        """The event at which the handler has caused the `failure`."""
        return self._events.get(self.failure)

    def handler_failed(self, event: Event, failure: HandlerFailed) -> None:
        self._events[failure] = event
        self._fail_after(event.position - 1 if self._options.concurrency > 1 else 0, failure)

    def parked_deleted(self, deleted: EventsDeleted) -> None:
        self._fail_after(deleted.details["last"], self.explained(deleted))

    def reached_deleted(self, deleted: EventsDeleted) -> None:
        """The caller has handled all earlier events, and ends the work."""
        self.failure = self.failure or deleted

    def check(self) -> None:
        """Call this when the handled position has advanced."""
        if self._pending is not None and self._pending[0] <= self._handled():
            self.failure = self.failure or self._pending[1]
            self.release.begin(Reason.FAILED)

    def allows(self, event: Event) -> bool:
        """Whether the event may start. Without concurrency, a batch must end for the position to move."""
        if self._pending is None:
            return True
        self.check()
        is_needed = event.position <= self._pending[0] or self._options.concurrency == 1
        return is_needed and self.failure is None

    def _fail_after(self, position: int, failure: HandlerFailed | EventsDeleted) -> None:
        if self._pending is None or position < self._pending[0]:
            self._pending = position, failure
        self.check()

    def explained(self, deleted: EventsDeleted) -> EventsDeleted:
        """The error with the advice to skip."""
        partition, count, last = (deleted.details[key] for key in ("partition", "count", "last"))
        return EventsDeleted(
            f"group {self._options.group!r}: {pluralize(count, 'event was', 'events were')} deleted in"
            f" partition {partition} before the group got there. To continue, skip to position {last} of"
            ' that partition, or run with on_deleted="skip"',
            count=count,
            partition=partition,
            last=last,
        )
