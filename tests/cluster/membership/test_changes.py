"""Changes of the cluster map: founding, growing, shrinking and repairing, in an operator's order of
steps."""

from collections.abc import Callable
from dataclasses import replace as changed
from pathlib import Path

import pytest

from allsource.cli.members.planned import Planned
from allsource.cluster.membership.changes import (
    apply,
    awaits_zone,
    by_id,
    founding_map,
    is_awaited,
    join,
    leave,
    reassign,
    renew,
    replace,
    settle,
    take_out,
    with_replica_ids,
)
from allsource.cluster.membership.cluster_map import ClusterMap, Member, MemberState
from allsource.cluster.membership.plan import Move, difference
from allsource.config.schema import NodeSettings, Settings
from allsource.storage.model.errors import InvalidRequest

JOINING, MEMBER, LEAVING = MemberState


def node(number: int, zone: str = "") -> Member:
    return Member(f"n{number}", "10.0.0.1", 7000 + number, 8000 + number, zone)


def founded(*numbers: int, factor: int = 3) -> ClusterMap:
    settings = Settings(
        cluster_name="demo",
        cluster_id="0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c",
        secret="s" * 8,
        client_secret="c" * 8,
        replication_factor=factor,
        nodes=tuple(NodeSettings(f"n{i}", "10.0.0.1", 7000 + i, 8000 + i, Path("unused")) for i in numbers),
    )
    return with_replica_ids(founding_map(settings), {f"n{i}": f"disk-{i}" for i in numbers})


def here(number: int, disk: str = "") -> Member:
    """The node as it introduces itself."""
    return changed(node(number), replica_id=disk or f"disk-{number}")


def states(one: ClusterMap) -> dict[str, MemberState]:
    return {member.id: member.state for member in one.members}


def refusal(change: Callable[[], ClusterMap]) -> str:
    with pytest.raises(InvalidRequest) as caught:
        change()
    return caught.value.message


def test_founders_agree_whatever_the_order_of_their_files() -> None:
    assert founded(1, 2, 10) == founded(10, 2, 1)
    assert [member.id for member in founded(10, 2, 1).members] == ["n1", "n2", "n10"]
    assert sorted(["n10", "n9", "a", "n2b", "n2", "7"], key=by_id) == ["7", "a", "n2", "n2b", "n9", "n10"]


def test_a_map_survives_its_encoding() -> None:
    grown = join(founded(1, 2, 3), here(4))
    assert ClusterMap.decode(grown.encode()) == grown


def test_a_fourth_node_joins_by_itself() -> None:
    before = founded(1, 2, 3)
    after = join(before, here(4))
    assert after.version == 1
    assert states(after) == {"n1": MEMBER, "n2": MEMBER, "n3": MEMBER, "n4": JOINING}
    plan = difference(before, after)
    assert plan.joins == ("n4",)
    assert len(plan.moves) == 24
    assert {move.to for move in plan.moves} == {"n4"}
    assert {row for p, row in enumerate(after.replicas) if after.generation_at(p, "n4") is not None}
    assert {after.generation_at(p, "n4") for p in range(32)} == {None, 1}, (
        "it begins its copies with this version"
    )
    assert {after.generation_at(p, "n1") for p in range(32)} <= {None, 0}, "the others go on with theirs"
    assert join(after, here(4)) is after, "a retry changes nothing"
    assert states(settle(after))["n4"] is MEMBER


def test_nodes_named_in_one_file_get_their_partitions_together() -> None:
    before = founded(1, 2, 3)
    planned = apply(before, [node(i) for i in range(1, 6)], 3)
    assert planned.version == 1
    assert len(difference(before, planned).moves) == 38
    assert all(is_awaited(planned.member(name)) for name in ("n4", "n5") if planned.member(name))
    assert apply(planned, [node(i) for i in range(1, 6)], 3) is planned
    arrived = join(planned, here(5))
    assert arrived.replicas == planned.replicas, "its arrival moves nothing further"
    assert arrived.version == 2
    assert states(settle(arrived)) == {
        "n1": MEMBER,
        "n2": MEMBER,
        "n3": MEMBER,
        "n4": JOINING,
        "n5": MEMBER,
    }, "who is only awaited is not a member yet"


def test_one_node_grows_to_three_with_their_factor() -> None:
    grown = apply(founded(1, factor=1), [node(1), node(2), node(3)], 3)
    assert all(len(row) == 3 for row in grown.replicas)
    assert grown.replication_factor == 3


def test_a_member_is_drained_and_then_removed_permanently() -> None:
    leaving = leave(founded(1, 2, 3, 4), "n4")
    assert states(leaving)["n4"] is LEAVING
    assert all("n4" not in leaving.nodes_of(p) for p in range(33))
    assert leave(leaving, "n4") is leaving
    gone = settle(leaving)
    assert gone.member("n4") is None
    assert gone.removed == {"disk-4": 2}
    assert settle(gone) is gone
    assert "removed from the cluster in version 2" in refusal(lambda: join(gone, here(4)))
    assert join(gone, here(4, "new")).member("n4") == changed(here(4, "new"), state=JOINING)


def test_a_leaving_member_that_is_wanted_again_stays() -> None:
    leaving = leave(founded(1, 2, 3, 4), "n4")
    again = apply(leaving, [node(i) for i in range(1, 5)], 3)
    assert states(again)["n4"] is MEMBER
    assert {again.generation_at(p, "n4") for p in range(32)} == {None, 2}, (
        "what it had may be dropped already"
    )


def test_the_last_member_stays() -> None:
    assert "the last member cannot leave" in refusal(lambda: leave(founded(1), "n1"))
    assert "at least one member" in refusal(lambda: apply(founded(1), [], 1))


def test_a_dead_member_is_removed_immediately() -> None:
    cluster = founded(1, 2, 3, 4)
    assert refusal(lambda: take_out(cluster, "n4", {"n1", "n2", "n3", "n4"})) == (
        "n4 is up: drain it instead: allsource cluster remove n4"
    )
    assert "start n3 first" in refusal(lambda: take_out(cluster, "n4", {"n1", "n2"}))
    gone = take_out(cluster, "n4", {"n1", "n2", "n3"})
    assert gone.member("n4") is None
    assert gone.removed == {"disk-4": 1}
    assert all(len(row) == 3 for row in gone.replicas)
    assert (
        refusal(lambda: take_out(gone, "n4", ()))
        == "the cluster has no member 'n4'; its members are n1, n2, n3"
    )


def test_a_new_disk_replaces_the_old_one() -> None:
    cluster = founded(1, 2, 3)
    assert "allsource cluster replace n2" in refusal(lambda: join(cluster, here(2, "new")))
    awaiting = replace(cluster, "n2", {"n1", "n3"})
    assert awaiting.removed == {"disk-2": 1}
    assert replace(awaiting, "n2", {"n1", "n3"}) is awaiting
    assert {awaiting.generation_at(p, "n2") for p in range(33)} == {1}, "the map's own partition, too"
    assert {awaiting.generation_at(p, "n1") for p in range(33)} == {0}
    plan = difference(cluster, awaiting)
    assert plan.moves[0] == Move(0, "n2", "n2", "n1")
    assert len(plan.moves) == 32
    assert not plan.joins
    assert "was removed" in refusal(lambda: join(awaiting, here(2)))
    back = join(awaiting, here(2, "new"))
    assert back.replicas == awaiting.replicas
    assert "with another data directory" in refusal(lambda: join(back, here(2, "third")))


def test_a_change_that_would_lose_the_quorum_names_the_nodes_to_start() -> None:
    cluster = founded(1, 2, 3)
    assert refusal(lambda: replace(cluster, "n2", {"n1"})) == (
        "without n2, partition 0 has no majority of live replicas: start n3 first"
    )
    assert "start it, with its data, first" in refusal(lambda: take_out(founded(1, 2), "n2", {"n1"}))
    assert "n2 is up" in refusal(lambda: replace(cluster, "n2", {"n1", "n2", "n3"}))


def test_a_node_that_never_joined_is_forgotten() -> None:
    planned = apply(founded(1, 2, 3), [node(i) for i in range(1, 5)], 3)
    assert leave(planned, "n4").member("n4") is None
    assert take_out(planned, "n4", {"n1", "n2", "n3"}).removed == {}


def test_a_corrupt_replica_is_replaced_by_a_new_one() -> None:
    cluster = founded(1, 2, 3)
    repaired = renew(cluster, 7, "n2", 0)
    assert [p for p in range(33) if repaired.generation_at(p, "n2") == 1] == [7]
    assert renew(repaired, 7, "n2", 0) is repaired, "a retry does not begin a third"
    assert difference(cluster, repaired).moves == (Move(7, "n2", "n2", "n3"),)
    assert "only replica of partition 0" in refusal(lambda: renew(founded(1), 0, "n1", 0))
    assert "out of range: 0 to 32" in refusal(lambda: renew(cluster, 33, "n2", 0))


def test_an_address_in_use_is_rejected() -> None:
    squatter = changed(here(4), port=7001)
    assert "n4 and n1 cannot both be at 10.0.0.1:7001" in refusal(lambda: join(founded(1, 2, 3), squatter))


def test_a_member_may_come_back_at_another_address() -> None:
    cluster = founded(1, 2, 3)
    moved = join(cluster, changed(here(2), host="10.0.0.9"))
    assert moved.member("n2") == changed(here(2), host="10.0.0.9")
    assert moved.replicas == cluster.replicas
    assert moved.version == 1


def test_a_change_of_zones_moves_replicas() -> None:
    cluster = founded(1, 2, 3, 4, 5, 6)
    zoned = apply(cluster, [node(i, "abc"[i % 3]) for i in range(1, 7)], 3)
    zones = {member.id: member.zone for member in zoned.members}
    assert all(len({zones[name] for name in zoned.nodes_of(p)}) == 3 for p in range(32))
    assert reassign(zoned) is zoned


@pytest.mark.parametrize("place", [{"zone": "a"}, {"zone": "a", "machine": "n1"}], ids=["zone", "machine"])
def test_a_replacement_that_starts_elsewhere_moves_replicas(place: dict[str, str]) -> None:
    zoned = apply(founded(1, 2, 3, 4), [*map(node, (1, 2, 3, 4), "abcd", strict=False)], 3)
    arrived = changed(here(4, "new disk"), **place)
    moved = join(replace(zoned, "n4", {"n1", "n2", "n3"}), arrived)
    assert not any({"n1", "n4"} <= set(moved.nodes_of(p)) for p in range(len(moved.replicas)))
    assert join(moved, arrived) is moved


def test_a_plan_says_which_replicas_go_where() -> None:
    before = founded(1, 2, 3)
    plan = difference(before, apply(before, [node(2), node(3), node(4)], 3))
    assert (plan.joins, plan.leaves) == (("n4",), ("n1",))
    assert plan.keeps == {"n1": (32, 0), "n2": (32, 32), "n3": (32, 32), "n4": (0, 32)}
    assert [move.sender for move in plan.moves] == [before.nodes_of(p)[0] for p in range(32)]
    assert all(move.instead_of == "n1" for move in plan.moves)
    same = difference(before, before)
    assert not any((same.joins, same.leaves, same.moves, same.addresses))


def test_a_replacement_without_a_zone_keeps_that_of_its_member() -> None:
    zoned = apply(founded(1, 2, 3, 4), [*map(node, (1, 2, 3, 4), "abca", strict=False)], 3)
    awaited = replace(zoned, "n4", {"n1", "n2", "n3"})
    joined = join(awaited, here(4, "new"))
    assert (joined.member("n4").zone, joined.replicas) == ("a", awaited.replicas)


@pytest.mark.parametrize("in_file", ["", "b"])
def test_a_new_process_gets_the_zone_of_its_machine(in_file: str) -> None:
    zoned = apply(founded(1, 2, 3, 4), [*map(node, (1, 2, 3, 4), "abca", strict=False)], 3)
    joined = join(zoned, changed(here(5), machine="n1", zone=in_file))
    assert joined.member("n5").zone == "a"
    assert all(len({joined.member(name).zone for name in joined.nodes_of(p)}) == 3 for p in range(32))


def test_a_plan_warns_if_an_older_file_removes_zones() -> None:
    zoned = apply(founded(1, 2, 3), [*map(node, (1, 2, 3), "abc", strict=False)], 3)
    assert Planned.of(zoned, zoned, [], 1).warnings() == []
    (warning,) = Planned.of(zoned, apply(zoned, [*map(node, (1, 2, 3))], 3), [], 1).warnings()
    assert "n1, n2, n3" in warning


@pytest.mark.parametrize("order", [(4, 5), (5, 4)])
def test_a_replaced_machine_is_in_one_zone_whichever_process_joins_first(order) -> None:
    now = apply(founded(1, 2, 3, 4), [*map(node, (1, 2, 3, 4), "abcd", strict=False)], 3)
    now = replace(now, "n4", {"n1", "n2", "n3"})
    for number in order:
        now = join(now, changed(here(number, f"new{number}"), zone="a", machine="n4"))
    assert {now.member(name).zone for name in ("n4", "n5")} == {"a"}


@pytest.mark.parametrize(
    ("zone", "living", "waits"), [("a", (), True), ("a", ("n4",), False), ("d", (), False), ("", (), False)]
)
def test_a_process_in_another_zone_waits_for_the_first_of_its_machine(zone, living, waits) -> None:
    now = apply(founded(1, 2, 3, 4), [*map(node, (1, 2, 3, 4), "abcd", strict=False)], 3)
    assert awaits_zone(now, changed(here(5), zone=zone, machine="n4"), living) == waits
