"""Reassignment changes a partition's voters to those in the map, while appends continue."""

from __future__ import annotations

from itertools import pairwise

import pytest

from allsource.cluster.consensus import log
from allsource.cluster.consensus import reassignment as moves
from allsource.cluster.consensus.environment import ConsensusConfig
from allsource.cluster.consensus.messages import AppendReply, Beat, GroupBeat, RequestVote
from allsource.cluster.consensus.reassignment import Moves
from allsource.storage.model.log import PartitionState
from tests.cluster.consensus.lab import Bench, Disk
from tests.cluster.consensus.moving import Town

ABC = ("a", "b", "c")


def test_a_partition_moves_to_a_new_member_and_the_old_replica_is_released() -> None:
    town = Town(ABC, [ABC, ABC])
    town.append()
    town.change([("a", "b", "d"), ABC], "abcd")
    town.run(1)
    assert town.voters() == ("a", "b", "d@1")
    assert town.nodes["c"].released == [0]
    assert town.nodes["d"].disks[0].log == town.nodes["a"].disks[0].log
    assert town.nodes["a"].core.moves() == []
    assert all(node.core.is_settled() for node in town.nodes.values())


def test_a_removed_leader_transfers_leadership_and_learns_that_the_move_ended() -> None:
    town = Town(ABC, [ABC, ABC])
    assert town.leader() == "a"
    town.change([("d", "e", "f"), ABC], "abcdef")
    town.run(2)
    assert town.voters() == ("d@1", "e@1", "f@1")
    assert town.leader() == "d", "whom the map names first"
    assert [town.nodes[name].released for name in ABC] == [[0]] * 3
    town.append()
    town.run(0.1)
    assert town.nodes["f"].core.commit_index(0) == town.nodes["d"].core.commit_index(0)


def test_a_cluster_of_one_grows_and_shrinks() -> None:
    town = Town(("a",), [("a",), ("a",)])
    town.append()
    town.change([ABC, ABC], ABC)
    town.run(1)
    assert town.voters() == town.voters(1) == ("a", "b@1", "c@1")
    town.change([("b",), ("b",)], ABC)
    town.run(2)
    assert town.voters() == ("b@1",)
    assert town.nodes["a"].released == town.nodes["c"].released == [0], "every member follows the map"
    town.append()


def test_a_non_voter_is_not_counted_and_does_not_campaign() -> None:
    """All five members replicate the control partition, but only the leader and two others vote."""
    town = Town("abcde", [ABC, ABC])
    town.change([ABC, ABC], "abcde")
    town.run(1)
    assert town.voters(1) == ABC
    assert {name for name, node in town.nodes.items() if 1 in node.disks} == {*"abcde"}
    town.down = {"b", "c"}
    town.run(3)
    assert not any(node.core.is_leader(1) for node in town.nodes.values() if node.name not in town.down)


def test_a_voter_unaware_of_its_promotion_helps_elect_the_next_leader() -> None:
    """Rule 39: refusing the vote would deadlock here. The voters are a, b and d, and the leader dies at the
    first moment at which the others could know that."""
    town = Town(ABC, [ABC, ABC])
    town.change([("a", "b", "d"), ABC], "abcd")
    town.run_until(lambda: "d@1" in town.voters())
    town.down = {town.leader()}
    town.run(3)
    assert town.leader() in ("b", "d", "c")
    town.append()


def test_a_lost_replica_is_rebuilt_while_the_others_continue() -> None:
    town = Town(ABC, [ABC, ABC])
    town.append()
    town.lose("b")
    town.append()
    town.run(1)
    assert town.voters() == ("a", "b@1", "c")
    assert town.nodes["b"].disks[0].log == town.nodes["a"].disks[0].log


def test_no_step_depends_on_a_replica_that_may_be_gone() -> None:
    """b drops its replicas just before c leaves, and is not heard at that moment. A group of a and b would
    have one vote of two forever (seed 804325, theme `members`)."""
    town = Town(ABC, [ABC, ABC])
    assert town.leader() == "a"
    town.down = {"b"}
    town.lose("b")
    town.change([("a", "b"), ABC])
    town.run(0.05)
    town.down = set()
    town.nodes["b"].adopt(town.map, town.now)
    town.run(1)
    assert town.voters() == ("a", "b@1")


def test_a_partition_that_is_assigned_back_keeps_its_replica() -> None:
    """The map moves the partition away and back before the move starts, so nothing is fetched again."""
    town = Town(ABC, [ABC, ABC])
    town.down = {"d"}
    town.change([("a", "b", "d"), ABC], "abcd")
    town.run(1)
    town.change([ABC, ABC])
    town.run(1)
    assert town.map.replicas[0] == ("a", "b", "c@2")
    assert town.voters() == ABC
    assert town.nodes["c"].released == []
    assert town.nodes["a"].core.moves() == []


def test_moves_report_what_is_missing() -> None:
    town = Town(ABC, [ABC, ABC])
    town.change([("a", "b", "d"), ABC], "abcd")
    town.down = {"d"}
    town.run(1)
    (move,) = town.nodes["a"].core.moves()
    assert (move.partition, move.target, move.voters) == (0, ("a", "b", "d@1"), ABC)
    assert [one.replica for one in move.catching_up] == ["d@1"]


def test_few_partitions_catch_up_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first partitions finish early instead of all finishing late: here, one per heartbeat."""
    monkeypatch.setattr(moves, "MOVES_MAX", 1)
    town = Town(ABC, [ABC] * 7)
    town.change([("a", "b", "d")] * 6 + [ABC], "abcd")
    logs = town.nodes["d"].disks
    arrived = [0]
    for _ in range(200):
        town.run(0.005)
        arrived.append(sum(bool(logs[partition].log) for partition in range(6)))
    assert arrived[-1] == 6
    assert max(after - before for before, after in pairwise(arrived)) <= 2, "it has two leaders"


def test_no_partition_waits_for_a_node_that_is_still_catching_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new node votes and leads only once it has caught up on all its partitions."""
    monkeypatch.setattr(log, "TAIL_BYTES_MAX", 0)
    monkeypatch.setattr(moves, "MOVES_MAX", 1)
    town = Town(ABC, [ABC] * 5)
    for partition in range(4):
        for _ in range(3):
            town.append(partition)
    town.change([("d", "a", "b")] * 4 + [ABC], "abcd")
    disks = town.nodes["d"].disks
    seen = set()
    for _ in range(400):
        town.run(0.005)
        has = sum(len(disks[partition].log) >= 4 for partition in range(4))
        votes = sum("d@1" in town.voters(partition) for partition in range(4))
        leads = sum(town.leader(partition) == "d" for partition in range(4))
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
    bench.group.beat("d", GroupBeat(0, term, "a", 0, copy=1), bench.now)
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
    town = Town(ABC, [ABC, ABC])
    leader = town.nodes[town.leader()]
    town.down = {leader.name}  # so it does not hear of the map
    newest = town.change([("b", "c"), ABC])
    town.down = set()
    leader.core.adopt(ABC, [("a",), ABC], newest.version - 1 or 1, town.now)
    town.run(0)
    assert town.voters() == ABC


def test_an_older_map_changes_nothing() -> None:
    town = Town(ABC, [ABC, ABC])
    core = town.nodes["a"].core
    newest = town.change([("a", "b"), ABC])
    town.run(1)
    core.adopt(ABC, [ABC, ABC], newest.version, town.now)
    core.adopt(ABC, [ABC, ABC], newest.version - 1, town.now)
    town.run(1)
    assert town.voters() == ("a", "b")


def test_messages_from_non_members_are_ignored() -> None:
    """Nothing is sent to it either, whether a newer map may add it or this map has removed it."""
    town = Town(ABC, [ABC, ABC])
    core = town.nodes["a"].core
    core.receive_beat("z", Beat(1, [GroupBeat(0, 9, "z", 0)]), town.now)
    core.receive("z", [RequestVote(0, 9, 99, 9, False, True)], town.now)
    core.peer_connected("z", town.now)
    core.peer_lost("z", town.now)
    core.peer_refused("z", town.now)
    assert core.term_of(0) < 9
    assert not core.reaches("z")


def test_a_member_with_a_new_data_directory_starts_with_fresh_state() -> None:
    """Its incarnations and heartbeat numbers restart from one, and must not be taken for stale."""
    town = Town(ABC, [ABC, ABC])
    core = town.nodes["a"].core
    core.receive_beat("b", Beat(1, []), town.now)
    assert core._beats_heard["b"] > 1
    core.adopt(ABC, [ABC, ABC], 1, town.now, renewed=("b",))
    core.receive_beat("b", Beat(1, []), town.now)
    assert core._beats_heard["b"] == 1


def test_a_stalled_non_voter_blocks_no_other_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its node sends heartbeats but stores nothing, for example because its disk is full."""
    monkeypatch.setattr(moves, "MOVES_MAX", 1)
    town = Town(ABC, [ABC] * 3)
    town.deaf = {"d"}
    town.change([("a", "b", "d"), ("a", "b", "e"), ABC], "abcde")
    town.run(2)
    assert town.voters(0) == ABC
    assert town.voters(1) == ("a", "b", "e@1")
    town.deaf = set()
    town.run(2)
    assert town.voters(0) == ("a", "b", "d@1")


@pytest.mark.pure
def test_a_nearly_caught_up_non_voter_gets_its_entries_when_admitted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It must not wait for the next append, which may never come."""
    town = Town("abcde", [ABC, ABC])
    town.change([ABC, ABC], "abcde")
    town.run(1)
    leadership = town.nodes[town.leader(1)].core.groups[1].leadership
    assert leadership is not None
    (guest,) = [progress for progress in leadership.non_voters() if progress.node == "d"]
    guest.waits = True
    with monkeypatch.context() as others_first:
        others_first.setattr(Moves, "admit_catch_ups", lambda *_: [])
        town.append(1)
        town.run(1)
    logs = {name: len(node.disks[1].log) for name, node in town.nodes.items()}
    assert logs["d"] == logs["a"] - 1
    town.run(1)
    assert len(town.nodes["d"].disks[1].log) == logs["a"]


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
    known = Moves("a", 1)
    known.adopt("abcd", [("b", "c", "d"), ("b", "c", "d")], 5)
    line = GroupBeat(0, said.get("term", 2), "b", 2, settled=bool(said.get("settled", True)))
    known.heard("b", Beat(1, [line], map_version=said.get("map_version", 5)))
    assert known.is_over(bench.group) is is_over


def test_a_node_unaware_of_its_assignment_is_not_made_a_voter() -> None:
    """Its own map may be about to make it drop the replica."""
    town = Town(ABC, [ABC, ABC])
    town.change([ABC, ABC], "abcd")
    town.uninformed = {"d"}
    town.change([("a", "b", "d"), ABC])
    town.nodes["d"].core.host(PartitionState(0), 1, town.now)
    town.nodes["d"].disks[0] = Disk()
    town.run(1)
    assert town.voters() == ABC
    town.uninformed = set()
    town.nodes["d"].adopt(town.map, town.now)
    town.run(1)
    assert town.voters() == ("a", "b", "d@1")
