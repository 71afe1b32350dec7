"""Rule 56, with real cores. tests/node/copying/test_copying_contract.py has the copies of tables."""

from allsource.cluster.membership import changes
from tests.cluster.consensus.mini_cluster import MiniCluster

ABC, ABD = ("a", "b", "c"), ("a", "b", "d")


def pause(cluster, paused):
    cluster.map = changes.pause(cluster.map, paused=paused)
    for name in cluster.nodes.keys() - cluster.down:
        cluster.nodes[name].adopt(cluster.map, cluster.now)


def paused_move():
    """Partition 0 and the map are to move from c to d."""
    cluster = MiniCluster(ABC, [ABC, ABC])
    cluster.append()
    cluster.change([ABD, ABD], "abcd")
    pause(cluster, True)
    cluster.run(2)
    return cluster


def test_only_the_map_is_copied_under_any_leader_until_the_pause_ends():
    cluster = paused_move()
    receiver = cluster.nodes["d"]
    assert (receiver.core.votes(1), receiver.disks[0].log) == (True, [])
    for node in cluster.nodes.values():
        assert [name for name in "abd" if node.core.copy_waits(name, 0)] == ["d"]
    cluster.down.add("a")
    cluster.run_until(lambda: any(cluster.nodes[name].core.is_leader(0) for name in "bc"))
    cluster.run(2)
    assert receiver.disks[0].log == []
    cluster.down.clear()
    pause(cluster, False)
    cluster.run_until(lambda: receiver.core.votes(0))


def test_a_voter_catches_up():
    cluster = paused_move()
    cluster.deaf.add("c")
    index = cluster.append()
    cluster.deaf.clear()
    cluster.run_until(lambda: cluster.nodes["c"].core.commit_index(0) >= index)


def test_a_removed_voter_and_a_cancelled_copy_are_released():
    cluster = paused_move()
    cluster.change([("a", "b"), ABD])
    assert cluster.map.paused
    cluster.run_until(lambda: all(0 in cluster.nodes[name].released for name in "cd"))
