"""The endpoints. They have no authentication, so serve them on loopback only."""

from asyncio import wait_for
from collections.abc import AsyncIterator
from contextlib import suppress
from time import monotonic
from typing import Annotated, Any
from uuid import UUID

from events import Plan, subscription_stream
from fastapi import Body, Header, Response
from fastapi.responses import StreamingResponse
from pydantic import AwareDatetime
from service import Subscription
from tables import invoices
from wiring import Service, app

from allsource.typed import version_of_etag

Text = Annotated[str, Body(min_length=1, max_length=320, embed=True)]
ChosenPlan = Annotated[Plan, Body(embed=True)]
Since = Annotated[AwareDatetime | None, Body()]
Key = Annotated[str, Header(alias="Idempotency-Key", min_length=1)]
Cursor = Annotated[str, Header()]
ETag = Annotated[str, Header(alias="If-Match")]


@app.put("/customers/{customer}", status_code=204)
async def set_email(billing: Service, customer: UUID, email: Text) -> None:
    await billing.set_email(customer, email)


@app.delete("/customers/{customer}", status_code=204)
async def erase(billing: Service, customer: UUID) -> None:
    await billing.erase(customer)


@app.post("/customers/{customer}/subscriptions", status_code=201)
async def subscribe(
    billing: Service, customer: UUID, key: Key, plan: ChosenPlan, since: Since = None
) -> dict[str, UUID]:
    """With `since` in the past, the months from then on are billed at once."""
    return {"id": await billing.subscribe(customer, plan, since, key)}


@app.get("/subscriptions/{subscription}")
async def show(billing: Service, subscription: UUID, response: Response) -> Subscription:
    state, version = await billing.subscription(subscription)
    response.headers["ETag"] = f'"{version}"'
    return state


@app.get("/subscriptions/{subscription}/feed")
async def feed(billing: Service, subscription: UUID, last_event_id: Cursor = "") -> StreamingResponse:
    stream = subscription_stream(subscription)

    async def messages() -> AsyncIterator[str]:
        async with billing.client.subscribe(stream=stream, after=last_event_id) as events:
            yield ""
            yield "retry: 100\n\n"  # the browser reconnects after 100 ms
            unread, end = aiter(events), monotonic() + 5
            with suppress(TimeoutError):
                while event := await wait_for(anext(unread), end - monotonic()):
                    yield f"id: {events.cursor}\nevent: {event.type}\ndata: {event.data.decode()}\n\n"

    await anext(body := messages())  # subscribes now, so that a bad cursor gets status 400
    return StreamingResponse(body, media_type="text/event-stream")


@app.patch("/subscriptions/{subscription}", status_code=204)
async def change_plan(
    billing: Service, subscription: UUID, key: Key, etag: ETag, plan: ChosenPlan, response: Response
) -> None:
    version = await billing.change(
        subscription, lambda state: state.change_plan(plan), version_of_etag(etag), f"change {key}", plan
    )
    response.headers["ETag"] = f'"{version}"'


@app.delete("/subscriptions/{subscription}", status_code=204)
async def cancel(billing: Service, subscription: UUID, key: Key, etag: ETag) -> None:
    await billing.change(subscription, Subscription.cancel, version_of_etag(etag), f"cancel {key}")


@app.get("/customers/{customer}/invoices")
async def list_invoices(billing: Service, customer: UUID) -> list[dict[str, Any]]:
    return await billing.invoices_of(customer)


@app.put("/invoices/{invoice}/payment", status_code=204)
async def pay(billing: Service, invoice: UUID, reference: Text) -> None:
    """After the response, the list of invoices shows this payment."""
    appended = await billing.pay(invoice, reference)
    await billing.client.group(invoices.name).wait_for(appended)
