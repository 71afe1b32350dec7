"""An append that changes many timers is decided over several turns, on a log that has not changed."""

from datetime import timedelta
from itertools import count
from unittest import mock

import pytest

from allsource.cluster.protocol.requests import AppendRequest
from allsource.node.requests.write.run_clock import RUN_US
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.errors import (
    ConditionFailed,
    Corrupt,
    TooLarge,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.labels import Condition, Match
from allsource.storage.model.log import PartitionWrite
from allsource.storage.model.queries import append_request
from allsource.storage.model.timer_state import timer_scan
from allsource.storage.model.timers import TIMERS_MAX
from allsource.storage.model.times import as_datetime
from allsource.storage.reading.timers import timers_at
from tests.node.requests.write_path import P, WritePath
from tests.storage.timer_contract import event, timer

STREAMS = [f"{{a}}-{number:03}" for number in range(200)]
PER_TURN = 20
"""The streams that fit into a time slice."""
DELAY_US = 5_000_000


def request(streams=STREAMS, events=0, **options) -> AppendRequest:
    parts = [StreamAppend(stream, [event() for _ in range(events)], **options) for stream in streams]
    return append_request("appends", parts, compress=False)


def setting(streams=STREAMS, events=0, name="t", **options) -> AppendRequest:
    return request(streams, events, timers=[timer(name, timedelta(microseconds=DELAY_US))], **options)


FIRST = setting(["first"])


def slow_path() -> WritePath:
    """A write path in which time passes whenever the batcher reads its clock. Its first entry has a timer,
    because a store that never had one looks up no records."""
    path, ticks = WritePath(), count(0, RUN_US // PER_TURN)
    path.clock.now_us = lambda: next(ticks)
    store(path, FIRST)
    return path


def ask(path: WritePath, asked: AppendRequest) -> list:
    return path.ask(asked, within_us=1 << 40)[1]


def store(path: WritePath, asked: AppendRequest):
    answers = ask(path, asked)
    while not answers:
        path.settle()
    return answers[0]


def pending(path: WritePath, stream: str) -> list[str]:
    return [each.name for each in timers_at(path.storage, P, stream)[0].pending]


def pause_midway(path: WritePath, asked: AppendRequest) -> list:
    """Submit an append, and stop after its first stream was decided."""
    answers, last = ask(path, asked), len(path.core.log)
    with mock.patch.object(path.storage, "mark", wraps=path.storage.mark) as lookups:
        while not lookups.called:
            assert path.turn()
    assert (answers, len(path.core.log)) == ([], last)
    return answers


@pytest.mark.parametrize("events", [0, 1])
def test_each_turn_reads_the_timers_of_few_streams(events):
    path, first = slow_path(), setting(events=events)
    for asked, left in (
        (first, ["t"]),
        (first, ["t"]),
        (request(STREAMS, events, cancel_timers=["t"]), []),
    ):
        answers = ask(path, asked)
        for _ in range(1000):
            with mock.patch.object(path.storage, "mark", wraps=path.storage.mark) as lookups:
                has_more = path.turn()
            assert lookups.call_count <= 3 * PER_TURN
            if not has_more:
                break
        path.settle()
        assert answers[0].partition == P
        assert all(pending(path, stream) == left for stream in STREAMS)
    assert path.proposed() == [1, 1, 1]


def test_an_append_to_many_streams_is_decided_before_the_turn_that_writes_it():
    path = slow_path()
    answers, last = ask(path, request([f"{{a}}-{n}" for n in range(1000)], events=1)), len(path.core.log)
    with mock.patch.object(path.storage, "head", wraps=path.storage.head) as lookups:
        while not lookups.called:
            path.turn()
    assert len(path.core.log) == last
    path.settle()
    assert len(answers[0].streams) == 1000


def test_a_condition_sees_an_append_with_more_labels_than_the_cache_holds():
    path = WritePath()

    def conditional(label: str) -> AppendRequest:
        return request(["{a}"], events=1)._replace(condition=Condition((Match([label]),)))

    assert store(path, conditional("last")).streams  # the cache now says that the label is unused
    ask(path, request(events=1, labels=list(map(str, range(32)))))
    ask(path, request(["{a}-last"], events=1, labels=["last"]))
    unwritten, unrelated = ask(path, conditional("last")), ask(path, conditional("other"))
    path.settle()
    assert path.proposed()[1] == 2
    assert unrelated[0].streams
    assert type(unwritten[0]) is type(store(path, conditional("last"))) is ConditionFailed


def test_the_entry_does_not_depend_on_when_the_work_began():
    before = request(STREAMS[:50], timers=[timer("at a time", as_datetime(3 * DELAY_US))])
    delayed, past = timer("t", timedelta(microseconds=DELAY_US)), timer("past", as_datetime(5))
    asked = request(events=1, timers=[delayed, past])
    stepped, direct = slow_path(), slow_path()
    store(stepped, before)
    answers = pause_midway(stepped, asked)
    stepped.wall_us = 2 * DELAY_US + 7  # the delay now ends after the fixed time
    stepped.settle()
    store(direct, before)
    direct.wall_us = stepped.wall_us
    assert store(direct, asked) == answers[0]
    assert stepped.core.log[-1].record == direct.core.log[-1].record
    timers = timers_at(stepped.storage, P, STREAMS[0])[0]
    assert [each.name for each in timers.pending] == ["past", "at a time", "t"]
    assert timers.pending[-1].due_us == answers[0].timestamp_us + DELAY_US
    assert timers_at(stepped.storage, P, STREAMS[-1])[0].queued_us == answers[0].timestamp_us


def test_appends_keep_their_order():
    path = slow_path()
    ask(path, setting(STREAMS[-1:], name="earlier"))
    answers = ask(path, setting())
    for _ in range(3):
        path.turn()
    ask(path, request(STREAMS[:1], cancel_timers=["t"]))
    path.settle()
    assert len(answers) == 1
    assert (pending(path, STREAMS[0]), pending(path, STREAMS[-1])) == ([], ["earlier", "t"])


@pytest.mark.parametrize("is_done", [False, True], ids=["midway", "before the last turn"])
@pytest.mark.parametrize("replaces", [False, True], ids=["a longer log", "a log of the same length"])
def test_the_work_is_discarded_if_another_leader_has_changed_the_log(is_done, replaces):
    path, other = slow_path(), slow_path()
    other.core.term = 2
    store(other, setting(STREAMS[:1], name="other"))
    if replaces:
        ask(path, setting(STREAMS[:1], name="lost"))
        path.turn()
    pause_midway(path, setting())
    while is_done and not path.batcher._large._preparation.is_done:
        path.turn()
    path.depose()
    if replaces:
        path.truncate(2)
    path.core.log += other.core.log[1:]
    path.storage.write([PartitionWrite(P, entries=other.core.log[1:])])
    path.lead_again()
    path.settle()
    assert (pending(path, STREAMS[0]), pending(path, STREAMS[-1])) == (["other", "t"], ["t"])


def test_a_deposed_leader_routes_the_append_again():
    path = slow_path()
    answers = pause_midway(path, setting())
    path.depose()
    path.settle()
    assert (answers, len(path.retried), path.proposed()) == ([], 1, [1])


def test_the_work_of_an_expired_append_is_not_used_for_the_next():
    path = slow_path()
    pause_midway(path, setting(name="expired"))
    path.batcher._queue.peek().reply = None
    store(path, setting())
    assert pending(path, STREAMS[0]) == ["t"]


def test_a_rejection_changes_no_stream():
    path = slow_path()
    store(path, request(STREAMS[-1:], timers=[timer(f"t{n}") for n in range(TIMERS_MAX)]))
    assert isinstance(store(path, setting()), TooLarge)
    assert isinstance(store(path, setting(events=1, expected_version=3)), WrongExpectedVersion)
    assert path.proposed() == [1, 1]


def test_a_failed_lookup_is_handled_as_in_one_step():
    path = slow_path()
    answers = pause_midway(path, setting())
    with mock.patch.object(path.storage, "mark", side_effect=Unavailable("no database")):
        path.settle()
    assert isinstance(answers[0], Unavailable)
    pause_midway(path, setting())
    with mock.patch.object(path.storage, "mark", side_effect=Corrupt("a bad record")):
        path.settle()
    assert (len(path.core.quarantined), len(path.retried), path.proposed()) == (1, 1, [1])


def test_a_scan_of_many_records_lets_later_appends_pass_and_sees_their_changes(monkeypatch):
    path = slow_path()
    store(path, setting())
    monkeypatch.setattr(timer_scan, "STEP_BYTES", 2000)
    answers = ask(path, request(cancel_timers=["late"]))
    store(path, setting(STREAMS[1:2], name="late"))
    assert (answers, pending(path, STREAMS[1])) == ([], ["t", "late"])
    while not answers:
        path.settle()
    assert pending(path, STREAMS[1]) == ["t"]
