"""Appends that are batched into one entry: each is decided, answered and rejected individually."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.consensus.messages import Role, RoleChange
from allsource.cluster.protocol.requests import AppendPart, AppendRequest, AppendResult
from allsource.node.observe import metrics as names
from allsource.node.requests.write.pending import GROUP_APPENDS_MAX, GROUP_BYTES_MAX
from allsource.node.requests.write.responder import ANSWERED_AT_ONCE
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    AllsourceError,
    Corrupt,
    EventIdConflict,
    InvalidRequest,
    MarkRefused,
    NoMajority,
    Overloaded,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.expected import ANY, NO_STREAM
from tests.node.appends import append, events, marks_alone
from tests.node.requests.desk import Desk, P
from tests.storage.model.pure_log import PureLog

Answers = list[Any]


def several(desk: Desk, count: int, prefix: str = "s") -> list[tuple[AppendRequest, Answers]]:
    """The given number of appends for one loop iteration, each of one to three events to its own stream."""
    asked = []
    for number in range(count):
        request = append((f"{prefix}-{number}", events(1 + number % 3)))
        asked.append((request, desk.ask(request)[1]))
    return asked


# -- one entry, separate responses


def test_appends_of_one_iteration_share_an_entry_but_not_a_response() -> None:
    desk = Desk()
    asked = several(desk, 100)
    desk.turn()
    assert desk.proposed() == [100]
    assert desk.batcher.in_flight() == 100
    desk.commit(1)
    position = 1
    for number, (request, (answer,)) in enumerate(asked):
        count = 1 + number % 3
        assert answer == AppendResult(
            P, 1, position, position + count - 1, ((request.parts[0].stream, 1, count),), False
        )
        position += count
    assert desk.batcher.in_flight() == 0


def test_a_lone_append_is_proposed_in_the_iteration_in_which_it_arrives() -> None:
    desk = Desk()
    _, answers = desk.ask(append(("a", events())))
    desk.turn()
    assert desk.proposed() == [1]
    desk.commit(1)
    assert len(answers) == 1


def test_two_appends_to_one_stream_in_one_iteration_get_consecutive_versions() -> None:
    desk = Desk()
    answers = [desk.ask(append(("a", events(2)), expected=2 * n))[1] for n in range(50)]
    desk.turn()
    assert desk.proposed() == [50]
    desk.commit(1)
    assert [one.streams[0].first_version for (one,) in answers] == list(range(1, 101, 2))


def test_a_conflict_in_the_middle_does_not_affect_the_others() -> None:
    desk = Desk()
    before = several(desk, 3, "before")
    _, conflict = desk.ask(append(("before-1", events()), expected=NO_STREAM))
    _, wrong = desk.ask(AppendRequest((AppendPart("wrong", ANY, pack_events(events() * 2)),)))
    after = several(desk, 3, "after")
    desk.settle()
    assert type(conflict[0]) is WrongExpectedVersion
    assert type(wrong[0]) is InvalidRequest
    assert all(type(answer) is AppendResult for _, (answer,) in before + after)
    positions = [answer.first_position for _, (answer,) in before + after]
    assert positions == [1, 2, 4, 7, 8, 10], "each after the other, without gaps"


def test_the_metrics_count_appends_events_and_bytes() -> None:
    desk = Desk()
    several(desk, 100)
    desk.settle()
    (entry,) = desk.core.log
    assert desk.counted(names.APPENDS) == 100
    assert desk.counted(names.BYTES) == len(entry.record)
    assert desk.counted(names.EVENTS) == entry.count


# -- retries


def test_a_retry_is_answered_for_its_own_append_of_a_shared_entry() -> None:
    desk = Desk()
    asked = several(desk, 40)
    desk.settle()
    for request, (first,) in asked:
        _, again = desk.ask(request)
        desk.turn()
        assert again == [first._replace(duplicate=True)]
    assert desk.proposed() == [40], "nothing is stored again"


def test_a_retry_in_the_same_iteration_causes_the_open_batch_to_be_proposed() -> None:
    desk = Desk()
    before = several(desk, 3)
    request, (_, again) = before[1][0], desk.ask(before[1][0])
    after = several(desk, 3, "after")
    desk.turn()
    assert desk.proposed() == [3, 3]
    assert again == []
    desk.commit(2)
    (first,) = before[1][1]
    assert again == [first._replace(duplicate=True)]
    assert again[0].streams[0].stream == request.parts[0].stream
    assert all(len(answers) == 1 for _, answers in before + after)


def test_reused_ids_conflict_only_with_their_own_append_of_an_entry() -> None:
    desk = Desk()
    asked = several(desk, 5)
    desk.settle()
    request = asked[3][0]
    (part,) = request.parts
    other = AppendRequest((part._replace(stream="elsewhere"),))
    _, answers = desk.ask(other)
    desk.turn()
    (error,) = answers
    assert type(error) is EventIdConflict
    assert error.details["first_position"] == asked[3][1][0].first_position


def test_retries_of_one_entry_fetch_it_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new leader gets retries of all appends in doubt. Otherwise each of 1,000 would decode all 1,000."""
    desk = Desk()
    asked = several(desk, 100)
    desk.turn()
    desk.depose()
    desk.lead_again()
    fetched = []
    entries_at = desk.storage.entries_at
    monkeypatch.setattr(
        desk.storage, "entries_at", lambda *asked: fetched.append(asked) or entries_at(*asked)
    )
    again = [desk.ask(request)[1] for request, _ in asked]
    desk.turn()
    desk.commit(1)
    assert [one.streams[0].stream for (one,) in again] == [f"s-{number}" for number in range(100)]
    assert len(fetched) == 1


# -- decisions that depend on the open batch


def test_a_rejection_that_depends_on_the_open_batch_waits_for_an_existing_index() -> None:
    desk = Desk()
    desk.ask(append(("a", events())))
    _, answers = desk.ask(append(("a", events()), expected=NO_STREAM))
    in_log: list[int] = []
    read = desk.core.read
    desk.core.read = lambda *asked: in_log.append(len(desk.core.log)) or read(*asked)  # type: ignore[method-assign,func-returns-value]
    desk.turn()
    ((barrier, min_index),) = desk.core.reads
    assert (min_index, in_log) == (1, [1]), "it was proposed before the barrier was asked for"
    barrier.confirmed(1, ok=True)
    assert type(answers[0]) is WrongExpectedVersion


def test_a_rejection_that_depends_on_older_entries_leaves_the_batch_open() -> None:
    desk = Desk()
    several(desk, 1)
    desk.turn()
    desk.ask(append(("b", events())))
    desk.ask(append(("s-0", events()), expected=NO_STREAM))
    desk.ask(append(("c", events())))
    desk.turn()
    assert desk.proposed() == [1, 2]


# -- limits


def test_a_batch_has_a_bounded_number_of_appends() -> None:
    desk = Desk()
    for number in range(GROUP_APPENDS_MAX + 5):
        desk.ask(append((f"s-{number}", events())))
    while desk.turn():
        pass
    assert max(desk.proposed()) <= GROUP_APPENDS_MAX
    assert sum(desk.proposed()) == GROUP_APPENDS_MAX + 5


def test_a_batch_has_a_bounded_number_of_bytes() -> None:
    desk = Desk()
    random = Random(1)
    for number in range(20):
        desk.ask(append((f"s-{number}", [NewEvent("T", random.randbytes(60_000), encoding=1)])))
    desk.ask(append(("large", [NewEvent("T", random.randbytes(900_000), encoding=1)])))
    desk.ask(append(("small", events())))
    while desk.turn():
        pass
    assert desk.proposed() == [4, 4, 4, 4, 4, 1, 1], "what is larger has an entry of its own"
    assert all(len(entry.record) <= GROUP_BYTES_MAX for entry in desk.core.log[:5])


def test_headers_count_towards_the_bytes_of_a_batch() -> None:
    """A thousand marks or types take space, but are not part of any chunk."""
    desk = Desk()
    for append_ in range(8):
        desk.ask(
            append(
                ("s", events()),
                marks=[Mark(f"{number:0>100}", append_ + 1, 0) for number in range(1000)],
            )
        )
    while desk.turn():
        pass
    assert desk.proposed() == [1] * 8


# -- a leadership that ends


def test_after_a_change_of_leadership_each_append_of_an_entry_is_in_doubt() -> None:
    desk = Desk()
    contexts = [desk.ask(append((f"s-{number}", events())))[0] for number in range(3)]
    desk.turn()
    desk.depose()
    assert desk.retried == contexts
    assert all(context.in_doubt for context in contexts)
    assert desk.batcher.in_flight() == 0


def test_only_the_unanswered_appends_of_a_partly_answered_entry_are_lost() -> None:
    soon = list[Any]()
    desk = Desk(TimeSlices(soon.append, lambda: 0, 0))
    asked = [desk.ask(append((f"s-{number}", events())))[1] for number in range(ANSWERED_AT_ONCE + 10)]
    desk.turn()
    desk.commit(1)
    callbacks, soon[:] = soon[:], []
    for callback in callbacks:
        callback()
    assert sum(map(len, asked)) == ANSWERED_AT_ONCE
    desk.truncate(1)  # committed entries are never truncated; done here to force the loss of the rest
    desk.core.term += 1
    desk.overwritten("other")
    desk.batcher.changed(RoleChange(P, desk.core.term, Role.FOLLOWER, "n2"))
    assert sum(map(len, asked)) == ANSWERED_AT_ONCE
    assert len(desk.retried) == 10


def test_an_entry_of_another_term_at_the_same_index_answers_no_append_of_a_batch() -> None:
    desk = Desk()
    asked = several(desk, 3)
    _, again = desk.ask(asked[1][0])
    desk.turn()
    desk.truncate(1)
    desk.core.term = 2
    desk.overwritten("other", 3)
    desk.turn()
    desk.commit(1)
    assert [answers for _, answers in asked] == [[], [], []]
    assert again == []
    assert len(desk.retried) == 4
    assert all(context.in_doubt for context in desk.retried)


# -- an abandoned batch


def test_appends_decided_during_a_handover_are_retried_elsewhere_and_not_in_doubt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    desk = Desk()
    head = desk.storage.head

    def damaged(partition: int, stream: str) -> Any:
        if stream == "damaged":
            raise Corrupt("a head that cannot be read")
        return head(partition, stream)

    monkeypatch.setattr(desk.storage, "head", damaged)
    asked = [desk.ask(append((name, events()))) for name in ("a", "b", "damaged", "c")]
    desk.turn()
    assert desk.core.log == []
    assert sorted(map(id, desk.retried)) == sorted(id(context) for context, _ in asked)
    assert not any(context.in_doubt or context.out for context, _ in asked)
    assert desk.batcher.in_flight() == desk.batcher._responder.pending_count == 0


def test_an_abandoned_batch_leaves_no_state_on_the_leader() -> None:
    """The leadership transfer begins in the middle of a loop iteration, and then fails."""
    desk = Desk()
    proposed = desk.ask(append(("a{t}", events(2)), marks=[Mark("m", 1, 0)]))
    conflict = desk.ask(append(("a{t}", events()), expected=NO_STREAM))  # causes the first to be proposed
    dropped = desk.ask(append(("a{t}", events(3)), ("b{t}", events()), marks=[Mark("m", 2, 0)]))
    last = desk.ask(append(("z", events()), expected=7))
    rests = desk.ask(append(("a{t}", events()), expected=2))  # depends on the unproposable batch
    meets = desk.ask(append(("a{t}", events()), expected=2))  # correct without the batch

    def moves(*asked: Any) -> None:
        desk.core.reads.append(asked[1:])
        desk.core.moving = len(desk.core.reads) == 2

    desk.core.read = moves  # type: ignore[method-assign]
    desk.turn()
    assert desk.proposed() == [1]
    assert desk.retried == [dropped[0], rests[0], meets[0]]
    assert not dropped[0].in_doubt
    desk.core.moving = False
    desk.retried.clear()
    again = desk.ask(
        append(
            ("a{t}", events(), 2), ("b{t}", events(), NO_STREAM), expected_tag=2, marks=[Mark("m", 2, 0)]
        )
    )
    desk.settle()
    assert again[1][0].streams == (("a{t}", 3, 3), ("b{t}", 1, 1))
    assert type(proposed[1][0]) is AppendResult
    assert [type(one[1][0]) for one in (conflict, last)] == [WrongExpectedVersion] * 2


def test_an_append_that_cannot_be_accepted_now_does_not_affect_earlier_ones() -> None:
    desk = Desk()
    _, first = desk.ask(append(("a", events())))
    _, second = desk.ask(append(("b", events())))
    asked = iter([True, False, False])
    desk.core.quorum_is_up = lambda partition: next(asked)  # type: ignore[method-assign]
    desk.turn()
    desk.commit(1)
    assert type(first[0]) is AppendResult
    assert type(second[0]) is NoMajority


def test_a_batch_that_reaches_the_uncommitted_limit_gets_the_next_rejected() -> None:
    desk = Desk()
    propose = desk.core.propose

    def fills(*asked: Any) -> Any:
        entry = propose(*asked)
        desk.core.room = False
        return entry

    desk.core.propose = fills  # type: ignore[method-assign]
    random = Random(1)
    answers = [
        desk.ask(append((f"s-{n}", [NewEvent("T", random.randbytes(60_000), encoding=1)])))[1]
        for n in range(5)
    ]
    desk.turn()
    assert desk.proposed() == [4]
    assert type(answers[4][0]) is Overloaded
    assert desk.retried == []


# -- tags and marks


def test_tag_numbers_have_no_gap_when_some_appends_are_rejected() -> None:
    desk = Desk()
    asked = [
        append(("a{t}", events(2)), ("b{t}", events(1))),
        append(("a{t}", events(1)), expected=NO_STREAM),  # rejected, and takes no number
        append(("a{t}", events(3)), expected_tag=3),
        append(("c{t}", events(1)), expected_tag=3),  # rejected
        append(("c{other}", events(1))),
        append(("b{t}", events(2)), marks=[Mark("m", 1, 0)]),
        append(("c{t}", events(1)), marks=[Mark("m", 1, 0)]),  # rejected
        append(("c{t}", events(1)), expected_tag=8),
    ]
    answers = [desk.ask(request)[1] for request in asked]
    desk.settle()
    kinds = [type(answer) for (answer,) in answers]
    assert kinds == [
        AppendResult,
        WrongExpectedVersion,
        AppendResult,
        WrongExpectedTag,
        AppendResult,
        AppendResult,
        MarkRefused,
        AppendResult,
    ]
    numbers = [
        event.tag_number for entry in desk.core.log for event in entry.events() if "{t}" in event.stream
    ]
    assert numbers == list(range(1, 10))
    assert [e.tag_number for entry in desk.core.log for e in entry.events("c{other}")] == [1]


def test_marks_alone_are_appended_answered_and_fenced() -> None:
    desk = Desk()
    request = marks_alone(Mark("m", 5, 1))
    _, first = desk.ask(request)
    _, behind = desk.ask(marks_alone(Mark("m", 4, 1)))
    _, older = desk.ask(marks_alone(Mark("m", 9, 0)))
    _, newer = desk.ask(marks_alone(Mark("m", 0, 2)))
    desk.settle()
    assert type(first[0]) is AppendResult
    assert (first[0].streams, first[0].duplicate) == ((), False)
    assert [type(answer) for answer in behind + older] == [MarkRefused, MarkRefused]
    assert type(newer[0]) is AppendResult
    assert desk.storage.mark(P, "m").position == 0  # type: ignore[union-attr]
    _, again = desk.ask(request)
    desk.settle()
    assert type(again[0]) is MarkRefused, "what came later hides that it had happened"
    _, last = desk.ask(marks_alone(Mark("m", 0, 2)))
    desk.settle()
    assert last[0].duplicate


def test_system_names_are_rejected() -> None:
    desk = Desk()
    _, answers = desk.ask(append(("$all", events())))
    _, mixed = desk.ask(append(("{t}", events()), ("$x{t}", events())))
    desk.settle()
    assert [type(answer) for answer in answers + mixed] == [InvalidRequest, InvalidRequest]
    assert desk.core.log == []


# -- batching does not change results


@pytest.mark.parametrize("seed", range(8))
def test_batched_appends_have_the_same_results_as_sequential_ones(seed: int) -> None:
    random, desk, log = Random(seed), Desk(), PureLog(P)
    asked: list[tuple[Any, Answers]] = []
    sent: list[AppendRequest] = []
    for _ in range(400):
        request = random.choice(sent[-20:]) if sent and random.random() < 0.2 else drawn(random)
        sent.append(request)
        try:
            wanted: Any = log.append(request, desk.limits)
        except AllsourceError as error:
            wanted = error
        asked.append((wanted, desk.ask(request)[1]))
        if random.random() < 0.1:
            desk.turn()
        if random.random() < 0.05:
            desk.settle()
    desk.settle()
    for wanted, (answer,) in asked:
        if isinstance(wanted, AllsourceError):
            assert (type(answer), answer.details) == (type(wanted), wanted.details)
        else:
            assert answer._replace(index=0) == wanted._replace(index=0)
    assert len(desk.core.log) < len(log.entries)
    assert [event for entry in desk.core.log for event in entry.events()] == [
        event._replace(timestamp_us=1000) for entry in log.entries for event in entry.events()
    ]


def drawn(random: Random) -> AppendRequest:
    """A random append to tagged (two tags) and untagged streams, with marks and plausible expectations."""
    marks = [
        Mark(name, random.randint(0, 9), random.randint(0, 2))
        for name in random.sample("mno", random.choice([0, 0, 0, 1, 2]))
    ]
    if marks and random.random() < 0.3:
        return marks_alone(*marks)
    tag = random.choice(["{t}", "{u}", ""])
    streams = random.sample([f"{name}{tag}" for name in "abc"], random.choice([1, 1, 2, 3]))
    wishes = [ANY, ANY, ANY, NO_STREAM, random.randint(0, 20)]
    return append(
        *[(stream, events(random.choice([1, 1, 2])), random.choice(wishes)) for stream in streams],
        expected_tag=random.choice([ANY, ANY, random.randint(0, 60)]) if tag else ANY,
        marks=marks,
    )
