"""Decides whether a snapshot may hold data that was removed from its stream (rule 107).

A snapshot of an `Aggregate` names its stream, and what had been removed from it before its events were
read. The module for the `eventsourcing` library takes snapshots only of streams that have lost nothing.
Neither loads a snapshot once more is removed, so removing that snapshot changes no result.
"""

import msgspec

from allsource.storage.model.answers import Removals
from allsource.storage.model.events import Event
from allsource.storage.model.stream_names.snapshots import (
    SNAPSHOT,
    aggregate_stream,
    prefix_in,
    prefixes_for,
)


class Source(msgspec.Struct, frozen=True):
    """The stream that a snapshot was taken of, and what had been removed from it by then."""

    stream: str
    removals: Removals = Removals()

    def has_lost_more(self, now: Removals | None) -> bool:
        """`now` must have been read after the snapshot. It is None if the stream is deleted."""
        return now not in (Removals(), self.removals)


class _OfEventsourcing(msgspec.Struct):
    originator_version: int


_decode_source = msgspec.json.Decoder(Source).decode
_decode_eventsourcing = msgspec.json.Decoder(_OfEventsourcing).decode


def source_of(event: Event) -> Source | None:
    """The source of an event in a snapshot stream; None if the event is erased, or is no snapshot."""
    try:
        if stream := aggregate_stream(event.stream):
            _decode_eventsourcing(event.metadata)
            return Source(stream)
        source = _decode_source(event.metadata)
    except ValueError, RecursionError:  # a user can append any bytes
        return None
    is_own = prefix_in(event.stream) in (None, *prefixes_for(source.stream))
    return source if is_own and event.type == SNAPSHOT else None
