"""A member divides a batch where that is needed to make each change of a timer once."""

from contextlib import suppress
from datetime import timedelta

import pytest

from allsource.client import Backoff, InvalidRequest, NewEvent, Timer
from allsource.storage.model.partition import partition_of
from tests.client.consuming.members import caught_up, running
from tests.support.consumers import until_parked
from tests.support.read_model import clear
from tests.support.server_fixtures import node_or_database

PARTITIONS = 2
ORDERS = pytest.mark.parametrize("ordered", [False, True], ids=["by partition", "ordered"])
OTHER_PARTITION = next(
    name
    for name in ("in-a", "in-b", "in-c", "in-d", "in-e")
    if partition_of(name, PARTITIONS) != partition_of("in", PARTITIONS)
)


node = node_or_database(partitions=PARTITIONS)


async def set_timer(client):
    await client.append("out", [], timers=[Timer("t", timedelta(1), NewEvent.json("Due"))])


def member(client, handler, **options):
    return client.consumer("g", prefix="in", batch=10, retry=Backoff(1), **options)(handler)


async def catch_up(client, handler, **options):
    async with running(member(client, handler, **options)):
        await caught_up(client)


async def overlap(client, handler, stream="in", **options):
    """Deliver event 1, set the timer as another writer, and deliver the events 1 and 2 in one batch."""
    await client.append("in", NewEvent.json("Paid", 1))
    await catch_up(client, handler, **options)
    await set_timer(client)
    await client.append(stream, NewEvent.json("Paid", 2))
    if "table" in options:
        await member(client, handler, **options).rebuild(clear)
    else:
        await client.group("g").reset("beginning")
    await catch_up(client, handler, **options)


@pytest.mark.parametrize(("ordered", "stream"), [(False, "in"), (True, "in"), (True, OTHER_PARTITION)])
async def test_a_batch_is_divided_although_its_handler_catches_the_overlap(client, ordered, stream):
    calls = []

    async def handle(events, context):
        calls.append(([event.json() for event in events], context.attempt))
        with suppress(InvalidRequest):
            await client.append("out", [], cancel_timers=["t"])

    await overlap(client, handle, stream, ordered=ordered)
    assert calls == [([1], 1), ([1, 2], 1), ([1], 1), ([2], 1)]
    assert await client.timers("out") == []


@ORDERS
async def test_a_table_does_not_advance_after_a_caught_overlap(client, model, ordered):
    calls = []

    async def handle(events, context):
        calls.append([event.json() for event in events])
        with suppress(InvalidRequest):
            await client.append("out", [], cancel_timers=["t"])
        with model.db:
            model.table.advance(context)

    await overlap(client, handle, ordered=ordered, table=model.table)
    assert calls == [[1], [1, 2], [1], [2]]
    assert await client.timers("out") == []


@ORDERS
async def test_a_caught_overlap_divides_the_batch_if_the_table_has_not_advanced(client, model, ordered):
    calls = []

    async def handle(events, context):
        calls.append([event.json() for event in events])
        with suppress(InvalidRequest):
            await client.append("out", [], cancel_timers=["t"])
        if len(events) == 1:
            with model.db:
                model.table.advance(context)

    await overlap(client, handle, ordered=ordered, table=model.table)
    assert calls == [[1], [1, 2], [1], [2]]
    assert await client.timers("out") == []


@ORDERS
async def test_a_caught_overlap_is_logged_if_the_table_has_advanced(client, model, caplog, ordered):
    """The handler has committed the batch, so another call would repeat its effects."""
    calls = []

    async def handle(events, context):
        calls.append([event.json() for event in events])
        with model.db:
            model.table.advance(context)
        with suppress(InvalidRequest):
            await client.append("out", [], cancel_timers=["t"])

    await overlap(client, handle, ordered=ordered, table=model.table)
    assert calls == [[1], [1, 2]]
    assert [each.levelname for each in caplog.records if "batch_overlaps" in each.getMessage()] == ["ERROR"]


@ORDERS
async def test_a_batch_ends_before_a_held_up_event(client, ordered):
    """If it spanned that event, the replay would take the batch's cancellation for its own."""
    calls, failing = [], {0}

    async def handle(events, context):
        calls.append(numbers := [event.json() for event in events])
        if failing.intersection(numbers):
            raise RuntimeError("not yet")
        if numbers != [0]:
            await client.append("out", [], cancel_timers=["t"])

    await client.append("in{k}held", NewEvent.json("Note", 0))
    await catch_up(client, handle, ordered=ordered, poison="park")
    for number, name in enumerate(["free", "free", "held", "free"], 1):
        await client.append(f"in{{k}}{name}", NewEvent.json("Paid", number))
    await catch_up(client, handle, ordered=ordered, poison="park")

    await set_timer(client)
    failing.clear()
    async with running(member(client, handle, ordered=ordered)):
        await client.group("g").replay()
        await until_parked(client)
    assert await client.timers("out") == []
    assert calls == [[0], [1, 2], [4], [0], [3]]
