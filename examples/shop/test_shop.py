"""The shop's tests: `pytest`, in this directory."""

import time
from datetime import timedelta

import pytest
from django.db import transaction
from django.test import Client
from orders import consumers, services, views
from orders.models import Customer, Order, Revenue

from allsource.django import get_client, working


@pytest.fixture
def workers(transactional_db, allsource_node, monkeypatch):
    monkeypatch.setattr(views, "WAIT_S", 60)  # the machine may be busy
    with working(allsource_node, *consumers.ALL) as running:
        yield running


@pytest.fixture
def ada(workers):
    return post("/customers", name="Ada", email="ada@example.com")["id"]


def post(path, **form):
    response = Client().post(path, form)
    assert response.status_code < 300, response.content
    return response.json() if response.content else None


def wait_for(group, appended):
    get_client().group(group).wait_for(appended, timeout_s=60)


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def place(customer, cents):
    order = Order(customer_id=customer, country="NL", cents=cents)
    wait_for("revenue", services.place(order))
    return order


def figures():
    return list(Revenue.objects.values_list("orders", "ordered_cents", "paid_cents"))


def test_a_response_includes_its_own_order(ada):
    place(ada, 100)
    order = post("/orders", customer=ada, country="NL", cents=500)
    assert order["revenue"] == {"country": "NL", "orders": 2, "ordered_cents": 600, "paid_cents": 0}
    assert post(f"/orders/{order['id']}/pay")["revenue"]["paid_cents"] == 500


def test_an_order_that_is_rolled_back_has_no_event(ada):
    with transaction.atomic():
        services.place(Order(customer_id=ada, country="NL", cents=1))
        transaction.set_rollback(True)
    kept = place(ada, 500)
    assert [event.stream for event in get_client().scan(prefix="order-")] == [f"order-{kept.pk}"]


def test_only_an_unpaid_order_expires(ada, allsource_node):
    paid, unpaid = place(ada, 500), place(ada, 700)
    wait_for("revenue", services.close(paid.pk, Order.Status.PAID))
    allsource_node.advance(timedelta(minutes=30))
    until(lambda: get_client().group("timeouts").state().lag == 0)
    assert dict(Order.objects.values_list("pk", "status")) == {paid.pk: "PAID", unpaid.pk: "EXPIRED"}
    assert Client().post(f"/orders/{unpaid.pk}/pay").status_code == 409


def test_an_erasure_does_not_change_the_revenue(ada, workers):
    wait_for("revenue", services.close(place(ada, 500).pk, Order.Status.PAID))
    post(f"/customers/{ada}/forget")
    until(lambda: all(event.erased for event in get_client().stream(f"customer-{ada}")))
    assert not Customer.objects.exists()
    assert not any(b"Ada" in event.data or b"ada@" in event.data for event in get_client().scan())
    assert figures() == [(1, 500, 500)]

    workers["revenue"].rebuild()
    until(lambda: figures() == [(1, 500, 500)])


def test_an_erasure_does_not_wait_for_the_outbox(ada, workers, monkeypatch):
    def erased():
        return [event.erased for event in get_client().scan() if event.stream == f"customer-{ada}"]

    until(erased)
    monkeypatch.setattr(services, "append", lambda *_: None)  # the request never arrives
    services.forget(ada)
    until(lambda: erased() == [True])


def test_an_order_is_accepted_while_the_read_model_is_behind(ada, workers, monkeypatch):
    monkeypatch.setattr(views, "WAIT_S", 0.1)
    get_client().group("revenue").pause()
    until(lambda: not workers["revenue"].partitions)
    assert post("/orders", customer=ada, country="NL", cents=500)["revenue"] is None
    get_client().group("revenue").resume()
    until(lambda: figures() == [(1, 500, 0)])
