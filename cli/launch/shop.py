"""The sample data of `launch --demo`: the orders of a small shop, and how fast they arrive. Pure."""

from __future__ import annotations

import math
import struct
import zlib
from random import Random
from typing import NamedTuple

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


class Step(NamedTuple):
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


def order_steps(launch: int, count: int, random: Random) -> list[Step]:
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

    def step(delay_s: float, kind: str, data: dict[str, object], to: str = stream) -> Step:
        event = NewEvent.json(kind, {"order": number, **data}, metadata)
        return Step(delay_s * random.uniform(0.5, 1.5), to, event)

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
        Step(2, stream, NewEvent("LabelPrinted", _label(number, carrier), encoding=BINARY)),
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
