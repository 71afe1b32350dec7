"""Converts between the library's stored events and allsource's events.

::

    topic               type
    state               data: JSON if it is, else binary (encrypted, compressed, or another transcoder's)
    uuid                id (from version 10 on; else a new one)
    originator_id       the stream's name behind the context's: {BankAccounts}/0b6f5c1e-...
    originator_version  metadata "originator_version"; a stream there may begin at 0 or at 1
    metadata            metadata (from version 10 on), beside our own keys

A program that reads the events over HTTP therefore sees JSON with the application's own names.
"""

from typing import Any, NamedTuple
from uuid import UUID

import msgspec
from eventsourcing.persistence import Notification, StoredEvent

from allsource.eventsourcing.library import HAS_METADATA, NO_UUID
from allsource.eventsourcing.notification_ids import NotificationIds
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import BINARY, JSON, Event, NewEvent, new_event_id
from allsource.storage.model.json_text import json_of
from allsource.storage.model.packing import new_tuple

VERSION = "originator_version"
HIGHEST = "originator_version_max"
ID_TYPE = "originator_id_type"
_OWN = frozenset((VERSION, HIGHEST, ID_TYPE))

_read_json = msgspec.json.Decoder(dict[str, Any]).decode


class Versions(NamedTuple):
    """An event's originator version, and the highest such version up to it in its stream."""

    version: int
    highest: int


def new_event(stored: StoredEvent) -> NewEvent:
    """The event to append; raises `InvalidRequest`."""
    metadata: dict[str, Any] = {}
    id_ = NO_UUID
    if HAS_METADATA:
        given = stored.metadata  # type: ignore[attr-defined]  # of version 10, like the next line's
        id_ = UUID(str(stored.uuid)).bytes  # type: ignore[attr-defined]  # its SQLite module gives strings
        if not _OWN.isdisjoint(given):
            raise InvalidRequest(f"metadata must not have the keys {', '.join(sorted(_OWN))}")
        metadata.update(given)
    metadata[VERSION] = stored.originator_version
    if isinstance(stored.originator_id, UUID):
        metadata[ID_TYPE] = "uuid"
    id_ = new_event_id() if id_ == NO_UUID else id_
    return json_or_binary(stored.topic, stored.state, json_of(metadata, "metadata"), id_)


def json_or_binary(event_type: str, data: bytes, metadata: bytes, id_: bytes) -> NewEvent:
    """An event whose data is JSON if it is valid as such. The library has generated its id, so the store
    need not check it. Raises `InvalidRequest`."""
    try:
        event = NewEvent(event_type, data, metadata, JSON, id_)
    except InvalidRequest:  # not JSON; any other error is raised again here
        event = NewEvent(event_type, data, metadata, BINARY, id_)
    return new_tuple(NewEvent, event)


def behind(event: NewEvent, highest: int) -> NewEvent:
    """Mark the event as out of order: its stream already has the version `highest`."""
    return event._replace(metadata=json_of({**_read_json(event.metadata), HIGHEST: highest}, "metadata"))


def versions_of(event: Event) -> Versions:
    """An event's versions. For an event that another program appended, they are its stream version."""
    metadata = metadata_of(event)
    version = metadata.get(VERSION, event.version)
    return Versions(version, metadata.get(HIGHEST, version))


def stored_event(event: Event, prefix: str) -> StoredEvent:
    """Convert an event to the library's. `prefix` is the prefix of the context's stream names."""
    return _stored(StoredEvent, event, prefix)


def notification(event: Event, prefix: str, ids: NotificationIds) -> Notification:
    """The same, with its notification id."""
    return _stored(Notification, event, prefix, id=ids.id_of(event.tag_number))


def _stored[Stored: StoredEvent](cls: type[Stored], event: Event, prefix: str, **more: Any) -> Stored:
    metadata = metadata_of(event)
    originator_id: UUID | str = event.stream.removeprefix(prefix)
    if HAS_METADATA:
        more["uuid"] = event.uuid
        more["metadata"] = {key: value for key, value in metadata.items() if key not in _OWN}
    elif metadata.get(ID_TYPE) == "uuid":
        originator_id = UUID(str(originator_id))
    return cls(
        originator_id=originator_id,
        originator_version=metadata.get(VERSION, event.version),
        topic=event.type,
        state=event.data,
        **more,
    )


def metadata_of(event: Event) -> dict[str, Any]:
    """An event's metadata, or nothing if it is not a JSON object."""
    try:
        return _read_json(event.metadata)
    except msgspec.DecodeError:  # not ours
        return {}
