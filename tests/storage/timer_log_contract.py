"""The contract for timers in a log: the queue, past states and scavenging. A backend subclasses it."""

from random import Random
from unittest import mock

import pytest

from allsource.config.schema import Limits
from allsource.storage.interface import INDEX_MAX
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.appends.append import (
    AppendRequest,
    append_part,
    check_append,
    deletion_request,
)
from allsource.storage.model.appends.conditions import Unfinished
from allsource.storage.model.appends.decision import DuplicateIds, decide
from allsource.storage.model.cleanup.scavenge import Scavenge
from allsource.storage.model.deletion import deletions
from allsource.storage.model.entry import EVENTS, Append, Mark, NewAppend, make_entry
from allsource.storage.model.errors import Overloaded
from allsource.storage.model.events import NewEvent
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.model.partition import TIMER_MARKS, partition_of
from allsource.storage.model.timer_rules.timed_append import with_timers
from allsource.storage.model.timer_state import timer_scan
from allsource.storage.model.timer_state.timer_records import stream_mark, timers_in
from allsource.storage.model.timers import Firing, Timer, cancellations_of, timers_of
from allsource.storage.model.times import as_datetime
from allsource.storage.reading import log_view
from allsource.storage.reading import timers as reading
from allsource.storage.reading.log_view import LogView
from allsource.storage.reading.timers import (
    TimerQueue,
    TimersAsOf,
    as_of_position,
    pending_count,
    timer_page,
)
from tests.storage.contract import PARTITIONS, P

STREAMS = [name for name in [f"s{n}" for n in range(99)] if partition_of(name, PARTITIONS) == P][:6]
LIMITS = Limits()


class TimerWriter:
    """The only writer of partition `P`. Each entry takes a microsecond."""

    def __init__(self, storage, seed=0):
        self.storage, self.random, self.queue = storage, Random(seed), TimerQueue(storage, P)
        self.now_us = 1
        self.pending = {}
        """By stream and name, the due time."""

    @property
    def last(self):
        return self.storage.load(P).last_index

    def write(self, *requests):
        """Decide requests that concern different streams, and store them in one entry."""
        log, end = LogView(self.storage, P, lambda: 0, lambda _: ()), self.storage.load(P)
        decisions = [
            with_timers(request, decide(request, check_append(request, LIMITS), log), log, self.now_us)
            for request in requests
        ]
        if not all(isinstance(decision, NewAppend) for decision in decisions):
            return False
        entry = make_entry(
            partition=P,
            index=end.last_index + 1,
            term=1,
            kind=EVENTS,
            first_position=end.next_position,
            timestamp_us=self.now_us,
            appends=decisions,
        )
        self.storage.write([PartitionWrite(P, HardState(1, "", entry.index), None, [entry])])
        self.now_us += 1
        return True

    def setting(self, stream, name, due_us, events=0):
        self.pending[stream, name] = due_us
        timers = timers_of(stream, [Timer(name, as_datetime(due_us), NewEvent.json("Due", name))])
        parts = (append_part(stream, [NewEvent.json("T") for _ in range(events)], "any"),) if events else ()
        return AppendRequest(parts, timers=tuple(timers))

    def cancel(self, stream, name):
        if self.write(AppendRequest((), cancelled_timers=tuple(cancellations_of(stream, [name])))):
            self.pending.pop((stream, name), None)

    def delete(self, stream):
        self.write(deletion_request(deletions.deletion(stream), self.random.randbytes(16), PARTITIONS))
        self.pending = {key: due_us for key, due_us in self.pending.items() if key[0] != stream}

    def fire(self):
        """Fire through the queue, which must find exactly what is due."""
        now_us, after, fired = self.now_us, None, set()
        while after != "" and self.last:
            due, after, *_ = self.queue.page(self.last, now_us, after or "")
            for stream in due:
                request = stream.firing(now_us, LIMITS)
                assert self.write(request)
                assert not self.write(request)
                fired |= {
                    (stream.timers.stream, each.name)
                    for each in stream.timers.pending[: len(request.parts)]
                }
        assert fired == {key for key, due_us in self.pending.items() if due_us <= now_us}
        self.pending = {key: due_us for key, due_us in self.pending.items() if key not in fired}
        if start_us := self.queue.start_to_store():
            assert self.write(AppendRequest((), partition=P, firing=Firing(start_us)))

    def act(self):
        stream, name, draw = self.random.choice(STREAMS), self.random.choice("abc"), self.random.random()
        if draw < 0.55:
            due_us = max(0, self.now_us + self.random.choice((-50, -1, 0, 3, 9, 40, 10_000)))
            assert self.write(self.setting(stream, name, due_us, self.random.randrange(2)))
        elif draw < 0.7:
            self.cancel(stream, name)
        elif draw < 0.75:
            self.delete(stream)
        elif draw < 0.8:
            self.queue = TimerQueue(self.storage, P)  # as after a failover
        else:
            self.fire()

    def scavenge(self, until_us=INDEX_MAX, storage=None):
        storage = storage or self.storage
        list(Scavenge(storage, P, storage.load(P).last_index, until_us).steps())

    def entries(self, storage=None):
        return (storage or self.storage).entries(P, 1, INDEX_MAX, 1 << 30)


def listed(storage, point, **options):
    found, after = {}, None
    while after != "":
        streams, after = timer_page(storage, P, point, after or "", **options)
        found |= {(each.stream, timer.name): timer.due_us for each, *_ in streams for timer in each.pending}
    return found


def records_in(entries):
    return [record.content for entry in entries for append in entry.appends for record in append.timers]


class TimerLogContract:
    """Needs the fixtures of `StorageContract`."""

    def test_a_page_ends_once_it_has_read_several_large_entries(self, storage, monkeypatch):
        monkeypatch.setattr(reading, "_DECODED_BYTES", 8 << 10)
        writer = TimerWriter(storage)
        for stream in STREAMS:
            part = append_part(stream, [NewEvent.json("T", writer.random.randbytes(50_000).hex())], "any")
            assert writer.write(writer.setting(stream, "t", 0)._replace(parts=(part,)))
        point = TimersAsOf(writer.last)
        assert len(writer.queue.page(writer.last, writer.now_us).due) == 2
        assert len(timer_page(storage, P, point)[0]) == 2
        assert listed(storage, point) == writer.pending
        writer.fire()

    @pytest.mark.parametrize(
        ("due", "later", "size", "pages"),
        [(1, 0, 1, [6]), (130, 0, 1, [2, 2, 2, 0]), (1, 9, 15_000, [2, 2, 2, 0])],
    )
    def test_a_page_of_the_queue_is_bounded_by_its_bytes_and_its_due_timers(
        self, storage, due, later, size, pages
    ):
        writer = TimerWriter(storage)
        for stream in STREAMS:
            times = [as_datetime(0 if n < due else 1 << 50) for n in range(due + later)]
            timers = [Timer(f"t{n}", at, NewEvent.json("Due", "x" * size)) for n, at in enumerate(times)]
            assert writer.write(AppendRequest((), timers=tuple(timers_of(stream, timers))))
        found, after = [], None
        while after != "":
            streams, after, *_ = writer.queue.page(writer.last, writer.now_us, after or "")
            found.append([each.timers.stream for each in streams])
        assert list(map(len, found)) == pages
        assert [stream for page in found for stream in page] == STREAMS

    def test_the_pages_of_the_queue_decode_a_shared_entry_once(self, storage, monkeypatch):
        monkeypatch.setattr(reading, "_PAGE_BYTES", 1)
        writer = TimerWriter(storage)
        assert writer.write(*[writer.setting(stream, "t", 0) for stream in STREAMS])
        page = writer.queue.page(1, writer.now_us)
        with mock.patch.object(type(storage), "entries_at", side_effect=AssertionError):
            for _ in STREAMS:
                assert len(page.due) == 1
                page = writer.queue.page(1, writer.now_us, page.next_after)
        assert page[:2] == ([], "")

    def test_marks_are_listed_by_name(self, storage):
        writer, names = TimerWriter(storage), ["a", "b", "b 1", "b/", "bé", "c"]
        for generation, moved in enumerate((names[::2], names, names[:3], ["b0"])):
            marks = tuple(Mark(name, 0, generation) for name in moved)
            entry = make_entry(
                partition=P,
                index=writer.last + 1,
                term=1,
                kind=EVENTS,
                first_position=1,
                timestamp_us=1,
                appends=[NewAppend(Append((), marks), ())],
            )
            storage.write([PartitionWrite(P, entries=[entry])])
            if generation % 2:
                storage.sync()
        storage.write([PartitionWrite(P, truncate_from=4)])
        assert storage.mark_names(P, "", "", 9) == names
        assert storage.mark_names(P, "b", "", 9) == names[1:5]
        assert storage.mark_names(P, "b", "b", 2) == names[2:4]
        assert storage.mark_names(P, "b", "bé", 9) == storage.mark_names(P + 1, "", "", 9) == []

    @pytest.mark.parametrize("seed", range(2))
    def test_the_queue_finds_what_is_due_whatever_is_scavenged(self, storage, seed, monkeypatch):
        """A follower gets each entry late, and so as the leader has scavenged it."""
        for name in ("STALE_MAX", "MARKS_AT_ONCE", "_PAGE_MARKS"):
            monkeypatch.setattr(reading, name, 3)
        writer, follower = TimerWriter(storage, seed), MemoryStorage(partition_count=PARTITIONS)
        for _ in range(8):
            for _ in range(30):
                writer.act()
            writer.scavenge(writer.random.randrange(2 * writer.now_us))
            storage.sync()
            have = follower.load(P).last_index
            missing = [entry for entry in writer.entries() if entry.index > have]
            if missing[0].first_index == have + 1:
                follower.write([PartitionWrite(P, HardState(1, "", writer.last), None, missing)])
                writer.scavenge(storage=follower)
            for log in (storage, follower):
                if log.load(P).last_index == writer.last:
                    assert listed(log, TimersAsOf(writer.last)) == writer.pending
                    assert listed(log, TimersAsOf(writer.last), by_time=True) == writer.pending
                    assert pending_count(log, P, writer.last) == len(writer.pending)
                assert list(log.verify(P)) == []
        writer.scavenge()
        storage.sync()
        newest = {storage.mark(P, stream_mark(stream)).index for stream in STREAMS}
        newest |= {
            mark.index for stream in STREAMS if (mark := storage.mark(P, deletions.mark_name(stream)))
        }
        assert {entry.index for entry in writer.entries() if records_in([entry])} <= newest, (
            "only the newest record of each stream stays, and that of its newest deletion"
        )
        assert len(storage.mark_names(P, TIMER_MARKS, "", 999)) <= 2 * len(STREAMS) + 2

    def test_a_superseded_record_stays_for_the_window_unless_its_stream_is_deleted(self, storage):
        writer = TimerWriter(storage)
        for stream in STREAMS[:2]:
            writer.write(writer.setting(stream, f"of {stream}", 999, events=1))
            writer.cancel(stream, f"of {stream}")
        writer.delete(STREAMS[0])
        writer.scavenge(0)
        stored = b"".join(records_in(writer.entries()))
        assert [f"of {stream}".encode() in stored for stream in STREAMS[:2]] == [False, True]
        writer.scavenge()
        assert b"of " not in b"".join(records_in(writer.entries()))

    def test_a_truncation_removes_the_copy_of_a_fired_event_within_the_window(self, storage):
        writer, stream = TimerWriter(storage), STREAMS[0]
        writer.write(writer.setting(stream, "fires", 0))
        writer.write(writer.setting(stream, "stays", 999, events=1))
        writer.fire()
        for before, has_copy in ((2, True), (3, False)):
            command = deletions.truncation(stream, before)
            assert writer.write(deletion_request(command, writer.random.randbytes(16), PARTITIONS))
            writer.scavenge(0)
            assert b"".join(records_in(writer.entries())).count(b'"fires"') == 2 * has_copy
        assert listed(storage, TimersAsOf(writer.last)) == writer.pending

    def test_a_backup_that_copies_scavenged_entries_learns_that_a_deletion_cancelled(self, storage):
        """An incremental backup holds the earlier entries as they were."""
        writer, backup = TimerWriter(storage), MemoryStorage(partition_count=PARTITIONS)
        writer.write(writer.setting(STREAMS[0], "erased", 999, events=1))
        backup.write([PartitionWrite(P, entries=writer.entries())])
        writer.delete(STREAMS[0])
        writer.write(writer.setting(STREAMS[0], "later", 999))
        writer.scavenge()
        backup.write([PartitionWrite(P, entries=writer.entries()[1:])])
        assert listed(backup, TimersAsOf(2)) == {}

    def test_the_labels_count_towards_the_size_of_a_firing(self, storage):
        writer, limits = TimerWriter(storage), Limits(append_bytes_max=1024, event_bytes_max=1024)
        timers = [Timer(name, as_datetime(0), NewEvent.json("Due"), [name * 128]) for name in "abcdefgh"]
        writer.write(AppendRequest((), timers=tuple(timers_of(STREAMS[0], timers))))
        (due,) = writer.queue.page(writer.last, writer.now_us).due
        assert 1 < len(check_append(due.firing(writer.now_us, limits), limits)) < 8

    def test_timers_are_read_as_of_a_position(self, storage):
        writer, (a, b, c) = TimerWriter(storage), STREAMS[:3]
        writer.write(writer.setting(a, "t", 901, events=1))
        writer.write(writer.setting(b, "t", 902, events=1), writer.setting(a, "t", 903, events=2))
        writer.write(writer.setting(c, "t", 904))

        def at(position):
            point, reached = as_of_position(storage, P, position, writer.last)
            return reached, sorted(listed(storage, point).values())

        assert [at(position) for position in range(5)] == [
            (0, []),
            (1, [901]),
            (2, [901, 902]),
            (4, [902, 903]),  # inside an append
            (4, [902, 903, 904]),
        ]
        writer.scavenge()
        assert at(4) == (4, [902, 903, 904])
        with pytest.raises(Overloaded):
            at(2)

    def test_an_entry_is_read_once_for_all_its_streams(self, storage):
        writer = TimerWriter(storage)
        for streams in (STREAMS[::2], STREAMS[1::2]):
            writer.write(*[writer.setting(stream, "t", 999) for stream in streams])
        log = mock.Mock(wraps=storage, has_format_4=True)
        view = LogView(log, P, lambda: 0, lambda _: ())
        assert [view.timers(stream)[0].stream for stream in STREAMS] == STREAMS
        assert log.entries_at.call_count == 2
        assert listed(log, TimersAsOf(writer.last)) == writer.pending
        assert log.entries_at.call_count == 4

    def test_a_cancellation_decodes_only_the_records_that_it_changes(self, storage):
        writer = TimerWriter(storage)
        writer.write(*[writer.setting(stream, "t", 999) for stream in STREAMS])
        cancelled = [each for stream in STREAMS for each in cancellations_of(stream, ["absent"])]
        cancelled += cancellations_of(STREAMS[1], ["t"])
        del writer.pending[STREAMS[1], "t"]
        parts = (append_part(STREAMS[0], [NewEvent.json("T")], "any"),)
        request = AppendRequest(parts, cancelled_timers=tuple(cancelled))
        with mock.patch.object(log_view, "timers_in", wraps=timers_in) as decode:
            assert writer.write(request)
        assert decode.call_count == 1
        assert listed(storage, TimersAsOf(writer.last)) == writer.pending

    @pytest.mark.parametrize("kind", ["cancellation", "retry", "retry with events"])
    def test_large_records_are_examined_in_steps(self, storage, kind, monkeypatch):
        monkeypatch.setattr(timer_scan, "STEP_BYTES", 1000)
        writer, large = TimerWriter(storage), NewEvent.json("Due", "x" * 5000)
        # A record is decoded if it contains the name, which a random id can do for a short one.
        name = "reminder"
        each = [writer.setting(stream, name, 999, events=kind == "retry with events") for stream in STREAMS]
        parts, timers = sum((one.parts for one in each), ()), sum((one.timers for one in each), ())
        if kind == "cancellation":
            cancelled = tuple(one for stream in STREAMS for one in cancellations_of(stream, [name]))
            request = AppendRequest((), cancelled_timers=cancelled)
        else:
            request = AppendRequest(parts, timers=timers)
            assert writer.write(request)
        for stream in STREAMS:
            timers = timers_of(stream, [Timer("large", as_datetime(999), large)])
            assert writer.write(AppendRequest((), timers=tuple(timers)))
        scan, steps, decision = timer_scan.TimerScan(), 0, Unfinished(0)
        while isinstance(decision, Unfinished):
            if (steps := steps + 1) == 3 and kind == "cancellation":  # this stream was examined already
                assert writer.write(writer.setting(sorted(STREAMS)[1], name, 999))
            log = LogView(storage, P, lambda: 0, lambda _: ())
            first = decide(request, check_append(request, LIMITS), log)
            decision = with_timers(request, first, log, writer.now_us, scan=scan)
            assert log.timer_bytes < 5500 * (2.5 if isinstance(decision, Unfinished) else 5.5)
        if kind == "cancellation":
            records = [timers_in(record.content) for record in decision.append.timers]
            assert [(each.stream, len(each.pending)) for each in records] == [
                (min(STREAMS), 1),
                (sorted(STREAMS)[1], 1),
            ]
        else:
            assert isinstance(decision, DuplicateIds)

    def test_an_append_that_changes_too_many_bytes_stops_early(self, storage):
        writer, large = TimerWriter(storage), NewEvent.json("Due", "x" * 200_000)
        for stream in STREAMS:
            timers = timers_of(stream, [Timer("large", as_datetime(999), large)])
            assert writer.write(AppendRequest((), timers=tuple(timers)))
        timers = [each for stream in STREAMS for each in writer.setting(stream, "t", 999).timers]
        with mock.patch.object(log_view, "timers_in", wraps=timers_in) as decode:
            assert not writer.write(AppendRequest((), timers=tuple(timers)))
        assert decode.call_count < len(STREAMS)

    def test_a_queue_with_nothing_due_fetches_no_entry(self, storage):
        writer = TimerWriter(storage)
        assert writer.write(writer.setting("s", "t", 999))
        last = writer.last
        with mock.patch.object(storage, "entries_at", wraps=storage.entries_at) as fetch:
            assert writer.queue.page(last, writer.now_us).next_us == 999
        assert not fetch.called
