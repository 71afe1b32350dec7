"""Conditional writes, and the reads on which they can be based."""

from itertools import count

import aiohttp
import pytest
from aiohttp.test_utils import TestClient, TestServer

from allsource import NewEvent
from allsource.config.schema import Limits
from allsource.node.http.app import Health, make_app
from allsource.storage.reading import runs
from allsource.testing.node import MemoryNode
from tests.support.http_app import http_app
from tests.support.server_fixtures import node_or_serve
from tests.toy_service import ToyService

EVENT = {"type": "T", "data": 1}
CLOUD_EVENT = {"ce-specversion": "1.0", "ce-id": "1", "ce-source": "shop", "ce-type": "T"}
WRITES = {
    "append": ("POST", "/events", {"events": [EVENT]}, {}),
    "large append": ("POST", "/events", {"events": [{**EVENT, "data": "x" * 100}] * 200}, {}),
    "CloudEvent": ("POST", "/events", {}, CLOUD_EVENT),
    "timer": ("POST", "/events", {"timers": [{"name": "t", "delay_ms": 10**9, "event": EVENT}]}, {}),
    "erase": ("POST", "/erase", {}, {}),
    "truncate": ("POST", "/truncate", {"before": 2}, {}),
    "delete": ("DELETE", "", None, {}),
}
_names = count()


node = node_or_serve(scope="module", partitions=2)


@pytest.fixture
async def http(node):
    async with aiohttp.ClientSession(node.http, headers={"X-Request-Timeout": "60s"}) as http:
        yield http


@pytest.fixture
async def stream(http):
    """The path of a new stream at version 2."""
    path = f"/v1/streams/{{s{next(_names)}}}"
    created = await http.post(
        f"{path}/events", json={"events": [EVENT] * 2}, headers={"If-None-Match": "*"}
    )
    assert (created.status, created.headers["ETag"]) == (201, '"2"')
    return path


async def state_of(http, stream):
    return [await (await http.get(f"{stream}/{part}")).json() for part in ("events", "timers")]


@pytest.mark.parametrize("write", WRITES)
async def test_a_write_needs_the_current_etag(http, stream, write):
    method, path, body, own = WRITES[write]
    before = await state_of(http, stream)
    for stale in ({"If-Match": '"1"'}, {"If-Match": '"3"', "Idempotency-Key": "k"}, {"If-None-Match": "*"}):
        response = await http.request(method, stream + path, json=body, headers=own | stale)
        error = await response.json()
        assert (response.status, error["error"], error["actual"]) == (412, "precondition_failed", 2)
    assert await state_of(http, stream) == before
    current = {"If-Match": (await http.get(f"{stream}/events")).headers["ETag"], "Idempotency-Key": "other"}
    for _ in range(2):  # the copy is not stale
        assert (await http.request(method, stream + path, json=body, headers=own | current)).ok
    assert await state_of(http, stream) != before


@pytest.mark.parametrize(
    ("headers", "expected", "status"),
    [
        ({"If-Match": 'W/"2"'}, "any", 201),
        ({"If-Match": '"2"'}, 2, 201),
        ({"If-Match": '"2"'}, "exists", 201),
        ({"If-Match": "*"}, 2, 201),
        ({"If-Match": "*"}, 1, 412),
        ({}, 1, 409),
        ({"If-Match": '"2"'}, 1, 400),
        ({"If-Match": "*"}, "no_stream", 400),
        ({"If-None-Match": "*"}, 2, 400),
        ({"If-None-Match": '"1"'}, "any", 400),
        ({"If-None-Match": "*", "If-Match": '"2"'}, "any", 400),
        ({"If-Match": '"2-gzip"'}, "any", 201),
        ({"If-Match": '"1-gzip"'}, "any", 412),
        ({"If-Match": '"2"', "If-Unmodified-Since": "Sat, 31 Jan 2026 12:00:00 GMT"}, "any", 201),
        ({"If-Match": ""}, "any", 400),
        ({"If-Match": '"1", "2"'}, "any", 400),
        ({"If-Unmodified-Since": "Sat, 31 Jan 2026 12:00:00 GMT"}, "any", 400),
    ],
)
async def test_a_header_and_an_expected_version_both_apply(http, stream, headers, expected, status):
    body = {"events": [EVENT], "expected_version": expected}
    assert (await http.post(f"{stream}/events", json=body, headers=headers)).status == status
    assert (await http.get(stream)).headers["ETag"] == ('"3"' if status == 201 else '"2"')


async def test_a_header_that_contradicts_the_query_is_rejected(http, stream):
    assert (await http.delete(f"{stream}?expected_version=1", headers={"If-Match": '"2"'})).status == 400


async def test_only_a_page_with_the_newest_version_has_an_etag(http, stream):
    async def etag(query):
        return (await http.get(f"{stream}/events?{query}")).headers.get("ETag")

    for query in ("", "limit=2", "from=2&limit=1", "from=3", "type=U", "direction=backward&limit=1"):
        assert await etag(query) == '"2"', query
    for query in ("limit=1", "direction=backward&from=1", "as_of=2020-01-01"):
        assert await etag(query) is None, query


async def test_an_etag_does_not_validate_a_cached_copy_of_erased_data(http, stream):
    etag = (await http.get(f"{stream}/events")).headers["ETag"]
    await http.post(f"{stream}/erase", json={})
    response = await http.get(f"{stream}/events", headers={"If-None-Match": etag})
    assert (response.status, response.headers["Cache-Control"]) == (200, "no-store")
    assert [event["data"] for event in (await response.json())["events"]] == [None, None]


@pytest.mark.parametrize("header", ["If-Match", "If-None-Match", "If-Unmodified-Since"])
async def test_every_other_write_rejects_a_conditional_header(header):
    app = http_app()
    async with TestClient(TestServer(app)) as http:
        for route in app.router.routes():
            operation = route.handler.operation
            if operation.takes_key and header not in [each.name for each in operation.parameters]:
                path = route.resource.canonical.format(stream="s", name="g", member="m")
                response = await http.request(route.method, path, json={}, headers={header: "*"})
                assert response.status == 400, operation.route
                assert header in (await response.json())["message"]


@pytest.mark.parametrize("path", ["/v1/streams/{t}/events", "/v1/tags/t/events"])
async def test_a_read_without_limit_is_complete_or_fails(path):
    health = Health(metrics_render=lambda: (b"", "text/plain"), readiness=list)
    app = make_app(ToyService(), limits=Limits(read_events_max=150), health=health)
    async with TestClient(TestServer(app)) as http:
        await http.post("/v1/streams/{t}/events", json={"events": [EVENT] * 150})
        assert len((await (await http.get(path)).json())["events"]) == 150
        await http.post("/v1/streams/{t}/events", json={"events": [EVENT]})
        response = await http.get(path)
        assert response.status == 400
        assert "`limit`" in (await response.json())["message"]
        assert (await (await http.get(f"{path}?limit=100")).json())["next_from"] == 101
        assert len((await (await http.get(f"{path}?from=101")).json())["events"]) == 51


async def test_a_filtered_read_without_limit_scans_beyond_one_page(monkeypatch):
    monkeypatch.setattr(runs, "WORK_BYTES_MAX", 40_000)
    with MemoryNode(partitions=1) as node:
        async with node.client(timeout_s=60) as client, aiohttp.ClientSession(node.http) as http:
            await client.append("{t}", NewEvent.json("Rare"), labels=["first"])
            for _ in range(100):
                await client.append("{t}", NewEvent.json("T"))
            last = (await client.append("{t}", NewEvent.json("Rare"), labels=["last"])).last_position

            async def get(path, **query):
                async with http.get(path, params={"type": "Rare", "timeout": "60s", **query}) as response:
                    return await response.json()

            wanted = [(1, ["first"]), (last, ["last"])]
            for path in ("/v1/streams/{t}/events", "/v1/tags/t/events"):
                assert (await get(path, limit=100))["next_from"]
                for direction, step in (("forward", 1), ("backward", -1)):
                    page = await get(path, direction=direction)
                    assert [(each["version"], each["labels"]) for each in page["events"]] == wanted[::step]
                    assert page["next_from"] is None


async def test_the_other_events_of_a_batch_do_not_count_for_a_filtered_read():
    batch = ["T"] * 499 + ["Rare"] + ["T"] * 500
    batches = Limits().read_events_max // len(batch) + 2
    with MemoryNode(partitions=1) as node:
        async with node.client(timeout_s=60) as client, aiohttp.ClientSession(node.http) as http:
            for _ in range(batches):
                await client.append("{s}", [NewEvent.json(type) for type in batch])
            for path in ("streams/{s}/events?type=Rare", 'tags/s/events?query=[{"types":["Rare"]}]'):
                async with http.get(f"/v1/{path}&timeout=60s") as response:
                    assert len((await response.json())["events"]) == batches
