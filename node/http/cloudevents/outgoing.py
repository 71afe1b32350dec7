"""Renders stored events as CloudEvents.

An event that arrived as a CloudEvent is returned unchanged. Any other event gets generated attributes, plus
those entries of its metadata that are valid attributes.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Sequence
from urllib.parse import quote
from uuid import UUID

from allsource.node.http.cloudevents.attributes import REQUIRED, SPECVERSION, Attribute, from_metadata
from allsource.node.http.rawjson import is_json
from allsource.storage.model.events import BINARY, Event
from allsource.storage.model.times import rfc3339


def batch(events: Sequence[Event]) -> bytes:
    """The events in the JSON batch format."""
    return b"[%b]\n" % b",".join(map(cloud_event, events))


def cloud_event(event: Event) -> bytes:
    """The event in the JSON format."""
    attributes, has_data = from_metadata(event.metadata)
    if attributes.get("specversion") != SPECVERSION or not all(
        attributes.get(name) for name in REQUIRED[1:3]
    ):
        attributes |= _of_its_own(event)
    attributes["type"] = event.type
    head = json.dumps(attributes, separators=(",", ":"), ensure_ascii=False).encode()
    if not has_data:
        return head
    if event.encoding != BINARY and is_json(event.data):
        return b'%b,"data":%b}' % (head[:-1], event.data)
    return b'%b,"data_base64":"%b"}' % (head[:-1], base64.b64encode(event.data))


def _of_its_own(event: Event) -> dict[str, Attribute]:
    """The attributes for an event that did not arrive as a CloudEvent. Its source is its stream's path."""
    found: dict[str, Attribute] = {
        "specversion": SPECVERSION,
        "id": str(UUID(bytes=event.id)),
        "source": f"/v1/streams/{quote(event.stream, safe='')}",
        "subject": event.stream,
        "time": rfc3339(event.timestamp_us),
    }
    if event.encoding != BINARY:
        found["datacontenttype"] = "application/json"
    return found
