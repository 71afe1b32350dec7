"""Every membership change between small voter sets is safe, wherever it is interrupted."""

from collections.abc import Collection, Iterator, Sequence
from itertools import combinations, pairwise

import pytest

from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.consensus.reassignment import next_configuration
from allsource.cluster.membership.replica_names import node_of
from allsource.storage.model.entry import Configuration

REPLICAS = ("a", "b", "c", "d", "b@7", "c@9")


def sets(most: int = 4) -> Iterator[tuple[str, ...]]:
    """Sets of replicas, with at most one replica per node."""
    for size in range(1, most + 1):
        for some in combinations(REPLICAS, size):
            if len({node_of(replica) for replica in some}) == size:
                yield tuple(sorted(some))


def step(present: Configuration, target: Sequence[str], ready: Collection[str]) -> Configuration | None:
    """The next configuration, with the first ready voter as the leader."""
    leader = next(replica for replica in (*present.members(), *ready) if replica in ready)
    return next_configuration(present, target, leader, [one for one in ready if one != leader])


def steps_to(present: Configuration, target: Sequence[str], ready: Collection[str]) -> list[Configuration]:
    """All configurations from this one on, until there is no further step."""
    found = [present]
    while (following := step(found[-1], target, ready)) is not None:
        found.append(following)
        assert len(found) < 20, "it goes round in circles"
    return found


def majorities(configuration: Configuration) -> Iterator[frozenset[str]]:
    """All sets of replicas that form a quorum."""
    members = configuration.members()
    for size in range(1, len(members) + 1):
        for some in combinations(members, size):
            if has_majority(configuration, some):
                yield frozenset(some)


def shares_a_voter(one: Configuration, other: Configuration) -> bool:
    """Whether every majority of one configuration intersects every majority of the other."""
    return all(here & there for here in majorities(one) for there in majorities(other))


@pytest.mark.parametrize("voters", list(sets()), ids="-".join)
def test_every_sequence_reaches_the_target_and_majorities_always_intersect(voters: tuple[str, ...]) -> None:
    for target in sets():
        steps = steps_to(Configuration(voters), target, REPLICAS)
        assert steps[-1] == Configuration(target), (voters, target)
        for one, other in pairwise(steps):
            assert shares_a_voter(one, other), (one, other)


def test_the_target_may_change_after_any_step() -> None:
    """The map changes during a membership change, and no state of the old target remains."""
    for before in sets(3):
        for target in sets(3):
            for present in steps_to(Configuration(before), target, REPLICAS):
                for later in (("a", "b", "c"), ("a",), ("a", "b@7", "c")):
                    steps = steps_to(present, later, REPLICAS)
                    assert steps[-1].voters == later
                    assert not (present.outgoing and steps[1].outgoing), "one change at a time"


@pytest.mark.parametrize("voters", [one for one in sets() if len(one) >= 3], ids="-".join)
def test_a_new_voter_may_be_lost_as_soon_as_it_is_added(voters: tuple[str, ...]) -> None:
    """The entry that adds it cannot be revoked, so the earlier voters must form a quorum without it."""
    for target in sets():
        for present in steps_to(Configuration(voters), target, REPLICAS):
            if len(present.voters) >= 3 and present.outgoing:
                newcomers = {*present.voters} - {*present.outgoing}
                assert has_majority(present, {*present.members()} - newcomers), (voters, target, present)


def test_no_step_needs_an_unavailable_replica() -> None:
    for voters in sets():
        for target in sets():
            for lost in REPLICAS:
                ready = [replica for replica in REPLICAS if replica != lost]
                if not has_majority(Configuration(voters), ready):
                    continue
                for present in steps_to(Configuration(voters), target, ready):
                    assert has_majority(present, ready), (voters, target, lost, present)


def test_a_replica_votes_only_after_it_has_caught_up() -> None:
    three, target = Configuration(("a", "b", "c")), ("a", "b", "d")
    assert next_configuration(three, target, "a", ("b", "c")) is None
    assert next_configuration(three, target, "a", ("b", "c", "d")) == Configuration(
        target, (), three.voters
    )


def test_a_removal_does_not_wait_for_the_leaving_voter() -> None:
    three = Configuration(("a", "b", "c"))
    assert next_configuration(three, ("a", "b"), "a", ("b",)) == Configuration(("a", "b"), (), three.voters)


def test_no_voter_is_removed_while_the_remaining_ones_lack_a_majority() -> None:
    """c is leaving and b is down. The group has a majority only with c."""
    three = Configuration(("a", "b", "c"))
    assert next_configuration(three, ("a", "b"), "a", ("c",)) is None


def test_a_lost_replica_is_removed_when_its_successor_has_caught_up() -> None:
    three, target = Configuration(("a", "b", "c")), ("a", "b@7", "d")
    assert next_configuration(three, target, "a", ("c",)) is None
    exchanged = next_configuration(three, target, "a", ("b@7", "c"))
    assert exchanged == Configuration(("a", "b@7", "c"), (), three.voters)


def test_the_leader_is_removed_last() -> None:
    steps = steps_to(Configuration(("a", "b", "c")), ("d", "e", "f"), ("a", "b", "c", "d", "e", "f"))
    assert [one.voters for one in steps if not one.outgoing] == [
        ("a", "b", "c"),
        ("a", "c", "d"),
        ("a", "d", "e"),
        ("d", "e", "f"),
    ]


def test_a_group_of_one_grows_in_one_step() -> None:
    """Two voters are less available than one."""
    steps = steps_to(Configuration(("a",)), ("a", "b", "c"), ("a", "b", "c"))
    assert [one.voters for one in steps if not one.outgoing] == [("a",), ("a", "b", "c")]


def test_a_joint_configuration_is_completed_even_if_the_map_has_changed() -> None:
    joint = Configuration(("a", "d"), (), ("a", "b", "c"))
    assert next_configuration(joint, ("a", "b", "c"), "a", ()) == Configuration(("a", "d"))
