"""Nodes join, leave and are replaced under write load: nothing is lost, and no append fails."""

import re
import shutil
import signal
from collections import Counter

import pytest
import yaml

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.drill.history import ACKNOWLEDGED, CONFLICT, History
from allsource.cli.members.api import ClusterApi
from allsource.client import Client, NewEvent
from allsource.node.replica.exit import EXIT_LEFT
from integration.harness import (
    CLIENT_SECRET,
    CROWDED_SUSPICION,
    PATIENCE_S,
    Clusters,
    end,
    faults,
    shell,
    written_to,
)
from tests.support.cluster_files import file_of, founded
from tests.support.command_line import launched

SEED = 20261218


async def allsource(cluster: ClusterProcess, line: str) -> str:
    """Run `allsource cluster ...`, which must succeed, and return its output."""
    return await shell(f"allsource cluster {line}", cluster.config.parent)


async def shares(cluster: ClusterProcess) -> tuple[list[int], list[int]]:
    """The number of partitions that each node leads, and the number that it stores, in descending order."""
    status = await cluster.status(cluster.present[0])
    assert status is not None
    kept = Counter(node for one in status.partitions for node in one.wanted)
    return (
        sorted(Counter(status.owners()).values(), reverse=True),
        sorted(kept.values(), reverse=True),
    )


def failed(history: History) -> list[str]:
    """Appends that were neither acknowledged nor in conflict with another writer."""
    return [
        f"{attempt.writer} at {attempt.started:.3f} s: {attempt.outcome}"
        for attempt in history.attempts
        if attempt.outcome not in (ACKNOWLEDGED, CONFLICT)
    ]


async def test_two_nodes_join_three_under_writers(clusters: Clusters) -> None:
    cluster = await founded(clusters, 5, 3, partitions=10)
    async with written_to(cluster, SEED) as writers:
        plan = await allsource(cluster, f"apply {cluster.config} --yes --no-wait")
        assert re.search(r"^n4 +joins +- +0 -> 6 ", plan, re.MULTILINE), plan
        assert "12 replicas to create" in plan
        cluster.found("n4", "n5")
        cluster.start("n4", "n5")
        await allsource(cluster, f"apply {cluster.config} --yes")  # no change: waits for completion
    await cluster.settled()
    assert await shares(cluster) == ([2] * 5, [6] * 5)
    assert failed(writers.history) == []
    assert await faults(cluster, writers.history) == []


@pytest.mark.alone
async def test_one_node_grows_to_eight_and_shrinks_to_three(clusters: Clusters) -> None:
    """The cluster keeps its data, and writers run throughout."""
    cluster = await founded(clusters, 8, 1, suspicion_timeout=CROWDED_SUSPICION)
    async with written_to(cluster, SEED) as writers:
        for size in (3, 8, 4, 3):
            wanted, present = cluster.ids[:size], cluster.present
            config = file_of(cluster, *wanted)
            newcomers = [node_id for node_id in wanted if node_id not in present]
            gone = [node_id for node_id in present if node_id not in wanted]
            await allsource(cluster, f"apply {config} --yes --no-wait")
            cluster.found(*newcomers)
            if newcomers:
                cluster.start(*newcomers)
            await allsource(cluster, f"apply {config} --yes")
            if gone:
                await cluster.ended(*gone, timeout_s=PATIENCE_S)
                cluster.lose(*gone)
            await cluster.settled()
            owned, kept = await shares(cluster)
            assert max(owned) - min(owned) <= 1
            assert max(kept) - min(kept) <= 1
    assert failed(writers.history) == []
    assert await faults(cluster, writers.history) == []


async def test_a_cluster_moves_to_new_machines_as_apply_advises(clusters: Clusters) -> None:
    cluster = await founded(clusters, 4, 2, partitions=4, replication_factor=1)
    async with Client(cluster.addresses[:2], secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        for number in range(20):
            await client.append(f"s-{number}", NewEvent.json("T", number))
    new = cluster.config.with_name("new.yaml")
    settings = yaml.safe_load(cluster.config.read_text())
    new.touch(mode=0o600)
    new.write_text(yaml.safe_dump({**settings, "nodes": settings["nodes"][2:]}))

    mistake = await clusters.adopt(new)
    await mistake.start_all()
    refusal = await shell(f"! allsource cluster apply {new} --yes 2>&1", new.parent)
    assert "nothing was changed" in refusal
    for node in mistake.settings.nodes:
        await end(mistake, node.id)
        shutil.rmtree(node.data_dir)

    await allsource(cluster, f"apply {cluster.config} --yes --no-wait")
    cluster.found("n3", "n4")
    cluster.start("n3", "n4")
    await cluster.ready("n3", "n4")
    for _ in range(2):
        await allsource(cluster, f"apply {new} --yes")
    await cluster.ended("n1", "n2", timeout_s=PATIENCE_S)
    cluster.lose("n1", "n2")
    async with Client(cluster.addresses[2:], secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        assert sorted([event.json() async for event in client.scan()]) == list(range(20))


async def test_a_launch_lets_new_nodes_join_and_explains_how_to_remove_others(clusters: Clusters) -> None:
    cluster = await clusters.adopt(clusters.config(4))
    for size in (3, 4, 3):
        async with launched(file_of(cluster, *cluster.ids[:size])) as launch:
            await launch.until(lambda: bool(launch.told("ready")), "the cluster to be ready")
            if size == 4:
                await allsource(cluster, f"apply {cluster.config} --yes")  # waits until n4 has its share
                status = await cluster.status("n1")
                assert status is not None
                assert {node.membership for node in status.nodes} == {"member"}
                assert len(status.owned_by("n4")) == 2
            launch.process.send_signal(signal.SIGTERM)
            assert await launch.ended() == 0
    (advice,) = launch.told("advice")
    assert "does not name: n4" in advice["line"]
    assert "allsource cluster remove n4 --config " in advice["line"]


async def test_a_member_is_drained_and_leaves_under_writers(clusters: Clusters) -> None:
    cluster = await clusters.start(4)
    async with written_to(cluster, SEED) as writers:
        await allsource(cluster, f"remove n2 --yes --config {cluster.config}")
        await cluster.ended("n2", timeout_s=PATIENCE_S)
        assert cluster.nodes["n2"].exit_status == EXIT_LEFT
        cluster.start("n2")  # as a service manager may
        await cluster.ended("n2", timeout_s=PATIENCE_S)
        assert cluster.nodes["n2"].exit_status == EXIT_LEFT
        cluster.lose("n2")
    await cluster.settled()
    assert await shares(cluster) == ([3, 3, 2], [8, 8, 8])
    assert failed(writers.history) == []
    assert await faults(cluster, writers.history) == []


async def test_a_member_leaves_a_newly_founded_cluster(clusters: Clusters) -> None:
    """The change arrives before the leader has stored the founding map, unless the machine is slow."""
    cluster = await clusters.start(4)
    async with ClusterApi(cluster.settings) as api:
        await api.change("remove", {"map_version": 0, "node": "n2"})

    async def has_left() -> bool:
        return cluster.nodes["n2"].exit_status == EXIT_LEFT

    await cluster.until(has_left, "n2 to leave", PATIENCE_S)
    cluster.lose("n2")


async def test_a_wiped_disk_is_replaced_under_writers(clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    async with written_to(cluster, SEED) as writers:
        await end(cluster, "n2")
        shutil.rmtree(cluster.settings.node("n2").data_dir)
        cluster.start("n2")

        async def is_refused() -> bool:
            return "allsource cluster replace n2" in cluster.log("n2")

        await cluster.until(is_refused, "n2 to say what to type")
        await allsource(cluster, f"replace n2 --yes --config {cluster.config}")
    await cluster.settled()
    assert await faults(cluster, writers.history) == []
