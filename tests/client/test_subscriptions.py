"""Subscriptions on real nodes deliver every event once and in order, even when nodes fail."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import Any

import pytest

from allsource.client import Client, Event, NewEvent
from allsource.client import feed as following
from allsource.common.subscriptions.subscription import Subscription
from tests.support.nodes import Nodes
from tests.support.server_fixtures import ready_nodes

pytestmark = pytest.mark.long

PATIENCE_S = 60.0


nodes = ready_nodes(3)


@pytest.fixture
async def client(nodes: Nodes) -> AsyncIterator[Client]:
    async with nodes.client() as client:
        yield client


def numbered(first: int, count: int = 1) -> list[NewEvent]:
    return [NewEvent.json(f"T{number % 2}", number) for number in range(first, first + count)]


async def take(subscription: Subscription, count: int) -> list[Event]:
    """Return the given number of events from the subscription."""
    found: list[Event] = []
    async with asyncio.timeout(PATIENCE_S):
        async for event in subscription:
            found.append(event)
            if len(found) == count:
                break
    return found


async def test_stored_and_live_events_form_one_sequence(client: Client) -> None:
    await client.append("s", numbered(0, 5))
    async with client.subscribe(stream="s") as events:
        first = await take(events, 5)
        later = asyncio.create_task(take(events, 3))
        await client.append("s", numbered(5, 2))
        await client.append("other", numbered(0, 2))
        await client.append("s", numbered(7, 1))
        assert [event.json() for event in first + await later] == list(range(8))


async def test_everything_in_order_within_each_partition(client: Client) -> None:
    async with client.subscribe() as events:
        for number in range(40):
            await client.append(f"s{number % 10}", numbered(number))
        found = await take(events, 40)
    assert sorted(event.json() for event in found) == list(range(40))
    of_partition: dict[int, list[int]] = defaultdict(list)
    for event in found:
        of_partition[event.partition].append(event.position)
    assert all(found == list(range(1, len(found) + 1)) for found in of_partition.values())


@pytest.mark.parametrize("wanted", [{}, {"start": "end"}, {"stream": "none"}, {"tag": "none"}])
async def test_a_caught_up_subscriber_is_notified_immediately(
    client: Client, monkeypatch: pytest.MonkeyPatch, wanted: dict[str, Any]
) -> None:
    """The notification waits neither for a new event nor for a long poll to time out."""
    monkeypatch.setattr(following, "WAIT_S", 600.0)
    await client.append("s", numbered(0))
    async with client.subscribe(**wanted) as events, asyncio.timeout(PATIENCE_S):
        async for batch in events.batches():
            if batch.caught_up:
                break


async def test_delivery_continues_while_nodes_are_killed(nodes: Nodes, client: Client) -> None:
    async def write() -> None:
        for number in range(300):
            await client.append(f"s{number % 7}", numbered(number))
            if number in (100, 200):
                await nodes.stop("n3" if number == 100 else "n2")
                await nodes.start("n3" if number == 100 else "n2")

    async with client.subscribe() as events:
        writer = asyncio.create_task(write())
        found = await take(events, 300)
        await writer
    assert sorted(event.json() for event in found) == list(range(300)), "each once"
    for stream in {event.stream for event in found}:
        versions = [event.version for event in found if event.stream == stream]
        assert versions == list(range(1, len(versions) + 1))
