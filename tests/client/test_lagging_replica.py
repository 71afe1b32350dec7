"""A new subscription reflects what was acknowledged before it, even if a replica has not received that."""

import asyncio

import aiohttp
import pytest

from allsource import NewEvent
from allsource.node.replica.driver import Driver
from allsource.storage.model.partition import partition_of
from tests.support.followers import messages
from tests.support.nodes import Nodes, settings_in, until_caught_up

pytestmark = pytest.mark.long

STREAM = "customer-{7}"


@pytest.fixture
def lagging(monkeypatch):
    """The drivers of the nodes that receive no entries from their peers."""
    drivers = set()
    deliver = Driver.messages

    def unless_lagging(driver, peer, received):
        if driver not in drivers:
            deliver(driver, peer, received)

    monkeypatch.setattr(Driver, "messages", unless_lagging)
    return drivers


@pytest.fixture
async def nodes(tmp_path, lagging):
    """Three nodes that have all stored the first event of the stream."""
    async with Nodes(settings_in(tmp_path, 3)) as nodes:
        await nodes.shows(
            "n1", lambda view: all(one["owner"] == one["wanted"][0] for one in view["partitions"])
        )
        async with nodes.client() as client:
            token = (await client.append(STREAM, NewEvent.json("Born", "personal"))).token
        for node_id in nodes.running:
            status, _ = await nodes.http(
                node_id, f"/v1/streams/{STREAM}/events?consistency=local&token={token}"
            )
            assert status == 200
        yield nodes
        lagging.clear()


def selections(nodes):
    return [
        {"stream": STREAM},
        {"tag": "7"},
        {"partition": partition_of(STREAM, nodes.settings.partitions)},
    ]


async def natively(client, selection):
    async with client.subscribe(**selection) as subscription:
        return [(event.version, event.erased) for event in (await until_caught_up(subscription))[0]]


async def over_http(nodes, node_id, selection):
    async with aiohttp.ClientSession(f"http://127.0.0.1:{nodes.settings.node(node_id).http_port}") as http:
        found = await messages(http, **selection)
    return [(one.data["version"], one.data.get("erased", False)) for one in found if one.kind == "event"]


@pytest.fixture
async def follower(nodes, lagging):
    """A follower that lacks the erasure of the first event, and the second event."""
    _, view = await nodes.http("n1", "/v1/cluster")
    leader = view["partitions"][partition_of(STREAM, nodes.settings.partitions)]["owner"]
    follower = min(nodes.running.keys() - {leader})
    lagging.add(nodes.running[follower].parts.participation.member.driver)
    async with nodes.client() as client:
        await client.erase(STREAM)
        await client.append(STREAM, NewEvent.json("Left", {}))
    _, page = await nodes.http(follower, f"/v1/streams/{STREAM}/events?consistency=local")
    assert [event["data"] for event in page["events"]] == ["personal"]
    return follower


async def test_a_client_delivers_no_erased_data(nodes, follower):
    async with nodes.client() as client:
        found = await asyncio.gather(*[natively(client, selection) for selection in selections(nodes)])
    assert found == [[(1, True), (2, False)]] * 3


async def test_the_lagging_node_delivers_no_erased_data_over_http(nodes, follower):
    for selection in selections(nodes):
        assert await over_http(nodes, follower, selection) == [(1, True), (2, False)]


async def test_without_a_quorum_a_replica_delivers_what_it_has(nodes):
    await nodes.stop("n2", "n3")
    async with nodes.client("n1") as client:
        for selection in selections(nodes):
            assert await natively(client, selection) == [(1, False)]
            assert await over_http(nodes, "n1", selection) == [(1, False)]
