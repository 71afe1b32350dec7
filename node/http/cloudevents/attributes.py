"""Validates CloudEvents attributes, and converts them to and from an event's metadata."""

import json
import math
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any
from uuid import UUID, uuid5

import msgspec

from allsource.node.http.appends import UUID_FORM
from allsource.node.http.rawjson import OPEN_KEYS_MAX
from allsource.node.http.schemas import BASE64, EVENT_TYPE, Schema
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest, TooLarge

type Attribute = str | int | bool

STRUCTURED = "application/cloudevents+json"
BATCH = "application/cloudevents-batch+json"

ATTRIBUTES_BYTES_MAX = 64 << 10
"""The size limit as metadata. The specification requires events of this size to be forwarded."""

SPECVERSION = "1.0"
REQUIRED = ("specversion", "id", "source", "type")
TRACE = ("traceparent", "tracestate")
"""The attributes of the distributed tracing extension. They may change with each delivery."""
LABELS = "allsourcelabels"
"""The extension attribute for an event's labels. An attribute cannot be a list, so it is the text of a JSON
array. It is never part of the metadata."""
NO_DATA = "data"
"""A key that no attribute can have. In metadata, with null, it marks an event without data."""

_IDS = UUID("d2a1ba6e-7a0f-5c0e-8e0e-6f2c2b1f4d3a")
"""Namespace (RFC 9562 §5.5) of the ids that are derived from stream, source and id. Never changes."""

_NAME = re.compile(r"[a-z0-9]+")
_TIME = re.compile(
    r"((?!0000)[0-9]{4}-[0-9]{2}-[0-9]{2})[Tt]([0-9]{2}:[0-9]{2}):([0-9]{2})(\.[0-9]+)?([Zz]|[+-][0-9]{2}:[0-5][0-9])"
)
_FORBIDDEN = r"\u0000-\u001f\u007f-\u009f\ufdd0-\ufdef\ufffe\uffff"
"""Control characters and Unicode noncharacters."""
_STRING = re.compile(rf"[^{_FORBIDDEN}\ud800-\udfff]*")
_INTEGER_MAX = 2**31 - 1

_TEXT: Schema = {"type": "string", "pattern": f"^[^{_FORBIDDEN}]+$"}
_TEXT_OR_NONE: Schema = {**_TEXT, "type": ["string", "null"]}
SCHEMA: Schema = {
    "type": "object",
    "title": "CloudEvent",
    "description": "A CloudEvent in the JSON format. Any other key is an extension attribute.",
    "required": list(REQUIRED),
    "properties": {
        "specversion": {"const": SPECVERSION},
        "id": _TEXT,
        "source": {**_TEXT, "description": "A URI reference; unique together with `id`."},
        "type": EVENT_TYPE,
        "subject": _TEXT_OR_NONE,
        "time": {"type": ["string", "null"], "format": "date-time", "pattern": f"^{_TIME.pattern}$"},
        "datacontenttype": _TEXT_OR_NONE,
        "dataschema": _TEXT_OR_NONE,
        "data": {"description": "Any JSON value. It is kept byte for byte."},
        "data_base64": BASE64,
    },
    "not": {"required": ["data", "data_base64"]},
    "propertyNames": {"pattern": "^([a-z0-9]+|data_base64)$"},
    "additionalProperties": {
        "type": ["string", "integer", "boolean", "null"],
        "pattern": f"^[^{_FORBIDDEN}]*$",
        "minimum": -_INTEGER_MAX - 1,
        "maximum": _INTEGER_MAX,
    },
    "maxProperties": OPEN_KEYS_MAX,
    "examples": [
        {
            "specversion": "1.0",
            "id": "4711",
            "source": "/doors/7",
            "type": "com.example.opened",
            "subject": "door-7",
            "time": "2026-11-24T14:11:40Z",
            "data": {"by": "ada"},
        }
    ],
}
"""What `check_attributes` allows, and the data."""

_members = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def check_attributes(attributes: Mapping[str, Any], where: str) -> None:
    """Raise `InvalidRequest` unless these are valid CloudEvent attributes. `where` prefixes each
    message."""
    for name in REQUIRED:
        if not attributes.get(name):
            raise InvalidRequest(
                f"{where}{name}: a CloudEvent requires this attribute, and it must not be empty"
            )
    if attributes["specversion"] != SPECVERSION:
        raise InvalidRequest(
            f'{where}specversion: must be "{SPECVERSION}", not {describe_value(attributes["specversion"])}'
        )
    for name, value in attributes.items():
        if not _NAME.fullmatch(name) or name == NO_DATA:
            raise InvalidRequest(
                f"{where}{name[:40]}: an attribute's name must consist of lower-case letters and digits, "
                "and must not be 'data'"
            )
        if not _is_value(value):
            raise InvalidRequest(
                f"{where}{name}: an attribute must be a string without control characters, true, false, "
                f"or a 32-bit integer, not {describe_value(value)}"
            )
        if name in _TEXTS and (not isinstance(value, str) or not value):
            raise InvalidRequest(f"{where}{name}: must be a non-empty string, not {describe_value(value)}")
    if "time" in attributes and not is_time(attributes["time"]):
        raise InvalidRequest(
            f"{where}time: must be like 2026-01-31T12:00:00Z (RFC 3339), not"
            f" {describe_value(attributes['time'])}"
        )


_TEXTS = frozenset((*REQUIRED, "datacontenttype", "dataschema", "subject", "time"))


def _is_value(value: object) -> bool:
    if isinstance(value, str):
        return _STRING.fullmatch(value) is not None
    return isinstance(value, bool) or (
        isinstance(value, int) and -_INTEGER_MAX - 1 <= value <= _INTEGER_MAX
    )


def is_time(text: str) -> bool:
    """Whether the text is an RFC 3339 time, which may be a leap second (§5.7)."""
    match = _TIME.fullmatch(text)
    if match is None:
        return False
    date, minute, second, _, zone = match.groups()
    if minute >= "24":  # `fromisoformat` reads 24:00 as the end of the day
        return False
    is_leap = second == "60"
    try:
        moment = datetime.fromisoformat(f"{date}T{minute}:{'59' if is_leap else second}{zone.upper()}")
        return not is_leap or moment.astimezone(UTC).strftime("%H:%M") == "23:59"
    except ValueError, OverflowError:
        return False


def event_id(stream: str, source: str, id: str) -> bytes:
    """The deterministic event id for a source's `id` in a stream.

    A partition accepts each id once, and anyone can claim any source. Including the stream prevents a
    writer from using up the ids of other streams.
    """
    return UUID(id).bytes if UUID_FORM.fullmatch(id) else uuid5(_IDS, f"{stream}\n{source}\n{id}").bytes


def to_metadata(attributes: Mapping[str, Attribute], where: str, *, has_data: bool) -> bytes:
    """The metadata for these attributes. Keys are sorted, so that a retry produces the same bytes."""
    kept: dict[str, Attribute | None] = {name: attributes[name] for name in sorted(attributes)}
    del kept["type"]
    if not has_data:
        kept[NO_DATA] = None
    packed = json.dumps(kept, separators=(",", ":"), ensure_ascii=False).encode()
    if len(packed) > ATTRIBUTES_BYTES_MAX:
        raise TooLarge(
            f"{where.rstrip('.') or 'the event'}: a CloudEvent has at most {ATTRIBUTES_BYTES_MAX} bytes of "
            "attributes",
            limit=ATTRIBUTES_BYTES_MAX,
            actual=len(packed),
        )
    return packed


def from_metadata(metadata: bytes) -> tuple[dict[str, Attribute], bool]:
    """The metadata entries that are valid attributes, and whether the event has data. The metadata may come
    from any writer."""
    if not metadata.startswith(b"{") or len(metadata) > ATTRIBUTES_BYTES_MAX:
        return {}, True
    try:
        metadata.decode()  # msgspec does not validate the UTF-8 of raw values
        members = _members(metadata)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return {}, True
    attributes = {}
    for name, raw in members.items():
        if _NAME.fullmatch(name) and name != NO_DATA and _is_value(value := value_of(bytes(raw))):
            attributes[name] = value
    is_one = attributes.get("specversion") == SPECVERSION and bool(
        attributes.get("id") and attributes.get("source")
    )
    return attributes, not (is_one and bytes(members.get(NO_DATA, b"")) == b"null")


def value_of(raw: bytes) -> Any:
    """Decode a JSON scalar. A list or object gives None, and a very long integer gives infinity."""
    if raw[:1] == b'"' and b"\\" not in raw:
        return raw[1:-1].decode()  # the common case, ten times faster
    return None if raw[:1] in (b"[", b"{") else _scalar(raw.decode())


def _integer(digits: str) -> float:
    return int(digits) if len(digits) < 12 else math.inf


_scalar = json.JSONDecoder(parse_int=_integer).decode
