"""A worker in two versions, which both use only what the previous release offers.

    python invoicing.py ADDRESS SECRET GROUP VERSION

Version 2 renames a field of `InvoiceIssued`, writes the old schema with its keys in another order, and
records causes. The worker prints a line of JSON for each order that it has handled. After SIGUSR1 it hangs
in its next order, with all outputs stored, so that a kill causes a redelivery.
"""

import asyncio
import json
import os
import signal
import sys
from dataclasses import dataclass
from datetime import timedelta
from uuid import uuid5

from allsource import Backoff, Client, Timer
from allsource.typed import Aggregate, EventTypes, Typed

SNAPSHOT_EVERY = 10


@dataclass(frozen=True)
class OrderPlaced:
    amount: int
    items: frozenset[str]
    ledger: str


@dataclass(frozen=True)
class FirstInvoice:
    amount: int
    items: frozenset[str]


@dataclass(frozen=True)
class SecondInvoice:
    cents: int
    items: frozenset[str]


@dataclass(frozen=True)
class Due:
    items: frozenset[str]


@dataclass(frozen=True)
class Booked:
    order: str
    amount: int
    balance: int


@dataclass(frozen=True)
class Ledger:
    balance: int = 0

    def after(self, event):
        return Ledger(self.balance + event.amount)


def types_of(version):
    types = EventTypes()
    for cls in (OrderPlaced, Due, Booked):
        types.register(cls.__name__)(cls)
    if version == 1:
        types.register("InvoiceIssued")(FirstInvoice)
    else:
        types.register("InvoiceIssued", version=2, write_version=1)(SecondInvoice)
        types.upcast("InvoiceIssued", 1)(lambda data: {"cents": data["amount"], "items": data["items"]})
        types.downcast("InvoiceIssued", 2)(lambda data: {"items": data["items"], "amount": data["cents"]})
    return types


async def main(address, secret, group, version):
    types, invoice_class = types_of(version), FirstInvoice if version == 1 else SecondInvoice
    client = Client(address, secret=secret, timeout_s=180, causation=version == 2)
    events = Typed(client, types, metadata=lambda: {"version": version, "process": os.getpid()})
    ledgers = Aggregate(events, Ledger, Ledger.after, schema_version=1, every=SNAPSHOT_EVERY)
    should_hang = asyncio.Event()

    @client.consumer(group, types=["OrderPlaced"], concurrency=2, retry=Backoff(attempts=2), poison="park")
    async def bill(event, context):
        order = types.to_value(event)

        def timer(name, delay):
            return Timer(name, delay, types.to_event(Due(order.items), id=uuid5(event.uuid, name)))

        invoiced = await events.append(
            f"invoice-{event.stream}",
            types.to_event(invoice_class(order.amount, order.items), id=uuid5(event.uuid, "invoice")),
            timers=[timer("payment", timedelta(0)), timer("reminder", timedelta(days=1))],
        )
        booked = await ledgers.update(
            order.ledger,
            lambda ledger: Booked(event.stream, order.amount, ledger.balance + order.amount),
            key=str(event.uuid),
            attempts=1000,
        )
        line = {
            "order": event.stream,
            "duplicates": [invoiced.duplicate, booked.duplicate],
            "booked_at": booked.streams[0].last_version,
            "hangs": should_hang.is_set(),
        }
        print(json.dumps(line), flush=True)
        if line["hangs"]:
            should_hang.clear()
            await asyncio.Event().wait()

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, bill.stop)
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, should_hang.set)
    async with client:
        await bill.run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:4], int(sys.argv[4])))
