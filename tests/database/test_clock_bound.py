"""The server's clock bounds every writer's, and retention does not wait for a client to grow old."""

import asyncio
from datetime import timedelta
from time import time_ns

from allsource import Client, NewEvent, PostgresEventStreamRepository, RetentionPolicy, Timer
from allsource.storage.postgres import engine
from tests.support.store_repository import StoreRepository
from tests.waiting import DEADLINE_S


def tomorrow_ns():
    return time_ns() + 86_400 * 10**9


async def test_a_fast_clock_postdates_nothing_and_expires_nothing(postgres_url, monkeypatch, caplog):
    async with StoreRepository(postgres_url) as store:
        await store.append("log-1", NewEvent.json("Line"))
        await store.set_retention([RetentionPolicy("log-", max_age="1h")])
        monkeypatch.setattr(engine, "time_ns", tomorrow_ns)
        assert (await store.scavenge()).expired_events == 0
        for timers in ([], [Timer("t", timedelta(hours=1), NewEvent.json("Due"))]):
            appended = await store.append("order-1", NewEvent.json("Placed"), timers=timers)
            assert appended.timestamp_us <= time_ns() // 1000
        assert (await store.timers("order-1"))[0].due.timestamp() <= time_ns() / 1e9 + 3600
    assert caplog.text.count("Check the clocks") == 1


async def test_a_stored_time_in_the_future_stays_in_its_partition(postgres_url):
    unbounded = PostgresEventStreamRepository(postgres_url, clock_us=lambda: tomorrow_ns() // 1000)
    async with unbounded, Client(postgres_url, timeout_s=60) as client:
        postdated = await unbounded.append("a", NewEvent.json("T"))
        await client.read_stream("a")
        appended = await client.append("b", NewEvent.json("T"))
    assert appended.timestamp_us <= time_ns() // 1000 < postdated.timestamp_us


async def test_a_new_client_applies_retention_before_the_first_interval(postgres_url, monkeypatch):
    monkeypatch.setattr("allsource.storage.upkeep.scheduler.INTERVAL_S", DEADLINE_S + 1)
    async with StoreRepository(postgres_url, maintains=False) as store:
        await store.append("log-1", [NewEvent.json("Line") for _ in range(50)])
        await store.set_retention([RetentionPolicy("log-", max_count=1)])
    async with Client(postgres_url, timeout_s=60) as client, asyncio.timeout(DEADLINE_S):
        while (await client.stream_info("log-1")).first_version != 50:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
