"""The library's recorder classes, implemented over `BoundedContext`.

They can be extended like the library's SQL recorders. A materialized view derives from
`AllsourceTrackingRecorder`, or from `AllsourceProcessRecorder` to store its own events together with the
position.
"""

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

from allsource.eventsourcing.context import EVENTS, BoundedContext
from allsource.eventsourcing.library import OperationalError
from allsource.eventsourcing.sequences import Range
from allsource.eventsourcing.sharing import Lease
from allsource.eventsourcing.subscription import AllsourceSubscription

_log = logging.getLogger("allsource.eventsourcing")


class AllsourceRecorder(Recorder):
    """The base class, which holds the repository and the context."""

    def __init__(self, repository: Lease, context: str, purpose: str = EVENTS) -> None:
        """`purpose`: see `BoundedContext`."""
        self.repository = repository
        self.context = BoundedContext(context, purpose, repository.on_deleted)


class AllsourceAggregateRecorder(AllsourceRecorder, AggregateRecorder):
    """Records and selects events by originator."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        """Record the events atomically. Raises `IntegrityError` if a version exists."""
        self.repository.call(self.context.insert_events, stored_events)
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
        """Select an originator's events by version."""
        return self.repository.call(self.context.select_events, originator_id, Range(gt, lte, desc, limit))


class AllsourceSnapshotRecorder(AllsourceAggregateRecorder):
    """Records snapshots, which are only an optimization. Their partition may be unavailable while that of
    the events is not; a read then finds none, a write stores none, and both log it. The library takes a
    snapshot after the events are recorded, so its failure must not reach the caller."""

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
    """Also selects all events in the order in which they were recorded."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        """Record the events atomically and return their notification ids. Raises `IntegrityError` if a
        version exists."""
        return self.repository.call(self.context.insert_events, stored_events)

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
        return self.repository.call(select, start, limit, stop, topics, inclusive_of_start)

    def max_notification_id(self) -> int | None:
        """The number of the newest event; None if there is none."""
        return self.repository.call(self.context.max_notification_id)

    def subscribe(
        self, gt: int | None = None, topics: Sequence[str] = ()
    ) -> Subscription[ApplicationRecorder]:
        """Subscribe to the application's sequence after `gt`."""
        return AllsourceSubscription(self, self.repository, self.context.sequences, gt=gt, topics=topics)


class AllsourceTrackingRecorder(AllsourceRecorder, TrackingRecorder):
    """Records this context's position in other applications' sequences, as one mark for each."""

    def insert_tracking(self, tracking: Tracking) -> None:
        """Record a position. Raises `IntegrityError` unless it is past the stored one."""
        self.repository.call(self.context.insert_tracking, tracking)

    def max_tracking_id(self, application_name: str) -> int | None:
        """The position in this application's sequence; None if there is none."""
        return self.repository.call(self.context.max_tracking_id, application_name)


class AllsourceProcessRecorder(AllsourceTrackingRecorder, AllsourceApplicationRecorder, ProcessRecorder):
    """Records an application's events and its upstream position atomically."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        """Record the events and the tracking record (`tracking=`) atomically."""
        return self.repository.call(self.context.insert_events, stored_events, kwargs.get("tracking"))
