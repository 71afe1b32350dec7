"""The shapes of JSON bodies, and their decoding into drafts. `appends` has the grammar."""

from __future__ import annotations

import json
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Raw, UnsetType

from allsource.node.http import rawjson, schemas
from allsource.node.http.appends import (
    AppendDraft,
    Content,
    EventDraft,
    StreamDraft,
    content_encoding,
    event_draft,
    from_base64,
)
from allsource.storage.model.append import MARKS_MAX
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import EVENT_TYPE_BYTES_MAX

_SHORT = 1024
"""The size limit of an id, type, stream name or similar value as written. A character may be a six-byte
escape."""


def _raw_value_schema(text: str, schema: schemas.Schema | None = None) -> msgspec.Meta:
    """The OpenAPI description of a value that is decoded raw and validated later."""
    return msgspec.Meta(description=text, extra_json_schema=schema)


_Type = Annotated[
    Raw, _raw_value_schema(f"1 to {EVENT_TYPE_BYTES_MAX} bytes of UTF-8.", schemas.EVENT_TYPE)
]
_Data = Annotated[Raw, _raw_value_schema("Any JSON value. It is kept byte for byte.")]
_Metadata = Annotated[Raw, _raw_value_schema("Any JSON value; null means no metadata.")]
_Id = Annotated[
    Raw,
    _raw_value_schema(
        "A UUID that makes the append idempotent, until its events have been deleted for "
        "`scavenge.deduplication_window`. Without it, a retry stores a second event.",
        schemas.EVENT_ID,
    ),
]
_Encoding = Annotated[
    Raw, _raw_value_schema("`base64`: the value is a string of base64-encoded bytes.", schemas.ENCODING)
]
_Stream = Annotated[Raw, _raw_value_schema("1 to 128 bytes of UTF-8.", schemas.OWN_NAME)]
_Expected = Annotated[
    Raw,
    _raw_value_schema(
        "The version that the stream must have, else `wrong_expected_version`.", schemas.EXPECTED
    ),
]
_ExpectedTag = Annotated[
    Raw,
    _raw_value_schema(
        "The number of the newest event of the streams' common `{tag}`, 0 for none; else "
        "`wrong_expected_tag`.",
        schemas.OPTIONAL_COUNT,
    ),
]
_Mark = Annotated[Raw, _raw_value_schema("1 to 128 bytes of UTF-8.", schemas.NAME)]
_Position = Annotated[
    Raw, _raw_value_schema("Must be past the mark's current position, else `mark_refused`.", schemas.COUNT)
]
_Generation = Annotated[
    Raw,
    _raw_value_schema(
        "A fencing token. A higher one than before allows any position; a lower one is rejected.",
        {**schemas.COUNT, "default": 0},
    ),
]
_Partition = Annotated[
    Raw,
    _raw_value_schema(
        "The partition of the marks. Required if there are no streams.", schemas.OPTIONAL_COUNT
    ),
]


class NewEvent(rawjson.Item):
    """An event to append."""

    type: _Type
    data: _Data
    id: _Id | UnsetType = UNSET
    metadata: _Metadata | UnsetType = UNSET
    encoding: _Encoding | UnsetType = UNSET
    metadata_encoding: _Encoding | UnsetType = UNSET


_NewEvents = Annotated[list[NewEvent], msgspec.Meta(extra_json_schema={"minItems": 1})]


class AppendToStream(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """An atomic append to the stream in the path."""

    events: _NewEvents
    expected_version: _Expected | UnsetType = UNSET


class StreamAppend(rawjson.Item):
    """What is appended to one of several streams."""

    stream: _Stream
    events: _NewEvents
    expected_version: _Expected | UnsetType = UNSET


class MarkMove(rawjson.Item):
    """A mark and its new position."""

    name: _Mark
    position: _Position
    generation: _Generation | UnsetType = UNSET


class Append(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """An atomic append to several streams of one partition, which may also move its marks."""

    streams: list[StreamAppend] | UnsetType = UNSET
    expected_tag: _ExpectedTag | UnsetType = UNSET
    marks: list[MarkMove] | UnsetType = UNSET
    partition: _Partition | UnsetType = UNSET


def one_stream(body: bytes, events_max: int) -> AppendDraft:
    """The body of an append to one stream."""
    return AppendDraft([_stream(rawjson.decode(body, AppendToStream, events_max), "")])


def several_streams(body: bytes, events_max: int) -> AppendDraft:
    """The body of an append to several streams."""
    # Streams are counted too, and each has an event.
    fields = _parsed(rawjson.decode(body, Append, 2 * events_max + MARKS_MAX), "")
    fields["streams"] = [
        _stream(part, f"streams[{i}].") for i, part in enumerate(fields.get("streams", ()))
    ]
    fields["marks"] = [_parsed(mark, f"marks[{i}].") for i, mark in enumerate(fields.get("marks", ()))]
    return AppendDraft(**fields)


def _stream(fields: dict[str, Any], where: str) -> StreamDraft:
    fields["events"] = [_event(event, f"{where}events[{i}].") for i, event in enumerate(fields["events"])]
    return StreamDraft(**_parsed(fields, where))


def _event(fields: dict[str, Any], where: str) -> EventDraft:
    fields = _parsed(fields, where)
    if fields.get("metadata", b"null") == b"null":
        fields["metadata"] = None
        content_encoding(fields.get("metadata_encoding"), f"{where}metadata_encoding")
    return event_draft(fields, where, _content)


def _content(raw: bytes, where: str, encoding_key: str, encoding: str | None) -> Content:
    return base64_content(raw, where) if encoding == "base64" else json_content(raw, where)


def json_content(raw: bytes, where: str) -> Content:
    """The content that is this JSON value of a body."""
    try:
        rawjson.check_depth(raw)
    except RecursionError as error:
        raise InvalidRequest(f"{where}: nested too deeply") from error
    return Content(raw)


def base64_content(raw: bytes, where: str) -> Content:
    """The content that this JSON string holds in base64."""
    # Base64 has no character that must be escaped; only `\\/` is an escape that some encoders write.
    return from_base64(raw[1:-1].replace(b"\\/", b"/") if raw[:1] == b'"' else None, where)


def _parsed(fields: dict[str, Any], where: str) -> dict[str, Any]:
    """Replace the text of each short value with that value. Lists, data and metadata stay as they are."""
    for key, raw in fields.items():
        if type(raw) is bytes and key not in ("data", "metadata"):
            if len(raw) > _SHORT or raw[:1] in (b"[", b"{"):
                raise InvalidRequest(f"{where}{key}: must be a short string or number")
            fields[key] = json.loads(raw)
    return fields
