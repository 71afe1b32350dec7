"""The drill's checker, given correct histories and each kind of incorrect history."""

from itertools import count

import pytest

from allsource.cli.drill.checks import KINDS, compare, judge
from allsource.cli.drill.history import (
    ACKNOWLEDGED,
    CONFLICT,
    REJECTED,
    UNKNOWN,
    Acknowledgement,
    Attempt,
    History,
    Written,
    longest_outage,
)
from allsource.storage.model.deletion.deletions import DeletionState, truncation
from allsource.storage.model.events import JSON, Event

PARTITION = 3


class HistoryBuilder:
    """A correct drill history in one partition, built step by step. Tests then introduce faults."""

    def __init__(self) -> None:
        self.history = History()
        self.log: list[Event] = []
        self._versions: dict[str, int] = {}
        self._ids = count(1)
        self._now = 0.0

    def append(self, *streams: str, expected: int | None = None, outcome: str = ACKNOWLEDGED) -> Attempt:
        """An append that is stored, and acknowledged unless `outcome` says otherwise."""
        attempt = self._attempt(streams, expected, outcome)
        places = []
        for written in attempt.events:
            version = self._versions[written.stream] = self._versions.get(written.stream, 0) + 1
            places.append(Acknowledgement(version, len(self.log) + 1))
            self.log.append(stored(written, places[-1]))
        if outcome == ACKNOWLEDGED:
            attempt.places = tuple(places)
        self.history.add(attempt)
        return attempt

    def refuse(self, stream: str, expected: int | None, outcome: str, actual: int = 0) -> Attempt:
        """An append that is not stored."""
        attempt = self._attempt((stream,), expected, outcome)
        attempt.actual = actual
        self.history.add(attempt)
        return attempt

    def kinds(self) -> set[str]:
        """The kinds of faults that the checker finds."""
        return {fault.kind for fault in judge(self.history, {PARTITION: self.log})}

    def _attempt(self, streams: tuple[str, ...], expected: int | None, outcome: str) -> Attempt:
        written = tuple(self._written(stream) for stream in streams)
        self._now += 1.0
        return Attempt(
            f"writer-{streams[0]}", PARTITION, expected, written, self._now, self._now + 0.5, outcome
        )

    def _written(self, stream: str) -> Written:
        number = next(self._ids)
        return Written(stream, number.to_bytes(16, "big"), b"data %d" % number)


def stored(written: Written, place: Acknowledgement) -> Event:
    return Event(
        written.stream,
        place.version,
        PARTITION,
        place.position,
        0,
        written.id,
        "t",
        written.data,
        b"",
        JSON,
    )


@pytest.fixture
def builder() -> HistoryBuilder:
    """Two plain appends, one to two streams, two compare-and-set writes, one conflict, and one append with
    each other outcome."""
    told = HistoryBuilder()
    told.append("plain")
    told.append("plain", "plain", "plain")
    told.append("plain", "other")
    told.append("cas", expected=0)
    told.append("cas", expected=1)
    told.refuse("cas", 1, CONFLICT, actual=2)
    told.refuse("plain", None, REJECTED)
    told.refuse("plain", None, UNKNOWN)
    told.append("plain", outcome=UNKNOWN)
    told.append("cas", expected=2)
    return told


def test_a_good_history_has_no_fault(builder: HistoryBuilder) -> None:
    assert judge(builder.history, {PARTITION: builder.log}) == []


@pytest.mark.completeness
def test_every_kind_of_fault_has_a_description(builder: HistoryBuilder) -> None:
    builder.log.pop(0)
    assert builder.kinds() <= KINDS.keys()


def test_an_acknowledged_event_that_is_not_stored_is_missing(builder: HistoryBuilder) -> None:
    lost = builder.log.pop()
    faults = judge(builder.history, {PARTITION: builder.log})
    assert [fault.kind for fault in faults] == ["missing"]
    assert lost.id.hex() in faults[0].detail
    assert "position 10" in faults[0].detail


def test_a_whole_partition_that_is_gone_is_missing(builder: HistoryBuilder) -> None:
    builder.log.clear()
    assert builder.kinds() == {"missing"}


def test_an_event_at_another_position_than_acknowledged_has_moved(builder: HistoryBuilder) -> None:
    attempt = builder.history.attempts[-1]
    attempt.places = (Acknowledgement(3, 8),)
    assert builder.kinds() == {"moved"}


def test_other_content_than_was_sent_is_a_change(builder: HistoryBuilder) -> None:
    builder.log[0] = builder.log[0]._replace(data=b"tampered with")
    assert builder.kinds() == {"changed"}


def test_an_event_stored_twice_is_duplicated(builder: HistoryBuilder) -> None:
    last = builder.log[-1]
    builder.log.append(last._replace(version=last.version + 1, position=last.position + 1))
    assert "duplicated" in builder.kinds()


@pytest.mark.parametrize("outcome", [CONFLICT, REJECTED])
def test_a_rejected_event_that_is_stored_is_resurrected(builder: HistoryBuilder, outcome: str) -> None:
    attempt = builder.append("plain", expected=None, outcome=outcome)
    attempt.actual = 1
    assert "resurrected" in builder.kinds()


def test_an_unknown_outcome_may_be_stored_or_not() -> None:
    told = HistoryBuilder()
    told.append("plain", outcome=UNKNOWN)
    told.refuse("plain", None, UNKNOWN)
    assert told.kinds() == set()


def test_an_event_that_nobody_sent_is_invented(builder: HistoryBuilder) -> None:
    builder.log.append(builder.log[-1]._replace(id=b"\xff" * 16, version=4, position=len(builder.log) + 1))
    assert builder.kinds() == {"invented"}


def test_events_of_other_streams_are_ignored(builder: HistoryBuilder) -> None:
    stranger = builder.log[-1]._replace(
        stream="x", id=b"\xff" * 16, version=1, position=len(builder.log) + 1
    )
    builder.log.append(stranger)
    assert builder.kinds() == set()


def test_a_half_stored_append_is_torn() -> None:
    told = HistoryBuilder()
    told.append("one", "two", outcome=UNKNOWN)
    told.log.pop()
    assert told.kinds() == {"torn"}


def test_an_append_whose_events_are_not_contiguous_is_torn() -> None:
    told = HistoryBuilder()
    first = told.append("one", "two", outcome=UNKNOWN)
    told.append("three", outcome=UNKNOWN)
    told.log[1], told.log[2] = told.log[2]._replace(position=2), told.log[1]._replace(position=3)
    assert len(first.events) == 2
    assert told.kinds() == {"torn"}


def test_a_position_left_out_is_a_gap(builder: HistoryBuilder) -> None:
    builder.log[4:] = [event._replace(position=event.position + 1) for event in builder.log[4:]]
    assert "gap" in builder.kinds()


def test_a_version_left_out_is_a_gap(builder: HistoryBuilder) -> None:
    builder.log[-1] = builder.log[-1]._replace(version=7)
    assert "gap" in builder.kinds()


def test_two_winners_of_one_version_are_found(builder: HistoryBuilder) -> None:
    winner = builder.history.attempts[4]
    second = builder.refuse("cas", 1, ACKNOWLEDGED)
    second.places = winner.places
    assert "two_winners" in builder.kinds()


def test_a_winner_of_another_version_than_it_expected_is_found() -> None:
    told = HistoryBuilder()
    told.append("cas", expected=0)
    told.append("cas", expected=0)
    assert told.kinds() == {"two_winners"}


def test_a_write_before_an_earlier_acknowledged_one_is_out_of_order() -> None:
    told = HistoryBuilder()
    one, two = told.append("plain"), told.append("plain")
    one.started, one.ended, two.started, two.ended = 10.0, 11.0, 5.0, 6.0
    assert told.kinds() == {"out_of_order"}


def test_overlapping_writes_may_be_stored_in_either_order() -> None:
    told = HistoryBuilder()
    one, two = told.append("plain"), told.append("plain")
    one.started, one.ended, two.started, two.ended = 5.0, 8.0, 5.0, 6.0
    assert told.kinds() == set()


@pytest.mark.parametrize(
    ("actual", "why"), [(1, "expected"), (0, "acknowledged before"), (40, "nobody had written")]
)
def test_an_impossible_conflict_is_found(builder: HistoryBuilder, actual: int, why: str) -> None:
    builder.refuse("cas", 1, CONFLICT, actual=actual)
    faults = judge(builder.history, {PARTITION: builder.log})
    assert [fault.kind for fault in faults] == ["false_conflict"]
    assert why in faults[0].detail


def test_replicas_that_hold_the_same_do_not_differ(builder: HistoryBuilder) -> None:
    assert compare(PARTITION, {"n1": builder.log, "n2": list(builder.log), "n3": list(builder.log)}) == []


def test_a_replica_that_ends_early_differs(builder: HistoryBuilder) -> None:
    (fault,) = compare(PARTITION, {"n1": builder.log, "n2": builder.log[:-1]})
    assert fault.kind == "differ"
    assert "n1 has 10 events, n2 has 9" in fault.detail


def test_a_replica_with_one_other_byte_differs(builder: HistoryBuilder) -> None:
    other = [*builder.log[:-1], builder.log[-1]._replace(metadata=b"\0")]
    (fault,) = compare(PARTITION, {"n1": builder.log, "n2": builder.log, "n3": other})
    assert "position 10" in fault.detail
    assert "n3" in fault.detail


def test_the_longest_silence_starts_at_the_injected_fault() -> None:
    assert longest_outage([1.0, 1.1, 1.9, 2.0], 1.0, 2.1) == pytest.approx(0.8)
    assert longest_outage([1.7, 1.8], 1.0, 2.0) == pytest.approx(0.7)


def test_silence_until_the_end_counts() -> None:
    assert longest_outage([1.1], 1.0, 3.0) == pytest.approx(1.9)
    assert longest_outage([], 1.0, 3.0) == 2.0


def test_acknowledgements_outside_the_interval_do_not_count() -> None:
    assert longest_outage([0.5, 1.5, 9.0], 1.0, 2.0) == pytest.approx(0.5)


def test_history_finds_the_acknowledgements_from_a_moment_on(builder: HistoryBuilder) -> None:
    ended = [attempt.ended for attempt in builder.history.attempts if attempt.outcome == ACKNOWLEDGED]
    assert builder.history.since(PARTITION, ended[2]) == ended[2:]
    assert builder.history.since(PARTITION + 1, 0.0) == []


def truncated_log() -> list[Event]:
    """Four events of a stream that was truncated before versions 2 and 3, as a reader gets them."""
    log = [stored(Written("s", bytes([n]) * 16, b"1"), Acknowledgement(n, n)) for n in (3, 4)]
    for number, before in enumerate((2, 3), 1):
        record = Written("$deletions/3-0", bytes([4 + number]) * 16, truncation("s", before).encode())
        event = stored(record, Acknowledgement(number, 4 + number))
        log.append(event._replace(metadata=DeletionState(before).encode()))
    return log


def test_deleted_events_and_superseded_records_are_neither_gaps_nor_differences() -> None:
    log = truncated_log()
    scavenged = [*log[:2], log[3]]
    assert judge(History(), {PARTITION: log}) == judge(History(), {PARTITION: scavenged}) == []
    assert compare(PARTITION, {"a": log, "b": scavenged}) == []


@pytest.mark.parametrize("lost", [0, 1, 3])
def test_a_deletion_excuses_no_other_gap(lost: int) -> None:
    log = truncated_log()
    del log[lost]
    assert {fault.kind for fault in judge(History(), {PARTITION: log})} == {"gap"}
