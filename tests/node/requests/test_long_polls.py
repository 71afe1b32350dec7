"""Long polls: which events wake which reads, and when a waiting read is rejected."""

from typing import Any

import pytest

from allsource.cluster.protocol.requests import (
    PartitionPage,
    ReadPartition,
    ReadStream,
    ReadTag,
    read_from,
)
from allsource.node.requests.context import ReadContext
from allsource.node.requests.read import long_polls as module
from allsource.storage.model.errors import Corrupt, Overloaded, Unavailable
from tests.node.requests.read_path import Log

SECOND = 1_000_000
WAIT_US = 30 * SECOND
ANSWERED_AT = WAIT_US - SECOND


class Caller:
    """A connection that counts its waiting long polls."""

    def __init__(self) -> None:
        self.closing = False
        self.resting = 0
        self.takes_answers = True

    def accepts_responses(self) -> bool:
        return self.takes_answers

    def release_slots(self, more: int) -> None:
        self.resting += more


def stream(name: str = "a", first: int = 1) -> ReadStream:
    return ReadStream(name, first, local=True, waits=True)


def tag(name: str, first: int = 1) -> ReadTag:
    return ReadTag(name, first, local=True, waits=True)


def partition(first: int = 1) -> ReadPartition:
    return ReadPartition(0, first, local=True, waits=True)


def ask(log: Log, request: Any, source: Caller | None = None, user: str = "") -> list[Any]:
    """Submit a read, and return the list that receives its response."""
    answers: list[Any] = []
    now = log.core.now
    log.reads.local(
        ReadContext(request, 0, now, now + WAIT_US, False, answers.append, 0, source, user=user)
    )
    return answers


def commit(log: Log, index: int | None = None) -> None:
    log.core.commit = log.index if index is None else index
    log.reads.committed(0, log.core.commit)


def numbers(answers: list[Any]) -> list[int]:
    """The positions of the events in a read's only response."""
    (page,) = answers
    return [event.position for event in page.events()]


@pytest.fixture
def log() -> Log:
    """Positions 1 and 2: stream a; 3: {t}b."""
    log = Log()
    log.append(("a", 2))
    log.append(("{t}b", 1))
    commit(log)
    return log


def test_existing_events_are_returned_at_once(log: Log) -> None:
    assert numbers(ask(log, stream())) == [1, 2]
    assert numbers(ask(log, tag("t"))) == [3]
    assert numbers(ask(log, partition(2))) == [2, 3]
    assert log.reads.long_polls.count == 0


def test_each_read_is_woken_only_by_what_it_waits_for(log: Log) -> None:
    of_a, of_new, of_t, of_u = (
        ask(log, stream("a", 3)),
        ask(log, stream("new")),
        ask(log, tag("t", 2)),
        ask(log, tag("u")),
    )
    everything = ask(log, partition(4))
    log.append(("other", 1))
    commit(log)
    assert (of_a, of_new, of_t, of_u, numbers(everything)) == ([], [], [], [], [4])
    log.append(("a", 1))
    log.append(("{t}c", 1), ("{u}c", 2))
    commit(log)
    assert (numbers(of_a), of_new, numbers(of_t), numbers(of_u)) == ([5], [], [6], [7, 8])
    log.append(("new", 1))
    commit(log)
    assert numbers(of_new) == [9]
    assert log.reads.long_polls.count == 0


def test_filtered_out_events_are_scanned_once(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    """The response covers them: the next page starts after everything that was scanned."""
    begun: list[tuple[int, int]] = []
    monkeypatch.setattr(
        log.storage,
        "entries",
        lambda p, first, last, most, read=log.storage.entries: (
            begun.append((first, last)) or read(p, first, last, most)
        ),
    )
    everywhere = ReadPartition(0, 1, prefix="later", local=True, waits=True)
    of_stream = ReadStream("a", 1, types=("Rare",), local=True, waits=True)
    of_tag = ReadTag("t", 1, not_types=("T",), local=True, waits=True)
    reads = (everywhere, of_stream, of_tag)
    found = [ask(log, read) for read in reads]
    assert [page.slices for (page,) in found] == [(), (), ()], "who asks hears at once how far nothing goes"
    answers = [ask(log, read_from(read, number)) for read, number in zip(reads, (4, 3, 2), strict=True)]
    begun.clear()
    for _ in range(3):
        log.append(("a", 1), ("{t}b", 1))
        commit(log)
    assert answers == [[], [], []]
    assert begun == [(3, 3), (4, 4), (5, 5)]
    log.append(("later", 1), ("a", 1), ("{t}b", 1), type="Rare")
    commit(log)
    assert [numbers(found) for found in answers] == [[10], [11], [12]]


def test_a_read_that_finds_nothing_is_told_how_far_the_scan_got(log: Log) -> None:
    answers = ask(log, ReadPartition(0, 4, prefix="never", local=True, waits=True))
    for now in (SECOND, SECOND * 3 // 2):
        log.core.now = now
        log.append(("a", 1))
        commit(log)
        log.reads.long_polls.poll()
        assert answers == []
    log.core.now = 2 * SECOND + module.TICK_US
    log.reads.long_polls.poll()
    (page,) = answers
    assert (page.slices, page.next_from) == ((), 6)
    assert log.reads.long_polls.count == 0


def test_what_is_not_committed_wakes_nobody(log: Log) -> None:
    waiting = ask(log, stream("a", 3))
    log.append(("a", 1))
    log.append(("a", 1))
    commit(log, log.index - 1)
    assert numbers(waiting) == [4]


def test_entries_without_events_wake_nobody(log: Log) -> None:
    waiting = ask(log, partition(4))
    log.append()
    commit(log)
    assert waiting == []
    log.append(("a", 1))
    commit(log)
    assert numbers(waiting) == [4]


def test_after_many_entries_every_waiting_read_checks_for_itself(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_ENTRIES_INSPECTED_MAX", 2)
    waiting, other = ask(log, stream("a", 3)), ask(log, stream("new"))
    for _ in range(3):
        log.append(("a", 1))
    commit(log)
    assert numbers(waiting) == [4, 5, 6]
    assert (other, log.reads.long_polls.count) == ([], 1)


def test_a_read_near_its_deadline_returns_what_there_is(log: Log) -> None:
    waiting = [
        ask(log, stream("a", 3)),
        ask(log, stream("new")),
        ask(log, tag("t", 2)),
        ask(log, partition(4)),
    ]
    log.core.now = ANSWERED_AT - SECOND
    log.reads.long_polls.poll()
    assert waiting == [[], [], [], []]
    log.core.now = ANSWERED_AT
    log.reads.long_polls.poll()
    assert [page.slices for (page,) in waiting] == [()] * 4
    assert [waiting[0][0].current_version, waiting[1][0].current_version] == [2, 0]
    assert waiting[3] == [PartitionPage(0, 3, 4, True, ())]


@pytest.mark.parametrize("began", range(0, 250_000, 35_000))
@pytest.mark.parametrize("wait_us", [300_000, 500_000, 2_000_000])
def test_a_short_wait_ends_in_time_too(log: Log, began: int, wait_us: int) -> None:
    """Waiting reads are checked with the deadline sweep, every ten milliseconds."""
    answers: list[Any] = []
    log.core.now = began
    context = ReadContext(partition(4), 0, began, began + wait_us, False, answers.append)
    log.reads.local(context)
    while not answers:
        log.core.now += 10_000
        log.reads.long_polls.poll()
    assert began + wait_us // 2 - module.TICK_US <= log.core.now < context.deadline_us


def test_a_lagging_replica_waits_until_it_has_the_event(log: Log) -> None:
    waiting = ask(log, partition(6))
    log.append(("a", 2))
    commit(log)
    assert waiting == []
    log.append(("a", 2))
    commit(log)
    assert numbers(waiting) == [6, 7]


def test_a_stalled_replica_rejects_waiting_reads(log: Log) -> None:
    waiting = ask(log, stream("a", 3))
    log.core.told = -1
    for moment in (SECOND // 2, SECOND):
        log.core.now = moment
        log.reads.long_polls.poll()
        assert waiting == []
    log.core.now = SECOND + 1 + module.TICK_US
    log.reads.long_polls.poll()
    (error,) = waiting
    assert isinstance(error, Unavailable)
    assert "not receiving updates" in error.message


def test_a_replica_that_progresses_but_keeps_lagging_rejects_waiting_reads(log: Log) -> None:
    """The reads wait on a quiet stream, whose new events other replicas may have had for a long time."""
    waiting = ask(log, stream("a", 3))
    for poll in range(1, 7):
        assert waiting == []
        log.append(("other", 1))
        commit(log)
        log.core.told = log.index + 100 * poll
        log.core.now += module.TICK_US
        log.reads.long_polls.poll()
    assert [type(answer) for answer in waiting] == [Unavailable]


def test_a_replica_that_lags_briefly_at_each_check_keeps_waiting_reads(log: Log) -> None:
    waiting = ask(log, stream("a", 3))
    for _ in range(12):
        log.append(("other", 1))
        commit(log)
        log.core.told = log.index + 1
        log.core.now += module.TICK_US
        log.reads.long_polls.poll()
    assert waiting == []


def test_a_stalled_replica_accepts_no_long_polls_until_it_has_caught_up(log: Log) -> None:
    ask(log, stream("a", 3))
    log.core.told = log.index + 1
    for _ in range(7):
        log.core.now += module.TICK_US
        log.reads.long_polls.poll()
    assert [type(answer) for answer in ask(log, stream("a", 3))] == [Unavailable]
    log.append(("other", 1))
    commit(log)
    log.core.told = log.index
    assert ask(log, stream("a", 3)) == []


def test_a_replica_that_knows_of_newer_commits_leaves_its_events_to_other_replicas(log: Log) -> None:
    """Those commits may have erased the events. A forwarded poll would stall if the node were cut off."""
    woken = ask(log, stream("a", 3))
    log.append(("a", 1))
    log.core.told = log.index + 1
    commit(log)
    refusals = woken + ask(log, stream("a", 2))
    assert [error.details["reason"] for error in refusals] == [module.STALE_REPLICA] * 2
    assert log.retried == []
    assert numbers(ask(log, stream("a", 3)._replace(waits=False))) == [4]  # a local read may be stale
    for told in (log.index, -1):  # it has caught up, or hears no leader
        log.core.told = told
        assert numbers(ask(log, stream("a", 3))) == [4]


def test_without_a_leader_each_long_poll_waits_the_full_time(log: Log) -> None:
    """There may be no leader, and thousands of immediate retries would not help the election."""
    log.core.told = -1
    for _ in range(2):
        waiting = ask(log, stream("a", 3))
        began = log.core.now
        while not waiting:
            log.core.now += module.TICK_US
            log.reads.long_polls.poll()
        assert log.core.now - began > module.CUT_OFF_US


def test_a_corrupt_partition_rejects_waiting_reads(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    waiting = ask(log, stream("a", 3))
    log.reads.damaged(0)
    assert [type(answer) for answer in waiting] == [Unavailable]

    def spoilt(*arguments: Any) -> Any:
        raise Corrupt("spoilt")

    ask(log, stream("a", 3))
    monkeypatch.setattr(log.pages, "committed", spoilt)
    log.append(("a", 1))
    commit(log)
    assert log.core.quarantined == [0]


def test_closing_a_connection_removes_its_waiting_reads(log: Log) -> None:
    caller, other = Caller(), Caller()
    gone, stays = ask(log, stream("a", 3), caller), ask(log, stream("a", 3), other)
    ask(log, partition(4), caller)
    assert (caller.resting, other.resting) == (2, 1)
    caller.closing = True
    log.reads.on_drain(caller)
    assert (caller.resting, other.resting, log.reads.long_polls.count) == (0, 1, 1)
    log.append(("a", 1))
    commit(log)
    assert numbers(stays) == [4]
    assert isinstance(gone[0], Unavailable)
    assert other.resting == 0


def test_the_number_of_waiting_reads_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WATCHERS_MAX", 2)
    log = Log()
    waiting = [ask(log, stream("a", 3)) for _ in range(3)]
    assert waiting[:2] == [[], []]
    assert isinstance(waiting[2][0], Overloaded)


def test_the_caller_with_the_most_waiting_reads_is_evicted_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WATCHERS_MAX", 4)
    log = Log()
    greedy = [ask(log, stream(str(n)), user="greedy") for n in range(9)]
    modest = [ask(log, stream("a"), user="modest") for _ in range(9)]
    assert [len(answers) for answers in greedy[:5]] == [1, 1, 0, 0, 1], "the oldest went first"
    assert [len(answers) for answers in modest[:3]] == [0, 0, 1], "and they share the room evenly"
    assert all(isinstance(answers[0], Overloaded) for answers in greedy + modest if answers)
    assert log.reads.long_polls.count == 4
    log.append(("a", 1), ("3", 1))
    commit(log)
    assert numbers(modest[0]) == [1]
    assert numbers(greedy[3]) == [2]
    assert log.reads.long_polls.count == 1


def test_a_read_that_was_evicted_meanwhile_is_not_woken(monkeypatch: pytest.MonkeyPatch) -> None:
    """A response admits the caller's next request, which may evict the read that is to be woken next. That
    must not crash the node.
    """
    monkeypatch.setattr(module, "WATCHERS_MAX", 4)
    log, caller = Log(), Caller()
    first = ask(log, stream("a"), caller, user="greedy")
    second, *_ = [ask(log, stream(name), user="greedy") for name in "bcd"]
    caller.takes_answers = False
    modest = [ask(log, stream(name), caller, user="modest") for name in "ef"]
    caller.takes_answers = True
    log.append(("a", 1), ("b", 1))
    commit(log)
    assert numbers(first) == [1]
    assert [type(answer) for answer in second] == [Overloaded]
    assert (modest, log.reads.long_polls.count) == ([[], []], 4)


def test_large_requests_that_wait_leave_room_for_others() -> None:
    log = Log()
    log.reads.long_polls = module.LongPolls(
        log.core, log.pages, ready=log.reads._ready, now_us=lambda: log.core.now, bytes_max=100_000
    )
    types = tuple(f"type {n}" for n in range(256))
    large = [ask(log, stream()._replace(types=types), user="greedy") for _ in range(9)]
    assert any(large), "not all of them may wait"
    assert not ask(log, stream(), user="modest")
    too_large = stream()._replace(types=tuple("t" * 200 + str(n) for n in range(500)))
    assert isinstance(ask(log, too_large, user="modest")[0], Overloaded)
    assert not all(large), "for what cannot be kept nobody else gives way"


def test_events_committed_while_the_read_was_queued_are_seen(log: Log) -> None:
    """The read first uses the commit index from when it arrived, and finds nothing."""
    answers: list[Any] = []
    log.append(("a", 1))
    context = ReadContext(stream("a", 3), 0, 0, WAIT_US, False, answers.append)
    log.core.commit = log.index
    log.reads.serve(context, log.index - 1)
    assert numbers(answers) == [4]
