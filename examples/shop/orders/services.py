"""The shop's commands. Each changes a row and appends its event in one transaction."""

from datetime import timedelta

from django.db import transaction

from allsource import NewEvent, Timer
from allsource.django import append, get_client
from orders.models import Customer, Order

TIME_TO_PAY = timedelta(minutes=30)


@transaction.atomic
def register(customer):
    customer.save(force_insert=True)
    personal = {"name": customer.name, "email": customer.email}
    return append(f"customer-{customer.pk}", NewEvent.json("CustomerRegistered", personal))


@transaction.atomic
def forget(customer_id):
    Customer.objects.filter(pk=customer_id).delete()
    stream = f"customer-{customer_id}"
    transaction.on_commit(lambda: get_client().erase(stream, timeout_s=2), robust=True)
    return append(stream, NewEvent.json("CustomerForgotten"))


@transaction.atomic
def place(order):
    order.save(force_insert=True)
    facts = {"customer": str(order.customer_id), "country": order.country, "cents": order.cents}
    due = Timer("payment", TIME_TO_PAY, NewEvent.json("PaymentDue"))
    return append(f"order-{order.pk}", NewEvent.json("OrderPlaced", facts), timers=[due])


@transaction.atomic
def close(order_id, status):
    """Make an order paid or expired. Returns None if it is one of them already."""
    order = Order.objects.select_for_update().get(pk=order_id)
    if order.status != Order.Status.PLACED:
        return None
    order.status = status
    order.save()
    kind = "OrderPaid" if status == Order.Status.PAID else "OrderExpired"
    return append(
        f"order-{order.pk}", NewEvent.json(kind, {"country": order.country, "cents": order.cents})
    )
