"""Reassignment changes a partition's voters to those in the map, while appends continue."""

from itertools import pairwise

import pytest

from allsource.cluster.consensus import log
from allsource.cluster.consensus import reassignment as moves
from allsource.cluster.consensus.environment import ConsensusConfig
from allsource.cluster.consensus.messages import AppendReply, GroupStatus, Heartbeat, RequestVote
from allsource.cluster.consensus.reassignment import Reassignments
from allsource.storage.model.log import PartitionState
from tests.cluster.consensus.bench import Bench, Disk
from tests.cluster.consensus.mini_cluster import MiniCluster

ABC = ("a", "b", "c")


def test_a_partition_moves_to_a_new_member_and_the_old_replica_is_released() -> None:
    cluster = MiniCluster(ABC, [ABC, ABC])
    cluster.append()
    cluster.change([("a", "b", "d"), ABC], "abcd")
    cluster.run(1)
    assert cluster.voters() == ("a", "b", "d@1")
    assert cluster.nodes["c"].released == [0]
    assert cluster.nodes["d"].disks[0].log == cluster.nodes["a"].disks[0].log
    assert cluster.nodes["a"].core.moves() == []
    assert all(node.core.is_settled() for node in cluster.nodes.values())


def test_a_removed_leader_transfers_leadership_and_learns_that_the_move_ended() -> None:
    cluster = MiniCluster(ABC, [ABC, ABC])
    assert cluster.leader() == "a"
    cluster.change([("d", "e", "f"), ABC], "abcdef")
    cluster.run(2)
    assert cluster.voters() == ("d@1", "e@1", "f@1")
    assert cluster.leader() == "d", "whom the map names first"
    assert [cluster.nodes[name].released for name in ABC] == [[0]] * 3
    cluster.append()
    cluster.run(0.1)
    assert cluster.nodes["f"].core.commit_index(0) == cluster.nodes["d"].core.commit_index(0)


def test_a_cluster_of_one_grows_and_shrinks() -> None:
    cluster = MiniCluster(("a",), [("a",), ("a",)])
    cluster.append()
    cluster.change([ABC, ABC], ABC)
    cluster.run(1)
    assert cluster.voters() == cluster.voters(1) == ("a", "b@1", "c@1")
    cluster.change([("b",), ("b",)], ABC)
    cluster.run(2)
    assert cluster.voters() == ("b@1",)
    assert cluster.nodes["a"].released == cluster.nodes["c"].released == [0], "every member follows the map"
    cluster.append()


def test_a_non_voter_is_not_counted_and_does_not_campaign() -> None:
    """All five members replicate the control partition, but only the leader and two others vote."""
    cluster = MiniCluster("abcde", [ABC, ABC])
    cluster.change([ABC, ABC], "abcde")
    cluster.run(1)
    assert cluster.voters(1) == ABC
    assert {name for name, node in cluster.nodes.items() if 1 in node.disks} == {*"abcde"}
    cluster.down = {"b", "c"}
    cluster.run(3)
    assert not any(
        node.core.is_leader(1) for node in cluster.nodes.values() if node.name not in cluster.down
    )


def test_a_voter_unaware_of_its_promotion_helps_elect_the_next_leader() -> None:
    """Rule 39: refusing the vote would deadlock here. The voters are a, b and d, and the leader dies at the
    first moment at which the others could know that."""
    cluster = MiniCluster(ABC, [ABC, ABC])
    cluster.change([("a", "b", "d"), ABC], "abcd")
    cluster.run_until(lambda: "d@1" in cluster.voters())
    cluster.down = {cluster.leader()}
    cluster.run(3)
    assert cluster.leader() in ("b", "d", "c")
    cluster.append()


def test_a_lost_replica_is_rebuilt_while_the_others_continue() -> None:
    cluster = MiniCluster(ABC, [ABC, ABC])
    cluster.append()
    cluster.lose("b")
    cluster.append()
    cluster.run(1)
    assert cluster.voters() == ("a", "b@1", "c")
    assert cluster.nodes["b"].disks[0].log == cluster.nodes["a"].disks[0].log


def test_no_step_depends_on_a_replica_that_may_be_gone() -> None:
    """b drops its replicas just before c leaves, and is not heard at that moment. A group of a and b would
    have one vote of two forever (seed 804325, theme `members`)."""
    cluster = MiniCluster(ABC, [ABC, ABC])
    assert cluster.leader() == "a"
    cluster.down = {"b"}
    cluster.lose("b")
    cluster.change([("a", "b"), ABC])
    cluster.run(0.05)
    cluster.down = set()
    cluster.nodes["b"].adopt(cluster.map, cluster.now)
    cluster.run(1)
    assert cluster.voters() == ("a", "b@1")


def test_a_partition_that_is_assigned_back_keeps_its_replica() -> None:
    """The map moves the partition away and back before the move starts, so nothing is fetched again."""
    cluster = MiniCluster(ABC, [ABC, ABC])
    cluster.down = {"d"}
    cluster.change([("a", "b", "d"), ABC], "abcd")
    cluster.run(1)
    cluster.change([ABC, ABC])
    cluster.run(1)
    assert cluster.map.replicas[0] == ("a", "b", "c@2")
    assert cluster.voters() == ABC
    assert cluster.nodes["c"].released == []
    assert cluster.nodes["a"].core.moves() == []


def test_moves_report_what_is_missing() -> None:
    cluster = MiniCluster(ABC, [ABC, ABC])
    cluster.change([("a", "b", "d"), ABC], "abcd")
    cluster.down = {"d"}
    cluster.run(1)
    (move,) = cluster.nodes["a"].core.moves()
    assert (move.partition, move.target, move.voters) == (0, ("a", "b", "d@1"), ABC)
    assert [one.replica for one in move.catching_up] == ["d@1"]


def test_a_second_process_replaces_only_the_voter_on_its_own_machine() -> None:
    cluster = MiniCluster(ABC, [ABC, ABC])
    cluster.down = {"b-2"}
    cluster.change([("a", "b-2", "c-2"), ABC], [*ABC, "b-2", "c-2"])
    cluster.run(1)
    assert cluster.voters() == ("a", "b", "c-2@1")
    (move,) = cluster.nodes["a"].core.moves()
    assert move.waiting == "b-2 must be up and have caught up"
    cluster.down = set()
    cluster.run(2)
    assert cluster.voters() == ("a", "b-2@1", "c-2@1")


def test_few_partitions_catch_up_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first partitions finish early instead of all finishing late: here, one per heartbeat."""
    monkeypatch.setattr(moves, "MOVES_MAX", 1)
    cluster = MiniCluster(ABC, [ABC] * 7)
    cluster.change([("a", "b", "d")] * 6 + [ABC], "abcd")
    logs = cluster.nodes["d"].disks
    arrived = [0]
    for _ in range(200):
        cluster.run(0.005)
        arrived.append(sum(bool(logs[partition].log) for partition in range(6)))
    assert arrived[-1] == 6
    assert max(after - before for before, after in pairwise(arrived)) <= 2, "it has two leaders"


def test_no_partition_waits_for_a_node_that_is_still_catching_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new node votes and leads only once it has caught up on all its partitions."""
    monkeypatch.setattr(log, "TAIL_BYTES_MAX", 0)
    monkeypatch.setattr(moves, "MOVES_MAX", 1)
    cluster = MiniCluster(ABC, [ABC] * 5)
    for partition in range(4):
        for _ in range(3):
            cluster.append(partition)
    cluster.change([("d", "a", "b")] * 4 + [ABC], "abcd")
    disks = cluster.nodes["d"].disks
    seen = set()
    for _ in range(400):
        cluster.run(0.005)
        has = sum(len(disks[partition].log) >= 4 for partition in range(4))
        votes = sum("d@1" in cluster.voters(partition) for partition in range(4))
        leads = sum(cluster.leader(partition) == "d" for partition in range(4))
        seen.add((has, votes, leads))
    assert (4, 4, 4) in seen
    assert all(has == 4 for has, votes, _ in seen if votes)
    assert all(votes == 4 for _, votes, leads in seen if leads)


def test_a_replica_is_caught_up_only_when_it_has_stored_its_entries() -> None:
    """A whole partition may be in flight. If two of three voters were added in that state, writes would
    wait until one of them had stored it."""
    bench = Bench([1] * 20, config=ConsensusConfig(append_bytes_max=1))
    bench.elect()
    leadership, term, last = bench.group.leadership, bench.group.term, bench.group.log.last_index
    assert leadership is not None
    bench.group.beat("d", GroupStatus(0, term, "a", 0, replica_generation=1), bench.now)
    (guest,) = leadership.non_voters()
    guest.waits = False
    bench.sent()
    bench.step("d", AppendReply(0, term, False, 0, 0, last, 1))
    for stored in (1, 5, 10):
        bench.sent()
        bench.step("d", AppendReply(0, term, True, stored, 0, 0, 1))
    bench.sent()
    assert guest.next == last + 1
    assert leadership.lags(guest)
    assert leadership.fetches(guest)
    bench.step("d", AppendReply(0, term, True, last - 1, 0, 0, 1))
    assert leadership.keeps_up(guest), "the rest was in memory"


def test_a_leader_with_a_stale_map_starts_no_change() -> None:
    """It would undo an assignment of the newer map."""
    cluster = MiniCluster(ABC, [ABC, ABC])
    leader = cluster.nodes[cluster.leader()]
    cluster.down = {leader.name}  # so it does not hear of the map
    newest = cluster.change([("b", "c"), ABC])
    cluster.down = set()
    leader.core.adopt(ABC, [("a",), ABC], newest.version - 1 or 1, cluster.now)
    cluster.run(0)
    assert cluster.voters() == ABC


def test_an_older_map_changes_nothing() -> None:
    cluster = MiniCluster(ABC, [ABC, ABC])
    core = cluster.nodes["a"].core
    newest = cluster.change([("a", "b"), ABC])
    cluster.run(1)
    core.adopt(ABC, [ABC, ABC], newest.version, cluster.now)
    core.adopt(ABC, [ABC, ABC], newest.version - 1, cluster.now)
    cluster.run(1)
    assert cluster.voters() == ("a", "b")


def test_messages_from_non_members_are_ignored() -> None:
    """Nothing is sent to it either, whether a newer map may add it or this map has removed it."""
    cluster = MiniCluster(ABC, [ABC, ABC])
    core = cluster.nodes["a"].core
    core.receive_beat("z", Heartbeat(1, [GroupStatus(0, 9, "z", 0)]), cluster.now)
    core.receive("z", [RequestVote(0, 9, 99, 9, False, True)], cluster.now)
    core.peer_connected("z", cluster.now)
    core.peer_lost("z", cluster.now)
    core.peer_refused("z", cluster.now)
    assert core.term_of(0) < 9
    assert not core.reaches("z")


def test_a_member_with_a_new_data_directory_starts_with_fresh_state() -> None:
    """Its incarnations and heartbeat numbers restart from one, and must not be taken for stale."""
    cluster = MiniCluster(ABC, [ABC, ABC])
    core = cluster.nodes["a"].core
    core.receive_beat("b", Heartbeat(1, []), cluster.now)
    assert core._beats_heard["b"] > 1
    core.adopt(ABC, [ABC, ABC], 1, cluster.now, renewed=("b",))
    core.receive_beat("b", Heartbeat(1, []), cluster.now)
    assert core._beats_heard["b"] == 1


def test_a_stalled_non_voter_blocks_no_other_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its node sends heartbeats but stores nothing, for example because its disk is full."""
    monkeypatch.setattr(moves, "MOVES_MAX", 1)
    cluster = MiniCluster(ABC, [ABC] * 3)
    cluster.deaf = {"d"}
    cluster.change([("a", "b", "d"), ("a", "b", "e"), ABC], "abcde")
    cluster.run(2)
    assert cluster.voters(0) == ABC
    assert cluster.voters(1) == ("a", "b", "e@1")
    cluster.deaf = set()
    cluster.run(2)
    assert cluster.voters(0) == ("a", "b", "d@1")


@pytest.mark.pure
def test_a_nearly_caught_up_non_voter_gets_its_entries_when_admitted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It must not wait for the next append, which may never come."""
    cluster = MiniCluster("abcde", [ABC, ABC])
    cluster.change([ABC, ABC], "abcde")
    cluster.run(1)
    leadership = cluster.nodes[cluster.leader(1)].core.groups[1].leadership
    assert leadership is not None
    (guest,) = [progress for progress in leadership.non_voters() if progress.node == "d"]
    guest.waits = True
    with monkeypatch.context() as others_first:
        others_first.setattr(Reassignments, "admit_catch_ups", lambda *_: [])
        cluster.append(1)
        cluster.run(1)
    logs = {name: len(node.disks[1].log) for name, node in cluster.nodes.items()}
    assert logs["d"] == logs["a"] - 1
    cluster.run(1)
    assert len(cluster.nodes["d"].disks[1].log) == logs["a"]


@pytest.mark.parametrize(
    ("said", "is_over"),
    [
        ({}, True),
        ({"settled": False}, False),
        ({"term": 1}, False),
        ({"map_version": 4}, False),
        ({"map_version": 6}, False),
    ],
    ids=["settled", "not yet", "in an older term", "by an older map", "by a newer map"],
)
def test_a_replica_is_released_only_if_its_leader_confirms_with_the_same_map(
    said: dict[str, int], is_over: bool
) -> None:
    """A newer map may have added it again, in an entry that has not arrived yet."""
    bench = Bench([2], voters=("b", "c", "d"))
    bench.append("b", 2, (2, 2), [], commit=2)
    known = Reassignments("a", 1)
    known.adopt("abcd", [("b", "c", "d"), ("b", "c", "d")], 5)
    line = GroupStatus(0, said.get("term", 2), "b", 2, settled=bool(said.get("settled", True)))
    known.record_heartbeat("b", Heartbeat(1, [line], map_version=said.get("map_version", 5)))
    assert known.is_over(bench.group) is is_over


def test_a_node_unaware_of_its_assignment_is_not_made_a_voter() -> None:
    """Its own map may be about to make it drop the replica."""
    cluster = MiniCluster(ABC, [ABC, ABC])
    cluster.change([ABC, ABC], "abcd")
    cluster.uninformed = {"d"}
    cluster.change([("a", "b", "d"), ABC])
    cluster.nodes["d"].core.host(PartitionState(0), 1, cluster.now)
    cluster.nodes["d"].disks[0] = Disk()
    cluster.run(1)
    assert cluster.voters() == ABC
    cluster.uninformed = set()
    cluster.nodes["d"].adopt(cluster.map, cluster.now)
    cluster.run(1)
    assert cluster.voters() == ("a", "b", "d@1")
