"""What the shop does with its events: `manage.py allsource_worker orders.consumers:ALL`."""

from django.db.models import F

from allsource.django import DjangoTable, get_client, new_client
from orders import services
from orders.models import Order, Revenue

client = new_client()
table = DjangoTable()


def clear(connection):
    Revenue.objects.all().delete()


@client.read_model("revenue", table=table, types=["OrderPlaced", "OrderPaid"], poison="park", clear=clear)
def revenue(event, connection):
    order = event.json()
    Revenue.objects.get_or_create(country=order["country"])
    row = Revenue.objects.filter(country=order["country"])
    if event.type == "OrderPlaced":
        row.update(orders=F("orders") + 1, ordered_cents=F("ordered_cents") + order["cents"])
    else:
        row.update(paid_cents=F("paid_cents") + order["cents"])


@client.read_model("timeouts", table=table, types=["PaymentDue"], poison="park")
def timeouts(event, connection):
    services.close(event.stream.removeprefix("order-"), Order.Status.EXPIRED)


@client.consumer("erasures", types=["CustomerForgotten"], poison="park")
def erasures(event, context):
    get_client().erase(event.stream)


ALL = [revenue, timeouts, erasures]
