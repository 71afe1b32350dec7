"""The decisions of "Lost nodes" in docs/guarantees.md. The names begin with the number of the sentence.

tests/simulation/losses.py has the timing, and tests/node/reconcile/test_lost_nodes.py has real nodes."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from allsource.cluster.membership import changes
from allsource.cluster.membership.cluster_map import ClusterMap, Member
from allsource.cluster.membership.decisions import Action, Obstacle
from allsource.cluster.membership.recovery import recovered
from allsource.cluster.membership.repair import Outlook, outlooks
from allsource.cluster.membership.space import SMALL_BYTES
from tests.cluster.membership.layouts import (
    AFTER,
    ROOMY,
    SIZE,
    TIGHT,
    founded,
    free_for,
    hosted,
    observed,
    rows,
)
from tests.seeds import draw_seed

MINUTE = 60_000_000


def decided(now, *down, **others):
    """The map when no decision is left."""
    for _ in range(20):
        due = [
            one.decision for one in outlooks(now, observed(now, *down, **others)).values() if one.decision
        ]
        if not due:
            return now
        before, now = now, due[0](now)
        assert now.version == before.version + 1
        assert ClusterMap.decode(now.encode()) == now
        assert changes.spread_control(now) is now
    raise AssertionError("the decisions do not end")


def outlook(now, node, *down, **others):
    return outlooks(now, observed(now, *down, **others))[node]


def test_1_replicas_and_the_vote_move_after_30_minutes_and_nothing_else_does():
    now = founded(8)
    assert outlook(now, "n2", "n2", silent_us={"n2": 18 * MINUTE}) == Outlook(12 * MINUTE)
    after = decided(now, "n2")
    assert (after.lost, after.members) == (("n2",), now.members)
    for old, new in zip(now.replicas, after.replicas, strict=True):
        assert ({*old} - {*new}, len(new)) == ({*old} & {"n2"}, len(old))


@pytest.mark.parametrize(
    ("setting", "stays"), [(0, [Obstacle.DISABLED]), (None, [Obstacle.UNREPORTED]), (2 * AFTER, [])]
)
def test_1_one_member_with_never_no_report_or_a_longer_time_prevents_it(setting, stays):
    found = outlook(founded(5), "n2", "n2", settings_us=[AFTER, setting])
    assert (found.decision, list(found.stays)) == (None, stays)


@pytest.mark.parametrize(
    ("now", "down"),
    [
        (founded(3), ["n3"]),
        (founded(5, "aabbc"), ["n5"]),
        (founded(6, machines=["", "n1", "", "n3", "", "n5"]), ["n5", "n6"]),
    ],
)
def test_2_replicas_stay_if_their_number_or_spread_would_fall(now, down):
    assert decided(now, *down) is now
    assert list(outlook(now, down[0], *down).stays) == [Obstacle.NO_RECEIVER]


@pytest.mark.parametrize("now", [founded(6, "aabbcc"), founded(6, machines=["", "n1", "", "n3", "", "n5"])])
def test_2_the_other_node_of_the_zone_or_machine_takes_over(now):
    after = decided(now, "n5")
    assert all("n6" in after.nodes_of(p) for p in range(after.control + 1))


def test_2_what_fits_moves_and_the_rest_stays():
    now = founded(6, "aabbcc")
    own, lost = hosted(now)["n6"], hosted(now)["n5"]
    for fitting in (lost, lost - 1, 1, 0):
        free = {"n6": free_for(fitting, own, TIGHT)}
        after = decided(now, "n5", voting=now, free=free)
        assert hosted(after)["n5"] == lost - fitting
        stays = outlook(after, "n5", "n5", voting=now, free=free).stays
        assert list(stays) == [Obstacle.NO_SPACE] * (fitting < lost)
    one_byte_less = {"n6": free_for(lost, own, TIGHT) - 1}
    assert hosted(decided(now, "n5", voting=now, free=one_byte_less))["n5"] == 1


def test_2_the_partitions_with_the_fewest_replicas_get_the_space():
    now = founded(7, factor=5)
    free = {node: free_for(1, hosted(now)[node], TIGHT) for node in ("n1", "n2", "n3", "n4", "n5")}
    moved = outlook(now, "n6", "n6", "n7", free=free).decision.rows.keys() - {now.control}
    assert moved
    assert all("n7" in now.nodes_of(partition) for partition in moved)


@pytest.mark.parametrize(("excess", "stays"), [(0, False), (1, True)])
def test_2_a_machine_without_space_takes_a_few_megabytes_in_all(excess, stays):
    now = founded(6, "aabbcc")
    sizes = [SMALL_BYTES // 32 + excess * ("n5" in row) for row in rows(now)]
    assert bool(hosted(decided(now, "n5", free={"n6": 0}, sizes=sizes))["n5"]) == stays


def test_2_unfinished_copies_count_and_processes_share_their_disk():
    now = founded(6, machines=["", "", "", "n3", "n3", "n3"])
    needed = free_for(
        hosted(now)["n5"] + hosted(now)["n6"], 32 - hosted(now)["n5"] - hosted(now)["n6"], TIGHT
    )
    for free, stays in ((needed, 0), (needed - 1, 1)):
        after = hosted(decided(now, "n5", "n6", voting=now, free={"n3": free}))
        assert after["n5"] + after["n6"] == stays


def test_a_paused_cluster_neither_repairs_nor_readmits():
    now = founded(5)
    assert list(outlook(replace(now, paused=True), "n2", "n2").stays) == [Obstacle.PAUSED]
    lost = replace(decided(now, "n2"), paused=True)
    assert outlook(lost, "n2", voting=now, up_us={"n2": AFTER}) == Outlook(stays={Obstacle.PAUSED: ()})


def test_2_a_member_that_is_short_of_space_or_hardly_reachable_is_passed_over():
    now = founded(8)
    seen = observed(now, "n8", free={"n1": SIZE}, full=["n2"])
    cut = {node: seen.reports[node]._replace(unheard=(("n3", 0),)) for node in ("n4", "n5", "n6", "n7")}
    after = outlooks(now, replace(seen, reports=seen.reports | cut))["n8"].decision(now)
    assert not hosted(after)["n8"]
    assert {*(hosted(after) - hosted(now))} == {*cut}


def test_a_member_that_is_heard_but_hears_nobody_gets_no_replicas():
    def cut_off(seen, node):
        unheard = tuple((other, 1) for other in seen.reports if other != node)
        return replace(seen, reports=seen.reports | {node: seen.reports[node]._replace(unheard=unheard)})

    now = founded(8)
    lost = outlooks(now, cut_off(observed(now, "n8"), "n1"))["n8"].decision(now)
    assert (hosted(lost)["n8"], hosted(lost)["n1"]) == (0, hosted(now)["n1"])
    returned = cut_off(observed(lost, voting=now, up_us={"n8": AFTER}), "n8")
    assert outlooks(lost, returned)["n8"] == Outlook(stays={Obstacle.UNREACHABLE: ()})


def test_a_partition_without_a_quorum_keeps_its_row():
    now, down = founded(5), {"n4", "n5"}
    after = decided(now, *down, voting=now)
    stopped = [p for p, row in enumerate(rows(now)) if down <= row]
    assert [p for p, row in enumerate(rows(after)) if down & row] == stopped
    assert outlook(after, "n4", *down).stays == {Obstacle.NO_LEADER: stopped}


@pytest.mark.parametrize(("nodes", "wait_us"), [(4, None), (5, 12 * MINUTE)])
def test_a_time_is_announced_only_if_a_partition_with_a_quorum_will_move(nodes, wait_us):
    down = f"n{nodes - 1}", f"n{nodes}"
    found = outlook(founded(nodes), down[1], *down, silent_us=dict.fromkeys(down, 18 * MINUTE))
    assert found == Outlook(wait_us)


def test_3_a_cordoned_node_keeps_its_replicas_until_the_cordon_ends():
    now = changes.cordon(founded(5), "n2", cordoned=True)
    assert decided(now, "n2") is now
    assert list(outlook(now, "n2", "n2").stays) == [Obstacle.CORDONED]
    assert not hosted(decided(changes.cordon(now, "n2", cordoned=False), "n2"))["n2"]


def test_3_a_cordoned_node_receives_neither_a_replica_nor_a_vote():
    now = founded(8)
    spare = next(member.id for member in now.members if member.id not in now.nodes_of(now.control))
    after = decided(changes.cordon(now, spare, cordoned=True), "n2")
    assert (hosted(after)["n2"], hosted(after)[spare]) == (0, hosted(now)[spare])
    assert spare not in after.nodes_of(now.control)


def test_3_replicas_that_only_a_cordoned_node_could_take_stay():
    now = decided(changes.cordon(founded(6, "aabbcc"), "n6", cordoned=True), "n5")
    assert list(outlook(now, "n5", "n5").stays) == [Obstacle.CORDONED_RECEIVERS]
    assert not hosted(decided(changes.cordon(now, "n6", cordoned=False), "n5"))["n5"]


def test_3_a_returned_node_is_readmitted_after_its_cordon():
    lost = changes.cordon(decided(founded(5), "n2"), "n2", cordoned=True)
    assert outlook(lost, "n2", up_us={"n2": AFTER}) == Outlook(stays={Obstacle.STILL_CORDONED: ()})


def test_4_only_the_unfinished_copies_stop_when_the_node_returns():
    now = founded(5)
    lost = decided(now, "n2")
    halfway = replace(now, replicas=(*lost.replicas[:16], *now.replicas[16:]))
    after = decided(lost, voting=halfway)
    assert (rows(after), after.lost) == (rows(halfway), ("n2",))


@pytest.mark.parametrize(("setting", "wait"), [(AFTER, 5 * MINUTE), (MINUTE, MINUTE), (0, 5 * MINUTE)])
def test_4_a_node_is_readmitted_when_it_has_stayed_up_and_has_room(setting, wait):
    lost = decided(founded(5), "n2")
    assert outlook(lost, "n2", settings_us=[setting], up_us={"n2": wait - 1}) == Outlook(1)
    due = {"settings_us": [setting], "up_us": {"n2": wait}}
    assert outlook(lost, "n2", **due).decision.action is Action.READMIT
    assert outlook(lost, "n2", **due, free={"n2": 0}) == Outlook(stays={Obstacle.OWN_SPACE: ()})


@pytest.mark.parametrize("share", [24, 23, 1])
def test_4_a_returned_machine_gets_what_leaves_it_roomy(share):
    machine = ("n7", "n8")
    lost = decided(founded(8, machines=["", "n1", "", "n3", "", "n5", "", "n7"]), *machine)
    free = {"n7": free_for(share, 0, ROOMY)}
    after = decided(lost, voting=lost, up_us=dict.fromkeys(machine, AFTER), free=free)
    assert (sum(hosted(after)[node] for node in machine), after.lost) == (share, ())


def test_4_a_readmission_gives_nothing_to_a_cordoned_node():
    lost = decided(changes.cordon(founded(6), "n1", cordoned=True), "n2", "n3")
    after = decided(lost, "n3", up_us={"n2": AFTER})
    assert hosted(after)["n2"] > hosted(after)["n1"] == hosted(lost)["n1"]


def test_6_eight_nodes_become_three_and_eight_again():
    random = Random(draw_seed())
    for _ in range(5):
        now = founded(8)
        order = random.sample([member.id for member in now.members], 8)
        for count in range(1, 7):
            now = decided(now, *order[:count])
        assert [*rows(now), {*now.nodes_of(now.control)}] == [{*order[5:]}] * 33
        down = random.sample(order[:5], 5)
        while down:
            back = down.pop()
            now = decided(now, *down, up_us={back: AFTER})
            assert not any({*down} & {*now.nodes_of(p)} for p in range(33))
        assert hosted(now) == dict.fromkeys(order, 12)
        assert Counter(now.nodes_of(p)[0] for p in range(32)) == dict.fromkeys(order, 4)
        assert (now.lost, len(now.replicas[-1])) == ((), 5)


def test_an_operators_change_avoids_a_lost_node_unless_it_is_needed():
    lost = decided(founded(5), "n2")
    assert changes.apply(lost, lost.members, 3) is lost
    drained = changes.leave(lost, "n5")
    for after in (drained, changes.join(lost, Member("n6", "db6", 1, 2, replica_id="new"))):
        assert after.lost == ("n2",)
        assert not any("n2" in after.nodes_of(p) for p in range(33))
    last = changes.leave(drained, "n4")
    assert [{*last.nodes_of(p)} for p in range(33)] == [{"n1", "n2", "n3"}] * 33
    assert changes.take_out(lost, "n2", hosted(lost)).lost == ()


def test_a_new_disk_ends_the_mark():
    lost = decided(founded(8), "n2")
    replaced = changes.replace(lost, "n2", hosted(lost))
    assert replaced.version == lost.version + 1
    assert {replaced.generation_at(p, "n2") for p in range(33)} == {None, replaced.version}
    joined = changes.join(recovered(lost, ["n2"], 0), replace(lost.member("n2"), replica_id="new"))
    for after in (replaced, joined):
        assert (after.lost, hosted(after)["n2"]) == ((), 12)
