"""`RequestContext`: a request has one of exactly three outcomes, and every deadline is enforced."""

from typing import Any

import pytest

from allsource.cluster.protocol.requests import AppendedStream, AppendRequest, AppendResult, ReadStream
from allsource.node.requests.context import (
    REQUEST_OVERHEAD_BYTES,
    AppendContext,
    Deadlines,
    ReadContext,
    RequestContext,
)
from allsource.storage.model.appends.append_fields import ITEM_BYTES
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    AllsourceError,
    EventIdConflict,
    MarkRefused,
    NoMajority,
    NoOwner,
    OutcomeUnknown,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from tests.node.appends import append, events, marks_alone


def context(
    request: AppendRequest | ReadStream | None = None, deadline_us: int = 0
) -> tuple[RequestContext, list[Any]]:
    answers: list[Any] = []
    kind = ReadContext if isinstance(request, ReadStream) else AppendContext
    return kind(request or append(("a", events())), 3, 0, deadline_us, False, answers.append), answers


def test_a_request_is_answered_once() -> None:
    one, answers = context()
    one.finish(NoMajority("first"))
    one.finish(NoMajority("second"))
    one.expire()
    assert [error.message for error in answers] == ["first"]


def test_an_append_in_flight_at_its_deadline_is_unknown() -> None:
    one, answers = context()
    one.is_sent = True
    one.expire()
    assert type(answers[0]) is OutcomeUnknown
    assert not answers[0].definite


def test_an_append_that_was_never_sent_is_definite_at_its_deadline() -> None:
    one, answers = context()
    one.expire()
    assert type(answers[0]) is NoOwner
    assert answers[0].definite


def test_a_lost_attempt_stays_in_doubt() -> None:
    one, answers = context()
    one.is_sent = True
    one.attempt_lost()
    one.expire()
    assert type(answers[0]) is OutcomeUnknown


@pytest.mark.parametrize("sent_twice", [False, True])
def test_an_append_that_finds_its_own_first_attempt_is_not_a_duplicate(sent_twice: bool) -> None:
    one, answers = context()
    one.is_sent = True
    if sent_twice:
        one.attempt_lost()
    one.finish(AppendResult(3, 7, 1, 1, (AppendedStream("a", 1, 1),), True))
    assert answers[0].duplicate is not sent_twice


def test_a_read_is_never_in_doubt() -> None:
    one, answers = context(ReadStream("a"))
    one.is_sent = True
    one.attempt_lost()
    one.is_sent = True
    one.expire()
    assert type(answers[0]) is NoOwner


@pytest.mark.parametrize(
    ("error", "settles"),
    [
        (WrongExpectedVersion("a", 3, 5), True),
        (WrongExpectedVersion("a", "no_stream", 1), True),
        (WrongExpectedVersion("a", 9, 5), False),  # a late duplicate could still find version 9
        (WrongExpectedVersion("a", "exists", 0), False),
        (WrongExpectedTag("t", 3, 5), True),
        (WrongExpectedTag("t", 9, 5), False),
        (MarkRefused("m", 7, 0), True),  # marks only go forward, and its ids were not known
        (EventIdConflict("other content"), True),
        (NoMajority("two of three are down"), False),
    ],
)
def test_which_rejections_settle_an_earlier_attempt(error: AllsourceError, settles: bool) -> None:
    one, answers = context()
    one.is_sent = True
    one.attempt_lost()
    one.refuse(error)
    assert (answers[0] is error) == settles
    assert answers[0].definite == settles


def test_a_rejected_mark_does_not_settle_an_earlier_marks_only_attempt() -> None:
    """The earlier attempt may have succeeded, and a later change may be why the mark is rejected now."""
    one, answers = context(marks_alone(Mark("m", 3, 0)))
    one.is_sent = True
    one.attempt_lost()
    one.refuse(MarkRefused("m", 7, 0))
    assert type(answers[0]) is OutcomeUnknown
    assert not answers[0].definite


def test_the_size_of_a_request_is_the_size_of_its_content() -> None:
    small, _ = context()
    large, _ = context(append(("a", events(size=900))))
    marks, _ = context(marks_alone(*[Mark(f"m{number}", 1, 0) for number in range(10)]))
    assert large.size > small.size + 850
    assert marks.size >= REQUEST_OVERHEAD_BYTES + 10 * ITEM_BYTES


def test_the_event_types_of_a_read_count_too() -> None:
    """Tens of thousands of long polls may be waiting, each with hundreds of types."""
    types = tuple(f"{number:0200}" for number in range(256))
    read, _ = context(request=ReadStream("s", types=types, not_types=types, local=True, waits=True))
    assert read.size > 2 * 256 * 200


def test_without_an_earlier_attempt_a_rejection_is_unchanged() -> None:
    one, answers = context()
    one.is_sent = True
    error = NoMajority("two of three are down")
    one.refuse(error)
    assert answers == [error]


def test_deadlines_expire_on_time_and_only_once() -> None:
    deadlines = Deadlines()
    held = [context(deadline_us=deadline) for deadline in (10_000, 500_000, 10_000_000)]
    for one, _ in held:
        deadlines.add(one)
    assert deadlines.expire(9_000) == []
    assert len(deadlines.expire(40_000)) == 1
    assert len(deadlines.expire(530_000)) == 1
    assert deadlines.expire(531_000) == []
    assert [len(answers) for _, answers in held] == [1, 1, 0]
    assert len(deadlines) == 1


def test_a_finished_request_is_no_longer_watched() -> None:
    deadlines = Deadlines()
    one, answers = context(deadline_us=10_000)
    deadlines.add(one)
    assert deadlines
    one.finish(NoMajority("done"))
    assert not deadlines
    assert deadlines.expire(1_000_000) == []
    assert len(answers) == 1


def test_finished_requests_are_not_retained() -> None:
    deadlines = Deadlines()
    for deadline in range(0, 60_000_000, 10_000):
        deadlines.expire(deadline)
        one, _ = context(deadline_us=deadline + 50_000)
        deadlines.add(one)
        one.finish(NoMajority("done"))
    assert len(deadlines._buckets) < 10
