"""The recorders for asyncio: the calls of the library's, awaited.

The library has none, and its applications block the thread that calls them. A server that runs an event
loop records and reads beside them with these: the same events, versions and numbers, the same errors.

They may be used in any event loop, and in several: the repository has its own (`sharing`). A call that is
cancelled is given up; an append may still happen.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from uuid import UUID

from eventsourcing.persistence import Notification, StoredEvent, Tracking

from allsource.eventsourcing.context import EVENTS, Context
from allsource.eventsourcing.sequences import Range
from allsource.eventsourcing.sharing import Lease
from allsource.eventsourcing.subscription import AsyncAllsourceSubscription

POLL_S = 0.05
"""Between two looks at a position that one waits for."""


class AsyncAllsourceRecorder:
    """What all of them have: the repository, and the context whose events and positions they keep."""

    def __init__(self, repository: Lease, context: str, purpose: str = EVENTS) -> None:
        """`purpose`: see `Context`."""
        self.repository = repository
        self.context = Context(context, purpose)


class AsyncAllsourceAggregateRecorder(AsyncAllsourceRecorder):
    """Events by their originator."""

    async def insert_events(self, stored_events: Sequence[StoredEvent]) -> Sequence[int] | None:
        """Record them, all or none. Raises `IntegrityError` if a version is taken."""
        await self.repository.answer(self.context.insert_events, stored_events)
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
        """The events of an originator, by their versions."""
        wanted = Range(gt, lte, desc, limit)
        return await self.repository.answer(self.context.select_events, originator_id, wanted)


class AsyncAllsourceApplicationRecorder(AsyncAllsourceAggregateRecorder):
    """Events by their originator, and all of them in the order in which they were recorded."""

    async def insert_events(self, stored_events: Sequence[StoredEvent]) -> Sequence[int] | None:
        """Record them, all or none; their numbers in the application's sequence. Raises `IntegrityError` if
        a version is taken."""
        return await self.repository.answer(self.context.insert_events, stored_events)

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
        return await self.repository.answer(select, start, limit, stop, topics, inclusive_of_start)

    async def max_notification_id(self) -> int | None:
        """The number of the newest event; None if there is none."""
        return await self.repository.answer(self.context.max_notification_id)

    def subscribe(self, gt: int | None = None, topics: Sequence[str] = ()) -> AsyncAllsourceSubscription:
        """The application's sequence behind the number `gt`, as it grows, for `async with` and `async
        for`."""
        return AsyncAllsourceSubscription(self.repository, self.context.sequences, gt=gt, topics=topics)


class AsyncAllsourceTrackingRecorder(AsyncAllsourceRecorder):
    """How far this context has come in the sequences of others: a mark for each of them."""

    async def insert_tracking(self, tracking: Tracking) -> None:
        """Raises `IntegrityError` unless it is further than before."""
        await self.repository.answer(self.context.insert_tracking, tracking)

    async def max_tracking_id(self, application_name: str) -> int | None:
        """How far it has come in the sequence of this application; None if it never began."""
        return await self.repository.answer(self.context.max_tracking_id, application_name)

    async def has_tracking_id(self, application_name: str, notification_id: int | None) -> bool:
        """Whether it has come as far as this event, or further."""
        if notification_id is None:
            return True
        position = await self.max_tracking_id(application_name)
        return position is not None and position >= notification_id

    async def wait(self, application_name: str, notification_id: int | None) -> None:
        """Until it has come so far; for as long as the caller waits (`asyncio.timeout`)."""
        while not await self.has_tracking_id(application_name, notification_id):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)


class AsyncAllsourceProcessRecorder(AsyncAllsourceTrackingRecorder, AsyncAllsourceApplicationRecorder):
    """An application that follows others: its events and its position are recorded together or not at
    all."""

    async def insert_events(
        self, stored_events: Sequence[StoredEvent], *, tracking: Tracking | None = None
    ) -> Sequence[int] | None:
        """Record the events, and what they come from, all or nothing."""
        return await self.repository.answer(self.context.insert_events, stored_events, tracking)
