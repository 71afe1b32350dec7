"""Renders stored events as CloudEvents.

An event that arrived as a CloudEvent is returned unchanged. Any other event gets generated attributes, plus
those entries of its metadata that are valid attributes. An erased event has no data, and the extension
attribute `erased`. An event's labels are in `attributes.LABELS`.
"""

import base64
import json
import re
from collections.abc import Sequence
from urllib.parse import quote
from uuid import UUID

from allsource.node.http.cloudevents.attributes import (
    LABELS,
    SPECVERSION,
    TRACE,
    Attribute,
    check_attributes,
    event_id,
    from_metadata,
    is_time,
)
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import BINARY, Event
from allsource.storage.model.json_text import is_json
from allsource.storage.model.partition import DOT_SEGMENTS
from allsource.storage.model.times import rfc3339

_NONCHARACTERS = "".join(chr(plane << 16 | last) for plane in range(17) for last in (0xFFFE, 0xFFFF))
_FORBIDDEN = re.compile(f"[\\x00-\\x1f\\x7f-\\x9f\\ufdd0-\\ufdef{_NONCHARACTERS}]")

# RFC 3986 §4.1, without the grammar of IP literals.
_CHARACTER = r"[A-Za-z0-9._~!$&'()*+,;=-]|%[0-9A-Fa-f]{2}"
_SCHEME = r"[A-Za-z][A-Za-z0-9+.-]*+:"
_AUTHORITY = (
    rf"//(?:(?:{_CHARACTER}|:)*+@)?(?:\[[0-9A-Fa-f:.]++\]|(?:{_CHARACTER})*+)(?::[0-9]*+)?(?![^/?#])"
)
_REST = rf"(?:{_AUTHORITY}|(?!//))(?:{_CHARACTER}|[:@/?])*+(?:#(?:{_CHARACTER}|[:@/?])*+)?"
_TOKEN = r"[A-Za-z0-9!#$%&'*+.^_`|~-]++"
_TEXT = re.compile(".+")
_FORMS = {
    "id": _TEXT,
    "source": re.compile(rf"(?=.)(?:{_SCHEME}|(?![^/?#]*:)){_REST}"),
    "subject": _TEXT,
    "time": re.compile(r".{17}[0-5].+"),  # common libraries cannot parse a leap second
    "dataschema": re.compile(_SCHEME + _REST),
    "datacontenttype": re.compile(rf'{_TOKEN}/{_TOKEN}(?: *; *{_TOKEN}=(?:{_TOKEN}|"[^"\\]*+"))*+'),
    **dict.fromkeys(TRACE, _TEXT),
}
"""The attributes that must be strings of a certain form."""


def batch(events: Sequence[Event]) -> bytes:
    """The events in the JSON batch format."""
    return b"[%b]\n" % b",".join(map(cloud_event, events))


def cloud_event(event: Event) -> bytes:
    """The event in the JSON format."""
    attributes, has_data = from_metadata(event.metadata)
    is_json_data = event.encoding != BINARY and is_json(event.data)
    if not _arrived_as_cloud_event(event, attributes):
        attributes = _generated(event, attributes, is_json_data=is_json_data)
    attributes["type"] = _as_attribute(event.type)
    if event.erased:
        attributes["erased"] = True
    attributes.pop(LABELS, None)  # an entry of the metadata is not a label
    if event.labels:
        attributes[LABELS] = json.dumps(event.labels, separators=(",", ":"))
    head = json.dumps(attributes, separators=(",", ":"), ensure_ascii=False).encode()
    if event.erased or (not has_data and event.data == b"null"):
        return head
    if is_json_data:
        return b'%b,"data":%b}' % (head[:-1], event.data)
    return b'%b,"data_base64":"%b"}' % (head[:-1], base64.b64encode(event.data))


def _arrived_as_cloud_event(event: Event, attributes: dict[str, Attribute]) -> bool:
    """Whether an append of a CloudEvent with these attributes is accepted, and gets this event's id."""
    if "specversion" not in attributes:
        return False
    try:
        check_attributes({**attributes, "type": _as_attribute(event.type)}, "")
    except InvalidRequest:
        return False
    return event.id == event_id(event.stream, str(attributes["source"]), str(attributes["id"]))


def _generated(event: Event, entries: dict[str, Attribute], *, is_json_data: bool) -> dict[str, Attribute]:
    """The attributes for an event that did not arrive as a CloudEvent, from the entries of its metadata.
    Unless these identify a CloudEvent, its source is its stream's path."""
    attributes = {name: value for name, value in entries.items() if _is_valid(name, value)}
    if attributes.get("specversion") != SPECVERSION or "id" not in attributes or "source" not in attributes:
        name = quote(event.stream, safe="")
        attributes |= {
            "specversion": SPECVERSION,
            "id": str(UUID(bytes=event.id)),
            "source": f"/v1/streams/-?id={name}" if name in DOT_SEGMENTS else f"/v1/streams/{name}",
            "subject": _as_attribute(event.stream),
            "time": rfc3339(event.timestamp_us),
        }
        if is_json_data:
            attributes["datacontenttype"] = "application/json"
    elif is_json_data and "datacontenttype" in attributes and not event.data.lstrip().startswith(b'"'):
        media = str(attributes["datacontenttype"]).partition(";")[0].strip().lower()
        if not media.endswith(("/json", "+json")):  # the data of other types must be a string
            attributes["datacontenttype"] = "application/json"
    return attributes


def _is_valid(name: str, value: Attribute) -> bool:
    form = _FORMS.get(name)
    if not isinstance(value, str):
        return form is None
    if _FORBIDDEN.search(value) or (name == "time" and not is_time(value)):
        return False
    return form is None or form.fullmatch(value) is not None


def _as_attribute(text: str) -> str:
    """Replace the characters that a name may have but an attribute may not."""
    return _FORBIDDEN.sub("\ufffd", text)
