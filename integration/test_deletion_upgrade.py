"""Deletion in a cluster with nodes of release 103af6a, which cannot read deletion records."""

from __future__ import annotations

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.client import Client, NewEvent, UpgradeRequired
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, ask, end, wait_for
from tests.releases.builds import FORMAT_2, build_of, upgrade
from tests.support.cluster_files import file_of

pytestmark = pytest.mark.tooling

STREAMS = [f"order-{number}" for number in range(12)]
REFUSAL = "cannot read deletion records"


def client_of(cluster: ClusterProcess) -> Client:
    return Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S)


async def fill(cluster: ClusterProcess) -> None:
    async with client_of(cluster) as client:
        for stream in STREAMS:
            await client.append(stream, [NewEvent.json("T", 1), NewEvent.json("T", 2)])


async def is_refused(cluster: ClusterProcess, node_id: str) -> None:
    async def has_logged() -> bool:
        return REFUSAL in cluster.log(node_id)

    await wait_for(cluster, has_logged, f"{node_id} to log why it is refused")


async def test_deletion_waits_for_the_last_upgrade_and_then_excludes_the_release(
    clusters: Clusters,
) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=3))
    build_of(FORMAT_2).put_into(cluster, "n3")
    await cluster.start_all()
    await fill(cluster)
    async with client_of(cluster) as client:
        assert len({(await client.stream_info(stream)).partition for stream in STREAMS}) == 3
        for stream in STREAMS:  # n3 leads some of them
            with pytest.raises(UpgradeRequired) as refused:
                await client.delete(stream)
            assert refused.value.details["nodes"] == ["n3"]
            status, error = await ask(cluster, "n1", f"/v1/streams/{stream}/erase", {})
            assert (status, error["error"], error["nodes"]) == (409, "upgrade_required", ["n3"])
            assert [event.json() async for event in client.stream(stream)] == [1, 2]

    assert await end(cluster, "n3") == 0
    assert (await ask(cluster, "n1", f"/v1/streams/{STREAMS[0]}/erase", {}))[0] == 409
    upgrade(cluster, "n3")
    cluster.start("n3")
    await cluster.settled()
    cluster.kill()
    cluster.lose("n3")
    cluster.start("n1", "n2")  # they remember that n3 was upgraded
    await cluster.ready("n1", "n2")
    async with client_of(cluster) as client:
        for stream in STREAMS:
            await client.truncate(stream, 2)

    build_of(FORMAT_2).put_into(cluster, "n3")  # its own store has no deletions, so it starts
    cluster.start("n3")
    await is_refused(cluster, "n3")
    assert (await ask(cluster, "n1", f"/v1/streams/{STREAMS[0]}/erase", {}))[0] == 200

    assert await end(cluster, "n3") == 0
    upgrade(cluster, "n3")
    cluster.found("n3")
    cluster.start("n3")
    await cluster.settled()
    await cluster.caught_up("n3")
    for stream in STREAMS:
        assert (await ask(cluster, "n3", f"/v1/streams/{stream}?consistency=local"))[1][
            "first_version"
        ] == 2


async def test_the_release_cannot_join_a_cluster_with_deletions(clusters: Clusters) -> None:
    """Only one of the two members has a deletion, and the newcomer asks both."""
    cluster = await clusters.adopt(clusters.config(3, partitions=2, replication_factor=1))
    founders = await clusters.adopt(file_of(cluster, "n1", "n2"))
    await founders.start_all()
    await fill(founders)
    async with client_of(founders) as client:
        await client.delete(STREAMS[0])
    build_of(FORMAT_2).put_into(cluster, "n3")
    cluster.start("n3")
    await is_refused(cluster, "n3")
    views = [(await ask(founders, node_id, "/v1/cluster"))[1] for node_id in founders.ids]
    assert sorted(view["has_deletions"] for view in views) == [False, True]
    assert [len(view["nodes"]) for view in views] == [2, 2]
