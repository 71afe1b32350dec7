"""Removes the errors that consumer groups have stored about deleted or erased events (rule 107).

A handler's error may quote its event. Groups store errors in two kinds of record: a *link* points to a
*parked* event, which the group has set aside, and a *failure* says why a member stopped or retries. This
module finds the error in a record, and replaces it with a fixed text.

A store removes such errors in the background (`upkeep.stored_errors`). A link is in the same partition
as its event, so a read can also hide its error at once (`served_link`).

A handler cannot quote an event that was already erased when it was delivered. The record then has
`ErrorMetadata`, and keeps its error until the next removal from the event's stream.
"""

from typing import Annotated, Protocol

import msgspec

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.chunks import PackedEvent
from allsource.storage.model.stream_names.groups import FAILED, PARKED

CRASHED = "members crashed while they handled it"
"""The text that marks an event as parked because members crashed. It is stored as part of the error."""
HELD_UP = "an earlier event of its stream is parked"
"""It stays stored after that event is discarded or replayed, so users get `NOT_TRIED` instead."""
NOT_TRIED = "not tried yet: it was parked behind an earlier event of its stream"
WHOLE_BATCH = "its whole batch was parked; only the error of a single event is stored"
LOST = "parked before a restore, which lost the error"
REMOVED = "the error was removed, because its event was erased or deleted"
UNHANDLED_ERASURE = (
    "the read model may still have the data of erased events. Pass `on_erased` and replay this notice, or"
    " rebuild the read model"
)
_REMOVED_CRASH = f"{CRASHED}; {REMOVED}"
HIDDEN = "the error is shown only to users who may read its stream"
_WITHOUT_QUOTATIONS = frozenset(
    ("", CRASHED, HELD_UP, NOT_TRIED, WHOLE_BATCH, LOST, REMOVED, UNHANDLED_ERASURE, _REMOVED_CRASH)
)
"""The library's own error texts. They quote no event, so they are never removed."""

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
    subject: str = ""
    """If the event is a notice, the stream that it is about. Its readers may see the error."""


class ErrorMetadata(msgspec.Struct, frozen=True):
    """The metadata of a record whose error is about an event that was already erased."""

    erased_as_of: _Number
    """The last position of the event's partition when the error was recorded."""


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
    except ValueError, RecursionError, msgspec.MsgspecError:
        return 0


def is_outdated(link: StoredError, metadata: bytes, removed: Removed) -> bool:
    """Whether an error must be removed, because its event was. `metadata` is that of the error's record."""
    if not removed.is_removed(link.stream, link.version):
        return False
    position = erased_as_of(metadata)
    # Either the handler saw the event's data, or the stream has had another removal since the error.
    return not position or removed.has_record_after(link.stream, position)


def error_in(event_type: str, data: bytes) -> StoredError | None:
    """The error in an event of a group's stream, if it may quote an event."""
    if event_type not in (PARKED, FAILED):
        return None
    try:
        stored = _decode(data)
    except ValueError, RecursionError, msgspec.MsgspecError:  # a consumer can append any bytes
        return None
    # Whether the record identifies an event. Only a link needs a version for that.
    has_event = stored.position and stored.stream and (stored.version or event_type == FAILED)
    return stored if has_event and stored.error not in _WITHOUT_QUOTATIONS else None


def in_place_of(error: str, text: str = REMOVED) -> str:
    """The text that replaces an error. It still tells whether members crashed."""
    return error if error in _WITHOUT_QUOTATIONS else f"{CRASHED}; {text}" if CRASHED in error else text


def without_error(event_type: str, data: bytes, *, may_grow: bool = True, text: str = REMOVED) -> bytes:
    """The data of an event in a group's stream, with `text` in place of its error. Without
    `may_grow`, the text is the shortest possible, so that the event still fits into its chunk."""
    stored = error_in(event_type, data)
    if stored is None:
        return data
    record = msgspec.json.decode(data, type=dict[str, msgspec.Raw])
    shortest = CRASHED if CRASHED in stored.error else ""
    return msgspec.json.encode(
        {**record, "error": in_place_of(stored.error, text) if may_grow else shortest}
    )


def served_link(event: PackedEvent, removed: Removed) -> PackedEvent:
    """An event of a group's stream as readers get it: a link loses an outdated error."""
    event_id, event_type, data, metadata, encoding = event
    link = error_in(event_type, data) if event_type == PARKED else None
    if link is None or not is_outdated(link, metadata, removed):
        return event
    return event_id, event_type, without_error(event_type, data), metadata, encoding
