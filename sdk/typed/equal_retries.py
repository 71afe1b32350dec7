"""Recognizes the retry of a typed append whose values are stored with other bytes.

A deployment can change the order of keys, the schema version or the type's name, and the new program then
repeats an append of the old one. Only the program's classes can tell that the values are equal. So after a
conflict, the append is sent once more, with the stored bytes in the place of equal values.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, cast

import msgspec

from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.appends.append_context import members_of
from allsource.storage.model.deletion.deletions import merged
from allsource.storage.model.errors import (
    AccessDenied,
    EventsDeleted,
    NotFound,
    StreamDeleted,
)
from allsource.storage.model.events import Event, NewEvent
from allsource.typed.bases import Base, pages
from allsource.typed.comparison import other_value
from allsource.typed.registry import SCHEMA_VERSION, EventTypes, UnreadableEvent


async def as_stored(
    base: Base, types: EventTypes[Any], parts: Sequence[StreamAppend]
) -> list[StreamAppend] | None:
    """The parts with the stored form of each event that is stored with an equal value. None if that changes
    nothing. The events of each part must be a list."""
    repeated = []
    for part in parts:
        events = cast("list[NewEvent]", part.events)
        stored = await _stored(base, part.stream, events) if events else {}
        events = [_like(types, each, stored[each.id]) if each.id in stored else each for each in events]
        repeated.append(part._replace(events=events))
    return None if [part.events for part in repeated] == [part.events for part in parts] else repeated


async def _stored(base: Base, stream: str, events: list[NewEvent]) -> dict[bytes, Event]:
    """By id, what the user may read of the appends that have begun with these events."""
    stored: dict[bytes, Event] = {}
    with suppress(AccessDenied, EventsDeleted, NotFound, StreamDeleted):
        found = await base.lookup(stream, [event.id for event in events])
        for first, last in merged((each.first_version, each.last_version) for each in found.values()):
            async for page in pages(base, stream, first, False, last + 1 - first):
                stored.update((event.id, event) for event in page if not event.erased)
    return stored


def _like(types: EventTypes[Any], event: NewEvent, stored: Event) -> NewEvent:
    """The event as it is stored, if the values are equal. Metadata of the caller that differs stays."""
    try:
        if other_value(types.to_value(event), types.to_value(stored)):
            return event
    except UnreadableEvent:
        return event
    metadata, own, theirs = event.metadata, members_of(event.metadata), members_of(stored.metadata)
    if own is not None and theirs is not None:
        own.pop(SCHEMA_VERSION, None)
        own.update({key: raw for key, raw in theirs.items() if key == SCHEMA_VERSION})
        metadata = msgspec.json.encode(own)
        if json.loads(metadata) == json.loads(msgspec.json.encode(theirs)):
            metadata = stored.metadata
    return NewEvent(stored.type, stored.data, metadata, stored.encoding, event.id)
