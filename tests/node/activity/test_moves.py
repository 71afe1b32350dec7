"""The view of all moves, in virtual time: "Changes of the membership", 3."""

from dataclasses import replace

import pytest

from allsource.cluster.consensus.messages import GroupStatus
from allsource.node.activity.moves import NOT_STARTED, WINDOW_S, MoveHistory, Observation, Unsettled
from tests.node.maps import founded_by

OLD, NEW = ("n1", "n2", "n3"), ("n1", "n2", "n4")
MAP = replace(founded_by(*OLD, "n4", partitions=2), replicas=(OLD,) * 3).with_rows([NEW, NEW, OLD])


def seen(*copied, voters=OLD, **unavailable):
    """n1 and n2 each copy 1,000 entries of 10 bytes to n4, which replaces n3. None: that move is done."""
    unsettled = {}
    for p, entries in enumerate(copied):
        if entries is not None:
            lines = dict.fromkeys(OLD, GroupStatus(p, 1, OLD[p], 1000, 1000))
            lines["n4"] = GroupStatus(p, 1, OLD[p], entries, entries, replica_generation=1)
            unsettled[p] = Unsettled(OLD[p], voters, lines, {})
    return Observation(MAP, unsettled, unavailable, {}, 10.0)


def states(view):
    return [move.state for move in view.moves]


@pytest.mark.parametrize("voters", [OLD, None], ids=["0.11", "0.10"])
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
        view = history.observe(replace(seen(), unsettled={0: part}), second)
    assert (states(view), view.seconds_left) == ([state], seconds_left)


def test_a_growing_copy_is_not_blocked_while_it_waits_for_one_that_will_end():
    history = MoveHistory()
    for second, copied, lags in [(0, 0, (1000, 1000)), (WINDOW_S, 300, (900, 1200))]:
        parts = seen(copied, 0).unsettled
        parts = {p: part._replace(leader="n1", lags={"n4": lags[p]}) for p, part in parts.items()}
        view = history.observe(replace(seen(), unsettled=parts), second)
    assert states(view) == ["copying"] * 2


@pytest.mark.parametrize("as_tables", [False, True])
def test_small_appends_do_not_outweigh_a_history_of_batches(as_tables):
    """n4 copies half of 100 batches of 1,000 events in 30 s, while 1,500 single appends arrive."""
    history = MoveHistory()
    for second, batches, singles in [(0, 0, 0), (WINDOW_S, 50, 1500)]:
        lines = dict.fromkeys(OLD, GroupStatus(0, 1, "n1", 100 + singles, 100 + singles))
        part = Unsettled("n1", OLD, lines, {}, events=dict.fromkeys(OLD, 100_000 + singles))
        if as_tables:
            part = part._replace(as_tables={"n4": 1001 * batches})
        else:
            lines["n4"] = GroupStatus(0, 1, "n1", batches, batches, replica_generation=1)
            part.events["n4"] = 1000 * batches
        view = history.observe(replace(seen(), unsettled={0: part}), second)
    assert states(view) == ["copying"]
    assert (view.progress, view.seconds_left) == pytest.approx((0.5, WINDOW_S), rel=0.15)
