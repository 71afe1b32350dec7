"""A reader that has ended frees its events at once. A large process rarely runs a full collection."""

import asyncio
import gc
import sqlite3
from contextlib import aclosing, closing, suppress
from itertools import product

import pytest

from allsource.client import InvalidRequest, NewEvent, SqliteTable
from allsource.client.feed import ClientFeed
from allsource.storage.concurrency.tasks import for_each
from tests.support.cursors import cursor_after
from tests.support.live_events import live_events
from tests.waiting import DEADLINE_S, until

TYPE = "Freed"
EVENTS = 40

either_order = pytest.mark.parametrize("ordered", [False, True])


@pytest.fixture
async def client(new_store):
    with new_store(partitions=2) as store:
        async with store.client(timeout_s=DEADLINE_S) as client:
            for number in range(EVENTS // 2):
                events = [NewEvent.json(TYPE), NewEvent.json(TYPE)]
                await client.append(f"s-{number % 5}", events, labels=["label"] * (number % 2))
            gc.collect()
            gc.disable()
            try:
                yield client
            finally:
                gc.enable()


async def until_freed(left=0):
    """The callbacks of cancelled tasks take some iterations of the loop."""
    await until(lambda: live_events(TYPE) <= left, "for the events to be freed", pause_s=0.2)


async def take_one(events):
    async with aclosing(aiter(events)) as iterator:
        await anext(iterator)
        assert live_events(TYPE) > 1


@either_order
async def test_a_closed_subscription_holds_no_events_and_continues_at_its_cursor(client, ordered):
    async with client.subscribe(prefix="s-", ordered=ordered) as subscription:
        await take_one(subscription)
    await until_freed()
    async with client.subscribe(prefix="s-", after=cursor_after(subscription)) as rest:
        count = 0
        async for batch in rest.batches():
            count += len(batch.events)
            if batch.caught_up:
                break
    assert count == EVENTS - 1


@either_order
async def test_a_subscription_that_has_failed_is_freed(client, monkeypatch, ordered):
    follow = ClientFeed.follow

    async def without_polls(*given, waits, **named):
        if waits:
            raise InvalidRequest("no long polls")
        return await follow(*given, waits=waits, **named)

    async def read():
        with suppress(InvalidRequest):
            async with client.subscribe(prefix="s-", ordered=ordered) as subscription:
                async for _ in subscription:
                    pass

    monkeypatch.setattr(ClientFeed, "follow", without_polls)
    await read()
    await until_freed()


async def test_an_abandoned_ordered_scan_is_freed(client):
    await take_one(client.scan(ordered=True))
    await until_freed()


async def test_a_search_that_has_failed_is_freed(client):
    async def search():
        found = [event async for event in client.find(labels=["label"])]

        async def fail(_):
            raise InvalidRequest(f"after {len(found)} events")

        with suppress(InvalidRequest):
            await for_each([0], fail)

    await search()
    await until_freed()


@pytest.mark.parametrize(
    ("kind", "ending"),
    [*product(["plain", "ordered", "concurrent"], ["stop", "cancel"]), ("read_model", "stop")],
)
async def test_a_member_that_has_ended_frees_what_it_has_prefetched(client, kind, ending):
    began, may_end = asyncio.Event(), asyncio.Event()

    async def handle(*_):
        began.set()
        await may_end.wait()

    with closing(sqlite3.connect(":memory:")) as connection:
        if kind == "read_model":
            member = client.read_model("g", prefix="s-", table=SqliteTable(connection))(handle)
        else:
            options = {"ordered": kind == "ordered", "concurrency": 2 if kind == "concurrent" else 1}
            member = client.consumer("g", prefix="s-", **options)(handle)
        run = asyncio.create_task(member.run())
        await began.wait()
        assert live_events(TYPE) > 4
        if ending == "stop":
            member.stop()
            may_end.set()
        else:
            run.cancel()
        await asyncio.wait([run])
    in_tracebacks = 0 if ending == "stop" else 4  # the events of the cancelled calls
    await until_freed(in_tracebacks)
