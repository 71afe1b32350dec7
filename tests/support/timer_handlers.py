"""A handler that sets a stream's timer `t` for an event `Open`, and cancels it for `Close`. For `Pay`,
it cancels the timer in an append with an event."""

from contextlib import nullcontext, suppress
from uuid import uuid5

from allsource import InvalidRequest, NewEvent, Timer
from allsource.common.appending.causes import HandlerCall
from allsource.common.appending.outputs import batch_handler
from tests.storage.timer_contract import NEVER


def command(type_, order):
    return NewEvent.json(type_, order)


async def deliver(client, events, group, *, is_ordered, is_batch):
    positions = [0] * len((await client.cluster())["partitions"])
    call = HandlerCall(group, positions if is_ordered else events[0].partition, events)
    with call, batch_handler() if is_batch else nullcontext(), suppress(InvalidRequest):
        for each in events:
            if each.type == "Close":
                await client.append(each.json(), [], cancel_timers=["t"])
            elif each.type == "Pay":
                paid = NewEvent.json("Paid", {}, id=uuid5(each.uuid, "paid"))
                await client.append(each.json(), paid, cancel_timers=["t"])
            elif each.type == "Open":
                due = NewEvent.json("Due", "own", id=uuid5(each.uuid, "due"))
                await client.append(each.json(), [], timers=[Timer("t", NEVER, due)])
        return
    assert call.must_divide
    for each in events:
        await deliver(client, [each], group, is_ordered=is_ordered, is_batch=is_batch)


async def handle_all(client, group="g", *, is_ordered=False, is_batch=False):
    """Deliver every event of the streams `in...`, as a group that starts at the beginning gets them."""
    partitions = range(len((await client.cluster())["partitions"]))
    lanes = [(await client.read_partition(each, prefix="in")).events for each in partitions]
    if is_ordered:
        lanes = [sorted((each for lane in lanes for each in lane), key=lambda each: each.timestamp_us)]
    for lane in filter(None, lanes):
        for events in [lane] if is_batch else [[each] for each in lane]:
            await deliver(client, events, group, is_ordered=is_ordered, is_batch=is_batch)
