"""The errors that consumer groups store, which may quote the event on which a handler failed.

Such an error goes when its event is erased or deleted (rule 107). An erasure in a group's stream removes
only errors (`DeletionState.errors_only`), and the node submits it (`node.retention.stored_errors`). A
repository in PostgreSQL rewrites the row instead (`postgres.stored_errors`).

Scavenging removes the errors of resolved failures in the same way (`groups.resolved_errors`).

A link to a parked event is in that event's partition, so readers omit its error without waiting for that.

A handler that gets an event which is already erased cannot quote it. The metadata of such a record has the
position at which the event's partition ended then, and the error stays until the next removal in the
event's stream. Earlier releases ignore the metadata, and remove the error.
"""

from __future__ import annotations

from typing import Annotated, Protocol

import msgspec

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.chunks import PackedEvent
from allsource.storage.model.stream_names.groups import FAILED, PARKED

CRASHED = "members crashed while they handled it"
"""Part of the error of an event that was parked for crashes. A link cannot have a key for that, because
release 0.2 rejects unknown keys."""
HELD_UP = "an earlier event of its stream is parked"
WHOLE_BATCH = "its whole batch was parked; only the error of a single event is stored"
LOST = "parked before a restore, which lost the error"
REMOVED = "the error was removed, because its event was erased or deleted"
_REMOVED_CRASH = f"{CRASHED}; {REMOVED}"
_WITHOUT_QUOTATIONS = frozenset(("", CRASHED, HELD_UP, WHOLE_BATCH, LOST, REMOVED, _REMOVED_CRASH))

RESOLVED_EVERY_US = 600_000_000
"""How often a store with deletions looks for resolved errors by itself, which reads all their streams."""

_Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]


class StoredError(msgspec.Struct, frozen=True):
    """An error, and the event that caused it."""

    error: str
    stream: str
    position: _Number
    version: _Number = 0
    """Only a link has it."""
    partition: _Number = 0
    """Only a failure has it."""


class ErrorMetadata(msgspec.Struct, frozen=True):
    """The metadata of a record whose error is about an event that was already erased."""

    erased_as_of: _Number


class Removed(Protocol):
    """What was removed from the streams of a partition (`DeletionView`)."""

    def is_removed(self, stream: str, version: int) -> bool: ...

    def has_record_after(self, stream: str, position: int) -> bool: ...


_decode = msgspec.json.Decoder(StoredError).decode
_decode_metadata = msgspec.json.Decoder(ErrorMetadata).decode


def erased_as_of(metadata: bytes) -> int:
    """The position in the metadata of a record with an error; 0 if the handler may have seen the data."""
    try:
        return _decode_metadata(metadata).erased_as_of if metadata else 0
    except (ValueError, RecursionError, msgspec.MsgspecError):
        return 0


def is_outdated(link: StoredError, metadata: bytes, removed: Removed) -> bool:
    """Whether an error must go. `metadata` is that of its record."""
    if not removed.is_removed(link.stream, link.version):
        return False
    position = erased_as_of(metadata)
    return not position or removed.has_record_after(link.stream, position)


def error_in(event_type: str, data: bytes) -> StoredError | None:
    """The error in an event of a group's stream, if it may quote an event."""
    if event_type not in (PARKED, FAILED):
        return None
    try:
        stored = _decode(data)
    except (ValueError, RecursionError, msgspec.MsgspecError):  # any consumer of the group may append
        return None
    has_event = stored.position and stored.stream and (stored.version or event_type == FAILED)
    return stored if has_event and stored.error not in _WITHOUT_QUOTATIONS else None


def without_error(event_type: str, data: bytes, *, may_grow: bool = True) -> bytes:
    """The data of an event in a group's stream, with a fixed text in place of its error."""
    stored = error_in(event_type, data)
    if stored is None:
        return data
    record = msgspec.json.decode(data, type=dict[str, msgspec.Raw])
    text, shortest = (_REMOVED_CRASH, CRASHED) if CRASHED in stored.error else (REMOVED, "")
    return msgspec.json.encode({**record, "error": text if may_grow else shortest})


def served_link(event: PackedEvent, removed: Removed) -> PackedEvent:
    """An event of a group's stream, without its error if it is a link whose error must go."""
    event_id, event_type, data, metadata, encoding = event
    link = error_in(event_type, data) if event_type == PARKED else None
    if link is None or not is_outdated(link, metadata, removed):
        return event
    return event_id, event_type, without_error(event_type, data), metadata, encoding
