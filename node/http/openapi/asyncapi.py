"""The AsyncAPI 3.0 description of `GET /v1/subscribe`, whose messages OpenAPI cannot describe.

It covers the WebSocket messages and their form as Server-Sent Events.
"""

from typing import Any

import msgspec

from allsource.config.version import VERSION
from allsource.node.http.shapes import Error, StoredEvent
from allsource.node.http.subscriptions.subscribe import SELECTION, START
from allsource.node.http.subscriptions.transports import GRANT_MAX

PATH = "/v1/asyncapi.json"

_REF = "#/components/schemas/{name}"
_CURSOR = {"type": "string", "description": "Pass it as `after=` to any node to resume after this message."}
_DELETED = {
    "type": "object",
    "properties": {"count": {"type": "integer", "minimum": 1}, "partition": {"type": "integer"}},
    "required": ["count", "partition"],
}
_WAITING = {
    "type": "object",
    "properties": {"partitions": {"type": "array", "items": {"type": "integer"}}},
    "required": ["partitions"],
}


def document(partitions: int, prefix: str = "") -> dict[str, Any]:
    """The document for a cluster with this number of partitions, behind a proxy's path `prefix`."""
    (event, error), schemas = msgspec.json.schema_components((StoredEvent, Error), ref_template=_REF)
    messages = {
        "event": _message("event", "An event that was committed.", event),
        "cursor": _message(
            "cursor",
            "The cursor has moved past events that were filtered out. Sent first, and periodically.",
        ),
        "deleted": _message(
            "deleted", "The cursor has moved past events that were deleted before they were sent.", _DELETED
        ),
        "caughtUp": _message("caught-up", "The subscription has delivered all events committed so far."),
        "waiting": _message(
            "waiting",
            "The partitions that hold up an ordered subscription; none once it continues.",
            _WAITING,
        ),
        "end": _message("end", "Why the node ends the subscription.", error),
    }
    grant = {
        "name": "grant",
        "summary": "Allows this many more events. Only for a subscription opened with `grant=N`.",
        "contentType": "application/json",
        "payload": {
            "type": "object",
            "properties": {"grant": {"type": "integer", "minimum": 1, "maximum": GRANT_MAX}},
            "required": ["grant"],
            "additionalProperties": False,
        },
    }
    return {
        "asyncapi": "3.0.0",
        "info": {
            "title": "allsource",
            "version": VERSION,
            "description": "Events as they are committed. The rest of the API is in "
            f"{prefix}/v1/openapi.json.",
            "license": {"name": "Apache-2.0"},
        },
        "defaultContentType": "application/json",
        "channels": {
            "subscription": {
                "address": f"{prefix}/v1/subscribe",
                "description": (
                    "Over a WebSocket, each message is a JSON object. Without `Upgrade: websocket`, the "
                    "same messages arrive as Server-Sent Events: `event` is the kind, `id` the cursor "
                    "and `data` the data."
                ),
                "messages": {**messages, "grant": grant},
                "bindings": {"ws": {"method": "GET", "query": _query(partitions)}},
            }
        },
        "operations": {
            "tell": {
                "action": "send",
                "channel": {"$ref": "#/channels/subscription"},
                "summary": "Messages to the subscriber.",
                "messages": [{"$ref": f"#/channels/subscription/messages/{name}"} for name in messages],
            },
            "grant": {
                "action": "receive",
                "channel": {"$ref": "#/channels/subscription"},
                "summary": "Messages from the subscriber.",
                "messages": [{"$ref": "#/channels/subscription/messages/grant"}],
            },
        },
        "components": {"schemas": schemas},
    }


def _message(kind: str, summary: str, data: dict[str, Any] | None = None) -> dict[str, Any]:
    return {
        "name": kind,
        "summary": summary,
        "contentType": "application/json",
        "payload": {
            "type": "object",
            "properties": {
                "kind": {"const": kind},
                "cursor": _CURSOR,
                "data": data or {"type": "null"},
            },
            "required": ["kind", "cursor", "data"],
        },
    }


def _query(partitions: int) -> dict[str, Any]:
    """The parameters of the URL."""
    known = {
        parameter.name: {**parameter.schema, "description": parameter.about}
        for parameter in (*SELECTION, *START)
        if parameter.place == "query"
    }
    known["partition"] = {**known["partition"], "maximum": partitions - 1}
    return {"type": "object", "properties": known, "additionalProperties": False}
