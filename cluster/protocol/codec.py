"""The msgpack wire format of requests and results.

Two tables have one row per request or result: its number, its class, and its elements in order. The
encoders and decoders are generated from these rows (`shapes`), and a test compares the rows with
PROTOCOL.md. Consensus messages, which clients do not need, are in `message_codec`.

`encode_request` and `encode_result` encode one item; `decode_requests` and `decode_results` decode a batch.

All input is untrusted. Decoding returns values of exactly the declared types or raises `ProtocolError`,
which closes the connection. An invalid request with a readable id fails by itself instead.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Any, NamedTuple

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.payload import UINT_MAX, batch, malformed, pack, shown
from allsource.cluster.protocol.requests import (
    TYPES_MAX,
    AppendedStream,
    AppendPart,
    AppendRequest,
    AppendResult,
    ChunkSlice,
    ClusterView,
    DescribeCluster,
    GroupHeartbeat,
    Lag,
    ListStreams,
    MarkState,
    MemberShare,
    OnBehalf,
    PartitionPage,
    PassOn,
    Ping,
    Pong,
    ReadLag,
    ReadMark,
    ReadPartition,
    ReadRequest,
    ReadStats,
    ReadStream,
    ReadTag,
    Request,
    Result,
    StatsPage,
    StreamPage,
    StreamsPage,
    TagPage,
)
from allsource.cluster.protocol.shapes import (
    BIN,
    BOOL,
    EXPECTED,
    EXPECTED_TAG,
    MAP,
    OPTIONAL_PARTITION,
    STR,
    UINT,
    Element,
    Shape,
    array,
    nested,
)
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.chunks import Chunk
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import AllsourceError, InvalidRequest

TIMEOUT_MS_MAX = 3_600_000

RequestItem = tuple[int, int, Request | InvalidRequest]
"""`(request_id, timeout_ms, request)`. For an invalid request, the last element is the error."""
ResultItem = tuple[int, Result | AllsourceError]
"""`(request_id, result or error)`."""


class Op(IntEnum):
    """The operation code of a request and of its result. 0 marks an error result."""

    ERROR = 0
    APPEND = 1
    READ_STREAM = 2
    READ_PARTITION = 3
    DESCRIBE_CLUSTER = 4
    PASS_ON = 5
    READ_TAG = 6
    READ_MARK = 7
    GROUP_BEAT = 8
    LIST_STREAMS = 9
    READ_STATS = 10
    PING = 11
    ON_BEHALF = 12
    READ_LAG = 13


class Row(NamedTuple):
    """One request or result: instances of `cls` are encoded as `shape`."""

    op: Op
    cls: type[Any]
    shape: Shape


def _request(op: Op, name: str, cls: type[Any], elements: dict[str, Element]) -> Row:
    return Row(op, cls, Shape(name, cls, elements, head=("id", "timeout_ms", "op"), number=op))


def _result(
    op: Op, name: str, cls: type[Any], elements: dict[str, Element], make: Callable[..., Any] | None = None
) -> Row:
    return Row(op, cls, Shape(name, make or cls, elements, head=("id", "op"), number=op))


# -- the tables

CHUNK = Shape("a chunk", Chunk, {"count": UINT, "raw_size": UINT, "codec": UINT, "data": BIN})
PART = Shape(
    "a part", AppendPart, {"stream": STR, "expected": EXPECTED, "chunks": array(CHUNK, called="chunk")}
)
MARK = Shape("a mark", Mark, {"name": STR, "position": UINT, "generation": UINT})
APPENDED = Shape("a stream", AppendedStream, {"stream": STR, "first_version": UINT, "last_version": UINT})
HOLDER = Shape("a holder", tuple, {"partition": UINT, "member": STR})
STREAM_INFO = Shape(
    "a stream's facts",
    StreamInfo,
    {"stream": STR, "partition": UINT, "current_version": UINT, "created_us": UINT, "updated_us": UINT},
)
RUN = Shape(
    "a slice",
    ChunkSlice,
    {
        "stream": STR,
        "first_version": UINT,
        "first_position": UINT,
        "first_tag_number": UINT,
        "timestamp_us": UINT,
        "skip": UINT,
        "take": UINT,
        "chunk": nested(CHUNK),
    },
)
RUNS = array(RUN, called="slice")
TYPES = array(STR, most=TYPES_MAX)

REQUESTS = (
    _request(
        Op.APPEND,
        "append",
        AppendRequest,
        {
            "parts": array(PART),
            "expected_tag": EXPECTED_TAG,
            "marks": array(MARK),
            "partition": OPTIONAL_PARTITION,
        },
    ),
    _request(
        Op.READ_STREAM,
        "read a stream",
        ReadStream,
        {
            "stream": STR,
            "from_version": UINT,
            "limit": UINT,
            "forward": BOOL,
            "types": TYPES,
            "not_types": TYPES,
            "until_us": UINT,
            "local": BOOL,
            "token": STR,
            "waits": BOOL,
        },
    ),
    _request(
        Op.READ_PARTITION,
        "read a partition",
        ReadPartition,
        {
            "partition": UINT,
            "from_position": UINT,
            "limit": UINT,
            "forward": BOOL,
            "prefix": STR,
            "types": TYPES,
            "not_types": TYPES,
            "since_us": UINT,
            "until_us": UINT,
            "local": BOOL,
            "token": STR,
            "waits": BOOL,
        },
    ),
    _request(Op.DESCRIBE_CLUSTER, "describe the cluster", DescribeCluster, {}),
    _request(Op.PING, "ping", Ping, {}),
    _request(
        Op.READ_TAG,
        "read a tag",
        ReadTag,
        {
            "tag": STR,
            "from_number": UINT,
            "limit": UINT,
            "forward": BOOL,
            "types": TYPES,
            "not_types": TYPES,
            "local": BOOL,
            "token": STR,
            "waits": BOOL,
        },
    ),
    _request(
        Op.READ_MARK,
        "read a mark",
        ReadMark,
        {"partition": UINT, "name": STR, "local": BOOL, "token": STR},
    ),
    _request(
        Op.GROUP_BEAT,
        "beat in a group",
        GroupHeartbeat,
        {
            "group": STR,
            "member": STR,
            "holds": array(UINT, called="partition"),
            "behind": UINT,
            "leaves": BOOL,
        },
    ),
    _request(
        Op.LIST_STREAMS,
        "list streams",
        ListStreams,
        {"partition": UINT, "prefix": STR, "after": STR, "limit": UINT, "local": BOOL, "token": STR},
    ),
    _request(
        Op.READ_STATS,
        "read figures",
        ReadStats,
        {"partition": UINT, "after": STR, "local": BOOL, "token": STR},
    ),
    _request(
        Op.READ_LAG,
        "read a lag",
        ReadLag,
        {
            "partition": UINT,
            "position": UINT,
            "prefix": STR,
            "types": TYPES,
            "not_types": TYPES,
            "notices": BOOL,
            "local": BOOL,
            "token": STR,
        },
    ),
)
"""All requests except PASS_ON and ON_BEHALF, which wrap another request."""

RESULTS = (
    _result(
        Op.ERROR,
        "error",
        AllsourceError,
        {"code": STR, "message": STR, "details": MAP},
        lambda *said: AllsourceError.from_wire(list(said)),
    ),
    _result(
        Op.APPEND,
        "appended",
        AppendResult,
        {
            "partition": UINT,
            "index": UINT,
            "first_position": UINT,
            "last_position": UINT,
            "streams": array(APPENDED),
            "duplicate": BOOL,
            "tag_number": UINT,
        },
    ),
    _result(
        Op.READ_STREAM,
        "a stream's page",
        StreamPage,
        {
            "stream": STR,
            "partition": UINT,
            "current_version": UINT,
            "created_us": UINT,
            "updated_us": UINT,
            "next_from": UINT,
            "forward": BOOL,
            "slices": array(RUN, called="slice", listed="getattr(value.slices, 'packed', value.slices)"),
        },
    ),
    _result(
        Op.READ_PARTITION,
        "a partition's page",
        PartitionPage,
        {
            "partition": UINT,
            "last_position": UINT,
            "next_from": UINT,
            "forward": BOOL,
            "slices": RUNS,
        },
    ),
    _result(Op.DESCRIBE_CLUSTER, "the cluster", ClusterView, {"value": MAP}),
    _result(Op.PING, "pong", Pong, {}),
    _result(
        Op.READ_TAG,
        "a tag's page",
        TagPage,
        {
            "tag": STR,
            "partition": UINT,
            "last_number": UINT,
            "next_from": UINT,
            "forward": BOOL,
            "slices": RUNS,
        },
    ),
    _result(
        Op.READ_MARK,
        "a mark's state",
        MarkState,
        {"partition": UINT, "name": STR, "position": UINT, "generation": UINT, "index": UINT},
    ),
    _result(
        Op.GROUP_BEAT,
        "a share of a group",
        MemberShare,
        {
            "group": STR,
            "paused": BOOL,
            "version": UINT,
            "partitions": array(UINT, called="partition"),
            "holders": array(HOLDER),
        },
    ),
    _result(
        Op.LIST_STREAMS,
        "a page of streams",
        StreamsPage,
        {"partition": UINT, "streams": array(STREAM_INFO), "next_after": STR},
    ),
    _result(
        Op.READ_STATS,
        "figures",
        StatsPage,
        {
            "partition": UINT,
            "stream_count": UINT,
            "total_events": UINT,
            "max_events_per_stream": UINT,
            "oldest_update_us": UINT,
            "newest_update_us": UINT,
            "next_after": STR,
        },
    ),
    _result(
        Op.READ_LAG,
        "a lag",
        Lag,
        {"partition": UINT, "last_position": UINT, "events": UINT, "is_exact": BOOL},
    ),
)

_LIST_REQUEST = {row.cls: row.shape.listed for row in REQUESTS}
_READ_REQUEST = {int(row.op): row.shape.read for row in REQUESTS}
_READ_PASSED_ON = {
    op: read for op, read in _READ_REQUEST.items() if op not in (Op.DESCRIBE_CLUSTER, Op.PING)
}
_LIST_RESULT = {row.cls: row.shape.listed for row in RESULTS if row.op is not Op.ERROR}
_READ_RESULT = {int(row.op): row.shape.read for row in RESULTS}
_PASS_ON = int(Op.PASS_ON)
_ON_BEHALF = int(Op.ON_BEHALF)
_ERROR = int(Op.ERROR)


# -- requests


def encode_request(request_id: int, timeout_ms: int, request: Request) -> bytes:
    """One item of a REQUESTS frame. Raises `InvalidRequest` if msgpack cannot encode it."""
    before: tuple[object, ...] = ()
    if type(request) is OnBehalf:
        before, request = (_ON_BEHALF, request.user), request.request
    if type(request) is PassOn:
        before, request = (*before, _PASS_ON), request.request
    asked = _LIST_REQUEST[type(request)](request_id, timeout_ms, request)
    return pack((*asked[:2], *before, *asked[2:]) if before else asked)


def decode_requests(frame: list[Any]) -> list[RequestItem]:
    """The requests of an unpacked REQUESTS frame, in order.

    An invalid request with an id is returned as the `InvalidRequest` to respond with. One without an id
    cannot get a response, and raises `ProtocolError`.
    """
    found: list[RequestItem] = []
    for item in batch(frame):
        if type(item) is not list or len(item) < 3:
            raise malformed("a request is [id, timeout_ms, op, ...]")
        request_id, timeout_ms = item[0], item[1]
        if type(request_id) is not int or not 0 <= request_id <= UINT_MAX:
            raise malformed("a request's id is an integer from 0 to 2**63 - 1")
        request: Request | InvalidRequest
        try:
            if type(timeout_ms) is not int or not 0 <= timeout_ms <= TIMEOUT_MS_MAX:
                raise malformed(f"a request's timeout_ms is an integer from 0 to {TIMEOUT_MS_MAX}")
            request = _read_request(item)
        except ProtocolError as error:
            timeout_ms, request = 0, InvalidRequest(error.message)
        found.append((request_id, timeout_ms, request))
    return found


def _read_request(item: list[Any]) -> Request:
    op = item[2]
    read = _READ_REQUEST.get(op) if type(op) is int else None  # `True == 1`
    if read is not None:
        request: Request = read(item)
        return request
    if type(op) is int and op == _PASS_ON and len(item) > 3:
        return PassOn(_append_or_read(item, 3))
    if type(op) is int and op == _ON_BEHALF and len(item) > 4:
        return _read_on_behalf(item)
    raise malformed(f"no such request: {shown(op)} with {len(item) - 3} fields")


def _read_on_behalf(item: list[Any]) -> OnBehalf:
    user, op = item[3], item[4]
    if type(user) is not str or not user:
        raise malformed("a forwarded request needs a user name")
    if type(op) is int and op == _PASS_ON and len(item) > 5:
        return OnBehalf(user, PassOn(_append_or_read(item, 5)))
    return OnBehalf(user, _append_or_read(item, 4))


def _append_or_read(item: list[Any], at: int) -> AppendRequest | ReadRequest:
    """Decode the wrapped request whose op is at index `at`. This does not recurse, because a hostile item
    may nest thousands of wrappers."""
    op = item[at]
    read = _READ_PASSED_ON.get(op) if type(op) is int else None
    if read is None:
        raise malformed("only an append or a read may be forwarded, and only once")
    request: AppendRequest | ReadRequest = read([*item[:2], *item[at:]])
    return request


# -- results


def encode_result(request_id: int, result: Result | AllsourceError) -> bytes:
    """One item of a RESULTS frame. Raises `InvalidRequest` if msgpack cannot encode it."""
    listed = _LIST_RESULT.get(type(result))
    if listed is not None:
        return pack(listed(request_id, result))
    assert isinstance(result, AllsourceError)
    return pack((request_id, _ERROR, *result.to_wire()))


def decode_results(frame: list[Any]) -> list[ResultItem]:
    """The results of an unpacked RESULTS frame, in order."""
    found: list[ResultItem] = []
    for item in batch(frame):
        if type(item) is not list or len(item) < 2:
            raise malformed("a result is [id, op, ...]")
        request_id, op = item[0], item[1]
        if type(request_id) is not int or not 0 <= request_id <= UINT_MAX:
            raise malformed("a result's id is an integer from 0 to 2**63 - 1")
        read = _READ_RESULT.get(op) if type(op) is int else None
        if read is None:
            raise malformed(f"no such result: {shown(op)}")
        found.append((request_id, read(item)))
    return found
