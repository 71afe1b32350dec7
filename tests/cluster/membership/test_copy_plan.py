"""Which new replicas arrive as tables, from which peers, and in which order."""

import pytest

from allsource.cluster.membership.cluster_map import ClusterMap, Member
from allsource.cluster.membership.copy_plan import (
    ATTEMPTS_MAX,
    LEADERLESS_US,
    WORKERS_MAX,
    Capacity,
    Holder,
    NewReplica,
    capacity_of,
    holders_of,
    plan_copies,
    quorum_needs_receiver,
)
from allsource.cluster.membership.inventory import HeldReplica, Inventory
from allsource.cluster.membership.space import Space

LEADER = Holder("leader", leads=True, term=2, commit=1000, size=100, can_send=True, is_near=False)
FAR = LEADER._replace(node="far", leads=False)
NEAR = FAR._replace(node="near", is_near=True)


def plan(waiting, holders, running=(), workers=1, now_us=0, cores=None):
    capacity = Capacity(cores or workers, workers)
    return plan_copies(
        waiting, dict(enumerate(holders)), running, capacity=capacity, bytes_min=100, now_us=now_us
    )


@pytest.mark.parametrize(
    ("holders", "history", "sender"),
    [
        ([LEADER, FAR, NEAR], {}, "near"),
        ([LEADER, FAR], {}, "far"),
        ([LEADER, NEAR._replace(is_tight=True)], {}, "leader"),
        ([LEADER._replace(is_tight=True)], {}, "leader"),
        ([LEADER, NEAR._replace(is_tight=True)], {"sender": "near"}, "near"),
        ([LEADER._replace(is_near=True), FAR], {}, "leader"),
        ([LEADER, NEAR._replace(commit=500)], {}, "leader"),
        ([LEADER, NEAR._replace(term=1, leads=True)], {}, "leader"),
        ([LEADER, NEAR._replace(can_send=False)], {}, "leader"),
        ([LEADER, NEAR], {"unfit": {"near"}}, "leader"),
        ([LEADER, NEAR], {"sender": "leader", "failures": 1}, "leader"),
        ([LEADER, NEAR], {"sender": "near", "failures": 2}, "leader"),
        ([LEADER, NEAR], {"failures": ATTEMPTS_MAX}, None),
        ([LEADER._replace(size=99)], {}, None),
        ([LEADER._replace(can_send=False)], {}, None),
    ],
)
def test_the_choice_of_a_sender_or_of_raft(holders, history, sender):
    assert plan([NewReplica(0, 0, **history)], [holders]) == (([], {0: sender}) if sender else ([0], {}))


@pytest.mark.parametrize(
    ("replicas", "holders", "is_needed"),
    [(1, 1, True), (2, 2, True), (3, 1, True), (3, 2, False), (4, 2, True), (5, 2, True), (5, 3, False)],
)
def test_whether_a_quorum_needs_the_receiver(replicas, holders, is_needed):
    assert quorum_needs_receiver(replicas, holders) == is_needed


def test_the_holders_are_the_hosted_replicas_of_running_peers():
    names = ("receiver", "down", "starting", "arriving", "old", "second")
    members = [Member(name, "", 1, 2, zone="z", machine="first" * (name == "second")) for name in names]
    held = dict.fromkeys(names, HeldReplica(7, is_hosted=True)) | {"arriving": HeldReplica(7, copied=1)}
    inventory = Inventory({0: held}, spaces={"first": Space(0, 1, 7)}, down=["down"], senders=["second"])
    holders = holders_of(
        [0, 1], inventory, ClusterMap(1, "c", 2, 3, tuple(members), ()), "receiver", ["starting"]
    )
    found = [(each.node, each.size, each.can_send, each.is_tight) for each in holders[0]]
    assert (found, holders[1]) == ([("old", 7, False, False), ("second", 7, True, True)], [])


def test_the_fewest_replicas_come_first_and_a_small_partition_needs_no_worker():
    holders = [
        [LEADER, FAR, NEAR],
        [LEADER, FAR, FAR._replace(node="idle")],
        [LEADER],
        [LEADER._replace(size=1)],
    ]
    waiting = [NewReplica(partition, 0) for partition in range(4)]
    assert plan(waiting, holders, ["far"], workers=1) == ([3], {})
    assert plan(waiting, holders, ["far"], workers=2) == ([3], {2: "leader"})
    assert plan(waiting, holders, ["far"], workers=4) == ([3], {2: "leader", 0: "near", 1: "idle"})


def test_one_core_uses_the_rates_of_several_senders():
    holders = [[LEADER, FAR._replace(node=follower)] for follower in "aabbc"]
    waiting = [NewReplica(partition, 0) for partition in range(5)]
    assert plan(waiting, holders, cores=1, workers=8).senders == {0: "a", 1: "leader", 2: "b", 4: "c"}
    assert plan(waiting, holders, ["a"], cores=1, workers=2).senders == {0: "leader"}
    assert plan(waiting[:1], [[LEADER, NEAR]], ["near"], cores=1, workers=8) == ([], {})
    assert plan(waiting, holders, cores=2, workers=3).senders == {0: "a", 1: "a", 2: "b"}


def test_the_wait_for_a_leader_is_bounded_and_excludes_the_wait_for_a_worker():
    waiting = [NewReplica(0, 0)]
    assert plan(waiting, [[LEADER]], ["busy"], now_us=5 * LEADERLESS_US) == ([], {})
    assert plan(waiting, [[FAR]], now_us=6 * LEADERLESS_US - 1) == ([], {})
    assert plan(waiting, [[FAR]], now_us=6 * LEADERLESS_US) == ([0], {})


@pytest.mark.parametrize(
    ("cores", "gib", "nodes", "capacity"),
    [
        (1, 1, 1, (1, 1)),
        (4, 8, 1, (3, 8)),
        (8, 8, 2, (3, 4)),
        (8, 2, 1, (2, 2)),
        (64, 64, 1, (WORKERS_MAX, WORKERS_MAX)),
    ],
)
def test_workers_use_the_spare_cores_and_memory(cores, gib, nodes, capacity):
    assert capacity_of(cores, gib << 30, nodes) == capacity
