"""`launch --demo`: writes and reads the orders of a small shop, whose consumer group invoices them.

The demo is an ordinary client. It never writes to a cluster that has other data and no earlier demo, and it
stops writing after `ORDERS_MAX` orders. It sets no retention policy, because the first deletion ends a
cluster's option to roll back.
"""

import asyncio
import math
import struct
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import NamedTuple
from uuid import uuid5

from allsource import Backoff, Client, Context, Event
from allsource.client.consuming.retry import persist
from allsource.storage.model.errors import (
    AllsourceError,
    NotFound,
    StreamDeleted,
    WrongExpectedVersion,
)
from allsource.storage.model.events import BINARY, NewEvent

PREFIX = "demo-"
"""The start of every stream, tag and group name of the demo."""
SHOP = f"{PREFIX}shop"
"""Gets one event for each launch. Its existence marks the `demo-` streams as the demo's own."""
ORDERS = f"{PREFIX}order-"
INVOICES = f"{PREFIX}invoices"
GROUP = f"{PREFIX}invoicing"

ORDERS_MAX = 20_000
"""One launch places this many orders, which bounds its use of the disk."""
FOREIGN_CURRENCY = "CHF"
RATE_DELAY_S = 60.0
"""The exchange rate for a foreign payment is known this long after the payment, so a replay succeeds."""

_PRICES_CENTS = {"kettle": 3900, "teapot": 2450, "grinder": 5900, "mug": 950, "scale": 2200, "filters": 420}
_WAREHOUSES = ("north", "south")
_FOREIGN_EVERY = 400
_BUSY_EVERY_S, _BUSY_S = 50.0, 12.0

_MEMBERS = 2
_OPEN_ORDERS_MAX = 200
"""New orders wait while this many are unfinished, as they are while the cluster is unavailable."""
_EXAMPLE_STREAM = "hello"
"""The stream of the commands that `launch` suggests, which does not count as real data."""


class OrderStep(NamedTuple):
    """One append in the life of an order."""

    delay_s: float
    """The time since the previous step."""
    stream: str
    event: NewEvent


def orders_per_s(elapsed_s: float) -> float:
    """The rate of new orders: two slow waves, and a short rush every few minutes."""
    waves = 1.0 * math.sin(elapsed_s / 19) + 0.5 * math.sin(elapsed_s / 7)
    rush = 5.0 * math.exp(-(((elapsed_s % 170 - 75) / 9) ** 2))
    return 2.5 + waves + rush


def ledger_busy_s(elapsed_s: float) -> float:
    """How long the group's handler has to wait now. The regular waits make the group lag and catch up."""
    left_s = _BUSY_EVERY_S - elapsed_s % _BUSY_EVERY_S
    return left_s if left_s <= _BUSY_S else 0.0


def order_steps(launch: int, count: int, random: Random) -> list[OrderStep]:
    """The life of the order with this `count` in this `launch`. No two launches share an order number."""
    number = launch * 100_000 + count
    stream, warehouse = f"{ORDERS}{number}", random.choice(_WAREHOUSES)
    quantities = {
        sku: random.randint(1, 3) for sku in random.sample(list(_PRICES_CENTS), random.randint(1, 3))
    }
    total = sum(_PRICES_CENTS[sku] * quantity for sku, quantity in quantities.items())
    is_foreign = count % _FOREIGN_EVERY == 3
    amount = {"total_cents": total, "currency": FOREIGN_CURRENCY if is_foreign else "EUR"}
    metadata = {"correlation_id": f"order-{number}", "channel": random.choice(("web", "web", "app"))}

    def step(delay_s: float, kind: str, data: dict[str, object], to: str = stream) -> OrderStep:
        event = NewEvent.json(kind, {"order": number, **data}, metadata)
        return OrderStep(delay_s * random.uniform(0.5, 1.5), to, event)

    items = [
        {"sku": sku, "quantity": n, "price_cents": _PRICES_CENTS[sku]} for sku, n in quantities.items()
    ]
    placed = step(0, "OrderPlaced", {"items": items, **amount})
    if not is_foreign and random.random() < 0.1:
        reason = random.choice(("payment declined", "out of stock", "ordered twice"))
        return [placed, step(3, "OrderCancelled", {"reason": reason})]
    carrier = random.choice(("post", "courier"))
    return [
        placed,
        step(1, "OrderPaid", {**amount, "method": random.choice(("card", "transfer", "voucher"))}),
        *(
            step(0.2, "StockReserved", {"sku": sku, "quantity": n}, stock_stream(warehouse, sku))
            for sku, n in quantities.items()
        ),
        OrderStep(2, stream, NewEvent("LabelPrinted", _label(number, carrier), encoding=BINARY)),
        step(2, "OrderShipped", {"warehouse": warehouse, "carrier": carrier}),
        step(5, "OrderDelivered", {}),
    ]


def stock_stream(warehouse: str, sku: str) -> str:
    """The stream of one product in one warehouse. The streams of a warehouse share a tag."""
    return f"{PREFIX}stock-{{{PREFIX}{warehouse}}}-{sku}"


def _label(number: int, carrier: str) -> bytes:
    """A shipping label in a printer's binary format, with a checksum."""
    body = struct.pack(">4sQ12s", b"LBL\x01", number, carrier.encode())
    return body + struct.pack(">I", zlib.crc32(body))


# -- running the shop


async def run_demo(client: Client, say: Callable[[str], None]) -> None:
    """Open the client and run the demo until cancelled. Returns after it has said why it cannot run."""
    try:
        async with client:
            if other := await persist(partial(_other_stream, client)):
                say(
                    f"demo: not started, because this cluster has data of its own, such as {other!r}."
                    " Use --demo with a new cluster, which `allsource init` creates in an empty directory"
                )
            else:
                await _run_shop(client, say)
    except* AllsourceError as errors:
        say(f"demo: stopped, and the nodes keep running: {errors.exceptions[0]}")


async def _other_stream(client: Client) -> str:
    """A stream that a user wrote; "" if there is none, or if the cluster already has the demo."""
    with suppress(NotFound):
        page = await client.read_stream(SHOP, limit=1, backward=True)
        if page.events and page.events[0].type == "DemoStarted":
            return ""
    after = ""
    while streams := await client.list_streams(after=after, limit=1000):
        for info in streams:
            if not info.stream.startswith("$") and info.stream != _EXAMPLE_STREAM:
                return info.stream
        after = streams[-1].stream
    return ""


async def _run_shop(client: Client, say: Callable[[str], None]) -> None:
    started = NewEvent.json("DemoStarted", {"orders_max": ORDERS_MAX})
    launch = (await persist(partial(client.append, SHOP, started))).streams[0].last_version
    say(f"demo: a sample shop writes to the streams {PREFIX}*, with the consumer group {GROUP}")
    begun = time.monotonic()

    async def invoice(event: Event, _: Context) -> None:
        await asyncio.sleep(ledger_busy_s(time.monotonic() - begun))
        await _issue_invoice(client, event)

    join = client.consumer(
        GROUP, prefix=ORDERS, types=["OrderPaid"], retry=Backoff(attempts=3), poison="park"
    )
    random, room = Random(), asyncio.Semaphore(_OPEN_ORDERS_MAX)
    async with asyncio.TaskGroup() as tasks:
        for _ in range(_MEMBERS):
            tasks.create_task(join(invoice).run())
        for count in range(1, ORDERS_MAX + 1):
            await room.acquire()
            order = tasks.create_task(_fulfil(client, order_steps(launch, count, random)))
            order.add_done_callback(lambda _: room.release())
            await asyncio.sleep(random.uniform(0.5, 1.5) / orders_per_s(time.monotonic() - begun))
        say(f"demo: the shop has taken its {ORDERS_MAX:,} orders; the next launch --demo takes more")


async def _fulfil(client: Client, steps: list[OrderStep]) -> None:
    """Append an order's events. As an application does, it reads the order before it changes it."""
    order = steps[0].stream
    with suppress(NotFound, StreamDeleted, WrongExpectedVersion):  # a user has changed one of the streams
        await persist(partial(client.append, order, steps[0].event))
        for delay_s, stream, event in steps[1:]:
            await asyncio.sleep(delay_s)
            if stream == order:
                page = await persist(partial(client.read_stream, order))
                await persist(partial(client.append, order, event, page.current_version))
            else:
                await persist(partial(client.append, stream, event))


async def _issue_invoice(client: Client, event: Event) -> None:
    """Append one invoice for a payment, however often the payment is delivered."""
    paid = event.json()
    is_recent = time.time() - event.timestamp_us / 1e6 < RATE_DELAY_S
    if paid["currency"] == FOREIGN_CURRENCY and is_recent:
        raise LookupError(
            f"no exchange rate for {FOREIGN_CURRENCY} yet; replay the event a minute after the payment"
        )
    data = {name: paid[name] for name in ("order", "total_cents", "currency")}
    issued = NewEvent.json("InvoiceIssued", data, id=uuid5(event.uuid, "invoice"))
    await persist(partial(client.append, INVOICES, issued))
