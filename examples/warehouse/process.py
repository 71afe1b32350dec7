"""The commands of the warehouse, and the consumer that takes each order from one step to the next."""

import json
import os
from datetime import timedelta
from typing import Any

from aggregates import Order, Stock
from events import (
    OrderExpired,
    OrderPlaced,
    OrderRejected,
    StockReceived,
    StockRefused,
    StockReserved,
    types,
)

from allsource import Backoff, Client, Consumer, Context, Event
from allsource.typed import Aggregate, Typed

RETRY = Backoff(attempts=20, first_s=1, most_s=60)  # about 14 minutes in all


class Warehouse:
    def __init__(self, client: Client) -> None:
        self.client = client
        self.orders = Aggregate(Typed(client, types), Order, Order.after)
        self.stocks = Aggregate(Typed(client, types), Stock, Stock.after)

    async def receive(self, item: str, quantity: int, delivery: str) -> None:
        await self.stocks.update(item, lambda _: StockReceived(quantity), key=f"receive {delivery}")

    async def place(
        self, order: str, lines: dict[str, int], within: timedelta = timedelta(minutes=30)
    ) -> None:
        request = json.dumps(lines, sort_keys=True)
        await self.orders.update(
            order, lambda new: new.place(lines, within), key="place", fingerprint=request
        )

    async def reserve(self, item: str, order: str, quantity: int) -> None:
        await self.stocks.update(item, lambda stock: stock.reserve(order, quantity), key=f"reserve {order}")

    async def release(self, item: str, order: str) -> None:
        # Use up the key of the reservation, in case that is still on its way.
        await self.stocks.update(item, lambda _: StockRefused(order), key=f"reserve {order}")
        await self.stocks.update(item, lambda stock: stock.release(order), key=f"release {order}")


def fulfilment(warehouse: Warehouse) -> Consumer[Any]:
    wanted = types.event_types(OrderPlaced, StockReserved, StockRefused, OrderRejected, OrderExpired)

    @warehouse.client.consumer("fulfilment", types=wanted, concurrency=8, retry=RETRY, poison="park")
    async def step(event: Event, context: Context) -> None:
        stream, orders = event.stream, warehouse.orders
        match types.to_value(event):
            case OrderPlaced(lines):
                for item, quantity in lines.items():
                    await warehouse.reserve(item, stream, quantity)
            case StockReserved(order):
                await orders.update(
                    order, lambda state: state.note_reserved(stream), key=f"result {stream}"
                )
            case StockRefused(order):
                await orders.update(order, lambda state: state.note_refused(stream), key=f"result {stream}")
            case OrderRejected() | OrderExpired():
                for item in (await orders.load(stream)).state.lines:
                    await warehouse.release(item, stream)

    return step


def worker() -> Consumer[Any]:
    nodes = os.environ["ALLSOURCE_NODES"].split(",")
    return fulfilment(Warehouse(Client(nodes, secret=os.environ["ALLSOURCE_SECRET"], causation=True)))
