"""The view of all moves, in virtual time: "Changes of the membership", 3."""

from dataclasses import replace

import pytest

from allsource.cluster.membership.inventory import HeldReplica, Inventory
from allsource.cluster.membership.space import Shortage
from allsource.node.activity.moves import NOT_STARTED, WINDOW_S, MoveHistory, Observation, Unsettled
from tests.node.maps import founded_by

OLD, NEW = ("n1", "n2", "n3"), ("n1", "n2", "n4")
MAP = replace(founded_by(*OLD, "n4", partitions=2), replicas=(OLD,) * 3).with_rows([NEW, NEW, OLD])


def hosted(entries, size=0, **fields):
    return HeldReplica(size, is_hosted=True, commit=entries, last=entries, **fields)


def seen(*copied, voters=OLD, sizes=(10_000,) * 3, **unavailable):
    """n1 and n2 each copy 1,000 entries to n4, which replaces n3. None: that move is done."""
    replicas = {
        p: dict.fromkeys(OLD, hosted(1000, sizes[p])) | {"n4": hosted(entries, generation=1)}
        for p, entries in enumerate(copied)
        if entries is not None
    }
    unsettled = {p: Unsettled(OLD[p], voters, {}) for p in replicas}
    return Observation(MAP, Inventory(replicas), unsettled, unavailable, {})


def states(view):
    return [move.state for move in view.moves]


@pytest.mark.parametrize("voters", [OLD, None], ids=["known voters", "unknown voters"])
def test_the_totals_follow_the_copies_and_the_slowest_leader_sets_the_time(voters):
    history = MoveHistory()
    view = history.observe(seen(0, 0, voters=voters), 0)
    assert (view.bytes_total, view.bytes_left, view.seconds_left) == (20_000, 20_000, None)
    view = history.observe(seen(500, 100, voters=voters), 10)
    assert (view.bytes_left, view.bytes_per_s, view.seconds_left) == (14_000, 600, 90)
    assert (states(view), view.under_replicated) == (["copying"] * 2, ())
    assert states(history.observe(seen(1000, 200, voters=voters), 20)) == ["switching", "copying"]
    view = history.observe(seen(None, 500, voters=voters), 25)
    assert (view.progress, view.bytes_total, view.seconds_left) == (0.75, 20_000, 25)
    view = history.observe(seen(), 30)
    assert (view.moves, view.bytes_total, view.bytes_per_s) == ((), 0, 0)


@pytest.mark.parametrize(
    ("node", "reason", "blocked_by", "lacking"),
    [
        ("n4", NOT_STARTED, "n4", ()),
        ("n2", "is down", "n2", (0, 1)),
        ("n1", "is down", "leader", (0, 1)),
        ("n3", "is down", "", (0, 1)),
    ],
)
def test_only_a_node_that_the_move_needs_blocks_it(node, reason, blocked_by, lacking):
    history = MoveHistory()
    history.observe(seen(0, 0, **{node: reason}), 0)
    view = history.observe(seen(10, 10, **{node: reason}), 1)
    assert (states(view)[0], view.seconds_left) == (("blocked", None) if blocked_by else ("copying", 99))
    assert blocked_by in view.moves[0].blocked_by
    assert view.under_replicated == lacking


def test_a_copy_without_progress_is_blocked_but_not_for_the_time_that_its_node_was_down():
    history = MoveHistory()
    history.observe(seen(0, 0, n4="is down"), -100)
    for second in range(WINDOW_S):
        assert states(history.observe(seen(second, 0), second)) == ["copying"] * 2
    assert states(history.observe(seen(50, 0), WINDOW_S)) == ["copying", "blocked"]
    assert states(history.observe(seen(51, 1), WINDOW_S + 1)) == ["copying"] * 2


def test_a_replaced_or_corrupt_replica_is_missing_although_its_node_is_up():
    view = MoveHistory().observe(seen(10, voters=NEW), 0)  # the voter is n4's earlier replica
    assert (view.moves[0].holders, view.under_replicated) == (("n1", "n2"), (0,))
    assert replace(seen(), damaged={"n2": (1,)}).under_replicated() == (1,)


def test_an_election_is_no_move():
    assert MoveHistory().observe(seen(900, voters=MAP.replicas[0]), 0).moves == ()


def test_the_cluster_map_is_not_sized_like_events():
    view = MoveHistory().observe(replace(seen(0, None, 500), map=MAP.with_rows([NEW] * 3)), 0)
    assert (view.bytes_total, view.moves[1].bytes_total, view.moves[1].progress) == (10_000, 0, 0.5)


@pytest.mark.parametrize(
    ("before", "after", "state", "seconds_left"),
    [
        ((0, 1000), (300, 900), "copying", 9 * WINDOW_S),
        ((0, 1000), (300, 1100), "copying", None),
        ((0, 2), (300, 3), "copying", 1),
    ],
)
def test_appends_during_a_copy_delay_or_prevent_its_end(before, after, state, seconds_left):
    history = MoveHistory()
    for second, (copied, lag) in [(0, before), (WINDOW_S, after)]:
        part = seen(copied).unsettled[0]._replace(lags={"n4": lag})
        view = history.observe(replace(seen(copied), unsettled={0: part}), second)
    assert (states(view), view.seconds_left) == ([state], seconds_left)


def test_a_growing_copy_is_not_blocked_while_it_waits_for_one_that_will_end():
    history = MoveHistory()
    for second, copied, lags in [(0, 0, (1000, 1000)), (WINDOW_S, 300, (900, 1200))]:
        parts = seen(copied, 0).unsettled
        parts = {p: part._replace(leader="n1", lags={"n4": lags[p]}) for p, part in parts.items()}
        view = history.observe(replace(seen(copied, 0), unsettled=parts), second)
    assert states(view) == ["copying"] * 2


@pytest.mark.parametrize("as_tables", [False, True])
def test_small_appends_do_not_outweigh_a_history_of_batches(as_tables):
    """n4 copies half of 100 batches of 1,000 events in 30 s, while 1,500 single appends arrive."""
    history = MoveHistory()
    for second, batches, singles in [(0, 0, 0), (WINDOW_S, 50, 1500)]:
        held = dict.fromkeys(OLD, hosted(100 + singles, events=100_000 + singles))
        by_raft = hosted(batches, generation=1, events=1000 * batches)
        held["n4"] = HeldReplica(copied=1001 * batches) if as_tables else by_raft
        view = history.observe(replace(seen(0), inventory=Inventory({0: held})), second)
    assert states(view) == ["copying"]
    assert (view.progress, view.seconds_left) == pytest.approx((0.5, WINDOW_S), rel=0.15)


@pytest.mark.parametrize(
    ("sizes", "progress", "left", "rate"), [((90_000, 10_000), 0.5, 50_000, 5000), ((0, 0), 0.5, 0, 0)]
)
def test_each_move_has_the_size_of_its_own_partition_if_that_is_known(sizes, progress, left, rate):
    history = MoveHistory()
    history.observe(seen(0, 0, sizes=sizes), 0)
    view = history.observe(seen(500, 500, sizes=sizes), 10)
    assert tuple(move.bytes_total for move in view.moves) == sizes
    assert (view.progress, view.bytes_left, view.bytes_per_s, view.seconds_left) == (
        progress,
        left,
        rate,
        10,
    )


@pytest.mark.parametrize(("entries", "size"), [(5000, 11_000), (1000, 4000)], ids=["appends", "compaction"])
def test_the_copied_bytes_stay_while_nothing_is_copied(entries, size):
    history = MoveHistory()
    history.observe(seen(500), 0)
    held = dict.fromkeys(OLD, hosted(entries, size)) | {"n4": hosted(500, generation=1)}
    view = history.observe(replace(seen(500), inventory=Inventory({0: held})), 1)
    assert [each.bytes_total - each.bytes_left for each in (view, *view.moves)] == [5000, 5000]
    assert view.progress == pytest.approx(5000 / view.bytes_total)


def test_a_large_partition_outweighs_a_small_one_with_as_many_entries():
    assert MoveHistory().observe(seen(0, 1000, sizes=(900, 100)), 0).progress == pytest.approx(0.1)


def test_a_waiting_copy_names_what_its_node_lacks_for_all_copies():
    now = seen(500, 0, sizes=(100 << 20, 30 << 20))
    inventory = replace(now.inventory, shortages={"n4": Shortage((0,), 15 << 20, 17 << 20)})
    (reason,) = {
        move.blocked_by for move in MoveHistory().observe(replace(now, inventory=inventory), 0).moves
    }
    assert f" {50 + 30 + 17 - 15} MiB" in reason
