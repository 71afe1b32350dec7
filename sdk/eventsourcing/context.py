"""`BoundedContext`: the operations of one context's recorders, which run in the repository's event loop.

The recorders only pass calls to that loop, from another thread or another event loop.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from uuid import UUID

from eventsourcing.persistence import Notification, StoredEvent, Tracking

from allsource.common.subscriptions.subscription import OnDeleted
from allsource.eventsourcing.library import tracked
from allsource.eventsourcing.mapping import notification, stored_event
from allsource.eventsourcing.sequences import Range, Sequences, append_idempotently
from allsource.repository.api import EventStreamRepository, feed_of
from allsource.storage.embedded.feed import LocalFeed
from allsource.storage.model.answers import Removals
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import AccessDenied, MarkRefused, NotFound, StreamDeleted
from allsource.storage.model.events import Event
from allsource.storage.model.partition import deletions_stream, partition_of_tag

EVENTS = "events"
"""The purpose of the recorder of an application's events."""
SNAPSHOTS = "snapshots"
"""The purpose of the recorder of its snapshots."""
_PAGE = 1000


class BoundedContext:
    """An application's events of one purpose, and its positions in other applications' sequences."""

    def __init__(self, name: str, purpose: str = EVENTS, on_deleted: OnDeleted = "raise") -> None:
        """Events of a `purpose` other than "events", such as snapshots, have their own tag, so they leave
        no gaps in the application's sequence."""
        tag = name if purpose == EVENTS else f"{name}/{purpose}"
        self.sequences = Sequences(tag, may_come_late=purpose != EVENTS, on_deleted=on_deleted)
        self._originals = Sequences(name, may_come_late=False) if purpose == SNAPSHOTS else None
        """For snapshots: the events that they were taken of."""
        self._announced: set[str] = set()
        """The sources whose partitions are known to have this follower's mark."""

    async def insert_events(
        self,
        events: EventStreamRepository,
        stored_events: Sequence[StoredEvent],
        tracking: Tracking | None = None,
    ) -> list[int]:
        """Record events and a tracking record atomically, and return the notification ids."""
        if self._originals is not None:
            return await self._insert_snapshots(events, self._originals, stored_events)
        if stored_events:
            marks = () if tracking is None else (await self._mark(events, tracking),)
            return await self.sequences.insert(events, stored_events, marks)
        if tracking is not None:
            await self.insert_tracking(events, tracking)
        return []

    async def _insert_snapshots(
        self, events: EventStreamRepository, originals: Sequences, snapshots: Sequence[StoredEvent]
    ) -> list[int]:
        """Record the snapshots that `select_events` would not withhold. Those of an aggregate that was
        created again would conflict with its predecessor's, after its events are saved."""
        usable = [
            snapshot
            for snapshot in snapshots
            if await originals.removals(events, snapshot.originator_id) == Removals()
        ]
        with suppress(StreamDeleted):  # only the snapshots were deleted forever
            if usable:
                await self.sequences.insert(events, usable)
        return []

    async def select_events(
        self, events: EventStreamRepository, originator_id: UUID | str, wanted: Range
    ) -> list[StoredEvent]:
        """Select an originator's events by version. Snapshots are withheld once any of its events was
        removed, because they would bring that data back."""
        selected = await self.sequences.select(events, originator_id, wanted)
        if (
            selected
            and self._originals
            and await self._originals.removals(events, originator_id) != Removals()
        ):
            return []
        return [stored_event(event, self.sequences.prefix) for event in selected]

    async def select_notifications(
        self,
        events: EventStreamRepository,
        start: int | None,
        limit: int,
        stop: int | None,
        topics: Sequence[str],
        inclusive_of_start: bool,
    ) -> list[Notification]:
        """A page of the sequence. Raises `HistoryChanged` if it would continue after an event that this
        store does not have."""
        ids = await self.sequences.notification_ids(events)
        tracking_id = max(0, (start or 0) - inclusive_of_start)
        after = ids.tracked_number(tracking_id)
        last = None if stop is None else ids.last_number(stop)
        selected = await self._page(events, after + 1, limit, last, tuple(topics))
        is_follower = after and not inclusive_of_start  # other callers may ask for a page past the end
        if (
            is_follower
            and not selected
            and after > await feed_of(events).newest(self.sequences.source(events))
        ):
            raise ids.rejection(tracking_id, "does not exist: this is another store, or an older copy")
        return [notification(event, self.sequences.prefix, ids) for event in selected]

    async def _page(
        self,
        events: EventStreamRepository,
        first: int,
        limit: int,
        stop: int | None,
        wanted: tuple[str, ...],
    ) -> list[Event]:
        """A page by tag numbers. Removed events do not shorten it, because a short page marks the end."""
        if stop is not None:
            limit = min(limit, stop + 1 - first)
        if limit < 1:
            return []
        tag = self.sequences.tag
        # Only an unfiltered read shows which numbers are deleted.
        types = wanted if wanted and not await self._may_have_deletions(events) else None
        selected: list[Event] = []
        size = limit
        while len(selected) < limit:
            page: list[Event] = await events.read_tag(tag, from_number=first, limit=size, types=types)
            is_last = len(page) < size or (stop is not None and page[-1].tag_number >= stop)
            page = [event for event in page if stop is None or event.tag_number <= stop]
            left = limit - len(selected)
            matching = [event for event in page if not wanted or event.type in wanted]
            if len(live := [event for event in matching if not event.erased]) >= left:
                page = [event for event in page if event.tag_number <= live[left - 1].tag_number]
            if page:
                last = page[-1].tag_number
                deleted = 0 if types else last + 1 - first - len(page)
                selected += await self.sequences.deliverable(
                    events, first, last, [event for event in matching if event.tag_number <= last], deleted
                )
                first = last + 1
            if is_last:
                break
            size = max(size, min(2 * size, _PAGE))
        return selected

    async def _may_have_deletions(self, events: EventStreamRepository) -> bool:
        try:
            await events.stream_info(
                deletions_stream(self.sequences.partition(events), events.partition_count)
            )
        except NotFound:
            return False
        except AccessDenied:
            pass
        return True

    async def max_notification_id(self, events: EventStreamRepository) -> int | None:
        """The id of the newest event that a follower can reach; None if there is none."""
        ids = await self.sequences.notification_ids(events)
        start, limit = None, 1
        while start != 0 and (
            page := await events.read_tag(self.sequences.tag, from_number=start, limit=limit, backward=True)
        ):
            if newest := next((event for event in page if not event.erased), None):
                return ids.id_of(newest.tag_number)
            start, limit = page[-1].tag_number - 1, _PAGE
        return None

    async def insert_tracking(self, events: EventStreamRepository, tracking: Tracking) -> None:
        """Move the mark for a source. Raises `IntegrityError` unless the position is past the stored
        one."""
        partition = self.sequences.partition(events)
        marks = [await self._mark(events, tracking)]
        await append_idempotently(partial(events.move_marks, partition, marks))

    async def max_tracking_id(self, events: EventStreamRepository, source: str) -> int | None:
        """The position in this source's sequence; None if there is none."""
        mark = await events.get_mark(self.sequences.partition(events), self._name(source))
        return None if mark is None else mark.position

    async def _mark(self, events: EventStreamRepository, tracking: Tracking) -> Mark:
        """In a cluster, the first call for a source shows this follower to retention (`followers`)."""
        source, position = tracked(tracking)
        if source not in self._announced:
            home, name = partition_of_tag(source, events.partition_count), self._name(source)
            is_cluster = not isinstance(feed_of(events), LocalFeed)
            if is_cluster and home != self.sequences.partition(events):
                with suppress(MarkRefused):  # it is there already
                    await events.move_marks(home, [Mark(name, 1, 0)])
            self._announced.add(source)
        return Mark(self._name(source), position, 0)

    def _name(self, source: str) -> str:
        return f"{self.sequences.prefix}{source}"
