"""Runs schedules of the simulated cluster, each with its own faults. All must pass.

The seeds are fixed, so that a failure is reproducible. `scripts/simulate` runs thousands of others.
"""

import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from allsource.cluster.consensus.multiraft import ConsensusConfig
from tests.simulation.copies import STEPS
from tests.simulation.draw import draw_plan
from tests.simulation.emptying import EPISODES
from tests.simulation.plan import DiskPlan, Fault, NetworkPlan
from tests.simulation.run import describe_failure, first_failure, run_many, run_plan, run_seed
from tests.simulation.simulation import Simulation

SEEDS_PER_TEST = 10


@pytest.mark.parametrize(
    "start",
    [
        0,
        *(
            pytest.param(start, marks=pytest.mark.long)
            for start in range(SEEDS_PER_TEST, 60, SEEDS_PER_TEST)
        ),
        *(pytest.param(start, marks=pytest.mark.slow) for start in range(60, 300, SEEDS_PER_TEST)),
    ],
)
def test_schedules_hold(start: int) -> None:
    failures = [o for o in run_many(range(start, start + SEEDS_PER_TEST)) if o.failed]
    assert not failures, "\n".join(describe_failure(outcome) for outcome in failures)


@pytest.mark.slow
@pytest.mark.parametrize("start", range(100_000, 105_000, 500))
def test_many_schedules_hold(start: int) -> None:
    failures = [o for o in run_many(range(start, start + 500)) if o.failed]
    assert not failures, "\n".join(describe_failure(outcome) for outcome in failures)


@pytest.mark.long
@pytest.mark.parametrize("theme", ["absences", "deletion"])
def test_schedules_with_deletion_send_clip_and_truncate_for_gaps(theme: str) -> None:
    wanted = {
        "gaps sent",
        "gaps clipped",
        "gaps conflicting",
        "retries of deleted appends",
        "retries of deletions",
    }
    if theme == "deletion":
        wanted.add("gaps on new replicas")
    counts: Counter[str] = Counter()
    for outcome in run_many(range(50), theme=theme):
        assert not outcome.failed, describe_failure(outcome, theme=theme)
        counts += outcome.counts
        if wanted <= set(counts):
            break
    assert wanted <= set(counts)


@pytest.mark.long
def test_replicas_begin_with_copied_logs_and_crash_at_each_step() -> None:
    missing = {"copies with gaps", "copies with an uncommitted tail", *(f"crashes when {s}" for s in STEPS)}
    for outcome in run_many(range(50), theme="copies"):
        assert not outcome.failed, describe_failure(outcome, theme="copies")
        missing -= set(+Counter(outcome.counts))
        if not missing:
            break
    assert not missing


@pytest.mark.long
def test_empty_disks_are_refilled_in_each_episode_and_old_directories_do_no_harm() -> None:
    missing = {
        *EPISODES,
        "empty disks without a quorum",
        "empty disks that are replaced in turn",
        "replaced directories that lead",
    }
    for outcome in run_many(range(60, 260), theme="emptying"):
        assert not outcome.failed, describe_failure(outcome, theme="emptying")
        missing -= {*outcome.counts, *draw_plan(outcome.seed, "emptying").episodes}
        if not missing:
            break
    assert not missing


@pytest.mark.long
def test_two_replacements_beside_a_departure_do_not_wait_for_each_other() -> None:
    outcome = run_seed(549, theme="emptying")
    assert not outcome.failed, describe_failure(outcome, theme="emptying")


@pytest.mark.long
def test_a_subscriber_does_not_wait_at_a_lagging_replica_that_is_then_cut_off() -> None:
    outcome = run_seed(2, theme="followed")
    assert not outcome.failed, describe_failure(outcome, theme="followed")


@pytest.mark.long
def test_a_node_that_gets_votes_but_no_heartbeats_does_not_keep_a_majority_from_committing() -> None:
    outcome = run_seed(2948)
    assert not outcome.failed, describe_failure(outcome)


@pytest.mark.long
def test_rejected_probes_that_use_up_the_catch_up_rate_do_not_prevent_every_commit() -> None:
    (outcome,) = run_many(range(1516, 1517), theme="deletion")
    assert not outcome.failed, describe_failure(outcome, theme="deletion")


@pytest.mark.long
def test_a_read_confirmed_just_before_its_replica_is_replaced_is_not_served_by_the_new_one() -> None:
    """Guards against a bug in the simulation's model service. The real service does not have it."""
    outcome = run_seed(2405818)
    assert not outcome.failed, describe_failure(outcome)


@pytest.mark.long
def test_the_same_seed_produces_the_same_schedule() -> None:
    """The same seed produces the same trace, step by step. Otherwise no failure could be replayed."""

    assert _trace(7) == _trace(7)
    assert _trace(7) != _trace(8)


def _trace(seed: int) -> list[str]:
    lines: list[str] = []
    simulation = Simulation(draw_plan(seed), trace=lines.append)
    simulation.run()
    return [*lines, str(simulation.world.fingerprint())]


@pytest.mark.process
@pytest.mark.parametrize(
    "options",
    [
        (),
        ("--theme", "consumed"),
        ("--theme", "absences"),
        ("--theme", "ordered"),
        ("--theme", "conditions"),
        ("--theme", "timers"),
    ],
)
def test_a_schedule_does_not_depend_on_how_python_hashes(options: tuple[str, ...]) -> None:
    """Strings hash differently in every process, so this detects code that iterates over a set."""
    told = [_told_by_a_process(hash_seed, *options) for hash_seed in ("1", "2")]
    assert told[0] == told[1]
    assert "phase two" in told[0]


def _told_by_a_process(hash_seed: str, *options: str) -> str:
    ran = subprocess.run(
        [sys.executable, "-m", "tests.simulation", "--seed", "9", "--trace", *options],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=True,
    )
    return ran.stdout


@pytest.mark.pure
def test_a_failure_is_reported_with_its_replay_command() -> None:
    outcome = first_failure(range(20), "rule-4-truncate")
    assert outcome is not None
    told = describe_failure(outcome, "rule-4-truncate")
    assert f"scripts/simulate --seed {outcome.seed} --mutant rule-4-truncate --trace" in told
    assert "truncates" in told


@pytest.mark.long
def test_the_largest_cluster_survives_crashes_a_pause_and_a_split() -> None:
    """A plan of the theme `large` with few partitions, and with few heartbeats per suspicion timeout."""
    plan = draw_plan(0, "large")
    faults = (
        Fault("crash_leader", 400_000, 400_000, (0,)),
        Fault("pause_leader", 500_000, 400_000, (1,)),
        Fault("halves", 700_000, 400_000, tuple(range(plan.nodes))),
    )
    outcome = run_plan(
        replace(
            plan,
            partitions=4,
            replication_factor=3,
            founders=0,
            consensus=ConsensusConfig(heartbeat_us=100_000, suspicion_us=300_000),
            network=NetworkPlan(),
            disk=DiskPlan(),
            duration_us=1_200_000,
            faults=faults,
            real_node=False,
            minority="crash",
        )
    )
    assert not outcome.failed, outcome.complaint


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", range(4))
def test_schedules_of_the_largest_cluster_hold(seed: int) -> None:
    outcome = run_seed(seed, theme="large")
    assert not outcome.failed, describe_failure(outcome, theme="large")
