"""The store as an outbox: events are sent to another system, which acts on each one once.

`allsource.outbox` is for the opposite direction, from a transaction of your own database into the store.

The events are the outbox: they exist if and only if the decision was committed, and a consumer group
records how far they have been sent. Exactly-once *delivery* is impossible: a response can be lost after the
receiver has acted, and the sender must then retry. So each event is sent at least once, with its id. A
receiver that deduplicates by id, like this carrier, acts once. One that does not will occasionally ship a
second parcel.
"""

import asyncio
import os
import sys
import uuid

import aiohttp
from aiohttp import web

from allsource import Client, Consumer, Context, Event, NewEvent
from allsource.worker import running

ADDRESSES = sys.argv[1:] or ["memory://"]
SECRET = os.environ.get("ALLSOURCE_SECRET", "change-me-clients-of-three-nodes")


def outbox(client: Client, http: aiohttp.ClientSession, prefix: str) -> Consumer:
    """The worker that notifies the carrier."""

    @client.consumer("outbox", prefix=prefix, types=["OrderPaid"], concurrency=8, poison="wait")
    async def send(event: Event, context: Context) -> None:
        if event.erased:  # it has no address any more
            return
        key = {"Idempotency-Key": str(event.uuid)}
        async with http.post("/parcels", json=event.json(), headers=key) as answer:
            answer.raise_for_status()  # after any exception, the event is sent again

    return send


class Carrier:
    """The external system. It stores each idempotency key with its parcel. Its network is unreliable."""

    def __init__(self) -> None:
        self.parcels: dict[str, str] = {}
        self.lost_answers = 0

    async def take(self, request: web.Request) -> web.Response:
        key, order = request.headers["Idempotency-Key"], await request.json()
        if key in self.parcels:
            return web.Response(text="it is on its way already")
        self.parcels[key] = order["to"]
        if len(self.parcels) % 4 == 0 and request.transport is not None:
            self.lost_answers += 1
            request.transport.abort()
        return web.Response(status=201)


async def main() -> None:
    carrier = Carrier()
    app = web.Application()
    app.router.add_post("/parcels", carrier.take)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    host, port = runner.addresses[0]

    shop = f"order-{uuid.uuid4()}"
    async with (
        Client(ADDRESSES, secret=SECRET) as client,
        aiohttp.ClientSession(f"http://{host}:{port}") as http,
    ):
        for number in range(12):
            paid = NewEvent.json("OrderPaid", {"to": f"guest {number}"})
            await client.append(f"{shop}-{number}", [NewEvent.json("OrderPlaced", None), paid])
        async with running(outbox(client, http, shop)):
            await client.group("outbox").caught_up()
    await runner.cleanup()
    guests = set(carrier.parcels.values())
    print(
        f"{len(carrier.parcels)} parcels for {len(guests)} guests; {carrier.lost_answers} answers were lost"
    )


asyncio.run(main())
