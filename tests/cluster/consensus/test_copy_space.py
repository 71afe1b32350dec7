"""Rule 54, and the leaderships while replicas arrive: "Disk space" in docs/guarantees.md, with real cores.

tests/node/copying/test_copying_contract.py has the copies of tables, and what operators see."""

from random import Random

import pytest

from allsource.cluster.consensus import log
from allsource.cluster.consensus.reassignment import Reassignments
from allsource.cluster.membership import space
from allsource.cluster.membership.space import CopySpace, DiskSpace
from tests.cluster.consensus.mini_cluster import MiniCluster
from tests.storage.logs import part

ABC, ABD = ("a", "b", "c"), ("a", "b", "d")
ENTRY = 100_000
RESERVE = 10 * ENTRY
DATA = Random(0).randbytes(ENTRY)


@pytest.fixture(autouse=True)
def _small_sizes(monkeypatch):
    monkeypatch.setattr(log, "TAIL_BYTES_MAX", 0)
    monkeypatch.setattr(space, "SMALL_BYTES", 4 * ENTRY)


class Volume:
    """The disk of one node. Its logs take space."""

    def __init__(self, cluster, name, free):
        self.node = cluster.nodes[name]
        self.size = self.used() + free
        self.node.core.limit_copies(CopySpace(RESERVE, lambda: DiskSpace(self.free())))

    def used(self):
        return sum(len(entry.record) for disk in self.node.disks.values() for entry in disk.log)

    def free(self):
        return self.size - self.used()


def append(cluster, partition, count):
    core = cluster.nodes[cluster.leader(partition)].core
    for _ in range(count):
        position = core.groups[partition].log.next_position
        core.propose(partition, [part("s", position, data=DATA)], cluster.now)
        cluster.settle()


def moving_to_d(*entries, free):
    """A cluster in which partitions with so many entries have begun to move from c to d."""
    cluster = MiniCluster(ABC, [ABC] * (len(entries) + 1))
    for partition, count in enumerate(entries):
        append(cluster, partition, count)
    cluster.change([ABD] * len(entries) + [ABC], "abcd")
    return cluster, Volume(cluster, "d", free)


def moved(cluster):
    return [p for p in range(cluster.map.partitions) if "d@1" in cluster.voters(p)]


@pytest.mark.parametrize("leader_knows", [True, False], ids=["the leader stops", "the receiver drops"])
def test_copies_wait_above_twice_the_reserve_and_continue_when_space_is_freed(monkeypatch, leader_knows):
    if not leader_knows:
        monkeypatch.setattr(Reassignments, "_lacks_space", lambda *_: False)
    cluster, volume = moving_to_d(30, 30, 30, free=2 * RESERVE + 15 * ENTRY)
    cluster.run(3)
    assert 2 * RESERVE <= volume.free() < 2 * RESERVE + 3 * ENTRY
    assert moved(cluster) == []
    shortage = cluster.nodes["b"].core.newest_beats["d"].shortage
    assert shortage.free_bytes == volume.free() < shortage.needed_bytes
    assert cluster.append() == cluster.nodes["a"].core.commit_index(0)
    volume.size += 100 * ENTRY
    cluster.run_until(lambda: moved(cluster) == [0, 1, 2])
    assert cluster.nodes["b"].core.newest_beats["d"].shortage is None


def test_a_leader_reads_nothing_for_a_copy_that_waits_and_finishes_the_other_moves(monkeypatch):
    cluster, _ = moving_to_d(30, 1, free=2 * RESERVE + 5 * ENTRY)
    cluster.run(1)
    assert moved(cluster) == [1]
    monkeypatch.setattr(cluster.nodes["a"].disks[0], "records", lambda *_: pytest.fail("read in vain"))
    cluster.run(2)
    assert [f.follower for f in cluster.nodes["a"].core.groups[0].leadership.followers()] == ["b", "c"]


@pytest.mark.parametrize(("free", "expected"), [(RESERVE + 9 * ENTRY, [1]), (RESERVE, [])])
def test_a_small_copy_only_leaves_one_reserve_and_the_map_needs_none(free, expected):
    cluster, volume = moving_to_d(30, 3, free=free)
    cluster.run(2)
    assert moved(cluster) == expected
    assert volume.used() < 4 * ENTRY
    assert volume.node.disks[2].log == cluster.nodes["a"].disks[2].log


def test_a_copy_that_only_seems_small_gets_no_more_than_a_small_one():
    copies = CopySpace(RESERVE, lambda: DiskSpace(2 * RESERVE))
    assert sum(copies.admits(0, ENTRY, rest=0) for _ in range(10)) == 4


def test_write_buffers_count_as_used_space():
    disks = [DiskSpace(3 * RESERVE, unflushed=RESERVE)]
    copies = CopySpace(RESERVE, lambda: disks[-1])
    assert (copies.spare_bytes(), copies.admits(0, ENTRY)) == (0, False)
    disks.append(DiskSpace(copies.shortage().needed_bytes, unflushed=RESERVE))
    assert (copies.shortage(), copies.admits(0, ENTRY)) == (None, True)


@pytest.mark.parametrize("is_settled", [True, False], ids=["settled", "joint"])
def test_a_replica_that_a_quorum_needs_gets_entries_before_it_knows_that_it_votes(is_settled):
    old, new = (ABC, ABD) if is_settled else (("a",), ("a", "d"))
    cluster = MiniCluster(ABC, [old, ABC])
    append(cluster, 0, 10)
    cluster.change([new, ABC], "abcd")
    leader, receiver = cluster.nodes["a"].core, cluster.nodes["d"]
    cluster.run_until(lambda: len(receiver.disks[0].log) == leader.commit_index(0))
    cluster.deaf.add("d")
    cluster.run_until(lambda: "d@1" in cluster.voters())
    Volume(cluster, "d", 0)
    if is_settled:
        cluster.run_until(lambda: leader.is_settled())
        cluster.down.add("b")
    assert not receiver.core.votes(0)
    cluster.deaf.clear()
    index = cluster.append()
    cluster.run_until(lambda: leader.commit_index(0) >= index)


def test_a_cancelled_copy_that_waits_is_released():
    cluster, volume = moving_to_d(30, free=2 * RESERVE + 5 * ENTRY)
    cluster.run(1)
    cluster.change([ABC, ABC], "abcd")
    cluster.run_until(lambda: volume.node.released == [0])
    assert volume.node.core.copy_space.shortage() is None


def test_no_leader_reports_a_replaced_follower_that_is_down():
    cluster = MiniCluster(ABC, [ABC, ABC])
    cluster.down.add("c")
    cluster.change([ABD, ABD], "abcd")
    cluster.run(2)
    followers = cluster.nodes["a"].core.groups[0].leadership.followers()
    assert {f.follower: f.replicating for f in followers} == {"b": True, "d": True}


@pytest.mark.parametrize("reason", ["full", "cordoned", "none"])
def test_a_node_that_should_not_lead_transfers_to_nodes_that_receive_replicas(reason):
    cluster = MiniCluster(ABC, [ABC, ABC])
    for name in "bc":
        cluster.nodes[name].core.announce_copies(((1, 0),))
    cluster.change([("b", "a", "c"), ABC])
    if reason == "full":
        cluster.nodes["a"].core.yield_leadership(True, cluster.now)
    for node in cluster.nodes.values():
        node.core.cordon(("a",) if reason == "cordoned" else ())
    cluster.run(2)
    assert cluster.leader() == ("a" if reason == "none" else "b")


@pytest.mark.parametrize("reason", ["full", "cordoned", "full beside a cordon"])
def test_a_node_that_should_not_lead_passes_over_a_preferred_leader_that_is_being_replaced(reason):
    cluster = MiniCluster(ABC, [("a", "c", "b"), ABC])
    append(cluster, 0, 10)
    cluster.lose("c")
    Volume(cluster, "c", 0)
    if reason != "cordoned":
        cluster.nodes["a"].core.yield_leadership(True, cluster.now)
    for node in cluster.nodes.values():
        node.core.cordon({"full": (), "cordoned": ("a",)}.get(reason, ("b",)))
    assert cluster.nodes["a"].core.registry.owner_of(0) == "c"
    cluster.run(1)
    term = cluster.nodes["b"].core.term_of(0)
    cluster.run(3)
    assert (cluster.leader(), cluster.nodes["b"].core.term_of(0)) == ("b", term)
