"""`Accept` with its weights, and the character set of a request body."""

import json

import pytest
from aiohttp.test_utils import TestClient, TestServer

from tests.support.http_app import http_app

JSON, MSGPACK, BATCH = "application/json", "application/msgpack", "application/cloudevents-batch+json"
URL = "/v1/streams/s/events"
BODY = {"events": [{"type": "T", "data": "größe €"}]}


@pytest.fixture
async def http():
    async with TestClient(TestServer(http_app())) as client:
        yield client


@pytest.mark.parametrize(
    ("accept", "of_page", "of_others"),
    [
        ("*/*", JSON, JSON),
        ("text/html", JSON, JSON),
        (f"{MSGPACK};q=0", JSON, JSON),
        (f"{JSON}, {MSGPACK} ; Q=0.000", JSON, JSON),
        (f"{BATCH};q=0, */*", JSON, JSON),
        (f"{MSGPACK};q=0.5, {JSON};q=0.9", JSON, JSON),
        (f"{MSGPACK};q=0.5, application/*", JSON, JSON),
        ("text/html, image/gif, *; q=.2, */*; q=.2", JSON, JSON),
        (f'json, a/b/c,, a/"b;c/d, {MSGPACK}', MSGPACK, MSGPACK),
        (f"{MSGPACK}-seq, */*", JSON, JSON),
        (f"{MSGPACK}-seq", JSON, JSON),
        (f"{JSON}, {MSGPACK}", MSGPACK, MSGPACK),
        (f"{JSON};q=0, */*", MSGPACK, MSGPACK),
        ("Application/MsgPack;q=x", MSGPACK, MSGPACK),
        (f"{MSGPACK};q=.2, {BATCH};q=0.3, {JSON};q=0.1", BATCH, MSGPACK),
        (f"*/*, {BATCH}", BATCH, JSON),
    ],
)
async def test_the_type_with_the_highest_weight_is_chosen(http, accept, of_page, of_others):
    headers = {"Accept": accept}
    appended = await http.post(URL, json=BODY, headers=headers)
    page = await http.get(URL, headers=headers)
    missing = await http.get("/v1/streams/missing", headers=headers)
    assert (appended.status, page.status, missing.status) == (201, 200, 404)
    assert [one.content_type for one in (appended, page, missing)] == [of_others, of_page, of_others]
    assert page.headers["Vary"] == "Accept"


async def test_several_accept_headers_are_one_list(http):
    answer = await http.get("/v1", headers=[("Accept", f"{JSON};q=0.1"), ("Accept", MSGPACK)])
    assert answer.content_type == MSGPACK


@pytest.mark.parametrize(
    "headers",
    [
        {"Accept": f"{JSON};q=0"},
        {"Accept": f"{BATCH}, */*;q=0"},
    ],
)
async def test_nothing_is_appended_if_no_response_is_acceptable(http, headers):
    answer = await http.post(URL, json=BODY, headers=headers)
    assert (answer.status, (await answer.json())["error"]) == (406, "not_acceptable")
    assert (await http.get(URL)).status == 404


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/metrics", "text/plain"),
        ("/v1/subscribe", "text/event-stream"),
        ("/v1/openapi.json", JSON),
        ("/v1/asyncapi.json", JSON),
        ("/v1/partitions/0/events", BATCH),
    ],
)
async def test_a_route_knows_its_own_types(http, path, kind):
    assert (await http.get(path, headers={"Accept": f"{kind};q=0, */*;q=0"})).status == 406
    only = {"Accept": f"{kind}, */*;q=0"}
    async with http.get(path, headers=only) as answer:
        assert (answer.status, answer.content_type) == (200, kind)


SAVED = [("utf-8-sig", ""), ("utf-8", "; charset=ISO-8859-1")]
EVENT = {"specversion": "1.0", "id": "1", "source": "/s", "type": "T"}


@pytest.mark.parametrize(("encoding", "label"), SAVED)
@pytest.mark.parametrize(
    ("kind", "body", "headers"),
    [
        (JSON, BODY, {}),
        ("application/cloudevents+json", {**EVENT, "data": "größe €"}, {}),
        (JSON, "größe €", {f"ce-{name}": value for name, value in EVENT.items()}),
    ],
    ids=["append", "structured", "binary"],
)
async def test_a_body_is_stored_as_utf8(http, kind, body, headers, encoding, label):
    data = f"{json.dumps(body, ensure_ascii=False)} \r\n".encode(encoding)
    answer = await http.post(URL, data=data, headers={"Content-Type": kind + label, **headers})
    assert answer.status == 201, await answer.text()
    assert '"data":"größe €",' in await (await http.get(URL)).text()


@pytest.mark.parametrize(("encoding", "label"), SAVED)
async def test_an_administrative_body_is_read_in_the_same_way(http, encoding, label):
    data = '{"name": "monday"}\r\n'.encode(encoding)
    answer = await http.post("/v1/checkpoints", data=data, headers={"Content-Type": JSON + label})
    assert (answer.status, await answer.json()) == (201, {"name": "monday"})


@pytest.mark.parametrize("path", [URL, "/v1/checkpoints"])
@pytest.mark.parametrize(
    ("encoding", "label"), [("cp1252", ""), ("cp1252", "; charset=cp1252"), ("utf-16", "")]
)
async def test_another_character_set_is_rejected(http, path, encoding, label):
    data = json.dumps(BODY, ensure_ascii=False).encode(encoding)
    answer = await http.post(path, data=data, headers={"Content-Type": JSON + label})
    assert (answer.status, "UTF-8" in (await answer.json())["message"]) == (400, True)
