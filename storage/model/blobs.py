"""Deprecated: the functions that release 0.1 had for blobs. `chunks` replaces them.

A blob is the packed events of one stream, in the layout of an uncompressed chunk of any length.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from allsource.storage.model import chunks
from allsource.storage.model.errors import Corrupt, InvalidRequest
from allsource.storage.model.events import Event, NewEvent, too_many_events
from allsource.storage.model.packing import pack


def encode_blob(events: Iterable[NewEvent]) -> bytes:
    """The blob of these events, in order."""
    return pack(list(events))


def decode_blob(
    blob: bytes, *, stream: str, partition: int, first_version: int, first_position: int, timestamp_us: int
) -> list[Event]:
    """The stored events of a blob."""
    return [
        Event(stream, first_version + offset, partition, first_position + offset, timestamp_us, *fields)
        for offset, fields in enumerate(_unpack(blob))
    ]


def check_blob(blob: bytes, *, events_max: int, event_bytes_max: int) -> tuple[int, bytes]:
    """The number of events and the first id of an untrusted blob; raises `InvalidRequest` or `TooLarge`."""
    if (claimed := chunks.array_length(blob)) > events_max:
        raise too_many_events(events_max, claimed)
    try:
        packed = chunks.pack_chunks(_unpack(blob), compress=False)
    except Corrupt as error:
        raise InvalidRequest(
            "a blob is an array of events, each [id, type, data, metadata, encoding]"
        ) from error
    checked = chunks.check_chunks(packed, events_max=events_max, event_bytes_max=event_bytes_max)
    return checked.count, checked.first_id


def same_content(one: bytes, other: bytes) -> bool:
    """Whether two blobs hold the same events."""
    return one == other or _unpack(one) == _unpack(other)


def blob_ids(blob: bytes) -> Sequence[bytes]:
    """The event ids in a blob, in order."""
    return [event[0] for event in _unpack(blob)]


def _unpack(blob: bytes) -> list[chunks.PackedEvent]:
    return chunks.unpack_chunk(chunks.Chunk(chunks.array_length(blob), len(blob), chunks.PLAIN, blob))
