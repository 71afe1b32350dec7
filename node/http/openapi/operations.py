"""The table: each route below `/v1/streams`, `append`, `partitions`, `tags` and `cluster`, and the probes.

Its examples are asked in the order in which they stand, of a node that is new
(`tests/node/http/test_openapi.py`).
"""

from __future__ import annotations

from typing import Any

from allsource.node.http import json_bodies, shapes
from allsource.node.http.openapi.operation import (
    APPENDS,
    ASKS,
    WITH_BODY,
    Answer,
    Operation,
)
from allsource.node.http.openapi.parameters import (
    AS_OF,
    CONSISTENCY,
    DIRECTION,
    EXPECTED_VERSION,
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
    WrongExpectedTag,
    WrongExpectedVersion,
)

_COMMITTED = "Committed."
_AGAIN = "Had been committed before, by an earlier request with the same ids; this is the first answer."
_BINARY = (
    "A CloudEvent may also come in binary mode: its data as the body, of any type, and its attributes as "
    "headers (`ce-id`, `ce-source`, `ce-type`, `ce-specversion`, ...)."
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
        "Append events to one stream, all or nothing",
        {
            201: Answer(_COMMITTED, shapes.AppendedToStream, _APPENDED),
            200: Answer(_AGAIN, shapes.AppendedToStream),
        },
        (*APPENDS, *WITH_BODY, WrongExpectedVersion, EventIdConflict, OutcomeUnknown),
        (OWN_STREAM, EXPECTED_VERSION, *TIMEOUTS),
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
        "Append to several streams of one partition, and move marks of it, all or nothing",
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
            200: Answer(f"{_AGAIN} Of marks alone: they are all just there already.", shapes.Appended),
        },
        (
            *APPENDS,
            *WITH_BODY,
            WrongExpectedVersion,
            WrongExpectedTag,
            MarkRefused,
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
                    "current_version": 1,
                    "next_from": None,
                    "events": [_PLACED],
                },
                is_page=True,
            )
        },
        (*ASKS, NotFound, HistoryChanged),
        (
            STREAM,
            first("version", "the stream's end"),
            LIMIT,
            DIRECTION,
            AS_OF,
            *CONSISTENCY,
            TYPES,
            NOT_TYPES,
            *TIMEOUTS,
        ),
        about="To follow a stream that grows, ask again from the last version that you saw plus one.",
    ),
    "GET /v1/streams/{stream}": Operation(
        "describeStream",
        "A stream's facts without its events",
        {
            200: Answer(
                "The facts.",
                shapes.StreamFacts,
                {
                    "stream": "order-1",
                    "partition": 15,
                    "current_version": 1,
                    "created_at": _TIME,
                    "updated_at": _TIME,
                },
            )
        },
        (*ASKS, NotFound, HistoryChanged),
        (STREAM, *CONSISTENCY, *TIMEOUTS),
    ),
    "GET /v1/streams": Operation(
        "listStreams",
        "Streams of all partitions, in the order of their ids",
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
                            "current_version": 1,
                            "created_at": _TIME,
                            "updated_at": _TIME,
                        }
                    ],
                },
            )
        },
        ASKS,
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
        (*ASKS, HistoryChanged),
        (
            PARTITION,
            first("position", "the partition's end")._replace(example=2),
            LIMIT,
            DIRECTION,
            PREFIX,
            *TIMES,
            *CONSISTENCY,
            TYPES,
            NOT_TYPES,
            *TIMEOUTS,
        ),
        about="At the end, `next_from` is `last_position` + 1: ask from there for what comes later. A page "
        "by `prefix`, `type` or time may show fewer events than `limit`, or none, and still lead on.",
    ),
    "GET /v1/tags/{tag}/events": Operation(
        "readTag",
        "Read a page of the events of all streams with a `{tag}`, by their numbers under it",
        {
            200: Answer(
                "The page. With `type` it may show fewer events than `limit`, or none, and still lead on.",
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
        (*ASKS, HistoryChanged),
        (
            TAG_NAME,
            first("number", "the tag's end"),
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
        "Follow events as they are committed, without an end",
        {
            200: Answer(
                "Server-Sent Events: `event` (its data is an event as in a page), `caught-up`, and `end` "
                "with an error. Each `id` is a cursor.",
                "text/event-stream",
            )
        },
        ASKS,
        (*SELECTION, *START, NO_TIMEOUT),
        about="Of one stream, one tag, one partition, the streams with a prefix, or (without any of the "
        "four) of all.",
    ),
    "GET /v1/partitions/{partition}/marks/{name}": Operation(
        "readMark",
        "Where a mark is",
        {
            200: Answer(
                "Its place.",
                shapes.MarkFacts,
                {"partition": 8, "name": "payments", "position": 17, "generation": 1, "token": "8:4"},
            )
        },
        (*ASKS, HistoryChanged),
        (PARTITION, MARK, *CONSISTENCY, *TIMEOUTS),
    ),
    "GET /v1/cluster": Operation(
        "describeCluster",
        "Nodes and partitions as the node that was asked sees them",
        {200: Answer("Also from a node that takes no part yet.", shapes.ClusterView)},
        ASKS,
        TIMEOUTS,
    ),
}

NODE = {
    "GET /v1": Operation(
        "index",
        "The API's version and the routes that a node has",
        {200: Answer("What there is.", shapes.Index)},
        parameters=(NO_TIMEOUT,),
    ),
    "GET /v1/openapi.json": Operation(
        "describeApi",
        "This description",
        {200: Answer("An OpenAPI document, with the limits that are in force at this node.", dict)},
        parameters=(NO_TIMEOUT,),
    ),
    "GET /v1/asyncapi.json": Operation(
        "describeSubscriptions",
        "The messages of a subscription",
        {200: Answer("An AsyncAPI document.", dict)},
        parameters=(NO_TIMEOUT,),
    ),
    "GET /health/live": Operation(
        "isLive",
        "Whether the process answers",
        {200: Answer("It does.", shapes.Health, {"status": "live"})},
    ),
    "GET /health/ready": Operation(
        "isReady",
        "Whether the node serves as it should",
        {
            200: Answer("It does.", shapes.Health, {"status": "ready"}),
            503: Answer("`not_ready`: `missing` has what it waits for.", shapes.NotReady),
        },
    ),
    "GET /metrics": Operation(
        "readMetrics",
        "The node's figures in Prometheus' text format",
        {200: Answer("The figures.", "text/plain")},
    ),
}
