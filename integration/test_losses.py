"""Nodes are killed, paused and restarted under write load, and no acknowledged event is lost.

Failover time depends on the machine's load; `allsource drill` and `scripts/netfaults` measure it. These
tests check which timeouts a failover waits for: a timeout that must not matter is set longer than the
test's own (`harness.DEADLINE_S` for requests).
"""

import fcntl
import subprocess
import time
from pathlib import Path
from random import Random
from typing import IO

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.processes import NodeProcess, node_command
from allsource.cli.drill.history import REJECTED, UNKNOWN
from allsource.cli.drill.rounds import ACCEPT_TIMEOUT_S, KILL, PAUSE, run_round
from allsource.cli.drill.writers import Writers
from allsource.storage.model.partition import partition_of
from integration.harness import (
    PARTITIONS,
    PATIENCE_S,
    QUICK_SUSPICION,
    Clusters,
    append_body,
    ask,
    end,
    faults,
    wait_for,
    written_to,
)

UNSUSPECTING = "60s"
"""A suspicion timeout so long that the test fails before any node is suspected."""
SEED = 20260801
PAUSE_S = 0.04
"""The writers' pause, as short as in a drill, so that every fault meets appends in flight."""


@pytest.mark.fresh
async def test_a_killed_leader_is_replaced_at_once_and_nothing_is_lost(clusters: Clusters) -> None:
    """Failover does not wait for the suspicion timeout, because closed connections reveal the exit."""
    cluster = await clusters.start(3, partitions=32, suspicion_timeout=UNSUSPECTING)
    assert cluster.settings.suspicion_timeout_ms > 1000 * ACCEPT_TIMEOUT_S
    (victim,) = Random(SEED).sample(cluster.ids, 1)
    status = await cluster.status(victim)
    assert status is not None
    assert status.owned_by(victim)
    async with written_to(cluster, SEED, PAUSE_S) as writers:
        killed_at = writers.now()
        cluster.kill(victim)
        assert await writers.all_accept(killed_at, ACCEPT_TIMEOUT_S) == []
    cluster.start(victim)
    await cluster.ready(victim)
    assert await faults(cluster, writers.history) == []


async def test_a_paused_leader_is_replaced_and_acknowledges_nothing_stale(clusters: Clusters) -> None:
    """After the first round the writers' map is stale, so other nodes forward their requests to the paused
    node. Those requests must end when it loses leadership, not at their deadlines."""
    cluster = await clusters.start(3, suspicion_timeout=QUICK_SUSPICION)
    async with written_to(cluster, SEED, PAUSE_S) as writers:
        random = Random(SEED)
        for _ in range(3):
            (victim,) = random.sample(cluster.ids, 1)
            paused_at = writers.now()
            cluster.nodes[victim].pause()
            assert await writers.all_accept(paused_at, PATIENCE_S) == []
            await _none_waits(cluster, writers, writers.now())
            cluster.nodes[victim].resume()
            await cluster.caught_up(victim)
            await cluster.settled()
    assert await faults(cluster, writers.history) == []


async def _none_waits(cluster: ClusterProcess, writers: Writers, since: float) -> None:
    """Wait until every append that was in flight at the given time has finished."""

    async def condition() -> bool:
        attempts = writers.history.attempts
        everybody = {attempt.writer for attempt in attempts}
        return {attempt.writer for attempt in attempts if attempt.ended > since} == everybody

    await wait_for(cluster, condition, "every append that was under way to end")


async def test_nodes_with_unwritable_log_output_lose_nothing_in_failovers(
    clusters: Clusters,
) -> None:
    """Covers `node 2>&1 | tee` whose reader dies, a log on a full disk, and a reader that stalls."""
    cluster = await clusters.adopt(clusters.config(3, suspicion_timeout=QUICK_SUSPICION))
    outputs: dict[str, int | Path] = {"n1": subprocess.PIPE, "n2": Path("/dev/full"), "n3": subprocess.PIPE}
    for node_id, output in outputs.items():
        command = node_command(cluster.config, node_id)
        cluster.nodes[node_id] = NodeProcess(node_id, command, output=output)
    cluster.start()
    fcntl.fcntl(_pipe_of(cluster, "n3"), fcntl.F_SETPIPE_SZ, 4096)  # full after some lines
    await cluster.settled()
    async with written_to(cluster, SEED, PAUSE_S) as writers:
        _pipe_of(cluster, "n1").close()
        random, pids = Random(SEED), [cluster.nodes[node_id].pid for node_id in cluster.ids]
        for number in range(1, 5):
            await run_round(number, PAUSE, cluster, writers, random, 1)
        assert await writers.all_accept(writers.now(), PATIENCE_S) == []
    assert [cluster.nodes[node_id].pid for node_id in cluster.ids] == pids
    assert all(cluster.nodes[node_id].running for node_id in cluster.ids)
    assert await faults(cluster, writers.history) == []
    for node_id in cluster.ids:
        assert await end(cluster, node_id) == 0
    _pipe_of(cluster, "n3").close()


def _pipe_of(cluster: ClusterProcess, node_id: str) -> IO[bytes]:
    node = cluster.nodes[node_id]
    assert isinstance(node, NodeProcess)
    return node.output


async def test_five_nodes_survive_two_kills_at_once(clusters: Clusters) -> None:
    cluster = await clusters.start(5, replication_factor=5)
    async with written_to(cluster, SEED, 2 * PAUSE_S) as writers:
        round_ = await run_round(1, KILL, cluster, writers, Random(SEED), victims=2)
    assert len(round_.victims) == 2
    assert await faults(cluster, writers.history) == []


async def test_killing_all_three_at_once_loses_nothing_acknowledged(clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    async with written_to(cluster, SEED, PAUSE_S) as writers:
        before = len(writers.history.attempts)
        cluster.kill()
        cluster.start()
        await cluster.settled()
        assert await writers.all_accept(writers.now(), PATIENCE_S) == []
    assert before > 0
    assert await faults(cluster, writers.history) == []


async def test_a_rolling_restart_by_sigterm_shows_writers_no_error(clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    async with written_to(cluster, SEED, PAUSE_S) as writers:
        for node_id in cluster.ids:
            assert await end(cluster, node_id) == 0
            cluster.start(node_id)
            await cluster.settled()
    refused = [a for a in writers.history.attempts if a.outcome in (REJECTED, UNKNOWN)]
    assert [(a.writer, a.outcome, a.code) for a in refused] == []
    assert await faults(cluster, writers.history) == []


async def test_requests_fail_fast_without_a_quorum_and_succeed_once_it_returns(clusters: Clusters) -> None:
    cluster = await clusters.start(3, suspicion_timeout=QUICK_SUSPICION)
    path = "/v1/streams/lonely/events"
    assert (await ask(cluster, "n1", path, append_body("before")))[0] == 201
    await cluster.caught_up("n1")

    cluster.kill("n2", "n3")
    await _alone(cluster, "n1")
    for stream in ("lonely", *_one_stream_for_each_owner(cluster)):
        begun = time.monotonic()
        status, refusal = await ask(cluster, "n1", f"/v1/streams/{stream}/events", append_body("refused"))
        assert (status, refusal["error"], refusal["definite"]) == (503, "no_majority", True)
        assert time.monotonic() - begun < PATIENCE_S  # it did not wait for its deadline
    status, page = await ask(cluster, "n1", f"{path}?consistency=local")
    assert (status, [event["data"] for event in page["events"]]) == (200, [{"text": "before"}])

    cluster.start("n2")
    await cluster.ready("n1", "n2")
    for node_id in ("n1", "n2"):
        for stream in ("lonely", *_one_stream_for_each_owner(cluster)):
            assert (await ask(cluster, node_id, f"/v1/streams/{stream}/events", append_body("after")))[
                0
            ] == 201
    status, page = await ask(cluster, "n2", path)
    assert [event["data"]["text"] for event in page["events"]] == ["before", "after", "after"]


async def _alone(cluster: ClusterProcess, node_id: str) -> None:
    """Wait until a node knows that all others are down."""

    async def condition() -> bool:
        status = await cluster.status(node_id)
        assert status is not None
        return all(node.state == "down" for node in status.nodes if node.id != node_id)

    await wait_for(cluster, condition, f"{node_id} to know that it is alone")


def _one_stream_for_each_owner(cluster: ClusterProcess) -> list[str]:
    """For each node, a stream in a partition whose preferred leader it is."""
    found: dict[str, str] = {}
    for number in range(1000):
        stream = f"owned-{number}"
        found.setdefault(cluster.replicas()[partition_of(stream, PARTITIONS)][0], stream)
    assert found.keys() == set(cluster.ids)
    return list(found.values())
