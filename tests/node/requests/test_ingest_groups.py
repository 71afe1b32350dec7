"""Appends that are batched into one entry: each is decided, answered and rejected individually."""

from random import Random
from typing import Any

import pytest

from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.consensus.messages import Role, RoleChange
from allsource.cluster.protocol.requests import AppendPart, AppendRequest, AppendResult
from allsource.node.observe import metrics as names
from allsource.node.requests.write.pending import ANSWERED_AT_ONCE, GROUP_APPENDS_MAX, GROUP_BYTES_MAX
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
from tests.node.requests.write_path import P, WritePath
from tests.storage.model.pure_log import PureLog

Answers = list[Any]


def several(write_path: WritePath, count: int, prefix: str = "s") -> list[tuple[AppendRequest, Answers]]:
    """The given number of appends for one loop iteration, each of one to three events to its own stream."""
    asked = []
    for number in range(count):
        request = append((f"{prefix}-{number}", events(1 + number % 3)))
        asked.append((request, write_path.ask(request)[1]))
    return asked


# -- one entry, separate responses


def test_appends_of_one_iteration_share_an_entry_but_not_a_response() -> None:
    write_path = WritePath()
    asked = several(write_path, 100)
    write_path.turn()
    assert write_path.proposed() == [100]
    assert write_path.batcher.in_flight() == 100
    write_path.commit(1)
    position = 1
    for number, (request, (answer,)) in enumerate(asked):
        count = 1 + number % 3
        assert answer == AppendResult(
            P, 1, position, position + count - 1, ((request.parts[0].stream, 1, count),), False
        )
        position += count
    assert write_path.batcher.in_flight() == 0


def test_a_lone_append_is_proposed_in_the_iteration_in_which_it_arrives() -> None:
    write_path = WritePath()
    _, answers = write_path.ask(append(("a", events())))
    write_path.turn()
    assert write_path.proposed() == [1]
    write_path.commit(1)
    assert len(answers) == 1


def test_two_appends_to_one_stream_in_one_iteration_get_consecutive_versions() -> None:
    write_path = WritePath()
    answers = [write_path.ask(append(("a", events(2)), expected=2 * n))[1] for n in range(50)]
    write_path.turn()
    assert write_path.proposed() == [50]
    write_path.commit(1)
    assert [one.streams[0].first_version for (one,) in answers] == list(range(1, 101, 2))


def test_a_conflict_in_the_middle_does_not_affect_the_others() -> None:
    write_path = WritePath()
    before = several(write_path, 3, "before")
    _, conflict = write_path.ask(append(("before-1", events()), expected=NO_STREAM))
    _, wrong = write_path.ask(AppendRequest((AppendPart("wrong", ANY, pack_events(events() * 2)),)))
    after = several(write_path, 3, "after")
    write_path.settle()
    assert type(conflict[0]) is WrongExpectedVersion
    assert type(wrong[0]) is InvalidRequest
    assert all(type(answer) is AppendResult for _, (answer,) in before + after)
    positions = [answer.first_position for _, (answer,) in before + after]
    assert positions == [1, 2, 4, 7, 8, 10], "each after the other, without gaps"


def test_the_metrics_count_appends_events_and_bytes() -> None:
    write_path = WritePath()
    several(write_path, 100)
    write_path.settle()
    (entry,) = write_path.core.log
    assert write_path.counted(names.APPENDS) == 100
    assert write_path.counted(names.BYTES) == len(entry.record)
    assert write_path.counted(names.EVENTS) == entry.count


# -- retries


def test_a_retry_is_answered_for_its_own_append_of_a_shared_entry() -> None:
    write_path = WritePath()
    asked = several(write_path, 40)
    write_path.settle()
    for request, (first,) in asked:
        _, again = write_path.ask(request)
        write_path.turn()
        assert again == [first._replace(duplicate=True)]
    assert write_path.proposed() == [40], "nothing is stored again"


def test_a_retry_in_the_same_iteration_causes_the_open_batch_to_be_proposed() -> None:
    write_path = WritePath()
    before = several(write_path, 3)
    request, (_, again) = before[1][0], write_path.ask(before[1][0])
    after = several(write_path, 3, "after")
    write_path.turn()
    assert write_path.proposed() == [3, 3]
    assert again == []
    write_path.commit(2)
    (first,) = before[1][1]
    assert again == [first._replace(duplicate=True)]
    assert again[0].streams[0].stream == request.parts[0].stream
    assert all(len(answers) == 1 for _, answers in before + after)


def test_reused_ids_conflict_only_with_their_own_append_of_an_entry() -> None:
    write_path = WritePath()
    asked = several(write_path, 5)
    write_path.settle()
    request = asked[3][0]
    (part,) = request.parts
    other = AppendRequest((part._replace(stream="elsewhere"),))
    _, answers = write_path.ask(other)
    write_path.turn()
    (error,) = answers
    assert type(error) is EventIdConflict
    assert error.details["first_position"] == asked[3][1][0].first_position


def test_retries_of_one_entry_fetch_it_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new leader gets retries of all appends in doubt. Otherwise each of 1,000 would decode all 1,000."""
    write_path = WritePath()
    asked = several(write_path, 100)
    write_path.turn()
    write_path.depose()
    write_path.lead_again()
    fetched = []
    entries_at = write_path.storage.entries_at
    monkeypatch.setattr(
        write_path.storage, "entries_at", lambda *asked: fetched.append(asked) or entries_at(*asked)
    )
    again = [write_path.ask(request)[1] for request, _ in asked]
    write_path.turn()
    write_path.commit(1)
    assert [one.streams[0].stream for (one,) in again] == [f"s-{number}" for number in range(100)]
    assert len(fetched) == 1


# -- decisions that depend on the open batch


def test_a_rejection_that_depends_on_the_open_batch_waits_for_an_existing_index() -> None:
    write_path = WritePath()
    write_path.ask(append(("a", events())))
    _, answers = write_path.ask(append(("a", events()), expected=NO_STREAM))
    in_log: list[int] = []
    read = write_path.core.read
    write_path.core.read = lambda *asked: in_log.append(len(write_path.core.log)) or read(*asked)  # type: ignore[method-assign,func-returns-value]
    write_path.turn()
    ((barrier, min_index),) = write_path.core.reads
    assert (min_index, in_log) == (1, [1]), "it was proposed before the barrier was asked for"
    barrier.confirmed(1, ok=True)
    assert type(answers[0]) is WrongExpectedVersion


def test_a_rejection_that_depends_on_older_entries_leaves_the_batch_open() -> None:
    write_path = WritePath()
    several(write_path, 1)
    write_path.turn()
    write_path.ask(append(("b", events())))
    write_path.ask(append(("s-0", events()), expected=NO_STREAM))
    write_path.ask(append(("c", events())))
    write_path.turn()
    assert write_path.proposed() == [1, 2]


# -- limits


def test_a_batch_has_a_bounded_number_of_appends() -> None:
    write_path = WritePath()
    for number in range(GROUP_APPENDS_MAX + 5):
        write_path.ask(append((f"s-{number}", events())))
    while write_path.turn():
        pass
    assert max(write_path.proposed()) <= GROUP_APPENDS_MAX
    assert sum(write_path.proposed()) == GROUP_APPENDS_MAX + 5


def test_a_batch_has_a_bounded_number_of_bytes() -> None:
    write_path = WritePath()
    random = Random(1)
    for number in range(20):
        write_path.ask(append((f"s-{number}", [NewEvent("T", random.randbytes(60_000), encoding=1)])))
    write_path.ask(append(("large", [NewEvent("T", random.randbytes(900_000), encoding=1)])))
    write_path.ask(append(("small", events())))
    while write_path.turn():
        pass
    assert write_path.proposed() == [4, 4, 4, 4, 4, 1, 1], "what is larger has an entry of its own"
    assert all(len(entry.record) <= GROUP_BYTES_MAX for entry in write_path.core.log[:5])


def test_headers_count_towards_the_bytes_of_a_batch() -> None:
    """A thousand marks or types take space, but are not part of any chunk."""
    write_path = WritePath()
    for append_ in range(8):
        write_path.ask(
            append(
                ("s", events()),
                marks=[Mark(f"{number:0>100}", append_ + 1, 0) for number in range(1000)],
            )
        )
    while write_path.turn():
        pass
    assert write_path.proposed() == [1] * 8


# -- a leadership that ends


def test_after_a_change_of_leadership_each_append_of_an_entry_is_in_doubt() -> None:
    write_path = WritePath()
    contexts = [write_path.ask(append((f"s-{number}", events())))[0] for number in range(3)]
    write_path.turn()
    write_path.depose()
    assert write_path.retried == contexts
    assert all(context.in_doubt for context in contexts)
    assert write_path.batcher.in_flight() == 0


def test_only_the_unanswered_appends_of_a_partly_answered_entry_are_lost() -> None:
    soon = list[Any]()
    write_path = WritePath(TimeSlices(soon.append, lambda: 0, 0))
    asked = [
        write_path.ask(append((f"s-{number}", events())))[1] for number in range(ANSWERED_AT_ONCE + 10)
    ]
    write_path.turn()
    write_path.commit(1)
    callbacks, soon[:] = soon[:], []
    for callback in callbacks:
        callback()
    assert sum(map(len, asked)) == ANSWERED_AT_ONCE
    write_path.truncate(1)  # committed entries are never truncated; done here to force the loss of the rest
    write_path.core.term += 1
    write_path.overwritten("other")
    write_path.batcher.role_changed(RoleChange(P, write_path.core.term, Role.FOLLOWER, "n2"))
    assert sum(map(len, asked)) == ANSWERED_AT_ONCE
    assert len(write_path.retried) == 10


def test_an_entry_of_another_term_at_the_same_index_answers_no_append_of_a_batch() -> None:
    write_path = WritePath()
    asked = several(write_path, 3)
    _, again = write_path.ask(asked[1][0])
    write_path.turn()
    write_path.truncate(1)
    write_path.core.term = 2
    write_path.overwritten("other", 3)
    write_path.turn()
    write_path.commit(1)
    assert [answers for _, answers in asked] == [[], [], []]
    assert again == []
    assert len(write_path.retried) == 4
    assert all(context.in_doubt for context in write_path.retried)


# -- an abandoned batch


def test_appends_decided_during_a_handover_are_retried_elsewhere_and_not_in_doubt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write_path = WritePath()
    head = write_path.storage.head

    def damaged(partition: int, stream: str) -> Any:
        if stream == "damaged":
            raise Corrupt("a head that cannot be read")
        return head(partition, stream)

    monkeypatch.setattr(write_path.storage, "head", damaged)
    asked = [write_path.ask(append((name, events()))) for name in ("a", "b", "damaged", "c")]
    write_path.turn()
    assert write_path.core.log == []
    assert sorted(map(id, write_path.retried)) == sorted(id(context) for context, _ in asked)
    assert not any(context.in_doubt or context.is_sent for context, _ in asked)
    assert write_path.batcher.in_flight() == write_path.batcher._responder.pending_count == 0


def test_an_abandoned_batch_leaves_no_state_on_the_leader() -> None:
    """The leadership transfer begins in the middle of a loop iteration, and then fails."""
    write_path = WritePath()
    proposed = write_path.ask(append(("a{t}", events(2)), marks=[Mark("m", 1, 0)]))
    conflict = write_path.ask(
        append(("a{t}", events()), expected=NO_STREAM)
    )  # causes the first to be proposed
    dropped = write_path.ask(append(("a{t}", events(3)), ("b{t}", events()), marks=[Mark("m", 2, 0)]))
    last = write_path.ask(append(("z", events()), expected=7))
    rests = write_path.ask(append(("a{t}", events()), expected=2))  # depends on the unproposable batch
    meets = write_path.ask(append(("a{t}", events()), expected=2))  # correct without the batch

    def moves(*asked: Any) -> None:
        write_path.core.reads.append(asked[1:])
        write_path.core.moving = len(write_path.core.reads) == 2

    write_path.core.read = moves  # type: ignore[method-assign]
    write_path.turn()
    assert write_path.proposed() == [1]
    assert write_path.retried == [dropped[0], rests[0], meets[0]]
    assert not dropped[0].in_doubt
    write_path.core.moving = False
    write_path.retried.clear()
    again = write_path.ask(
        append(
            ("a{t}", events(), 2), ("b{t}", events(), NO_STREAM), expected_tag=2, marks=[Mark("m", 2, 0)]
        )
    )
    write_path.settle()
    assert again[1][0].streams == (("a{t}", 3, 3), ("b{t}", 1, 1))
    assert type(proposed[1][0]) is AppendResult
    assert [type(one[1][0]) for one in (conflict, last)] == [WrongExpectedVersion] * 2


def test_an_append_that_cannot_be_accepted_now_does_not_affect_earlier_ones() -> None:
    write_path = WritePath()
    _, first = write_path.ask(append(("a", events())))
    _, second = write_path.ask(append(("b", events())))
    asked = iter([True, False, False])
    write_path.core.quorum_is_up = lambda partition: next(asked)  # type: ignore[method-assign]
    write_path.turn()
    write_path.commit(1)
    assert type(first[0]) is AppendResult
    assert type(second[0]) is NoMajority


def test_a_batch_that_reaches_the_uncommitted_limit_gets_the_next_rejected() -> None:
    write_path = WritePath()
    propose = write_path.core.propose

    def fills(*asked: Any) -> Any:
        entry = propose(*asked)
        write_path.core.room = False
        return entry

    write_path.core.propose = fills  # type: ignore[method-assign]
    random = Random(1)
    answers = [
        write_path.ask(append((f"s-{n}", [NewEvent("T", random.randbytes(60_000), encoding=1)])))[1]
        for n in range(5)
    ]
    write_path.turn()
    assert write_path.proposed() == [4]
    assert type(answers[4][0]) is Overloaded
    assert write_path.retried == []


# -- tags and marks


def test_tag_numbers_have_no_gap_when_some_appends_are_rejected() -> None:
    write_path = WritePath()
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
    answers = [write_path.ask(request)[1] for request in asked]
    write_path.settle()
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
        event.tag_number
        for entry in write_path.core.log
        for event in entry.events()
        if "{t}" in event.stream
    ]
    assert numbers == list(range(1, 10))
    assert [e.tag_number for entry in write_path.core.log for e in entry.events("c{other}")] == [1]


def test_marks_alone_are_appended_answered_and_fenced() -> None:
    write_path = WritePath()
    request = marks_alone(Mark("m", 5, 1))
    _, first = write_path.ask(request)
    _, behind = write_path.ask(marks_alone(Mark("m", 4, 1)))
    _, older = write_path.ask(marks_alone(Mark("m", 9, 0)))
    _, newer = write_path.ask(marks_alone(Mark("m", 0, 2)))
    write_path.settle()
    assert type(first[0]) is AppendResult
    assert (first[0].streams, first[0].duplicate) == ((), False)
    assert [type(answer) for answer in behind + older] == [MarkRefused, MarkRefused]
    assert type(newer[0]) is AppendResult
    assert write_path.storage.mark(P, "m").position == 0  # type: ignore[union-attr]
    _, again = write_path.ask(request)
    write_path.settle()
    assert type(again[0]) is MarkRefused, "what came later hides that it had happened"
    _, last = write_path.ask(marks_alone(Mark("m", 0, 2)))
    write_path.settle()
    assert last[0].duplicate


def test_system_names_are_rejected() -> None:
    write_path = WritePath()
    _, answers = write_path.ask(append(("$all", events())))
    _, mixed = write_path.ask(append(("{t}", events()), ("$x{t}", events())))
    write_path.settle()
    assert [type(answer) for answer in answers + mixed] == [InvalidRequest, InvalidRequest]
    assert write_path.core.log == []


# -- batching does not change results


@pytest.mark.parametrize("seed", range(8))
def test_batched_appends_have_the_same_results_as_sequential_ones(seed: int) -> None:
    random, write_path, log = Random(seed), WritePath(), PureLog(P)
    asked: list[tuple[Any, Answers]] = []
    sent: list[AppendRequest] = []
    for _ in range(400):
        request = random.choice(sent[-20:]) if sent and random.random() < 0.2 else drawn(random)
        sent.append(request)
        try:
            wanted: Any = log.append(request, write_path.limits)
        except AllsourceError as error:
            wanted = error
        asked.append((wanted, write_path.ask(request)[1]))
        if random.random() < 0.1:
            write_path.turn()
        if random.random() < 0.05:
            write_path.settle()
    write_path.settle()
    for wanted, (answer,) in asked:
        if isinstance(wanted, AllsourceError):
            assert (type(answer), answer.details) == (type(wanted), wanted.details)
        else:
            assert answer._replace(index=0) == wanted._replace(index=0)
    assert len(write_path.core.log) < len(log.entries)
    assert [event for entry in write_path.core.log for event in entry.events()] == [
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
