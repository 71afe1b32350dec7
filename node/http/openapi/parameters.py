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

EXPECTED_VERSION = Parameter(
    "expected_version",
    "query",
    "For CloudEvents alone, whose body has no place for it.",
    EXPECTED,
)


def first(what: str, default: str) -> Parameter:
    """`from`: where a page begins."""
    return Parameter("from", "query", f"The first {what} of the page; without it {default}.", NUMBER)


LIMIT = Parameter(
    "limit",
    "query",
    "At most so many events; never more than `limits.read_events_max`.",
    {**NUMBER, "default": DEFAULT_LIMIT},
)


def _choice(*values: str) -> Schema:
    return {"type": "string", "enum": list(values), "default": values[0]}


DIRECTION = Parameter("direction", "query", "The order of the page.", _choice("forward", "backward"))
CONSISTENCY = (
    Parameter(
        "consistency",
        "query",
        "`linearizable` sees every append that was acknowledged before; `local` asks any replica, and may "
        "be a little behind.",
        _choice("linearizable", "local"),
    ),
    Parameter(
        "token",
        "query",
        "With `local`: the token of an append's answer, which the replica must have seen.",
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
    "Only events of streams whose ids begin so.",
    {"type": "string", "maxLength": STREAM_ID_BYTES_MAX, "pattern": BEGINNING},
)
_MOMENT: Schema = {"type": "string", "format": "date-time"}
TIMES = (
    Parameter("since", "query", "No events before this time.", _MOMENT),
    Parameter("until", "query", "No events after this time.", _MOMENT),
)
AS_OF = Parameter("as_of", "query", "Only what there was at this time.", _MOMENT)
LISTED = (
    PREFIX._replace(about="Only streams whose ids begin so.", example="order-"),
    PREFIX._replace(name="after", about="Only streams behind this id, which need not exist."),
    LIMIT._replace(about=f"At most so many streams; never more than {STREAMS_MAX}."),
)

SELECTION = (
    Parameter("stream", "query", "Only events of this stream.", NAME),
    Parameter("tag", "query", "Only events of the streams with this `{tag}`.", TAG),
    PARTITION._replace(place="query", about="Only events of this partition.", example=None),
    PREFIX,
    TYPES,
    NOT_TYPES,
)
"""Of the first four, at most one."""
START = (
    Parameter(
        "from",
        "query",
        "Where to begin.",
        {
            "anyOf": [
                {"type": "string", "enum": ["start", "end"]},
                {"type": "string", "format": "date-time"},
            ],
            "default": "start",
        },
    ),
    Parameter("after", "query", "Begin behind what this cursor has seen.", {"type": "string"}),
    Parameter("Last-Event-ID", "header", "The same; it counts more than `after`.", {"type": "string"}),
    Parameter(
        "grant",
        "query",
        "Over a WebSocket: so many events may be sent before the client grants more. All, without it.",
        {"type": "integer", "minimum": 1, "maximum": GRANT_MAX},
    ),
)

TIMEOUTS = (
    Parameter("timeout", "query", "How long the caller waits: `1500ms`, `2s`, or milliseconds.", TIMEOUT),
    Parameter("X-Request-Timeout", "header", "The same, where there is no `timeout`.", TIMEOUT),
)
NO_TIMEOUT = Parameter("timeout", "query", "Has no meaning here.", {"type": "string"})
