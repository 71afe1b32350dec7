"""A cluster with in-memory storage: a killed node loses its state, and must not rejoin as the same replica.

RULES.md rule 9: a restarted node has lost its votes and its log, so it may neither vote nor acknowledge.
The other nodes continue as long as they form a quorum without it.
"""

import asyncio
import json

import pytest

from allsource.cli.control.cluster import ClusterProcess
from integration.harness import PATIENCE_S, Clusters, append_body, ask, wait_for, written_to
from tests.support.command_line import allsource

STREAMS = [f"s-{number}" for number in range(48)]
"""Enough streams to cover partitions of every leader."""


async def test_a_restarted_node_is_rejected_and_never_votes_or_acknowledges(clusters: Clusters) -> None:
    cluster = await clusters.start(3, storage={"backend": "memory"})
    for stream in STREAMS:
        assert (await ask(cluster, "n1", f"/v1/streams/{stream}/events", append_body("before")))[0] == 201

    async with written_to(cluster) as writers:
        cluster.kill("n3")
        said_before = len(cluster.log("n3"))
        cluster.start("n3")
        await _refused_on_both_sides(cluster, said_before)
        assert await writers.all_accept(writers.now(), PATIENCE_S) == []  # the quorum continues
    assert "rejoins only after `allsource cluster replace`" in cluster.log("n3")[said_before:]
    status, answer = await ask(cluster, "n3", "/health/ready")
    assert status == 503
    assert "identity_changed" in answer["message"]
    assert "with its storage in memory" in answer["message"]
    status, answer = await ask(cluster, "n3", "/v1/streams/s-0/events", append_body("to the newcomer"))
    assert (status, answer["error"], answer["definite"]) == (503, "no_owner", True)

    # Only n1 and the restarted node remain. Its vote or acknowledgement would complete a quorum.
    cluster.kill("n2")
    await _seen_down(cluster, "n1", "n2")
    for stream in STREAMS:
        status, answer = await ask(cluster, "n1", f"/v1/streams/{stream}/events", append_body("refused"))
        assert (status, answer["error"], answer["definite"]) == (503, "no_majority", True)
        status, page = await ask(cluster, "n1", f"/v1/streams/{stream}/events?consistency=local")
        assert (status, [event["data"]["text"] for event in page["events"]]) == (200, ["before"])
    view = (await ask(cluster, "n3", "/v1/cluster"))[1]
    assert {(one["term"], one["commit_index"], one["owner"]) for one in view["partitions"]} == {
        (0, 0, None)
    }
    assert "leads" not in cluster.log("n3")[said_before:]


async def _refused_on_both_sides(cluster: ClusterProcess, said_before: int) -> None:
    async def refused() -> bool:
        here = cluster.log("n3")[said_before:]
        there = cluster.log("n1") + cluster.log("n2")
        return here.count("identity_changed") >= 2 and there.count("node n3 was replica") >= 2

    await wait_for(cluster, refused, "all three to say that n3 is another one now")
    assert "`allsource cluster replace n3`" in cluster.log("n3")[said_before:], "it says what helps"


async def _seen_down(cluster: ClusterProcess, node_id: str, other: str) -> None:
    async def down() -> bool:
        status = await cluster.status(node_id)
        assert status is not None
        return {node.id: node.state for node in status.nodes}[other] == "down"

    await wait_for(cluster, down, f"{node_id} to know that {other} is down")


async def test_memory_storage_never_claims_to_fsync(clusters: Clusters) -> None:
    cluster = await clusters.start(3, storage={"backend": "memory"})
    view = (await ask(cluster, "n2", "/v1/cluster"))[1]
    assert (view["storage"], view["durability"]) == ("memory", "memory")
    meaning = "survives the loss of 1 of its 3 processes"
    assert meaning in view["durability_means"]
    status = await asyncio.to_thread(allsource, "status", "--config", cluster.config)
    assert "storage memory, durability memory" in status.stdout
    assert meaning in status.stdout
    check = await asyncio.to_thread(allsource, "config", "check", cluster.config)
    assert meaning in check.stdout
    assert "durability=memory" in cluster.log("n2")
    assert "fsync" not in status.stdout + check.stdout + cluster.log("n2") + str(view)


@pytest.mark.parametrize(
    ("nodes", "factor", "rounds"), [(3, 3, 1), pytest.param(5, 5, 2, marks=pytest.mark.slow)]
)
async def test_the_drill_kills_without_restarting_as_long_as_a_majority_is_left(
    clusters: Clusters, nodes: int, factor: int, rounds: int
) -> None:
    config = clusters.config(nodes, replication_factor=factor, partitions=32)  # for 100 writes in one round
    done = await asyncio.to_thread(
        allsource, "drill", "kill-node", "--config", config, "--backend", "memory", "--json"
    )
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert (report["ok"], report["faults"], report["storage"]) == (True, [], "memory")
    assert f"{rounds} of 5 rounds" in report["remark"]
    assert report["writes"]["acknowledged"] > 100
    killed = [victim for round_ in report["rounds"] for victim in round_["victims"]]
    assert len(killed) == len(set(killed)) == rounds
    assert report["copies_compared"] == 32 * (1 + nodes - rounds)  # each leader, and all survivors
    assert "not started again" in done.stderr


async def test_a_drill_does_not_shrink_a_running_cluster_in_memory(clusters: Clusters) -> None:
    config = clusters.config(3, storage={"backend": "memory"})
    done = await asyncio.to_thread(allsource, "drill", "kill-node", "--config", config, "--running")
    assert done.returncode == 2
    assert "leave out --running" in done.stderr


async def test_a_launch_does_not_restart_an_in_memory_node(clusters: Clusters) -> None:
    config = clusters.config(3, storage={"backend": "memory"})
    done = await asyncio.to_thread(allsource, "launch", config, "--restart")
    assert done.returncode == 2
    assert "rejoins only after `allsource cluster replace`" in done.stderr
