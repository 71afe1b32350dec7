"""`wait_for`: a writer waits until a group has handled its append."""

import asyncio
import sqlite3
import threading
from contextlib import closing

import pytest

from allsource.client import (
    Backoff,
    EventNotHandled,
    HistoryChanged,
    InvalidRequest,
    NewEvent,
    SqliteTable,
    WaitTimeout,
)
from allsource.client.consuming import partition_worker
from allsource.testing.node import MemoryNode
from tests.support.consumers import Running
from tests.support.server_fixtures import node_or_database
from tests.waiting import DEADLINE_S

node = node_or_database(partitions=2, beat_s=0.05)


def wait(client, append, timeout_s=DEADLINE_S):
    return client.group("g").wait_for(append, timeout_s=timeout_s)


def member(client, **options):
    @client.consumer("g", types=["T"], retry=Backoff(1), **options)
    async def handle(event, context):
        if event.json() == "bad":
            raise ValueError("no")

    return handle


async def reason_of(client, append):
    with pytest.raises(EventNotHandled) as raised:
        await wait(client, append)
    return raised.value.details["reason"]


@pytest.mark.parametrize("ordered", [False, True])
async def test_the_effects_are_committed_without_a_periodic_save(client, monkeypatch, ordered):
    monkeypatch.setattr(partition_worker, "MARK_EVERY_S", 3600)
    with closing(sqlite3.connect(":memory:")) as db:
        table = SqliteTable(db)
        db.execute("CREATE TABLE seen (n)")

        @client.consumer("g", table=table, ordered=ordered)
        async def handle(event, context):
            with db:
                db.execute("INSERT INTO seen VALUES (?)", [event.json()])
                table.advance(context)

        async with Running() as running:
            running.start(handle)
            for number in range(1, 6):
                await wait(client, await client.append(f"s{number}", NewEvent.json("T", number)))
                assert db.execute("SELECT count(*) FROM seen").fetchone() == (number,)


async def test_a_parked_or_discarded_event_raises_and_other_streams_do_not(client):
    async with Running() as running:
        running.start(member(client, poison="park"))
        before, bad, other = [
            await client.append(stream, NewEvent.json("T", data))
            for stream, data in (("{t}a", 1), ("{t}a", "bad"), ("{t}b", 2))
        ]
        with pytest.raises(EventNotHandled, match=r"parked version 2 of stream '\{t\}a'"):
            await wait(client, bad)
        await asyncio.gather(wait(client, before), wait(client, other))
        await client.group("g").discard("{t}a")
        assert await reason_of(client, bad) == "discarded"


async def test_a_stopped_group_times_out_unless_its_filter_passes_over_the_append(client):
    async with Running() as running:
        running.start(member(client))
        await wait(client, await client.append("a", NewEvent.json("T", 1)))
    owed = await client.append("a", NewEvent.json("T", 2))
    other = await client.append("a", NewEvent.json("Other", 3))
    await wait(client, other)
    await client.append("a", NewEvent.json("T", 4))
    await wait(client, other)
    with pytest.raises(WaitTimeout):
        await wait(client, owed, 0.05)
    with pytest.raises(InvalidRequest):
        await wait(client, owed.token)


async def test_a_skipped_event_raises_until_a_reset_delivers_it_again(client):
    group = client.group("g")
    first, second, third = [await client.append("a", NewEvent.json("T", number)) for number in range(3)]
    await group.skip(first.partition, first.last_position)
    await group.skip(second.partition, second.last_position)
    async with Running() as running:
        running.start(member(client))
        await wait(client, third)
        assert [await reason_of(client, append) for append in (first, second)] == ["skipped"] * 2
        await group.reset()
        await wait(client, second)


async def test_the_position_of_another_history_is_not_trusted(client):
    async with Running() as running:
        running.start(member(client))
        append = await client.append("a", NewEvent.json("T", 1))
        await wait(client, append)
    with pytest.raises(HistoryChanged):
        await wait(client, append._replace(index=append.index ^ 1 << 43))


def test_a_blocking_client_waits():
    with MemoryNode(partitions=1) as node, node.blocking_client() as client:
        handled = []
        projection = client.consumer("g")(lambda event, context: handled.append(event.json()))
        worker = threading.Thread(target=projection.run)
        worker.start()
        try:
            wait(client, client.append("a", NewEvent.json("T", 1)))
            assert handled == [1]
        finally:
            projection.stop()
            worker.join()
