"""A live web page: every browser that has it open shows each order as it is placed.

The page connects an `EventSource` to this program, which relays a subscription. Each message holds a batch
of events, and its id is the cursor after that batch. If the connection breaks or this program restarts, the
browser reconnects with the last id that it received, so no order is missed or shown twice. (A node serves
such a stream too, at `GET /v1/subscribe`, but only to pages of its own origin.)

    python live_page.py [ADDRESS...]    # then open http://127.0.0.1:8000
"""

import json
import os
import sys
import uuid
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta

from aiohttp import web

from allsource import Batch, Client, InvalidRequest, NewEvent

ADDRESSES = sys.argv[1:] or ["memory://"]
SECRET = os.environ.get("ALLSOURCE_SECRET", "change-me-clients-of-three-nodes")
PORT = int(os.environ.get("PORT", "8000"))
SHOWN = timedelta(minutes=10)
"""A newly opened page starts with the orders from this period."""

PAGE = """\
<!doctype html>
<html lang="en">
<meta charset="utf-8">
<title>Orders</title>
<style>
  body { font: 16px system-ui; max-width: 30em; margin: 2em auto; }
  li { padding: .3em 0; border-bottom: 1px solid #ddd; }
</style>
<h1>Orders</h1>
<form><input name="item" required placeholder="What would you like?"> <button>Order</button></form>
<p id="state">connecting</p>
<ol id="orders"></ol>
<script>
  const orders = document.querySelector("#orders"), state = document.querySelector("#state");
  const source = new EventSource("/events");
  source.onopen = () => state.textContent = "live";
  source.onerror = () => state.textContent = "connecting again";
  source.onmessage = message => {
    for (const order of JSON.parse(message.data)) {
      const line = document.createElement("li");
      line.textContent = order.item;  // text, never HTML: somebody else wrote it
      orders.append(line);
    }
  };
  document.querySelector("form").onsubmit = async event => {
    event.preventDefault();
    const form = event.target, item = form.item.value;
    form.reset();
    const answer = await fetch("/orders", {
      method: "POST", headers: {"Content-Type": "application/json"}, body: JSON.stringify(item),
    }).catch(() => null);
    if (!answer?.ok) state.textContent = `no answer to the order of ${item}: look whether it comes`;
  };
</script>
"""

CLIENT = web.AppKey("client", Client)


async def connect(app: web.Application) -> AsyncIterator[None]:
    """One client for all pages."""
    async with Client(ADDRESSES, secret=SECRET) as app[CLIENT]:
        yield


async def page(request: web.Request) -> web.Response:
    return web.Response(text=PAGE, content_type="text/html")


async def order(request: web.Request) -> web.Response:
    """Place an order. Only JSON is accepted: browsers require a CORS preflight to send it cross-origin."""
    if request.content_type != "application/json":
        raise web.HTTPUnsupportedMediaType()
    placed = NewEvent.json("MealOrdered", {"item": str(await request.json())})
    await request.app[CLIENT].append(f"table-{uuid.uuid4()}", placed, "no_stream")
    return web.Response(status=201)


def message(batch: Batch) -> bytes:
    """Encode a batch as one message, which the browser receives atomically with its id. A message without
    events only advances the id and keeps the connection alive through proxies."""
    orders = [event.json() for event in batch.events if not event.erased]
    data = f"data: {json.dumps(orders)}\n" if orders else ""
    return f"id: {batch.cursor}\n{data}\n".encode()


async def events(request: web.Request) -> web.StreamResponse:
    """Stream the orders after `Last-Event-ID` (or those of the last few minutes), then new ones."""
    after = request.headers.get("Last-Event-ID", "")
    start = "beginning" if after else datetime.now(UTC) - SHOWN
    response = web.StreamResponse(
        headers={"Content-Type": "text/event-stream", "Cache-Control": "no-store"}
    )
    try:
        orders = request.app[CLIENT].subscribe(
            prefix="table-", types=["MealOrdered"], after=after, start=start
        )
        async with orders:
            await response.prepare(request)
            await response.write(f"retry: 500\nid: {orders.cursor}\n\n".encode())
            async for batch in orders.batches():
                await response.write(message(batch))
    except InvalidRequest as error:
        raise web.HTTPBadRequest(text=error.message) from error
    return response


app = web.Application()
app.cleanup_ctx.append(connect)
app.add_routes([web.get("/", page), web.get("/events", events), web.post("/orders", order)])
# `handler_cancellation` ends the subscription when the browser disconnects.
web.run_app(app, host="127.0.0.1", port=PORT, handler_cancellation=True, shutdown_timeout=1)
