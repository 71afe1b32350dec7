"""Finds violations by comparing the writers' results with the content of every replica.

The checks are pure, so tests/cli/test_cli_checks.py can prove with deliberately wrong histories that each
one can fail. Numbers in parentheses refer to the checkers in RULES.md.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

from allsource.cli.drill.history import (
    ACKNOWLEDGED,
    CONFLICT,
    REJECTED,
    UNKNOWN,
    Acknowledgement,
    Attempt,
    History,
    Written,
)
from allsource.storage.model.deletion.deletions import record_of
from allsource.storage.model.events import Event
from allsource.storage.model.partition import DELETIONS
from allsource.storage.model.printable import pluralize

Log = Sequence[Event]
"""A partition's events by position, as one reader got them."""


class Fault(NamedTuple):
    """A violation, with a description of where it occurred."""

    kind: str
    detail: str


KINDS = {
    "missing": "acknowledged and missing",
    "moved": "stored at another position than acknowledged",
    "changed": "stored with different content than was sent",
    "duplicated": "stored more than once",
    "resurrected": "rejected but stored",
    "invented": "stored but never sent",
    "torn": "partially stored",
    "gap": "gaps in positions or versions",
    "two_winners": "two winners of one version",
    "out_of_order": "real-time order broken",
    "false_conflict": "false conflicts",
    "differ": "replicas that differ",
}


def compare(partition: int, by_reader: Mapping[str, Log]) -> list[Fault]:
    """(3) Every replica has the same live content at each position. The keys name the readers."""
    faults = []
    readers = list(by_reader)
    for other in readers[1:]:
        first, second = _live(by_reader[readers[0]]), _live(by_reader[other])
        if first == second:
            continue
        if len(first) != len(second):
            what = f"{readers[0]} has {pluralize(len(first), 'event')}, {other} has {len(second)}"
        else:
            ours, theirs = next(pair for pair in zip(first, second, strict=True) if pair[0] != pair[1])
            fields = [name for name, a, b in zip(Event._fields, ours, theirs, strict=True) if a != b]
            what = f"{_show(ours)} at {readers[0]} has another {', '.join(fields)} at {other}"
        faults.append(Fault("differ", f"partition {partition}: {what}"))
    return faults


def _live(log: Log) -> Log:
    """The log without superseded deletion records, which each replica removes at its own time."""
    newest = {event.position for event in _newest_records(log).values()}
    return [event for event in log if not event.stream.startswith(DELETIONS) or event.position in newest]


def _newest_records(log: Log) -> dict[str, Event]:
    """The newest deletion record of each stream."""
    records = (event for event in log if event.stream.startswith(DELETIONS))
    return {record_of(event.data, event.metadata)[0].stream: event for event in records}


def judge(history: History, logs: Mapping[int, Log]) -> list[Fault]:
    """All violations in a finished drill's history and the stored events, given by partition.

    Streams that the drill did not write are checked only for gaps.
    """
    faults: list[Fault] = []
    for partition, log in sorted(logs.items()):
        faults += _gaps(partition, log)
    faults += _against_history(history, [event for log in logs.values() for event in log])
    faults += _winners(history.attempts)
    for attempts in _by_stream(history.attempts).values():
        faults += _order(attempts)
        faults += _conflicts(attempts)
    return faults


def _gaps(partition: int, log: Log) -> Iterator[Fault]:
    """(3) Positions count 1, 2, 3 in a partition, versions in each stream. Exactly as many numbers may be
    absent as the deletion records account for."""
    records = _newest_records(log)
    versions = Counter({s: record_of(e.data, e.metadata)[1].first_version - 1 for s, e in records.items()})
    superseded = max((event.version for event in records.values()), default=0) - len(records)
    absent, expected = versions.total() + superseded, 1
    for event in _live(log):
        if not expected <= event.position <= expected + absent:
            yield Fault(
                "gap", f"partition {partition}: position {event.position} where {expected} should be"
            )
            return  # all later positions are off by the same amount
        absent -= event.position - expected
        expected = event.position + 1
        if event.stream.startswith(DELETIONS):
            continue
        versions[event.stream] += 1
        if event.version != versions[event.stream]:
            yield Fault(
                "gap",
                f"stream {event.stream!r}: version {event.version} where {versions[event.stream]} should be"
                f" (partition {partition}, position {event.position})",
            )
            versions[event.stream] = event.version
    if absent:
        yield Fault("gap", f"partition {partition}: no position for {pluralize(absent, 'deleted event')}")


def _against_history(history: History, stored: Sequence[Event]) -> Iterator[Fault]:
    """(2, 4, 7) Acknowledged events are stored and rejected ones are not. Nothing is duplicated, invented
    or partially stored."""
    copies: dict[bytes, list[Event]] = {}
    for event in stored:
        copies.setdefault(event.id, []).append(event)
    for attempt in history.attempts:
        stored_copies = [copies.pop(written.id, []) for written in attempt.events]
        yield from _attempt_against_store(attempt, stored_copies)
    ours = history.streams()
    for left in copies.values():
        if left[0].stream in ours:
            yield Fault("invented", f"{_show(left[0])} was never sent")


def _attempt_against_store(attempt: Attempt, stored: Sequence[Sequence[Event]]) -> Iterator[Fault]:
    for number, (written, events) in enumerate(zip(attempt.events, stored, strict=True)):
        place = attempt.places[number] if attempt.outcome == ACKNOWLEDGED else None
        yield from _event_against_store(attempt, written, place, events)
    there = [events[0] for events in stored if events]
    if there and (len(there) != len(attempt.events) or not _contiguous(there)):
        yield Fault(
            "torn",
            f"of {pluralize(len(attempt.events), 'event')} of one append by {attempt.writer},"
            f" {len(there)} are stored, at positions {[event.position for event in there]}",
        )


def _event_against_store(
    attempt: Attempt, written: Written, place: Acknowledgement | None, events: Sequence[Event]
) -> Iterator[Fault]:
    if len(events) > 1:
        yield Fault("duplicated", " and ".join(map(_show, events)))
    if place is not None and not events:
        yield Fault(
            "missing",
            f"{written.stream!r} version {place.version} (partition {attempt.partition}, position"
            f" {place.position}, event {written.id.hex()}), acknowledged to {attempt.writer}"
            f" at {attempt.ended:.3f} s",
        )
    for event in events:
        if attempt.outcome in (CONFLICT, REJECTED):
            yield Fault(
                "resurrected", f"{_show(event)}, refused to {attempt.writer}: {attempt.code or 'conflict'}"
            )
        if place is not None and Acknowledgement(event.version, event.position) != place:
            yield Fault("moved", f"{_show(event)} was acknowledged as {place}")
        if event.stream != written.stream or event.data != written.data:
            yield Fault("changed", f"{_show(event)}: {event.data!r} of {event.stream!r}, sent {written}")


def _contiguous(events: Sequence[Event]) -> bool:
    first = events[0].position
    return [event.position for event in events] == list(range(first, first + len(events)))


def _winners(attempts: Sequence[Attempt]) -> Iterator[Fault]:
    """(1) Each version was acknowledged to one writer, and that writer expected the previous version."""
    holders: dict[tuple[str, int], Attempt] = {}
    for attempt in attempts:
        for written, place in zip(attempt.events, attempt.places, strict=False):
            other = holders.setdefault((written.stream, place.version), attempt)
            if other is not attempt:
                yield Fault(
                    "two_winners",
                    f"{written.stream!r} version {place.version}: {other.writer} and {attempt.writer}",
                )
        if attempt.places and attempt.expected is not None:
            got = attempt.places[0].version
            if got != attempt.expected + 1:
                yield Fault(
                    "two_winners",
                    f"{attempt.stream!r}: {attempt.writer} expected version {attempt.expected} and was"
                    f" acknowledged version {got}",
                )


def _by_stream(attempts: Sequence[Attempt]) -> dict[str, list[Attempt]]:
    """Group the attempts by the stream of their first event."""
    attempts_by_stream: dict[str, list[Attempt]] = {}
    for attempt in attempts:
        attempts_by_stream.setdefault(attempt.stream, []).append(attempt)
    return attempts_by_stream


def _order(attempts: Sequence[Attempt]) -> Iterator[Fault]:
    """(1) A write that began after another was acknowledged has a higher version."""
    acknowledged = [attempt for attempt in attempts if attempt.places]
    for attempt, before in _newest_before(acknowledged, acknowledged):
        version = attempt.last_version
        if version <= before:
            yield Fault(
                "out_of_order",
                f"{attempt.stream!r}: {attempt.writer} began at {attempt.started:.3f} s and was"
                f" acknowledged version {version}; version {before} had been acknowledged already",
            )


def _conflicts(attempts: Sequence[Attempt]) -> Iterator[Fault]:
    """(1) Every conflict is real: the reported version differs from the expected one, is not older than an
    earlier acknowledgement, and is not newer than anything attempted by then."""
    acknowledged = [attempt for attempt in attempts if attempt.places]
    losers = [attempt for attempt in attempts if attempt.outcome == CONFLICT]
    tries = sorted((a.started, len(a.events)) for a in attempts if a.outcome in (ACKNOWLEDGED, UNKNOWN))
    started = [moment for moment, _ in tries]
    tried = [0, *accumulate(count for _, count in tries)]
    for attempt, before in _newest_before(losers, acknowledged):
        why = ""
        if attempt.actual == attempt.expected:
            why = "which is what was expected"
        elif attempt.actual < before:
            why = f"but version {before} had been acknowledged before"
        elif attempt.actual > tried[bisect_right(started, attempt.ended)]:
            why = "which nobody had written yet"
        if why:
            yield Fault(
                "false_conflict",
                f"{attempt.stream!r}: {attempt.writer} expected {attempt.expected} and was told"
                f" {attempt.actual}, {why}",
            )


def _newest_before(later: Sequence[Attempt], earlier: Sequence[Attempt]) -> Iterator[tuple[Attempt, int]]:
    """Each of `later` with the newest version that was acknowledged in `earlier` before it began."""
    ended = sorted(earlier, key=lambda attempt: attempt.ended)
    newest, next_ended = 0, 0
    for attempt in sorted(later, key=lambda attempt: attempt.started):
        while next_ended < len(ended) and ended[next_ended].ended < attempt.started:
            newest = max(newest, ended[next_ended].last_version)
            next_ended += 1
        yield attempt, newest


def _show(event: Event) -> str:
    return (
        f"event {event.id.hex()} ({event.stream!r} version {event.version}, partition {event.partition},"
        f" position {event.position})"
    )
