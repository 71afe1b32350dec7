"""A whole service in one process: `shop.py ADDRESS SQLITE_FILE ORDERS`.

It places each order with a key and a timer, and counts the events in a read model. It prints the number of
each order, and ends when all events are counted. Every start begins with the first order.
"""

import asyncio
import sqlite3
import sys
from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta

from allsource import Client, SqliteTable, Timer
from allsource.typed import Aggregate, Decision, EventTypes, Typed
from allsource.worker import running

types = EventTypes()


@types.register("Placed")
@dataclass(frozen=True)
class Placed:
    order: int


@types.register("Reminded")
@dataclass(frozen=True)
class Reminded:
    order: int


def place(order):
    return lambda _: Decision(
        [Placed(order)], timers=[Timer(f"{order}", timedelta(0, 0.05), Reminded(order))]
    )


async def main(address, database, total):
    client = Client(address, timeout_s=60)
    customers = Aggregate(Typed(client, types), int, lambda count, _: count + 1)
    database.execute("CREATE TABLE IF NOT EXISTS seen (type, number)")

    @client.read_model("seen", table=SqliteTable(database))
    async def count(event, connection):
        connection.execute("INSERT INTO seen VALUES (?, ?)", (event.type, event.json()["order"]))

    async with running(count):
        for order in range(total):
            await customers.update(f"customer-{order % 7}", place(order), key=order)
            print(order, flush=True)
        while [timer async for timer in client.scan_timers()] or (await client.group("seen").state()).lag:  # noqa: ASYNC110
            await asyncio.sleep(0.02)


if __name__ == "__main__":
    with closing(sqlite3.connect(sys.argv[2])) as connection:
        asyncio.run(main(sys.argv[1], connection, int(sys.argv[3])))
