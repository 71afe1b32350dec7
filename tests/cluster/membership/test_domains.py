"""Every step of a change of voters respects machines and zones, and no possible change stalls (rule 47)."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from random import Random

import pytest

from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.consensus.reassignment import next_configuration, reason_to_wait
from allsource.cluster.membership.assignment import assign, found
from allsource.cluster.membership.cluster_map import Member
from allsource.cluster.membership.domains import FailureDomains
from allsource.storage.model.entry import Configuration

SEEDS = range(300)
Voters = tuple[str, ...]


def machine(node: str) -> str:
    return node.partition("-")[0]


def domains_of(nodes: Collection[str], zones: Mapping[str, str]) -> FailureDomains:
    return FailureDomains(
        Member(node, "", 0, 0, zones.get(machine(node), ""), machine=node.rpartition("-")[0])
        for node in nodes
    )


def steps(
    voters: Voters, target: Sequence[str], up: Collection[str], domains: FailureDomains
) -> Iterator[Voters]:
    """The voters after each step that is possible with these nodes."""
    while has_majority(Configuration(voters), up):
        leader = next(voter for voter in voters if voter in up)
        ready = [node for node in up if node != leader]
        step = next_configuration(Configuration(voters), target, leader, ready, domains)
        reason = reason_to_wait(Configuration(voters), target, leader, ready, domains)
        assert bool(reason) == (step is None and set(voters) != set(target))
        if step is None:
            return
        assert has_majority(step, up)
        assert len({*step.voters} ^ {*target}) < len({*voters} ^ {*target})
        yield (voters := step.voters)


class Change:
    """A random change of processes, machines and the replication factor, as `assign` places it."""

    def __init__(self, random: Random, *, loses_machine: bool = False) -> None:
        machines = "abcdefgh"[: random.randint(3, 8)]
        names = random.choice([[""], "XY", "XYZ", "WXYZ"])
        self.zones = {name: random.choice(names) for name in machines}
        old = random.sample(machines, random.randint(3 if loses_machine else 1, len(machines)))
        new = old if random.random() < 0.5 else random.sample(machines, random.randint(1, len(machines)))
        self.lost = random.choice(old) if loses_machine else ""
        self.before = self._nodes(random, old)
        self.after = self._nodes(random, [name for name in new if name != self.lost] or ["z"])
        factor = random.choice([3, 3, 5] if loses_machine else [1, 3, 3, 5, 7])
        rows = found(self.before, 6, factor, {node: machine(node) for node in self.before})
        factor = random.choice([factor, factor, 1, 3, 5, 7])
        targets = assign(rows, self.after, factor, {node: machine(node) for node in self.after})
        self.moves = list(zip(rows, targets, strict=True))
        self.nodes = sorted({*self.before, *self.after})
        members = [node for node in self.nodes if machine(node) != self.lost]
        self.domains = domains_of(members, self.zones)

    def _nodes(self, random: Random, machines: Sequence[str]) -> dict[str, str]:
        return {
            name + suffix: self.zones.get(name, "")
            for name in sorted(machines)
            for suffix in ["", "-2", "-3"][: random.randint(1, 3)]
        }

    def has_zone_with_quorum(self, voters: Voters) -> bool:
        counts = Counter(self.zones.get(machine(voter)) or machine(voter) for voter in voters)
        return 2 * max(counts.values()) > len(voters)

    def follow(self, voters: Voters, target: Voters, up: Collection[str]) -> Voters:
        """Check each possible step, and return the voters after the last."""
        for step in steps(voters, target, up, self.domains):
            assert len(set(map(machine, step))) == len(step), (voters, step, target)
            assert len(step) >= min(len(voters), len(target))
            if self.has_zone_with_quorum(step):
                assert self.has_zone_with_quorum(voters) or self.has_zone_with_quorum(target)
            voters = step
        return voters


def test_nodes_may_start_in_any_order_and_a_machine_may_be_down() -> None:
    for seed in SEEDS:
        random = Random(seed)
        change = Change(random)
        late = [node for node in change.nodes if node not in change.before]
        random.shuffle(late)
        down = machine(random.choice([*change.nodes, "", "", ""]))
        for voters, target in change.moves:
            now = voters
            for started in range(len(late) + 1):
                up = [node for node in (*change.before, *late[:started]) if machine(node) != down]
                now = change.follow(now, target, up)
            assert set(change.follow(now, target, change.nodes)) == set(target), (seed, voters, target)


def test_a_change_ends_without_a_machine_that_was_removed_as_dead() -> None:
    for seed in SEEDS:
        change = Change(Random(seed), loses_machine=True)
        up = [node for node in change.nodes if machine(node) != change.lost]
        for voters, target in change.moves:
            assert set(change.follow(voters, target, up)) == set(target), (seed, voters, target)


def test_any_voters_with_a_majority_reach_any_target_that_is_up() -> None:
    """The voters may be those of an interrupted change, and a minority of them is lost."""
    for seed in range(3000):
        random = Random(seed)
        zones = {name: random.choice("XYZ") for name in "abcdefg"}
        voters, target = (
            tuple(
                name + random.choice(["", "-2"]) for name in random.sample("abcdefg", random.randint(1, 7))
            )
            for _ in range(2)
        )
        lost = set(random.sample(voters, (len(voters) - 1) // 2)).difference(target)
        up = sorted({*voters, *target} - lost)
        *_, last = voters, *steps(voters, target, up, domains_of(up, zones))
        assert set(last) == set(target), (seed, voters, target)


def test_a_change_waits_rather_than_give_a_machine_the_vote_of_one_that_is_down() -> None:
    three, target = Configuration(("a", "b", "c")), ("a", "b-2", "c-2")
    domains = domains_of([*three.voters, *target], {})
    assert next_configuration(three, target, "a", ("b", "b-2"), domains) is None
    assert reason_to_wait(three, target, "a", ("b", "b-2"), domains) == (
        "c-2 must be up and have caught up; any step now would put too many voters on one machine or in"
        " one zone"
    )


def test_a_new_voter_replaces_the_one_in_its_zone() -> None:
    domains = domains_of("abcde", dict(zip("abcde", "XYZYZ", strict=True)))
    assert list(steps(("a", "b", "c"), "ade", "abce", domains)) == [("a", "b", "e")]


@pytest.mark.parametrize(
    "target", [("a", "b", "c"), ("a-2", "b", "c-3"), ("a", "c-3"), ("c-3",)], ids=" ".join
)
def test_a_group_with_two_voters_on_one_machine_reaches_its_target(target: Voters) -> None:
    """Version 0.4.0 can leave a group in that state."""
    nodes = ["a", "a-2", "b", "c", "c-2", "c-3"]
    *_, last = steps(("a", "c", "c-2"), target, nodes, domains_of(nodes, {}))
    assert last == target


def test_a_leaving_node_is_in_the_new_zone_of_its_machine() -> None:
    domains = FailureDomains([Member("a", "", 0, 0, "new"), Member("a-2", "", 0, 0, "old", machine="a")])
    assert domains.zone_of("a-2@3") == "new"


def test_three_voters_grow_to_seven() -> None:
    """Three are not a majority of seven, so it takes two steps."""
    *_, last = steps(("a", "b", "c"), "abcdefg", "abcdefg", FailureDomains())
    assert last == tuple("abcdefg")
