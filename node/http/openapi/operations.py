"""The operations for streams, appends, partitions, tags, cluster status and probes.

`tests/node/http/test_openapi.py` sends the examples to a new node in the order in which they appear.
"""

from __future__ import annotations

from typing import Any

from allsource.node.http import json_bodies, me, shapes
from allsource.node.http.openapi.operation import (
    APPENDS,
    NEEDS_LEADER,
    WITH_BODY,
    Answer,
    Operation,
)
from allsource.node.http.openapi.parameters import (
    AS_OF,
    CONSISTENCY,
    DIRECTION,
    EXPECTED_VERSION,
    ID,
    LIMIT,
    LISTED,
    MARK,
    NO_TIMEOUT,
    NOT_TYPES,
    OWN_STREAM,
    PARTITION,
    PREFIX,
    SELECTION,
    START,
    STREAM,
    TAG_NAME,
    TIMEOUTS,
    TIMES,
    TYPES,
    first,
)
from allsource.storage.model.errors import (
    EventIdConflict,
    HistoryChanged,
    MarkRefused,
    NotFound,
    OutcomeUnknown,
    StreamDeleted,
    WrongExpectedTag,
    WrongExpectedVersion,
)

_COMMITTED = "Committed."
_AGAIN = "An earlier request with the same event ids was already committed; this is its result."
_BINARY = (
    "A CloudEvent may also be sent in binary mode: its data as the body, of any type, and its "
    "attributes as headers (`ce-id`, `ce-source`, `ce-type`, `ce-specversion`, ...)."
)
_TIME = "2026-11-24T14:11:40.271023Z"

_APPENDED: dict[str, Any] = {
    "stream": "order-1",
    "first_version": 1,
    "last_version": 1,
    "partition": 15,
    "first_position": 1,
    "last_position": 1,
    "token": "15:4",
}
_PLACED: dict[str, Any] = {
    "id": "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c",
    "stream": "order-1",
    "version": 1,
    "partition": 15,
    "position": 1,
    "type": "OrderPlaced",
    "timestamp": _TIME,
    "data": {"total": 42},
    "metadata": None,
}
_NOTED: dict[str, Any] = {
    "id": "5b1f0a2b-3d7a-4f7e-9a51-0c7d1f0a2b3c",
    "stream": "{ada}-journal",
    "version": 1,
    "partition": 8,
    "position": 2,
    "tag": "ada",
    "tag_number": 2,
    "type": "Noted",
    "timestamp": _TIME,
    "data": "paid 42",
    "metadata": None,
}

STREAMS = {
    "POST /v1/streams/{stream}/events": Operation(
        "appendToStream",
        "Append events to one stream atomically",
        {
            201: Answer(_COMMITTED, shapes.AppendedToStream, _APPENDED),
            200: Answer(_AGAIN, shapes.AppendedToStream),
        },
        (*APPENDS, *WITH_BODY, WrongExpectedVersion, StreamDeleted, EventIdConflict, OutcomeUnknown),
        (OWN_STREAM, ID._replace(schema=OWN_STREAM.schema), EXPECTED_VERSION, *TIMEOUTS),
        json_bodies.AppendToStream,
        {
            "expected_version": "no_stream",
            "events": [{"id": _PLACED["id"], "type": "OrderPlaced", "data": {"total": 42}}],
        },
        about=_BINARY,
        takes_cloud_events=True,
    ),
    "POST /v1/append": Operation(
        "append",
        "Append to several streams of one partition and move its marks, atomically",
        {
            201: Answer(
                _COMMITTED,
                shapes.Appended,
                {
                    "streams": [
                        {"stream": "{ada}-account", "first_version": 1, "last_version": 1},
                        {"stream": "{ada}-journal", "first_version": 1, "last_version": 1},
                    ],
                    "partition": 8,
                    "first_position": 1,
                    "last_position": 2,
                    "token": "8:4",
                },
            ),
            200: Answer(
                f"{_AGAIN} For a request with only marks: they are already at these positions.",
                shapes.Appended,
            ),
        },
        (
            *APPENDS,
            *WITH_BODY,
            WrongExpectedVersion,
            WrongExpectedTag,
            MarkRefused,
            StreamDeleted,
            EventIdConflict,
            OutcomeUnknown,
        ),
        TIMEOUTS,
        json_bodies.Append,
        {
            "streams": [
                {
                    "stream": "{ada}-account",
                    "expected_version": "any",
                    "events": [{"type": "Paid", "data": {"amount": 42}}],
                },
                {
                    "stream": "{ada}-journal",
                    "events": [{"id": _NOTED["id"], "type": "Noted", "data": "paid 42"}],
                },
            ],
            "expected_tag": 0,
            "marks": [{"name": "payments", "position": 17, "generation": 1}],
        },
        about="Streams are in one partition if their ids share a `{tag}`. The `subject` of a CloudEvent "
        f"names its stream. {_BINARY}",
        takes_cloud_events=True,
    ),
    "GET /v1/streams/{stream}/events": Operation(
        "readStream",
        "Read a page of a stream",
        {
            200: Answer(
                "The page.",
                shapes.StreamPage,
                {
                    "stream": "order-1",
                    "partition": 15,
                    "first_version": 1,
                    "current_version": 1,
                    "next_from": None,
                    "events": [_PLACED],
                },
                is_page=True,
            )
        },
        (*NEEDS_LEADER, NotFound, StreamDeleted, HistoryChanged),
        (
            STREAM,
            ID,
            first("version", "the first event (the newest, if reading backward)"),
            LIMIT,
            DIRECTION,
            AS_OF,
            *CONSISTENCY,
            TYPES,
            NOT_TYPES,
            *TIMEOUTS,
        ),
        about="To follow a growing stream, read again from the last version that you saw plus one.",
    ),
    "GET /v1/streams/{stream}": Operation(
        "describeStream",
        "Read a stream's metadata without its events",
        {
            200: Answer(
                "The stream's metadata.",
                shapes.StreamFacts,
                {
                    "stream": "order-1",
                    "partition": 15,
                    "first_version": 1,
                    "current_version": 1,
                    "created_at": _TIME,
                    "updated_at": _TIME,
                },
            )
        },
        (*NEEDS_LEADER, NotFound, StreamDeleted, HistoryChanged),
        (STREAM, ID, *CONSISTENCY, *TIMEOUTS),
    ),
    "GET /v1/streams": Operation(
        "listStreams",
        "List the streams of all partitions, ordered by id",
        {
            200: Answer(
                "The list.",
                shapes.StreamList,
                {
                    "next_after": None,
                    "streams": [
                        {
                            "stream": "order-1",
                            "partition": 15,
                            "first_version": 1,
                            "current_version": 1,
                            "created_at": _TIME,
                            "updated_at": _TIME,
                        }
                    ],
                },
            )
        },
        NEEDS_LEADER,
        (*LISTED, CONSISTENCY[0], *TIMEOUTS),
    ),
    "GET /v1/partitions/{partition}/events": Operation(
        "readPartition",
        "Read a page of a partition's committed events, by position",
        {
            200: Answer(
                "The page.",
                shapes.PartitionPage,
                {
                    "partition": 8,
                    "last_position": 2,
                    "next_from": 3,
                    "events": [_NOTED],
                },
                is_page=True,
            )
        },
        (*NEEDS_LEADER, HistoryChanged),
        (
            PARTITION,
            first("position", "the first event (the newest, if reading backward)")._replace(example=2),
            LIMIT,
            DIRECTION,
            PREFIX,
            *TIMES,
            *CONSISTENCY,
            TYPES,
            NOT_TYPES,
            *TIMEOUTS,
        ),
        about=(
            "At the end, `next_from` is `last_position` + 1: read from there to get later events. A "
            "page filtered by `prefix`, `type` or time may have fewer events than `limit`, or none, and "
            "still have a next page."
        ),
    ),
    "GET /v1/tags/{tag}/events": Operation(
        "readTag",
        "Read a page of the events of all streams with a `{tag}`, by tag number",
        {
            200: Answer(
                "The page. With `type` it may have fewer events than `limit`, or none, and still have a "
                "next page.",
                shapes.TagPage,
                {
                    "tag": "ada",
                    "partition": 8,
                    "last_number": 2,
                    "next_from": None,
                    "events": [_NOTED],
                },
                is_page=True,
            )
        },
        (*NEEDS_LEADER, HistoryChanged),
        (
            TAG_NAME,
            ID._replace(schema=TAG_NAME.schema),
            first("number", "the first event (the newest, if reading backward)"),
            LIMIT,
            DIRECTION,
            *CONSISTENCY,
            TYPES._replace(example=["Noted"]),
            NOT_TYPES,
            *TIMEOUTS,
        ),
    ),
    "GET /v1/subscribe": Operation(
        "subscribe",
        "Subscribe to events as they are committed",
        {
            200: Answer(
                "Server-Sent Events: `event` (its data is an event as in a page), `deleted` with a "
                "count, `caught-up`, and `end` with an error. Each `id` is a cursor.",
                "text/event-stream",
            )
        },
        NEEDS_LEADER,
        (*SELECTION, *START, NO_TIMEOUT),
        about=(
            "Subscribes to one stream, one tag, one partition or a stream prefix. Without any of these, "
            "it subscribes to all events."
        ),
    ),
    "GET /v1/partitions/{partition}/marks/{name}": Operation(
        "readMark",
        "Read a mark",
        {
            200: Answer(
                "The mark's position and generation.",
                shapes.MarkFacts,
                {"partition": 8, "name": "payments", "position": 17, "generation": 1, "token": "8:4"},
            )
        },
        (*NEEDS_LEADER, HistoryChanged),
        (PARTITION, MARK, ID, *CONSISTENCY, *TIMEOUTS),
    ),
    "GET /v1/cluster": Operation(
        "describeCluster",
        "Read the status of nodes and partitions, as this node sees it",
        {200: Answer("The status. A node that has not joined yet also responds.", shapes.ClusterView)},
        NEEDS_LEADER,
        TIMEOUTS,
    ),
}

NODE = {
    "GET /v1": Operation(
        "index",
        "List the API version and this node's routes",
        {200: Answer("The index.", shapes.Index)},
        parameters=(NO_TIMEOUT,),
    ),
    "GET /v1/openapi.json": Operation(
        "describeApi",
        "Read this OpenAPI document",
        {200: Answer("An OpenAPI document with this node's limits.", dict)},
        parameters=(NO_TIMEOUT,),
    ),
    "GET /v1/asyncapi.json": Operation(
        "describeSubscriptions",
        "Read the description of subscription messages",
        {200: Answer("An AsyncAPI document.", dict)},
        parameters=(NO_TIMEOUT,),
    ),
    "GET /v1/me": Operation(
        "describeCaller",
        "Read the caller's name and grants",
        {200: Answer("The caller.", me.Me)},
        parameters=(NO_TIMEOUT,),
    ),
    "GET /health/live": Operation(
        "isLive",
        "Liveness probe",
        {200: Answer("The process is responding.", shapes.Health, {"status": "live"})},
    ),
    "GET /health/ready": Operation(
        "isReady",
        "Readiness probe",
        {
            200: Answer("The node is ready.", shapes.Health, {"status": "ready"}),
            503: Answer("`not_ready`: `missing` lists what the node is waiting for.", shapes.NotReady),
        },
    ),
    "GET /metrics": Operation(
        "readMetrics",
        "Read the node's metrics in the Prometheus text format",
        {200: Answer("The metrics.", "text/plain")},
    ),
}
