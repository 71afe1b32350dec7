"""An invalid argument fails its own call immediately with a clear error, and affects no other call."""

import asyncio
import inspect
from annotationlib import Format
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any, NamedTuple

import pytest

from allsource.client import (
    Backoff,
    BlockingClient,
    Client,
    InvalidRequest,
    NewEvent,
    Subscription,
    Timer,
    Unavailable,
)
from allsource.cluster.protocol.requests import DescribeCluster, ReadStream
from allsource.storage.model.partition import partition_of
from allsource.storage.model.reads.subscriptions import EventSource, write_cursor
from tests.client.fake_node import SECRET, FakeCluster
from tests.toy_service import ToyService
from tests.waiting import until

GOOD = NewEvent.json("T", 1)
NO_NUMBER = [0, -1, 2**63, 10**5000, True, "1", 1.0, None, b"1", [1]]
NO_LIMIT = [value for value in NO_NUMBER if value is not None]
NO_TEXT = [5, None, b"x", ["x"], object()]
NO_TOKEN = ["x", "5", "0:1:2", "11:-1", "11:\u0661", "12:1", "11:" + "5" * 5000, "11:1\ud800", *NO_TEXT]
NO_TIMEOUT = [0, -1, float("nan"), float("inf"), 601, True, "5", 10**5000]
NO_MARKS = [
    None,
    0,
    5,
    "",
    "m",
    b"m",
    [5],
    ["abc"],
    [("m", 1)],
    [("m", 1, 1, 1)],
    [("", 1, 1)],
    [(" m", 1, 1)],
    [(b"m", 1, 1)],
    [("m" * 129, 1, 1)],
    [("m", -1, 1)],
    [("m", 1, -1)],
    [("m", 2**63, 1)],
    [("m", 1, 2**63)],
    [("m", True, 1)],
    [("m", 1, 1.0)],
    [("m", 10**5000, 1)],
    [("m", 1, 1), ("m", 2, 1)],
    [(f"m{n}", 1, 1) for n in range(1025)],
]
NO_TAG_NUMBER = [value for value in NO_NUMBER if value not in (0, None)]
NO_TYPES = [5, "T", b"T", [""], [5], [f"T{n}" for n in range(257)]]
NO_TIME = [0, "now", "2026-01-01T00:00:00Z", datetime(2026, 1, 1)]
NO_BEGINNING = ["a\n", "a" * 129, "\ud800", *NO_TEXT]
TAGGED = [("{t}a", GOOD, "any")]
NO_NAME = ["", " a", "a\n", "a" * 129, "\ud800", *NO_TEXT]
NO_STREAM = NO_NAME
NO_LABELS = [[], None, "a", 5, list(map(str, range(33))), *([name] for name in NO_NAME)]
NO_PREFIX = [[], ["a", 5], *(value for value in NO_BEGINNING if value != ["x"])]
NO_SCOPE = ["", [""], *(value for value in NO_PREFIX if value is not None)]
SOON = timedelta(0)
NO_TIMERS = [
    "t",
    [("t", SOON, GOOD)],
    [Timer("t", 5, GOOD)],
    [Timer("t", timedelta.max, GOOD)],
    [Timer("t", SOON, [GOOD])],
    [Timer("t", SOON, GOOD, "label")],
    *([Timer(name, SOON, GOOD)] for name in NO_NAME),
]


class Wrong(NamedTuple):
    """A call, one of its arguments (named as in the error message), and invalid values for it."""

    call: Callable[[Any, Any], Any]
    """`call(client, value)`."""
    names: str
    values: list[Any]


WRONG = {
    "append stream": Wrong(lambda c, v: c.append(v, GOOD), "stream", ["$retention", *NO_STREAM]),
    "append events": Wrong(
        lambda c, v: c.append("s", v),
        "event",
        [
            [],
            (),
            {"type": "A"},
            [{"type": "A"}],
            [GOOD, None],
            "x",
            b"x",
            None,
            5,
            (e for e in [GOOD]),
            object(),
        ],
    ),
    "append expected_version": Wrong(
        lambda c, v: c.append("s", GOOD, v),
        "expected_version",
        ["sometimes", "1", -1, 2**63, 10**5000, 1.0, True, None, [1]],
    ),
    "append timeout": Wrong(lambda c, v: c.append("s", GOOD, timeout_s=v), "timeout_s", NO_TIMEOUT),
    "append expected_tag": Wrong(
        lambda c, v: c.append("{t}a", GOOD, expected_tag=v), "expected_tag", NO_TAG_NUMBER
    ),
    "append expected_tag without a tag": Wrong(
        lambda c, v: c.append(v, GOOD, expected_tag=0), "expected_tag", ["a", "{}a"]
    ),
    "append marks": Wrong(lambda c, v: c.append("s", GOOD, marks=v), "mark", NO_MARKS),
    "append_many expected_tag": Wrong(
        lambda c, v: c.append_many(TAGGED, expected_tag=v), "expected_tag", NO_TAG_NUMBER
    ),
    "append_many expected_tag of several tags": Wrong(
        lambda c, v: c.append_many(v, expected_tag=0),
        "expected_tag|partition",
        [[*TAGGED, ("{u}a", GOOD, "any")], [*TAGGED, ("a", GOOD, "any")]],
    ),
    "append_many marks": Wrong(lambda c, v: c.append_many(TAGGED, marks=v), "mark", NO_MARKS),
    "append_many marks alone": Wrong(lambda c, v: c.append_many([], marks=v), "partition", [[("m", 1, 1)]]),
    "move_marks partition": Wrong(
        lambda c, v: c.move_marks(v, [("m", 1, 1)]), "partition", [-1, 32, 10**5000, True, "1", 1.0, None]
    ),
    "move_marks marks": Wrong(lambda c, v: c.move_marks(11, v), "mark", [[], (), *NO_MARKS]),
    "move_marks timeout": Wrong(
        lambda c, v: c.move_marks(11, [("m", 1, 1)], timeout_s=v), "timeout_s", NO_TIMEOUT
    ),
    "read_tag tag": Wrong(
        lambda c, v: c.read_tag(v), "tag", ["{a}", "a}", "", "a\n", "a" * 127, "\ud800", *NO_TEXT]
    ),
    "read_tag from": Wrong(
        lambda c, v: c.read_tag("t", from_number=v, backward=True),
        "from_number",
        [value for value in NO_NUMBER if value is not None],
    ),
    "read_tag limit": Wrong(lambda c, v: c.read_tag("t", limit=v), "limit", NO_LIMIT),
    "read_tag backward": Wrong(lambda c, v: c.read_tag("t", backward=v), "backward", [0, 1, None, "no"]),
    "read_tag types": Wrong(lambda c, v: c.read_tag("t", types=v), "type", NO_TYPES),
    "read_tag not_types": Wrong(lambda c, v: c.read_tag("t", not_types=v), "type", NO_TYPES),
    "read_tag consistency": Wrong(lambda c, v: c.read_tag("t", consistency=v), "consistency", ["x", None]),
    "read_tag token": Wrong(lambda c, v: c.read_tag("j", token=v), "token", NO_TOKEN),
    "read_tag timeout": Wrong(lambda c, v: c.read_tag("t", timeout_s=v), "timeout_s", NO_TIMEOUT),
    "read_tag query": Wrong(
        lambda c, v: c.read_tag("t", query=v), "query", [5, "a", ["a"], {"labels": []}]
    ),
    "find labels": Wrong(lambda c, v: c.find(v), "label", NO_LABELS),
    "find types": Wrong(lambda c, v: c.find(["a"], types=v), "type", NO_TYPES),
    "find not_types": Wrong(lambda c, v: c.find(["a"], not_types=v), "type", NO_TYPES),
    "find tag": Wrong(lambda c, v: c.find(["a"], tag=v), "tag", ["{a}", "", 5, b"a"]),
    "find since": Wrong(lambda c, v: c.find(["a"], since=v), "time", NO_TIME),
    "find until": Wrong(lambda c, v: c.find(["a"], until=v), "time", NO_TIME),
    "find backward": Wrong(lambda c, v: c.find(["a"], backward=v), "backward", [1, None]),
    "find limit": Wrong(lambda c, v: c.find(["a"], limit=v), "limit", NO_LIMIT),
    "find consistency": Wrong(lambda c, v: c.find(["a"], consistency=v), "consistency", ["x", None]),
    "find page": Wrong(lambda c, v: c.find(["a"], page=v), "page", NO_NUMBER),
    "erase_by_label labels": Wrong(lambda c, v: c.erase_by_label(v), "label", NO_LABELS),
    "erase_by_label prefix": Wrong(lambda c, v: c.erase_by_label(["a"], prefix=v), "prefix", NO_SCOPE),
    "erase_by_label dry_run": Wrong(
        lambda c, v: c.erase_by_label(["a"], dry_run=v), "dry_run", [None, "no", 1]
    ),
    "read_mark partition": Wrong(
        lambda c, v: c.read_mark(v, "m"), "partition", [-1, 32, 10**5000, True, "1", 1.0, None]
    ),
    "read_mark name": Wrong(lambda c, v: c.read_mark(11, v), "mark", NO_NAME),
    "read_mark consistency": Wrong(
        lambda c, v: c.read_mark(11, "m", consistency=v), "consistency", ["x", None]
    ),
    "read_mark token": Wrong(lambda c, v: c.read_mark(11, "m", token=v), "token", NO_TOKEN),
    "read_mark timeout": Wrong(lambda c, v: c.read_mark(11, "m", timeout_s=v), "timeout_s", NO_TIMEOUT),
    "append_many": Wrong(
        lambda c, v: c.append_many(v),
        "parts|stream|partition|event",
        [
            [],
            None,
            5,
            "abc",
            ["abcd"],
            [("a", GOOD)],
            [("a", "b", "any")],
            [("", GOOD, "any")],
            [("a", GOOD, "any"), ("b", GOOD, "any")],
        ],
    ),
    "append_many timeout": Wrong(
        lambda c, v: c.append_many([("s", GOOD, "any")], timeout_s=v), "timeout_s", NO_TIMEOUT
    ),
    "read_stream stream": Wrong(lambda c, v: c.read_stream(v), "stream", NO_STREAM),
    "read_stream from": Wrong(
        lambda c, v: c.read_stream("s", from_version=v, backward=True),
        "from_version",
        [value for value in NO_NUMBER if value is not None],
    ),
    "read_stream limit": Wrong(lambda c, v: c.read_stream("s", limit=v), "limit", NO_LIMIT),
    "read_stream backward": Wrong(
        lambda c, v: c.read_stream("s", backward=v), "backward", [0, 1, None, "no", "backward"]
    ),
    "read_stream types": Wrong(lambda c, v: c.read_stream("s", types=v), "type", NO_TYPES),
    "read_stream not_types": Wrong(lambda c, v: c.read_stream("s", not_types=v), "type", NO_TYPES),
    "read_stream as_of": Wrong(lambda c, v: c.read_stream("s", as_of=v), "time", NO_TIME),
    "read_stream consistency": Wrong(
        lambda c, v: c.read_stream("s", consistency=v), "consistency", ["Local", "", "eventual", *NO_TEXT]
    ),
    "read_stream token": Wrong(lambda c, v: c.read_stream("s", token=v), "token", NO_TOKEN),
    "read_stream timeout": Wrong(lambda c, v: c.read_stream("s", timeout_s=v), "timeout_s", NO_TIMEOUT),
    "append compare": Wrong(lambda c, v: c.append("s", GOOD, compare=v), "compare", ["metadata", None, 1]),
    "append_many compare": Wrong(
        lambda c, v: c.append_many(TAGGED, compare=v), "compare", ["metadata", None, 1]
    ),
    "lookup stream": Wrong(lambda c, v: c.lookup(v, [bytes(16)]), "stream", NO_STREAM),
    "lookup ids": Wrong(
        lambda c, v: c.lookup("s", v), "id", [None, "an id", bytes(16), [b"short"], ["text"]]
    ),
    "lookup timeout": Wrong(lambda c, v: c.lookup("s", [bytes(16)], timeout_s=v), "timeout_s", NO_TIMEOUT),
    "stream_info stream": Wrong(lambda c, v: c.stream_info(v), "stream", NO_STREAM),
    "stream_info consistency": Wrong(
        lambda c, v: c.stream_info("s", consistency=v), "consistency", ["x", None]
    ),
    "stream_info token": Wrong(lambda c, v: c.stream_info("s", token=v), "token", NO_TOKEN),
    "stream_info timeout": Wrong(lambda c, v: c.stream_info("s", timeout_s=v), "timeout_s", NO_TIMEOUT),
    "stream stream": Wrong(lambda c, v: c.stream(v), "stream", NO_STREAM),
    "stream from": Wrong(lambda c, v: c.stream("s", from_version=v), "from_version", [-1, "1", 2**63]),
    "stream page": Wrong(lambda c, v: c.stream("s", page=v), "page", NO_NUMBER),
    "stream backward": Wrong(lambda c, v: c.stream("s", backward=v), "backward", [1, None]),
    "stream types": Wrong(lambda c, v: c.stream("s", types=v), "type", NO_TYPES),
    "stream not_types": Wrong(lambda c, v: c.stream("s", not_types=v), "type", NO_TYPES),
    "stream as_of": Wrong(lambda c, v: c.stream("s", as_of=v), "time", NO_TIME),
    "stream consistency": Wrong(lambda c, v: c.stream("s", consistency=v), "consistency", ["x", None]),
    "stream token": Wrong(lambda c, v: c.stream("s", token=v), "token", NO_TOKEN),
    "read_partition partition": Wrong(
        lambda c, v: c.read_partition(v), "partition", [-1, 32, 10**5000, True, "1", 1.0, None]
    ),
    "read_partition from": Wrong(
        lambda c, v: c.read_partition(11, from_position=v, backward=True),
        "from_position",
        [value for value in NO_NUMBER if value is not None],
    ),
    "read_partition limit": Wrong(lambda c, v: c.read_partition(11, limit=v), "limit", NO_LIMIT),
    "read_partition backward": Wrong(
        lambda c, v: c.read_partition(11, backward=v), "backward", [0, 1, None, "no"]
    ),
    "read_partition prefix": Wrong(lambda c, v: c.read_partition(11, prefix=v), "prefix", NO_PREFIX),
    "read_partition types": Wrong(lambda c, v: c.read_partition(11, types=v), "type", NO_TYPES),
    "read_partition not_types": Wrong(lambda c, v: c.read_partition(11, not_types=v), "type", NO_TYPES),
    "read_partition since": Wrong(lambda c, v: c.read_partition(11, since=v), "time", NO_TIME),
    "read_partition until": Wrong(lambda c, v: c.read_partition(11, until=v), "time", NO_TIME),
    "read_partition consistency": Wrong(
        lambda c, v: c.read_partition(11, consistency=v), "consistency", ["x", None]
    ),
    "read_partition token": Wrong(lambda c, v: c.read_partition(11, token=v), "token", NO_TOKEN),
    "read_partition timeout": Wrong(
        lambda c, v: c.read_partition(11, timeout_s=v), "timeout_s", NO_TIMEOUT
    ),
    "scan partitions": Wrong(lambda c, v: c.scan(v), "partition", [5, "12", [-1], ["1"], [True], [32]]),
    "scan prefix": Wrong(lambda c, v: c.scan(prefix=v), "prefix", NO_PREFIX),
    "scan types": Wrong(lambda c, v: c.scan(types=v), "type", NO_TYPES),
    "scan not_types": Wrong(lambda c, v: c.scan(not_types=v), "type", NO_TYPES),
    "scan since": Wrong(lambda c, v: c.scan(since=v), "time", NO_TIME),
    "scan until": Wrong(lambda c, v: c.scan(until=v), "time", NO_TIME),
    "list_streams partition": Wrong(
        lambda c, v: c.list_streams(partition=v), "partition", [-1, 32, 10**5000, True, "1", 1.0]
    ),
    "list_streams prefix": Wrong(lambda c, v: c.list_streams(prefix=v), "prefix", NO_BEGINNING),
    "list_streams after": Wrong(lambda c, v: c.list_streams(after=v), "after", NO_BEGINNING),
    "list_streams limit": Wrong(lambda c, v: c.list_streams(limit=v), "limit", NO_LIMIT),
    "list_streams consistency": Wrong(
        lambda c, v: c.list_streams(consistency=v), "consistency", ["x", None]
    ),
    "list_streams timeout": Wrong(lambda c, v: c.list_streams(timeout_s=v), "timeout_s", NO_TIMEOUT),
    "partition_stats partition": Wrong(
        lambda c, v: c.partition_stats(v), "partition", [-1, 32, 10**5000, True, "1", 1.0, None]
    ),
    "partition_stats consistency": Wrong(
        lambda c, v: c.partition_stats(11, consistency=v), "consistency", ["x", None]
    ),
    "partition_stats timeout": Wrong(
        lambda c, v: c.partition_stats(11, timeout_s=v), "timeout_s", NO_TIMEOUT
    ),
    "scan consistency": Wrong(lambda c, v: c.scan(consistency=v), "consistency", ["x", None]),
    "scan page": Wrong(lambda c, v: c.scan(page=v), "page", NO_NUMBER),
    "scan_pages partitions": Wrong(lambda c, v: c.scan_pages(v), "partition", [5, [-1], [32]]),
    "scan_pages consistency": Wrong(lambda c, v: c.scan_pages(consistency=v), "consistency", ["x", None]),
    "scan_pages page": Wrong(lambda c, v: c.scan_pages(page=v), "page", NO_NUMBER),
    "subscribe stream": Wrong(lambda c, v: c.subscribe(stream=v), "stream", NO_NAME),
    "subscribe tag": Wrong(lambda c, v: c.subscribe(tag=v), "tag", ["{a}", "", 5, b"a"]),
    "subscribe partition": Wrong(
        lambda c, v: c.subscribe(partition=v), "partition", [-1, 32, True, "1", 1.0]
    ),
    "subscribe prefix": Wrong(lambda c, v: c.subscribe(prefix=v), "prefix", [5, b"a", "a" * 129]),
    "subscribe prefix and stream": Wrong(
        lambda c, v: c.subscribe(prefix=v, stream="s"), "prefix", ["", "a"]
    ),
    "subscribe types": Wrong(lambda c, v: c.subscribe(types=v), "type", [5, "T", [""], ["T", 5]]),
    "subscribe not_types": Wrong(
        lambda c, v: c.subscribe(not_types=v), "type", ["T", [""], [f"T{n}" for n in range(257)]]
    ),
    "subscribe after": Wrong(
        lambda c, v: c.subscribe(after=v), "cursor", [None, 5, "x", "é", "kwEAAQ", "a" * 5000, "\ud800"]
    ),
    "subscribe after of another": Wrong(
        lambda c, v: c.subscribe(after=write_cursor(v)), "cursor", [{EventSource("partition", 1): 5}]
    ),
    "subscribe start": Wrong(
        lambda c, v: c.subscribe(start=v),
        "start|time",
        ["now", None, 0, datetime(2026, 1, 1)],
    ),
    "consumer group": Wrong(lambda c, v: c.consumer(v), "group", ["a/b", "{a}", "a" * 65, *NO_NAME]),
    "consumer prefix": Wrong(lambda c, v: c.consumer("g", prefix=v), "prefix", [5, b"a"]),
    "consumer types": Wrong(lambda c, v: c.consumer("g", types=v), "type", ["T", [""]]),
    "consumer not_types": Wrong(lambda c, v: c.consumer("g", not_types=v), "type", ["T", [""]]),
    "consumer start": Wrong(lambda c, v: c.consumer("g", start=v), "start", ["now", None, 0]),
    "consumer concurrency": Wrong(
        lambda c, v: c.consumer("g", concurrency=v), "concurrency", [0, -1, 10_001, True, 1.0, None]
    ),
    "consumer total_concurrency": Wrong(
        lambda c, v: c.consumer("g", total_concurrency=v), "total_concurrency", [0, -1, True, 1.0]
    ),
    "consumer prefetch_bytes": Wrong(
        lambda c, v: c.consumer("g", prefetch_bytes=v), "prefetch_bytes", [0, "1MB", True, None]
    ),
    "consumer batch": Wrong(lambda c, v: c.consumer("g", batch=v), "batch", [-1, 10_001, True, None]),
    "consumer batch beside concurrency": Wrong(
        lambda c, v: c.consumer("g", batch=5, concurrency=v), "one at a time", [2]
    ),
    "consumer retry": Wrong(
        lambda c, v: c.consumer("g", retry=v),
        "retry",
        [None, 5, Backoff(0), Backoff(5, -1), Backoff(5, 1, 0)],
    ),
    "consumer poison": Wrong(lambda c, v: c.consumer("g", poison=v), "poison", [None, "skip", 1]),
    "consumer table": Wrong(lambda c, v: c.consumer("g", table=v, poison="park"), "table", [object()]),
    "read_model table": Wrong(
        lambda c, v: c.read_model("g", table=v)(asyncio.sleep), "needs a", [None, object(), "table"]
    ),
    **{
        f"read_model {name}": Wrong(
            lambda c, v, name=name: c.read_model(**{"group": "g", "table": None, name: v}), name, [5.5]
        )
        for name in (
            *("group", "prefix", "types", "not_types", "start", "retry"),
            *("poison", "on_deleted", "notices", "ordered", "on_empty_table", "clear"),
        )
    },
    **{
        f"{method} handler_timeout_s": Wrong(
            lambda c, v, method=method: getattr(c, method)("g", table=None, handler_timeout_s=v),
            "handler_timeout_s",
            [0, -1, True, "5", float("nan"), float("inf")],
        )
        for method in ("consumer", "read_model")
    },
    "on_erased": Wrong(
        lambda c, v: c.read_model("g", table=object(), on_erased=v), "on_erased", ["skip", True, print]
    ),
    "consumer handler": Wrong(lambda c, v: c.consumer("g")(v), "BlockingClient", [print]),
    "subscribe on_deleted": Wrong(lambda c, v: c.subscribe(on_deleted=v), "on_deleted", [None, "stop", 1]),
    "list_streams complete": Wrong(lambda c, v: c.list_streams(complete=v), "complete", [None, 1]),
    "scan ordered": Wrong(lambda c, v: c.scan(ordered=v), "ordered", [None, "yes", 1]),
    "scan prefetch_bytes": Wrong(
        lambda c, v: c.scan(ordered=True, prefetch_bytes=v), "prefetch_bytes", [0, "1MB", True]
    ),
    "scan_pages ordered": Wrong(lambda c, v: c.scan_pages(ordered=v), "ordered", [None, "yes", 1, True]),
    "subscribe ordered": Wrong(lambda c, v: c.subscribe(ordered=v), "ordered", [None, "yes", 1]),
    "subscribe prefetch_bytes": Wrong(
        lambda c, v: c.subscribe(prefetch_bytes=v), "prefetch_bytes", [0, "1MB", True]
    ),
    "subscribe notices": Wrong(lambda c, v: c.subscribe(notices=v), "notices", [None, "yes", 1]),
    "consumer on_empty_table": Wrong(
        lambda c, v: c.consumer("g", on_empty_table=v), "on_empty_table", [None, "stop"]
    ),
    "consumer on_deleted": Wrong(lambda c, v: c.consumer("g", on_deleted=v), "on_deleted", ["", "stop"]),
    "consumer notices": Wrong(lambda c, v: c.consumer("g", notices=v), "notices", [None, "yes", 1]),
    "append_many timestamp": Wrong(
        lambda c, v: c.append_many([("s", GOOD, "any")], timestamp=v), "time", NO_TIME
    ),
    "truncate stream": Wrong(lambda c, v: c.truncate(v, 1), "stream", ["$cluster", *NO_NAME]),
    "delete stream": Wrong(lambda c, v: c.delete(v), "stream", ["$cluster", *NO_NAME]),
    "erase stream": Wrong(lambda c, v: c.erase(v), "stream", ["$cluster", *NO_NAME]),
    "truncate before": Wrong(lambda c, v: c.truncate("s", v), "before", NO_NUMBER),
    "truncate timeout": Wrong(lambda c, v: c.truncate("s", 1, timeout_s=v), "timeout_s", NO_TIMEOUT),
    "delete forever": Wrong(lambda c, v: c.delete("s", forever=v), "forever", [None, "yes", 1]),
    "delete timeout": Wrong(lambda c, v: c.delete("s", timeout_s=v), "timeout_s", NO_TIMEOUT),
    "erase versions": Wrong(lambda c, v: c.erase("s", v), "version", [5, "1", [], [0], ["1"], [True]]),
    "erase timeout": Wrong(lambda c, v: c.erase("s", timeout_s=v), "timeout_s", NO_TIMEOUT),
    "retention timeout": Wrong(lambda c, v: c.retention(timeout_s=v), "timeout_s", NO_TIMEOUT),
    "is_retention_suspended timeout": Wrong(
        lambda c, v: c.is_retention_suspended(timeout_s=v), "timeout_s", NO_TIMEOUT
    ),
    "resume_retention expected": Wrong(lambda c, v: c.resume_retention(expected=v), "polic", [5, "a", [5]]),
    "resume_retention timeout": Wrong(
        lambda c, v: c.resume_retention(timeout_s=v), "timeout_s", NO_TIMEOUT
    ),
    "set_retention policies": Wrong(lambda c, v: c.set_retention(v), "polic", [None, 5, "a", [5]]),
    "set_retention replacing": Wrong(lambda c, v: c.set_retention([], replacing=v), "polic", [5, "a", [5]]),
    "set_retention timeout": Wrong(lambda c, v: c.set_retention([], timeout_s=v), "timeout_s", NO_TIMEOUT),
    "append labels": Wrong(lambda c, v: c.append("s", GOOD, labels=v), "label", NO_LABELS[2:]),
    "append fail_if": Wrong(lambda c, v: c.append("{t}a", GOOD, fail_if=v), "fail_if", [5, "a", [], {}]),
    "append_many fail_if": Wrong(lambda c, v: c.append_many(TAGGED, fail_if=v), "fail_if", [5, "a", []]),
    "observe event": Wrong(lambda c, v: c.observe(v), "observe", [None, 5, GOOD]),
    "consumer ordered": Wrong(lambda c, v: c.consumer("g", ordered=v), "ordered", [None, "yes", 1]),
    "append timers": Wrong(lambda c, v: c.append("s", GOOD, timers=v), "timer", NO_TIMERS),
    "append cancel_timers": Wrong(
        lambda c, v: c.append("s", GOOD, cancel_timers=v), "timer", ["t", 5, *([v] for v in NO_NAME)]
    ),
    "timers stream": Wrong(lambda c, v: c.timers(v), "stream", NO_STREAM),
    "timers consistency": Wrong(lambda c, v: c.timers("s", consistency=v), "consistency", ["x", None]),
    "timers token": Wrong(lambda c, v: c.timers("s", token=v), "token", NO_TOKEN),
    "timers timeout": Wrong(lambda c, v: c.timers("s", timeout_s=v), "timeout_s", NO_TIMEOUT),
    "scan_timers prefix": Wrong(lambda c, v: c.scan_timers(prefix=v), "prefix", [5, b"a", "a" * 129]),
    "schedule name": Wrong(lambda c, v: c.schedule(v, "0 0 * * *", type="T"), "name", ["", 5, None]),
    "schedule cron": Wrong(lambda c, v: c.schedule("s", v, type="T"), "cron", ["", "61 * * * *", 5]),
    "schedule zone": Wrong(lambda c, v: c.schedule("s", "0 0 * * *", zone=v, type="T"), "zone", ["X", 1]),
    "schedule type": Wrong(lambda c, v: c.schedule("s", "0 0 * * *", type=v), "type", ["", 5, None]),
    "schedule event": Wrong(lambda c, v: c.schedule("s", "0 0 * * *", event=v), "event", ["T", 5]),
    "group name": Wrong(lambda c, v: c.group(v), "group", ["a/b", "", None]),
    "erasure_receipt receipt_id": Wrong(lambda c, v: c.erasure_receipt(v), "receipt", ["", "monday", 5]),
    "erasure_receipt scavenge": Wrong(lambda c, v: c.erasure_receipt(scavenge=v), "scavenge", [None, 1]),
    "erasure_receipt prefix": Wrong(lambda c, v: c.erasure_receipt(prefix=v), "prefix", NO_SCOPE),
    "erasure_receipt timeout": Wrong(lambda c, v: c.erasure_receipt(timeout_s=v), "timeout_s", NO_TIMEOUT),
    "cluster timeout": Wrong(lambda c, v: c.cluster(timeout_s=v), "timeout_s", NO_TIMEOUT),
}


async def end_of(call: Any) -> None:
    if inspect.isasyncgen(call):
        async for _ in call:
            pass
    elif isinstance(call, Subscription):
        async with call:
            pass
    else:
        await call


@pytest.mark.parametrize("name", WRONG)
async def test_an_invalid_argument_is_rejected_by_name_and_nothing_is_sent(
    client: Client, cluster: FakeCluster, name: str
) -> None:
    wrong = WRONG[name]
    for value in wrong.values:
        with pytest.raises(InvalidRequest, match=wrong.names) as caught:
            await end_of(wrong.call(client, value))
        assert len(caught.value.message) < 400, "a short message, however long the value is"
    sent = [request for node in cluster.nodes.values() for request in node.requests]
    assert [request for request in sent if not isinstance(request, DescribeCluster)] == []
    assert not any(node.refusals for node in cluster.nodes.values())


@pytest.mark.completeness
def test_the_table_covers_every_argument_of_every_call() -> None:
    """Fails if a new argument is missing from the table."""
    written = {
        "stream": "stream",
        "events": "append events",
        "expected_version": "append expected_version",
        "from_version": "from",
        "from_position": "from",
        "from_number": "from",
        "timeout_s": "timeout",
        "parts": "append_many",
    }
    missing = []
    for method, call in public(Client).items():
        for argument in list(inspect.signature(call).parameters)[1:]:
            row = written.get(argument, argument)
            if row not in WRONG and f"{method} {row}" not in WRONG:
                missing.append(f"{method}({argument})")
    assert missing == []


def public(cls: type) -> dict[str, Any]:
    """The methods that call the cluster."""
    own = {"open", "close", "connect"}
    found = {name: getattr(cls, name) for name in dir(cls) if not name.startswith("_")}
    return {name: call for name, call in found.items() if callable(call) and name not in own}


async def test_valid_calls_on_the_same_connection_are_unaffected(
    client: Client, cluster: FakeCluster
) -> None:
    held: list[Any] = []
    for node in cluster.nodes.values():
        node.service.meet = lambda request, reply: (
            ToyService.PASS
            if isinstance(request, DescribeCluster)
            else held.append((request, reply)) or ToyService.SWALLOW
        )
    innocent = [asyncio.create_task(client.append(f"s{n}", NewEvent.json("T", n))) for n in range(20)]
    await until(lambda: len(held) == 20)
    for wrong in WRONG.values():
        for value in wrong.values:
            with pytest.raises(InvalidRequest):
                await end_of(wrong.call(client, value))
    for request, reply in held:
        reply(cluster.store.append(request))
    assert [result.duplicate for result in await asyncio.gather(*innocent)] == [False] * 20
    assert all(node.accepted <= 2 and not node.refusals for node in cluster.nodes.values())


@pytest.mark.parametrize("odd", [object(), 2**64, "\ud800"])
async def test_a_request_that_cannot_be_encoded_fails_alone(
    client: Client, cluster: FakeCluster, odd: Any
) -> None:
    """If a value escapes validation, the other requests of the same loop iteration are still sent."""
    dispatcher = client._dispatcher
    assert dispatcher is not None
    await until(dispatcher.routes.all_owners_are_connected)
    calls = [asyncio.create_task(client.append(f"s{n}", NewEvent.json("T", n))) for n in range(10)]
    await asyncio.sleep(0)
    assert client._inflight.try_enter(0)
    slipped = dispatcher.start(ReadStream("s1", token=odd), partition_of("s1"), timeout_s=5, size=0)
    calls += [asyncio.create_task(client.append(f"s{n}", NewEvent.json("T", n))) for n in range(10, 20)]
    assert len(await asyncio.gather(*calls)) == 20
    with pytest.raises(InvalidRequest, match="cannot be sent"):
        await slipped.future
    assert not any(node.refusals for node in cluster.nodes.values())


# -- making a client


@pytest.mark.parametrize(
    ("addresses", "read"),
    [
        ("127.0.0.1:7101", ("127.0.0.1", 7101)),
        ("node-1.example:1", ("node-1.example", 1)),
        ("[::1]:7101", ("::1", 7101)),
        ("[fe80::1%eth0]:65535", ("fe80::1%eth0", 65535)),
        (("a:1",), ("a", 1)),
        (iter(["a:1"]), ("a", 1)),
    ],
)
def test_addresses(addresses: Any, read: tuple[str, int]) -> None:
    assert Client(addresses, secret=SECRET)._seeds == [read]


@pytest.mark.parametrize(
    "address",
    [
        *(
            "",
            "localhost",
            "host",
            ":7101",
            "host:",
            "host:abc",
            "host:0",
            "host:70000",
            "host:7101 ",
            " host:1",
        ),
        *(
            "::1:7101",
            "[::1]",
            "[::1]7101",
            "[host]:x",
            "http://host:7101",
            "user@host:7101",
            "host:\u0661",
        ),
        *("a/b:1", "host:-1", "host:1:2", 7101, None, b"host:7101", ["host"], [7101], [None], [b"host:1"]),
    ],
)
def test_invalid_addresses(address: Any) -> None:
    with pytest.raises(InvalidRequest, match=r"host:port"):
        Client(address, secret=SECRET)
    with pytest.raises(InvalidRequest, match=r"host:port"):
        BlockingClient(address, secret=SECRET)


def test_no_address() -> None:
    with pytest.raises(InvalidRequest, match="at least one"):
        Client([], secret=SECRET)


@pytest.mark.parametrize(
    ("argument", "values"),
    [
        ("secret", ["", None, 5, b"sesame", "\ud800", "x" * 2000]),
        ("cluster_id", [None, 5, "x" * 300, "a\n"]),
        ("name", [None, 5, "x" * 300, "\u202e"]),
        ("causation", [None, 1, "yes"]),
        ("compression", [None, 0, 1, "zstd"]),
        ("timeout_s", [None, *NO_TIMEOUT]),
        ("inflight_max", NO_NUMBER),
        ("inflight_bytes_max", NO_NUMBER),
    ],
)
def test_invalid_options(argument: str, values: list[Any]) -> None:
    for value in values:
        options = {"secret": SECRET, argument: value}
        with pytest.raises(InvalidRequest, match=argument) as caught:
            Client("a:1", **options)
        assert "sesame" not in caught.value.message, "a secret is never shown"


# -- two faces of one client


@pytest.mark.completeness
def test_the_blocking_client_has_the_same_calls_and_arguments() -> None:
    """Each argument has a type annotation, so that mypy catches typos."""
    calls, blocking = public(Client), public(BlockingClient)
    assert calls.keys() == blocking.keys()
    for name in [*calls, "__init__", "connect"]:
        one, other = (
            inspect.signature(getattr(cls, name), annotation_format=Format.STRING)
            for cls in (Client, BlockingClient)
        )
        assert one.parameters == other.parameters, name
        assert all(p.kind is not p.VAR_KEYWORD for p in other.parameters.values()), name
    assert inspect.signature(Client).parameters == inspect.signature(Client.connect).parameters


# -- the life of a client


async def test_a_client_cannot_be_reopened(cluster: FakeCluster) -> None:
    client = Client(cluster["n1"].address, secret=SECRET)
    with pytest.raises(Unavailable, match="not open"):
        await client.append("s", GOOD)
    await client.open()
    with pytest.raises(InvalidRequest, match="once"):
        await client.open()
    await client.append("s", GOOD)
    await client.close()
    await client.close()
    for call in (
        client.append("s", GOOD),
        client.read_stream("s"),
        client.cluster(),
        end_of(client.scan()),
    ):
        with pytest.raises(Unavailable, match="closed"):
            await call
    with pytest.raises(InvalidRequest, match="once"):
        await client.open()


async def test_using_a_client_from_another_event_loop_is_an_error(client: Client) -> None:
    def elsewhere() -> None:
        asyncio.run(client.append("s", GOOD))

    with pytest.raises(InvalidRequest, match="another event loop"):
        await asyncio.to_thread(elsewhere)
    assert not (await client.append("s", GOOD)).duplicate


async def test_an_abandoned_open_leaks_nothing(cluster: FakeCluster) -> None:
    before = asyncio.all_tasks()
    address = cluster["n1"].address
    await cluster.stop()
    client = Client([address, "127.0.0.1:1"], secret=SECRET, timeout_s=60)
    opening = asyncio.create_task(client.open())
    await until(lambda: client._dialler is not None and len(client._dialler.failures) == 2)
    opening.cancel()
    with pytest.raises(asyncio.CancelledError):
        await opening
    assert asyncio.all_tasks() == before


async def test_a_call_cancelled_before_sending_is_never_sent(client: Client, cluster: FakeCluster) -> None:
    await until(lambda: all(len(node.connections) == 1 for node in cluster.nodes.values()))
    call = asyncio.create_task(client.append("s", GOOD))
    await asyncio.sleep(0)
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await client.append("t", GOOD)
    await until(lambda: client._inflight.calls == 0)
    assert cluster.store.version("s") == 0
