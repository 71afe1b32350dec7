"""The write path over a fake consensus core: when each append is answered, and never too early."""

from __future__ import annotations

from typing import Any

import pytest

from allsource.cluster.budgets.time_slices import Scheduler, TimeSlices
from allsource.cluster.consensus.messages import Role, RoleChange
from allsource.cluster.protocol.requests import AppendPart, AppendRequest, AppendResult
from allsource.node.observe import metrics as names
from allsource.node.requests.context import RequestContext
from allsource.node.requests.write import batcher as batcher_module
from allsource.node.requests.write import pending as lanes_module
from allsource.node.requests.write.batcher import (
    CHECKED_APART_BYTES,
    DRAIN_AT_ONCE,
    PUMP_US,
    SHARED_PUMP_US,
)
from allsource.node.requests.write.responder import ANSWERED_AT_ONCE
from allsource.storage.model.chunks import Chunk, pack_events
from allsource.storage.model.errors import (
    Corrupt,
    InvalidRequest,
    NoMajority,
    OutcomeUnknown,
    Overloaded,
    QueueFull,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.expected import ANY, NO_STREAM
from tests.node.appends import append, events
from tests.node.requests.desk import Desk, P


@pytest.fixture
def one_each(monkeypatch: pytest.MonkeyPatch) -> None:
    """Put each append in its own entry."""
    monkeypatch.setattr(lanes_module, "GROUP_APPENDS_MAX", 1)


def test_nothing_is_answered_before_it_is_committed() -> None:
    desk = Desk()
    _, first = desk.ask(append(("a", events())))
    desk.turn()
    _, second = desk.ask(append(("a", events(2))))
    desk.turn()
    assert (first, second) == ([], [])
    assert desk.batcher.in_flight() == 2
    desk.commit(1)
    assert isinstance(first[0], AppendResult)
    assert second == []
    desk.commit(2)
    assert second[0].streams == (("a", 2, 3),)


def test_a_committed_entry_is_cached_for_readers() -> None:
    desk = Desk()
    desk.entries.at(P, [])  # the partition is being read
    desk.ask(append(("a", events())))
    desk.turn()
    assert desk.entries.get(P, 1) is None
    desk.commit(1)
    assert desk.entries.get(P, 1) is desk.core.log[0]


def test_a_retry_in_the_same_iteration_waits_for_the_first_attempt() -> None:
    desk = Desk()
    request = append(("a", events()), expected=NO_STREAM)
    _, first = desk.ask(request)
    _, second = desk.ask(request)
    desk.turn()
    assert len(desk.core.log) == 1
    assert (first, second) == ([], [])
    desk.commit(1)
    assert (first[0].duplicate, second[0].duplicate) == (False, True)


def test_a_retry_of_an_earlier_leaders_entry_waits_for_its_commit() -> None:
    desk = Desk()
    request = append(("a", events()))
    desk.ask(request)
    desk.turn()
    desk.depose()
    desk.lead_again()
    _, again = desk.ask(request)
    desk.turn()
    assert again == []
    assert len(desk.core.log) == 1
    desk.commit(1)
    assert again[0].duplicate


def test_a_lost_leadership_puts_everything_in_doubt() -> None:
    desk = Desk()
    request = append(("a", events()))
    first, first_answers = desk.ask(request)
    second, second_answers = desk.ask(request)
    desk.turn()
    desk.depose()
    assert desk.retried == [first, second]
    assert first.in_doubt
    assert second.in_doubt
    desk.commit(1)  # another leader's entry at the same index
    assert (first_answers, second_answers) == ([], [])


def test_a_new_term_of_the_same_leader_flushes_the_older_ones() -> None:
    desk = Desk()
    first, answers = desk.ask(append(("a", events())))
    desk.turn()
    desk.lead_again()
    assert desk.retried == [first]
    desk.commit(1)
    assert answers == []


def test_an_entry_of_another_term_at_the_same_index_confirms_nothing() -> None:
    """This holds whether or not the loss of leadership was ever reported (RULES.md rule 32)."""
    desk = Desk()
    request = append(("a", events()))
    first, answers = desk.ask(request)
    retry, again = desk.ask(request)
    desk.turn()
    desk.truncate(1)
    desk.core.term = 2
    desk.overwritten("b")
    desk.turn()
    desk.commit(1)
    assert (answers, again) == ([], [])
    assert desk.retried == [first, retry]
    assert first.in_doubt
    assert retry.in_doubt


def test_a_proposal_before_a_new_term_is_reported_does_not_confirm_older_ones() -> None:
    desk = Desk()
    old, old_answers = desk.ask(append(("a", events())))
    desk.turn()
    desk.core.term = 3
    desk.truncate(1)
    new, new_answers = desk.ask(append(("b", events())))
    desk.turn()
    desk.batcher.changed(RoleChange(P, 3, Role.LEADER, "n1"))
    assert desk.retried == [old]
    desk.commit(1)
    assert old_answers == []
    assert len(new_answers) == 1
    assert not new.in_doubt


def test_a_failure_to_respond_to_one_caller_does_not_affect_the_others() -> None:
    desk = Desk()

    def broken_door(_: Any) -> None:
        raise ValueError("no such connection")

    context = RequestContext(append(("a", events())), P, 0, 0, False, broken_door)
    desk.batcher.submit(context)
    _, answers = desk.ask(append(("b", events())))
    desk.turn()
    desk.commit(1)
    assert len(answers) == 1


def test_the_report_of_a_won_election_keeps_the_proposals_of_that_term() -> None:
    """The batcher may propose in the iteration in which the core won, before the change is reported."""
    desk = Desk()
    _, answers = desk.ask(append(("a", events())))
    desk.turn()
    desk.batcher.changed(RoleChange(P, 1, Role.LEADER, "n1"))
    desk.commit(1)
    assert len(answers) == 1


def test_heads_are_read_again_after_a_truncation() -> None:
    desk = Desk()
    desk.ask(append(("a", events(5))))
    desk.turn()
    desk.depose()
    desk.truncate(1)
    desk.lead_again()
    _, answers = desk.ask(append(("a", events()), expected=NO_STREAM))
    desk.turn()
    desk.commit(1)
    assert answers[0].streams == (("a", 1, 1),)


def test_a_conflict_is_reported_only_after_a_read_barrier() -> None:
    desk = Desk()
    desk.ask(append(("a", events())))
    _, answers = desk.ask(append(("a", events()), expected=NO_STREAM))
    desk.turn()
    ((barrier, min_index),) = desk.core.reads
    assert min_index == 1, "the version that it fails on is not committed yet"
    assert answers == []
    barrier.confirmed(1, ok=True)
    assert isinstance(answers[0], WrongExpectedVersion)


def test_a_deposed_leader_reports_no_conflict() -> None:
    desk = Desk()
    context, answers = desk.ask(append(("a", events()), expected=7))
    desk.turn()
    desk.core.reads[0][0].confirmed(0, ok=False)
    assert answers == []
    assert desk.retried == [context]
    assert not context.in_doubt


def test_an_append_that_cannot_be_accepted_now_is_told_why() -> None:
    desk = Desk()
    desk.core.quorum = False
    _, answers = desk.ask(append(("a", events())))
    desk.turn()
    assert type(answers[0]) is NoMajority
    desk.core.quorum, desk.core.room = True, False
    _, answers = desk.ask(append(("a", events())))
    desk.turn()
    assert type(answers[0]) is Overloaded
    desk.core.moving = True
    context, answers = desk.ask(append(("a", events())))
    desk.turn()
    assert answers == []
    assert desk.retried == [context]
    assert desk.core.log == []


def test_a_retry_is_answered_even_while_new_appends_are_rejected() -> None:
    desk = Desk()
    request = append(("a", events()))
    desk.ask(request)
    desk.turn()
    desk.commit(1)
    desk.core.quorum = False
    _, answers = desk.ask(request)
    desk.turn()
    assert answers[0].duplicate


def test_a_rejection_with_an_unknown_outcome_is_counted_as_unknown() -> None:
    """It must not be counted among the rejections, which are known to have had no effect."""
    desk = Desk()
    context, answers = desk.ask(append(("a", events())))
    desk.turn()
    desk.depose()
    desk.truncate(1)
    desk.lead_again()
    desk.core.quorum = False
    desk.batcher.submit(context)
    desk.turn()
    assert [type(answer) for answer in answers] == [OutcomeUnknown]
    assert desk.counted(names.UNKNOWN_OUTCOMES) == 1
    assert desk.metrics.counter(names.REJECTIONS, "no_majority") == 0


def test_an_expired_append_is_not_proposed() -> None:
    desk = Desk()
    context, answers = desk.ask(append(("a", events())))
    context.expire()
    desk.turn()
    assert desk.core.log == []
    assert answers[0].definite


def test_a_fast_burst_is_handled_in_one_iteration() -> None:
    desk = Desk()
    for _ in range(10 * DRAIN_AT_ONCE):
        desk.ask(append(("a", events())))
    assert not desk.turn()
    assert desk.proposed() == [10 * DRAIN_AT_ONCE]


def test_a_slow_burst_yields_to_the_loop() -> None:
    desk = Desk()
    for _ in range(3 * DRAIN_AT_ONCE):
        desk.ask(append(("a", events())))
    clock = iter(range(0, 100 * PUMP_US, PUMP_US))
    desk.batcher._now_us = lambda: next(clock)
    assert desk.turn()
    assert desk.turn()
    assert not desk.turn()
    assert desk.proposed() == 3 * [DRAIN_AT_ONCE]


def shared_desk() -> Desk:
    """A `Desk` that several users send requests to."""
    turns = Scheduler()
    turns.are_shared = lambda: True
    return Desk(turns)


def test_with_several_users_large_appends_get_separate_iterations() -> None:
    """Three appends of 500 events in one iteration took 1.5 ms, and delayed the reads of every user."""
    desk = shared_desk()
    for _ in range(3):
        desk.ask(append(("a", events())))
    clock = iter(range(0, 100 * SHARED_PUMP_US, SHARED_PUMP_US))
    desk.batcher._now_us = lambda: next(clock)
    assert [desk.turn() for _ in range(3)] == [True, True, False]
    assert desk.proposed() == [1, 1, 1]


def test_with_several_users_a_large_append_is_validated_over_several_iterations() -> None:
    desk = shared_desk()
    ticks = iter(range(0, 100 * SHARED_PUMP_US, SHARED_PUMP_US // 2 + 1))
    desk.batcher._now_us = lambda: next(ticks)
    two = pack_events([NewEvent("T", b"1" * 60) for _ in range(500)], compress=False)
    assert len(two) == 2
    _, answers = desk.ask(AppendRequest((AppendPart("a", ANY, two),)))
    assert [desk.turn() for _ in range(3)] == [True, True, True]
    assert desk.proposed() == []
    assert not desk.turn()
    assert desk.proposed() == [1]
    desk.commit(1)
    assert answers[0].streams == (("a", 1, 500),)


def test_a_small_append_does_not_wait_for_the_validation_of_a_later_large_one() -> None:
    desk = shared_desk()
    desk.ask(append(("a", events())))
    desk.ask(append(("b", [NewEvent("T", b"1" * 60) for _ in range(500)])))
    assert desk.turn()
    assert desk.proposed() == [1]
    desk.core.leads = False  # a node that does not lead validates nothing either
    desk.turn()
    assert len(desk.retried) == 1


def test_an_invalid_large_append_is_rejected_and_delays_no_other() -> None:
    desk = shared_desk()
    junk = Chunk(2, CHECKED_APART_BYTES, 0, bytes(CHECKED_APART_BYTES))
    _, wrong = desk.ask(AppendRequest((AppendPart("a", ANY, (junk,)),)))
    _, right = desk.ask(append(("a", events())))
    while desk.turn():
        pass
    desk.commit(1)
    assert type(wrong[0]) is InvalidRequest
    assert right[0].streams == (("a", 1, 1),)


# -- load shedding


def busy(desk: Desk, *, waiting: int, a_second: int) -> None:
    """Queue the given number of appends on a saturated node that commits at the given rate."""
    for _ in range(waiting):
        desk.ask(append(("a", events())))
    while desk.turn():
        pass
    for _ in range(10):  # half a second
        desk.now += 50_000
        desk.commit(min(desk.core.commit + a_second // 20, len(desk.core.log)))


@pytest.mark.usefixtures("one_each")
def test_an_append_that_would_time_out_in_the_queue_is_rejected_at_once_and_definitely() -> None:
    desk = Desk()
    busy(desk, waiting=900, a_second=200)  # 800 are left: four seconds
    _, patient = desk.ask(append(("a", events())), within_us=60_000_000)
    _, hasty = desk.ask(append(("a", events())), within_us=5_000_000)
    assert patient == []
    (error,) = hasty
    assert type(error) is QueueFull
    assert error.definite
    assert 3_000 < error.details["wait_ms"] < 5_000


@pytest.mark.usefixtures("one_each")
def test_an_append_that_would_end_as_unknown_is_rejected_before_it_is_proposed() -> None:
    desk = Desk()
    _, answers = desk.ask(append(("b", events())), within_us=1_000_000)
    desk.batcher._queue.drain()  # it waits while the others fill the replication pipeline
    busy(desk, waiting=900, a_second=200)
    context = RequestContext(append(("b", events())), P, 0, desk.now + 1_000_000, False, answers.append)
    desk.batcher._queue.try_push(context)
    desk.turn()
    (error,) = answers
    assert type(error) is QueueFull
    assert not context.out


@pytest.mark.usefixtures("one_each")
def test_appends_that_await_a_quorum_are_bounded_and_the_rest_stay_queued(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(batcher_module, "PENDING_MAX", 100)
    desk = Desk()
    answers = [desk.ask(append(("a", events())))[1] for _ in range(250)]
    while desk.turn():
        pass
    assert len(desk.core.log) == 100
    assert not desk.turn(), "a turn is asked for when there is room again, not before"
    asked = desk.core.scheduled
    desk.commit(60)
    assert desk.core.scheduled > asked
    while desk.turn():
        pass
    assert len(desk.core.log) == 160
    desk.depose()
    assert len(desk.retried) == 100
    assert desk.batcher.in_flight() == 90
    assert sum(map(len, answers)) == 60


def test_a_node_that_keeps_up_rejects_nothing() -> None:
    """Slow callers give a low measured rate, but that rate is not the node's capacity."""
    desk = Desk()
    for _ in range(100):
        desk.now += 100_000
        desk.ask(append(("a", events())))
        desk.turn()
        desk.commit(len(desk.core.log))
    burst = [desk.ask(append(("a", events())), within_us=100_000)[1] for _ in range(900)]
    assert not any(burst)


@pytest.mark.parametrize("appends", [1, 100, 1024], ids=["each alone", "in groups", "all together"])
def test_the_responses_of_a_large_commit_are_sent_in_steps(
    appends: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lanes_module, "GROUP_APPENDS_MAX", appends)
    now, soon = [0], list[Any]()
    desk = Desk(TimeSlices(soon.append, lambda: now[0], 100))
    answers = [desk.ask(append(("a", events())))[1] for _ in range(500)]
    while desk.turn():
        pass

    def told(context: RequestContext) -> Any:
        reply = context.reply
        assert reply is not None

        def late(result: Any) -> None:
            now[0] += 2
            reply(result)

        return late

    for proposed in desk.batcher._backlogs[P].pending:
        for context in proposed.unanswered():
            context.reply = told(context)
    desk.commit(len(desk.core.log))
    assert sum(map(len, answers)) == ANSWERED_AT_ONCE
    while soon:
        callbacks, soon[:] = soon[:], []
        before = sum(map(len, answers))
        for callback in callbacks:
            callback()
        assert sum(map(len, answers)) - before <= ANSWERED_AT_ONCE
    assert sum(map(len, answers)) == 500
    versions = [answer[0].streams[0].first_version for answer in answers]
    assert versions == list(range(1, 501))


@pytest.mark.usefixtures("one_each")
def test_a_committed_append_succeeds_even_if_leadership_ends_before_the_response() -> None:
    soon = list[Any]()
    desk = Desk(TimeSlices(soon.append, lambda: 0, 0))
    answers = [desk.ask(append(("a", events())))[1] for _ in range(200)]
    while desk.turn():
        pass
    desk.commit(150)
    desk.depose()
    assert all(isinstance(answer[0], AppendResult) for answer in answers[:150])
    assert len(desk.retried) == 50
    assert desk.batcher.in_flight() == 0


@pytest.mark.parametrize("index", ["head", "mark"])
def test_a_corrupt_record_quarantines_the_partition_and_the_append_is_retried(
    monkeypatch: pytest.MonkeyPatch, index: str
) -> None:
    """The second index is read to count what a user has stored under the tag."""
    desk = Desk(tag_bytes=1 << 20)

    def damaged(*_: object) -> None:
        raise Corrupt("a head that cannot be read")

    monkeypatch.setattr(desk.storage, index, damaged)
    context, answers = desk.ask(append(("{t}s", events())), user="u")
    desk.turn()
    assert [(partition, error.message) for partition, error in desk.core.quarantined] == [
        (P, "a head that cannot be read")
    ]
    assert (desk.retried, answers, desk.core.log) == ([context], [], [])


def test_a_malformed_append_is_rejected_before_anything_is_decided() -> None:
    desk = Desk()
    (event,) = events()
    wrong = AppendRequest((AppendPart("s", NO_STREAM, pack_events([event, event])),))
    _, answers = desk.ask(wrong)
    desk.turn()
    assert [type(answer) for answer in answers] == [InvalidRequest]
    assert desk.core.log == []
