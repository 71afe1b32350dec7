"""Decodes requests that carry CloudEvents into drafts of an append (`appends`).

The HTTP binding has three modes (cloudevents/bindings/http-protocol-binding.md in the specification):
structured (one event as JSON), batched (a list of them) and binary (the data as the body, and the
attributes in `ce-...` headers).

A broker may deliver an event again in another trace. The trace attributes are part of the stored metadata,
so the leader rejects such a delivery as an id conflict. The node then reads the stored events, and submits
the append again with their metadata. The leader still decides whether it is a duplicate, and the first
delivery's trace stays stored.
"""

import json
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from enum import Enum
from itertools import groupby
from operator import attrgetter
from typing import Any, NamedTuple
from urllib.parse import unquote_to_bytes

import msgspec
from msgspec import UNSET, Raw, UnsetType

from allsource.cluster.protocol.requests import AppendRequest, PartitionPage, ReadPartition
from allsource.node.http import rawjson
from allsource.node.http.appends import AppendDraft, Content, EventDraft, StreamDraft
from allsource.node.http.bodies import UnsupportedBody
from allsource.node.http.cloudevents.attributes import (
    BATCH,
    LABELS,
    REQUIRED,
    STRUCTURED,
    TRACE,
    check_attributes,
    event_id,
    from_metadata,
    to_metadata,
    value_of,
)
from allsource.node.http.json_bodies import base64_content, json_content
from allsource.storage.model.appends.append import AppendPart
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.chunks import pack_chunks, unpack_chunks
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import BINARY, JSON, Event
from allsource.storage.model.labels import labels_of

EFFORT = 2
"""The cost of decoding CloudEvents relative to a native body of the same size. It is 1.4 with seven
attributes, and more if they are short."""

_PREFIX = "ce-"
_KIND = "datacontenttype"
_QUOTED = re.compile(r'"((?:[^"\\]++|\\.)*+)"')
_BAD_PERCENT = re.compile(r"%(?![0-9a-fA-F]{2})")

_TRACE_BYTES_MAX = 2048
"""The room per event for a stored trace, which bounds the read. A usual trace has under 600 bytes."""


class Mode(Enum):
    """How a request carries CloudEvents."""

    STRUCTURED = "one event as JSON"
    BATCHED = "a list of events as JSON"
    BINARY = "data as the body, attributes as headers"


class CloudEventDraft(NamedTuple):
    """An event, its subject and its own labels."""

    subject: str | None
    event: EventDraft
    labels: tuple[str, ...]


class _CloudEvent(rawjson.OpenItem):
    data: Raw | UnsetType = UNSET
    data_base64: Raw | UnsetType = UNSET


def mode_of(headers: Mapping[str, str]) -> Mode | None:
    """The mode of a request; None: it carries no CloudEvents."""
    kind = headers.get("Content-Type", "").partition(";")[0].strip().lower()
    if kind == STRUCTURED:
        return Mode.STRUCTURED
    if kind == BATCH:
        return Mode.BATCHED
    if kind.startswith("application/cloudevents"):
        raise UnsupportedBody(f"CloudEvents are read as {STRUCTURED} or {BATCH}, or in binary mode")
    return Mode.BINARY if any(f"{_PREFIX}{name}" in headers for name in REQUIRED) else None


def cloud_events(
    mode: Mode, headers: Iterable[tuple[str, str]], body: bytes, events_max: int, stream: str | None = None
) -> Sequence[CloudEventDraft]:
    """The events of a request, for this `stream` or for those that are their subjects; raises
    `InvalidRequest` and `TooLarge`."""
    if mode is Mode.BINARY:
        return [_from_binary(headers, body, stream)]
    if mode is Mode.STRUCTURED:
        return [_from_json(rawjson.decode(body, _CloudEvent, 1), "", stream)]
    events = rawjson.decode_each(body, _CloudEvent, events_max)
    return [_from_json(fields, f"[{number}].", stream) for number, fields in enumerate(events)]


def append_in(
    mode: Mode,
    headers: Iterable[tuple[str, str]],
    body: bytes,
    events_max: int,
    stream: str | None,
    expected: str | int | None,
    labels: Sequence[str] = (),
) -> AppendDraft:
    """The append to `stream` at the `expected` version, with these `labels` besides each event's own.
    Without a `stream`, each event's subject names its stream."""
    version = "any" if expected is None else expected
    events = cloud_events(mode, headers, body, events_max, stream)
    if stream is not None:
        return AppendDraft(_parts(None, version, events, labels) or [StreamDraft(None, version)])
    by_subject: dict[str, list[CloudEventDraft]] = {}
    for number, draft in enumerate(events):
        if draft.subject is None:
            raise InvalidRequest(
                f"[{number}].subject: is missing; on this route it names the event's stream"
            )
        by_subject.setdefault(draft.subject, []).append(draft)
    return AppendDraft(
        [part for subject, own in by_subject.items() for part in _parts(subject, version, own, labels)]
    )


def _parts(
    stream: str | None, version: str | int, events: Sequence[CloudEventDraft], labels: Sequence[str]
) -> list[StreamDraft]:
    """One part for each run of a stream's events that have the same labels."""
    return [
        StreamDraft(stream, "any" if number else version, [draft.event for draft in run], (*own, *labels))
        for number, (own, run) in enumerate(groupby(events, attrgetter("labels")))
    ]


# -- structured


def _from_json(fields: dict[str, Any], where: str, stream: str | None) -> CloudEventDraft:
    data, packed = fields.pop("data", None), fields.pop("data_base64", None)
    values = {name: value_of(raw) for name, raw in fields.items() if raw != b"null"}
    if data is not None and packed is not None:
        raise InvalidRequest(f"{where}data: cannot be combined with data_base64; send only one of them")
    if packed is not None:
        content: Content | None = base64_content(packed, f"{where}data_base64")
    elif data is not None:
        content = json_content(data, f"{where}data")
    else:
        content = None
    return _draft(values, content, where, stream)


def _draft(
    attributes: dict[str, Any], content: Content | None, where: str, stream: str | None
) -> CloudEventDraft:
    check_attributes(attributes, where)
    labels = _labels_in(attributes.pop(LABELS), f"{where}{LABELS}") if LABELS in attributes else ()
    metadata = Content(to_metadata(attributes, where, has_data=content is not None))
    subject = attributes.get("subject")
    id = event_id(stream or subject or "", attributes["source"], attributes["id"])
    event = EventDraft(attributes["type"], content or Content(b"null"), metadata, id)
    return CloudEventDraft(subject, event, labels)


def _labels_in(value: object, where: str) -> tuple[str, ...]:
    try:
        return labels_of("it", msgspec.json.decode(str(value), type=list[str]))
    except msgspec.DecodeError:
        raise InvalidRequest(
            f'{where}: must be the text of a JSON array, such as ["door:7"], not {describe_value(value)}'
        ) from None
    except InvalidRequest as error:
        raise type(error)(f"{where}: {error.message}", **error.details) from None


# -- binary


def _from_binary(headers: Iterable[tuple[str, str]], body: bytes, stream: str | None) -> CloudEventDraft:
    attributes: dict[str, Any] = {}
    for header, value in headers:
        name = _name_in(header.lower())
        if name in attributes:
            raise InvalidRequest(f"header {header}: appears twice")
        if name:
            attributes[name] = value if name == _KIND else _decoded(value, header)
    content = _content(body, attributes.get(_KIND, "")) if body else None
    return _draft(attributes, content, "", stream)


def _name_in(header: str) -> str:
    """The attribute that a header carries; empty if none."""
    if header == "content-type":
        return _KIND
    if header == f"{_PREFIX}{_KIND}":
        raise InvalidRequest(f"header {header}: in binary mode, use Content-Type instead")
    return header.removeprefix(_PREFIX) if header.startswith(_PREFIX) else ""


def _decoded(value: str, header: str) -> str:
    """Decode a header's value: remove quotes, then one round of percent-encoding (§3.1.3.2)."""
    if quoted := _QUOTED.fullmatch(value):
        value = re.sub(r"\\(.)", r"\1", quoted[1])
    try:
        if _BAD_PERCENT.search(value):
            raise ValueError("% without two hexadecimal digits")
        return unquote_to_bytes(value.encode(errors="surrogateescape")).decode()
    except ValueError as error:
        raise InvalidRequest(f"header {header}: not percent-encoded UTF-8: {error}") from error


def _content(body: bytes, kind: str) -> Content:
    """The data of a binary-mode event. JSON stays JSON, and text becomes a JSON string."""
    media, _, parameters = kind.lower().partition(";")
    media = media.strip()
    if media.endswith(("/json", "+json")):
        try:
            return Content(rawjson.value_in(body))
        except InvalidRequest as error:
            raise InvalidRequest(f"the body must be {media}: {error.message}") from error
    is_utf8 = "charset" not in parameters or "utf-8" in parameters
    if is_utf8 and (media.startswith("text/") or media.endswith(("/xml", "+xml"))):
        try:
            return Content(json.dumps(body.decode(), ensure_ascii=False).encode())
        except UnicodeDecodeError:
            pass  # another encoding: store it as bytes
    return Content(body, BINARY)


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
        # A stored JSON body may still have the white space that was around it in binary mode.
        if data not in (first.data, first.data.strip(rawjson.WHITE_SPACE) if encoding == JSON else None):
            return None
        events.append((id_, type_, first.data, first.metadata, encoding))
    return part._replace(chunks=pack_chunks(events, compress=False))


def _without_trace(metadata: bytes) -> tuple[dict[str, str], bool]:
    attributes, has_data = from_metadata(metadata)
    return {name: repr(value) for name, value in attributes.items() if name not in TRACE}, has_data
