"""The recorders: the library's abstract classes over `Context`, one for each purpose.

Like the SQL ones of the library they can be extended: a materialised view derives from
`AllsourceTrackingRecorder` or, to keep its own events together with the position,
`AllsourceProcessRecorder`.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any
from uuid import UUID

from eventsourcing.persistence import (
    AggregateRecorder,
    ApplicationRecorder,
    Notification,
    ProcessRecorder,
    Recorder,
    StoredEvent,
    Subscription,
    Tracking,
    TrackingRecorder,
)

from allsource.eventsourcing.context import EVENTS, Context
from allsource.eventsourcing.library import OperationalError
from allsource.eventsourcing.sequences import Range
from allsource.eventsourcing.sharing import Lease
from allsource.eventsourcing.subscription import AllsourceSubscription

_log = logging.getLogger("allsource.eventsourcing")


class AllsourceRecorder(Recorder):
    """What all recorders have: the repository, and the context whose events and positions they keep."""

    def __init__(self, repository: Lease, context: str, purpose: str = EVENTS) -> None:
        """`purpose`: see `Context`."""
        self.repository = repository
        self.context = Context(context, purpose)


class AllsourceAggregateRecorder(AllsourceRecorder, AggregateRecorder):
    """Events by their originator."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        """Record them, all or none. Raises `IntegrityError` if a version is taken."""
        self.repository.ask(self.context.insert_events, stored_events)
        return None

    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        """The events of an originator, by their versions."""
        return self.repository.ask(self.context.select_events, originator_id, Range(gt, lte, desc, limit))


class AllsourceSnapshotRecorder(AllsourceAggregateRecorder):
    """Snapshots, which only spare reading. Their partition may be away when that of the events is there:
    then none is found and none is kept, and the log says so. The library takes one when an aggregate's
    events are recorded already: whoever saves it must not hear that it failed."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        try:
            return super().insert_events(stored_events, **kwargs)
        except OperationalError as error:
            _log.warning("no snapshot was taken: %s", error)
            return None

    def select_events(self, originator_id: UUID | str, **wanted: Any) -> Sequence[StoredEvent]:
        try:
            return super().select_events(originator_id, **wanted)
        except OperationalError as error:
            _log.warning("the snapshots of %s cannot be read: %s", originator_id, error)
            return []


class AllsourceApplicationRecorder(AllsourceAggregateRecorder, ApplicationRecorder):
    """Events by their originator, and all of them in the order in which they were recorded."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        """Record them, all or none; their numbers in the application's sequence. Raises `IntegrityError` if
        a version is taken."""
        return self.repository.ask(self.context.insert_events, stored_events)

    def select_notifications(
        self,
        start: int | None,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
    ) -> Sequence[Notification]:
        """A page of the application's sequence."""
        select = self.context.select_notifications
        return self.repository.ask(select, start, limit, stop, topics, inclusive_of_start)

    def max_notification_id(self) -> int | None:
        """The number of the newest event; None if there is none."""
        return self.repository.ask(self.context.max_notification_id)

    def subscribe(
        self, gt: int | None = None, topics: Sequence[str] = ()
    ) -> Subscription[ApplicationRecorder]:
        """The application's sequence behind the number `gt`, as it grows, for as long as one iterates."""
        return AllsourceSubscription(self, self.repository, self.context.sequences, gt=gt, topics=topics)


class AllsourceTrackingRecorder(AllsourceRecorder, TrackingRecorder):
    """How far this context has come in the sequences of others: a mark for each of them."""

    def insert_tracking(self, tracking: Tracking) -> None:
        """Raises `IntegrityError` unless it is further than before."""
        self.repository.ask(self.context.insert_tracking, tracking)

    def max_tracking_id(self, application_name: str) -> int | None:
        """How far it has come in the sequence of this application; None if it never began."""
        return self.repository.ask(self.context.max_tracking_id, application_name)


class AllsourceProcessRecorder(AllsourceTrackingRecorder, AllsourceApplicationRecorder, ProcessRecorder):
    """An application that follows others: its events and its position are recorded together or not at
    all."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        """Record the events, and what they come from (`tracking=`), all or nothing."""
        return self.repository.ask(self.context.insert_events, stored_events, kwargs.get("tracking"))
