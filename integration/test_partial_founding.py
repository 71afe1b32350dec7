"""`allsource cluster found` with real nodes: a cluster starts with a machine missing, and only one does."""

import shutil

import aiohttp
import pytest

from allsource.cli.control.cluster import ClusterProcess
from integration.harness import PATIENCE_S, Clusters, append_body, ask, enable_tls, shell, wait_for

PATH = "/v1/cluster/found"
STREAM = "/v1/streams/s/events"


async def found(cluster: ClusterProcess, arguments: str, status: int = 0) -> str:
    """Run the command, which must exit with `status`, and return all that it prints."""
    line = f"allsource cluster found --config cluster.yaml {arguments} 2>&1; test $? = {status}"
    return await shell(line, cluster.config.parent)


async def founding_ids(cluster: ClusterProcess, *node_ids: str) -> set[str]:
    """The founding ids of these nodes, once each of them responds."""
    for node_id in node_ids:
        await wait_for(cluster, lambda node_id=node_id: cluster.status(node_id), f"{node_id} to respond")
    return {(await ask(cluster, node_id, "/v1/cluster"))[1]["founding_id"] for node_id in node_ids}


async def test_two_nodes_found_the_cluster_and_the_third_joins_and_votes(clusters: Clusters) -> None:
    cluster = await clusters.adopt(await enable_tls(clusters.config(3, partitions=3)))
    cluster.start("n1", "n2")
    await found(cluster, "--without n3 --dry-run")
    assert await founding_ids(cluster, "n1", "n2") == {""}
    assert "allsource cluster found" in cluster.log("n1")

    await found(cluster, "--without n3 --yes")
    await cluster.ready("n1", "n2")
    assert (await ask(cluster, "n1", STREAM, append_body()))[0] == 201
    (founding_id,) = await founding_ids(cluster, "n1", "n2")
    assert "nothing was changed" in await found(cluster, "--without n3 --yes")

    cluster.kill("n1", "n2")
    cluster.start()
    await cluster.settled()
    await cluster.caught_up("n3")
    cluster.kill("n1")
    await cluster.ready("n2", "n3")
    assert (await ask(cluster, "n3", STREAM, append_body()))[0] == 201
    assert len((await ask(cluster, "n3", STREAM))[1]["events"]) == 2
    assert await founding_ids(cluster, "n2", "n3") == {founding_id}
    assert "nothing was changed" in await found(cluster, "--without n1 --yes")


async def test_a_machine_is_left_out_with_all_its_processes(clusters: Clusters) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=4, processes={"n1": 2, "n3": 2}))
    cluster.start("n1", "n1-2", "n2")
    assert "without n3, n3-2" in await found(cluster, "--without n3 --yes")
    await cluster.ready("n1", "n1-2", "n2")
    cluster.start("n3", "n3-2")
    await cluster.settled()
    assert len(await founding_ids(cluster, *cluster.ids) - {""}) == 1


@pytest.mark.parametrize("completed_by", ["a repeat", "the missing node"])
async def test_an_interrupted_founding_admits_no_other_and_can_be_completed(
    clusters: Clusters, completed_by: str
) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=3))
    cluster.start("n1", "n2")
    await found(cluster, "--without n3 --dry-run")
    request = {"without": ["n3"]}
    request["replica_id"] = (await ask(cluster, "n2", PATH, request))[1]["replica_id"]
    async with (
        aiohttp.ClientSession() as unsigned,
        unsigned.post(cluster.url("n2", PATH), json=request) as r,
    ):
        assert (await r.json())["error"] == "not_signed"
    assert (await ask(cluster, "n2", PATH, request))[1]["state"] == "agreed"

    cluster.kill("n1", "n2")
    cluster.start("n2", "n3")
    await found(cluster, "--without n1 --yes", status=1)
    assert await founding_ids(cluster, "n2", "n3") == {""}

    if completed_by == "a repeat":
        cluster.kill("n3")
        cluster.start("n1")
        await found(cluster, "--without n3 --yes")
        cluster.start("n3")
    else:
        cluster.start("n1")
    await cluster.settled()
    assert len(await founding_ids(cluster, *cluster.ids) - {""}) == 1


async def test_wiped_nodes_do_not_found_a_cluster_that_a_survivor_remembers(clusters: Clusters) -> None:
    cluster = await clusters.start(3, partitions=2)
    cluster.kill("n1", "n2")
    for node_id in ("n1", "n2"):
        shutil.rmtree(cluster.settings.node(node_id).data_dir)
    cluster.start("n1", "n2")
    assert "already exists" in await found(cluster, "--without n3 --yes", status=1)

    async def has_heard() -> bool:
        return "already exists" in cluster.log("n1")

    await wait_for(cluster, has_heard, "n3 to reach n1")
    cluster.kill("n3")
    assert "already exists" in await found(cluster, "--without n3 --yes", status=1)
    assert await founding_ids(cluster, "n1", "n2") == {""}


async def test_a_survivor_that_was_down_keeps_its_data_and_stops_the_second_cluster(
    clusters: Clusters,
) -> None:
    """The case that no node can detect, in which the operator's declaration is wrong."""
    cluster = await clusters.start(3, partitions=2)
    (first,) = await founding_ids(cluster, "n3")
    cluster.kill()
    for node_id in ("n1", "n2"):
        shutil.rmtree(cluster.settings.node(node_id).data_dir)
    cluster.start("n1", "n2")
    await found(cluster, "--without n3 --yes")
    cluster.start("n3")
    await cluster.ended("n1", "n2", timeout_s=PATIENCE_S)
    assert [cluster.nodes[node_id].exit_status for node_id in ("n1", "n2")] == [73, 73]
    assert await founding_ids(cluster, "n3") == {first}


async def test_a_node_that_never_comes_can_be_removed(clusters: Clusters) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=2))
    cluster.start("n1", "n2")
    await found(cluster, "--without n3 --yes")
    await cluster.ready("n1", "n2")
    await shell("allsource cluster remove n3 --yes --config cluster.yaml", cluster.config.parent)
    assert [node["id"] for node in (await ask(cluster, "n1", "/v1/cluster"))[1]["nodes"]] == ["n1", "n2"]
    assert (await ask(cluster, "n1", STREAM, append_body()))[0] == 201
