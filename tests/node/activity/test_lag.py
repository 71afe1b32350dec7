"""Replica lag, from heartbeats of different ages."""

import pytest

from allsource.cluster.consensus.messages import GroupStatus
from allsource.node.activity.lag import ReplicaLag


def beat(lag: ReplicaLag, node: str, at: int, index: int) -> None:
    lag.record_heartbeat(node, [GroupStatus(0, 1, "a", index, index)], at)


@pytest.mark.parametrize("behind", [0, 5000])
def test_the_age_of_a_heartbeat_does_not_count_as_lag(behind: int) -> None:
    """The leader commits ten entries per unit of time, and the follower's heartbeats are 10 units later."""
    lag = ReplicaLag()
    beat(lag, "a", 900, 9000)
    for at in range(1000, 2000, 100):
        beat(lag, "b", at - 90, 10 * (at - 90) - behind)
        beat(lag, "a", at, 10 * at)
        assert lag.of(["a"], lambda node: True) == [{"a": 0, "b": max(0, behind - 100)}]


def test_a_silent_replica_falls_behind() -> None:
    lag = ReplicaLag()
    beat(lag, "b", 0, 10)
    for at in range(1, 20):
        beat(lag, "a", at, 10 * at)
    assert lag.of(["a"], lambda node: node == "a") == [{"a": 0, "b": 180}]
    lag.forget("b")
    assert lag.of(["a"], lambda node: True) == [{"a": 0}]


def test_the_uncommitted_entries_of_a_former_leader_do_not_count() -> None:
    lag = ReplicaLag()
    lag.record_heartbeat("a", [GroupStatus(0, 2, "a", 30, 30)], 1)
    lag.record_heartbeat("b", [GroupStatus(0, 1, "b", 10, 50)], 2)
    assert lag.of(["a"], lambda node: True) == [{"a": 0, "b": 20}]


def test_partitions_without_a_leader_or_out_of_range_have_no_lag() -> None:
    lag = ReplicaLag()
    lag.record_heartbeat("b", [GroupStatus(0, 1, "", 1, 1), GroupStatus(1 << 40, 1, "a", 1, 1)], 0)
    assert lag.of([None], lambda node: True) == [{}]


@pytest.mark.parametrize(("delay", "is_overdue"), [(0, False), (300, False), (600, True)])
@pytest.mark.parametrize("rate", [1, 10_000])
def test_time_makes_entries_overdue_and_not_their_number(rate: int, delay: int, is_overdue: bool) -> None:
    lag = ReplicaLag(grace_us=500)
    for at in range(1000, 4000, 10):
        beat(lag, "a", at, rate * at)
        beat(lag, "b", at, rate * (at - delay))
        assert at < 1500 or (lag.overdue(["a"])[0]["b"] > 0) == is_overdue


def test_an_old_heartbeat_of_the_leader_hides_no_overdue_entries() -> None:
    lag = ReplicaLag(grace_us=500)
    beat(lag, "a", 0, 7)
    beat(lag, "a", 60_000, 263)
    beat(lag, "b", 60_001, 7)
    assert lag.overdue(["a"]) == [{"a": 0, "b": 256}]
