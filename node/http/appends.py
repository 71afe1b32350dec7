"""Validates the body of an append and builds an `AppendRequest`, with errors that name the field.

::

    body   = {"expected_version"?: expected, "events": [event, ...]}            one stream, in the path
    body   = {"streams"?: [{"stream", "expected_version"?, "events"}, ...],     several, atomically
              "expected_tag"?: number, "marks"?: [mark, ...], "partition"?: number}
    mark   = {"name": str, "position": number, "generation"?: number}
    event  = {"id"?: UUID, "type": str, "data": value, "metadata"?: value,
              "encoding"?: "json" | "base64", "metadata_encoding"?: "json" | "base64"}

`expected_version` defaults to "any". Without an `id` the node generates one, so retries are idempotent only
with ids. In a JSON body, `data` is any JSON value and is stored byte for byte. In a msgpack body it is bin:
binary data, or JSON text with `"encoding": "json"`. Marks without streams need `partition`.

`json_bodies` and `msgpack_bodies` decode their formats into the same drafts, which this module takes.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple
from uuid import UUID

from allsource.cluster.protocol.requests import AppendRequest
from allsource.config.schema import Limits
from allsource.storage.model.append import (
    AppendPart,
    check_expected_tag,
    check_marks,
    partition_of_append,
    too_many_bytes,
)
from allsource.storage.model.arguments import NUMBER_MAX, describe_value
from allsource.storage.model.chunks import pack_chunks, unpack_chunks
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import InvalidRequest, TooLarge
from allsource.storage.model.events import (
    BINARY,
    JSON,
    SAME_ID,
    check_event_type,
    event_too_large,
    new_event_id,
    too_many_events,
)
from allsource.storage.model.expected import ANY, parse_expected
from allsource.storage.model.json_text import compacted
from allsource.storage.model.partition import DELETIONS, POLICY_STREAM, check_own_stream, check_stream_id

UUID_FORM = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")

NO_PARTITION = -1


class Content(NamedTuple):
    """An event's data or metadata as it is stored."""

    raw: bytes
    encoding: int = JSON


class EventDraft(NamedTuple):
    """A decoded event. Only the presence of `type` and `data` has been checked."""

    type: Any
    data: Content
    metadata: Content | None
    id: Any


class StreamDraft(NamedTuple):
    """What a body appends to one stream. `stream` is None if the URL names it."""

    stream: Any = None
    expected_version: Any = "any"
    events: Sequence[EventDraft] = ()


class AppendDraft(NamedTuple):
    """A decoded append. Omitted fields are None or empty."""

    streams: Sequence[StreamDraft] = ()
    expected_tag: Any = None
    marks: Sequence[Mapping[str, Any]] = ()
    partition: Any = None


def event_draft(
    fields: Mapping[str, Any], where: str, content: Callable[[Any, str, str, str | None], Content]
) -> EventDraft:
    """The event with these fields. `content` decodes data or metadata in the body's format. It takes the
    value, its location, the key of its encoding and that encoding."""

    def decoded(key: str, encoding_key: str) -> Content:
        encoding = content_encoding(fields.get(encoding_key), f"{where}{encoding_key}")
        return content(fields[key], f"{where}{key}", encoding_key, encoding)

    data = decoded("data", "encoding")
    metadata = None if fields.get("metadata") is None else decoded("metadata", "metadata_encoding")
    return EventDraft(fields["type"], data, metadata, fields.get("id"))


def content_encoding(value: Any, where: str) -> str | None:
    """The value of `encoding` or `metadata_encoding`, checked."""
    if value not in (None, "json", "base64"):
        raise InvalidRequest(f'{where}: must be "json" or "base64", not {str(value)[:40]!r}')
    encoding: str | None = value
    return encoding


def from_base64(text: bytes | None, where: str) -> Content:
    """The bytes that a string holds in base64. `text` is None if the value is not a string."""
    if text is None:
        raise InvalidRequest(f"{where}: base64 must be a string")
    try:
        return Content(base64.b64decode(text, validate=True), BINARY)
    except ValueError as error:
        raise InvalidRequest(f"{where}: not valid base64: {error}") from error


def request_of(
    draft: AppendDraft, limits: Limits, partitions: int, stream: str | None = None
) -> AppendRequest:
    """The request of `POST /v1/append`, or of `POST /v1/streams/{stream}/events` with that `stream`."""
    if stream is not None:
        _check_reserved(stream, parse_expected(draft.streams[0].expected_version), limits)
        parts = [_part(stream, draft.streams[0], "", limits)]
    elif draft.streams or draft.marks:
        parts = [_named_part(part, f"streams[{i}]", limits) for i, part in enumerate(draft.streams)]
    else:
        raise InvalidRequest("streams: must be a list of at least one, unless there are marks")
    marks = tuple([Mark(mark["name"], mark["position"], mark.get("generation", 0)) for mark in draft.marks])
    check_marks(marks)
    expected_tag = _number(draft.expected_tag, "expected_tag", ANY)
    request = AppendRequest(
        tuple(parts), expected_tag, marks, _number(draft.partition, "partition", NO_PARTITION)
    )
    if request.expected_tag != ANY:
        check_expected_tag(request)
    partition_of_append(request, partitions)
    _check_count(sum(len(part.events) for part in draft.streams), limits)
    size = sum(part.size for part in parts)
    if size > limits.append_bytes_max:
        raise too_many_bytes(limits.append_bytes_max, size)
    return request


def as_format_1_stored(request: AppendRequest) -> AppendRequest:
    """The request with its JSON data and metadata encoded again, as the HTTP API of 0.1 stored them."""

    def encoded_again(part: AppendPart) -> AppendPart:
        events = [
            (id_, type_, compacted(data) if encoding == JSON else data, compacted(metadata), encoding)
            for id_, type_, data, metadata, encoding in unpack_chunks(part.chunks)
        ]
        return part._replace(chunks=pack_chunks(events, compress=False))

    return request._replace(parts=tuple(map(encoded_again, request.parts)))


def _check_reserved(stream: str, expected: int, limits: Limits) -> None:
    if stream.startswith(DELETIONS):  # only the deletion routes write there, and they audit it
        raise InvalidRequest(f"streams that begin with {DELETIONS} are reserved for deletion records")
    if stream == POLICY_STREAM:
        raise InvalidRequest(f"stream {stream!r} is reserved for retention policies; use PUT /v1/retention")
    if limits.reserved_streams != "allow":
        check_own_stream(stream, expected)


def _number(value: Any, key: str, default: int) -> int:
    if value is None:
        return default
    if type(value) is not int or not 0 <= value <= NUMBER_MAX:
        raise InvalidRequest(f"{key}: must be a non-negative integer, not {describe_value(value)}")
    return value


def _named_part(draft: StreamDraft, where: str, limits: Limits) -> AppendPart:
    expected = parse_expected(draft.expected_version)
    try:
        check_stream_id(draft.stream)
        _check_reserved(draft.stream, expected, limits)
    except InvalidRequest as error:
        raise InvalidRequest(f"{where}.stream: {error.message}") from error
    return _part(draft.stream, draft, f"{where}.", limits)


def _check_count(count: int, limits: Limits) -> None:
    if count > limits.append_events_max:
        raise too_many_events(limits.append_events_max, count)


def _part(stream: str, draft: StreamDraft, where: str, limits: Limits) -> AppendPart:
    expected = parse_expected(draft.expected_version)
    if not draft.events:
        raise InvalidRequest(f"{where}events: must be a list of at least one")
    _check_count(len(draft.events), limits)
    packed = [_event(event, f"{where}events[{i}]", limits) for i, event in enumerate(draft.events)]
    if len({event[0] for event in packed}) != len(packed):
        raise InvalidRequest(f"{where}events: {SAME_ID}")
    return AppendPart(stream, expected, pack_chunks(packed, compress=False))


def _event(draft: EventDraft, where: str, limits: Limits) -> tuple[bytes, str, bytes, bytes, int]:
    """One event as a chunk holds it (see `storage.model.chunks`)."""
    try:
        check_event_type(draft.type)
    except InvalidRequest as error:
        raise InvalidRequest(f"{where}.type: {error.message}") from error
    data, encoding = draft.data
    metadata = b"" if draft.metadata is None else draft.metadata.raw
    if len(data) + len(metadata) > limits.event_bytes_max:
        raise located(where, event_too_large(limits.event_bytes_max, len(data) + len(metadata)))
    return _event_id(draft.id, where), draft.type, data, metadata, encoding


def _event_id(value: Any, where: str) -> bytes:
    if value is None:
        return new_event_id()
    if isinstance(value, bytes) and len(value) == 16:
        return value
    if isinstance(value, str) and UUID_FORM.fullmatch(value):
        return UUID(value).bytes
    raise InvalidRequest(f"{where}.id: an id is a UUID like 0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c")


def located(where: str, error: TooLarge) -> TooLarge:
    """The same error, prefixed with its location in the body."""
    return TooLarge(f"{where}: {error.message}", **error.details)
