"""`Context`: the operations of one context's recorders, which run in the repository's event loop.

The recorders only pass calls to that loop, from another thread or another event loop.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from uuid import UUID

from eventsourcing.persistence import Notification, StoredEvent, Tracking

from allsource.eventsourcing.library import tracked
from allsource.eventsourcing.mapping import notification, stored_event
from allsource.eventsourcing.retrying import append_idempotently
from allsource.eventsourcing.sequences import Range, Sequences
from allsource.storage.model.entry import Mark
from allsource.storage.repository import EventStreamRepository

EVENTS = "events"
"""The purpose of the recorder of an application's events."""
SNAPSHOTS = "snapshots"
"""The purpose of the recorder of its snapshots."""


class Context:
    """An application's events of one purpose, and its positions in other applications' sequences."""

    def __init__(self, name: str, purpose: str = EVENTS) -> None:
        """Events of a `purpose` other than "events", such as snapshots, have their own tag, so they leave
        no gaps in the application's sequence."""
        tag = name if purpose == EVENTS else f"{name}/{purpose}"
        self.sequences = Sequences(tag, may_come_late=purpose != EVENTS)

    async def insert_events(
        self,
        events: EventStreamRepository,
        stored_events: Sequence[StoredEvent],
        tracking: Tracking | None = None,
    ) -> list[int]:
        """Record events and a tracking record atomically, and return the notification ids."""
        if stored_events:
            marks = () if tracking is None else (self._mark(tracking),)
            return await self.sequences.insert(events, stored_events, marks)
        if tracking is not None:
            await self.insert_tracking(events, tracking)
        return []

    async def select_events(
        self, events: EventStreamRepository, originator_id: UUID | str, wanted: Range
    ) -> list[StoredEvent]:
        """Select an originator's events by version."""
        found = await self.sequences.select(events, originator_id, wanted)
        return [stored_event(event, self.sequences.prefix) for event in found]

    async def select_notifications(
        self,
        events: EventStreamRepository,
        start: int | None,
        limit: int,
        stop: int | None,
        topics: Sequence[str],
        inclusive_of_start: bool,
    ) -> list[Notification]:
        """A page of the sequence."""
        first = 1 if start is None else max(1, start + (not inclusive_of_start))
        if stop is not None:
            limit = min(limit, stop + 1 - first)
        if limit < 1:
            return []
        found = await events.read_tag(
            self.sequences.tag, from_number=first, limit=limit, types=tuple(topics) or None
        )
        return [
            notification(event, self.sequences.prefix)
            for event in found
            if stop is None or event.tag_number <= stop
        ]

    async def max_notification_id(self, events: EventStreamRepository) -> int | None:
        """The number of the newest event; None if there is none."""
        found = await events.read_tag(self.sequences.tag, limit=1, backward=True)
        return found[0].tag_number if found else None

    async def insert_tracking(self, events: EventStreamRepository, tracking: Tracking) -> None:
        """Move the mark for a source. Raises `IntegrityError` unless the position is past the stored
        one."""
        partition = self.sequences.partition(events)
        await append_idempotently(partial(events.move_marks, partition, [self._mark(tracking)]))

    async def max_tracking_id(self, events: EventStreamRepository, source: str) -> int | None:
        """The position in this source's sequence; None if there is none."""
        found = await events.get_mark(self.sequences.partition(events), self._name(source))
        return None if found is None else found.position

    def _mark(self, tracking: Tracking) -> Mark:
        source, position = tracked(tracking)
        return Mark(self._name(source), position, 0)

    def _name(self, source: str) -> str:
        return f"{self.sequences.prefix}{source}"
