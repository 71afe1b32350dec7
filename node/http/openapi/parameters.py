"""The parameters of the routes, as `queries` reads them."""

from __future__ import annotations

from allsource.cluster.protocol.requests import TYPES_MAX
from allsource.node.http.openapi.operation import Parameter
from allsource.node.http.schemas import (
    BEGINNING,
    CHECKPOINT,
    EVENT_TYPE,
    EXPECTED,
    NAME,
    NUMBER,
    OWN_NAME,
    TAG,
    TIMEOUT,
    TOKEN,
    Schema,
)
from allsource.node.http.streams import DEFAULT_LIMIT, STREAMS_MAX
from allsource.node.http.subscriptions.transports import GRANT_MAX
from allsource.storage.model.partition import STREAM_ID_BYTES_MAX

STREAM = Parameter("stream", "path", "The stream's id, percent-encoded.", NAME, "order-1")
OWN_STREAM = STREAM._replace(schema=OWN_NAME)
TAG_NAME = Parameter("tag", "path", "The `{tag}` in the streams' ids, without braces.", TAG, "ada")
PARTITION = Parameter("partition", "path", "The partition's number.", {"type": "integer", "minimum": 0}, 8)
MARK = Parameter("name", "path", "The mark's name, percent-encoded.", NAME, "payments")
CHECKPOINT_NAME = Parameter("name", "path", "The checkpoint's name.", CHECKPOINT, "monday")
ID = Parameter(
    "id",
    "query",
    "The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`.",
    NAME,
)

EXPECTED_VERSION = Parameter(
    "expected_version",
    "query",
    "Only for CloudEvents, whose body has no field for the expected version.",
    EXPECTED,
)


def first(what: str, default: str) -> Parameter:
    """`from`: where a page begins."""
    return Parameter(
        "from", "query", f"The first {what} of the page. By default the page starts at {default}.", NUMBER
    )


LIMIT = Parameter(
    "limit",
    "query",
    "The maximum number of events, capped at `limits.read_events_max`.",
    {**NUMBER, "default": DEFAULT_LIMIT},
)


def _choice(*values: str) -> Schema:
    return {"type": "string", "enum": list(values), "default": values[0]}


DIRECTION = Parameter("direction", "query", "The order of the page.", _choice("forward", "backward"))
CONSISTENCY = (
    Parameter(
        "consistency",
        "query",
        "`linearizable` sees every append acknowledged before the read; `local` reads from any replica "
        "and may be slightly stale.",
        _choice("linearizable", "local"),
    ),
    Parameter(
        "token",
        "query",
        "With `local`: the consistency token of an append that the read must see.",
        TOKEN,
    ),
)
TYPES = Parameter(
    "type",
    "query",
    "Only events of this type; may be given several times.",
    {"type": "array", "items": EVENT_TYPE, "maxItems": TYPES_MAX},
)

NOT_TYPES = TYPES._replace(name="not_type", about="No events of this type; may be given several times.")
PREFIX = Parameter(
    "prefix",
    "query",
    "Only events of streams whose ids have this prefix.",
    {"type": "string", "maxLength": STREAM_ID_BYTES_MAX, "pattern": BEGINNING},
)
_MOMENT: Schema = {"type": "string", "format": "date-time"}
TIMES = (
    Parameter("since", "query", "No events before this time.", _MOMENT),
    Parameter("until", "query", "No events after this time.", _MOMENT),
)
AS_OF = Parameter("as_of", "query", "Read the stream as it was at this time.", _MOMENT)
LISTED = (
    PREFIX._replace(about="Only streams whose ids have this prefix.", example="order-"),
    PREFIX._replace(name="after", about="Only streams after this id, which need not exist."),
    LIMIT._replace(about=f"The maximum number of streams, capped at {STREAMS_MAX}."),
)

SELECTION = (
    Parameter("stream", "query", "Only events of this stream.", NAME),
    Parameter("tag", "query", "Only events of the streams with this `{tag}`.", TAG),
    PARTITION._replace(place="query", about="Only events of this partition.", example=None),
    PREFIX,
    TYPES,
    NOT_TYPES,
)
"""At most one of the first four may be given."""
START = (
    Parameter(
        "from",
        "query",
        "Where to start.",
        {
            "anyOf": [
                {"type": "string", "enum": ["start", "end"]},
                {"type": "string", "format": "date-time"},
            ],
            "default": "start",
        },
    ),
    Parameter("after", "query", "Start after this cursor.", {"type": "string"}),
    Parameter("Last-Event-ID", "header", "Like `after`, and takes precedence over it.", {"type": "string"}),
    Parameter(
        "grant",
        "query",
        "For a WebSocket: how many events may be sent before the client grants more. Unlimited by default.",
        {"type": "integer", "minimum": 1, "maximum": GRANT_MAX},
    ),
    Parameter(
        "on_deleted",
        "query",
        "At deleted events: `skip` sends a `deleted` message, and `raise` ends the subscription.",
        {"type": "string", "enum": ["skip", "raise"], "default": "skip"},
    ),
    Parameter(
        "notices",
        "query",
        "Also send each truncation, deletion and erasure as an event. Not with `stream` or `tag`.",
        {"type": "boolean", "default": False},
    ),
)

TIMEOUTS = (
    Parameter(
        "timeout", "query", "The request's timeout: `1500ms`, `2s`, or a number of milliseconds.", TIMEOUT
    ),
    Parameter("X-Request-Timeout", "header", "Like `timeout`, which takes precedence.", TIMEOUT),
)
NO_TIMEOUT = Parameter("timeout", "query", "Accepted and ignored.", {"type": "string"})
