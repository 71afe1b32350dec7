"""Closing a subscription, or what it reads from, wakes its reader."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import pytest

from allsource import AllsourceError, BlockingRepository, Client, NewEvent, Unavailable, open_repository
from tests.support.server_fixtures import memory_node

pytestmark = pytest.mark.long

DEADLINE_S = 60

sources = pytest.mark.parametrize("kind", ["client", "memory", "cluster repository"])
iterations = pytest.mark.parametrize("in_batches", [False, True])


node = memory_node(partitions=2)


def address(kind, node):
    return "memory://" if kind == "memory" else f"allsource://{node.address}?secret={node.secret}"


@sources
@iterations
@pytest.mark.parametrize("closes_source", [False, True])
async def test_a_waiting_task_is_woken(node, kind, in_batches, closes_source):
    source = node.client() if kind == "client" else open_repository(address(kind, node))
    async with source:
        await source.append("s", NewEvent.json("T"))
        async with source.subscribe(stream="s") as events:
            items = events.batches() if in_batches else aiter(events)
            await anext(items)
            cursor = events.cursor
            reader = asyncio.ensure_future(anext(items, "ended"))
            await asyncio.sleep(0)
            await (source.__aexit__(None, None, None) if closes_source else events.close())
            await asyncio.wait([reader], timeout=DEADLINE_S)
            if closes_source:
                assert isinstance(reader.exception(), AllsourceError)
            else:
                assert reader.result() == "ended"
            assert events.cursor == cursor


@sources
@iterations
@pytest.mark.parametrize("closes_source", [False, True])
def test_a_waiting_thread_is_woken(node, kind, in_batches, closes_source):
    source = node.blocking_client() if kind == "client" else BlockingRepository(address(kind, node))
    seen = SimpleQueue()

    def read(events):
        for item in events.batches() if in_batches else events:
            seen.put(item)

    with ThreadPoolExecutor(1) as pool, source:
        source.append("s", NewEvent.json("T"))
        with source.subscribe(stream="s") as events:
            reader = pool.submit(read, events)
            seen.get(timeout=DEADLINE_S)
            if closes_source:
                source.__exit__(None, None, None)
                assert isinstance(reader.exception(DEADLINE_S), AllsourceError)
        if not closes_source:
            assert reader.result(DEADLINE_S) is None


def test_events_that_were_buffered_at_the_close_follow_the_cursor():
    with BlockingRepository("memory://") as source:
        source.append("s", [NewEvent.json("T") for _ in range(3)])
        with source.subscribe(stream="s") as events:
            seen = []
            for event in events:
                seen.append(event.version)
                events.close()
        with source.subscribe(stream="s", after=events.cursor) as rest:
            assert (seen, next(iter(rest)).version) == ([1], 2)


async def test_a_call_that_the_close_ends_says_so(node):
    client = Client(node.address, secret=node.secret, timeout_s=DEADLINE_S)
    await client.open()
    reading = asyncio.create_task(client.list_streams())
    await asyncio.sleep(0)
    await client.close()
    with pytest.raises(Unavailable, match="closed"):
        await reading
