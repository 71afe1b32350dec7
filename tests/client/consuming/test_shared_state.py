"""What a member logs: the event that failed, an outage, and a handler that never calls `advance`."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from allsource.client import Backoff, NewEvent, SqliteTable, Unavailable
from allsource.client.consuming import consumer, shared_state
from allsource.testing.node import MemoryNode
from tests.support.consumers import Running, until_parked
from tests.waiting import DEADLINE_S, until


@pytest.fixture
def node(monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    with MemoryNode(partitions=1) as node:
        yield node


@pytest.fixture
async def client(node):
    async with node.client(timeout_s=60) as client:
        yield client


def lines(caplog, text):
    return [message for message in caplog.messages if text in message]


async def test_a_warning_names_the_event_that_failed_and_no_other_of_its_batch(client, caplog):
    for stream in "abc":
        await client.append(stream, NewEvent.json("T", stream))

    @client.consumer("g", batch=10, retry=Backoff(1), poison="park")
    async def handle(events, context):
        if "b" in [event.stream for event in events]:
            raise ValueError("no")

    async with Running() as running:
        running.start(handle)
        await until_parked(client, 1)
        await until(lambda: lines(caplog, "parked"))
    whole, single = lines(caplog, "failed")
    assert "a batch of 3 events" in whole
    assert "position" not in whole
    for line in (single, *lines(caplog, "parked")):
        assert "version 1 of stream 'b' (position 2 of partition 0)" in line


async def test_an_outage_and_its_end_are_logged(node, client, caplog, monkeypatch):
    monkeypatch.setattr(shared_state, "TICK_S", 0.05)

    @client.consumer("g")
    async def handle(event, context): ...

    async with Running() as running:
        running.start(handle)
        await until(lambda: handle.partitions)
        with node.away():
            await until(lambda: lines(caplog, "keeps trying"))
        await until(lambda: lines(caplog, "available again"))


def test_a_long_outage_of_a_partition_is_logged_rarely_and_a_short_one_never(caplog):
    log = shared_state.OutageLog("g")
    for ticks in (shared_state.LATE_TICKS - 1, shared_state.LATE_TICKS + shared_state.REMINDER_TICKS):
        for troubles in [{3: Unavailable("no leader")}] * ticks + [{}]:
            log.heartbeat(None)
            log.tick(troubles)
    assert [len(lines(caplog, text)) for text in ("", "partitions [3]", "available again")] == [3, 2, 1]


@pytest.mark.parametrize(("advances_at", "warnings"), [(None, 1), (1, 0)])
async def test_only_a_handler_that_never_advances_is_reported(
    client, caplog, monkeypatch, advances_at, warnings
):
    monkeypatch.setattr(shared_state, "TICK_S", 3600)
    append, handled = await client.append("a", [NewEvent.json("T", number) for number in range(3)]), []
    with closing(sqlite3.connect(":memory:")) as db:
        table = SqliteTable(db)

        async def handle(event, context):
            if event.json() == advances_at:
                with db:
                    table.advance(context)
            handled.append(event.json())

        for run in (1, 2):  # the second run gets the events after the last `advance` again
            member = client.consumer("g", table=table)(handle)
            running = asyncio.create_task(member.run())
            await until(lambda: handled.count(2) == run)  # noqa: B023 (awaited here)
            await client.group("g").wait_for(append, timeout_s=DEADLINE_S)
            member.stop()
            await running
            assert len(lines(caplog, "`advance`, first at version 1 of stream 'a'")) == warnings * run
