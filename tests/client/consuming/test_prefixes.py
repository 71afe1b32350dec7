"""A group with several prefixes."""

import pytest

from allsource.client import GroupFilter, NewEvent, Notice
from allsource.storage.model.stream_names.groups import prefix_mark, scope_of
from tests.client.consuming.members import caught_up, running
from tests.support.server_fixtures import node_or_database

STREAMS = ("log-1", "order-1", "payment-1")
BOTH = ["payment-", "order-", "order-1"]


node = node_or_database(partitions=1, beat_s=0.05)


@pytest.fixture
async def client(client):
    for stream in STREAMS:
        await client.append(stream, NewEvent.json("Written"))
    return client


async def test_a_group_stores_its_prefixes_and_gets_their_events_and_notices(client):
    handled = []

    @client.consumer("g", prefix=BOTH, notices=True)
    async def handle(event, context):
        notice = Notice.of(event)
        handled.append(event.stream if notice is None else f"-{notice.stream}")

    async with running(handle):
        await caught_up(client)
    for stream in STREAMS:
        await client.append(stream, NewEvent.json("Written"))
    state = await client.group("g").state()
    assert (state.filter, state.lag) == (GroupFilter(notices=True, prefixes=("order-", "payment-")), 2)
    for stream in STREAMS:
        await client.delete(stream)
    async with running(handle):
        await caught_up(client)
    assert handled == ["order-1", "payment-1", "-order-1", "-payment-1"]
    assert (await client.read_mark(0, prefix_mark("g", 1))).position == scope_of("payment-")
