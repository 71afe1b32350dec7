"""A subscription is never silent, and ends on a node that is cut off."""

import asyncio
from contextlib import asynccontextmanager

import aiohttp
import pytest

from allsource.common.subscriptions.subscription import Subscription
from allsource.node.http.subscriptions import heartbeat, subscribe
from allsource.storage.model.reads.subscriptions import Delivery
from tests.support.followers import PATIENCE_S, Follower, append
from tests.support.nodes import running
from tests.support.server_fixtures import node_or_serve


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(heartbeat, "HEARTBEAT_S", 0.05)


node = node_or_serve(scope="module", partitions=2)


@asynccontextmanager
async def subscribed(http, transport, **query):
    """A function that returns the kind and the cursor of the next message."""

    async def next_event():
        message = await follower.next()
        return message.kind or "cursor", message.id

    async def next_message():
        message = await socket.receive_json()
        return message["kind"], message["cursor"]

    async with asyncio.timeout(PATIENCE_S):
        if transport == "sse":
            async with http.get("/v1/subscribe", params=query) as response:
                follower = Follower(response)
                yield next_event
        else:
            async with http.ws_connect("/v1/subscribe", params=query) as socket:
                yield next_message


@pytest.mark.parametrize("transport", ["sse", "websocket"])
@pytest.mark.parametrize("ordered", ["false", "true"])
async def test_heartbeats_pass_the_events_that_a_filter_omits(http, transport, ordered):
    async with subscribed(http, transport, type="Rare", ordered=ordered) as receive:
        while (message := await receive())[0] != "caught-up":
            pass
        first = message[1]
        while message[0] != "cursor" or message[1] == first:
            await append(http, "busy", 1)
            message = await receive()


@pytest.mark.parametrize("waits", [False, True])
async def test_empty_deliveries_do_not_postpone_a_heartbeat(http, monkeypatch, waits):
    calls = 0

    async def nothing(events):
        nonlocal calls
        calls += 1
        if waits or calls % 100 == 0:
            await asyncio.sleep(0)
        return Delivery([], {})

    monkeypatch.setattr(Subscription, "next_delivery", nothing)
    async with subscribed(http, "sse", stream="idle") as receive:
        assert [(await receive())[0] for _ in range(4)].count("cursor") >= 3


async def test_a_client_without_credit_gets_heartbeats(http, monkeypatch):
    monkeypatch.setattr(subscribe, "UNWANTED_S", 0.01)
    await append(http, "two", 1, 2)
    async with subscribed(http, "websocket", stream="two", grant=1) as receive:
        while (event := await receive())[0] != "event":
            pass
        assert [await receive() for _ in range(2)] == [("cursor", event[1])] * 2


@pytest.mark.long
async def test_a_node_that_is_cut_off_ends_its_subscriptions(tmp_path):
    async with running(tmp_path, 3) as nodes:
        url = f"http://127.0.0.1:{nodes.settings.node('n1').http_port}"
        async with aiohttp.ClientSession(url) as http, http.get("/v1/subscribe") as response:
            follower = Follower(response)
            await nodes.stop("n2", "n3")
            async with asyncio.timeout(PATIENCE_S):
                while (message := await follower.next()).kind != "end":
                    pass
            assert message.data["error"] == "unavailable"
