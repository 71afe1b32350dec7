"""The write path over a fake consensus core: when each append is answered, and never too early."""

from typing import Any

import pytest

from allsource.cluster.budgets.time_slices import Scheduler, TimeSlices
from allsource.cluster.consensus.messages import Role, RoleChange
from allsource.cluster.protocol.requests import AppendPart, AppendRequest, AppendResult
from allsource.node.observe import metrics as names
from allsource.node.requests.context import AppendContext
from allsource.node.requests.write import batcher as batcher_module
from allsource.node.requests.write import pending as lanes_module
from allsource.node.requests.write.large_appends import CHECKED_APART_BYTES
from allsource.node.requests.write.pending import ANSWERED_AT_ONCE
from allsource.node.requests.write.run_clock import RUN_US, SHARED_RUN_US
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
from tests.node.requests.write_path import P, WritePath


@pytest.fixture
def one_each(monkeypatch: pytest.MonkeyPatch) -> None:
    """Put each append in its own entry."""
    monkeypatch.setattr(lanes_module, "GROUP_APPENDS_MAX", 1)


def test_nothing_is_answered_before_it_is_committed() -> None:
    write_path = WritePath()
    _, first = write_path.ask(append(("a", events())))
    write_path.turn()
    _, second = write_path.ask(append(("a", events(2))))
    write_path.turn()
    assert (first, second) == ([], [])
    assert write_path.batcher.in_flight() == 2
    write_path.commit(1)
    assert isinstance(first[0], AppendResult)
    assert second == []
    write_path.commit(2)
    assert second[0].streams == (("a", 2, 3),)


def test_a_committed_entry_is_cached_for_readers() -> None:
    write_path = WritePath()
    write_path.entries.at(P, [])  # the partition is being read
    write_path.ask(append(("a", events())))
    write_path.turn()
    assert write_path.entries.get(P, 1) is None
    write_path.commit(1)
    assert write_path.entries.get(P, 1) is write_path.core.log[0]


def test_a_retry_in_the_same_iteration_waits_for_the_first_attempt() -> None:
    write_path = WritePath()
    request = append(("a", events()), expected=NO_STREAM)
    _, first = write_path.ask(request)
    _, second = write_path.ask(request)
    write_path.turn()
    assert len(write_path.core.log) == 1
    assert (first, second) == ([], [])
    write_path.commit(1)
    assert (first[0].duplicate, second[0].duplicate) == (False, True)


def test_a_retry_of_an_earlier_leaders_entry_waits_for_its_commit() -> None:
    write_path = WritePath()
    request = append(("a", events()))
    write_path.ask(request)
    write_path.turn()
    write_path.depose()
    write_path.lead_again()
    _, again = write_path.ask(request)
    write_path.turn()
    assert again == []
    assert len(write_path.core.log) == 1
    write_path.commit(1)
    assert again[0].duplicate


def test_a_lost_leadership_puts_everything_in_doubt() -> None:
    write_path = WritePath()
    request = append(("a", events()))
    first, first_answers = write_path.ask(request)
    second, second_answers = write_path.ask(request)
    write_path.turn()
    write_path.depose()
    assert write_path.retried == [first, second]
    assert first.in_doubt
    assert second.in_doubt
    write_path.commit(1)  # another leader's entry at the same index
    assert (first_answers, second_answers) == ([], [])


def test_a_new_term_of_the_same_leader_flushes_the_older_ones() -> None:
    write_path = WritePath()
    first, answers = write_path.ask(append(("a", events())))
    write_path.turn()
    write_path.lead_again()
    assert write_path.retried == [first]
    write_path.commit(1)
    assert answers == []


def test_an_entry_of_another_term_at_the_same_index_confirms_nothing() -> None:
    """This holds whether or not the loss of leadership was ever reported (RULES.md rule 32)."""
    write_path = WritePath()
    request = append(("a", events()))
    first, answers = write_path.ask(request)
    retry, again = write_path.ask(request)
    write_path.turn()
    write_path.truncate(1)
    write_path.core.term = 2
    write_path.overwritten("b")
    write_path.turn()
    write_path.commit(1)
    assert (answers, again) == ([], [])
    assert write_path.retried == [first, retry]
    assert first.in_doubt
    assert retry.in_doubt


def test_a_proposal_before_a_new_term_is_reported_does_not_confirm_older_ones() -> None:
    write_path = WritePath()
    old, old_answers = write_path.ask(append(("a", events())))
    write_path.turn()
    write_path.core.term = 3
    write_path.truncate(1)
    new, new_answers = write_path.ask(append(("b", events())))
    write_path.turn()
    write_path.batcher.role_changed(RoleChange(P, 3, Role.LEADER, "n1"))
    assert write_path.retried == [old]
    write_path.commit(1)
    assert old_answers == []
    assert len(new_answers) == 1
    assert not new.in_doubt


def test_a_failure_to_respond_to_one_caller_does_not_affect_the_others() -> None:
    write_path = WritePath()

    def broken_reply(_: Any) -> None:
        raise ValueError("no such connection")

    context = AppendContext(append(("a", events())), P, 0, 0, False, broken_reply)
    write_path.batcher.submit(context)
    _, answers = write_path.ask(append(("b", events())))
    write_path.turn()
    write_path.commit(1)
    assert len(answers) == 1


def test_the_report_of_a_won_election_keeps_the_proposals_of_that_term() -> None:
    """The batcher may propose in the iteration in which the core won, before the change is reported."""
    write_path = WritePath()
    _, answers = write_path.ask(append(("a", events())))
    write_path.turn()
    write_path.batcher.role_changed(RoleChange(P, 1, Role.LEADER, "n1"))
    write_path.commit(1)
    assert len(answers) == 1


def test_heads_are_read_again_after_a_truncation() -> None:
    write_path = WritePath()
    write_path.ask(append(("a", events(5))))
    write_path.turn()
    write_path.depose()
    write_path.truncate(1)
    write_path.lead_again()
    _, answers = write_path.ask(append(("a", events()), expected=NO_STREAM))
    write_path.turn()
    write_path.commit(1)
    assert answers[0].streams == (("a", 1, 1),)


def test_a_conflict_is_reported_only_after_a_read_barrier() -> None:
    write_path = WritePath()
    write_path.ask(append(("a", events())))
    _, answers = write_path.ask(append(("a", events()), expected=NO_STREAM))
    write_path.turn()
    ((barrier, min_index),) = write_path.core.reads
    assert min_index == 1, "the version that it fails on is not committed yet"
    assert answers == []
    barrier.confirmed(1, ok=True)
    assert isinstance(answers[0], WrongExpectedVersion)


def test_a_deposed_leader_reports_no_conflict() -> None:
    write_path = WritePath()
    context, answers = write_path.ask(append(("a", events()), expected=7))
    write_path.turn()
    write_path.core.reads[0][0].confirmed(0, ok=False)
    assert answers == []
    assert write_path.retried == [context]
    assert not context.in_doubt


def test_an_append_that_cannot_be_accepted_now_is_told_why() -> None:
    write_path = WritePath()
    write_path.core.quorum = False
    _, answers = write_path.ask(append(("a", events())))
    write_path.turn()
    assert type(answers[0]) is NoMajority
    write_path.core.quorum, write_path.core.room = True, False
    _, answers = write_path.ask(append(("a", events())))
    write_path.turn()
    assert type(answers[0]) is Overloaded
    write_path.core.moving = True
    context, answers = write_path.ask(append(("a", events())))
    write_path.turn()
    assert answers == []
    assert write_path.retried == [context]
    assert write_path.core.log == []


def test_a_retry_is_answered_even_while_new_appends_are_rejected() -> None:
    write_path = WritePath()
    request = append(("a", events()))
    write_path.ask(request)
    write_path.turn()
    write_path.commit(1)
    write_path.core.quorum = False
    _, answers = write_path.ask(request)
    write_path.turn()
    assert answers[0].duplicate


def test_a_rejection_with_an_unknown_outcome_is_counted_as_unknown() -> None:
    """It must not be counted among the rejections, which are known to have had no effect."""
    write_path = WritePath()
    context, answers = write_path.ask(append(("a", events())))
    write_path.turn()
    write_path.depose()
    write_path.truncate(1)
    write_path.lead_again()
    write_path.core.quorum = False
    write_path.batcher.submit(context)
    write_path.turn()
    assert [type(answer) for answer in answers] == [OutcomeUnknown]
    assert write_path.counted(names.UNKNOWN_OUTCOMES) == 1
    assert write_path.metrics.counter(names.REJECTIONS, "no_majority") == 0


def test_an_expired_append_is_not_proposed() -> None:
    write_path = WritePath()
    context, answers = write_path.ask(append(("a", events())))
    context.expire()
    write_path.turn()
    assert write_path.core.log == []
    assert answers[0].definite


def test_a_fast_burst_is_handled_in_one_iteration() -> None:
    write_path = WritePath()
    for _ in range(160):
        write_path.ask(append(("a", events())))
    assert not write_path.turn()
    assert write_path.proposed() == [160]


def test_a_run_ends_after_the_first_append_that_uses_up_its_time() -> None:
    """A small append can be slow, such as a cancellation in a stream with many timers."""
    write_path = WritePath()
    for _ in range(3):
        write_path.ask(append(("a", events())))
    clock = iter(range(0, 100 * RUN_US, RUN_US))
    write_path.clock.now_us = lambda: next(clock)
    assert write_path.turn()
    assert write_path.turn()
    assert not write_path.turn()
    assert write_path.proposed() == [1, 1, 1]


def shared_write_path() -> WritePath:
    """A `WritePath` that several users send requests to."""
    scheduler = Scheduler()
    scheduler.has_many_users = lambda: True
    return WritePath(scheduler)


def test_with_several_users_large_appends_get_separate_iterations() -> None:
    """Three appends of 500 events in one iteration took 1.5 ms, and delayed the reads of every user."""
    write_path = shared_write_path()
    for _ in range(3):
        write_path.ask(append(("a", events())))
    clock = iter(range(0, 100 * SHARED_RUN_US, SHARED_RUN_US))
    write_path.clock.now_us = lambda: next(clock)
    assert [write_path.turn() for _ in range(3)] == [True, True, False]
    assert write_path.proposed() == [1, 1, 1]


def test_with_several_users_a_large_append_is_validated_over_several_iterations() -> None:
    write_path = shared_write_path()
    ticks = iter(range(0, 100 * SHARED_RUN_US, SHARED_RUN_US // 2 + 1))
    write_path.clock.now_us = lambda: next(ticks)
    two = pack_events([NewEvent("T", b"1" * 60) for _ in range(500)], compress=False)
    assert len(two) == 2
    _, answers = write_path.ask(AppendRequest((AppendPart("a", ANY, two),)))
    assert [write_path.turn() for _ in range(3)] == [True, True, True]
    assert write_path.proposed() == []
    assert not write_path.turn()
    assert write_path.proposed() == [1]
    write_path.commit(1)
    assert answers[0].streams == (("a", 1, 500),)


def test_a_small_append_does_not_wait_for_the_validation_of_a_later_large_one() -> None:
    write_path = shared_write_path()
    write_path.ask(append(("a", events())))
    write_path.ask(append(("b", [NewEvent("T", b"1" * 60) for _ in range(500)])))
    assert write_path.turn()
    assert write_path.proposed() == [1]
    write_path.core.leads = False  # a node that does not lead validates nothing either
    write_path.turn()
    assert len(write_path.retried) == 1


def test_an_invalid_large_append_is_rejected_and_delays_no_other() -> None:
    write_path = shared_write_path()
    junk = Chunk(2, CHECKED_APART_BYTES, 0, bytes(CHECKED_APART_BYTES))
    _, wrong = write_path.ask(AppendRequest((AppendPart("a", ANY, (junk,)),)))
    _, right = write_path.ask(append(("a", events())))
    while write_path.turn():
        pass
    write_path.commit(1)
    assert type(wrong[0]) is InvalidRequest
    assert right[0].streams == (("a", 1, 1),)


# -- load shedding


def busy(write_path: WritePath, *, waiting: int, a_second: int) -> None:
    """Queue the given number of appends on a saturated node that commits at the given rate."""
    for _ in range(waiting):
        write_path.ask(append(("a", events())))
    while write_path.turn():
        pass
    for _ in range(10):  # half a second
        write_path.now += 50_000
        write_path.commit(min(write_path.core.commit + a_second // 20, len(write_path.core.log)))


@pytest.mark.usefixtures("one_each")
def test_an_append_that_would_time_out_in_the_queue_is_rejected_at_once_and_definitely() -> None:
    write_path = WritePath()
    busy(write_path, waiting=900, a_second=200)  # 800 are left: four seconds
    _, patient = write_path.ask(append(("a", events())), within_us=60_000_000)
    _, hasty = write_path.ask(append(("a", events())), within_us=5_000_000)
    assert patient == []
    (error,) = hasty
    assert type(error) is QueueFull
    assert error.definite
    assert 3_000 < error.details["wait_ms"] < 5_000


@pytest.mark.usefixtures("one_each")
def test_an_append_that_would_end_as_unknown_is_rejected_before_it_is_proposed() -> None:
    write_path = WritePath()
    _, answers = write_path.ask(append(("b", events())), within_us=1_000_000)
    write_path.batcher._queue.drain()  # it waits while the others fill the replication pipeline
    busy(write_path, waiting=900, a_second=200)
    context = AppendContext(
        append(("b", events())), P, 0, write_path.now + 1_000_000, False, answers.append
    )
    write_path.batcher._queue.try_push(context)
    write_path.turn()
    (error,) = answers
    assert type(error) is QueueFull
    assert not context.is_sent


@pytest.mark.usefixtures("one_each")
def test_appends_that_await_a_quorum_are_bounded_and_the_rest_stay_queued(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(batcher_module, "PENDING_MAX", 100)
    write_path = WritePath()
    answers = [write_path.ask(append(("a", events())))[1] for _ in range(250)]
    while write_path.turn():
        pass
    assert len(write_path.core.log) == 100
    assert not write_path.turn(), "a turn is asked for when there is room again, not before"
    asked = write_path.core.scheduled
    write_path.commit(60)
    assert write_path.core.scheduled > asked
    while write_path.turn():
        pass
    assert len(write_path.core.log) == 160
    write_path.depose()
    assert len(write_path.retried) == 100
    assert write_path.batcher.in_flight() == 90
    assert sum(map(len, answers)) == 60


def test_a_node_that_keeps_up_rejects_nothing() -> None:
    """Slow callers give a low measured rate, but that rate is not the node's capacity."""
    write_path = WritePath()
    for _ in range(100):
        write_path.now += 100_000
        write_path.ask(append(("a", events())))
        write_path.turn()
        write_path.commit(len(write_path.core.log))
    burst = [write_path.ask(append(("a", events())), within_us=100_000)[1] for _ in range(900)]
    assert not any(burst)


@pytest.mark.parametrize("appends", [1, 100, 1024], ids=["each alone", "in groups", "all together"])
def test_the_responses_of_a_large_commit_are_sent_in_steps(
    appends: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lanes_module, "GROUP_APPENDS_MAX", appends)
    now, soon = [0], list[Any]()
    write_path = WritePath(TimeSlices(soon.append, lambda: now[0], 100))
    answers = [write_path.ask(append(("a", events())))[1] for _ in range(500)]
    while write_path.turn():
        pass

    def told(context: AppendContext) -> Any:
        reply = context.reply
        assert reply is not None

        def late(result: Any) -> None:
            now[0] += 2
            reply(result)

        return late

    for proposed in write_path.batcher._pending[P].proposed:
        for context in proposed.unanswered():
            context.reply = told(context)
    write_path.commit(len(write_path.core.log))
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
    write_path = WritePath(TimeSlices(soon.append, lambda: 0, 0))
    answers = [write_path.ask(append(("a", events())))[1] for _ in range(200)]
    while write_path.turn():
        pass
    write_path.commit(150)
    write_path.depose()
    assert all(isinstance(answer[0], AppendResult) for answer in answers[:150])
    assert len(write_path.retried) == 50
    assert write_path.batcher.in_flight() == 0


@pytest.mark.parametrize("index", ["head", "mark"])
def test_a_corrupt_record_quarantines_the_partition_and_the_append_is_retried(
    monkeypatch: pytest.MonkeyPatch, index: str
) -> None:
    """The second index is read to count what a user has stored under the tag."""
    write_path = WritePath(tag_bytes=1 << 20)

    def damaged(*_: object) -> None:
        raise Corrupt("a head that cannot be read")

    monkeypatch.setattr(write_path.storage, index, damaged)
    context, answers = write_path.ask(append(("{t}s", events())), user="u")
    write_path.turn()
    assert [(partition, error.message) for partition, error in write_path.core.quarantined] == [
        (P, "a head that cannot be read")
    ]
    assert (write_path.retried, answers, write_path.core.log) == ([context], [], [])


def test_a_malformed_append_is_rejected_before_anything_is_decided() -> None:
    write_path = WritePath()
    (event,) = events()
    wrong = AppendRequest((AppendPart("s", NO_STREAM, pack_events([event, event])),))
    _, answers = write_path.ask(wrong)
    write_path.turn()
    assert [type(answer) for answer in answers] == [InvalidRequest]
    assert write_path.core.log == []
