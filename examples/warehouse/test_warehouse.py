"""The process on the node of the pytest plugin, with its steps in awkward orders."""

from datetime import timedelta

import pytest
from aggregates import Stock
from process import Warehouse, fulfilment

from allsource.testing.node import MemoryNode
from allsource.typed import KeyReused

APPLES, PEARS, HOUR = "stock-apples", "stock-pears", timedelta(hours=1)


@pytest.fixture
def allsource_node():
    with MemoryNode(partitions=4) as node:
        yield node


@pytest.fixture
async def warehouse(allsource_node):
    async with allsource_node.client(causation=True, timeout_s=60) as client:
        warehouse = Warehouse(client)
        for item in (APPLES, PEARS):
            await warehouse.receive(item, 10, "delivery-1")
        yield warehouse


@pytest.fixture
def outcome(allsource_node, warehouse):
    """Runs the worker. Returns the status of order-1, and the available apples and pears."""

    async def outcome():
        async with allsource_node.working(fulfilment(warehouse)) as worker:
            await worker.settle()
        assert [timer async for timer in warehouse.client.scan_timers(prefix="order-")] == []
        left = [(await warehouse.stocks.load(item)).state.available for item in (APPLES, PEARS)]
        return (await warehouse.orders.load("order-1")).state.status, *left

    return outcome


async def test_an_order_reserves_all_its_items_once(warehouse, outcome):
    for _ in range(2):
        await warehouse.place("order-1", {APPLES: 3, PEARS: 10})
    with pytest.raises(KeyReused):
        await warehouse.place("order-1", {APPLES: 4})
    assert await outcome() == ("confirmed", 7, 0)


async def test_a_short_item_releases_the_others(warehouse, outcome):
    await warehouse.place("order-1", {APPLES: 3, PEARS: 11})
    assert await outcome() == ("rejected", 10, 10)


async def test_reservations_after_the_deadline_are_released(warehouse, outcome, allsource_node):
    await warehouse.place("order-1", {APPLES: 3, PEARS: 3})
    allsource_node.advance(HOUR)
    assert await outcome() == ("expired", 10, 10)


async def test_the_deadline_passes_during_the_confirmation(warehouse, outcome, allsource_node):
    def confirm_slowly(order):
        allsource_node.advance(HOUR)
        return order.note_reserved(APPLES)

    await warehouse.place("order-1", {APPLES: 3})
    await warehouse.reserve(APPLES, "order-1", 3)
    assert await warehouse.orders.update("order-1", confirm_slowly, key=f"result {APPLES}") is None
    assert await outcome() == ("expired", 10, 10)


async def test_a_release_overtakes_its_reservation(warehouse):
    await warehouse.release(APPLES, "order-1")
    await warehouse.reserve(APPLES, "order-1", 3)
    assert (await warehouse.stocks.load(APPLES)).state == Stock(10)


async def test_handling_all_events_again_changes_nothing(warehouse, outcome):
    await warehouse.place("order-1", {APPLES: 3, PEARS: 3})
    await warehouse.place("order-2", {APPLES: 3, PEARS: 11})
    assert await outcome() == ("confirmed", 7, 7)
    await warehouse.receive(PEARS, 10, "delivery-2")
    await warehouse.client.group("fulfilment").reset("beginning")
    assert await outcome() == ("confirmed", 7, 17)


@pytest.mark.parametrize("lines", [{}, {APPLES: 0}])
async def test_an_order_needs_a_quantity(warehouse, lines):
    with pytest.raises(ValueError, match="positive quantity"):
        await warehouse.place("order-1", lines)
