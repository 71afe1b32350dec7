"""Replica names never repeat across a restore or a forced recovery."""

import json
from dataclasses import replace

import pytest

from allsource.cluster.membership import changes, recovery
from allsource.cluster.membership.assignment import found
from allsource.cluster.membership.cluster_map import ClusterMap, Member
from allsource.cluster.membership.replica_names import generation_of
from allsource.storage.model.entry import Configuration
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.log import ConfigurationAt, PartitionState

PARTITIONS = 5


def member(number: int) -> Member:
    return Member(f"n{number}", "host", 7000 + number, 8000 + number, replica_id=f"directory {number}")


def founding(count: int = 3) -> ClusterMap:
    members = tuple(member(number + 1) for number in range(count))
    rows = found({one.id: "" for one in members}, PARTITIONS, 3)
    return ClusterMap(0, "test", PARTITIONS, 3, members, rows)


def map_versions(first: ClusterMap) -> list[ClusterMap]:
    """A map and its next versions, made by every kind of change that names replicas."""
    maps = [first]
    for number in (4, 5):
        maps.append(changes.join(maps[-1], member(number)))
    maps.append(changes.lose(maps[-1], "n2"))
    node = maps[-1].nodes_of(0)[0]
    maps.append(changes.renew(maps[-1], 0, node, maps[-1].generation_at(0, node)))
    return maps


def names(maps: list[ClusterMap]) -> set[str]:
    return {name for one in maps for row in one.replicas[:PARTITIONS] for name in row}


def log_naming(replicas: set[str]) -> PartitionState:
    configurations = [ConfigurationAt(1, Configuration((), (), (name,))) for name in sorted(replicas)]
    return PartitionState(0, configurations=configurations)


def test_no_name_repeats_however_often_a_cluster_is_restored() -> None:
    used = names(map_versions(founding()))
    for _ in range(3):
        offset = recovery.offset_above(recovery.highest_generation([log_naming(used)]))
        new = names(map_versions(recovery.restored(founding(), offset)))
        assert not new & used
        used |= new


def test_a_recovery_skips_past_the_versions_and_names_that_it_missed() -> None:
    stale, *missed = map_versions(founding())
    newest = recovery.recovered(stale, ["n1", "n2"], entropy=0)
    assert newest.version > missed[-1].version
    assert newest.removed.keys() == {"directory 1", "directory 2"}
    assert names(map_versions(newest)) & names([stale, *missed]) == {"n3"}


def test_a_recovery_that_missed_another_one_takes_other_names() -> None:
    first, second = (recovery.recovered(founding(), ["n1"], entropy) for entropy in (7, 8))
    assert names(map_versions(first)) & names(map_versions(second)) == {"n2", "n3"}


def test_an_awaited_member_gets_new_names_because_it_may_have_come_in_a_missed_version() -> None:
    awaiting = changes.lose(founding(), "n1")
    assert names([recovery.recovered(awaiting, [], 0)]) & names([awaiting]) == {"n2", "n3"}


def test_a_survivor_never_begins_an_empty_replica_under_a_number_from_before_the_recovery() -> None:
    newest = recovery.recovered(founding(), ["n1"], 0)
    assigned = {generation_of(name) for name in names(map_versions(founding()) + map_versions(newest))}
    first = newest.generation_to_begin(newest.generation_at(0, "n2"), None)
    second = newest.generation_to_begin(newest.generation_at(0, "n2"), first)
    assert len({first, second} - assigned) == 2
    assert newest.generation_to_begin(newest.generation_at(0, "n1"), None) == newest.generation_at(0, "n1")


def test_a_map_without_an_offset_gets_one_only_if_a_log_is_ahead_of_it() -> None:
    now = replace(founding(), version=3)
    assert recovery.above_logs(now, 3) is now
    raised = recovery.above_logs(now, 4)
    assert (raised.version, raised.replicas) == (3, now.replicas)
    assert min(map(generation_of, names(map_versions(raised)) - names([now]))) > 4
    assert recovery.above_logs(raised, 4) is raised


def test_an_offset_that_an_older_node_dropped_is_set_above_the_map_s_own_names() -> None:
    newest = recovery.recovered(founding(), ["n1"], 5)
    fields = json.loads(newest.encode())
    del fields["copy_offset"]
    dropped = ClusterMap.decode(json.dumps(fields).encode())
    assert recovery.above_logs(dropped, dropped.version + 1).copy_offset > newest.new_generation


@pytest.mark.parametrize("change", [changes.replace, changes.take_out])
def test_a_dead_member_is_needed_where_it_votes_and_not_where_the_map_names_it(change) -> None:
    now, living = founding(5), ["n1", "n2", "n3"]
    with pytest.raises(InvalidRequest):
        change(now, "n4", living)
    assert change(now, "n4", living, {p: ["n1"] for p in range(PARTITIONS)}).version == 1
    with pytest.raises(InvalidRequest, match="partition 2"):
        change(now, "n4", [*living, "n5"], {2: ["n1", "n4"]})
