"""CloudEvents over the HTTP API: events round-trip unchanged, and retries are idempotent."""

import json
import re
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote
from uuid import UUID

import pytest
from aiohttp.test_utils import TestClient, TestServer
from cloudevents.core.bindings import http as binding
from cloudevents.core.formats.json import JSONFormat
from cloudevents.core.v1.event import CloudEvent
from hypothesis import example, given
from hypothesis import strategies as st

from allsource.node.http.cloudevents.attributes import ATTRIBUTES_BYTES_MAX, event_id, is_time
from allsource.node.http.cloudevents.incoming import Mode, cloud_events
from allsource.node.http.cloudevents.outgoing import cloud_event
from allsource.node.http.rawjson import OPEN_KEYS_MAX
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import BINARY, JSON, Event
from tests.json_values import JSON_VALUES
from tests.memory import at_most
from tests.support.http_app import http_app

Http = TestClient[Any, Any]
MIB = 1 << 20
STRUCTURED = {"Content-Type": "application/cloudevents+json"}
BATCH = {"Content-Type": "application/cloudevents-batch+json; charset=utf-8"}
AS_BATCH = {"Accept": "application/cloudevents-batch+json"}
UUID_TEXT = "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c"


def event(**more: Any) -> dict[str, Any]:
    """The event from the specification's examples."""
    return {
        "specversion": "1.0",
        "type": "com.example.someevent",
        "source": "/mycontext",
        "id": "C234-1234-1234",
        "time": "2018-04-05T17:31:00Z",
        "comexampleextension1": "value",
        "comexampleothervalue": 5,
        **more,
    }


EXAMPLES = {
    "binary": event(
        datacontenttype="application/vnd.apache.thrift.binary", data_base64="Li4uIGJhc2U2NCAuLi4="
    ),
    "text": event(datacontenttype="application/xml", data='<much wow="xml"/>', unsetextension=None),
    "object": event(datacontenttype="application/json", data={"appinfoA": "abc", "appinfoC": True}),
    "number": event(datacontenttype="application/json", data=1.5, subject=None),
    "string": event(data="I'm just a string"),
    "bytes of no type": event(data_base64="eyAieHl6IjogMTIzIH0="),
    "null": event(data=None),
    "nothing": event(),
}
"""The examples of section 3.2 of the JSON format, and two that section 3.1.1 describes in prose."""


@pytest.fixture
async def http() -> AsyncIterator[Http]:
    async with TestClient(TestServer(http_app())) as client:
        yield client


async def send(http: Http, body: Any, headers: dict[str, str], url: str = "/v1/streams/s/events") -> Any:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    answer = await http.post(url, data=data, headers=headers)
    return answer.status, await answer.json()


async def read(http: Http, url: str = "/v1/streams/s/events") -> list[dict[str, Any]]:
    answer = await http.get(url, headers=AS_BATCH)
    assert (answer.status, answer.content_type) == (200, AS_BATCH["Accept"])
    found: list[dict[str, Any]] = json.loads(await answer.read())
    return found


@pytest.mark.parametrize("name", EXAMPLES)
async def test_an_event_comes_out_as_it_went_in(http: Http, name: str) -> None:
    sent = EXAMPLES[name]
    assert (await send(http, sent, STRUCTURED))[0] == 201
    unset = {key for key, value in sent.items() if value is None and key != "data"}
    assert await read(http) == [{key: value for key, value in sent.items() if key not in unset}]


async def test_the_documented_example_is_a_valid_cloud_event(http: Http) -> None:
    told = await (await http.get("/v1/openapi.json")).json()
    [example] = told["components"]["schemas"]["CloudEvent"]["examples"]
    for url in ("/v1/streams/door-7/events", "/v1/append"):
        assert (await send(http, example, STRUCTURED, url))[0] in (200, 201)
    assert await read(http, "/v1/streams/door-7/events") == [example]


async def test_a_batch_is_one_append(http: Http) -> None:
    sent = [event(id=str(number), data=number) for number in range(3)]
    status, body = await send(http, sent, BATCH)
    assert (status, body["first_version"], body["last_version"]) == (201, 1, 3)
    assert await read(http) == sent
    assert (await send(http, [], BATCH))[0] == 400


# -- the official package


ATTRIBUTES = {
    "id": "1",
    "source": "https://example.com/a b/ü",
    "type": "T",
    "time": datetime(2026, 1, 31, 12, tzinfo=UTC),
    "subject": 'a "quoted" % 100',
    "traceparent": "00-0af7651916cd43dd8448eb211c80319c-b9c7c989f97918e1-01",
}
DATA: dict[str, tuple[str, Any]] = {
    "json": ("application/json", {"total": 42, "name": "ü"}),
    "other json": ("application/vnd.order+json", {"total": 42}),
    "text": ("text/plain", "größe 1"),
    "bytes": ("image/png", b"\x89PNG\x00\xff"),
}


@pytest.mark.parametrize("mode", ["binary", "structured"])
@pytest.mark.parametrize("name", DATA)
async def test_the_official_package_gets_back_what_it_sent(http: Http, name: str, mode: str) -> None:
    kind, data = DATA[name]
    sent = CloudEvent({**ATTRIBUTES, "datacontenttype": kind}, data)
    message = binding.to_binary_event(sent) if mode == "binary" else binding.to_structured_event(sent)
    for status in (201, 200):
        answer = await http.post("/v1/streams/s/events", data=message.body, headers=message.headers)
        assert answer.status == status, await answer.text()
    [found] = [JSONFormat().read(None, json.dumps(one)) for one in await read(http)]
    assert found.get_attributes() == sent.get_attributes()
    assert found.get_data() == data


# -- ids


async def test_a_retry_is_recognized_whatever_the_order_of_its_attributes(http: Http) -> None:
    sent = event(data=1)
    again = dict(reversed(sent.items()))
    first = await send(http, sent, STRUCTURED)
    assert await send(http, [again], BATCH) == (200, first[1])
    assert (await send(http, event(data=2), STRUCTURED))[1]["error"] == "event_id_conflict"
    assert (await send(http, event(data=2, source="/other"), STRUCTURED))[0] == 201


async def test_a_uuid_is_the_events_id(http: Http) -> None:
    await send(http, event(id=UUID_TEXT.upper()), STRUCTURED)
    page = await (await http.get("/v1/streams/s/events")).json()
    assert page["events"][0]["id"] == UUID_TEXT
    assert (await read(http))[0]["id"] == UUID_TEXT.upper()


async def test_the_same_event_goes_to_several_streams(http: Http) -> None:
    """A writer of one stream cannot block an append to another stream in the same partition."""
    for data, stream in enumerate(("{a}-1", "{a}-2")):
        url = f"/v1/streams/{quote(stream)}/events"
        assert (await send(http, event(data=data), STRUCTURED, url))[0] == 201
        assert (await send(http, event(data=data), STRUCTURED, url))[0] == 200
    assert (await send(http, event(data=1, subject="{a}-2"), STRUCTURED, "/v1/append"))[0] == 409
    assert (await send(http, event(data=1, subject="{a}-3"), STRUCTURED, "/v1/append"))[0] == 201


def test_derived_ids_never_change() -> None:
    """Otherwise a retry after an upgrade would store a second event."""
    assert UUID(bytes=event_id("order-1", "/mycontext", "C234-1234-1234")) == UUID(
        "71bdbb75-bac3-549e-ba01-14b9c4769f03"
    )


# -- the target stream


async def test_the_url_may_name_the_expected_version(http: Http) -> None:
    url = "/v1/streams/s/events?expected_version="
    assert (await send(http, event(), STRUCTURED, f"{url}no_stream"))[0] == 201
    assert (await send(http, event(id="2"), STRUCTURED, f"{url}no_stream"))[0] == 409
    assert (await send(http, event(id="2"), STRUCTURED, f"{url}1"))[0] == 201
    for wrong in ("", "-1", "x", str(2**63)):
        assert (await send(http, event(id="3"), STRUCTURED, f"{url}{wrong}"))[0] == 400, wrong
    own = {"events": [{"type": "T", "data": 1}]}
    status, body = await send(http, own, {"Content-Type": "application/json"}, f"{url}2")
    assert (status, "'expected_version' in the URL" in body["message"]) == (400, True)


async def test_without_a_stream_in_the_url_the_subject_names_it(http: Http) -> None:
    sent = [event(id=str(n), subject=subject) for n, subject in enumerate(("{a}-1", "{a}-2", "{a}-1"))]
    status, body = await send(http, sent, BATCH, "/v1/append")
    assert status == 201
    assert [(one["stream"], one["last_version"]) for one in body["streams"]] == [("{a}-1", 2), ("{a}-2", 1)]
    assert await read(http, "/v1/tags/a/events") == [sent[0], sent[2], sent[1]]
    status, body = await send(http, event(), STRUCTURED, "/v1/append")
    assert (status, "subject: is missing" in body["message"]) == (400, True)


async def test_pages_are_linked(http: Http) -> None:
    await send(http, [event(id=str(n), data=n) for n in range(5)], BATCH)
    url, found = "/v1/streams/s/events?limit=2&consistency=local", []
    while url:
        answer = await http.get(url, headers=AS_BATCH)
        found += [one["data"] for one in await answer.json(content_type=None)]
        link = re.fullmatch(r'<(.*)>; rel="next"', answer.headers.get("Link", ""))
        url = f"/v1/streams/s/events{link[1]}" if link else ""
    assert found == [0, 1, 2, 3, 4]


async def test_an_ordinary_event_is_converted_to_a_cloud_event(http: Http) -> None:
    metadata = {"traceparent": "00-1", "Upper": 1, "list": [1], "big": 2**40, "type": "x", "data": None}
    own = {"events": [{"id": UUID_TEXT, "type": "Paid", "data": {"total": 42}, "metadata": metadata}]}
    await send(http, own, {"Content-Type": "application/json"}, "/v1/streams/a%2Fb/events")
    [found] = await read(http, "/v1/streams/a%2Fb/events")
    assert found.pop("time").startswith("2023-11-14T")
    assert found == {
        "specversion": "1.0",
        "id": UUID_TEXT,
        "source": "/v1/streams/a%2Fb",
        "subject": "a/b",
        "type": "Paid",
        "datacontenttype": "application/json",
        "traceparent": "00-1",
        "data": {"total": 42},
    }


# -- invalid events


@pytest.mark.parametrize(
    ("text", "is_one"),
    [
        ("2018-04-05t17:31:00.123456789z", True),
        ("2018-04-05T17:31:00+23:59", True),
        ("2016-12-31T23:59:60Z", True),
        ("2017-01-01T00:59:60+01:00", True),
        ("2016-12-31T23:58:60Z", False),
        ("0000-01-01T00:00:00Z", False),
        ("0001-01-01T00:59:60+02:00", False),
        ("2018-02-29T17:31:00Z", False),
        ("2018-04-05T24:00:00Z", False),
        ("2018-04-05T17:31:00+24:00", False),
        ("2018-04-05 17:31:00Z", False),
        ("2018-04-05T17:31:00", False),
        ("2018-04-05T17:31:00Z\n", False),
    ],
)
def test_time_formats(text: str, is_one: bool) -> None:
    assert is_time(text) is is_one


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ({}, "specversion: a CloudEvent requires"),
        (event(specversion="0.3"), 'specversion: must be "1.0", not'),
        (event(id=""), "id: a CloudEvent requires"),
        (event(id=7), "id: must be a non-empty string"),
        (event(source=None), "source: a CloudEvent requires"),
        (event(type="x" * 256), "type: an event type has at most 255 bytes"),
        (event(time="yesterday"), "time: must be like 2026-01-31T12:00:00Z"),
        (event(subject=""), "subject: must be a non-empty string"),
        (event(Upper="x"), "Upper: an attribute's name"),
        (event(my_name="x"), "my_name: an attribute's name"),
        (event(**{"": "x"}), ": an attribute's name"),
        (event(ext={"a": 1}), "ext: must not be a list or an object"),
        (event(ext=[]), "ext: must not be a list or an object"),
        (event(ext=1.5), "ext: an attribute must be a string"),
        (event(ext=2**31), "ext: an attribute must be a string"),
        (event(ext=10**4000), "ext: an attribute must be a string"),
        (event(ext="a\nb"), "ext: an attribute must be a string"),
        (event(ext="\ud800"), "ext: an attribute must be a string"),
        (event(ext="\uffff"), "ext: an attribute must be a string"),
        (event(data=1, data_base64="AA=="), "data: cannot be combined with data_base64"),
        (event(data_base64="?"), "not valid base64"),
        (event(data_base64=7), "data_base64: base64 must be a string"),
        (event(**{f"e{n}": 1 for n in range(OPEN_KEYS_MAX)}), "an object has at most"),
        (event(ext="x" * ATTRIBUTES_BYTES_MAX), "bytes of attributes"),
        (b'{"id":"1","id":"2"}', "id: a key appears twice"),
        (b'{"data":1,"data":1}', "data: a key appears twice"),
        (b"[]", "must be an object"),
        (b"", "not valid JSON"),
    ],
)
async def test_an_invalid_cloud_event_is_rejected(http: Http, body: Any, words: str) -> None:
    status, answer = await send(http, body, STRUCTURED)
    assert status in (400, 413), answer
    assert words in answer["message"]
    if not isinstance(body, bytes):
        status, answer = await send(http, [event(id="first"), body], BATCH)
        assert status in (400, 413), answer
        assert "[1]" in answer["message"]


CE = {"ce-specversion": "1.0", "ce-id": "1", "ce-source": "/s", "ce-type": "T"}


@pytest.mark.parametrize(
    ("headers", "words"),
    [
        ({"ce-id": "1"}, "specversion: a CloudEvent requires"),
        ({**CE, "ce-datacontenttype": "text/plain"}, "use Content-Type"),
        ({**CE, "ce-subject": "%C0%A0"}, "not percent-encoded UTF-8"),
        ({**CE, "ce-subject": "100%"}, "not percent-encoded UTF-8"),
        ({**CE, "ce-a_b": "1"}, "a_b: an attribute's name"),
        ({**CE, "Content-Type": "application/json"}, "the body must be application/json"),
        ({**CE, "Content-Encoding": "gzip"}, "Content-Encoding"),
        ({**CE, "Content-Type": "application/cloudevents+avro"}, "CloudEvents are read as"),
    ],
)
async def test_bad_headers_are_rejected(http: Http, headers: dict[str, str], words: str) -> None:
    status, answer = await send(http, b"{", headers)
    assert status in (400, 415)
    assert words in answer["message"]


async def test_quoted_headers_of_older_senders_are_understood(http: Http) -> None:
    headers = {**CE, "ce-subject": r'"a \"b\" c"', "Content-Type": "text/plain"}
    assert (await send(http, b"x", headers))[0] == 201
    assert (await read(http))[0]["subject"] == 'a "b" c'


# -- bombs


BOMBS = {
    "a million attributes": lambda: b"{" + b",".join(b'"e%x":1' % i for i in range(MIB)) + b"}",
    "an attribute of megabytes": lambda: b'{"e":"' + b"\\\\" * (6 * MIB) + b'"}',
    "a name of megabytes": lambda: b'{"' + b"\\\\" * (6 * MIB) + b'":1}',
    "lists in an attribute": lambda: b'{"e":[' + b"[]," * (4 * MIB) + b"[]]}",
}


@pytest.mark.long
@pytest.mark.parametrize("name", BOMBS)
def test_a_bomb_is_rejected_in_bounded_memory(name: str) -> None:
    body = BOMBS[name]()
    for mode, text in ((Mode.STRUCTURED, body), (Mode.BATCHED, b"[%b]" % body)):
        with at_most(4 * len(body) + 4 * MIB), pytest.raises(InvalidRequest) as caught:
            cloud_events(mode, (), text, 10_000)
        assert len(caught.value.message) < 1000


def test_a_batch_of_empty_events_is_rejected_in_bounded_memory() -> None:
    body = b"[" + b"{}," * (4 * MIB) + b"{}]"
    with at_most(2 * len(body) + 4 * MIB), pytest.raises(InvalidRequest, match="at most 10000 events"):
        cloud_events(Mode.BATCHED, (), body, 10_000)


@example(b'{"a":"\xff"}', b"\xff")
@example(b'{"a":"\\ud800"}', b'"\\ud800"')
@given(st.binary(max_size=40) | st.dictionaries(st.text(max_size=3), JSON_VALUES), st.binary(max_size=9))
def test_any_stored_event_can_be_read_as_a_cloud_event(metadata: Any, data: bytes) -> None:
    """The native protocol does not validate metadata."""
    raw = metadata if isinstance(metadata, bytes) else json.dumps(metadata).encode()
    for encoding in (JSON, BINARY):
        stored = Event("s", 1, 1, 1, 0, bytes(16), "T", data, raw, encoding)
        found = JSONFormat().read(None, cloud_event(stored))
        assert found.get_type() == "T"
