"""Bounds on progress under steady load, in round trips and syncs, and the mutants that exceed them.

A write on a busy disk takes up to two syncs: its own, and one that is in progress. A node starts a transfer
or a change of voters only when it sends heartbeats, so those bounds count heartbeat intervals too.
"""

from collections import Counter
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from statistics import median
from typing import Any
from unittest import mock

import pytest

from allsource.cluster.consensus.candidacy import Candidacy
from allsource.cluster.consensus.group import Group
from allsource.cluster.consensus.messages import Append
from allsource.cluster.consensus.multiraft import ConsensusConfig, MultiRaft
from allsource.cluster.consensus.progress import Progress
from allsource.cluster.consensus.reads import ReadRounds
from tests.seeds import draw_seed
from tests.simulation.invariants import Violation
from tests.simulation.network import sealed_message
from tests.simulation.plan import MILLISECOND, SECOND
from tests.simulation.profiles import PROFILES, LoadedCluster, Profile

pytestmark = pytest.mark.long

BEAT_US = ConsensusConfig().heartbeat_us
JITTER = 1.1

Scenario = Callable[[Profile, int], None]


def at_most(what: str, measured: float, bound: float) -> None:
    if measured > bound:
        raise Violation("progress", f"{what}: {measured}, but the bound is {bound:.0f}")


def requests(profile: Profile, seed: int) -> None:
    """Only the partitions that n3 leads wait for its link, and none waits for its disk."""
    cluster = LoadedCluster(profile, seed)
    cluster.sample_latencies(SECOND)
    for name in ("n1", "n2", "n3"):
        trip_us = JITTER * profile.cost_us(1, 0, with_n3=name == "n3")
        at_most("an append", max(cluster.appends[name]), JITTER * (trip_us + 2 * profile.sync_us))
        at_most("the median read", median(cluster.reads[name]), 1.1 * trip_us)
        rounds = 1.3 if trip_us > 40 * MILLISECOND else 2  # it may wait for a round in flight
        at_most("a read", max(cluster.reads[name]), rounds * trip_us)


def failover(profile: Profile, seed: int, nodes: int = 3) -> None:
    """The EOF and the refused connection take 1.5 round trips. The pre-vote, the vote and the first commit
    take one each, and three writes. If the survivors' logs differ, the successor may have to be another
    node, and its first append is rejected: 1.5 round trips and three syncs more, and 2 ms of jitter."""
    took_us, terms = LoadedCluster(profile, seed, nodes=nodes).failover()
    at_most("a failover", took_us, JITTER * profile.cost_us(6, 9) + 2 * MILLISECOND)
    at_most("the terms of a failover", terms, 1)


def failover_of_five(profile: Profile, seed: int) -> None:
    failover(profile, seed, nodes=5)


def transfers(profile: Profile, seed: int) -> None:
    """The successor learns of the reason and consents, gets the last entries and TimeoutNow, is elected,
    and commits."""
    cluster = LoadedCluster(profile, seed)
    n2, n3 = cluster.nodes["n2"], cluster.nodes["n3"]
    bound_us = JITTER * (2 * BEAT_US + profile.cost_us(5.5, 8))
    stay_us = 4 * BEAT_US + profile.cost_us(2, 4)
    for what, name, cause, undo in (
        ("a cordon", "n1", lambda: cluster.cordon("n1"), cluster.cordon),
        ("a full disk", "n3", lambda: n3.yield_leadership(True), lambda: n3.yield_leadership(False)),
        ("a stop", "n2", n2.leave, None),
    ):
        cluster.pass_time(stay_us)
        took_us, terms = cluster.replace_leader(name, cause)
        at_most(what, took_us, bound_us)
        at_most(f"the terms of {what}", terms, 1)
        if undo is not None:
            cluster.pass_time(stay_us)
            undo()
            at_most(f"the return after {what}", cluster.time_until(what, cluster.is_balanced), bound_us)


def membership(profile: Profile, seed: int) -> None:
    """A new replica is announced, probed and sent the log. Two configurations are then committed, and a
    leadership may move in between."""
    cluster = LoadedCluster(profile, seed)
    bound_us = JITTER * (6 * BEAT_US + profile.cost_us(11, 16))
    cluster.operator.join()
    at_most("a join", cluster.time_to_reassign(), bound_us)
    cluster.time_until("the new node leads", cluster.is_balanced)
    cluster.operator.leave()
    at_most("a removal", cluster.time_to_reassign(), bound_us)


def power_cut(profile: Profile, seed: int) -> None:
    """With `durability: os`, n3 loses entries that it has acknowledged to leaders that stay."""
    cluster = LoadedCluster(profile, seed, partitions=2)
    n3 = cluster.nodes["n3"]
    synced = {partition: replica.copy() for partition, replica in n3.disk.durable.items()}
    cluster.pass_time(3 * BEAT_US)
    n3.crash()
    cluster.pass_time(profile.cost_us(2, 4))
    n3.disk.durable = synced
    n3.disk.crash(cluster.world.random)
    commits = {partition: cluster.nodes["n1"].core.commit_index(partition) for partition in (0, 1)}
    n3.start()
    took = cluster.time_until(
        "n3 catches up", lambda: all(n3.core.commit_index(p) >= commit for p, commit in commits.items())
    )
    # A heartbeat can precede the connection, so that the first probe is lost.
    at_most("a catch-up", took, JITTER * (5 * BEAT_US + profile.cost_us(7, 8)))


def starved_follower(profile: Profile, seed: int) -> None:
    """Node n3 rarely gets the CPU, but loses no message."""
    cluster = LoadedCluster(profile, seed, partitions=2)
    n3, network = cluster.nodes["n3"], cluster.simulation.network
    copies: Counter[tuple[int, int]] = Counter()
    send = network.send_data

    def counting(source: str, target: str, messages: list[Any]) -> None:
        for message in map(sealed_message, messages):
            if target == n3.name and isinstance(message, Append):
                copies.update((entry.partition, entry.index) for entry in message.entries)
        send(source, target, messages)

    with mock.patch.object(network, "send_data", counting):
        for _ in range(3):
            n3.pause()
            cluster.pass_time(4 * BEAT_US)
            n3.resume()
            cluster.pass_time(BEAT_US + profile.cost_us(1, 2))
    at_most("copies of an entry", max(copies.values()), 1)


SCENARIOS: dict[Scenario, Collection[str]] = {
    requests: PROFILES,
    failover: PROFILES,
    failover_of_five: ["three regions"],
    transfers: PROFILES,
    membership: PROFILES,
    power_cut: ["three zones", "one far replica"],
    starved_follower: ["three zones", "one far replica"],
}
"""The profiles in which CI runs each scenario."""


@pytest.mark.parametrize(
    ("scenario", "profile"),
    [
        pytest.param(scenario, profile, marks=[pytest.mark.slow] * (profile not in sample))
        for scenario, sample in SCENARIOS.items()
        for profile in PROFILES
    ],
)
def test_progress_is_within_its_bounds(scenario: Scenario, profile: str) -> None:
    scenario(PROFILES[profile], draw_seed())


def test_one_election_is_enough_on_a_link_near_the_suspicion_timeout() -> None:
    failover(Profile(400 * MILLISECOND, 2 * MILLISECOND), draw_seed())


# -- mutants

_refused, _probe = Progress.refused, Progress.probe


def _trust_the_match(self: Progress, prev_index: int, next_index: int) -> bool:
    return prev_index > self.match and _refused(self, prev_index, next_index)


def _probe_from_the_match(self: Progress) -> None:
    _probe(self)
    self.probes_empty = False
    if self.match:
        self.next = self.match + 1


MUTANTS: dict[str, tuple[AbstractContextManager[object], Scenario, str]] = {
    "rule-13-blind-to-links": (
        mock.patch.object(MultiRaft, "longest_trip_us", return_value=0),
        failover,
        "three continents",
    ),
    "rule-14-blind-to-links": (mock.patch.object(ReadRounds, "allow_for"), requests, "three continents"),
    "rule-20-needs-the-commit-index": (
        mock.patch.object(Progress, "keeps_pace", False),
        transfers,
        "one far replica",
    ),
    "rule-49-nobody-defers": (
        mock.patch.object(Candidacy, "defer", return_value=None),
        failover,
        "three regions",
    ),
    "rule-49-refusals-are-final": (
        mock.patch.object(Group, "_reconsider_pre_votes"),
        failover,
        "one far replica",
    ),
    "rule-50-silence-is-loss": (
        mock.patch.object(Progress, "probe", _probe_from_the_match),
        starved_follower,
        "three zones",
    ),
    "rule-51-match-never-falls": (
        mock.patch.object(Progress, "refused", _trust_the_match),
        power_cut,
        "three zones",
    ),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_exceeds_a_bound(name: str) -> None:
    broken, scenario, profile = MUTANTS[name]

    def run_seeds() -> None:
        for seed in range(10):
            scenario(PROFILES[profile], seed)

    with broken, pytest.raises(Violation, match=r"^progress"):
        run_seeds()
