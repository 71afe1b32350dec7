"""CloudEvents against what is already stored: redeliveries, and metadata from other writers."""

import json
import random
from dataclasses import replace

import aiohttp
import pytest
from cloudevents.core.formats.json import JSONFormat

from allsource.client import NewEvent
from allsource.node.http.cloudevents.attributes import BATCH, STRUCTURED, event_id
from allsource.node.http.cloudevents.outgoing import cloud_event
from allsource.storage.model.events import BINARY, JSON, Event
from tests.seeds import draw_seed
from tests.support.nodes import settings_in

EVENT = {"specversion": "1.0", "id": "1", "source": "/s", "type": "T"}
TRACES = [
    {"traceparent": f"00-{'1' * 32}-{'1' * 16}-01"},
    {"traceparent": f"00-{'2' * 32}-{'2' * 16}-01", "tracestate": "broker=2"},
    {},
]


@pytest.fixture
async def node(servers, tmp_path):
    """A node whose pages are shorter than a batch."""
    settings = settings_in(tmp_path, 1)
    async with servers.in_loop(
        replace(settings, limits=replace(settings.limits, read_events_max=2))
    ) as nodes:
        yield nodes


async def deliver(node, mode, path, more, data=1):
    attributes = EVENT | more
    if mode == "binary":
        headers = {f"ce-{name}": value for name, value in attributes.items()}
        kind, body = "application/json", data
    elif mode == "structured":
        headers, kind, body = {}, STRUCTURED, attributes | {"data": data}
    else:
        events = [attributes | {"id": str(n), "subject": f"{{t}}{n % 2}", "data": data} for n in range(5)]
        headers, kind, body = {}, BATCH, events
    url = f"http://127.0.0.1:{node.settings.nodes[0].http_port}{path}"
    headers["Content-Type"] = kind
    async with aiohttp.request("POST", url, data=f"{json.dumps(body)}\n", headers=headers) as answer:
        return answer.status, await answer.json()


@pytest.mark.parametrize("mode", ["binary", "structured", "batch"])
async def test_a_redelivery_in_another_trace_is_a_duplicate(node, mode):
    routes = ("/v1/streams/s/events?expected_version=no_stream", "/v1/append")
    for path, traces in zip(routes, (TRACES, TRACES[::-1]), strict=True):
        subject = {"subject": "other"}
        status, first = await deliver(node, mode, path, traces[0] | subject)
        assert status == 201
        for trace in traces:
            assert await deliver(node, mode, path, trace | subject) == (200, first)
        for more, data in (({"region": "eu"}, 1), ({}, 2)):
            status, body = await deliver(node, mode, path, TRACES[1] | subject | more, data)
            assert (status, body["error"]) == (409, "event_id_conflict")
    page = (await node.http("n1", "/v1/streams/s/events?limit=1"))[1]
    assert page["current_version"] == (5 if mode == "batch" else 1)
    assert page["events"][0]["metadata"]["traceparent"] == TRACES[0]["traceparent"]


async def test_a_delivery_that_103af6a_stored_with_its_newline_is_recognized(node):
    metadata = b'{"datacontenttype":"application/json","id":"1","source":"/s","specversion":"1.0"}'
    async with node.client() as client:
        await client.append(
            "s",
            NewEvent(id=event_id("s", "/s", "1"), type="T", data=b"1\n", metadata=metadata, encoding=JSON),
        )
    for trace in TRACES:
        assert (await deliver(node, "binary", "/v1/streams/s/events", trace))[0] == 200


async def test_the_trace_in_ordinary_metadata_is_content(node):
    event = {"id": "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c", "type": "T", "data": 1}
    for trace, status in zip(TRACES, (201, 409, 409), strict=True):
        body = {"events": [event | {"metadata": trace}]}
        assert (await node.http("n1", "/v1/streams/s/events", body))[0] == status


# -- metadata from other writers

VALID = {
    "specversion": ["1.0"],
    "id": ["7"],
    "source": ["/a", "urn:a:b", "https://u@[::1]:80/a?b#c", "a%20b"],
    "subject": ["ü"],
    "time": ["2026-01-31T12:00:00.123456789+01:00", "2026-01-31t12:00:00z"],
    "dataschema": ["https://example.org/schema#v1"],
    "datacontenttype": ["application/vnd.a+json", 'application/json; charset="utf-8"'],
    "traceparent": ["00-1"],
}
NEVER_VALID = [None, 7, True, 1.5, "", [], {}, "a\nb", "\U0001fffe"]
INVALID = {
    "specversion": ["0.3"],
    "source": ["a b", "ü", "%", "1:a", "//a:b", "a#b#c"],
    "time": [
        "now",
        "2026-01-31",
        "2026-01-31T12:00:00",
        "2016-12-31T23:59:60Z",
        "2026-01-31T12:00:00+00:99",
    ],
    "dataschema": ["v1", "/schema", "https://a b"],
    "datacontenttype": ["json", "a/b/c", "text/plain;"],
}


def test_any_metadata_yields_a_valid_cloud_event():
    seed = draw_seed()
    draw = random.Random(seed)
    for _ in range(2000):
        good = {name: draw.choice(values) for name, values in VALID.items() if draw.random() < 0.8}
        bad = {
            name: draw.choice(NEVER_VALID + INVALID.get(name, []))
            for name in draw.sample([*VALID, "type", "data", "data_base64"], draw.randrange(4))
        }
        data, encoding, value = draw.choice(
            [(b'{"a":1}', JSON, {"a": 1}), (b"{", JSON, b"{"), (b"\xff", BINARY, b"\xff")]
        )
        metadata = json.dumps(good | bad).encode()
        text = cloud_event(Event("s", 1, 1, 1, 0, bytes(16), "T", data, metadata, encoding))
        read = JSONFormat().read(None, text)
        assert (read.get_type(), read.get_data()) == ("T", value), metadata
        found = json.loads(text)
        assert not [name for name in bad if name in found and found[name] == bad[name]], metadata
        if not bad and {"specversion", "id", "source"} <= good.keys():
            assert good.items() <= found.items()


def test_structured_data_is_not_labelled_as_text_and_names_become_valid():
    def rendered(metadata):
        stored = Event(
            "s\uffff", 1, 1, 1, 0, bytes(16), "T\ufdd0", b"{}", json.dumps(metadata).encode(), JSON
        )
        return json.loads(cloud_event(stored))

    assert rendered(EVENT | {"datacontenttype": "text/plain"})["datacontenttype"] == "application/json"
    assert (rendered({})["subject"], rendered({})["type"]) == ("s\ufffd", "T\ufffd")


@pytest.mark.parametrize("path", ["/v1/streams/s/events?expected_version=no_stream&", "/v1/append?"])
async def test_the_attribute_with_labels_gives_each_event_its_labels(node, path):
    given = [["a,b", 'é "1"'], [], ["c"], ["c"]]
    events = [
        EVENT | {"id": str(n), "subject": "s"} | ({"allsourcelabels": json.dumps(own)} if own else {})
        for n, own in enumerate(given)
    ]
    url = f"http://127.0.0.1:{node.settings.nodes[0].http_port}{path}label=all"
    for status in (201, 200):
        body, headers = json.dumps(events), {"Content-Type": BATCH}
        async with aiohttp.request("POST", url, data=body, headers=headers) as answer:
            assert answer.status == status
    for invalid in ("a", 1, "[1]", '[""]', '["\\ud83d"]'):
        status, error = await deliver(
            node, "structured", "/v1/streams/s/events", {"allsourcelabels": invalid}
        )
        assert (status, "allsourcelabels" in error["message"]) == (400, True)
    async with node.client() as client:
        stored = [event async for event in client.stream("s")]
    assert [list(event.labels) for event in stored] == [[*own, "all"] for own in given]
    assert not any(b"allsourcelabels" in event.metadata for event in stored)


def test_metadata_cannot_pose_as_labels():
    event = Event("s", 1, 0, 1, 1, bytes(16), "T", b"1", b'{"allsourcelabels":"a"}', JSON)
    assert "allsourcelabels" not in json.loads(cloud_event(event))
