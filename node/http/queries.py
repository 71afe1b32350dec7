"""The parameters that several routes share, and the parsing of a URL: stream ids, partitions, query
parameters and the timeout.

An unknown, repeated or out-of-range parameter is rejected with a message that says what is allowed.
"""

import re
from urllib.parse import unquote_to_bytes

from aiohttp import web
from multidict import MultiDict, MultiMapping

from allsource.cluster.protocol.requests import TYPES_MAX, parse_token
from allsource.config.schema import Limits
from allsource.node.http import schemas
from allsource.node.http.bodies import UnsupportedBody, read_bytes
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.operations import QUERY_METHOD, Operation, Parameter
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import check_event_type
from allsource.storage.model.expected import VERSION_MAX
from allsource.storage.model.partition import (
    check_beginning,
    check_name,
    check_stream_id,
    check_tag,
)
from allsource.storage.model.stream_names.groups import check_group
from allsource.storage.model.stream_names.prefixes import PREFIXES_MAX, Prefix, given_prefix
from allsource.storage.model.times import TIME_FORMS, as_microseconds, read_time

TIMEOUT_MS_MAX = 60_000
DEFAULT_LIMIT = 100
FORM = "application/x-www-form-urlencoded"
PARAMETERS_MAX = 2048
"""The most parameters in a body, which is more than all filters of a route have."""

_PIECE = re.compile(rb".{1,16384}[^%]*", re.DOTALL)
_WITH_BODY: web.RequestKey[MultiMapping[str]] = web.RequestKey("parameters")

STREAM = Parameter("stream", "path", "The stream's id, percent-encoded.", schemas.NAME, "order-1")
PARTITION = Parameter("partition", "path", "The partition's number.", {"type": "integer", "minimum": 0}, 8)
ID = Parameter(
    "id",
    "query",
    "The name, if the path has `-` in its place. A path cannot carry the names `.` and `..`.",
    schemas.NAME,
)
LIMIT = Parameter(
    "limit",
    "query",
    "The maximum number of events, capped at `limits.read_events_max`.",
    {**schemas.NUMBER, "default": DEFAULT_LIMIT},
)
CONSISTENCY = (
    Parameter(
        "consistency",
        "query",
        "`linearizable` sees every append acknowledged before the read; `local` reads from any replica "
        "and may be slightly stale.",
        schemas.choice("linearizable", "local"),
    ),
    Parameter(
        "token",
        "query",
        "With `local`: the consistency token of an append that the read must see.",
        schemas.TOKEN,
    ),
)
TYPES = Parameter(
    "type",
    "query",
    "Only events of this type; may be given several times.",
    {"type": "array", "items": schemas.EVENT_TYPE, "maxItems": TYPES_MAX},
)
NOT_TYPES = TYPES._replace(name="not_type", about="No events of this type; may be given several times.")
QUERY = Parameter(
    "query",
    "query",
    "Only events that match any item of this JSON array: they have all its `labels`, and one of its"
    " `types`. `last_number` is then the number up to which the page is complete.",
    {"type": "string", "contentMediaType": "application/json"},
)
PREFIX = Parameter(
    "prefix",
    "query",
    "Only events of streams whose ids have this prefix.",
    schemas.PREFIX,
)
LISTED_PREFIX = PREFIX._replace(schema=schemas.SELECTING_PREFIX)
PREFIXES = PREFIX._replace(
    about="Only events of streams whose ids have this prefix; may be given several times.",
    schema={"type": "array", "items": schemas.SELECTING_PREFIX, "maxItems": PREFIXES_MAX},
)
DIRECTION = Parameter("direction", "query", "The order of the page.", schemas.choice("forward", "backward"))
TIMES = (
    Parameter("since", "query", "No events before this time.", schemas.MOMENT),
    Parameter("until", "query", "No events after this time.", schemas.MOMENT),
)
TIMEOUTS = (
    Parameter(
        "timeout",
        "query",
        "The request's timeout: `1500ms`, `2s`, or a number of milliseconds.",
        schemas.TIMEOUT,
    ),
    Parameter("X-Request-Timeout", "header", "Like `timeout`, which takes precedence.", schemas.TIMEOUT),
)

_PLACE = re.compile(schemas.PLACE["pattern"])
_DURATION = re.compile(r"([1-9][0-9]{0,4})(ms|s)?")
_NAME_SEGMENT = 3  # of ("/", "v1", "streams", STREAM, ...), and of tags and groups
_MARK_SEGMENT = 5  # of ("/", "v1", "partitions", PARTITION, "marks", NAME)


def stream_of(request: web.Request) -> str:
    """The stream id in the path; `%2F` is a slash in it, `%7Btag%7D` or `{tag}` a hash tag."""
    stream = _segment(request, _NAME_SEGMENT, "stream id")
    check_stream_id(stream)
    return stream


def tag_in(request: web.Request) -> str:
    """The tag in the path, without braces."""
    tag = _segment(request, _NAME_SEGMENT, "tag")
    check_tag(tag)
    return tag


def group_in(request: web.Request) -> str:
    """The consumer group's name in the path."""
    name = _segment(request, _NAME_SEGMENT, "group's name")
    check_group(name)
    return name


def mark_in(request: web.Request) -> str:
    """The mark's name in the path."""
    name = _segment(request, _MARK_SEGMENT, "mark's name")
    check_name(name, "a mark")
    return name


def _segment(request: web.Request, number: int, what: str) -> str:
    """The name in a segment of the path, or in the parameter `id` if that segment is `-`."""
    segment = request.rel_url.raw_parts[number]
    if "id" in parameters_of(request):
        if segment != "-":
            raise InvalidRequest(f"query parameter 'id' needs - in the path, in place of the {what}")
        return parameters_of(request)["id"]
    try:
        return unquote_to_bytes(segment).decode()
    except UnicodeDecodeError as error:
        raise InvalidRequest(f"the {what} {segment!r} is not UTF-8 when it is decoded") from error


def partition_in(request: web.Request, partitions: int) -> int:
    """The partition number in the path."""
    text = request.match_info["partition"]
    if not (text.isascii() and text.isdigit() and len(text) <= 6 and int(text) < partitions):
        raise InvalidRequest(f"partition {text!r} is out of range: 0 to {partitions - 1}")
    return int(text)


async def read_query_body(request: web.Request, bytes_max: int) -> None:
    """Add the parameters in the body of a `QUERY` request to those of its URL."""
    if request.content_type != FORM:
        raise UnsupportedBody(f"the body of a QUERY request must have the content type {FORM}")
    body = await read_bytes(request, bytes_max)
    parameters = MultiDict(request.query)
    try:
        parameters.extend(await connection_context_of(request).work(len(body), lambda: _form_in(body)))
    except ValueError as error:
        raise InvalidRequest(
            f"the body must be a form of at most {PARAMETERS_MAX} parameters in UTF-8"
        ) from error
    request[_WITH_BODY] = parameters


def _form_in(body: bytes) -> list[tuple[str, str]]:
    """Raises `ValueError`. It decodes in pieces, because each escape takes some 60 bytes meanwhile."""

    def decoded(text: bytes) -> str:
        return b"".join(map(unquote_to_bytes, _PIECE.findall(text.replace(b"+", b" ")))).decode()

    if body.count(b"&") >= PARAMETERS_MAX:
        raise ValueError("too many parameters")
    fields = [field.partition(b"=") for field in body.split(b"&") if field]
    return [(decoded(name), decoded(value)) for name, _, value in fields]


def parameters_of(request: web.Request) -> MultiMapping[str]:
    """The query parameters, with those in the body."""
    if request.method != QUERY_METHOD:
        return request.query
    parameters: MultiMapping[str] = request.get(_WITH_BODY, request.query)
    return parameters


def check_query(request: web.Request, operation: Operation) -> None:
    """Raise `InvalidRequest` unless the operation has each query parameter, and only lists repeat."""
    try:
        unquote_to_bytes(request.rel_url.raw_query_string).decode()
    except UnicodeDecodeError as error:  # aiohttp would keep such a value undecoded: `caf%E9`
        raise InvalidRequest("the query is not UTF-8 when it is decoded") from error
    known = operation.query_parameters
    for name in dict.fromkeys(parameters_of(request)):
        if name not in known:
            names = ", ".join(sorted(known, key=lambda name: (name != "timeout", known[name].is_list)))
            raise InvalidRequest(f"unknown query parameter {name!r}; known here: {names}")
        if not known[name].is_list and len(parameters_of(request).getall(name)) > 1:
            raise InvalidRequest(f"query parameter {name!r} is given twice")


class Query:
    """The query parameters of one request, which `check_query` has passed. Each value is validated when it
    is read."""

    def __init__(self, request: web.Request) -> None:
        self._values = parameters_of(request)
        self._headers = request.headers

    def number(self, name: str, default: int, highest: int = VERSION_MAX) -> int:
        """A whole number from 1 to `highest`."""
        text = self._values.get(name)
        if text is None:
            return default
        if text.isascii() and text.isdigit() and len(text) <= 19 and 1 <= int(text) <= highest:
            return int(text)
        raise InvalidRequest(
            f"query parameter {name!r} must be a whole number from 1 to {highest}, not {text!r}"
        )

    def choice(self, name: str, default: str, other: str) -> bool:
        """Whether the parameter has its `default` value; it may also be `other`."""
        text = self._values.get(name, default)
        if text not in (default, other):
            raise InvalidRequest(f'query parameter {name!r} must be "{default}" or "{other}", not {text!r}')
        return text == default

    def flag(self, name: str) -> bool:
        """Whether the parameter is `true`. The default is `false`."""
        return not self.choice(name, "false", "true")

    def limit(self, highest: int) -> int:
        """The size of a page. A larger `limit` than `highest` is not an error."""
        return min(self.number("limit", DEFAULT_LIMIT), highest)

    def is_local(self) -> bool:
        """Whether any replica may serve the read."""
        return not self.choice("consistency", "linearizable", "local")

    def token(self, partition: int) -> str:
        """The consistency token, which must be one of this partition; empty if it is not given."""
        token = self.text("token")
        parse_token(token, partition)
        return token

    def text(self, name: str) -> str:
        """The parameter as it is, empty if it is not given."""
        return self._values.get(name, "")

    def optional(self, name: str) -> str | None:
        """The parameter as it is, None if it is not given."""
        return self._values.get(name)

    def moment(self, name: str) -> int | None:
        """A time, as microseconds since 1970; None if it is not given."""
        text = self._values.get(name)
        if text is None:
            return None
        try:
            return as_microseconds(read_time(text))
        except ValueError:
            raise InvalidRequest(f"query parameter {name!r} must be {TIME_FORMS}, not {text!r}") from None

    def place(self, name: str) -> tuple[int, int] | None:
        """A partition and a position; None if it is not given."""
        text = self._values.get(name)
        if text is None:
            return None
        if match := _PLACE.fullmatch(text):
            return int(match[1]), min(int(match[2]), VERSION_MAX)
        raise InvalidRequest(
            f"query parameter {name!r} must be PARTITION:POSITION, like 8:120, not {text!r}"
        )

    def beginning(self, name: str) -> str:
        """A prefix of stream names, or a bound to compare them with."""
        text = self._values.get(name, "")
        check_beginning(text, f"query parameter {name!r}")
        return text

    def listed_prefix(self) -> str:
        """The one `prefix` of a listing; empty only if it is not given."""
        if self._values.get("prefix") == "":
            raise InvalidRequest("query parameter 'prefix' is empty; omit it to list everything")
        return self.beginning("prefix")

    def prefix(self) -> Prefix | None:
        """`prefix`, which may be given several times; None if it is not given."""
        given = self._values.getall("prefix", ())
        if "" in given:
            raise InvalidRequest("query parameter 'prefix' is empty; omit it to select all streams")
        return given_prefix(given, "query parameter 'prefix'") if given else None

    def expected(self) -> str | int | None:
        """`expected_version`: one of the words, or a version; None if it is not given."""
        text = self._values.get("expected_version")
        is_number = text is not None and text.isascii() and text.isdigit() and len(text) <= 19
        return int(text) if text is not None and is_number else text

    def types(self, name: str) -> tuple[str, ...]:
        """The event types that a parameter names, which may be given several times."""
        types = tuple(self._values.getall(name, ()))
        if len(types) > TYPES_MAX:
            raise InvalidRequest(f"query parameter {name!r} may be given at most {TYPES_MAX} times")
        for event_type in types:
            check_event_type(event_type)
        return types

    def has_timeout(self) -> bool:
        """Whether the caller has said how long it waits."""
        return "timeout" in self._values or "X-Request-Timeout" in self._headers

    def timeout_ms(self, limits: Limits) -> int:
        """How long the caller waits: `timeout=` or `X-Request-Timeout:`, as `1500ms`, `2s` or `1500`."""
        texts = (self._values.get("timeout"), self._headers.get("X-Request-Timeout"))
        asked = [milliseconds(text) for text in texts if text is not None]
        return asked[0] if asked else limits.request_timeout_ms


def milliseconds(text: str) -> int:
    """Parse a timeout. Raises `InvalidRequest`."""
    match = _DURATION.fullmatch(text)
    if match:
        timeout_ms = int(match[1]) * (1000 if match[2] == "s" else 1)
        if timeout_ms <= TIMEOUT_MS_MAX:
            return timeout_ms
    raise InvalidRequest(
        f"a timeout must be 1ms to {TIMEOUT_MS_MAX // 1000}s, like 1500ms or 2s, not {text!r}"
    )
