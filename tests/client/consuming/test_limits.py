"""A member's limits on handler calls and on prefetched bytes hold across all its partitions."""

import asyncio

import pytest

from allsource.client import NewEvent
from tests.client.consuming.members import caught_up, running
from tests.support.live_events import live_events
from tests.support.server_fixtures import node_or_database
from tests.waiting import until

pytestmark = pytest.mark.long

PARTITIONS = 8


node = node_or_database(partitions=PARTITIONS)


@pytest.mark.parametrize(("total", "expected"), [(None, 2 * PARTITIONS), (3, 3)])
async def test_concurrency_counts_per_partition_and_in_total(client, total, expected):
    for number in range(100):
        await client.append(f"s{number}", NewEvent.json("T"))
    calls, peak, release = 0, 0, asyncio.Event()

    @client.consumer("g", concurrency=2, total_concurrency=total)
    async def handle(event, context):
        nonlocal calls, peak
        calls += 1
        peak = max(peak, calls)
        await release.wait()
        await asyncio.sleep(0.005)
        calls -= 1

    async with running(handle):
        await until(lambda: calls >= expected)
        release.set()
        await caught_up(client)
    assert peak == expected


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_large_events_are_prefetched_within_one_budget(client, concurrency):
    size, budget, count = 20_000, 2_000_000, 400
    for number in range(count):
        await client.append(f"s{number}", NewEvent.json("Large", "x" * size))
    handled, peak = set(), 0

    @client.consumer("g", concurrency=concurrency, prefetch_bytes=budget)
    async def handle(event, context):
        nonlocal peak
        handled.add(event.stream)
        if len(handled) % 50 == 0:
            peak = max(peak, live_events("Large") * size)
        await asyncio.sleep(0.005)

    async with running(handle):
        await caught_up(client)
    assert len(handled) == count
    assert 0 < peak <= budget * 1.25
