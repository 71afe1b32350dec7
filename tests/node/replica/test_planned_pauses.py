"""When a node lets its storage pause the process."""

import asyncio
import math

import pytest

from allsource.cluster.membership.registry import Readiness
from allsource.node.replica import assembly, planned_pauses
from allsource.storage import pause_gate
from allsource.storage.pause_gate import PauseGate
from tests.node.members import DEADLINE_S, Cluster, until


@pytest.fixture
def gates(monkeypatch):
    gates = {}
    monkeypatch.setattr(assembly, "pause_gate_of", lambda store: gates.setdefault(store, PauseGate()))
    monkeypatch.setattr(pause_gate, "LINGER_S", 0.2)
    monkeypatch.setattr(planned_pauses, "PEERS_WAIT_US", math.inf)
    return gates


async def test_only_repeated_slow_syncs_delay_a_pause(gates):
    async with Cluster(1) as cluster:
        gate, calls = gates[cluster.storages["n1"]], []
        for took_s in (0.001, 0.001, 60):
            gate.record_sync(took_s)
        gate.defer(lambda: calls.append("at once"))
        assert not gate.is_requested
        gate.record_sync(60)
        gate.defer(lambda: calls.append("announced"))
        assert calls == ["at once"]
        await until(lambda: calls == ["at once", "announced"])


@pytest.mark.parametrize("copies", [(), ((0, 0),)], ids=["idle", "all receive copies"])
async def test_a_pause_waits_until_the_successors_are_elected(gates, monkeypatch, copies):
    monkeypatch.setattr(planned_pauses, "HANDOVER_US", math.inf)
    async with Cluster(3) as cluster:
        for each in cluster.members.values():
            each.core.announce_copies(copies)
        gate, member, leaders = gates[cluster.storages["n1"]], cluster.members["n1"], []
        for _ in range(3):
            gate.record_sync(60)
        gate.defer(lambda: leaders.extend(map(member.core.leader_of, member.core.groups)))
        async with asyncio.timeout(DEADLINE_S):
            while not leaders:  # at every stage of the elections
                member.tasks.pauses.poll()
                await asyncio.sleep(0)
        assert set(leaders) == {"n2", "n3"}


async def test_two_nodes_that_announce_together_pause_one_after_the_other(gates):
    async with Cluster(3) as cluster:
        open_gates = []
        for node in ("n1", "n2"):
            gate = gates[cluster.storages[node]]
            for _ in range(3):
                gate.record_sync(60)
            gate.defer(lambda: open_gates.append(sum(each.is_open for each in gates.values())))
            cluster.members[node].tasks.pauses.poll()
        await until(lambda: len(open_gates) == 2)
        assert open_gates == [1, 1]


@pytest.mark.parametrize("end", ["the peer resumes", "the peer is stuck", "the node stops"])
async def test_nodes_take_turns(gates, monkeypatch, end):
    async with Cluster(3) as cluster:
        gate, core = gates[cluster.storages["n1"]], cluster.members["n1"].core

        def pause():
            with gate.pause(math.inf):
                pass

        cluster.members["n2"].driver.expect_pause(True)
        await until(lambda: core.registry.readiness("n2") is Readiness.PAUSES)
        pausing = asyncio.create_task(asyncio.to_thread(pause))
        await until(lambda: gate.is_requested)
        cluster.members["n1"].tasks.pauses.poll()
        assert (core.registry.readiness("n1"), pausing.done()) == (Readiness.WILLING, False)
        if end == "the peer resumes":
            cluster.members["n2"].driver.expect_pause(False)
        elif end == "the peer is stuck":
            monkeypatch.setattr(planned_pauses, "PEERS_WAIT_US", 0)
        else:
            cluster.members["n1"].tasks.stop()
        await until(pausing.done)
