"""Recognizes a CloudEvent that a broker delivers again in another trace.

The trace attributes are part of the stored metadata, so the leader rejects such a delivery as an id
conflict. The node then reads the stored events, and submits the append again with their metadata. The
leader still decides whether it is a duplicate, and the first delivery's trace stays stored.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from allsource.cluster.protocol.requests import AppendRequest, PartitionPage, ReadPartition
from allsource.node.http.cloudevents.attributes import TRACE, from_metadata
from allsource.storage.model.append import AppendPart
from allsource.storage.model.chunks import pack_chunks, unpack_chunks
from allsource.storage.model.events import JSON, Event

_WHITE_SPACE = b" \t\r\n"
_TRACE_BYTES_MAX = 2048
"""The room per event for a stored trace, which bounds the read. A usual trace has under 600 bytes."""


async def stored_pages(
    asked: AppendRequest,
    partition: int,
    position: int,
    read: Callable[[ReadPartition], Awaitable[PartitionPage]],
) -> list[PartitionPage]:
    """The pages from `position` on that would hold this append. Reading stops early if the stored events
    are so much larger that they cannot be the same."""
    left = sum(chunk.count for part in asked.parts for chunk in part.chunks)
    bytes_left = sum(part.size for part in asked.parts) + left * _TRACE_BYTES_MAX
    pages = []
    while left > 0 and bytes_left > 0:
        page = await read(ReadPartition(partition, position, left))
        count = sum(piece.take for piece in page.slices)
        if not count:
            break
        pages.append(page)
        position, left = position + count, left - count
        bytes_left -= sum(piece.chunk.raw_size * piece.take // piece.chunk.count for piece in page.slices)
    return pages


def as_first_delivered(asked: AppendRequest, pages: list[PartitionPage]) -> AppendRequest | None:
    """The append as it is stored in `pages`, or None if it differs in more than its trace."""
    stored = {event.id: event for page in pages for event in page.events()}
    parts = []
    for part in asked.parts:
        if (same := _part_as_stored(part, stored)) is None:
            return None
        parts.append(same)
    return asked._replace(parts=tuple(parts))


def _part_as_stored(part: AppendPart, stored: Mapping[bytes, Event]) -> AppendPart | None:
    events = []
    for id_, type_, data, metadata, encoding in unpack_chunks(part.chunks):
        first = stored.get(id_)
        if first is None or _without_trace(first.metadata) != _without_trace(metadata):
            return None
        # Release 0.2 stored the white space around a JSON body in binary mode.
        if data not in (first.data, first.data.strip(_WHITE_SPACE) if encoding == JSON else None):
            return None
        events.append((id_, type_, first.data, first.metadata, encoding))
    return part._replace(chunks=pack_chunks(events, compress=False))


def _without_trace(metadata: bytes) -> tuple[dict[str, str], bool]:
    attributes, has_data = from_metadata(metadata)
    return {name: repr(value) for name, value in attributes.items() if name not in TRACE}, has_data
