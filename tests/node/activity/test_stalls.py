"""A node that cannot catch up is told from one that is catching up, or is busy."""

import pytest

from allsource.cluster.consensus.messages import GroupStatus
from allsource.node.activity.stalls import INTERVAL_US, StallWatch


def line(partition, commit, leader="n1"):
    return GroupStatus(partition, 1, leader, commit, commit)


def busy(step):
    return 100_000 + 50_000 * step


def reported(leader, follower, steps=12):
    """The steps at which n2 is reported. The functions return a node's groups at a step, or None."""
    watch, found = StallWatch(0), []
    for step in range(steps):
        replicas = {"n1": leader(step), "n2": follower(step)}
        now = (step + 1) * INTERVAL_US
        assert watch.is_due(now)
        assert not watch.is_due(now - 1)
        watch.measure({node: own for node, own in replicas.items() if own is not None}, now)
        if warnings := watch.warnings():
            assert [(one.message.split()[0], one.fails_check) for one in warnings] == [("n2", True)]
            found.append(step)
    return found


@pytest.mark.parametrize(
    "commit",
    [
        pytest.param(lambda step: busy(step) - 3_000 * step, id="always a little behind"),
        pytest.param(lambda step: 51_000 * step, id="catching up slowly"),
        pytest.param(lambda step: busy(2 if 2 < step < 6 else step), id="stopped briefly"),
    ],
)
def test_a_follower_that_gets_there_is_not_reported(commit):
    assert reported(lambda step: [line(0, busy(step))], lambda step: [line(0, commit(step))]) == []


@pytest.mark.parametrize("commit", [lambda step: 7, lambda step: 40_000 * step], ids=["stopped", "slow"])
def test_a_follower_whose_lag_grows_is_reported(commit):
    found = reported(lambda step: [line(0, busy(step))], lambda step: [line(0, commit(step))])
    assert found == list(range(4, 12))


def test_one_missing_entry_beside_a_busy_partition_is_reported_until_it_arrives():
    found = reported(
        lambda step: [line(0, 8), line(1, busy(step))],
        lambda step: [line(0, 7 if step < 8 else 8), line(1, busy(step) - 900 * (step % 2))],
    )
    assert found == [4, 5, 6, 7]


def test_a_replica_may_wait_while_another_catches_up():
    leader = [line(0, 1000), line(1, 1000)]
    assert reported(lambda step: leader, lambda step: [line(0, 1), line(1, 10 * step)]) == []


def test_a_move_that_has_not_begun_is_not_reported():
    assert reported(lambda step: [line(0, 9)], lambda step: [line(0, 0, leader="")]) == []


def test_a_partition_without_a_leader_is_not_reported():
    assert reported(lambda step: [line(0, 9, leader="")], lambda step: [line(0, 5, leader="")]) == []


def test_the_time_for_which_a_node_was_down_does_not_count():
    assert reported(lambda step: [line(0, 9)], lambda step: None if step < 8 else [line(0, 5)]) == [11]
