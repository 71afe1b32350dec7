"""A limit applies when an event enters, and never afterwards."""

import asyncio
import os
from dataclasses import replace
from datetime import timedelta
from typing import get_type_hints
from uuid import uuid4

import aiohttp
import pytest

from allsource import Timer
from allsource.cluster.protocol.kinds import STORED_BYTES_MAX
from allsource.config.schema import Limits
from allsource.node.replica.timers import Timers
from allsource.node.requests.write.oversized import HIGHEST_LIMITS
from allsource.storage.model.errors import EventIdConflict, TooLarge
from allsource.storage.model.events import BINARY, NewEvent
from tests.support.nodes import DEADLINE_S, Nodes, settings_in

KIB, MIB = 1 << 10, 1 << 20
LOWEST = Limits(
    event_bytes_max=KIB,
    append_bytes_max=2 * KIB,
    append_events_max=1,
    read_bytes_max=64 * KIB,
    read_events_max=100,
    frame_bytes_max=MIB + 128 * KIB,
    uncommitted_bytes_max=64 * KIB,
    held_bytes_max=32 * MIB,
)
RAISED = Limits(
    event_bytes_max=80 * MIB,
    append_bytes_max=81 * MIB,
    frame_bytes_max=96 * MIB,
    uncommitted_bytes_max=96 * MIB,
)


def binary(data):
    return NewEvent("T", data, encoding=BINARY)


@pytest.fixture
async def make(tmp_path):
    made = []

    def nodes_of(count):
        made.append(Nodes(settings_in(tmp_path, count, suspicion_timeout_ms=4000)))
        return made[-1]

    yield nodes_of
    for nodes in made:
        await nodes.stop()


async def start(nodes, limits, *node_ids):
    nodes.settings = replace(nodes.settings, limits=limits)
    await nodes.start(*node_ids)


async def restart(nodes, limits):
    await nodes.stop()
    await start(nodes, limits)
    await nodes.ready()


async def first_event(client, stream):
    async with asyncio.timeout(DEADLINE_S), client.subscribe(stream=stream) as subscription:
        return (await anext(aiter(subscription))).data


async def read_over_http(nodes, node_id, path):
    url = f"http://127.0.0.1:{nodes.settings.node(node_id).http_port}{path}"
    async with (
        aiohttp.ClientSession(headers={"accept": "application/msgpack"}) as http,
        http.get(url) as answer,
    ):
        return await answer.read()


async def test_a_node_with_lower_limits_catches_up_and_forwards_a_large_event(make):
    nodes, data = make(3), os.urandom(3 * MIB)
    await start(nodes, RAISED)
    await nodes.ready()
    await nodes.stop("n3")
    async with nodes.client("n1", "n2") as client:
        result = await client.append("s", [binary(data)], timeout_s=DEADLINE_S)
    await start(nodes, LOWEST, "n3")
    await nodes.ready()
    assert data in await read_over_http(nodes, "n3", "/v1/streams/s/events")
    path = f"/v1/streams/s/events?consistency=local&token={result.token}&timeout=60s"
    assert data in await read_over_http(nodes, "n3", path)


@pytest.mark.long
async def test_an_event_larger_than_every_buffer_is_read_followed_and_deleted(make):
    nodes, data = make(1), os.urandom(66 * MIB)
    await restart(nodes, RAISED)
    async with nodes.client() as client:
        await client.append("s", [binary(data)], timeout_s=DEADLINE_S)
    await restart(nodes, LOWEST)
    assert data in await read_over_http(nodes, "n1", "/v1/streams/s/events?timeout=60s")
    async with nodes.client() as client:
        page = await client.read_stream("s", timeout_s=DEADLINE_S)
        assert [event.data == data for event in page.events] == [True]
        assert await first_event(client, "s") == data
        await client.delete("s")


@pytest.mark.parametrize("data", [os.urandom(700 * KIB), bytes(3 * MIB)], ids=["plain", "compressed"])
async def test_a_retry_gets_its_result_and_a_new_append_is_rejected(make, data):
    nodes, events = make(1), [binary(data), binary(b"second")]
    await restart(nodes, RAISED)
    async with nodes.client() as client:
        first = await client.append("s", events)
    await restart(nodes, LOWEST)
    async with nodes.client() as client:
        again = await client.append("s", events)
        assert again.duplicate
        assert again.streams == first.streams
        with pytest.raises(EventIdConflict):
            await client.append("s", [events[0]._replace(data=data[1:]), events[1]])
        for new in ([binary(data)], [events[0]._replace(data=bytes(8 * MIB))]):
            with pytest.raises(TooLarge):
                await client.append("s", new)
        assert len((await client.read_stream("s", from_version=2)).events) == 1


async def test_a_timer_fires_under_lower_limits(make, monkeypatch):
    nodes, data = make(1), os.urandom(100 * KIB)
    with monkeypatch.context() as patch:
        patch.setattr(Timers, "poll", lambda self: None)
        await restart(nodes, RAISED)
        async with nodes.client() as client:
            await client.append("s", [], timers=[Timer("t", timedelta(0), binary(data))])
        await nodes.stop()
    await restart(nodes, LOWEST)
    async with nodes.client() as client:
        assert await first_event(client, "s") == data


async def test_a_retry_over_http_gets_its_result(make):
    nodes, path = make(1), "/v1/streams/s/events"

    def body(event_id):
        return {"expected_version": "any", "events": [{"id": event_id, "type": "T", "data": "x" * 2500}]}

    stored = body(str(uuid4()))
    await restart(nodes, RAISED)
    assert (await nodes.http("n1", path, stored))[0] == 201
    await restart(nodes, LOWEST)
    assert (await nodes.http("n1", path, stored))[0] == 200
    assert (await nodes.http("n1", path, body(str(uuid4()))))[0] == 413


async def test_the_records_of_the_store_are_not_bound_by_the_limits_of_events(make):
    nodes = make(1)
    await restart(nodes, LOWEST)
    async with nodes.client() as client:
        for _ in range(600):
            await client.append("s", [binary(b"x")])
        await client.erase("s", list(range(1, 600, 2)))
        assert (await client.read_stream("s", limit=1)).events[0].data == b""


def test_the_highest_limits_are_those_that_the_settings_allow():
    hints = get_type_hints(Limits, include_extras=True)
    for name in ("event_bytes_max", "append_bytes_max", "append_events_max"):
        assert getattr(HIGHEST_LIMITS, name) == hints[name].__metadata__[0].maximum
    assert hints["frame_bytes_max"].__metadata__[0].maximum == STORED_BYTES_MAX
