"""The decisions and plans of "Disk space" in docs/guarantees.md. The names begin with the rule's number."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from allsource.cluster.consensus.reassignment import can_reach
from allsource.cluster.membership import changes
from allsource.cluster.membership.cluster_map import Member
from allsource.cluster.membership.decisions import Action, Obstacle
from allsource.cluster.membership.inventory import HeldReplica
from allsource.cluster.membership.oversized import to_copy_again
from allsource.cluster.membership.plan import difference, space_changes
from allsource.cluster.membership.relief import BackOff, Relief, reliefs
from allsource.cluster.membership.repair import outlooks, with_overdue
from allsource.cluster.membership.space import SMALL_BYTES, DiskReport, Shortage, Space
from tests.cluster.membership.layouts import (
    AFTER,
    RESERVE,
    ROOMY,
    SIZE,
    TIGHT,
    founded,
    free_for,
    hosted,
    inventory,
    observed,
    rows,
)
from tests.seeds import draw_seed

PLENTY = 1 << 40


def member(number):
    return Member(f"n{number}", f"db{number}", 1, 2, replica_id=f"disk of n{number}")


def spaces(now, **free):
    return dict.fromkeys(now.machines().values(), PLENTY) | free


def just_tight(now, node):
    return free_for(0, hosted(now)[node], TIGHT) - 1


def relief_of(now, node, *down, **others):
    return reliefs(now, observed(now, *down, **others)).get(node, Relief())


def gains(before, after):
    return Counter(node for old, new in zip(rows(before), rows(after), strict=True) for node in new - old)


def test_a_large_disk_is_tight_above_91_percent_and_roomy_below_80():
    levels = {used: Space((100 - used) << 40, RESERVE, used << 40) for used in (79, 81, 90, 91)}
    assert [used for used, space in levels.items() if space.is_roomy] == [79]
    assert [used for used, space in levels.items() if space.is_tight] == [91]


# -- plans


def test_3_with_enough_space_the_placement_is_the_same_as_without_sizes():
    now = founded(1)
    for number in range(2, 9):
        after = changes.join(now, member(number), 3, inventory(now, free=spaces(now)))
        assert after == changes.join(now, member(number), 3)
        now = changes.settle(after)
        if 32 % number == 0:
            assert set(Counter(row[0] for row in map(now.nodes_of, range(32))).values()) == {32 // number}
    assert changes.leave(now, "n3", inventory(now, free=spaces(now))) == changes.leave(now, "n3")


def test_3_a_needed_replica_goes_to_a_machine_that_is_not_tight_afterwards():
    now = founded(6)
    free = {node: free_for(4, count, TIGHT) for node, count in hosted(now).items()} | {"n1": 0}
    after = changes.leave(now, "n6", inventory(now, free=free))
    assert gains(now, after) == dict.fromkeys(("n2", "n3", "n4", "n5"), 4)


def test_3_a_needed_replica_prefers_a_machine_that_stays_roomy():
    now = founded(6)
    free = spaces(now, n1=free_for(1, hosted(now)["n1"], ROOMY))
    assert gains(now, changes.leave(now, "n6", inventory(now, free=free)))["n1"] == 1


def test_3_shares_are_evened_out_as_far_as_a_machine_stays_roomy():
    even = founded(5)
    now = changes.move(even, dict(enumerate(map(changes.leave(even, "n5").nodes_of, range(32)))))
    for fitting in (0, 3, 19):
        known = inventory(now, free=spaces(now, n5=free_for(fitting, 0, ROOMY)))
        after = changes.apply(now, now.members, 3, known)
        assert gains(now, after) == +Counter(n5=fitting)
        assert (after is now) == (not fitting)


def test_3_a_small_store_is_evened_out_on_full_disks():
    now = founded(3)
    joined = changes.join(now, member(4))
    known = inventory(now, free=dict.fromkeys(joined.machines(), 0), sizes=[SMALL_BYTES // 32] * 32)
    assert changes.join(now, member(4), inventory=known) == joined
    assert reliefs(joined, replace(observed(joined), inventory=known)) == {}


def test_4_a_plan_gives_each_machines_space_before_and_after():
    now = founded(4)
    known = inventory(now, free=dict.fromkeys(hosted(now), 5 * SIZE))
    found = space_changes(now, changes.leave(now, "n4", known), known)
    assert [
        (each.machine, each.before.free, each.after.free, each.stored, each.gains) for each in found
    ] == [(node, 5 * SIZE, -3 * SIZE, 32 * SIZE, True) for node in ("n1", "n2", "n3")]


def test_4_a_plan_gives_nothing_to_a_node_that_is_down_unless_no_other_can_take_it():
    now = founded(7)
    after = changes.leave(now, "n1", inventory(now, "n7"))
    assert (gains(now, after)["n7"], hosted(after)["n1"]) == (0, 0)
    assert "n7" not in {*after.nodes_of(32)} - {*now.nodes_of(32)}
    four = founded(4)
    assert hosted(changes.leave(four, "n1", inventory(four, "n4")))["n4"] == 32


@pytest.mark.parametrize("nodes", [5, 7])
def test_4_a_new_node_gets_its_share_by_moves_that_finish_while_a_member_is_down(nodes):
    now = founded(nodes)
    after = changes.join(now, member(nodes + 1), inventory=inventory(now, "n2"))
    assert max(hosted(after).values()) - min(hosted(after).values()) <= 1
    assert all(can_reach(now.nodes_of(p), after.nodes_of(p), ["n2"]) for p in range(now.partitions))


def test_4_zones_are_spread_also_to_a_node_that_is_down():
    now = founded(4)
    zoned = [replace(each, zone=zone) for each, zone in zip(now.members, "aabc", strict=True)]
    assert all(row >= {"n3", "n4"} for row in rows(changes.apply(now, zoned, 3, inventory(now, "n4"))))


def test_4_the_shares_of_a_node_that_was_down_are_evened_out_without_disks():
    now = founded(7)
    left = changes.settle(changes.leave(now, "n1", inventory(now, "n7")))
    assert hosted(left)["n7"] < 16
    assert set(hosted(changes.apply(left, left.members, 3, inventory(left))).values()) == {16}


@pytest.mark.parametrize(("size", "is_refused"), [(SMALL_BYTES, False), (SMALL_BYTES + 1, True)])
def test_4_small_copies_only_need_one_reserve(size, is_refused):
    now = founded(4)
    known = inventory(now, free=dict.fromkeys(hosted(now), RESERVE + 8 * size), sizes=[size] * 32)
    assert (
        any(each.lacks for each in space_changes(now, changes.leave(now, "n4", known), known)) == is_refused
    )


def test_4_a_replica_that_moves_within_a_machine_needs_its_space_twice():
    two = founded(6, machines=["", "n1", "", "n3", "", "n5"])
    known = inventory(two, free={"n1": 2 * RESERVE + 5 * SIZE})
    one = changes.leave(two, "n2", known)
    (first, *_) = space_changes(two, one, known)
    assert (first.after.free, first.lacks) == (first.before.free, 3 * SIZE)

    one, sizes = changes.settle(one), [SIZE // 100] * 30 + [SIZE] * 2
    known = inventory(one, free={"n1": 2 * RESERVE + SIZE}, sizes=sizes)
    second = changes.join(one, replace(member(7), machine="n1"), inventory=known)
    assert hosted(second)["n7"] > 0
    assert not any("n7" in row for row in rows(second)[30:])


def test_4_a_filling_machine_gives_its_new_process_what_fits_twice_and_does_not_give_it_up():
    now, free = founded(3), {"n1": 2 * RESERVE + 6 * SIZE}
    after = changes.join(now, replace(member(4), machine="n1"), inventory=inventory(now, free=free))
    assert hosted(after)["n4"] == 2
    assert reliefs(after, observed(after, voting=now, free=free)) == {}


def test_5_a_machine_whose_checkpoints_keep_its_files_gives_nothing_and_is_promised_nothing():
    now = founded(5)
    seen = observed(now, free=spaces(now, n1=0))
    seen.inventory.spaces["n1"] = seen.inventory.spaces["n1"]._replace(is_checkpointed=True)
    assert reliefs(now, seen) == {"n1": Relief(obstacle=Obstacle.CHECKPOINTED)}
    first, second, *_ = space_changes(now, changes.join(now, member(6)), seen.inventory)
    assert (first.after.free, second.after.free > second.before.free) == (0, True)


def test_4_a_plan_fills_missing_replicas_before_it_evens_out():
    now = founded(3)
    after = changes.join(now, member(4), inventory=with_overdue(now, observed(now, "n3")))
    assert (hosted(after), after.lost) == (dict.fromkeys(("n1", "n2", "n4"), 32), ("n3",))
    assert outlooks(after, observed(after, "n3", voting=now))["n3"].decision is None
    for seen in (observed(now, "n3", silent_us={"n3": AFTER - 1}), observed(now, "n3", settings_us=[0])):
        assert changes.join(now, member(4), inventory=with_overdue(now, seen)).lost == ()


@pytest.mark.parametrize("nodes", [4, 5, 7])
@pytest.mark.parametrize("moved", [0, 16])
def test_4_a_node_that_stays_after_all_keeps_what_it_still_holds(nodes, moved):
    now = founded(nodes)
    for node in hosted(now):
        draining = changes.leave(now, node)
        voting = replace(now, replicas=(*draining.replicas[:moved], *now.replicas[moved:]))
        known = inventory(draining, voting=voting)
        plan = difference(draining, changes.apply(draining, now.members, 3, known), known.voters)
        assert len(plan.moves) <= hosted(now)[node] - hosted(voting)[node]


# -- the relief


def test_5_a_tight_machine_gives_its_largest_replica_to_the_emptiest_machine():
    now = founded(5)
    largest = next(p for p, row in enumerate(rows(now)) if "n1" in row and not row & {"n2", "n3"})
    sizes = [2 * SIZE if partition == largest else SIZE for partition in range(32)]
    free = spaces(now, n1=just_tight(now, "n1"), n2=PLENTY // 2)
    decision = relief_of(now, "n1", free=free, sizes=sizes).decision
    assert (decision.action, list(decision.rows)) == (Action.RELIEVE, [largest])
    assert gains(now, decision(now)) == {"n3": 1}
    assert relief_of(now, "n1", free=spaces(now, n1=just_tight(now, "n1") + 1)) == Relief()


def test_5_it_gives_one_at_a_time_unless_that_move_is_blocked():
    now = founded(6)
    free = spaces(now, n1=0)
    after = relief_of(now, "n1", free=free).decision(now)
    (receiver,) = gains(now, after)
    assert relief_of(after, "n1", voting=now, free=free) == Relief()
    seen = observed(after, voting=now, free=free)
    unreported = replace(seen.inventory, voters={})  # the leaders still use the earlier map
    assert reliefs(after, replace(seen, inventory=unreported)) == {}
    waiting = replace(seen.inventory, shortages={receiver: Shortage(tuple(range(32)), 0, 1)})
    assert reliefs(after, replace(seen, inventory=waiting))["n1"].decision
    assert relief_of(after, "n1", receiver, voting=now, free=free).decision


def test_5_it_counts_the_space_that_it_is_about_to_free():
    now = founded(5)
    seen = observed(now, free=spaces(now, n1=just_tight(now, "n1")))
    freeing = seen.inventory.spaces | {"n1": seen.inventory.spaces["n1"]._replace(reclaimable=1)}
    assert reliefs(now, replace(seen, inventory=replace(seen.inventory, spaces=freeing))) == {}
    after = reliefs(now, seen)["n1"].decision(now)
    undropped = replace(seen.inventory, voters=inventory(after).voters)
    assert reliefs(after, replace(seen, inventory=undropped)) == {}


@pytest.mark.parametrize("owner_has_seen_it", [False, True])
@pytest.mark.parametrize("other_has_seen_it", [False, True])
def test_5_space_that_one_process_frees_counts_once_whenever_the_others_measure(
    owner_has_seen_it, other_has_seen_it
):
    before, after = DiskReport(RESERVE, PLENTY, RESERVE), DiskReport(RESERVE + SIZE, PLENTY, RESERVE)
    owner = after if owner_has_seen_it else before._replace(reclaimable_bytes=SIZE)
    assert Space.of([owner, after if other_has_seen_it else before], SIZE).spare == SIZE - RESERVE


@pytest.mark.parametrize(
    ("now", "down", "others", "obstacle"),
    [
        (founded(3), [], {}, Obstacle.NO_RECEIVER),
        (founded(5, "abbcc"), [], {}, Obstacle.NO_RECEIVER),
        (founded(6, machines=["", "n1", "", "n3", "", "n5"]), [], {}, Obstacle.NO_RECEIVER),
        (founded(5), [], {"settings_us": [AFTER, 0]}, Obstacle.DISABLED),
        (founded(5), [], {"settings_us": [AFTER, None]}, Obstacle.UNREPORTED),
        (founded(5), [], {"backing_off": ["n2", "n3", "n4", "n5"]}, Obstacle.NO_SPACE),
        (replace(founded(5), paused=True), [], {}, Obstacle.PAUSED),
        (replace(founded(5), cordoned=("n1",)), [], {}, Obstacle.CORDONED),
        (replace(founded(5), cordoned=("n2", "n3", "n4", "n5")), [], {}, Obstacle.NO_SPACE),
        (founded(4, "aabc"), ["n3"], {}, Obstacle.INCOMPLETE),
    ],
)
def test_5_the_status_says_why_a_tight_machine_keeps_its_replicas(now, down, others, obstacle):
    assert relief_of(now, "n1", *down, free=spaces(now, n1=0), **others) == Relief(obstacle=obstacle)


def test_5_only_a_machine_that_stays_roomy_takes_a_replica():
    now = founded(5)
    free = {node: free_for(1, count, ROOMY) - 1 for node, count in hosted(now).items()} | {"n1": 0}
    assert relief_of(now, "n1", free=free) == Relief(obstacle=Obstacle.NO_SPACE)
    free["n4"] += 1
    assert gains(now, relief_of(now, "n1", free=free).decision(now)) == {"n4": 1}


@pytest.mark.parametrize("fitting", [0, 5, 18])
def test_5_a_new_machine_with_a_small_disk_keeps_the_copies_that_leave_it_roomy(fitting):
    now = founded(4)
    joined = changes.join(now, member(5))
    seen = observed(joined, voting=now, free=spaces(now, n5=free_for(fitting, 0, ROOMY)))
    begun = max(p for p, row in enumerate(rows(joined)) if "n5" in row)
    seen.inventory.replicas[begun]["n5"] = HeldReplica(1)
    decision = reliefs(joined, seen)["n5"].decision
    assert (decision.action, gains(now, decision(joined))) == (Action.GIVE_UP, +Counter(n5=fitting))
    assert ("n5" in decision(joined).nodes_of(begun)) == bool(fitting)


def test_5_a_tight_machine_passes_on_the_copies_of_a_removal_or_keeps_them():
    now = founded(6)
    draining = changes.leave(now, "n6")
    after = relief_of(draining, "n1", voting=now, free=spaces(now, n1=0)).decision(draining)
    assert (gains(now, after)["n1"], gains(now, after).total()) == (0, hosted(now)["n6"])
    four = founded(4)
    found = relief_of(changes.leave(four, "n4"), "n1", voting=four, free=spaces(four, n1=0))
    assert found == Relief(obstacle=Obstacle.NO_RECEIVER)


def test_5_a_repairs_copy_is_only_given_up_when_its_machine_is_tight():
    now = founded(4)
    lost = outlooks(now, observed(now, "n4"))["n4"].decision(now)
    free = dict.fromkeys(("n1", "n2", "n3"), just_tight(now, "n1") + 1)
    assert reliefs(lost, observed(lost, "n4", voting=now, free=free)) == {}
    after = relief_of(lost, "n1", "n4", voting=now, free=free | {"n1": 0}).decision(lost)
    assert (gains(now, after)["n1"], gains(now, after)["n2"], after.lost) == (0, 8, ("n4",))


def test_5_a_machine_that_gives_up_again_waits_twice_as_long():
    back_off, now_us = BackOff(), 0
    for wait_us in (10, 20, 40):
        back_off.begin("n1", 10, now_us)
        back_off.begin("n1", 10, now_us + 1)
        now_us += wait_us
        assert (back_off.machines(now_us - 1), back_off.machines(now_us)) == (["n1"], [])


def test_8_a_copy_that_was_given_up_is_repeated_only_if_no_other_replica_fits():
    now = founded(4)
    *others, largest = [p for p, row in enumerate(rows(now)) if "n1" in row]
    sizes = [2 * SIZE if partition == largest else SIZE for partition in range(32)]

    def moved(*given_up):
        copies = [(node, partition) for node in hosted(now) for partition in given_up]
        return list(
            relief_of(now, "n1", free=spaces(now, n1=0), sizes=sizes, given_up=copies).decision.rows
        )

    assert (moved(), moved(largest), moved(largest, *others)) == ([largest], others[:1], [largest])


def test_8_a_store_grows_until_no_machine_has_room_and_no_replica_returns():
    random = Random(draw_seed())
    for _ in range(10):
        zones = random.choice(["", "", "aabbcc"])
        now = founded(len(zones) or random.randint(4, 7), zones)
        total = {node: random.randint(20, 100) * SIZE for node in hosted(now)}
        weights = [random.choice([1, 1, 1, 2, 8]) for _ in range(32)]
        scale, left = SIZE / 32, set()
        while True:
            scale *= 1.02
            seen = observed(now, sizes=[int(scale * weight) for weight in weights], total=total)
            found = reliefs(now, seen)
            if decision := next((each.decision for each in found.values() if each.decision), None):
                ((partition, row),) = decision.rows.items()
                assert {(partition, node) for node in row}.isdisjoint(left)
                assert len({now.member(node).zone or node for node in row}) == 3
                left.add((partition, decision.node))
                now, scale = decision(now), scale / 1.02
            elif full := [node for node, space in seen.inventory.spaces.items() if space.free < RESERVE]:
                break
        for partition, row in enumerate(rows(now)):
            for other in total.keys() - row if full[0] in row else ():
                has_room = seen.inventory.spaces[other].with_more(seen.inventory.sizes[partition]).is_roomy
                assert not (has_room and now.member(other).zone == now.member(full[0]).zone)
        assert len(left) <= 96


@pytest.mark.parametrize(
    ("own", "elsewhere", "working", "copied"),
    [
        ([2, 4, 2], [1, 1, 1], 0, [1]),
        ([2, 2, 2], [1, 1, 1], 0, [0, 1]),
        ([2, 2, 2], [1, 1, 3], 0, []),  # the third has missed what the others would free
        ([40, 40, 40], [30, 30, 30], 0, []),  # the measurements may be wrong
        ([2, 1, 1], [1, 1, 1], 0, []),  # its copy would wait
        ([1, 0, 0], [0, 0, 0], 0, [0]),  # a small copy needs one reserve
        ([0.25, 0, 0], [0, 0, 0], 0, []),
        ([0.25, 0, 0], [0, 0, 0], 0.25, [0]),  # an empty store needs no working space
    ],
)
def test_14_a_stuck_node_copies_the_fewest_replicas_again_that_make_room(own, elsewhere, working, copied):
    """Sizes are in reserves, and the node has half of one."""
    known = inventory(founded(3), sizes=[int(size * RESERVE) for size in elsewhere] + [0] * 29)
    for partition, size in enumerate(own):
        known.replicas[partition]["n2"] = HeldReplica(int(size * RESERVE), leads=True, is_hosted=True)
        known.replicas[partition]["n1"] = known.replicas[partition]["n1"]._replace(leads=True)
    space, unused = Space(RESERVE // 2, RESERVE, int(sum(own) * RESERVE)), int((0.5 + working) * RESERVE)
    assert to_copy_again(known, "n2", range(3), space, unused) == copied
    assert to_copy_again(known, "n2", range(3), space._replace(is_checkpointed=True), unused) == []
    assert to_copy_again(replace(known, down=["n1", "n3"]), "n2", range(3), space, unused) == []


def test_5_the_status_does_not_blame_the_space_of_a_machine_that_has_every_partition():
    now = founded(4)
    now = changes.move(
        now, moved={p: ["n4", *now.nodes_of(p)[:2]] for p in range(32) if "n4" not in rows(now)[p]}
    )
    found = relief_of(now, "n1", free=spaces(now, n1=0, n2=0, n3=0))
    assert found == Relief(obstacle=Obstacle.ALREADY_HELD)
