"""Recorders for asyncio, with the same methods as the library's.

The library's recorders block the calling thread. With these, an asyncio server can record and read the same
events, with the same versions, notification ids and errors.

They work in any event loop, and in several, because the repository has its own (`sharing`). Cancelling a
call abandons it, but an abandoned append may still commit.
"""

import asyncio
from collections.abc import Sequence
from uuid import UUID

from eventsourcing.persistence import Notification, StoredEvent, Tracking

from allsource.eventsourcing.context import EVENTS, BoundedContext
from allsource.eventsourcing.sequences import Range
from allsource.eventsourcing.sharing import Lease
from allsource.eventsourcing.subscription import AsyncAllsourceSubscription

POLL_S = 0.05
"""The polling interval of `wait`."""


class AsyncAllsourceRecorder:
    """The base class, which holds the repository and the context."""

    def __init__(self, repository: Lease, context: str, purpose: str = EVENTS) -> None:
        """`purpose`: see `BoundedContext`."""
        self.repository = repository
        self.context = BoundedContext(context, purpose, repository.on_deleted)


class AsyncAllsourceAggregateRecorder(AsyncAllsourceRecorder):
    """Records and selects events by originator."""

    async def insert_events(self, stored_events: Sequence[StoredEvent]) -> Sequence[int] | None:
        """Record the events atomically. Raises `IntegrityError` if a version exists."""
        await self.repository.call_async(self.context.insert_events, stored_events)
        return None

    async def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        """Select an originator's events by version."""
        wanted = Range(gt, lte, desc, limit)
        return await self.repository.call_async(self.context.select_events, originator_id, wanted)


class AsyncAllsourceApplicationRecorder(AsyncAllsourceAggregateRecorder):
    """Also selects all events in the order in which they were recorded."""

    async def insert_events(self, stored_events: Sequence[StoredEvent]) -> Sequence[int] | None:
        """Record the events atomically and return their notification ids. Raises `IntegrityError` if a
        version exists."""
        return await self.repository.call_async(self.context.insert_events, stored_events)

    async def select_notifications(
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
        return await self.repository.call_async(select, start, limit, stop, topics, inclusive_of_start)

    async def max_notification_id(self) -> int | None:
        """The number of the newest event; None if there is none."""
        return await self.repository.call_async(self.context.max_notification_id)

    def subscribe(self, gt: int | None = None, topics: Sequence[str] = ()) -> AsyncAllsourceSubscription:
        """Subscribe to the application's sequence after `gt`. Use it with `async with` and `async for`."""
        return AsyncAllsourceSubscription(self.repository, self.context.sequences, gt=gt, topics=topics)


class AsyncAllsourceTrackingRecorder(AsyncAllsourceRecorder):
    """Records this context's position in other applications' sequences, as one mark for each."""

    async def insert_tracking(self, tracking: Tracking) -> None:
        """Record a position. Raises `IntegrityError` unless it is past the stored one."""
        await self.repository.call_async(self.context.insert_tracking, tracking)

    async def max_tracking_id(self, application_name: str) -> int | None:
        """The position in this application's sequence; None if there is none."""
        return await self.repository.call_async(self.context.max_tracking_id, application_name)

    async def has_tracking_id(self, application_name: str, notification_id: int | None) -> bool:
        """Whether the position has reached this notification."""
        if notification_id is None:
            return True
        position = await self.max_tracking_id(application_name)
        return position is not None and position >= notification_id

    async def wait(self, application_name: str, notification_id: int | None) -> None:
        """Wait until the position has reached this notification. Use `asyncio.timeout` to limit the
        wait."""
        while not await self.has_tracking_id(application_name, notification_id):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)


class AsyncAllsourceProcessRecorder(AsyncAllsourceTrackingRecorder, AsyncAllsourceApplicationRecorder):
    """Records an application's events and its upstream position atomically."""

    async def insert_events(
        self, stored_events: Sequence[StoredEvent], *, tracking: Tracking | None = None
    ) -> Sequence[int] | None:
        """Record the events and the tracking record atomically."""
        return await self.repository.call_async(self.context.insert_events, stored_events, tracking)
