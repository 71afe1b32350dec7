"""The commands and queries of the billing service. Each command is safe to repeat."""

from calendar import monthrange
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from hashlib import sha256
from typing import Any
from uuid import UUID, uuid5

from events import (
    BillingEvent,
    EmailChanged,
    InvoiceIssued,
    InvoicePaid,
    Plan,
    PlanChanged,
    RenewalDue,
    SubscriptionCancelled,
    SubscriptionStarted,
    customer_stream,
    invoice_stream,
    subscription_stream,
    types,
)
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine
from tables import invoices, payments

from allsource import Client, Match, NotFound, Timer, WrongExpectedVersion
from allsource.outbox import Outbox, OutboxAppend
from allsource.typed import Aggregate, Decision, Loaded, Typed

CENTS = {"basic": 900, "pro": 2900}


class Refused(Exception):
    """A command breaks a rule of the business."""


@dataclass(frozen=True)
class Subscription:
    """The state of one subscription."""

    customer: UUID | None = None
    plan: Plan = "basic"
    active: bool = False

    def after(self, event: BillingEvent) -> Subscription:
        if isinstance(event, SubscriptionStarted):
            return Subscription(event.customer, event.plan, active=True)
        if isinstance(event, PlanChanged):
            return replace(self, plan=event.plan)
        return replace(self, active=False)

    def change_plan(self, plan: Plan) -> PlanChanged:
        self._check_active()
        return PlanChanged(plan)

    def cancel(self) -> SubscriptionCancelled:
        self._check_active()
        return SubscriptionCancelled()

    def _check_active(self) -> None:
        if not self.active:
            raise Refused("the subscription is not active")


Decide = Callable[[Subscription], BillingEvent]


class Billing:
    """Its methods raise `Refused`, or `NotFound` for an unknown id."""

    def __init__(self, client: Client, engine: AsyncEngine) -> None:
        self.client, self.engine = client, engine
        self.events = Typed(client, types)
        self.subscriptions = Aggregate(self.events, Subscription, Subscription.after)

    async def set_email(self, customer: UUID, email: str) -> None:
        """Register a customer, or change the address. No two customers have the same one."""
        email, own = email.casefold(), f"customer:{customer}"

        def decide(history: list[Any]) -> Decision[BillingEvent] | None:
            addresses = {event.customer: event.email for event in history}
            old = addresses.pop(customer, None)
            if email == old:
                return None
            if email in addresses.values():
                raise Refused("another customer has this e-mail address")
            released = [label_of(old)] if old else []
            return Decision(EmailChanged(customer, email), labels=[own, label_of(email), *released])

        query = [Match(labels=[own]), Match(labels=[label_of(email)])]
        await self.events.update(customer_stream(customer), query, decide)

    async def erase(self, customer: UUID) -> None:
        """Remove all addresses of a customer, which frees the last one. The invoices stay."""
        await self.client.erase(customer_stream(customer))

    async def subscribe(self, customer: UUID, plan: Plan, since: datetime | None, key: str) -> UUID:
        subscription = uuid5(customer, key)

        async def decide(state: Subscription) -> SubscriptionStarted:
            newest = await self.client.read_stream(customer_stream(customer), limit=1, backward=True)
            if newest.events[0].erased:
                raise NotFound(f"there is no customer {customer}")
            return SubscriptionStarted(subscription, customer, plan, since)

        stream = subscription_stream(subscription)
        await self.subscriptions.update(stream, decide, key=key, fingerprint=f"{plan} {since}")
        return subscription

    async def subscription(self, subscription: UUID) -> Loaded[Subscription]:
        loaded = await self.subscriptions.load(subscription_stream(subscription))
        if not loaded.version:
            raise NotFound(f"there is no subscription {subscription}")
        return loaded

    async def change(
        self,
        subscription: UUID,
        decide: Decide,
        version: int,
        key: str,
        body: str = "",
    ) -> int:
        """Returns the version that the change has given the subscription."""
        result = await self.subscriptions.update(
            subscription_stream(subscription), decide, expected_version=version, key=key, fingerprint=body
        )
        return result.streams[0].last_version if result else version

    async def issue(self, subscription: UUID, since: datetime, month: int) -> None:
        """Issue the invoice of a month, counted from 1, and set the timer for the next."""
        state, _ = await self.subscription(subscription)
        if month > 1 and not state.active:  # the cancellation is the stream's last event
            cancelled = (await self.client.stream_info(subscription_stream(subscription))).updated_at
            if cancelled <= months_after(since, month - 1):
                return
        assert state.customer is not None
        invoice = uuid5(subscription, str(month))
        issued = InvoiceIssued(invoice, state.customer, month, CENTS[state.plan])
        due = types.to_event(RenewalDue(subscription, since, month + 1), id=uuid5(invoice, "renewal"))
        renewal = Timer("renewal", months_after(since, month), due)
        with suppress(WrongExpectedVersion):  # an earlier delivery has issued it
            await self.events.append(invoice_stream(invoice), issued, "no_stream", timers=[renewal])

    async def pay(self, invoice: UUID, reference: str) -> OutboxAppend:
        """Record a payment. Its row and its event commit together."""
        stream = invoice_stream(invoice)
        await self.client.stream_info(stream)  # raises NotFound
        paid = types.to_event(InvoicePaid(invoice), id=uuid5(invoice, "paid"))
        try:
            async with self.engine.begin() as connection:
                await connection.execute(payments.insert().values(invoice=invoice, reference=reference))
                return await Outbox().append_async(connection, stream, paid)
        except IntegrityError:  # an earlier request has written this append
            return OutboxAppend(stream, paid.id, events=1)

    async def invoices_of(self, customer: UUID) -> list[dict[str, Any]]:
        query = invoices.select().where(invoices.c.customer == customer).order_by(invoices.c.month)
        async with self.engine.connect() as connection:
            return [dict(row) for row in (await connection.execute(query)).mappings()]


def label_of(email: str) -> str:
    return "email:" + sha256(email.encode()).hexdigest()  # a label has at most 128 bytes


def months_after(start: datetime, months: int) -> datetime:
    """The same day of a later month, or the last day of a month that is too short."""
    year, month = divmod(12 * start.year + start.month - 1 + months, 12)
    return start.replace(year, month + 1, min(start.day, monthrange(year, month + 1)[1]))
