"""Plans and `cancel` while an earlier change is unfinished: "Changes of the membership", 1 and 4."""

from dataclasses import replace

import pytest

from allsource.cluster.membership import changes
from allsource.cluster.membership.cluster_map import Member, MemberState
from allsource.cluster.membership.plan import difference
from tests.node.members import settings_for


def node(number, zone=""):
    return Member(f"n{number}", "127.0.0.1", number, 100 + number, zone, f"disk {number}")


def founded(size):
    founding = changes.founding_map(settings_for(size, partitions=32))
    return changes.with_replica_ids(founding, {f"n{i}": f"disk {i}" for i in range(1, size + 1)})


def rows(cluster):
    return {p: cluster.nodes_of(p) for p in range(cluster.control + 1)}


def staying(cluster):
    return tuple(member for member in cluster.members if member.state is not MemberState.LEAVING)


def cancelled(*history):
    return changes.cancel(history[-1], changes.before_change(history))


def repaired(cluster, lost):
    others = [member.id for member in staying(cluster) if member.id != lost]
    moved = {
        p: [each for each in dict.fromkeys([*row, *others[p % 4 :], *others]) if each != lost][: len(row)]
        for p, row in rows(cluster).items()
        if lost in row
    }
    return changes.mark_lost(cluster, lost, moved)


def test_a_plan_names_a_removal_that_continues():
    first = founded(3)
    leaving = changes.leave(first, "n2")
    plan = difference(leaving, changes.take_out(leaving, "n3", {"n1", "n2"}, rows(first)), rows(first))
    assert (plan.unfinished, plan.keeps["n2"]) == ((("removal", "n2", True),), (32, 0))


def test_a_plan_counts_the_copies_that_an_earlier_change_has_not_made():
    first = founded(3)
    four = changes.join(first, node(4))
    plan = difference(four, changes.join(four, node(5)), rows(first))
    assert plan.unfinished == (("join", "n4", True),)
    assert len(plan.moves) == plan.keeps["n4"][1] + plan.keeps["n5"][1]

    back = difference(four, changes.apply(four, first.members, 3), rows(first))
    assert (back.unfinished, back.moves) == ((("join", "n4", False),), ())


def test_a_plan_names_repairs_and_other_moves_until_they_are_done():
    first = founded(5)
    lost, more = repaired(first, "n5"), changes.apply(first, first.members, 5)
    assert difference(lost, changes.leave(lost, "n1"), rows(first)).unfinished == (("repair", "n5", True),)
    assert difference(lost, changes.leave(lost, "n1"), rows(lost)).unfinished == ()
    assert difference(more, more, rows(first)).unfinished == (("moves", "", True),)
    assert difference(more, first, rows(first)).unfinished == (("moves", "", False),)


@pytest.mark.parametrize("zones", ["", "abc"])
@pytest.mark.parametrize(
    ("size", "wanted"), [(1, (1, 2, 3)), (5, range(1, 8)), (7, (1, 2, 3)), (4, (3, 5, 6))]
)
def test_cancel_copies_only_what_was_given_up(size, wanted, zones):
    first, members = founded(size), [node(i, zones and zones[i % 3]) for i in wanted]
    history = [first, changes.apply(first, members, 3)]
    history.append(changes.join(history[-1], members[-1]))
    back = cancelled(*history)
    assert (staying(back), rows(back)) == (first.members, rows(first))
    assert (back.version, back.replication_factor) == (history[-1].version + 1, first.replication_factor)
    assert cancelled(*history, back) is back, "a second cancel does not resume the change"

    held = {p: (history[-1] if p < 10 else first).nodes_of(p) for p in range(32)}
    given_up = {(p, each) for p in held for each in first.nodes_of(p) if each not in held[p]}
    assert {move[:2] for move in difference(history[-1], back, held).moves} == given_up
    assert all(back.generation_at(p, each) == back.version for p, each in given_up), "no name repeats"


def test_cancel_leaves_a_finished_change_and_a_replacement():
    history = [first := founded(3), four := changes.join(first, node(4)), done := changes.settle(four)]
    assert cancelled(*history) is done
    history.append(replaced := changes.lose(done, "n2"))
    assert cancelled(*history) is replaced
    assert staying(cancelled(*history, changes.join(replaced, node(5)))) == replaced.members


def test_cancel_keeps_a_dead_member_out_and_later_settings_in():
    history = [first := founded(5), changes.leave(first, "n2")]
    history.append(changes.take_out(history[-1], "n5", {"n1", "n2", "n3", "n4"}))
    history.append(replace(changes.limit_catch_up(history[-1], 1 << 20), cordoned=("n1",)))
    back = cancelled(*history)
    assert (back.members, back.removed) == (first.members[:4], history[-1].removed)
    assert (back.catch_up_bytes_per_s, back.cordoned) == (1 << 20, ("n1",))
    assert {len(row) for row in back.replicas} == {3}


def test_cancel_does_not_undo_a_repair():
    first = founded(5)
    lost = repaired(first, "n5")
    assert cancelled(first, lost) is lost
    six = changes.join(first, node(6))
    back = cancelled(first, six, repaired(six, "n5"))
    assert (staying(back), back.lost) == (first.members, ("n5",))
    assert {each for row in rows(back).values() for each in row} == {"n1", "n2", "n3", "n4"}


def test_a_member_that_never_came_does_not_keep_later_changes_unfinished():
    history = [first := founded(4), changes.apply(first, [*first.members, node(5)], 3)]
    history.append(repaired(history[-1], "n5"))
    history.append(changes.join(history[-1], node(6)))
    history.append(done := changes.settle(history[-1]))
    assert cancelled(*history, changes.leave(done, "n6")).members == done.members
    assert cancelled(*history) is done


def test_cancel_removes_a_new_member_that_was_lost_before_it_came():
    history = [first := founded(4), changes.apply(first, [*first.members, node(5)], 3)]
    back = cancelled(*history, repaired(history[-1], "n5"))
    assert (back.members, back.lost, rows(back)) == (first.members, (), rows(first))


def test_a_plan_that_removes_the_only_receiver_ends_a_repair():
    history = [first := founded(3), four := changes.join(first, node(4)), lost := repaired(four, "n3")]
    assert ("repair", "n3", False) in difference(lost, cancelled(*history), rows(first)).unfinished


def test_a_new_member_that_was_lost_during_its_copies_can_be_cancelled_or_join_later():
    history = [first := founded(4), changes.join(first, node(5))]
    history.append(lost := repaired(history[-1], "n5"))
    assert changes.settle(lost) is lost
    back = changes.settle(cancelled(*history))
    assert (back.members, back.lost, rows(back)) == (first.members, (), rows(first))
    assert changes.settle(changes.readmit(lost, "n5")).member("n5").state is MemberState.MEMBER


def test_cancel_removes_a_new_member_that_was_lost_and_is_copying_again():
    history = [first := founded(4), changes.join(first, node(5))]
    history.append(repaired(history[-1], "n5"))
    history.append(changes.readmit(history[-1], "n5"))
    assert changes.settle(cancelled(*history)).members == first.members
