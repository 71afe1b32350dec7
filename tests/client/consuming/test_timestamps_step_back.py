"""A handler's cancellation of a timer is made once, whatever the timestamps of its events are."""

import asyncio
from datetime import timedelta
from uuid import uuid4, uuid5

import pytest

from allsource import EventIdConflict, NewEvent, Timer, TimerFired
from allsource.storage.model.partition import partition_of
from allsource.storage.model.times import as_datetime
from tests.client.consuming.members import caught_up, running
from tests.storage.timer_contract import timer
from tests.support.server_fixtures import memory_node
from tests.waiting import DEADLINE_S

FAST, SLOW, ORDER = (
    next(f"in-{n}" for n in range(99) if partition_of(f"in-{n}", 3) == p) for p in range(3)
)


node = memory_node(partitions=3)


async def pending(client):
    return [each.name async for each in client.scan_timers()]


@pytest.mark.parametrize("batch", [0, 5])
async def test_an_ordered_group_cancels_for_an_event_whose_timestamp_steps_back(client, batch):
    handled = asyncio.Queue()

    @client.consumer("g", types=["Close"], ordered=True, batch=batch)
    async def close(events, context):
        await client.append(ORDER, [], cancel_timers=["t"])
        handled.put_nowait(None)

    async with running(close):
        await caught_up(client)
        moment = None
        for stream in (FAST, SLOW):
            await client.append(ORDER, [], timers=[timer("t", data=stream)])
            done = await client.append_many([(stream, NewEvent.json("Close", {}), "any")], timestamp=moment)
            moment = as_datetime(done.timestamp_us - 1)
            await asyncio.wait_for(handled.get(), DEADLINE_S)
            assert not await pending(client)


@pytest.mark.parametrize("batch", [0, 5])
async def test_a_reset_keeps_a_timer_that_an_event_with_an_earlier_timestamp_has_set(client, batch):
    handled = asyncio.Queue()

    @client.consumer("g", types=["Open", "Close"], ordered=True, batch=batch)
    async def handle(events, context):
        for event in events if batch else [events]:
            await change(event)

    async def change(event):
        due = Timer("t", timedelta(days=1), NewEvent.json("Due", {}, id=uuid5(event.uuid, "due")))
        await client.append(
            ORDER, [], **{"Open": {"timers": [due]}, "Close": {"cancel_timers": ["t"]}}[event.type]
        )
        handled.put_nowait(event.type)

    async def next_type():
        return await asyncio.wait_for(handled.get(), DEADLINE_S)

    async with running(handle):
        await caught_up(client)
        closed = await client.append(FAST, NewEvent.json("Close", {}))
        await next_type()
        earlier = as_datetime(closed.timestamp_us - 1)
        await client.append_many([(SLOW, NewEvent.json("Open", {}), "any")], timestamp=earlier)
        await next_type()
        await client.group("g").reset("beginning")
        assert await next_type() == "Open"
        while await next_type() != "Close":  # a batch is divided, and its first event handled again
            pass
    assert await pending(client) == ["t"]


async def test_a_batch_with_a_late_event_does_not_cancel_again_after_a_reset(client):
    handled = asyncio.Queue()

    @client.consumer("g", types=["Close"], ordered=True, batch=5)
    async def close(events, context):
        for event in events:
            await client.append(ORDER, [], cancel_timers=["t"])
            handled.put_nowait(event.stream)

    async def next_stream():
        return await asyncio.wait_for(handled.get(), DEADLINE_S)

    async with running(close):
        await caught_up(client)
        closed = await client.append(FAST, NewEvent.json("Close", {}))
        await next_stream()
        earlier = as_datetime(closed.timestamp_us - 1)
        await client.append_many([(SLOW, NewEvent.json("Close", {}), "any")], timestamp=earlier)
        await next_stream()
        await client.append(ORDER, [], timers=[timer("t")])
        await client.group("g").reset("beginning")
        assert [await next_stream(), await next_stream()] == [SLOW, FAST]
    assert await pending(client) == ["t"]


async def test_two_outcomes_with_one_id_exclude_each_other_after_the_timer_is_set_again(node, client):
    async def pay(payment):
        outcome = uuid5(payment, "outcome")
        try:
            await client.append(ORDER, NewEvent.json("Paid", {}, id=outcome), cancel_timers=["t"])
        except TimerFired:
            await client.append(ORDER, NewEvent.json("Refunded", {}, id=outcome))

    await client.append(ORDER, [], timers=[timer("t", timedelta(days=1))])
    node.advance(timedelta(days=1))
    await pay(payment := uuid4())
    await client.append(ORDER, [], timers=[timer("t")])
    with pytest.raises(EventIdConflict):
        await pay(payment)
    assert [event.type async for event in client.stream(ORDER)] == ["Due", "Refunded"]
    assert await pending(client) == ["t"]
