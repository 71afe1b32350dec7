"""The only founder of a cluster from 103af6a loses its disk in the middle of a rolling upgrade."""

from __future__ import annotations

import shutil

from allsource.cli.control.processes import NodeProcess, node_command, until
from integration.harness import PATIENCE_S, Clusters, append_body, ask, end, shell, wait_for
from tests.releases.builds import FORMAT_2, build_of, upgrade
from tests.support.cluster_files import file_of


async def test_a_wiped_founder_is_rejected_by_old_peers_and_replaced_with_its_one_node_file(
    clusters: Clusters,
) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=2))
    alone, directory = file_of(cluster, "n1"), cluster.config.parent
    build_of(FORMAT_2).put_into(cluster)
    cluster.nodes["n1"] = build_of(FORMAT_2).node(alone, "n1")
    cluster.start("n1")
    await cluster.ready("n1")
    assert (await ask(cluster, "n1", "/v1/streams/s/events", append_body()))[0] == 201
    cluster.start("n2", "n3")
    await cluster.ready()
    await shell("allsource cluster apply cluster.yaml --yes", directory)

    cluster.kill("n1")
    cluster.nodes["n1"] = NodeProcess("n1", node_command(alone, "n1"), output=directory / "n1.log")
    for _ in range(5):
        shutil.rmtree(cluster.settings.node("n1").data_dir)
        before = len(cluster.log("n1"))
        cluster.start("n1")
        await until(lambda: "cluster replace n1" in cluster.log("n1")[before:], PATIENCE_S, "a refusal")  # noqa: B023
        if "--ignore-cluster" not in cluster.log("n1")[before:]:
            break
        # The peers dialled late on a busy machine, and stopped it afterwards.
        await cluster.ended("n1", timeout_s=PATIENCE_S)

    await wait_for(cluster, lambda: cluster.status("n1"), "n1 to answer")
    assert (await ask(cluster, "n1", "/v1/streams/s/events", append_body()))[0] == 503

    for node_id in ("n2", "n3"):
        assert await end(cluster, node_id) == 0
        upgrade(cluster, node_id)
        cluster.start(node_id)
    await cluster.ready("n2", "n3")
    await shell("allsource cluster replace n1 --yes --config cluster.yaml", directory)
    await cluster.ready()
    assert len((await ask(cluster, "n1", "/v1/streams/s/events"))[1]["events"]) == 1

    async def have_one_id() -> bool:
        found = {(await cluster.status(node_id)).founding_id for node_id in cluster.ids}
        return len(found) == 1 and "" not in found

    await wait_for(cluster, have_one_id, "all nodes to have the same founding id")
