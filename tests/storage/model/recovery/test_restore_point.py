"""Where a restore ends the logs, and how far it rewinds consumer groups."""

from allsource.storage.model.entry import EVENTS, Append, Mark, NewAppend, make_entry
from allsource.storage.model.recovery.restore_point import (
    MARGIN_US,
    GroupRewind,
    LogSummary,
    RestorePoint,
    RestoreSource,
    choose_restore_point,
)
from allsource.storage.model.stream_names.groups import (
    attempts_mark,
    claim_mark,
    deleted_mark,
    mark_of_group,
)

SECOND = 1_000_000


def source(node, commits, *, cut=None, name="monday", at=100, tail=0, written=None):
    """A checkpoint taken at second `at`. `written` is the second of each partition's last commit."""
    logs = {
        partition: LogSummary(commit, (written[partition] if written else at) * SECOND, 0, commit + tail, 3)
        for partition, commit in enumerate(commits)
        if commit
    }
    return RestoreSource(node, name, cut, at * SECOND, max(log.commit_us for log in logs.values()), logs)


def choose(*sources, all_events=False):
    point = choose_restore_point(sources, 2, all_events=all_events)
    assert choose_restore_point(sources[::-1], 2, all_events=all_events) == point
    return point


def test_the_logs_end_at_the_cut():
    sources = source("n1", (9, 4), cut=(5, 6)), source("n2", (0, 8), cut=(5, 6))
    assert choose(*sources) == RestorePoint((5, 6))


def test_a_partition_that_is_dated_ahead_does_not_move_the_horizon():
    first = source("n1", (9, 0), at=100, written=(3600, 0))
    assert 90 * SECOND < choose(first, source("n2", (0, 8), at=200)).horizon_us < 100 * SECOND


def test_all_events_go_past_the_cut():
    point = choose(source("n1", (9, 8), cut=(5, 6)), all_events=True)
    assert point.ends == (9, 8)
    assert point.no_cut


def test_all_events_are_a_cut_if_nothing_follows_it():
    assert choose(source("n1", (5, 6), cut=(5, 6)), all_events=True) == RestorePoint((5, 6))


def test_a_cut_that_no_checkpoint_reaches_is_not_used():
    point = choose(source("n1", (9, 4), cut=(5, 6)))
    assert point.ends == (9, 4)
    assert point.no_cut


def test_a_checkpoint_of_the_same_name_needs_no_cut_of_its_own():
    assert choose(source("n1", (9, 4), cut=(5, 6)), source("n2", (9, 8))) == RestorePoint((5, 6))


def test_checkpoints_made_node_by_node_use_the_newest_cut_that_is_reached():
    first, second = source("n1", (6, 0), cut=(5, 5)), source("n2", (0, 12), cut=(10, 10))
    assert choose(first, second) == RestorePoint((5, 5))


def test_an_older_backup_does_not_hide_the_newest_cut():
    old, new = source("n1", (3, 3), cut=(2, 2)), source("n2", (9, 9), cut=(8, 8), name="tuesday")
    assert choose(old, new) == RestorePoint((8, 8))


def test_the_cut_of_an_older_backup_does_not_discard_a_newer_one():
    old = source("n1", (3, 3), cut=(2, 2))
    for cut in (None, (8, 8)):
        point = choose(old, source("n2", (9, 0), cut=cut, name="tuesday"))
        assert point.ends == (9, 3)
        assert point.no_cut


def test_the_horizon_lies_before_the_partition_that_ends_first():
    point = choose(source("n1", (9, 0), at=100, tail=1), source("n2", (0, 9), at=160, tail=1))
    assert point.horizon_us == 100 * SECOND - MARGIN_US


def test_an_idle_partition_does_not_pull_the_horizon_into_the_past():
    sources = [source(f"n{n}", (2, 10 + n), at=1000 + n, written=(5, 1000 + n)) for n in (1, 2, 3)]
    assert choose(*sources).horizon_us == 1002 * SECOND - MARGIN_US


def test_one_replica_does_not_prove_that_a_partition_was_idle():
    """It may lag, so the margin applies twice."""
    point = choose(source("n1", (2, 10), at=1000, written=(5, 1000)))
    assert point.horizon_us == 1000 * SECOND - 2 * MARGIN_US


def test_an_idle_cluster_rewinds_nothing():
    point = choose(*[source(f"n{n}", (2, 10), at=1000, written=(5, 1000)) for n in (1, 2, 3)])
    assert (point.ends, point.horizon_us) == ((2, 10), None)
    assert point.no_cut


def rewound(*moves, rewritten=False):
    """The marks that rewind to time 100 after these `(time, mark, ...)`."""
    rewind = GroupRewind(100)
    for index, (time, *marks) in enumerate(moves, 1):
        entry = make_entry(
            partition=0,
            index=index,
            term=1,
            kind=EVENTS,
            first_position=1,
            timestamp_us=time,
            appends=[NewAppend(Append((), tuple(marks)), ())],
            rewritten=rewritten,
        )
        rewind.read([entry])
    return rewind.marks()


def at(position, generation=2, group="g"):
    return Mark(mark_of_group(group), position, generation)


def test_a_group_returns_to_its_position_at_the_horizon():
    moves = (50, at(3)), (100, at(7), at(1, group="done")), (101, at(8)), (150, at(20, 5))
    assert rewound(*moves) == {"g": at(7, 6)}


def test_a_reset_after_the_horizon_is_kept():
    assert rewound((50, at(7)), (110, at(0, 1002)), (120, at(9, 1003))) == {"g": at(0, 1004)}


def test_a_group_that_began_after_the_horizon_returns_to_its_start():
    claimed = (110, at(0, 1), Mark(deleted_mark("g"), 1, 0))
    assert rewound(claimed, (111, at(40)), (120, at(45))) == {"g": at(40, 3)}


def test_a_group_whose_earlier_moves_were_pruned_returns_to_the_beginning():
    assert rewound((110, at(40)), rewritten=True) == {"g": at(0, 3)}
    assert rewound((110, at(40), Mark(claim_mark("g"), 0, 2)), rewritten=True) == {}


def test_a_deleted_group_stays_deleted():
    assert rewound((50, at(3)), (110, at(7)), (120, at(0, 1002), Mark(deleted_mark("g"), 1002, 0))) == {}


def test_other_marks_stay():
    names = "import:file", attempts_mark("g")
    assert rewound(*[(time, *[Mark(name, time, 0) for name in names]) for time in (50, 150)]) == {}
