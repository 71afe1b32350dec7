"""The metadata and labels that a context adds to appends, and the keys that record an event's cause.

Inside `with allsource.context(metadata={"actor": "ada"})`, each appended event gets that key. A handler
runs in a context that names the handled event as the cause (`caused_by`).

A retry can run in another context, and so get other metadata and labels. The append therefore sets
`compares_data`, and the leader ignores those differences.

A `PackedEvent` is the tuple `(id, type, data, metadata, encoding)`.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.chunks import Chunk, pack_chunks, unpack_chunks
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import JSON, Event
from allsource.storage.model.json_text import json_of
from allsource.storage.model.labels import check_label, labels_of
from allsource.storage.model.partition import SYSTEM_PREFIX

CAUSATION_ID = "causation_id"
CAUSATION_STREAM = "causation_stream"
CAUSATION_VERSION = "causation_version"
"""With the stream, it locates the cause: no index finds every event by its id."""
CORRELATION_ID = "correlation_id"
CORRELATION_LABEL = "correlation:"
"""The prefix of the label by which the effects of an event are found."""
_CAUSE_KEYS = (CAUSATION_ID, CAUSATION_STREAM, CAUSATION_VERSION, CORRELATION_ID)

_decode_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class AppendContext(NamedTuple):
    """The metadata and labels that are added to every append in a block of code."""

    metadata: Mapping[str, bytes] = {}
    """By key, the JSON text of a value."""
    labels: tuple[str, ...] = ()

    def within(self, outer: AppendContext | None) -> AppendContext:
        """Both contexts together. This one's values take precedence."""
        if outer is None:
            return self
        return AppendContext({**outer.metadata, **self.metadata}, _joined(outer.labels, self.labels))

    def keeping_cause_of(self, outer: AppendContext | None) -> AppendContext:
        """Like `within`, but the cause in `outer` takes precedence. Suppose that A has caused B, and B's
        handler copies B's metadata into its context. Its appends must still name B as their cause."""
        both = self.within(outer)
        if outer is None or CAUSATION_ID not in outer.metadata:
            return both
        cause = {key: raw for key, raw in outer.metadata.items() if key in _CAUSE_KEYS}
        return both._replace(metadata={**both.metadata, **cause})


NO_CONTEXT = AppendContext()


def context_of(metadata: Mapping[str, Any], labels: Iterable[str] = ()) -> AppendContext:
    """Build a context. Raises `InvalidRequest` for a value that is not JSON, or an invalid label."""
    members = _decode_members(json_of(dict(metadata), "metadata"))
    return AppendContext({key: bytes(raw) for key, raw in members.items()}, labels_of("labels", labels))


def correlation_of(event: Event) -> str:
    """The `correlation_id` that the event's effects get: its own if that fits into a label, or its id."""
    raw = (members_of(event.metadata) or {}).get(CORRELATION_ID)
    with suppress(ValueError, InvalidRequest):
        if raw is not None and (correlation := msgspec.json.decode(raw, type=str)):
            check_label(CORRELATION_LABEL + correlation)
            return correlation
    return str(event.uuid)


def caused_by(event: Event) -> AppendContext:
    """The context of this event's handler."""
    correlation = correlation_of(event)
    metadata = {
        CAUSATION_ID: str(event.uuid),
        CAUSATION_STREAM: event.stream,
        CAUSATION_VERSION: event.version,
        CORRELATION_ID: correlation,
    }
    encode = msgspec.json.encode
    return AppendContext(
        {key: encode(each) for key, each in metadata.items()}, (CORRELATION_LABEL + correlation,)
    )


def members_of(metadata: bytes) -> dict[str, msgspec.Raw] | None:
    """The JSON text of each value in the metadata, by key; None if it is not a JSON object."""
    try:
        return _decode_members(metadata) if metadata and metadata != b"null" else {}
    except ValueError, RecursionError:
        return None


def is_for_system(request: AppendRequest) -> bool:
    """Whether it appends to a system stream, and so gets nothing from a context."""
    return any(part.stream.startswith(SYSTEM_PREFIX) for part in request.parts)


def with_context(request: AppendRequest, context: AppendContext, *, compress: bool) -> AppendRequest:
    """Add the context to the events and timers. System streams and erased events get nothing."""

    def add_context(
        chunks: tuple[Chunk, ...], labels: tuple[str, ...]
    ) -> tuple[tuple[Chunk, ...], tuple[str, ...]]:
        events = unpack_chunks(chunks)
        if any(event[2:] == (b"", b"", JSON) for event in events):  # an erased event
            return chunks, labels
        if context.metadata:
            merged = [
                (event_id, event_type, data, _merged(metadata, context.metadata), encoding)
                for event_id, event_type, data, metadata, encoding in events
            ]
            chunks = pack_chunks(merged, compress=compress)
        return chunks, _joined(labels, context.labels)

    if context == NO_CONTEXT or is_for_system(request):
        return request
    parts, all_labels, timers = [], [], []
    for part, part_labels in zip(request.parts, request.labels or [()] * len(request.parts), strict=True):
        chunks, labels = add_context(part.chunks, part_labels)
        parts.append(part._replace(chunks=chunks))
        all_labels.append(labels)
    for timer in request.timers:
        chunks, labels = add_context(timer.chunks, timer.labels)
        timers.append(timer._replace(chunks=chunks, labels=labels))
    return request._replace(
        parts=tuple(parts), labels=tuple(all_labels) if any(all_labels) else (), timers=tuple(timers)
    )


def _merged(metadata: bytes, added: Mapping[str, bytes]) -> bytes:
    """Add the missing keys to the metadata, without encoding it again. Only a JSON object gets keys."""
    if (members := members_of(metadata)) is None:
        return metadata
    new = [b"%b:%b" % (msgspec.json.encode(key), raw) for key, raw in added.items() if key not in members]
    if not new:
        return metadata
    start = metadata.rstrip().removesuffix(b"}") + b"," if members else b"{"
    return start + b",".join(new) + b"}"


def _joined(labels: tuple[str, ...], added: tuple[str, ...]) -> tuple[str, ...]:
    return labels_of("labels", labels + added) if labels and added else labels or added
