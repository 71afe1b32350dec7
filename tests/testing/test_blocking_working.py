"""`MemoryNode.working` in a plain `with`."""

import threading
from datetime import timedelta

import pytest

from allsource import InvalidRequest, NewEvent, Timer
from allsource.testing.node import MemoryNode
from tests.support.server_fixtures import node_or_store

node = node_or_store(partitions=1)


def test_a_client_that_is_not_open_serves_several_blocks(node):
    client, handled = node.blocking_client(timeout_s=60), []
    consumer = client.consumer("reminders", types=["Due"])(lambda event, _: handled.append(event.stream))
    for stream in ("visit-1", "visit-2"):
        with node.working(consumer) as app:
            client.append(stream, [], timers=[Timer("reminder", timedelta(days=1), NewEvent.json("Due"))])
            app.settle()
            assert stream not in handled
            app.advance(timedelta(days=1))
    assert handled == ["visit-1", "visit-2"]
    assert client.group("reminders").state().members == ()
    client.close()


def test_errors_reach_the_test_and_a_factory_runs_in_its_thread(node):
    threads = []

    def factory():
        try:
            threads.append(threading.current_thread())
            yield client.consumer("prices")(lambda event, _: event.json()["cents"])
        finally:
            threads.append(threading.current_thread())

    with node.blocking_client(timeout_s=60) as client:
        with pytest.raises(pytest.fail.Exception), node.working(factory):
            pytest.fail("this is not an `Exception`")
        client.append("visit-1", NewEvent.json("Booked", {}))
        with pytest.raises(KeyError), node.working(factory) as app:
            app.settle()
    assert threads == [threading.current_thread()] * 4


def test_a_client_of_another_node_is_refused(node):
    with MemoryNode(partitions=1) as other:
        consumer = other.blocking_client().consumer("g")(lambda event, _: None)
        with pytest.raises(InvalidRequest), node.working(consumer):
            pass
