"""The recorder of applications with dynamic consistency boundaries (`eventsourcing.dcb`).

::

    the application     a tag: {Enrolment}
    an event's tags     its labels
    its position        its notification id: the tag number, until a restore (`notification_ids`)
    an append           a stream of its own, named after its first event: {Enrolment}/0197c0de-...
    its condition       `fail_if`
    uuid and metadata   the metadata keys of these names (from version 10 on)

The `uuid` is not the event's id, because the library may append the same one again.
"""

from collections.abc import Sequence
from functools import partial
from itertools import groupby
from typing import Any, Self
from uuid import UUID

from allsource.eventsourcing.library import (
    HAS_METADATA,
    DCBAppendCondition,
    DCBEvent,
    DCBQuery,
    DCBReadResponse,
    DCBRecorder,
    DCBSequencedEvent,
    DCBSubscription,
    ProgrammingError,
    translated,
)
from allsource.eventsourcing.mapping import json_or_binary, metadata_of
from allsource.eventsourcing.notification_ids import NotificationIds
from allsource.eventsourcing.sequences import Sequences, append_idempotently
from allsource.eventsourcing.sharing import Lease
from allsource.eventsourcing.subscription import SequenceFetcher
from allsource.repository.api import EventStreamRepository, feed_of
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event, NewEvent, new_event_id
from allsource.storage.model.json_text import json_of
from allsource.storage.model.labels import Condition, Match
from allsource.storage.model.reads.matching import matches
from allsource.storage.model.reads.pages import TYPES_MAX


class AllsourceDCBRecorder(DCBRecorder):
    """Records events with tags, and selects them by queries."""

    def __init__(self, repository: Lease, context: str) -> None:
        self.repository = repository
        self.sequences = Sequences(context, may_come_late=False, on_deleted=repository.on_deleted)

    def head(self) -> int | None:
        """The position of the newest event; None if there is none."""
        return self.repository.call(self._head)

    def read(
        self, query: DCBQuery | None = None, *, after: int | None = None, limit: int | None = None
    ) -> DCBReadResponse:
        """The matching events after a position. The response's `head` is the newest position at the time
        of the read, or, with a `limit`, that of the last returned event."""
        return self.repository.call(self._read, _query_of(query), after or 0, limit)

    def append(self, events: Sequence[DCBEvent], condition: DCBAppendCondition | None = None) -> int:
        """Record the events atomically, and return the last one's position. Raises `IntegrityError` if a
        recorded event matches the condition."""
        if not events:
            raise ProgrammingError("an append needs at least one event")
        return self.repository.call(self._append, events, condition)

    def subscribe(
        self, query: DCBQuery | None = None, *, after: int | None = None
    ) -> DCBSubscription[Self]:
        """The matching events after a position, including those that are recorded later."""
        return _Subscription(self, query, after)

    # -- in the repository's loop

    async def _head(self, store: EventStreamRepository) -> int | None:
        ids = await self.sequences.notification_ids(store)
        number = await feed_of(store).newest(self.sequences.source(store))
        return ids.id_of(number) if number else None

    async def _read(
        self, store: EventStreamRepository, query: Sequence[Match], after: int, limit: int | None
    ) -> DCBReadResponse:
        if limit == 0:
            return _ReadResponse([], None)
        ids = await self.sequences.notification_ids(store)
        first = ids.tracked_number(max(0, after)) + 1
        query = query or [Match()]  # for the library, an empty query selects every event
        page = await store.read_tag(self.sequences.tag, query=query, from_number=first, limit=limit)
        events = [_sequenced(event, ids) for event in page]
        if limit is None:
            return _ReadResponse(events, ids.id_of(page.last_number) if page.last_number else None)
        return _ReadResponse(events, events[-1].position if events else None)

    async def _append(
        self, store: EventStreamRepository, events: Sequence[DCBEvent], condition: DCBAppendCondition | None
    ) -> int:
        ids = await self.sequences.notification_ids(store)
        fail_if = None
        if condition is not None:
            after = ids.tracked_number(max(0, condition.after or 0))
            fail_if = Condition(_query_of(condition.fail_if_events_match), after)
        runs = [
            (tags, [_new_event(event) for event in run])
            for tags, run in groupby(events, key=lambda event: event.tags)
        ]
        stream = f"{self.sequences.prefix}{UUID(bytes=runs[0][1][0].id)}"
        appends = [StreamAppend(stream, run, labels=tags) for tags, run in runs]
        result = await append_idempotently(partial(store.append, *appends, fail_if=fail_if))
        return ids.id_of(result.tag_number)


class _ReadResponse(DCBReadResponse):
    def __init__(self, events: Sequence[DCBSequencedEvent], head: int | None) -> None:
        self._events = iter(events)
        self._head = head

    @property
    def head(self) -> int | None:
        return self._head

    def __next__(self) -> DCBSequencedEvent:
        return next(self._events)


class _Fetcher(SequenceFetcher[DCBSequencedEvent]):
    """The store filters by type where it can, and this class by the whole query."""

    def __init__(self, sequences: Sequences, after: int | None, query: Sequence[Match]) -> None:
        types = sorted({event_type for item in query for event_type in item.types})
        is_filter = all(item.types for item in query) and len(types) <= TYPES_MAX
        super().__init__(sequences, after, types if is_filter else ())
        self._query = query

    def _converted(self, events: Sequence[Event]) -> list[DCBSequencedEvent]:
        matching = [event for event in events if matches(self._query, event.labels, event.type)]
        return [_sequenced(event, self._ids) for event in matching]


class _Subscription(DCBSubscription[Any]):
    """One thread iterates, and any thread may `stop` it."""

    def __init__(self, recorder: AllsourceDCBRecorder, query: DCBQuery | None, after: int | None) -> None:
        super().__init__(recorder, query, after)
        self._repository = recorder.repository
        self._fetcher = _Fetcher(recorder.sequences, after, _query_of(query))

    def stop(self) -> None:
        super().stop()
        self._fetcher.stop()

    def __next__(self) -> DCBSequencedEvent:
        if not self._fetcher.ready:
            self._repository.call(self._fetcher.fetch)
        if self._fetcher.is_stopped:
            raise StopIteration
        return self._fetcher.ready.pop()


def _query_of(query: DCBQuery | None) -> list[Match]:
    items = () if query is None else query.items
    try:  # for the library, an empty list does not restrict
        return [Match(item.tags or (), item.types or ()) for item in items]
    except InvalidRequest as error:
        raise translated(error) from error


def _new_event(event: Any) -> NewEvent:
    metadata = b""
    if HAS_METADATA:
        metadata = json_of({"uuid": str(event.uuid), "metadata": event.metadata}, "metadata")
    return json_or_binary(event.type, event.data, metadata, new_event_id())


def _sequenced(event: Event, ids: NotificationIds) -> DCBSequencedEvent:
    more: dict[str, Any] = {}
    if HAS_METADATA:
        stored = metadata_of(event)
        more = {"uuid": UUID(stored.get("uuid", str(event.uuid))), "metadata": stored.get("metadata", {})}
    recorded = DCBEvent(type=event.type, data=event.data, tags=list(event.labels), **more)
    return DCBSequencedEvent(recorded, ids.id_of(event.tag_number))
