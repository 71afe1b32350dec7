"""What a node does with a new version of the cluster map."""

from dataclasses import replace
from typing import Any

import pytest

from allsource.cluster.consensus.validation import SURPLUS
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.recovery import recovered
from allsource.node.reconcile.reconciler import POLLS_BEHIND
from allsource.storage.model.errors import Corrupt, DiskFull, Unavailable
from tests.support.reconciling import Case


def with_replicas(map_: ClusterMap, partition: int, *nodes: str) -> ClusterMap:
    rows: list[Any] = [map_.nodes_of(p) for p in range(9)]
    rows[partition] = nodes
    return map_.with_rows(rows)


def test_without_a_newer_map_nothing_happens() -> None:
    case = Case()
    assert case.commit(None) == []
    assert case.commit(case.founding) == []


def test_an_unreadable_map_fails_its_partition_and_not_the_node() -> None:
    """Guards against the node exiting at the first commit after every start, until the map is replaced."""
    case = Case()
    case.fault = Corrupt("a bad record")
    assert case.commit(case.founding) == [("quarantine", 8, case.fault)]


def test_a_map_that_cannot_be_read_during_an_outage_is_applied_later() -> None:
    case = Case()
    case.fault = Unavailable("the server is down")
    assert case.commit(with_replicas(case.founding, 0, "n1", "n2", "n4")) == []
    case.fault = None
    case.reconciler.poll()
    assert case.told == [("remember", 1), ("adopt", 1)]


def test_an_assigned_partition_starts_empty_with_the_number_from_the_map() -> None:
    case = Case()
    [partition] = [p for p in range(8) if p not in case.kept][:1]
    newest = with_replicas(case.founding, partition, "n1", "n2", "n3")
    assert case.commit(newest) == [
        ("remember", 1),
        ("adopt", 1),
        ("begin", {partition: 1}),
        ("host", f"state of {partition}", 1),
    ]
    assert case.commit(newest) == []


def test_a_reassigned_partition_stays_until_it_is_released() -> None:
    case = Case()
    [partition] = [p for p in case.kept if p != 8][:1]
    newest = with_replicas(case.founding, partition, "n2", "n3", "n4")
    assert case.commit(newest) == [("remember", 1), ("adopt", 1)]
    again = with_replicas(newest, partition, "n1", "n2", "n3")
    assert case.commit(again) == [("remember", 2), ("adopt", 2)], "the old copy votes still"
    case.told.clear()
    case.reconciler.released([partition])
    assert case.told == []
    case.reconciler.erase([partition])
    assert case.told == [
        ("begin", {partition: 2}),
        ("host", f"state of {partition}", 2),
    ]


def test_released_replicas_stay_until_they_are_erased_together() -> None:
    """Otherwise the node would wait for its disk at every membership change."""
    case = Case()
    one, other = [p for p in case.kept if p != 8][:2]
    case.commit(with_replicas(with_replicas(case.founding, one, "n2", "n3", "n4"), other, "n2", "n3", "n4"))
    case.told.clear()
    case.reconciler.released([one])
    case.reconciler.released([other])
    case.reconciler.poll()
    assert case.told == []
    assert case.reconciler.unused() == dict.fromkeys([one, other], ("n2", "n3", "n4"))
    case.reconciler.erase([one, other])
    assert case.told == [("give up", [one, other])]
    assert case.reconciler.unused() == {}


def test_a_new_number_in_the_map_does_not_erase_a_corrupt_replica() -> None:
    case = Case()
    case.found[0] = "a bad record"
    newest = replace(case.founding, version=1, replicas=(("n1@1", "n2", "n3"), *case.founding.replicas[1:]))
    assert case.commit(newest) == [("remember", 1), ("adopt", 1)]
    case.told.clear()
    case.reconciler.poll()
    assert case.told == []
    case.reconciler.erase([0])
    assert case.told == [("begin", {0: 1}), ("host", "state of 0", 1)]
    assert case.found == {}


def test_a_released_replica_no_longer_counts_as_corrupt() -> None:
    """Otherwise the node would never report that it is ready."""
    case = Case()
    [partition] = [p for p in case.kept if p != 8][:1]
    case.commit(with_replicas(case.founding, partition, "n2", "n3", "n4"))
    case.found[partition] = "a bad record"
    case.told.clear()
    case.reconciler.erase([partition])
    assert case.told == [("give up", [partition])]
    assert case.found == {}


def test_a_node_removed_from_the_map_stops() -> None:
    case = Case()
    newest = replace(case.founding, version=1, members=case.founding.members[1:])
    assert case.commit(newest) == [("remember", 1), "left"]


@pytest.mark.parametrize("refusal", [DiskFull, Unavailable])
def test_a_map_that_cannot_be_stored_is_applied_later(refusal: type[Unavailable]) -> None:
    case = Case()
    case.refusal = refusal("not now")
    case.is_full = True
    newest = with_replicas(case.founding, 0, "n1", "n2", "n4")
    assert case.commit(newest) == []
    case.reconciler.poll()
    case.is_full = False
    assert case.told == []
    case.reconciler.poll()
    assert case.told == [("remember", 1), ("adopt", 1)]


@pytest.mark.parametrize("refusal", [DiskFull, Unavailable])
def test_replicas_that_cannot_be_stored_are_created_later(refusal: type[Unavailable]) -> None:
    case = Case()
    case.refusal = refusal("not now")
    [partition] = [p for p in range(8) if p not in case.kept][:1]
    case.reconciler.map = with_replicas(case.founding, partition, "n1", "n2", "n3")  # as after a start
    case.is_full = True
    case.reconciler.poll()
    assert case.told == []
    case.is_full = False
    case.reconciler.poll()
    assert case.told[0] == ("begin", {partition: 1})
    case.reconciler.poll()
    assert len(case.told) == 2, "once"


def test_a_non_voter_follows_the_map_and_a_voter_gets_the_named_replica() -> None:
    case = Case()
    del case.kept[8]
    follows = with_replicas(case.founding, 8, "n2", "n3", "n4")
    assert case.commit(follows)[2:] == [("begin", {8: 1}), ("host", "state of 8", 1)]
    case = Case()
    del case.kept[8]
    votes = replace(follows, version=7, replicas=(*follows.replicas[:8], ("n1@3", "n2", "n3")))
    assert case.commit(votes)[2:] == [("begin", {8: 3}), ("host", "state of 8", 3)]


def test_a_node_that_missed_too_much_asks_a_peer_for_the_map() -> None:
    case = Case()
    case.newest = with_replicas(case.founding, 0, "n1", "n2", "n3")
    for _ in range(POLLS_BEHIND - 1):
        case.reconciler.poll()
    assert case.told == [], "it may come by itself"
    case.reconciler.poll()
    assert case.told[:3] == [("ask", "n2"), ("remember", 1), ("adopt", 1)]
    for _ in range(2 * POLLS_BEHIND):
        case.reconciler.poll()
    assert [one for one in case.told if one[0] == "ask"] == [("ask", "n2")]


def test_one_peer_that_responds_is_enough_even_if_it_does_not_vote() -> None:
    peers = ["n2", "n3", "n4"]
    for serving in peers:
        case = Case()
        case.peers, case.refusing = peers, set(peers) - {serving}
        case.peers_vote = False
        case.newest = with_replicas(case.founding, 0, "n1", "n2", "n3")
        for _ in range(len(peers) * POLLS_BEHIND):
            case.reconciler.poll()
        assert case.reconciler.map == case.newest


def test_a_non_voter_recreates_its_corrupt_replica_of_the_map() -> None:
    case = Case()
    follows = with_replicas(case.founding, 8, "n2", "n3", "n4")
    case.commit(follows)
    case.found[8] = "a bad record"
    case.told.clear()
    case.reconciler.poll()
    assert case.told == [], "it may be the only voter still"
    case.reconciler.erase([8])
    assert case.told == [("begin", {8: 1}), ("host", "state of 8", 1)]
    case.reconciler.poll()
    assert len(case.told) == 2


def test_after_a_recovery_a_dropped_replica_does_not_restart_under_its_old_name() -> None:
    case = Case()
    partition = min(case.kept)
    del case.kept[partition]  # under a version of the map that was lost
    newest = recovered(case.founding, ["n2"], entropy=0)
    case.commit(newest)
    assert newest.generation_at(partition, "n1") == 0
    assert case.kept[partition] > newest.copy_offset


def test_events_that_a_recovery_discarded_are_not_offered_for_erasing_but_maps_are() -> None:
    case = Case()
    surplus, damaged, *_, control = sorted(case.kept)
    case.found.update({surplus: SURPLUS, damaged: "a bad record", control: SURPLUS})
    assert case.reconciler.unused().keys() == {damaged, control}
