"""Guesses whether a missing row was deleted or is new, if neither a version nor a known id shows that
(rule 137).

A stream's *lost* events are its deleted ones, which are always its oldest. The cluster forgets their ids
after the deduplication *window*, unless they are *kept* ids. That leaves the order and the times as
evidence:

- If the stream has a row of the input, the missing rows before that one were probably deleted.
- Otherwise the first missing rows are *in doubt*: as many as the stream has lost, if they are old enough.

An import skips rows in doubt only if the user says so. It stops if storing them could undo a user's
deletion or erasure. Otherwise it stores them with a warning.
"""

from __future__ import annotations

import shlex
import struct
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import dropwhile
from typing import NamedTuple

from allsource.cli.transfer.destination import Destination, StreamMismatch, at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.client import AccessDenied
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.printable import pluralize

_ROW = struct.Struct("<16sqq?")
ZONE_US = 14 * 3_600_000_000
"""A local time without a zone can be this far ahead."""
_USE_ID = ". If a field identifies the events, --id FIELD lets later inputs overlap"
_AFTER_COUNTED = (
    "this event may be an erased one if the input has gained an earlier event of its stream. In that case,"
    " remove the lines that were imported before. Then pass --assume-new {}"
)


class Verdict(Enum):
    """What the input and its stream show about a missing event."""

    NEW = auto()
    DELETED = auto()
    PROBABLY_NEW = auto()
    """It is stored with a warning."""
    PROBABLY_DELETED = auto()
    """It is skipped, unless the user says that it is new."""
    UNDECIDED = auto()
    """The user must decide, with `--assume-deleted` or `--assume-new`."""
    DISPUTED = auto()
    """Its order in the input suggests that it is deleted, but its time or its unknown id suggests that it
    is new."""


class Assumptions(NamedTuple):
    """The user's decisions on the events in doubt. Each name is a stream, or a prefix and `*`."""

    deleted: Sequence[str] = ()
    new: Sequence[str] = ()
    new_events: bool = False
    """Whether events that only resemble stored ones are new (`resembling`)."""

    def of(self, stream: str) -> Verdict:
        """The user's decision for a stream. Its exact name takes precedence, and then the longest
        prefix."""
        deleted, new = _precision(self.deleted, stream), _precision(self.new, stream)
        return Verdict.UNDECIDED if deleted == new else Verdict.DELETED if deleted > new else Verdict.NEW


NO_ASSUMPTIONS = Assumptions()


def _precision(patterns: Sequence[str], stream: str) -> int:
    """How specifically the best pattern matches the stream; 0 if none does."""
    if stream in patterns:
        return len(stream) + 2  # more than the longest prefix with its `*`
    return max(
        (len(each) for each in patterns if each[-1:] == "*" and stream.startswith(each[:-1])), default=0
    )


class _Row(NamedTuple):
    """An event of the input, as `_ROW` packs it."""

    id: bytes
    number: int
    time_us: int
    """0 if it has no time."""
    is_derived: bool


@dataclass(slots=True)
class _Stream:
    """A stream that had lost events before the import, and the input's events for it."""

    name: str
    lost: int
    """How many events it has lost."""
    until_us: int
    """No lost event is newer."""
    is_deleted: bool
    has_erasures: bool
    """Whether some of the lost events are erased."""
    assumed: Verdict
    """The user's decision for this stream; `UNDECIDED` if there is none."""
    is_named: bool
    """Whether the user has given its exact name. Only that overrides evidence, and a prefix does not."""
    has_forgotten: bool
    """Whether it lost events before the window began, so that the cluster may have forgotten their ids."""
    imported_rows: int = 0
    """How many of the input's first events an earlier import has read."""
    rows: bytearray = field(default_factory=bytearray)
    """The packed rows that `decide` has yet to see."""
    verdicts: dict[bytes, Verdict] = field(default_factory=dict)
    explained: int = 0
    """How many lost events the rows so far can account for."""
    present_us: int = NUMBER_MAX
    """The earliest time of the rows so far that the stream has."""
    late: set[bytes] = field(default_factory=set)
    """The ids of the first missing rows that are newer than `until_us`."""
    has_derived: bool = False
    """Whether some of the rows have derived ids."""
    has_known: bool = False
    """Whether the cluster has recognized the id of one of the rows so far."""

    def revised(self, verdict: Verdict | None, *, has_kept_ids: bool) -> Verdict | None:
        """Adjust the verdict on a row after the cluster has failed to recognize its id.

        In a stream with kept ids, such a row is probably new. But ids can be missing there too, for example
        after a rollback to release 0.4, which does not keep them. So the user must decide when other
        evidence suggests a deletion, or when the row may be erased.
        """
        if (
            has_kept_ids
            and not self.has_derived
            and verdict not in (None, Verdict.NEW, Verdict.PROBABLY_NEW)
        ):
            is_assumed = self.is_named and self.assumed is Verdict.DELETED
            needs_decision = self.has_erasures or is_assumed or verdict is not Verdict.UNDECIDED
            return Verdict.UNDECIDED if needs_decision else Verdict.PROBABLY_NEW
        # Older ids are forgotten first. If an earlier row's id is known, this one's should be too.
        return Verdict.DISPUTED if self.has_known and verdict is Verdict.PROBABLY_DELETED else verdict

    def decide(self, stored: Collection[bytes]) -> None:
        """Give the new rows their verdicts. `stored` has the stream's ids in order, and their prefixes: the
        id of an undeleted row begins with the `copy_key` of its original id."""
        rows = list(map(_Row._make, _ROW.iter_unpack(self.rows)))
        self.rows.clear()
        present = {
            at for at, row in enumerate(rows) if row.id in stored or copy_key(self.name, row.id) in stored
        }
        # If an earlier call has found a present row, none of these rows precedes the first present one.
        first_present = min(present, default=0) if self.present_us == NUMBER_MAX else 0
        last_present = max(present, default=0)
        last_derived = max((at for at in present if rows[at].is_derived), default=0)
        # Some files begin with their newest rows, so a row's place counts only together with its time.
        low_us, high_us = sorted((self.until_us, rows[first_present].time_us))
        earlier = {at for at in range(first_present) if rows[at].time_us <= high_us}
        verdict_by_order = self._verdict_before_present(rows[first_present], len(earlier), stored)
        for at, row in enumerate(rows):
            if row.id in stored:
                self.present_us = min(self.present_us, row.time_us)
            elif at in present:  # only as an undeleted copy, so the original is a lost event
                self.explained += 1
            elif row.is_derived and at < last_derived:  # a later stored id was derived from this row's
                self.explained += 1
                self.verdicts[row.id] = Verdict.DELETED
            elif at in earlier:
                fits = len(earlier) <= self.lost and row.time_us <= low_us
                self.explained += fits
                self.verdicts[row.id] = verdict_by_order if fits else Verdict.UNDECIDED
            elif (
                verdict := self._verdict_by_time(row, at < last_present)
            ) is not Verdict.NEW or at < last_present:
                self.verdicts[row.id] = verdict

    def _verdict_before_present(self, present: _Row, count: int, stored: Collection[bytes]) -> Verdict:
        """The verdict on the `count` missing rows before the first present one. They are probably deleted
        if they fill the lost versions exactly, and their ids can have expired."""
        is_whole = count == self.lost and present.id == next(iter(stored), b"")
        return Verdict.PROBABLY_DELETED if self.has_forgotten and is_whole else Verdict.DISPUTED

    def _verdict_by_time(self, row: _Row, precedes_present: bool) -> Verdict:
        """The verdict on a missing row whose order proves nothing. It can be a lost event only if it is old
        enough, and earlier rows do not account for all lost events."""
        has_unexplained = self.explained < self.lost
        # Lost events are older than present ones. An equal time leaves a doubt only if the rows may have
        # been reordered, which adds 1 to the bound.
        may_be_reordered = (
            has_unexplained and not row.is_derived and (self.has_erasures or precedes_present)
        )
        if row.time_us >= self.present_us + may_be_reordered:
            return Verdict.NEW
        if row.time_us > self.until_us:
            return self._verdict_after_deletion(row)
        self.explained += 1
        if not has_unexplained:
            may_be_erased = self.has_erasures and row.time_us and not row.is_derived
            return Verdict.UNDECIDED if may_be_erased else Verdict.NEW
        was_likely_imported = (
            self.is_deleted or row.number <= self.imported_rows or self.assumed is Verdict.DELETED
        )
        if self.has_erasures or may_be_reordered or (self.has_forgotten and was_likely_imported):
            return Verdict.UNDECIDED
        # The row is not certainly new, even during the window: an edit may have changed its id, and only
        # the first id of each part (an append's events for one stream) is indexed.
        return (
            Verdict.UNDECIDED if self.is_named and self.assumed is Verdict.DELETED else Verdict.PROBABLY_NEW
        )

    def _verdict_after_deletion(self, row: _Row) -> Verdict:
        """The verdict on a row that is dated after all lost events. It is new, unless its time is a local
        one that was read as UTC."""
        if len(self.late) >= self.lost:
            return Verdict.NEW
        self.late.add(row.id)
        if self.explained >= self.lost or row.time_us > self.until_us + ZONE_US:
            return Verdict.NEW
        # An earlier import has read the row, and storing it again could undo a deletion or an erasure.
        if (
            row.number <= self.imported_rows
            and self.has_forgotten
            and not self.explained
            and (self.is_deleted or self.has_erasures)
        ):
            return Verdict.UNDECIDED
        return Verdict.PROBABLY_NEW if self.has_erasures else Verdict.NEW


class Forgotten:
    """The verdicts for one input. Call `load`, `add` each event, and then ask for a `verdict`. The more
    events are added first, the better the evidence."""

    def __init__(self, assumptions: Assumptions, warn: Callable[[str], None], *, undelete: bool) -> None:
        self.streams: dict[str, _Stream] = {}
        self._assumptions, self._warn, self.undelete = assumptions, warn, undelete
        self.imported_rows = 0
        """How many of the input's first events an earlier import has read."""
        self._has_warned = False
        self._reported: set[str] = set()
        """The streams whose events were skipped by assumption."""

    async def load(self, destination: Destination, partitions: Collection[int]) -> None:
        """Find the streams of these partitions that have lost events, and can still take some."""
        start_us = await destination.window_start_us()
        named = {*self._assumptions.deleted, *self._assumptions.new}

        async def read(partition: int) -> None:
            records = (await destination.records(partition)).records
            has_recent = bool(records) and records[-1].timestamp_us > start_us
            lost_earlier = await destination.lost_until(partition, start_us) if has_recent else {}
            first_erased: dict[str, int] = {}
            for each in records:
                # The first range of each kind. `erased_deleted` were erased after their deletion.
                for low, _ in each.state.erased[:1] + each.erased_deleted[:1]:
                    first_erased[each.stream] = min(low, first_erased.get(each.stream, low))
            for name, record in {each.stream: each for each in records}.items():
                if (lost := record.state.first_version - 1) and not record.state.forever:
                    self.streams[name] = _Stream(
                        name,
                        lost,
                        until_us=record.timestamp_us,
                        is_deleted=bool(record.state.deleted_at),
                        has_erasures=first_erased.get(name, NUMBER_MAX) <= lost,
                        assumed=self._assumptions.of(name),
                        is_named=name in named,
                        has_forgotten=not has_recent or name in lost_earlier,
                    )

        with suppress(AccessDenied):  # `DeletedEvents` reports that
            await for_each(partitions, read)

    def add(self, item: Stored, number: int, time_us: int, *, is_derived: bool) -> None:
        """Collect an input event for one of the `streams`, with its number in the input, and its time or
        0."""
        self.streams[item.stream].rows += _ROW.pack(item.event.id, number, time_us, is_derived)
        self.streams[item.stream].has_derived |= is_derived

    def verdict(self, item: Stored, stored: Collection[bytes], first_us: int) -> Verdict | None:
        """The verdict on a missing event, if it has one. `stored` is as in `_Stream.decide`, and `first_us`
        is the time of the stream's first remaining event."""
        if (stream := self.streams.get(item.stream)) is None:
            return None
        if stream.rows:
            stream.until_us, stream.imported_rows = min(stream.until_us, first_us), self.imported_rows
            stream.decide(stored)
        return stream.verdicts.get(item.event.id)

    def is_too_late(self, item: Stored) -> bool:
        """Whether an event that has its `verdict` is dated after all that its stream has lost."""
        return item.stream in self.streams and item.event.id in self.streams[item.stream].late

    def disputes_count(self, item: Stored, *, is_exact: bool) -> bool:
        """Whether an event may be new, although its place in the input puts it inside a deleted part. For a
        part of three events, that concerns the two rows after the known first id. `is_exact` says whether
        the part's length is reliable."""
        return self.is_too_late(item) or (not is_exact and item.stream in self.streams)

    def found_deleted(self, item: Stored) -> None:
        """Note that the cluster knows this event's id as a deleted one. If the event's time contradicts
        that, stop trusting the stream's times."""
        if item.stream in self.streams:
            self.streams[item.stream].has_known = True
        if self.is_too_late(item):
            self.streams[item.stream].late.clear()

    def check_after_counted(self, item: Stored) -> None:
        """Check the first row after those that were counted off as a deleted part. If a row was inserted
        into the input, this one really belongs to the part. Raises `StreamMismatch` if it may then be
        erased."""
        stream = self.streams.get(item.stream)
        may_be_erased = stream and stream.has_erasures and stream.assumed is Verdict.UNDECIDED
        if may_be_erased and not (item.version or self.is_too_late(item)):
            raise at_line(item.place, StreamMismatch(_AFTER_COUNTED.format(shlex.quote(item.stream))))

    def counts_as_deleted(
        self, item: Stored, verdict: Verdict | None, *, has_kept_ids: bool = False, by_field: bool = False
    ) -> bool:
        """The final decision on an event whose id is unknown, from its verdict and the user's assumptions.

        Raises `StreamMismatch` if the user must decide. `--undelete` usually needs no decision, because it
        stores the data either way. With `--id` (`by_field`) or kept ids, it does need a decision: a new row
        must be stored under its own id, and not as an undeleted copy.
        """
        stream = self.streams.get(item.stream)
        verdict = stream.revised(verdict, has_kept_ids=has_kept_ids) if stream else None
        if stream is None or verdict in (None, Verdict.NEW):
            return False
        has_evidence = verdict in (Verdict.PROBABLY_DELETED, Verdict.DISPUTED)
        if verdict is Verdict.PROBABLY_DELETED and (
            stream.has_erasures or stream.assumed is not Verdict.NEW
        ):
            return True
        if stream.assumed is Verdict.NEW and (stream.is_named or not has_evidence):
            return False
        if verdict is Verdict.PROBABLY_NEW:
            if not (self._has_warned or self._assumptions.new_events):
                self._warn(
                    f"{item.place}: {_doubt(stream, item)}. Such events count as new, also in"
                    " other streams. If they were imported before, remove them again, and repeat any"
                    " erasure by label" + _USE_ID * stream.has_derived
                )
            self._has_warned = True
            return False
        if stream.assumed is Verdict.DELETED:
            if item.stream not in self._reported:
                self._reported.add(item.stream)
                self._warn(f"{item.place}: {_doubt(stream, item)}. They count as deleted")
            return True
        needs_id = by_field or (has_kept_ids and not stream.has_derived)
        if self.undelete and not (stream.has_erasures or needs_id):  # its data is stored either way
            return True
        name = shlex.quote(item.stream)
        advice = (
            f"Pass --assume-deleted {name} if they were imported before, or"
            f" --assume-new {name} if not. A name that ends in * is a prefix. If only some were, remove"
            " their lines first"
        )
        raise at_line(item.place, StreamMismatch(f"{_doubt(stream, item)}. {advice}"))


def _doubt(stream: _Stream, first: Stored) -> str:
    """The message that says how many events are in doubt from `first` on."""
    later = dropwhile(lambda each: each != first.event.id, stream.verdicts)
    count = sum(stream.verdicts[each] not in (Verdict.NEW, Verdict.DELETED) for each in later)
    return (
        f"stream {stream.name!r} has deleted events, and no id shows whether they include"
        f" {pluralize(count, 'event') if count else 'events'} of the input from here on"
    )
