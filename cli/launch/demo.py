"""`launch --demo`: writes and reads the orders of `shop`, and runs a consumer group that invoices them.

The demo is an ordinary client. It never writes to a cluster that has other data and no earlier demo, and it
stops writing after `shop.ORDERS_MAX` orders. It sets no retention policy, because the first deletion ends a
cluster's option to roll back.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from uuid import uuid5

from allsource import Backoff, Client, Context, Event, NewEvent
from allsource.cli.launch import shop
from allsource.client.consuming.retry import persist
from allsource.storage.model.errors import (
    AllsourceError,
    NotFound,
    StreamDeleted,
    WrongExpectedVersion,
)

_MEMBERS = 2
_OPEN_ORDERS_MAX = 200
"""New orders wait while this many are unfinished, as they are while the cluster is unavailable."""
_EXAMPLE_STREAM = "hello"
"""The stream of the commands that `launch` suggests, which does not count as real data."""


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
        page = await client.read_stream(shop.SHOP, limit=1, backward=True)
        if page.events and page.events[0].type == "DemoStarted":
            return ""
    after = ""
    while streams := await client.list_streams(after=after):
        for info in streams:
            if not info.stream.startswith("$") and info.stream != _EXAMPLE_STREAM:
                return info.stream
        after = streams[-1].stream
    return ""


async def _run_shop(client: Client, say: Callable[[str], None]) -> None:
    started = NewEvent.json("DemoStarted", {"orders_max": shop.ORDERS_MAX})
    launch = (await persist(partial(client.append, shop.SHOP, started))).streams[0].last_version
    say(f"demo: a sample shop writes to the streams {shop.PREFIX}*, with the consumer group {shop.GROUP}")
    begun = time.monotonic()

    async def invoice(event: Event, _: Context) -> None:
        await asyncio.sleep(shop.ledger_busy_s(time.monotonic() - begun))
        await _issue_invoice(client, event)

    join = client.consumer(
        shop.GROUP, prefix=shop.ORDERS, types=["OrderPaid"], retry=Backoff(attempts=3), poison="park"
    )
    random, room = Random(), asyncio.Semaphore(_OPEN_ORDERS_MAX)
    async with asyncio.TaskGroup() as tasks:
        for _ in range(_MEMBERS):
            tasks.create_task(join(invoice).run())
        for count in range(1, shop.ORDERS_MAX + 1):
            await room.acquire()
            order = tasks.create_task(_fulfil(client, shop.order_steps(launch, count, random)))
            order.add_done_callback(lambda _: room.release())
            await asyncio.sleep(random.uniform(0.5, 1.5) / shop.orders_per_s(time.monotonic() - begun))
        say(f"demo: the shop has taken its {shop.ORDERS_MAX:,} orders; the next launch --demo takes more")


async def _fulfil(client: Client, steps: list[shop.Step]) -> None:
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
    is_recent = time.time() - event.timestamp_us / 1e6 < shop.RATE_DELAY_S
    if paid["currency"] == shop.FOREIGN_CURRENCY and is_recent:
        raise LookupError(
            f"no exchange rate for {shop.FOREIGN_CURRENCY} yet; replay the event a minute after the payment"
        )
    data = {name: paid[name] for name in ("order", "total_cents", "currency")}
    issued = NewEvent.json("InvoiceIssued", data, id=uuid5(event.uuid, "invoice"))
    await persist(partial(client.append, shop.INVOICES, issued))
