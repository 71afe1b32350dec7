"""The events of the billing service, and the names of their streams.

Personal data is only in `EmailChanged`. The other events know a customer by id, so they stay valid when the
person is erased.
"""

from dataclasses import dataclass
from datetime import datetime
from typing import Literal
from uuid import UUID

from allsource.typed import EventTypes

Plan = Literal["basic", "pro"]
types = EventTypes["BillingEvent"]()


@types.register("EmailChanged")
@dataclass(frozen=True)
class EmailChanged:
    customer: UUID
    email: str


@types.register("SubscriptionStarted")
@dataclass(frozen=True)
class SubscriptionStarted:
    subscription: UUID
    customer: UUID
    plan: Plan
    since: datetime | None
    """The start of the first month, if that is not the time of this event."""


@types.register("PlanChanged")
@dataclass(frozen=True)
class PlanChanged:
    plan: Plan


@types.register("SubscriptionCancelled")
@dataclass(frozen=True)
class SubscriptionCancelled:
    pass


@types.register("RenewalDue")
@dataclass(frozen=True)
class RenewalDue:
    subscription: UUID
    since: datetime
    month: int


@types.register("InvoiceIssued")
@dataclass(frozen=True)
class InvoiceIssued:
    invoice: UUID
    customer: UUID
    month: int
    cents: int


@types.register("InvoicePaid")
@dataclass(frozen=True)
class InvoicePaid:
    invoice: UUID


@types.register("ReportDue")
@dataclass(frozen=True)
class ReportDue:
    due: datetime


BillingEvent = (
    EmailChanged
    | SubscriptionStarted
    | PlanChanged
    | SubscriptionCancelled
    | RenewalDue
    | InvoiceIssued
    | InvoicePaid
    | ReportDue
)


def customer_stream(customer: UUID) -> str:
    """All customers share a tag, because a query applies within one."""
    return f"customer-{customer}-{{customers}}"


def subscription_stream(subscription: UUID) -> str:
    return f"subscription-{subscription}"


def invoice_stream(invoice: UUID) -> str:
    return f"invoice-{invoice}"
