"""Labels, conditions, checks and timers take effect through `allsource append` and both HTTP routes."""

import json
from datetime import UTC, datetime

import msgpack
import pytest
import requests

from allsource.client import NewEvent
from tests.support.server_fixtures import memory_node

LABELS = ["a/b#c%d,e", "<b>שלום</b>"]
EVENT = {"type": "T", "data": 1}
EXACT = '{"n":12345678901234567890.10}'
LATER = {"name": "later", "due": "2999-01-01T01:00:00+01:00", "event": EVENT, "labels": LABELS}


node = memory_node(scope="module", partitions=2)


@pytest.fixture(scope="module")
def client(node):
    with node.blocking_client() as client:
        yield client


def post(node, path, body):
    answer = requests.post(f"{node.http}/v1{path}", json=body, timeout=60)
    return answer.status_code, answer.json()


def labels_of(client, stream):
    return [list(event.labels) for event in client.stream(stream)]


def first_event(client, stream):
    """The stream's first event, once it has one."""
    with client.subscribe(stream=stream) as events:
        return next(iter(events))


def test_a_condition_keeps_a_label_unique_over_http(node, client):
    body = {"events": [EVENT], "labels": LABELS, "fail_if": {"query": [{"labels": LABELS[:1]}]}}
    assert post(node, "/streams/a-{http}/events", body)[0] == 201
    status, error = post(node, "/streams/b-{http}/events", body)
    assert (status, error["error"], error["number"]) == (409, "condition_failed", 1)
    part = {"stream": "b-{http}", "events": [{"type": "T", "data": b"\xff"}], "labels": ["packed"]}
    for after, expected in ((0, 409), (1, 201)):
        packed = msgpack.packb({"streams": [part], "fail_if": {**body["fail_if"], "after": after}})
        headers = {"Content-Type": "application/msgpack"}
        answer = requests.post(f"{node.http}/v1/append", packed, headers=headers, timeout=60)
        assert answer.status_code == expected
    assert labels_of(client, "a-{http}") + labels_of(client, "b-{http}") == [LABELS, ["packed"]]


def test_a_stream_is_only_checked_over_http(node, client):
    client.append("rule-{checked}", NewEvent.json("T"))
    written = {"stream": "log-{checked}", "events": [EVENT]}
    answers = [
        post(node, "/append", {"streams": [{"stream": "rule-{checked}", "expected_version": at}, written]})
        for at in ("no_stream", 1)
    ]
    assert (answers[0][0], answers[0][1]["error"]) == (409, "wrong_expected_version")
    assert answers[1][1]["streams"] == [{"stream": "log-{checked}", "first_version": 1, "last_version": 1}]
    assert client.stream_info("rule-{checked}").current_version == 1


def test_cloud_events_get_the_labels_of_the_query(node, client):
    headers = {"ce-specversion": "1.0", "ce-id": "1", "ce-source": "/s", "ce-type": "T"}
    for path, stream in (("streams/cloud-1/events", "cloud-1"), ("append", "cloud-2")):
        url, sent = f"{node.http}/v1/{path}", {**headers, "ce-subject": stream}
        answer = requests.post(url, params={"label": LABELS}, headers=sent, json=1, timeout=60)
        assert (answer.status_code, labels_of(client, stream)) == (201, [LABELS])
    assert post(node, "/streams/cloud-1/events?label=a", {"events": [EVENT]})[0] == 400


def test_timers_are_set_cancelled_and_fired_over_http(node, client):
    path = "/streams/timed-http/events"
    status, result = post(node, path, {"timers": [LATER]})
    assert (status, result["stream"], result["last_version"]) == (201, "timed-http", 0)
    [pending] = client.timers("timed-http")
    assert (pending.due, list(pending.labels)) == (datetime(2999, 1, 1, tzinfo=UTC), LABELS)

    soon = {"name": "soon", "delay_ms": 1, "event": {"type": "Due", "data": 2}, "labels": ["due"]}
    part = {"stream": "timed-http", "timers": [soon], "cancel_timers": ["later"]}
    assert post(node, "/append", {"streams": [part]})[0] == 201
    fired = first_event(client, "timed-http")
    assert (fired.type, fired.json(), fired.labels, client.timers("timed-http")) == ("Due", 2, ("due",), [])
    status, error = post(node, path, {"events": [EVENT], "cancel_timers": ["soon"]})
    assert (status, error["error"]) == (409, "timer_fired")


def test_a_retry_with_a_timer_is_a_duplicate_over_http(node, client):
    body = {"events": [{**EVENT, "id": "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c"}], "timers": [LATER]}
    assert [post(node, "/streams/retried/events", body)[0] for _ in range(2)] == [201, 200]
    assert len(client.timers("retried")) == 1
    alone = {"timers": [{**LATER, "event": {**EVENT, "id": "5b1f0a2b-3d7a-4f7e-9a51-0c7d1f0a2b3c"}}]}
    assert [post(node, "/streams/retried/events", alone)[0] for _ in range(2)] == [201, 200]


def test_the_command_takes_labels_a_condition_and_checks(cli, client):
    labels = [word for label in LABELS for word in ("--label", label)]
    unique = ["--fail-if", json.dumps({"query": [{"labels": LABELS}]})]
    assert [cli("append", "a-{cli}", 1, *labels, *unique)[0] for _ in range(2)] == [0, 1]
    assert [cli("append", "b-{cli}", 1, "--check", "a-{cli}", at)[0] for at in (2, 1)] == [1, 0]
    assert labels_of(client, "a-{cli}") + labels_of(client, "b-{cli}") == [LABELS, []]


def test_the_command_sets_and_cancels_timers(cli, client):
    status, printed = cli("append", "timed-cli", "--no-event", "--timer", json.dumps(LATER), "--json")
    assert (status, json.loads(printed)["last_version"]) == (0, 0)
    assert [timer.name for timer in client.timers("timed-cli")] == ["later"]
    soon = f'{{"name":"soon","delay_ms":0,"event":{{"type":"Due","data":{EXACT}}}}}'
    assert cli("append", "timed-cli", "--no-event", "--timer", soon, "--cancel-timer", "later")[0] == 0
    assert first_event(client, "timed-cli").data == EXACT.encode()
    assert client.timers("timed-cli") == []


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["1", "--fail-if", '{"query": [{"labels": [""]}]}'], "--fail-if: query[0].labels"),
        (["1", "--fail-if", "label"], "--fail-if"),
        (
            ["1", "--timer", '{"name": "a", "due": "soon", "event": {"type": "T", "data": 1}}'],
            "--timer: due",
        ),
        (["1", "--check", "other-{bad}", "any"], "--check"),
        (["1", "--label", ""], "label"),
        (["1", "--no-event", "--cancel-timer", "a"], "--no-event"),
        (["--no-event"], "--timer"),
    ],
)
def test_a_bad_option_is_named_and_nothing_is_written(cli, arguments, named):
    status, printed = cli("append", "a-{bad}", *arguments)
    assert (status != 0, named in printed, cli.events("a-{bad}")) == (True, True, []), printed
