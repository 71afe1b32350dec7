"""What the service does in reaction to events."""

import logging
from dataclasses import asdict
from typing import Any

from events import InvoiceIssued, InvoicePaid, RenewalDue, ReportDue, SubscriptionStarted, types
from httpx import AsyncClient
from service import Billing
from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import AsyncConnection
from tables import invoices

from allsource import Backoff, Consumer, Context, Event, Park, RetryAfter, SqlAlchemyTable

RETRY = Backoff(attempts=20, first_s=1, most_s=60)  # about 14 minutes in all


def renewals(billing: Billing) -> Consumer[Any]:
    wanted = types.event_types(SubscriptionStarted, RenewalDue)

    @billing.client.consumer("renewals", types=wanted, retry=RETRY, poison="park", concurrency=4)
    async def renew(event: Event, context: Context) -> None:
        match types.to_value(event):
            case SubscriptionStarted(subscription, since=since):
                await billing.issue(subscription, since or event.timestamp, 1)
            case RenewalDue(subscription, since, month):
                await billing.issue(subscription, since, month)

    return renew


def read_model(billing: Billing) -> Consumer[Any]:
    table = SqlAlchemyTable(billing.engine)
    wanted = types.event_types(InvoiceIssued, InvoicePaid)

    async def clear(connection: AsyncConnection) -> None:
        await connection.execute(invoices.delete())

    @billing.client.read_model(invoices.name, table=table, types=wanted, clear=clear, handler_timeout_s=30)
    async def project(event: Event, connection: AsyncConnection) -> None:
        match types.to_value(event):
            case InvoiceIssued() as issued:
                await connection.execute(invoices.insert().values(**asdict(issued), paid=False))
            case InvoicePaid(invoice):
                row = invoices.update().where(invoices.c.invoice == invoice)
                await connection.execute(row.values(paid=True))

    return project


def report(billing: Billing) -> list[object]:
    nightly = billing.client.schedule("unpaid", "30 2 * * *", zone="Europe/Berlin", type="ReportDue")

    @billing.client.consumer("reports", types=types.event_types(ReportDue), retry=RETRY, poison="wait")
    async def log_unpaid(event: Event, context: Context) -> None:
        async with billing.engine.connect() as connection:
            cents = await connection.scalar(select(func.sum(invoices.c.cents)).where(~invoices.c.paid))
        if cents and isinstance(value := types.to_value(event), ReportDue):
            logging.getLogger("billing").warning("%s: %d cents are unpaid", value.due.date(), cents)

    return [nightly, log_unpaid]


def webhook(billing: Billing, http: AsyncClient, url: str) -> Consumer[Any]:
    wanted = types.event_types(InvoiceIssued)

    @billing.client.consumer(
        "webhook", types=wanted, retry=RETRY, poison="park", concurrency=8, total_concurrency=8
    )
    async def send(event: Event, context: Context) -> None:
        response = await http.post(url, json=event.json(), headers={"Idempotency-Key": str(event.uuid)})
        if (seconds := response.headers.get("Retry-After", "")).isdecimal() and response.is_error:
            raise RetryAfter(min(int(seconds), 3600))
        if response.is_client_error and response.status_code not in (408, 409, 425, 429):
            raise Park(f"the receiver has refused the invoice with status {response.status_code}")
        response.raise_for_status()

    return send
