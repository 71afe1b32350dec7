"""Consumer group handlers that receive typed values."""

import asyncio
import sqlite3
from contextlib import closing
from typing import Any

import pytest

from allsource.client import (
    Backoff,
    Condition,
    Context,
    InvalidRequest,
    Match,
    NewEvent,
    Notice,
    SqliteTable,
)
from allsource.testing.node import MemoryNode
from allsource.typed import Recorded, Typed
from tests.typed.orders import OrderPaid, OrderPlaced, order_types
from tests.waiting import until


async def test_a_handler_takes_values(allsource_node: MemoryNode) -> None:
    types = order_types()
    handled: list[tuple[OrderPaid, int, str]] = []
    async with allsource_node.client(timeout_s=60) as client:

        @client.consumer("billing", types=types.event_types(OrderPaid))
        @types.handler
        async def bill(order: Recorded[OrderPaid], context: Context) -> None:
            handled.append((order.value, order.event.version, context.group))

        await Typed(client, types).append("order-1", [OrderPlaced(5, "EUR"), OrderPaid(5)])
        running = asyncio.create_task(bill.run())
        await until(lambda: bool(handled))
        bill.stop()
        await running
    assert handled == [(OrderPaid(5), 2, "billing")]


def test_a_blocking_handler_takes_values_too(allsource_node: MemoryNode) -> None:
    types = order_types()
    handled: list[OrderPaid] = []
    with allsource_node.blocking_client(timeout_s=60) as client:

        @client.consumer("billing", types=types.event_types(OrderPaid))
        @types.handler
        def bill(order: Recorded[OrderPaid], context: Context) -> None:
            handled.append(order.value)
            bill.stop()

        client.append("order-1", types.to_event(OrderPaid(5)))
        bill.run()
    assert handled == [OrderPaid(5)]


def test_a_blocking_client_rejects_a_handler_that_it_would_never_run(allsource_node: MemoryNode) -> None:
    async def bill(order: Any, context: Context) -> None: ...

    with allsource_node.blocking_client() as client:
        for handler in (bill, order_types().handler(bill)):
            with pytest.raises(InvalidRequest, match="plain function, or use `Client`"):
                client.consumer("billing")(handler)


async def test_a_batch_handler_takes_lists_of_values(allsource_node: MemoryNode) -> None:
    """An unreadable event is parked without the rest of its batch."""
    types = order_types()
    handled: list[OrderPaid] = []
    async with allsource_node.client(timeout_s=60) as client:

        @client.consumer("billing", batch=10, retry=Backoff(1), poison="park")
        @types.handler
        async def bill(orders: list[Recorded[OrderPaid]], context: Context) -> None:
            handled.extend(order.value for order in orders)

        paid = [types.to_event(OrderPaid(amount)) for amount in range(3)]
        await client.append("{t}a", paid[:2])
        await client.append("{t}b", NewEvent.json("OrderPaid", "nonsense"))
        await client.append("{t}c", paid[2])
        running = asyncio.create_task(bill.run())
        await until(lambda: len(handled) == 3)
        bill.stop()
        await running
        (parked,) = await client.group("billing").parked()
    assert handled == [OrderPaid(0), OrderPaid(1), OrderPaid(2)]
    assert (parked.stream, "not a valid OrderPaid" in parked.error) == ("{t}b", True)


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"batch": 10}])
def test_a_handler_takes_notices(allsource_node: MemoryNode, options: dict[str, Any]) -> None:
    types = order_types()
    handled: list[Any] = []
    with allsource_node.blocking_client(timeout_s=60) as client:

        @client.consumer(
            "purging", types=types.event_types(), notices=True, retry=Backoff(attempts=1), **options
        )
        @types.handler
        def purge(given: Any, context: Context) -> None:
            handled.extend(one.value for one in (given if options else [given]))
            purge.stop()

        client.append("order-1", types.to_event(OrderPaid(5)))
        client.delete("order-1")
        purge.run()
    assert handled == [Notice("delete", "order-1", 2, (), forever=False)]


async def test_a_type_that_the_registry_does_not_know_is_rejected(allsource_node, tmp_path) -> None:
    types, names = order_types(), ["OrderPayed", "OrderPlaced"]

    @types.handler
    async def bill(order: Any, context: Context) -> None: ...

    async with allsource_node.client(timeout_s=60) as client:
        early = client.consumer("billing", types=names)(bill)  # the type may still be registered
        with pytest.raises(InvalidRequest, match="'OrderPayed'"):
            await asyncio.wait_for(early.run(), 60)
        with pytest.raises(InvalidRequest, match="'OrderPayed'"):
            client.consumer("billing", types=names)(bill)
        with (
            closing(sqlite3.connect(tmp_path / "bills.db", check_same_thread=False)) as connection,
            pytest.raises(InvalidRequest, match="'OrderPayed'"),
        ):
            client.read_model("billing", table=SqliteTable(connection), types=names)(bill)
        orders = Typed(client, types)
        with pytest.raises(InvalidRequest, match="'OrderPayed'"):
            await orders.update("{t}s", Match(types=names), lambda _: OrderPaid(1))
        with pytest.raises(InvalidRequest, match="'OrderPayed'"):
            await orders.append("{t}s", OrderPaid(1), fail_if=Condition(Match(types=names)))
        assert not await client.list_streams()
        client.consumer("billing", types=["OrderPaid"], not_types=["OfAnotherService"])(bill)
