"""The shapes of JSON bodies, and their decoding into drafts. `appends` has the grammar.

A body is decoded once. If it has no duplicate key and only usual events, its events become columns, which
are converted without a Python call for each. Any other body is scanned in the order of its text, and only
that way reports errors.
"""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Raw, UnsetType

from allsource.node.http import rawjson, schemas
from allsource.node.http.appends import (
    DELAY_MS_MAX,
    NAMES_MAX,
    PARTS_MAX,
    AppendDraft,
    ConditionDraft,
    Content,
    EventColumns,
    EventDraft,
    StreamDraft,
    TimerDraft,
    condition_of,
    content_encoding,
    event_draft,
    from_base64,
    too_many,
)
from allsource.storage.model.appends.append import MARKS_MAX
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import BINARY, EVENT_TYPE_BYTES_MAX, JSON
from allsource.storage.model.labels import MATCHES_MAX, Query, empty_filter
from allsource.storage.model.timers import TIMERS_MAX

_SHORT = 1024
"""The size limit of an id, type, stream name or similar value as written. A character may be a six-byte
escape."""

USUAL_SAVING = 4
"""A body that `usual` accepts costs no more than any other body that is this many times smaller."""
_USUAL_ITEMS = 1024
_USUAL_OBJECTS = 16
"""The most items of a usual body, and the most objects other than its events."""

_strings = msgspec.json.Decoder(list[str]).decode
_optional_strings = msgspec.json.Decoder(list[str | None]).decode
_encode = msgspec.json.Encoder().encode
_NULL = Raw(b"null")
_ENCODINGS = {None: JSON, "json": JSON, "base64": BINARY}
_DraftOf = Callable[[dict[str, Any]], AppendDraft]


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
        "The version that the stream must have, else `wrong_expected_version`. Default: `any`.",
        schemas.EXPECTED,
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
_Labels = Annotated[
    Raw,
    _raw_value_schema("Indexed strings that the events get, each 1 to 128 bytes of UTF-8.", schemas.LABELS),
]
_Cancelled = Annotated[
    Raw,
    _raw_value_schema(
        "The names of the stream's timers to cancel. One that has fired is `timer_fired`.",
        {"type": "array", "items": schemas.NAME, "maxItems": TIMERS_MAX},
    ),
]
_TimerName = Annotated[
    Raw, _raw_value_schema("Replaces the stream's pending timer with this name, if any.", schemas.NAME)
]
_Due = Annotated[Raw, _raw_value_schema("When the timer is due (RFC 3339).", schemas.MOMENT)]
_Delay = Annotated[
    Raw,
    _raw_value_schema(
        "In place of `due`: milliseconds from this append. With 0 or less, the timer is due at once.",
        {"type": "number", "maximum": DELAY_MS_MAX, "x-go-type": "int64"},  # Go clients keep their type
    ),
]
_AllLabels = Annotated[Raw, _raw_value_schema("An event must have all of these labels.", schemas.LABELS)]
_AnyType = Annotated[
    Raw,
    _raw_value_schema(
        "An event must have one of these types, if there are any.",
        {"type": "array", "items": schemas.EVENT_TYPE, "maxItems": NAMES_MAX["types"]},
    ),
]
_History = Annotated[
    Raw,
    _raw_value_schema(
        "The `history` of the read that returned `after`. The append fails if a restore came since.",
        schemas.OPTIONAL_COUNT,
    ),
]
_After = Annotated[
    Raw,
    _raw_value_schema(
        "The `last_number` of the read on which the decision was based. Without it, any match fails.",
        schemas.OPTIONAL_COUNT,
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


class NewTimerEvent(NewEvent):
    """The event that a timer appends."""

    def __post_init__(self) -> None:
        """It does not count as an event of this append."""


class NewTimer(rawjson.Option):
    """A timer, which appends its event to the stream when it is due. It has either `due` or `delay_ms`."""

    name: _TimerName
    event: NewTimerEvent
    due: _Due | UnsetType = UNSET
    delay_ms: _Delay | UnsetType = UNSET
    labels: _Labels | UnsetType = UNSET


class Match(rawjson.Option):
    """An item of a query. An empty one matches every event."""

    labels: _AllLabels | UnsetType = UNSET
    types: _AnyType | UnsetType = UNSET


class Condition(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The append fails with `condition_failed` if an event under its `{tag}` matches any item of `query`,
    and has a tag number above `after`. An empty query matches every event."""

    query: Annotated[list[Match], msgspec.Meta(extra_json_schema={"maxItems": MATCHES_MAX})]
    after: _After | UnsetType = UNSET
    history: _History | UnsetType = UNSET


_NewTimers = Annotated[list[NewTimer], msgspec.Meta(extra_json_schema={"maxItems": TIMERS_MAX})]


class AppendToStream(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """An atomic append to the stream in the path. It needs an event, unless it sets or cancels timers."""

    events: list[NewEvent] | UnsetType = UNSET
    expected_version: _Expected | UnsetType = UNSET
    labels: _Labels | UnsetType = UNSET
    fail_if: Condition | UnsetType = UNSET
    timers: _NewTimers | UnsetType = UNSET
    cancel_timers: _Cancelled | UnsetType = UNSET


class StreamAppend(rawjson.Item):
    """What is appended to one of several streams. Without events, it only checks `expected_version`, or
    sets and cancels timers."""

    stream: _Stream
    events: list[NewEvent] | UnsetType = UNSET
    expected_version: _Expected | UnsetType = UNSET
    labels: _Labels | UnsetType = UNSET
    timers: _NewTimers | UnsetType = UNSET
    cancel_timers: _Cancelled | UnsetType = UNSET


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
    fail_if: Condition | UnsetType = UNSET


def one_stream(body: bytes, events_max: int) -> AppendDraft:
    """The body of an append to one stream."""
    return _draft(rawjson.Decoded(body, AppendToStream, events_max), _one_stream)


def several_streams(body: bytes, events_max: int) -> AppendDraft:
    """The body of an append to several streams."""
    return _draft(rawjson.Decoded(body, Append, events_max + PARTS_MAX + MARKS_MAX), _several_streams)


def usual(body: bytes, events_max: int, *, is_one_stream: bool) -> AppendDraft | None:
    """The result of `one_stream` or `several_streams`, if the body is cheap to convert. None leaves the
    body, and any error, to those."""
    if b"\\ud" in body or b"\\uD" in body:  # lone surrogates are costly
        return None
    shape, draft_of = (AppendToStream, _one_stream) if is_one_stream else (Append, _several_streams)
    try:
        decoded = rawjson.Decoded(body, shape, min(events_max, _USUAL_ITEMS))
    except InvalidRequest:
        return None
    return _from_columns(decoded, draft_of) if _objects_in(decoded.struct) <= _USUAL_OBJECTS else None


def _draft(decoded: rawjson.Decoded, draft_of: _DraftOf) -> AppendDraft:
    return _from_columns(decoded, draft_of) or draft_of(decoded.fields())


def _one_stream(fields: dict[str, Any]) -> AppendDraft:
    fail_if = _condition(fields.pop("fail_if"), "fail_if.") if "fail_if" in fields else None
    return AppendDraft([_stream(fields, "")], fail_if=fail_if)


def _several_streams(fields: dict[str, Any]) -> AppendDraft:
    fields = _parsed(fields, "")
    fields["streams"] = _streams(fields.get("streams", []))
    fields["marks"] = [_parsed(mark, f"marks[{i}].") for i, mark in enumerate(fields.get("marks", ()))]
    if "fail_if" in fields:
        fields["fail_if"] = _condition(fields["fail_if"], "fail_if.")
    return AppendDraft(**fields)


def one_timer(text: bytes) -> TimerDraft:
    """An item of `timers` by itself, as the command line takes it."""
    return _timer(rawjson.decode(text, NewTimer, 0), "")


def one_condition(text: bytes) -> ConditionDraft:
    """The same for the value of `fail_if`."""
    return _condition(rawjson.decode(text, Condition, 0), "")


def one_query(text: bytes, name: str) -> Query:
    """The items of a query by itself, as a read takes them. Errors begin with `name`."""
    try:
        rawjson.check_json(text)
        draft = one_condition(b'{"query":%b}' % text)
        for i, item in enumerate(draft.query):
            for key, names in item.items():
                if names == []:
                    raise empty_filter(f"query[{i}].{key}")
        return condition_of(draft, "").query
    except InvalidRequest as error:
        raise InvalidRequest(f"{name}: {error.message.replace('the body', 'the value', 1)}") from None


def _streams(parts: list[dict[str, Any]]) -> list[StreamDraft]:
    if len(parts) > PARTS_MAX:
        raise too_many("streams", PARTS_MAX, len(parts))
    drafts, cancelled = [], 0
    for i, part in enumerate(parts):
        drafts.append(_stream(part, f"streams[{i}]."))
        if (cancelled := cancelled + len(drafts[-1].cancel_timers)) > TIMERS_MAX:
            raise too_many("cancel_timers", TIMERS_MAX, cancelled)
    return drafts


def _stream(fields: dict[str, Any], where: str) -> StreamDraft:
    for key, read in (("events", _event), ("timers", _timer)):
        if type(fields.get(key)) is list:
            fields[key] = [read(item, f"{where}{key}[{i}].") for i, item in enumerate(fields[key])]
    return StreamDraft(**_parsed(fields, where))


def _timer(fields: dict[str, Any], where: str) -> TimerDraft:
    fields["event"] = _event(fields["event"], f"{where}event.")
    return TimerDraft(**_parsed(fields, where))


def _condition(fields: dict[str, Any], where: str) -> ConditionDraft:
    if len(fields["query"]) > MATCHES_MAX:
        raise too_many(f"{where}query", MATCHES_MAX, len(fields["query"]))
    fields["query"] = [_parsed(item, f"{where}query[{i}].") for i, item in enumerate(fields["query"])]
    return ConditionDraft(**_parsed(fields, where))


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
    text = raw[1:-1] if raw[:1] == b'"' else None
    if text and b"\\" in text:  # PHP escapes `/`, Gson `=` and .NET `+`
        with suppress(ValueError):  # the backslash is then reported as invalid base64
            text = msgspec.json.decode(raw, type=str).encode()
    return from_base64(text, where)


def _parsed(fields: dict[str, Any], where: str) -> dict[str, Any]:
    """Replace the text of each short value or list of names with that value. Others stay as they are."""
    for key, raw in fields.items():
        if type(raw) is bytes and key not in ("data", "metadata"):
            if key in NAMES_MAX:
                fields[key] = _names(raw, f"{where}{key}", NAMES_MAX[key])
            elif len(raw) > _SHORT or raw[:1] in (b"[", b"{"):
                raise InvalidRequest(f"{where}{key}: must be a short string or number")
            else:
                fields[key] = json.loads(raw)
    return fields


def _names(raw: bytes, where: str, most: int) -> list[str]:
    if len(raw) > most * _SHORT:  # before decoding, which allocates for every string
        raise too_many(where, most)
    try:
        names = _strings(raw)
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"{where}: must be a list of strings in valid Unicode") from error
    if len(names) > most:
        raise too_many(where, most, len(names))
    return names


# -- events as columns


class _Unusual(Exception):
    """The events must be converted one by one."""


def _from_columns(decoded: rawjson.Decoded, draft_of: _DraftOf) -> AppendDraft | None:
    if decoded.is_exact():
        with suppress(_Unusual, InvalidRequest, msgspec.DecodeError):
            return draft_of(_fields_of(decoded.struct))
    return None


def _objects_in(value: object) -> int:
    """How many objects a decoded value has, apart from the events that it appends."""
    if isinstance(value, msgspec.Struct):
        return 1 + sum(map(_objects_in, msgspec.structs.astuple(value)))
    if type(value) is list and value and type(value[0]) is not NewEvent:
        return sum(map(_objects_in, value))
    return 0


def _fields_of(struct: msgspec.Struct) -> dict[str, Any]:
    """As `rawjson.decode` returns them, but in the order of the struct, and with `events` as columns."""
    fields: dict[str, Any] = {}
    for name in struct.__struct_fields__:
        value = getattr(struct, name)
        if type(value) is Raw:
            fields[name] = bytes(value)
        elif type(value) is list:
            fields[name] = _columns(value) if name == "events" and value else list(map(_fields_of, value))
        elif value is not UNSET:
            fields[name] = _fields_of(value)
    return fields


def _columns(events: list[NewEvent]) -> EventColumns:
    types, values, ids, others, encodings, other_encodings = zip(
        *map(msgspec.structs.astuple, events), strict=True
    )
    data, data_encodings = _contents(list(map(bytes, values)), encodings)
    metadata = [b"" if raw is UNSET or raw == _NULL else bytes(raw) for raw in others]
    metadata, metadata_encodings = _contents(metadata, other_encodings)
    return EventColumns(_texts(types), data, data_encodings, metadata, metadata_encodings, _texts(ids))


def _texts(column: Sequence[Raw | UnsetType]) -> list[str | None]:
    """The short strings of a column, with None for null and for a missing key."""
    if column[0] is UNSET and column.count(UNSET) == len(column):
        return [None] * len(column)
    raws = [_NULL if raw is UNSET else raw for raw in column]
    if max(map(len, raws)) > _SHORT:
        raise _Unusual
    return _optional_strings(_encode(raws))


def _contents(values: list[bytes], names: Sequence[Raw | UnsetType]) -> tuple[list[bytes], list[int]]:
    """The bytes to store for JSON values, and their encodings, which the body gives as `names`."""
    try:
        encodings = list(map(_ENCODINGS.__getitem__, _texts(names)))
    except KeyError:
        raise _Unusual from None
    if any(map(rawjson.may_be_deep, [raw for raw in values if len(raw) > rawjson.DEPTH_HEADROOM])):
        raise _Unusual
    if BINARY in encodings:
        pairs = zip(values, encodings, strict=True)
        values = [base64_content(raw, "").raw if encoding == BINARY else raw for raw, encoding in pairs]
    return values, encodings
