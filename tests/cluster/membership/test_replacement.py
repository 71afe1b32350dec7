"""The decisions of "An empty disk" in docs/guarantees.md. The names begin with the number of the sentence.

The simulation has the timing, and tests/node/reconcile/test_empty_disks.py has real nodes."""

from dataclasses import replace

import pytest

from allsource.cluster.membership import changes
from allsource.cluster.membership.absence import EMPTY_STARTS_MAX, Absences
from allsource.cluster.membership.decisions import Action, EmptyDisk, Obstacle
from allsource.cluster.membership.repair import outlooks, with_overdue
from allsource.cluster.membership.replacement import Replacement, replacements
from allsource.cluster.membership.space import Space
from allsource.node.reconcile.placement_warnings import empty_disk_warnings
from tests.cluster.membership.layouts import AFTER, RESERVE, TIGHT, founded, free_for, hosted, observed

MINUTE = 60_000_000


def seeing(now, *empty, down=(), running_us=AFTER, disk=None, can_join=True, **others):
    space = None if disk is None else Space(disk, RESERVE, 0)
    disks = {node: EmptyDisk(f"new disk of {node}", running_us, can_join, space) for node in empty}
    return observed(now, *empty, *down, empty_disks=disks, **others)


def fate(now, node, **others):
    return replacements(now, seeing(now, node, **others))[node]


def joined(now, node):
    return changes.join(now, replace(now.member(node), replica_id=f"new disk of {node}"))


def test_1_a_member_that_is_down_or_has_its_own_directory_has_no_empty_disk():
    now = founded(3)
    assert replacements(now, observed(now, "n3")) == {}
    awaited = changes.lose(now, "n3")
    for later in (awaited, joined(awaited, "n3")):
        assert replacements(later, seeing(later, "n3")) == {}


@pytest.mark.parametrize("obstacle", [None, *Obstacle])
def test_1_the_warning_says_what_will_happen(obstacle):
    (warning,) = empty_disk_warnings({"n3": Replacement(obstacle=obstacle)})
    assert (obstacle or "will be replaced") in warning.message
    assert "{" not in warning.advice


@pytest.mark.parametrize("count", [{"running_us": 18 * MINUTE}, {"silent_us": {"n3": 18 * MINUTE}}])
def test_2_the_node_must_have_run_empty_and_its_directory_been_silent_for_the_whole_time(count):
    assert fate(founded(3), "n3", **count) == Replacement(12 * MINUTE)


@pytest.mark.parametrize("running_us", [18 * MINUTE, AFTER])
def test_2_no_spare_takes_the_replicas_of_a_node_that_will_be_replaced(running_us):
    seen = seeing(now := founded(4), "n4", running_us=running_us)
    assert replacements(now, seen)["n4"].wait_us == AFTER - running_us
    assert (outlooks(now, seen), with_overdue(now, seen).overdue) == ({}, ())


def test_2_no_spare_takes_the_replicas_of_a_node_that_is_replaced_next():
    now = changes.lose(founded(7, factor=5), "n4")
    seen = seeing(now, "n5", down=["n4"], silent_us={"n4": 1, "n5": AFTER})
    assert replacements(now, seen)["n5"].obstacle is Obstacle.ANOTHER_REPLACEMENT
    assert "n5" not in outlooks(now, seen)


@pytest.mark.parametrize("obstacle", [{"can_join": False}, {"disk": RESERVE}])
def test_2_spares_take_over_at_the_same_deadline_if_the_node_cannot_be_replaced(obstacle):
    now = founded(4)
    early = outlooks(now, seeing(now, "n4", running_us=18 * MINUTE, **obstacle))["n4"]
    assert (early.wait_us, early.decision) == (12 * MINUTE, None)
    assert outlooks(now, seeing(now, "n4", **obstacle))["n4"].decision.action is Action.REASSIGN


def test_2_the_readmission_of_another_node_waits_for_the_deadline():
    now = founded(5)
    lost = outlooks(now, observed(now, "n5"))["n5"].decision(now)
    seen = seeing(lost, "n4", running_us=18 * MINUTE, up_us={"n5": AFTER})
    assert outlooks(lost, seen)["n5"] == (12 * MINUTE, {}, None)


def test_3_the_deadline_outlasts_a_stop_of_the_node_but_a_crash_loop_cannot_postpone_it_for_ever():
    absences, member = Absences(), founded(4).member("n4")

    def count_after(minutes):
        return dict(absences.advance([member], [], minutes * MINUTE))["n4"] // MINUTE

    def count_after_a_start():
        absences.runs_empty(member, 0)
        count_after(10)
        absences.runs_empty(member, 10 * MINUTE)
        return count_after(5)  # stopped

    for _ in range(2):
        assert (count_after(0), count_after(25)) == (0, 25)
        counts = [count_after_a_start() for _ in range(EMPTY_STARTS_MAX + 1)]
        assert counts == [*[15] * EMPTY_STARTS_MAX, 30]
        absences.advance([], [], 0)  # its old directory is back


def test_2_the_change_is_that_of_cluster_replace():
    now = founded(3)
    assert fate(now, "n3").decision(now) == changes.replace(now, "n3", living=["n1", "n2"])


def test_2_a_node_whose_replicas_went_to_spares_gets_its_share_back():
    now = founded(4)
    lost = outlooks(now, observed(now, "n4"))["n4"].decision(now)
    assert hosted(lost)["n4"] == 0
    after = fate(lost, "n4").decision(lost)
    assert (after.lost, after.version, hosted(after)) == ((), lost.version + 1, hosted(now))


@pytest.mark.parametrize(
    ("now", "others"),
    [
        (founded(3), {"down": ["n2"]}),
        (founded(2), {}),
        (founded(3, factor=1), {}),
        (founded(5), {"down": ["n1"]}),
    ],
)
def test_2_every_partition_must_have_a_quorum_without_it(now, others):
    assert fate(now, "n2" if len(now.members) == 2 else "n3", **others).obstacle is Obstacle.NEEDED


def test_2_a_leader_that_has_yet_to_step_down_is_no_quorum():
    now = founded(3)
    seen = replace(seeing(now, "n3", down=["n2"]), inventory=observed(now, "n3").inventory)
    assert replacements(now, seen)["n3"].obstacle is Obstacle.NEEDED


@pytest.mark.parametrize(
    ("now", "others", "obstacle"),
    [
        (changes.cordon(founded(3), "n3", cordoned=True), {}, Obstacle.CORDONED),
        (changes.pause(founded(3), paused=True), {}, Obstacle.PAUSED),
        (changes.leave(founded(4), "n3"), {}, Obstacle.LEAVING),
        (founded(3), {"settings_us": [AFTER, 0]}, Obstacle.DISABLED),
        (founded(3), {"settings_us": [AFTER, None]}, Obstacle.UNREPORTED),
    ],
)
def test_2_an_operator_or_a_missing_report_prevents_it(now, others, obstacle):
    assert fate(now, "n3", **others) == Replacement(obstacle=obstacle)


def test_2_the_node_must_know_that_it_can_join():
    assert fate(founded(3), "n3", can_join=False) == Replacement(obstacle=Obstacle.CANNOT_JOIN)
    assert fate(founded(3), "n3", can_join=None) == Replacement(wait_us=1)


def test_2_its_replicas_must_fit_whatever_its_old_directory_held():
    now, needed = founded(3), free_for(32, 0, TIGHT)
    assert fate(now, "n3", disk=needed).decision is not None
    assert fate(now, "n3", disk=needed - 1).obstacle is Obstacle.OWN_SPACE


def test_2_the_processes_of_a_machine_share_its_space():
    now = founded(6, machines=["", "n1", "", "n3", "", "n5"])
    needed = free_for(hosted(now)["n6"], hosted(now)["n5"], TIGHT)
    assert fate(now, "n6", disk=needed, free={"n5": needed}).decision is not None
    assert fate(now, "n6", disk=needed, free={"n5": needed // 2}).obstacle is Obstacle.OWN_SPACE


def test_2_nodes_are_replaced_one_at_a_time():
    now = founded(5, factor=5)
    awaited = replacements(now, seeing(now, "n4", "n5"))["n4"].decision(now)
    waits = Replacement(obstacle=Obstacle.ANOTHER_REPLACEMENT)
    just_now = {"n4": 1, "n5": AFTER}
    assert fate(awaited, "n5", down=["n4"], silent_us=just_now) == waits

    filling = joined(awaited, "n4")
    seen = seeing(filling, "n5")
    assert replacements(filling, seen)["n5"] == waits, "the heartbeat is from the old directory"
    for partition, held in seen.inventory.replicas.items():
        held["n4"] = held["n4"]._replace(generation=filling.generation_at(partition, "n4"))
    assert replacements(filling, seen)["n5"].decision is not None
    seen.inventory.voters[7] = ("n1", "n2", "n3", "n5")
    assert replacements(filling, seen)["n5"] == waits
    seen.inventory.voters[7] = ("n1", "n2", "n3")
    assert replacements(filling, seen)["n5"].decision is not None, "that partition waits for both"


def test_2_a_replacement_whose_node_stays_away_holds_up_no_other():
    awaited = changes.lose(founded(5, factor=5), "n4")
    assert fate(awaited, "n5", down=["n4"]).decision is not None
