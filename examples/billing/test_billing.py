"""The service on the node of the pytest plugin, with SQLite in place of PostgreSQL."""

import asyncio
import json
from datetime import timedelta
from types import SimpleNamespace
from uuid import uuid4

import handlers
import pytest
from api import app
from events import InvoiceIssued, types
from httpx import ASGITransport, AsyncClient, HTTPStatusError, MockTransport, Response
from tables import metadata
from wiring import lifespan

from allsource import RetryAfter
from allsource.outbox import add_tables
from allsource.testing.node import MemoryNode

ADA, BOB = f"/customers/{uuid4()}", f"/customers/{uuid4()}"


@pytest.fixture
def allsource_node():
    """A read model starts with a transaction for each partition, and SQLite runs one at a time."""
    with MemoryNode(partitions=2) as node:
        yield node


@pytest.fixture
def receiver():
    """The webhook's receiver. It gives the `responses`, and then accepts everything."""
    return SimpleNamespace(requests=[], responses=[])


@pytest.fixture
async def worker(allsource_node, receiver, tmp_path, monkeypatch):
    url = f"sqlite+aiosqlite:///{tmp_path}/billing.db"
    monkeypatch.setenv("DATABASE_URL", url)
    monkeypatch.setenv("ALLSOURCE_NODES", allsource_node.address)
    monkeypatch.setenv("ALLSOURCE_SECRET", allsource_node.secret)

    def receive(request):
        receiver.requests.append(request)
        return receiver.responses.pop(0) if receiver.responses else Response(204)

    async with lifespan(app), AsyncClient(transport=MockTransport(receive)) as http:
        billing = app.state.billing
        add_tables(metadata)
        async with billing.engine.begin() as connection:
            await connection.exec_driver_sql("PRAGMA journal_mode = WAL")
            await connection.run_sync(metadata.create_all)
        webhook = handlers.webhook(billing, http, "http://receiver.test")
        consumers = [handlers.renewals(billing), handlers.read_model(billing), webhook]
        async with allsource_node.working(consumers, relay=url) as running:
            yield running


@pytest.fixture
async def api(worker):
    async with AsyncClient(transport=ASGITransport(app), base_url="http://billing.test") as api:
        await api.put(ADA, json={"email": "ada@example.com"})
        yield api


async def subscribe(api):
    response = await api.post(
        f"{ADA}/subscriptions", json={"plan": "basic"}, headers={"Idempotency-Key": "start"}
    )
    return f"/subscriptions/{response.json()['id']}"


async def invoices(api, field):
    return [invoice[field] for invoice in (await api.get(f"{ADA}/invoices")).json()]


async def test_a_year_has_twelve_invoices(api, worker):
    assert await subscribe(api) == await subscribe(api)
    await worker.advance(timedelta(days=360))
    assert await invoices(api, "month") == list(range(1, 13))


async def test_unpaid_invoices_are_reported_every_night(api, worker, allsource_node, caplog):
    await subscribe(api)
    await worker.settle()
    async with allsource_node.working(handlers.report(app.state.billing)) as reporting:
        await reporting.advance(timedelta(hours=26))
    assert "900 cents are unpaid" in caplog.text


async def test_a_change_needs_the_current_version(api, worker):
    subscription = await subscribe(api)
    await worker.settle()
    seen = {"If-Match": (await api.get(subscription)).headers["ETag"]}
    for key, status, etag in [("upgrade", 204, '"2"'), ("upgrade", 204, '"2"'), ("stale", 412, None)]:
        response = await api.patch(
            subscription, json={"plan": "pro"}, headers={**seen, "Idempotency-Key": key}
        )
        assert (response.status_code, response.headers.get("ETag")) == (status, etag)
    other = await api.patch(
        subscription, json={"plan": "basic"}, headers={**seen, "Idempotency-Key": "upgrade"}
    )
    assert other.status_code == 422
    await worker.advance(timedelta(days=40))
    await api.delete(subscription, headers={"If-Match": 'W/"2-gzip"', "Idempotency-Key": "cancel"})
    await worker.advance(timedelta(days=100))
    assert await invoices(api, "cents") == [900, 2900]


async def test_a_month_that_began_before_the_cancellation_is_billed(api, worker, allsource_node):
    subscription = await subscribe(api)
    await worker.settle()
    renewals = app.state.billing.client.group("renewals")
    await renewals.pause()
    while any(each.member for each in (await renewals.state()).partitions):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    allsource_node.advance(timedelta(days=70))
    await api.delete(subscription, headers={"If-Match": '"1"', "Idempotency-Key": "start"})
    await renewals.resume()
    await worker.advance(timedelta(days=100))
    assert await invoices(api, "month") == [1, 2, 3]


async def test_an_address_is_free_after_a_change_or_an_erasure(api):
    async def claim(customer, email):
        return (await api.put(customer, json={"email": email})).status_code

    assert await claim(BOB, "Ada@example.com") == 409
    assert await claim(ADA, "new@example.com") == 204
    assert await claim(BOB, "ada@example.com") == 204
    assert await claim(BOB, "new@example.com") == 409
    await api.delete(ADA)
    assert await claim(BOB, "new@example.com") == 204


async def test_an_erasure_keeps_the_invoices(api, worker, allsource_client):
    await subscribe(api)
    assert [(await api.delete(ADA)).status_code for _ in range(2)] == [204, 204]
    await worker.settle()
    assert [event async for event in allsource_client.scan() if b"ada@" in event.data] == []
    assert await invoices(api, "cents") == [900]


async def test_a_payment_shows_at_once(api, worker):
    await subscribe(api)
    await worker.settle()
    (invoice,) = await invoices(api, "invoice")
    for _ in range(2):
        response = await api.put(f"/invoices/{invoice}/payment", json={"reference": "transfer-1"})
        assert (response.status_code, await invoices(api, "paid")) == (204, [True])


async def test_the_webhook_waits_or_gives_up_as_the_receiver_says(api, worker, receiver, allsource_client):
    receiver.responses += [Response(429, headers={"Retry-After": "120"}), Response(409), Response(422)]
    await subscribe(api)
    with pytest.raises(RetryAfter):
        await worker.settle()
    with pytest.raises(HTTPStatusError, match="409"):
        await worker.settle()
    await worker.settle()
    keys = [request.headers["Idempotency-Key"] for request in receiver.requests]
    assert keys == [keys[0]] * 3
    assert len(await allsource_client.group("webhook").parked()) == 1


async def test_an_invoice_that_waits_holds_up_no_other(allsource_node, allsource_client):
    accepted = asyncio.Queue()

    def receive(request):
        if json.loads(request.content)["month"] == 1:
            return Response(503, headers={"Retry-After": "3600"})
        accepted.put_nowait(request)
        return Response(204)

    async with AsyncClient(transport=MockTransport(receive)) as http:
        webhook = handlers.webhook(SimpleNamespace(client=allsource_client), http, "http://receiver.test")
        async with allsource_node.working(webhook, real_retries=True), asyncio.timeout(60):
            for month in range(1, 13):
                issued = InvoiceIssued(uuid4(), uuid4(), month, 900)
                await allsource_client.append(f"invoice-{month}", types.to_event(issued))
            for _ in range(11):
                await accepted.get()
