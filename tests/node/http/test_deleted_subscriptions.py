"""`GET /v1/subscribe` tells its subscribers of deleted events."""

import asyncio
from datetime import UTC, datetime

import aiohttp
import pytest

from allsource import NewEvent
from tests.support.followers import messages


@pytest.fixture
async def http(servers):
    with servers.in_thread(partitions=1) as node:
        async with node.client() as client, aiohttp.ClientSession(node.http) as session:
            for stream in "abc":
                await client.append(stream, [NewEvent.json("E", 1), NewEvent.json("E", 2)])
            await client.delete("b")
            await client.erase("c", [1])
            yield session


@pytest.mark.regression
async def test_a_message_takes_the_place_of_the_deleted_events(http):
    found = await messages(http)
    assert [one.kind for one in found] == ["event", "event", "deleted", "event", "event", "caught-up"]
    assert found[2].data == {"count": 2, "partition": 0}
    assert found[3].data["erased"] is True
    assert await messages(http, after=found[1].id) == found[2:]
    assert await messages(http, after=found[2].id) == found[3:]
    async with http.get("/metrics") as answer:
        assert "\nallsource_subscription_deleted_events_total 4.0\n" in await answer.text()


async def test_a_websocket_gets_the_same_message(http):
    async with asyncio.timeout(30), http.ws_connect("/v1/subscribe?stream=b") as socket:
        found = [await socket.receive_json() for _ in range(3)]
    assert [one["kind"] for one in found] == ["cursor", "deleted", "caught-up"]
    assert found[1]["data"]["count"] == 2


async def test_on_deleted_raise_ends_the_subscription(http):
    *events, end = await messages(http, on_deleted="raise")
    assert ([one.kind for one in events], end.id) == (["event", "event"], events[-1].id)
    assert (end.data["error"], end.data["count"]) == ("events_deleted", 2)
    rest = await messages(http, on_deleted="raise", after=end.data["cursor"])
    assert [one.kind for one in rest] == ["event", "event", "caught-up"]


async def test_notices_arrive_as_events(http):
    _, notice, _ = await messages(http, prefix="b", notices="true")
    assert (notice.data["type"], notice.data["data"]["stream"]) == ("$StreamDeleted", "b")
    assert notice.data["metadata"]["first_version"] == 3


@pytest.mark.parametrize("query", [{}, {"prefix": "b"}])
async def test_a_later_start_time_passes_no_deleted_events(http, query):
    found = await messages(http, **query, **{"from": datetime.now(UTC).isoformat()})
    assert [one.kind for one in found] == ["caught-up"]


@pytest.mark.parametrize("query", ["on_deleted=x", "notices=1", "notices=true&stream=a"])
async def test_invalid_options_are_refused(http, query):
    async with http.get(f"/v1/subscribe?{query}") as answer:
        assert answer.status == 400
