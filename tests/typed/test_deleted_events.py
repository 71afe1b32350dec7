"""Typed reads and snapshots of streams that are truncated, deleted or erased."""

import asyncio

import pytest

from allsource.client import (
    EventsDeleted,
    InvalidRequest,
    Notice,
    StreamDeleted,
    WrongExpectedVersion,
)
from allsource.typed import ErasedEvent, Loaded, Snapshots, Typed, bases
from tests.support.snapshots import Sum, counting
from tests.typed.orders import OrderPaid, order_types
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("no_stream_is_short")]

PAID = [OrderPaid(amount) for amount in (1, 2, 4, 8)]


@pytest.fixture
async def orders(base):
    orders = Typed(base, order_types())
    await orders.append("s", PAID)
    return orders


@pytest.fixture
def tolerant(base):
    """Reads an erased event as a payment of nothing."""
    types = order_types()
    types.erased(lambda event: OrderPaid(0))
    return Typed(base, types)


async def test_a_truncated_stream_is_folded_only_on_request(orders):
    sums = Snapshots(orders, Sum, Sum.after, schema_version=1, every=0)
    await sums.take("s")
    await orders.base.truncate("s", 3)
    with pytest.raises(EventsDeleted) as raised:
        await sums.load("s")
    assert raised.value.details["count"] == 2
    rest = Snapshots(orders, Sum, Sum.after, schema_version=1, every=0, on_deleted="skip")
    assert await rest.take("s") == Loaded(Sum(12), 4)
    with counting(orders) as seen:
        assert await rest.load("s") == Loaded(Sum(12), 4)
    assert seen == []
    await orders.base.truncate("s", 5)
    assert await rest.load("s") == Loaded(Sum(0), 4)


async def test_a_reopened_stream_starts_from_the_initial_state(orders):
    sums = Snapshots(orders, Sum, Sum.after, schema_version=1, every=0)
    await sums.take("s")
    await orders.base.delete("s")
    assert await sums.load("s") == Loaded(Sum(0), 0)
    await orders.append("s", OrderPaid(16), 0)
    assert await sums.take("s") == await sums.load("s") == Loaded(Sum(16), 5)
    await orders.base.delete("s", forever=True)
    with pytest.raises(StreamDeleted):
        await sums.load("s")


async def test_an_erased_event_has_no_value_unless_one_is_registered(orders, tolerant):
    await orders.base.erase("s", [2])
    with pytest.raises(ErasedEvent) as raised:
        await orders.read_stream("s")
    assert raised.value.event.version == 2
    assert [one.value.amount for one in await tolerant.read_stream("s")] == [1, 0, 4, 8]
    types = order_types()
    types.erased(print)
    with pytest.raises(InvalidRequest):
        types.erased(print)


async def test_a_snapshot_is_ignored_after_each_erasure(orders, tolerant):
    sums = Snapshots(tolerant, Sum, Sum.after, schema_version=1, every=0)
    await sums.take("s")
    await orders.base.erase("s", [2])
    with pytest.raises(ErasedEvent):
        await Snapshots(orders, Sum, Sum.after, schema_version=1, every=0).load("s")
    assert await sums.take("s") == Loaded(Sum(13), 4)
    with counting(tolerant) as seen:
        assert await sums.load("s") == Loaded(Sum(13), 4)
    assert seen == []
    await orders.base.erase("s", [1])
    assert await sums.load("s") == Loaded(Sum(12), 4)


@pytest.mark.parametrize("operation", ["delete", "erase"])
async def test_one_call_removes_a_stream_and_its_snapshots(orders, operation):
    old, new = (Snapshots(orders, Sum, Sum.after, schema_version=version) for version in (1, 2))
    for sums in (old, new):
        await sums.take("s")
    with pytest.raises(WrongExpectedVersion):
        await getattr(new, operation)("s", expected_version=3)
    await orders.base.stream_info(new.stream_of("s"))
    for _ in range(2):
        await getattr(new, operation)("s")
    async with asyncio.timeout(DEADLINE_S):
        while [event async for event in orders.base.scan() if event.data]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_snapshots_are_taken_again_after_they_were_removed(orders):
    sums = Snapshots(orders, Sum, Sum.after, schema_version=1, every=0)
    await sums.take("s")
    await orders.base.truncate(sums.stream_of("s"), 2)
    assert await sums.take("s") == Loaded(Sum(15), 4)
    await orders.base.delete(sums.stream_of("s"))
    assert await sums.take("s") == Loaded(Sum(15), 4)
    assert (await orders.base.stream_info(sums.stream_of("s"))).current_version == 3


@pytest.mark.parametrize("before", [4, 5])
async def test_a_read_that_a_truncation_overtakes_leaves_no_hole(orders, monkeypatch, before):
    monkeypatch.setattr(bases, "PAGE", 1)
    iteration = orders.stream("s")
    await anext(iteration)
    await orders.base.truncate("s", before)
    with pytest.raises(EventsDeleted):
        await anext(iteration)


@pytest.mark.parametrize("before", [2, 4, 5])
async def test_a_backward_read_that_a_truncation_overtakes_fails(orders, monkeypatch, before):
    monkeypatch.setattr(bases, "PAGE", 1)
    iteration = orders.stream("s", backward=True)
    await anext(iteration)
    await orders.base.truncate("s", before)
    with pytest.raises(EventsDeleted):
        _ = [recorded async for recorded in iteration]
    assert len(await orders.read_stream("s", backward=True)) == 5 - before


async def test_a_load_that_a_truncation_overtakes_starts_again(orders, monkeypatch):
    read = orders.base.read_stream

    async def truncate_first(stream, **options):
        if options.get("backward") is False:  # the replay, and not the read for a short stream
            await orders.base.truncate("s", 3)
        return await read(stream, **options)

    monkeypatch.setattr(orders.base, "read_stream", truncate_first)
    with pytest.raises(EventsDeleted, match="on_deleted"):
        await Snapshots(orders, Sum, Sum.after, schema_version=1, every=0).load("s")


async def test_a_subscription_reports_deleted_events(orders):
    await orders.base.truncate("s", 4)
    async with orders.subscribe(stream="s") as subscription:
        batch = await anext(subscription.batches())
        values, _, _ = batch
        assert ([one.value for one in values], batch.deleted, subscription.deleted) == (PAID[3:], 3, 3)
    async with orders.subscribe(stream="s", on_deleted="raise") as subscription:
        with pytest.raises(EventsDeleted):
            await anext(aiter(subscription))


async def test_a_subscription_yields_notices_as_values(orders, tolerant):
    await orders.base.truncate("s", 3)
    await orders.base.erase("s", [3])
    values = []
    async with tolerant.subscribe(OrderPaid, prefix="s", notices=True) as subscription:
        async for batch in subscription.batches():
            values += [recorded.value for recorded in batch.events]
            if batch.caught_up:
                break
    assert values == [
        OrderPaid(0),
        OrderPaid(8),
        Notice("truncate", "s", 3, (), forever=False),
        Notice("erase", "s", 3, (range(3, 4),), forever=False),
    ]
