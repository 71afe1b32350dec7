"""Each checker accepts a correct history, and rejects that history with one error introduced."""

from collections.abc import Callable
from dataclasses import replace

import pytest
from msgspec import structs

from allsource.storage.model.entry import EVENTS, NOOP, Append, Entry, Mark, NewAppend, make_entry
from allsource.storage.model.reads.subscriptions import EventSource, Selection
from tests.simulation.checkers import judge
from tests.simulation.disk import chunks_of
from tests.simulation.evidence import Evidence
from tests.simulation.history import (
    A_MARK,
    LOCAL,
    OK,
    REJECTED,
    TAKEN,
    TOKEN,
    WHOLE_PARTITION,
    AppendOperation,
    Conflict,
    Election,
    Followed,
    History,
    Intent,
    MarkNotMoved,
    Placed,
    ReadOperation,
)
from tests.storage.logs import new_append

A, B, C, D = (bytes([n]) * 16 for n in range(1, 5))


S, T = "s{x}", "t"
"""Streams: with a tag and without."""


class HistoryBuilder:
    """A correct history of four appends and two reads of one partition. Tests introduce errors into it.

    Client 1 appends A and B to `s` (times 10-20). Client 2 appends C to `s` and D to `t` at once (30-40).
    Client 4 only moves mark `m` (32-42), in the entry of client 2's append, and its move with an older
    generation is rejected (44-48). Client 3 is rejected (50-60), also for its tag (62-64), and reads `s`
    (70-80) and the mark (82-84). Subscriber 5 follows the tag of `s`, and has received its first two
    events.
    """

    def __init__(self) -> None:
        self.first = AppendOperation(1, 0, (Intent(S, 0, (A, B)),), 10, 20, OK, Placed(2, 1, 1, (1,)))
        self.second = AppendOperation(
            2, 0, (Intent(S, 2, (C,)), Intent(T, -1, (D,))), 30, 40, OK, Placed(3, 1, 3, (3, 1))
        )
        self.moved = AppendOperation(4, 0, (), 32, 42, OK, Placed(3, 1, 5, ()), marks=(Mark("m", 7, 2),))
        self.unmoved = AppendOperation(
            4, 0, (), 44, 48, REJECTED, None, MarkNotMoved("m", 7, 2), marks=(Mark("m", 9, 1),)
        )
        self.rejected = AppendOperation(
            3, 0, (Intent(S, 2, (b"r" * 16,)),), 50, 60, REJECTED, None, Conflict(S, 2, 3)
        )
        self.tagged = AppendOperation(
            3, 0, (Intent(S, -1, (b"q" * 16,)),), 62, 64, REJECTED, None, Conflict("{x}", 2, 3), 2
        )
        self.read = ReadOperation(3, 0, S, 70, 80, OK, (A, B, C), (1, 2, 3))
        self.looked = ReadOperation(3, 0, A_MARK + "m", 82, 84, OK, mark=(2, 7))
        self.followed = Followed(5, EventSource("tag", 0, "x"), Selection(tag="x"), 3, [(1, A), (2, B)])
        self.elections = [Election(0, 1, "n1", 1), Election(0, 2, "n2", 1)]
        self.log = [_noop(1), _entry(2, 1, FIRST), _entry(3, 3, SECOND, MOVED)]
        self.replica = list(self.log)

    def complaints(self) -> list[str]:
        appends = [self.first, self.second, self.moved, self.unmoved, self.rejected, self.tagged]
        history = History(appends, [self.read, self.looked], self.elections, [self.followed])
        return judge(Evidence(history, {0: self.log}, {("n2", 0): self.replica}))

    def without_the_last_entry(self) -> None:
        """The history as it would be if the last entry had never existed."""
        del self.log[2]
        self.replica = list(self.log)
        self.read.ids, self.read.numbers = (A, B), (1, 2)
        self.unmoved.outcome = self.rejected.outcome = self.tagged.outcome = "unknown"
        self.looked.mark = (0, 0)


def _noop(index: int, term: int = 1) -> Entry:
    return make_entry(partition=0, index=index, term=term, kind=NOOP, first_position=1, timestamp_us=0)


def _append(*parts: tuple[str, int, int, tuple[bytes, ...]]) -> NewAppend:
    """Build an append from `(stream, first version, first tag number, ids)` tuples."""
    return new_append(*[(stream, first, number, chunks_of(ids)) for stream, first, number, ids in parts])


def _move(mark: Mark) -> NewAppend:
    return NewAppend(Append((), (mark,)), ())


def _entry(index: int, position: int, *appends: NewAppend) -> Entry:
    return make_entry(
        partition=0,
        index=index,
        term=1,
        kind=EVENTS,
        first_position=position,
        timestamp_us=0,
        appends=appends,
    )


FIRST = _append((S, 1, 1, (A, B)))
SECOND = _append((S, 3, 3, (C,)), (T, 1, 0, (D,)))
MOVED = _move(Mark("m", 7, 2))


def test_a_correct_history_passes_all_checkers() -> None:
    assert HistoryBuilder().complaints() == []


def lose_an_acknowledged_append(builder: HistoryBuilder) -> None:
    builder.without_the_last_entry()


def store_an_event_twice(builder: HistoryBuilder) -> None:
    builder.log.append(_entry(4, 5, _append((S, 4, 4, (A, B)))))


def store_what_nobody_sent(builder: HistoryBuilder) -> None:
    builder.log.append(_entry(4, 5, _append(("u", 1, 0, (b"x" * 16,)))))


def store_a_rejected_append(builder: HistoryBuilder) -> None:
    builder.log.append(_entry(4, 5, _append((S, 4, 4, (b"r" * 16,)))))


def acknowledge_at_another_place(builder: HistoryBuilder) -> None:
    builder.first.placed = Placed(2, 1, 1, (2,))


def answer_for_the_neighbour(builder: HistoryBuilder) -> None:
    builder.moved.placed = Placed(3, 1, 3, ())


def answer_for_the_whole_entry(builder: HistoryBuilder) -> None:
    builder.first.placed = Placed(2, 1, 1, (1, 1))


def let_two_win_one_version(builder: HistoryBuilder) -> None:
    builder.second.intents = (Intent(S, 1, (C,)), Intent(T, -1, (D,)))


def let_two_win_one_number(builder: HistoryBuilder) -> None:
    builder.second.intents, builder.second.expected_tag = (Intent(S, 2, (C,)), Intent(T, -1, (D,))), 1


def reject_what_was_as_expected(builder: HistoryBuilder) -> None:
    builder.rejected.conflict = Conflict(S, 2, 2)


def reject_for_what_another_expected(builder: HistoryBuilder) -> None:
    builder.rejected.conflict = Conflict(S, 1, 3)


def reject_with_a_version_from_the_past(builder: HistoryBuilder) -> None:
    builder.rejected.intents = (Intent(S, 5, (b"r" * 16,)),)
    builder.rejected.conflict = Conflict(S, 5, 2)


def reject_with_a_number_from_the_past(builder: HistoryBuilder) -> None:
    builder.tagged.expected_tag, builder.tagged.conflict = 5, Conflict("{x}", 5, 2)


def reject_with_a_number_that_never_was(builder: HistoryBuilder) -> None:
    builder.tagged.conflict = Conflict("{x}", 2, 4)


def reject_with_a_version_that_never_was(builder: HistoryBuilder) -> None:
    builder.rejected.conflict = Conflict(S, 2, 9)


def reject_with_a_version_from_the_future(builder: HistoryBuilder) -> None:
    builder.rejected.invoked, builder.rejected.returned = 22, 25


def put_a_later_append_before_an_earlier_one(builder: HistoryBuilder) -> None:
    builder.first.invoked, builder.first.returned = 50, 60


def put_a_later_move_before_an_earlier_append_of_its_entry(builder: HistoryBuilder) -> None:
    builder.log[2] = _entry(3, 3, MOVED, SECOND)
    builder.replica = list(builder.log)
    builder.moved.placed = Placed(3, 1, 3, ())
    builder.moved.invoked = 41


def leave_a_gap_in_the_versions(builder: HistoryBuilder) -> None:
    builder.log[2] = _entry(3, 3, _append((S, 4, 3, (C,)), (T, 1, 0, (D,))), MOVED)


def leave_a_gap_in_the_numbers(builder: HistoryBuilder) -> None:
    builder.log[2] = _entry(3, 3, _append((S, 3, 4, (C,)), (T, 1, 0, (D,))), MOVED)


def give_a_number_twice(builder: HistoryBuilder) -> None:
    builder.log[2] = _entry(3, 3, _append((S, 3, 2, (C,)), (T, 1, 0, (D,))), MOVED)


def number_a_stream_without_a_tag(builder: HistoryBuilder) -> None:
    builder.log[2] = _entry(3, 3, _append((S, 3, 3, (C,)), (T, 1, 4, (D,))), MOVED)


def leave_a_gap_in_the_positions(builder: HistoryBuilder) -> None:
    builder.log[2] = _entry(3, 4, SECOND, MOVED)


def leave_a_gap_in_the_indexes(builder: HistoryBuilder) -> None:
    builder.log[2] = _entry(4, 3, SECOND, MOVED)


def let_a_replica_differ(builder: HistoryBuilder) -> None:
    builder.replica[2] = _entry(3, 3, MOVED, SECOND)


def let_a_replica_commit_more(builder: HistoryBuilder) -> None:
    builder.replica.append(_noop(4))


def read_what_is_no_prefix(builder: HistoryBuilder) -> None:
    builder.read.ids = (A, C)


def read_too_little(builder: HistoryBuilder) -> None:
    builder.read.ids, builder.read.numbers = (A, B), (1, 2)


def read_another_number(builder: HistoryBuilder) -> None:
    builder.read.numbers = (1, 2, 4)


def read_too_little_of_a_tag(builder: HistoryBuilder) -> None:
    builder.read = ReadOperation(3, 0, "{x}", 70, 80, OK, (A, B), (1, 2))


def read_less_of_a_tag_than_the_token(builder: HistoryBuilder) -> None:
    builder.read = ReadOperation(3, 0, "{x}", 70, 80, OK, (A, B), (1, 2), kind=TOKEN, token=3)


def read_the_future(builder: HistoryBuilder) -> None:
    builder.read.invoked, builder.read.returned = 22, 25


def read_less_than_the_token(builder: HistoryBuilder) -> None:
    builder.read = ReadOperation(3, 0, S, 70, 80, OK, (A, B), (1, 2), kind=TOKEN, token=3)


def read_a_partition_out_of_order(builder: HistoryBuilder) -> None:
    builder.read = ReadOperation(3, 0, WHOLE_PARTITION, 70, 80, OK, (A, B, D, C), (1, 2, 0, 3))


def read_a_stale_partition(builder: HistoryBuilder) -> None:
    builder.read = ReadOperation(3, 0, WHOLE_PARTITION, 70, 80, OK, (A, B), (1, 2))


def read_uncommitted_events_locally(builder: HistoryBuilder) -> None:
    builder.read = ReadOperation(3, 0, S, 70, 80, OK, (A, B, C, b"u" * 16), (1, 2, 3, 4), kind=LOCAL)


def store_what_was_taken(builder: HistoryBuilder) -> None:
    builder.second.outcome, builder.second.placed = TAKEN, None


def refuse_ids_that_nobody_has(builder: HistoryBuilder) -> None:
    builder.rejected.outcome = TAKEN


def tear_an_append_apart(builder: HistoryBuilder) -> None:
    builder.log[2] = _entry(3, 3, _append((S, 3, 3, (C,))), _append((T, 1, 0, (D,))), MOVED)


def join_two_appends(builder: HistoryBuilder) -> None:
    whole = structs.replace(SECOND.append, marks=MOVED.append.marks)
    builder.log[2] = _entry(3, 3, structs.replace(SECOND, append=whole))


def elect_two_in_one_term(builder: HistoryBuilder) -> None:
    builder.elections.append(Election(0, 2, "n3", 1))


def reelect_one_in_its_old_term(builder: HistoryBuilder) -> None:
    builder.elections.append(Election(0, 2, "n2", 2))


def acknowledge_an_older_term_later(builder: HistoryBuilder) -> None:
    assert builder.first.placed is not None
    builder.first.placed = builder.first.placed._replace(term=2)


def move_a_mark_back(builder: HistoryBuilder) -> None:
    builder.log.append(_entry(4, 5, _move(Mark("m", 6, 2))))


def let_a_fenced_consumer_move_a_mark(builder: HistoryBuilder) -> None:
    builder.log.append(_entry(4, 5, _move(Mark("m", 9, 1))))


def lose_a_move(builder: HistoryBuilder) -> None:
    builder.log[2] = _entry(3, 3, SECOND)


def refuse_a_move_that_goes_on(builder: HistoryBuilder) -> None:
    builder.unmoved.marks = (Mark("m", 9, 2),)


def refuse_a_move_for_what_never_was(builder: HistoryBuilder) -> None:
    builder.unmoved.conflict = MarkNotMoved("m", 8, 2)


def refuse_a_move_for_what_was_before(builder: HistoryBuilder) -> None:
    builder.log[1] = _entry(2, 1, FIRST, _move(Mark("m", 7, 1)))
    builder.unmoved.marks, builder.unmoved.conflict = (Mark("m", 5, 1),), MarkNotMoved("m", 7, 1)


def refuse_a_move_for_one_of_the_future(builder: HistoryBuilder) -> None:
    builder.unmoved.invoked, builder.unmoved.returned = 22, 25


def read_a_stale_mark(builder: HistoryBuilder) -> None:
    builder.looked.mark = (0, 0)


def read_a_mark_that_never_was(builder: HistoryBuilder) -> None:
    builder.looked.mark = (2, 8)


def read_a_mark_of_before_the_token(builder: HistoryBuilder) -> None:
    builder.looked = replace(builder.looked, kind=TOKEN, token=3, mark=(0, 0))


def skip_an_event(builder: HistoryBuilder) -> None:
    builder.followed.events = [(2, B)]


def skip_the_last_event_that_is_accounted_for(builder: HistoryBuilder) -> None:
    builder.followed.events = [(1, A)]


def deliver_an_event_twice(builder: HistoryBuilder) -> None:
    builder.followed.events = [(1, A), (1, A), (2, B)]


def deliver_out_of_order(builder: HistoryBuilder) -> None:
    builder.followed.events.reverse()


def deliver_what_was_never_committed(builder: HistoryBuilder) -> None:
    builder.followed.events = [(1, A), (2, b"r" * 16)]


def deliver_what_is_not_wanted(builder: HistoryBuilder) -> None:
    builder.followed.selection = Selection(tag="x", types=("other",))


@pytest.mark.parametrize(
    ("spoil", "checker"),
    [
        (lose_an_acknowledged_append, "final_read"),
        (store_an_event_twice, "no_event_twice"),
        (store_what_nobody_sent, "final_read"),
        (store_a_rejected_append, "final_read"),
        (acknowledge_at_another_place, "final_read"),
        (answer_for_the_neighbour, "final_read"),
        (answer_for_the_whole_entry, "final_read"),
        (let_two_win_one_version, "expected_versions"),
        (let_two_win_one_number, "expected_versions"),
        (reject_what_was_as_expected, "expected_versions"),
        (reject_for_what_another_expected, "expected_versions"),
        (reject_with_a_number_from_the_past, "expected_versions"),
        (reject_with_a_number_that_never_was, "expected_versions"),
        (reject_with_a_version_from_the_past, "expected_versions"),
        (reject_with_a_version_that_never_was, "expected_versions"),
        (reject_with_a_version_from_the_future, "expected_versions"),
        (put_a_later_append_before_an_earlier_one, "expected_versions"),
        (put_a_later_move_before_an_earlier_append_of_its_entry, "expected_versions"),
        (leave_a_gap_in_the_versions, "gapless"),
        (leave_a_gap_in_the_numbers, "gapless"),
        (give_a_number_twice, "gapless"),
        (number_a_stream_without_a_tag, "gapless"),
        (leave_a_gap_in_the_positions, "gapless"),
        (leave_a_gap_in_the_indexes, "gapless"),
        (let_a_replica_differ, "gapless"),
        (let_a_replica_commit_more, "gapless"),
        (read_what_is_no_prefix, "reads"),
        (read_too_little, "reads"),
        (read_another_number, "reads"),
        (read_too_little_of_a_tag, "reads"),
        (read_less_of_a_tag_than_the_token, "reads"),
        (read_the_future, "reads"),
        (read_less_than_the_token, "reads"),
        (read_a_partition_out_of_order, "reads"),
        (read_a_stale_partition, "reads"),
        (read_uncommitted_events_locally, "reads"),
        (store_what_was_taken, "final_read"),
        (refuse_ids_that_nobody_has, "final_read"),
        (tear_an_append_apart, "atomic_appends"),
        (join_two_appends, "atomic_appends"),
        (elect_two_in_one_term, "terms"),
        (reelect_one_in_its_old_term, "terms"),
        (acknowledge_an_older_term_later, "terms"),
        (move_a_mark_back, "marks"),
        (let_a_fenced_consumer_move_a_mark, "marks"),
        (lose_a_move, "marks"),
        (refuse_a_move_that_goes_on, "marks"),
        (refuse_a_move_for_what_never_was, "marks"),
        (refuse_a_move_for_what_was_before, "marks"),
        (refuse_a_move_for_one_of_the_future, "marks"),
        (read_a_stale_mark, "marks"),
        (read_a_mark_that_never_was, "marks"),
        (read_a_mark_of_before_the_token, "marks"),
        (skip_an_event, "spans"),
        (skip_the_last_event_that_is_accounted_for, "spans"),
        (deliver_an_event_twice, "spans"),
        (deliver_out_of_order, "spans"),
        (deliver_what_was_never_committed, "spans"),
        (deliver_what_is_not_wanted, "spans"),
    ],
    ids=lambda value: value.__name__ if callable(value) else value,
)
def test_a_checker_detects_its_violation(spoil: Callable[[HistoryBuilder], None], checker: str) -> None:
    builder = HistoryBuilder()
    spoil(builder)
    assert [c for c in builder.complaints() if c.startswith(checker + ":")], builder.complaints()


def test_a_local_read_may_be_stale_and_a_reused_event_id_may_be_rejected() -> None:
    builder = HistoryBuilder()
    builder.read = ReadOperation(3, 0, S, 70, 80, OK, (A, B), (1, 2), kind=LOCAL)
    builder.looked = replace(builder.looked, kind=LOCAL, mark=(0, 0))
    builder.rejected = AppendOperation(3, 0, (Intent(S, -1, (A, b"r" * 16)),), 50, 60, TAKEN)
    assert builder.complaints() == []


def test_an_unknown_append_may_be_stored_or_not() -> None:
    for stored in (True, False):
        builder = HistoryBuilder()
        for operation in (builder.second, builder.moved):
            operation.outcome, operation.placed = "unknown", None
        if not stored:
            builder.without_the_last_entry()
        assert builder.complaints() == []
