"""Labels, conditions, checks and timers in the bodies of appends, in JSON and in msgpack."""

import json
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import msgpack
import pytest

from allsource.client import Condition, Match, NewEvent, StreamAppend, Timer
from allsource.config.schema import Limits
from allsource.node.http import json_bodies, msgpack_bodies
from allsource.node.http.appends import request_of
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.errors import InvalidRequest, TooLarge
from allsource.storage.model.labels import LABELS_MAX, MATCHES_MAX
from allsource.storage.model.queries import append_request
from allsource.storage.model.timers import TIMERS_MAX

ID = UUID(int=7)
EVENT = {"id": str(ID), "type": "T", "data": 1}
TIMER = {"name": "payment", "delay_ms": 1500, "event": EVENT}
LABELS = ["a/b#c%d,e", "<b>שלום</b>"]


@pytest.fixture(params=["json", "msgpack"])
def form(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def built(form: str, body: Any, stream: str | None = None) -> AppendRequest:
    """The request for a body. Its msgpack form has JSON data as values."""
    limits = Limits(append_events_max=2)
    if form == "json":
        read = json_bodies.one_stream if stream else json_bodies.several_streams
        return request_of(read(json.dumps(body).encode(), 2), limits, 32, stream)
    unpack = msgpack_bodies.one_stream if stream else msgpack_bodies.several_streams
    return request_of(unpack(msgpack.packb(body), 2, 1000), limits, 32, stream)


def comparable(request: AppendRequest) -> AppendRequest:
    """The request without the random ids of its cancellations."""
    return request._replace(
        cancelled_timers=tuple(each._replace(id=b"") for each in request.cancelled_timers)
    )


@pytest.mark.parametrize(("delay_ms", "due_us"), [(-3, 0), (-1e30, 0), (100 * 1.1, 110_000), (0.5, 500)])
def test_a_delay_may_be_negative_or_have_a_fraction(form: str, delay_ms: float, due_us: int) -> None:
    [timer] = built(form, {"timers": [{**TIMER, "delay_ms": delay_ms}]}, "s").timers
    assert timer.due_us == due_us


def test_a_body_gives_the_request_of_the_python_call(form: str) -> None:
    event, due = NewEvent.json("T", 1, id=ID), datetime(2030, 1, 1, 11, tzinfo=UTC)
    part = {
        "events": [EVENT],
        "expected_version": 3,
        "labels": [*LABELS, LABELS[0]],
        "timers": [
            TIMER,
            {"name": "b", "due": "2030-01-01T12:00:00+01:00", "event": EVENT, "labels": ["x"]},
        ],
        "cancel_timers": ["old"],
    }
    timers = [Timer("payment", timedelta(seconds=1.5), event), Timer("b", due, event, ["x"])]
    own = StreamAppend("a-{t}", event, 3, labels=LABELS, timers=timers, cancel_timers=["old"])
    fail_if = {"query": [{"labels": LABELS, "types": ["T"]}, {}], "after": 5, "history": 9}
    condition = Condition([Match(LABELS, ["T"]), Match()], 5, history=9)
    expected = append_request("", [own], fail_if=condition, compress=False)
    assert comparable(built(form, {**part, "fail_if": fail_if}, "a-{t}")) == comparable(expected)

    checks = [{"stream": f"c{n}-{{t}}", "expected_version": n} for n in range(3)]
    checks[0]["events"] = []
    others = [StreamAppend(f"c{n}-{{t}}", [], n) for n in range(3)]
    expected = append_request("", [own, *others], fail_if=condition, compress=False)
    body = {"streams": [{"stream": "a-{t}", **part}, *checks], "fail_if": fail_if}
    assert comparable(built(form, body)) == comparable(expected)


BAD_PARTS: list[tuple[dict[str, Any], str]] = [
    ({"labels": "a"}, "labels"),
    ({"labels": None}, "labels"),
    ({"labels": [1]}, "labels"),
    ({"labels": [["a"]]}, "labels"),
    ({"labels": [""]}, "labels"),
    ({"labels": [" a"]}, "labels"),
    ({"labels": ["x" * 129]}, "labels"),
    ({"labels": list(map(str, range(LABELS_MAX + 1)))}, "labels"),
    ({"labels": ["a"], "events": [], "expected_version": 3}, "labels"),
    ({"events": []}, "events"),
    ({"cancel_timers": "a"}, "cancel_timers"),
    ({"cancel_timers": ["\n"]}, "cancel_timers"),
    ({"timers": TIMER}, "timers"),
    ({"timers": [{**TIMER, "after": 1}]}, "timers[0]"),
    ({"timers": [{"name": "a", "delay_ms": 1}]}, "timers[0]"),
    ({"timers": [TIMER, {**TIMER, "name": ""}]}, "timers[1].name"),
    ({"timers": [{**TIMER, "due": "2030-01-01T12:00:00Z"}]}, "timers[0].due"),
    ({"timers": [{"name": "a", "event": EVENT}]}, "timers[0].due"),
    *(
        ({"timers": [{"name": "a", "event": EVENT, "due": due}]}, "timers[0].due")
        for due in ("2030-01-01T12:00:00", "2030-01-01", "soon", 1, None)
    ),
    *(
        ({"timers": [{**TIMER, "delay_ms": delay}]}, "timers[0].delay_ms")
        for delay in ("1s", True, None, 2**62)
    ),
    ({"timers": [{**TIMER, "labels": [""]}]}, "timers[0].labels"),
    ({"timers": [{**TIMER, "event": [EVENT]}]}, "timers[0].event"),
    ({"timers": [{**TIMER, "event": {"type": "T"}}]}, "timers[0].event"),
    ({"timers": [{**TIMER, "event": {**EVENT, "type": ""}}]}, "timers[0].event.type"),
]


@pytest.mark.parametrize(("part", "field"), BAD_PARTS)
def test_an_error_names_the_field_of_a_stream(form: str, part: dict[str, Any], field: str) -> None:
    body = {"events": [EVENT], **part}
    with pytest.raises(InvalidRequest) as one:
        built(form, body, "a")
    with pytest.raises(InvalidRequest) as several:
        built(form, {"streams": [{"stream": "a", **body}]})
    assert one.value.message.startswith(field)
    assert several.value.message.startswith(f"streams[0].{field}")


@pytest.mark.parametrize(
    ("fail_if", "field"),
    [
        (None, "fail_if"),
        ([], "fail_if"),
        ({}, "fail_if"),
        ({"query": [], "before": 1}, "fail_if"),
        ({"query": {"labels": ["a"]}}, "fail_if.query"),
        ({"query": [{}] * (MATCHES_MAX + 1)}, "fail_if.query"),
        ({"query": [{"label": ["a"]}]}, "fail_if.query[0]"),
        ({"query": [{}, {"labels": "a"}]}, "fail_if.query[1].labels"),
        ({"query": [{"labels": [""]}]}, "fail_if.query[0].labels"),
        ({"query": [{"types": [""]}]}, "fail_if.query[0].types"),
        ({"query": [], "after": -1}, "fail_if.after"),
        ({"query": [], "after": "1"}, "fail_if.after"),
    ],
)
def test_an_error_names_the_field_of_a_condition(form: str, fail_if: Any, field: str) -> None:
    with pytest.raises(InvalidRequest) as raised:
        built(form, {"events": [EVENT], "fail_if": fail_if}, "a-{t}")
    assert raised.value.message.startswith((f"{field}:", f"{field} must"))


def test_checks_alone_are_not_an_append(form: str) -> None:
    with pytest.raises(InvalidRequest, match="'events' is missing"):
        built(form, {"streams": [{"stream": "a", "expected_version": 1}]})


@pytest.mark.parametrize(("key", "item"), [("timers", TIMER), ("cancel_timers", "a")])
def test_the_limit_on_timers_covers_all_streams(form: str, key: str, item: Any) -> None:
    with pytest.raises(TooLarge):
        built(form, {"streams": [{"stream": "a", key: [item] * TIMERS_MAX}] * 3})


@pytest.mark.parametrize(
    "members",
    [
        b'"fail_if":{"query":[],"after":1},"fail_if":{"query":[]}',
        b'"fail_if":{"query":[]},"fail_if":{"query":[],"after":1}',
        b'"fail_if":{"query":[{"labels":["a"],"labels":[]}]}',
        b'"timers":[{"name":"a","delay_ms":1,"event":{"type":"T","data":1,"data":2}}]',
        b'"labels":["a"],"labels":["a"]',
    ],
)
def test_a_duplicate_key_is_rejected_in_the_options(members: bytes) -> None:
    with pytest.raises(InvalidRequest, match="twice"):
        json_bodies.one_stream(b"{%b}" % members, 2)
