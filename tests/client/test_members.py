"""A client finds the nodes that join the cluster while it is connected."""

import asyncio
from typing import Any

import pytest

from allsource.client import Client, NewEvent
from allsource.client.cluster_map import members_in
from tests.client.fake_node import SECRET, FakeCluster, FakeNode


async def test_a_joining_node_is_connected_and_receives_requests() -> None:
    cluster = await FakeCluster("n1").start()
    joins = FakeNode("n4", cluster.store, {})
    try:
        async with Client.connect(cluster["n1"].address, secret=SECRET) as client:
            await client.append("s", NewEvent.json("Began"))
            await joins.start()
            cluster.own(lambda partition: "n4")
            cluster.store.view["nodes"] = [{"id": "n4", "address": joins.address}]
            while not joins.requests:  # the client refreshes the map only while it has calls
                await client.append("s", NewEvent.json("GoesOn"))
                await asyncio.sleep(0.01)
    finally:
        await joins.kill()
        await cluster.stop()


@pytest.mark.parametrize(
    "nodes", [None, {}, [1, {}, {"id": 1, "address": "h:1"}, {"id": "n1"}, {"id": "n1", "address": "h"}]]
)
def test_malformed_node_entries_are_ignored(nodes: Any) -> None:
    assert members_in({"nodes": nodes}) == {}
    assert members_in({"nodes": [*(nodes or ()), {"id": "n2", "address": "[::1]:7101"}]}) == {
        "n2": ("::1", 7101)
    }
