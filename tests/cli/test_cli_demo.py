"""The demo of `launch`: its sample data, and its behaviour against a node."""

import asyncio
from contextlib import asynccontextmanager
from random import Random

import pytest

from allsource import Client, NewEvent
from allsource.cli.launch import demo
from allsource.cli.launch.demo import run_demo
from allsource.storage.model.events import BINARY
from allsource.storage.model.partition import tag_of
from allsource.testing.node import MemoryNode

ORDERS = 6


@pytest.fixture
def node(monkeypatch):
    """A node, and a shop that takes a few orders without delays."""
    steps = demo.order_steps
    monkeypatch.setattr(demo, "ORDERS_MAX", ORDERS)
    monkeypatch.setattr(demo, "orders_per_s", lambda _: 1000)
    monkeypatch.setattr(demo, "ledger_busy_s", lambda _: 0)
    monkeypatch.setattr(demo, "order_steps", lambda *given: [s._replace(delay_s=0) for s in steps(*given)])
    with MemoryNode(partitions=4) as started:
        yield started


@asynccontextmanager
async def running(node):
    said = []
    task = asyncio.create_task(run_demo(node.client(), said.append))
    try:
        yield said
        assert not task.done(), said
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def eventually(condition):
    async with asyncio.timeout(60):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def has_finished(client, orders):
    """Whether this many orders have ended, and each payment is invoiced or parked."""
    types = [event.type async for event in client.scan(prefix=demo.PREFIX)]
    parked = await client.group(demo.GROUP).parked()
    ended = types.count("OrderDelivered") + types.count("OrderCancelled")
    return ended == orders and types.count("OrderPaid") == types.count("InvoiceIssued") + len(parked)


def test_the_sample_data_has_its_prefix_tags_and_binary_events():
    steps = [step for count in range(1, 200) for step in demo.order_steps(1, count, Random(count))]
    assert all(step.stream.startswith("demo-") for step in steps)
    assert {tag_of(step.stream) for step in steps} == {"", "demo-north", "demo-south"}
    assert {step.event.type for step in steps if step.event.encoding == BINARY} == {"LabelPrinted"}
    assert {"OrderCancelled", "OrderDelivered"} <= {step.event.type for step in steps}


def test_launches_share_no_order_number():
    last, first = demo.order_steps(1, demo.ORDERS_MAX, Random(0)), demo.order_steps(2, 1, Random(0))
    assert last[0].stream < first[0].stream


def test_the_rate_is_light_and_varies_and_the_ledger_is_mostly_free():
    rates = [demo.orders_per_s(second) for second in range(10_000)]
    assert 0.5 < min(rates) < max(rates) / 3 < 4
    assert 0.1 < sum(demo.ledger_busy_s(second) > 0 for second in range(1000)) / 1000 < 0.3


@pytest.mark.long
async def test_the_demo_is_bounded_parks_a_payment_and_continues_at_the_next_launch(node, monkeypatch):
    async with node.client() as client:
        group = client.group(demo.GROUP)
        await client.append("hello", NewEvent.json("Greeted"))
        async with running(node) as said:
            await eventually(lambda: has_finished(client, ORDERS))
            assert len(said) == 2
            (parked,) = await group.parked()
            assert "no exchange rate for CHF" in parked.error

            async def has_two_members():
                return len((await group.state()).members) == 2

            async def is_replayed():
                return not await group.parked()

            await eventually(has_two_members)
            monkeypatch.setattr(demo, "RATE_DELAY_S", 0)
            await group.replay()
            await eventually(is_replayed)
        await client.append("cart-1", NewEvent.json("Opened"))
        async with running(node):
            await eventually(lambda: has_finished(client, 2 * ORDERS))
        assert len(await client.list_streams(prefix=demo.ORDERS)) == 2 * ORDERS


@pytest.mark.parametrize("stream", ["cart-1", "demo-order-1", demo.SHOP, "zebra"])
async def test_the_demo_writes_nothing_to_a_cluster_with_other_data(node, stream):
    said = []
    async with node.client() as client:
        await client.append(stream, NewEvent.json("Opened"))
        await run_demo(node.client(), said.append)
        assert [event.stream async for event in client.scan()] == [stream]
    (line,) = said
    assert repr(stream) in line


async def test_a_removed_demo_does_not_return_to_a_cluster_with_other_data(node):
    said = []
    async with node.client() as client:
        await client.append(demo.SHOP, NewEvent.json("DemoStarted"))
        await client.delete(demo.SHOP)
        await client.append("orders-1", NewEvent.json("Opened"))
        await run_demo(node.client(), said.append)
    (line,) = said
    assert "'orders-1'" in line


async def test_a_rejected_credential_ends_the_demo_with_a_message(node):
    said = []
    await run_demo(Client(node.address, secret="not-the-secret"), said.append)
    (line,) = said
    assert line.startswith("demo: stopped")
