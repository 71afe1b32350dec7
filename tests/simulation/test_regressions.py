"""Bugs that the simulation found in the core, each with the schedule that shows it.

Each schedule passes, and fails with the mutant that restores the bug. The relevant parts of each plan are
written out instead of drawn from a seed, because a seed's plan changes with every new kind of fault.
"""

from dataclasses import replace

import pytest

from tests.simulation.draw import draw_plan
from tests.simulation.plan import DiskPlan, Fault, NetworkPlan, Plan
from tests.simulation.run import run_plan


def _small(seed: int, **changes: object) -> Plan:
    """The base plan: three nodes, a reliable network, one partition and no faults."""
    calm = replace(
        draw_plan(seed, "calm"),
        nodes=3,
        partitions=1,
        replication_factor=3,
        network=NetworkPlan(),
        disk=DiskPlan(),
        skew=(1.0, 1.0, 1.0),
        faults=(),
    )
    return replace(calm, **changes)  # type: ignore[arg-type]


def _one_replica() -> Plan:
    """Rule 1, seed 4: a sole voter led before its own vote was durable, and led the same term again after a
    crash."""
    crashes = tuple(
        Fault("crash", at_us, 20_000, (at_us // 100_000 % 3,)) for at_us in range(50_000, 900_000, 50_000)
    )
    return _small(4, partitions=3, replication_factor=1, faults=crashes)


def _slow_disks() -> Plan:
    """Rule 13, seeds 10 to 12: with a sync as long as the pause between two elections, candidates
    superseded each other's votes indefinitely."""
    plan = _small(10)
    return replace(plan, disk=DiskPlan(plan.consensus.suspicion_us // 4, 1000))


def _hand_overs_on_slow_disks() -> Plan:
    """Rule 13, seed 300897: with a sync longer than a retry, the target of a leadership transfer abandoned
    its candidacy before a vote could arrive. Another node was elected terms later, and its transfer failed
    too."""
    plan = _small(16, nodes=5, replication_factor=5, skew=(1.0,) * 5, minority="crash")
    suspicion_us = plan.consensus.suspicion_us
    return replace(plan, seed=2, duration_us=4 * suspicion_us, disk=DiskPlan(suspicion_us // 6, 1000))


@pytest.mark.parametrize(
    ("plan", "mutant"),
    [
        (_one_replica(), "rule-1-sole-voter"),
        (_slow_disks(), "rule-13-no-back-off"),
        (_hand_overs_on_slow_disks(), "rule-13-blind-to-syncs"),
    ],
    ids=["one_replica", "slow_disks", "hand_overs_on_slow_disks"],
)
def test_a_regression_schedule_passes_and_fails_with_its_mutant(plan: Plan, mutant: str) -> None:
    timings = (replace(plan, seed=seed) for seed in range(plan.seed, plan.seed + 50))
    failing = next((timing for timing in timings if run_plan(timing, mutant).failed), None)
    assert failing is not None, "the schedule no longer shows what it is kept for"
    assert run_plan(failing).complaint == ""


def test_a_node_that_drops_a_replica_no_longer_leads_it() -> None:
    """Guards against a bug in the simulated node (seed 900017): it counted as the leader of a corrupt
    replica until its next loop iteration, and acknowledgements were compared with the new replica's empty
    log."""
    plan = _small(1, founders=3, minority="as_is", turn_us=5000, real_node=False, duration_us=2_000_000)
    load = replace(plan.load, clients=6, think_us=3000, operations=600, reads=0.0)
    renewals = tuple(Fault("renew", at_us, 1, (0,)) for at_us in range(200_000, 2_000_000, 100_000))
    assert run_plan(replace(plan, load=load, disk=DiskPlan(50, 3000), faults=renewals)).complaint == ""


def test_a_disk_repaired_while_its_node_is_paused_syncs_once() -> None:
    """Guards against a bug in the simulated disk: a sync that had completed while the process was paused
    completed again, and the writes that it had not covered were never synced or reported."""
    plan = _small(9)
    plan = replace(
        plan,
        load=replace(plan.load, clients=6, think_us=3000, operations=300, timeout_us=100_000),
        minority="isolate",
        faults=tuple(
            fault
            for number, at_us in enumerate(range(100_000, 1_800_000, 300_000))
            for fault in (
                Fault("slow_disk", at_us, 120_000, (number % 3,)),
                Fault("pause", at_us + 60_000, 200_000, (number % 3,)),
            )
        ),
    )
    assert run_plan(plan).complaint == ""
