"""The contract for deletion records, rewrites and gaps. A backend's test module subclasses it."""

from random import Random

import pytest

from allsource.config.schema import Limits
from allsource.storage.interface import INDEX_MAX
from allsource.storage.model.appends.append import (
    AppendRequest,
    append_part,
    check_append,
    deletion_request,
    partition_of_append,
)
from allsource.storage.model.appends.append_results import result_of_retry
from allsource.storage.model.appends.conditions import Unfinished
from allsource.storage.model.appends.decision import (
    DuplicateIds,
    ExpectationFailed,
    decide,
    skipped_versions,
)
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.cleanup import scavenge
from allsource.storage.model.cleanup.scavenge import Scavenge, ScavengeProgress, progress_of
from allsource.storage.model.deletion import deletions
from allsource.storage.model.entry import EVENTS, GAP, NOOP, Mark, NewAppend, decode_entry, make_entry
from allsource.storage.model.events import NewEvent
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.model.partition import SYSTEM_PREFIX, partition_of, tag_of
from allsource.storage.reading.log_view import LogView
from tests.storage.contract import LABELS, PARTITIONS, P
from tests.storage.timer_log_contract import TimerLogContract

STREAMS = [name for name in [f"s{n}" for n in range(40)] if partition_of(name, PARTITIONS) == P][:3]
TAG = next(tag for tag in map(str, range(99)) if partition_of(f"{{{tag}}}", PARTITIONS) == P)
STREAMS += [f"a{{{TAG}}}", f"b{{{TAG}}}"]
A, B = STREAMS[:2]
NEVER, ALWAYS = 0, INDEX_MAX
"""Values for `forget_until_us`."""


class Writer:
    """The only writer of partition `P`. It remembers the data that each stream should still show."""

    def __init__(self, storage, seed=0):
        self.storage = storage
        self.random = Random(seed)
        self.term = 1
        self.window_start_us = NEVER
        self.data = {}
        self.appended = []

    @property
    def last(self):
        return self.storage.load(P).last_index

    @property
    def log(self):
        return LogView(self.storage, P, lambda: self.window_start_us, lambda _: ())

    def request(self, stream, count=1, marks=(), labels=()):
        size = self.random.choice((8, 8, 900))
        events = [
            NewEvent("Tested", b'"%b"' % (self.random.randbytes(8).hex().encode() * (size // 8)))
            for _ in range(count)
        ]
        return AppendRequest(
            (append_part(stream, events, "any"),), marks=tuple(marks), labels=(labels,) if labels else ()
        )

    def decide(self, request):
        assert partition_of_append(request, PARTITIONS) == P
        log, checked = self.log, check_append(request, Limits())
        decision = decide(request, checked, log, may_skip=True)
        while isinstance(decision, Unfinished):
            decision = decide(request, checked, log, may_skip=True, checked_to=decision.checked_to)
        return decision

    def write(self, *requests):
        """Store independent requests in one entry. Returns the rejections."""
        decisions = [self.decide(request) for request in requests]
        appends = [
            append
            for request, one in zip(requests, decisions, strict=True)
            if isinstance(one, NewAppend)
            for append in (*skipped_versions(request, self.log), one)
        ]
        end = self.storage.load(P)
        entry = make_entry(
            partition=P,
            index=end.last_index + 1,
            term=self.term,
            kind=EVENTS if appends else NOOP,
            first_position=end.next_position,
            timestamp_us=end.last_index + 1,
            appends=appends,
        )
        self.storage.write([PartitionWrite(P, HardState(self.term, "", entry.index), None, [entry])])
        self.appended += [event for event in entry.events() if event.stream[0] != SYSTEM_PREFIX]
        self.data |= {(e.stream, e.version): e for e in entry.events() if e.stream[0] != SYSTEM_PREFIX}
        return [one.error for one in decisions if isinstance(one, ExpectationFailed)]

    def remove(self, command):
        request = deletion_request(command, self.random.randbytes(16), PARTITIONS)
        if self.write(request):
            return request
        for (stream, version), event in list(self.data.items()):
            if stream != command.stream:
                continue
            if command.operation == "delete" or version < command.before:
                del self.data[stream, version]
            elif command.operation == "erase" and (
                not command.versions or any(low <= version <= high for low, high in command.versions)
            ):
                self.data[stream, version] = event._replace(data=b"", metadata=b"")
        return request

    def scavenge(self, forget_until_us, steps=None):
        run = Scavenge(self.storage, P, self.last, forget_until_us)
        for number, _ in enumerate(run.steps()):
            if number == steps:
                break

    def entries(self):
        return self.storage.entries(P, 1, self.last, 1 << 30)

    def stored(self):
        """The events that have data in the log."""
        events = [event for entry in self.entries() for event in entry.events()]
        return {(e.stream, e.version): e for e in events if e.data and e.stream[0] != SYSTEM_PREFIX}

    def live(self):
        return {key: event for key, event in self.data.items() if event.data}

    def act(self):
        random = self.random
        stream = random.choice(STREAMS)
        head = self.storage.head(P, stream)
        version = head.version if head else 0
        roll = random.random()
        if roll < 0.55 or not version:
            streams = random.sample(STREAMS[:4], random.randint(1, 3)) if roll < 0.2 else [stream]
            labels = [LABELS[: self.last % 3], ()] * 2
            self.write(
                *[self.request(one, random.choice((1, 1, 4)), labels=labels.pop(0)) for one in streams]
            )
        elif roll < 0.65:
            self.write(AppendRequest((), marks=(Mark(random.choice("mn"), self.last, 0),), partition=P))
        elif roll < 0.8:
            self.remove(deletions.truncation(stream, random.randint(1, version + 1)))
        elif roll < 0.9:
            self.remove(deletions.erasure(stream, [random.randint(1, version) for _ in range(3)]))
        elif roll < 0.97:
            self.remove(deletions.deletion(stream))
        else:
            self.term += 1
            self.write()

    def summary(self):
        """What scavenging must not change."""
        storage, log = self.storage, LogView(self.storage, P, lambda: NEVER, lambda _: ())
        return (
            storage.load(P),
            [(storage.head(P, stream), log.head(stream), log.deletion(stream)) for stream in STREAMS],
            storage.tag_head(P, TAG),
            [storage.mark(P, name) for name in "mn"],
        )


def check_lookups(storage):
    """Every index and position finds the entry that stands for it."""
    end = storage.load(P)
    index, position = 1, 1
    for entry in storage.entries(P, 1, end.last_index, 1 << 30):
        assert (entry.first_index, entry.first_position) == (index, position)
        assert decode_entry(entry.record) == entry
        for covered in {index, (index + entry.index) // 2, entry.index}:
            assert storage.entries_at(P, [covered]) == storage.entries(P, covered, covered, 0) == [entry]
            assert storage.records(P, covered, covered, 0) == [entry.record]
        for covered in {position, entry.next_position - 1} if entry.count else ():
            assert storage.index_of_position(P, covered) == entry.index
        index, position = entry.index + 1, entry.next_position
    assert (index, position) == (end.last_index + 1, end.next_position)
    assert storage.check(P, 1, 1 << 30).entries == end.last_index
    assert list(storage.verify(P)) == []


class ScavengeContract(TimerLogContract):
    """Needs the fixtures of `StorageContract`."""

    @pytest.mark.parametrize("seed", range(3))
    def test_scavenging_leaves_exactly_the_live_data(self, storage, seed, monkeypatch):
        monkeypatch.setattr(scavenge, "STEP_BYTES", 4000)
        writer = Writer(storage, seed)
        for _ in range(6):
            for _ in range(25):
                writer.act()
            before = writer.summary()
            forget_until_us = writer.random.randint(0, writer.last)
            writer.scavenge(forget_until_us, steps=writer.random.randrange(40))  # interrupted
            writer.scavenge(forget_until_us)
            assert writer.stored() == writer.live()
            assert writer.summary() == before
            check_lookups(storage)
        assert GAP in {entry.kind for entry in writer.entries()}

    def test_archived_erasures_survive_scavenging_and_reach_a_new_replica(self, storage, monkeypatch):
        monkeypatch.setattr(deletions, "RANGES_MAX", 3)
        writer = Writer(storage)
        writer.write(writer.request(A, 200))
        whole = writer.entries()[0]
        for step in range(20):
            assert step > 1 or not storage.has_format_5
            writer.remove(deletions.erasure(A, writer.random.sample(range(1, 201), 3)))
            if step % 4 == 3:
                writer.remove(deletions.truncation(A, step))
                writer.scavenge(writer.random.choice((NEVER, ALWAYS)))
        writer.scavenge(ALWAYS)
        assert storage.has_format_5
        assert writer.stored() == writer.live()
        entries, hard = [whole, *writer.entries()[1:]], storage.load(P).hard
        storage.drop(P)  # the new replica got the events before they were erased
        storage.write([PartitionWrite(P, hard, None, entries)])
        state = writer.log.deletion(A)
        assert {(A, at) for at in range(1, 201) if not state.blanks(at, at)} == writer.live().keys()
        writer.scavenge(NEVER)
        assert writer.stored() == writer.live()
        check_lookups(storage)

    def test_a_new_replica_catches_up_from_a_scavenged_log(self, storage):
        writer = Writer(storage)
        for _ in range(120):
            writer.act()
        writer.scavenge(ALWAYS)
        entries, before = writer.entries(), writer.summary()
        storage.drop(P)
        assert progress_of(storage, P) == ScavengeProgress()
        for entry in entries:
            storage.write([PartitionWrite(P, before[0].hard._replace(commit=entry.index), None, [entry])])
        assert writer.summary() == before
        check_lookups(storage)
        writer.scavenge(ALWAYS)
        assert writer.entries() == entries

    @pytest.mark.parametrize("at_once", [False, True])
    @pytest.mark.parametrize(
        ("commands", "kept"),
        [
            ([[1], [3], [5], 6, 7], [3, 5]),
            ([[1], "delete", "delete", "delete"], [1, 2, 4]),
            (["delete", 9], [1, 2]),
            (["delete", 9, "delete"], [1, 3]),
            ([4, [1], [5]], [1, 2, 3]),
            ([4, [1], None], [1, 3]),
        ],
    )
    def test_the_records_that_exports_and_restores_need_stay(self, storage, commands, kept, at_once):
        """A number truncates, and a list or None erases."""
        writer = Writer(storage)
        writer.write(writer.request(A, 8))
        for each in commands:
            make = deletions.truncation if isinstance(each, int) else deletions.erasure
            writer.remove(deletions.deletion(A) if each == "delete" else make(A, each))
            writer.scavenge(NEVER if at_once else ALWAYS)
        writer.scavenge(ALWAYS)
        events = [event for entry in writer.entries() for event in entry.events()]
        assert [event.version for event in events if event.stream != A] == kept
        assert not list(storage.verify(P))

    def test_a_log_with_steady_truncation_stops_growing(self, storage):
        writer, sizes = Writer(storage), []
        for turnover in range(1, 6):
            for _ in range(10):
                writer.write(writer.request(A, marks=[Mark("m", writer.last + 1, 0)]), writer.request(B))
            for stream in (A, B):
                writer.remove(deletions.truncation(stream, 10 * turnover - 4))
            writer.scavenge(ALWAYS)
            sizes.append(len(writer.entries()))
        assert sizes[-1] == sizes[-2] == sizes[-3] < 15

    def test_a_retry_is_recognized_until_its_deletion_is_forgotten(self, storage):
        writer = Writer(storage)
        requests = [writer.request(A, 2) for _ in range(5)]
        for request in requests:
            writer.write(request)
        removals = [writer.remove(deletions.truncation(A, 8)), writer.remove(deletions.erasure(A, [10]))]
        writer.scavenge(NEVER)
        for request in (*requests, *removals):
            duplicate = writer.decide(request)
            assert isinstance(duplicate, DuplicateIds)
            index, ordinal = duplicate.place
            (entry,) = storage.entries_at(P, [index])
            assert result_of_retry(request, entry.stored(ordinal), entry.content(ordinal)).duplicate
        writer.scavenge(ALWAYS)
        assert storage.place_of_append(P, unpack_chunks(requests[1].parts[0].chunks)[0][0]) is None

    def test_a_replica_that_forgets_an_id_late_keeps_its_reuse(self, storage):
        writer = Writer(storage)
        requests = [writer.request(A) for _ in range(4)]
        for request in requests:
            writer.write(request)
        writer.remove(deletions.deletion(A))
        unscavenged = writer.entries()
        writer.scavenge(ALWAYS)
        writer.write(requests[1])
        reuse = writer.entries()[-1]
        storage.drop(P)
        storage.write([PartitionWrite(P, HardState(1, "", reuse.index), None, [*unscavenged, reuse])])
        writer.scavenge(ALWAYS)
        assert writer.decide(requests[1]) == DuplicateIds((reuse.index, 0))
        check_lookups(storage)

    @pytest.mark.parametrize("scavenges", [False, True])
    def test_an_id_that_is_used_again_is_not_a_fault(self, storage, scavenges):
        writer = Writer(storage)
        request = writer.request(A)
        writer.write(request)
        writer.remove(deletions.deletion(A))
        if scavenges:
            writer.scavenge(ALWAYS)
        writer.window_start_us = ALWAYS
        writer.write(request)
        assert writer.decide(request) == DuplicateIds((writer.last, 0))
        assert list(storage.verify(P)) == []

    @pytest.mark.parametrize(("stream", "events"), [(A, 2), (STREAMS[-1], 0)])
    def test_skipped_versions_are_like_scavenged_ones(self, storage, stream, events):
        writer = Writer(storage)
        for _ in range(events):
            writer.write(writer.request(stream))
        for last in (10**9, 10**12):
            skip = writer.remove(deletions.Deletion("truncate", stream, before=last + 1, skip_to=last))
            index, ordinal = writer.decide(skip).place
            (entry,) = storage.entries_at(P, [index])
            assert result_of_retry(skip, entry.stored(ordinal), entry.content(ordinal)).duplicate
            writer.write(writer.request(stream))
            assert list(storage.verify(P)) == []
        writer.scavenge(ALWAYS)
        assert list(writer.stored()) == [(stream, 10**12 + 1)]
        assert list(storage.verify(P)) == []

    @pytest.mark.parametrize("stream", [A, STREAMS[-1]])
    def test_a_part_keeps_its_labels_until_all_its_events_are_deleted_or_erased(self, storage, stream):
        writer, tag = Writer(storage), tag_of(stream)
        writer.write(writer.request(stream, 3, labels=("gone", "shared")), writer.request(B))
        writer.write(writer.request(stream, labels=("shared",)))
        storage.sync()

        def indexes_after(command):
            writer.remove(command)
            writer.scavenge(NEVER)
            check_lookups(storage)
            return [
                [
                    piece.index
                    for piece in storage.label_slices(P, label, tag, 1, forward=True, slices_max=9)
                ]
                for label in ("gone", "shared")
            ]

        assert indexes_after(deletions.erasure(stream, [3])) == [[1], [1, 2]]
        assert indexes_after(deletions.truncation(stream, 2)) == [[1], [1, 2]]
        assert writer.entries()[0].has_format_4
        assert writer.entries()[0].needs_deletions
        assert indexes_after(deletions.erasure(stream, [2])) == [[], [2]]
        assert not writer.entries()[0].has_format_4
        storage.sync()
        assert indexes_after(deletions.deletion(stream)) == [[], []]
        assert not [
            entry for entry in writer.entries() if b"gone" in entry.record or b"shared" in entry.record
        ]

    def test_only_deletion_needs_the_new_format(self, storage):
        writer = Writer(storage)
        writer.write(writer.request(A))
        assert not storage.has_deletions
        writer.remove(deletions.deletion(A))
        assert storage.has_deletions

    @pytest.mark.parametrize("seed", range(2))
    def test_a_crash_while_scavenging_only_repeats_work(self, backend, seed):
        writer = Writer(backend.open(), seed)
        try:
            for _ in range(80):
                writer.act()
            writer.storage.sync()
            before = writer.summary()
            for steps in (20, 60, None):
                writer.scavenge(ALWAYS, steps)
                writer.storage = backend.crash(writer.storage, writer.random)
                assert writer.summary() == before
                assert writer.storage.has_deletions
                check_lookups(writer.storage)
            writer.scavenge(ALWAYS)
            assert writer.stored() == writer.live()
        finally:
            writer.storage.close()
