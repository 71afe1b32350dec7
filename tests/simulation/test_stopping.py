"""The rule of `/health/stoppable`: whenever it says yes, the node stops, and all partitions commit."""

from collections.abc import Callable, Iterator
from random import Random

import pytest

from allsource.cluster.consensus.stopping import stop_waits_for
from allsource.node.activity.lag import ReplicaLag
from tests.seeds import draw_seed
from tests.simulation.calm import SECOND, SUSPICION, Cluster
from tests.simulation.history import OK
from tests.simulation.network import BEAT, DATA
from tests.simulation.node import SimNode

pytestmark = pytest.mark.long

NOTICED = 3 * SUSPICION
"""The rule knows of a fault after this long."""


def is_stoppable(node: SimNode) -> bool:
    core, lag = node.core, ReplicaLag(SUSPICION)
    lag.record_heartbeat(node.name, node.driver.replica.sent_groups, 0)
    for peer, beat in core.newest_beats.items():
        lag.record_heartbeat(peer, beat.groups, 0)
    leaders = [core.leader_of(partition) for partition in range(node.plan.partitions)]
    return not stop_waits_for(core, lag.overdue(leaders), node.clock())


def answers_of(cluster: Cluster, node: SimNode, seconds: int) -> Iterator[bool]:
    for _ in range(10 * seconds):
        cluster.pass_time(SECOND // 10)
        yield is_stoppable(node)


def commits_everywhere(cluster: Cluster, at: str = "") -> bool:
    """Whether each partition commits an append within ten seconds, through this node or through any."""
    nodes = [at] if at else [name for name, node in cluster.nodes.items() if node.alive]
    left = set(range(cluster.plan.partitions))
    for _ in range(20):
        tried = [(partition, cluster.append(partition, name)) for partition in left for name in nodes]
        cluster.pass_time(SECOND // 2)
        if not (left := left - {partition for partition, each in tried if each.outcome == OK}):
            return True
    return False


def full(cluster: Cluster, node: SimNode, _: SimNode) -> None:
    node.no_room = True


def nearly_full(cluster: Cluster, node: SimNode, _: SimNode) -> None:
    node.yield_leadership(True)


def corrupt(cluster: Cluster, node: SimNode, _: SimNode) -> None:
    node.do(node.driver.replica.quarantine, 0, "a bad record")


def paused(cluster: Cluster, node: SimNode, _: SimNode) -> None:
    node.pause()


def pausing(cluster: Cluster, node: SimNode, _: SimNode) -> None:
    for _pause in range(3):
        cluster.pause(node.name)


def stalled(cluster: Cluster, node: SimNode, _: SimNode) -> None:
    node.sync_factor = 10**6


def cordoned(cluster: Cluster, node: SimNode, _: SimNode) -> None:
    for each in cluster.nodes.values():
        each.cordon((node.name,))


def cut_data(cluster: Cluster, node: SimNode, other: SimNode) -> None:
    cluster.network.cut(node.name, other.name, (DATA,))


def cut_heartbeats(cluster: Cluster, node: SimNode, other: SimNode) -> None:
    cluster.network.cut(node.name, other.name, (BEAT,))


def cut_one_way(cluster: Cluster, node: SimNode, other: SimNode) -> None:
    cluster.network.cut(node.name, other.name)


Fault = Callable[[Cluster, SimNode, SimNode], None]
HARMLESS = (nearly_full, pausing, cordoned)
HARMFUL = (full, corrupt, paused, stalled, cut_data, cut_heartbeats, cut_one_way)


def stops_when_it_may(cluster: Cluster, node: SimNode) -> bool:
    """Poll like an operator, for long enough to see the renewals of broken connections."""
    for _ in range(100):
        if is_stoppable(node):
            node.crash()
            assert commits_everywhere(cluster), f"{node.name} was stoppable"
            return True
        cluster.pass_time(SUSPICION // 10)
    return False


@pytest.mark.parametrize("fault", HARMLESS + HARMFUL)
def test_a_node_stops_only_if_the_other_two_can_commit(fault: Fault) -> None:
    cluster = Cluster(3, partitions=3, real_node=True)
    n1, n2, n3 = cluster.nodes.values()
    fault(cluster, n3, n2)
    assert commits_everywhere(cluster, "n1")
    cluster.pass_time(NOTICED)
    assert stops_when_it_may(cluster, n1) == (fault in HARMLESS)


def test_a_node_waits_for_a_peer_that_catches_up() -> None:
    cluster = Cluster(3, real_node=True)
    n1, _, n3 = cluster.nodes.values()
    cluster.network.cut("n1", "n3", (DATA,))  # n2 and n3 still reach each other
    for _ in range(4):
        assert commits_everywhere(cluster, "n1")
    assert n1.core.commit_index(0) > n3.core.commit_index(0) + 2
    assert not is_stoppable(n1)
    cluster.network.heal()
    assert stops_when_it_may(cluster, n1)


@pytest.mark.parametrize("fault", [paused, full, stalled])
def test_a_quorum_is_lost_only_after_a_long_silence(fault: Fault) -> None:
    cluster = Cluster(3, real_node=True)
    n1, n2, n3 = cluster.nodes.values()
    n3.crash()
    assert commits_everywhere(cluster, "n1")
    fault(cluster, n2, n1)
    cluster.append(0, "n1")
    cluster.pass_time(NOTICED)
    assert not any(answers_of(cluster, n1, 25))
    assert any(answers_of(cluster, n1, 10))


@pytest.mark.parametrize("end", [SimNode.crash, SimNode.leave])
def test_no_node_waits_for_a_quorum_that_was_stopped(end: Callable[[SimNode], None]) -> None:
    cluster = Cluster(3, real_node=True)
    n1, n2, n3 = cluster.nodes.values()
    end(n3)
    end(n2)
    assert any(answers_of(cluster, n1, 5))


@pytest.mark.parametrize("runs", [6, pytest.param(300, marks=pytest.mark.slow)])
def test_a_stoppable_node_of_five_is_not_needed_after_any_two_faults(runs: int) -> None:
    random, answers = Random(draw_seed()), set()
    for _ in range(runs):
        cluster = Cluster(5, factor=5, partitions=2, real_node=True)
        node, *peers = random.sample(list(cluster.nodes.values()), 5)
        for fault, peer in zip(random.sample(HARMFUL * 2 + HARMLESS, 2), peers, strict=False):
            fault(cluster, peer, random.choice([each for each in peers if each is not peer]))
        assert commits_everywhere(cluster)
        cluster.pass_time(NOTICED)
        answers.add(stops_when_it_may(cluster, node))
    assert True in answers
