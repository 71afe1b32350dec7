"""A group's handlers get the labels of events."""

import pytest

from allsource.client import Backoff, NewEvent
from tests.support.consumers import Running, until_parked
from tests.support.server_fixtures import node_or_database
from tests.waiting import until

pytestmark = pytest.mark.long

LABELS = [("a", "b"), (), ("c",)]


node = node_or_database(partitions=2)


@pytest.fixture
async def client(client):
    for labels in LABELS:
        await client.append("s", NewEvent.json("T"), labels=labels)
    return client


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("batch", [0, 10])
async def test_stored_and_new_events_have_their_labels(client, batch, ordered):
    handled = {}

    @client.consumer("g", batch=batch, ordered=ordered)
    async def handle(given, context):
        handled.update({event.version: event.labels for event in (given if batch else [given])})

    async with Running() as running:
        running.start(handle)
        await until(lambda: len(handled) == 3)
        await client.append("s", NewEvent.json("T"), labels=["new"])
        await until(lambda: len(handled) == 4)
    assert list(handled.values()) == [*LABELS, ("new",)]


async def test_a_replayed_event_has_its_labels(client):
    handled, failing = {}, {3}

    @client.consumer("g", retry=Backoff(attempts=1), poison="park")
    async def handle(event, context):
        if event.version in failing:
            raise ValueError("not yet")
        handled[event.version] = event.labels

    async with Running() as running:
        running.start(handle)
        await until_parked(client, 3)
        failing.clear()
        await client.group("g").replay()
        await until(lambda: len(handled) == 3)
    assert list(handled.values()) == LABELS
