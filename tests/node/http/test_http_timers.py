"""The routes that list pending timers."""

from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any

import aiohttp
import pytest

from allsource.client import Client, NewEvent, Timer
from allsource.storage.model.events import BINARY
from tests.support.http_servers import Servers

DUE = datetime(2100, 1, 1, tzinfo=UTC)


@pytest.fixture
async def served(servers: Servers) -> AsyncIterator[tuple[Client, aiohttp.ClientSession]]:
    with servers.in_thread() as node:
        async with node.client(timeout_s=60) as client, aiohttp.ClientSession(node.http) as http:
            yield client, http


async def get(http: aiohttp.ClientSession, path: str) -> Any:
    async with http.get(path) as answer:
        assert answer.status == 200
        return await answer.json()


async def test_a_stream_lists_its_timers_with_their_events(served) -> None:
    client, http = served
    assert await get(http, "/v1/streams/a/timers") == {"stream": "a", "timers": []}
    late = Timer("late", DUE + timedelta(days=1), NewEvent("Raw", b"\xff", encoding=BINARY))
    await client.append("a", [], timers=[late, Timer('"é"', DUE, NewEvent.json("Due", {"n": 1}), ["x"])])
    first, second = (await get(http, "/v1/streams/a/timers"))["timers"]
    assert (first["name"], datetime.fromisoformat(first["due"]), first["labels"]) == ('"é"', DUE, ["x"])
    assert (first["event"]["type"], first["event"]["data"]) == ("Due", {"n": 1})
    assert (second["event"]["encoding"], second["event"]["data"]) == ("base64", "/w==")


async def test_the_earliest_timers_of_all_partitions_come_first(served) -> None:
    client, http = served
    streams = [f"order-{number}" for number in range(20)]
    for days, stream in reversed(list(enumerate(streams))):
        await client.append(stream, [], timers=[Timer("t", DUE + timedelta(days), NewEvent.json("Due"))])
    await client.append(streams.pop(1), [], cancel_timers=["t"])
    for limit, complete in ((5, False), (100, True)):
        listed = await get(http, f"/v1/timers?limit={limit}")
        assert [timer["stream"] for timer in listed["timers"]] == streams[:limit]
        assert listed["complete"] is complete
