"""Guesses whether a missing row was deleted or is new, if neither a version nor a known id shows that
(rule 137).

A stream's *lost* events are its deleted ones, which are always its oldest. The cluster forgets their ids
after the window, unless the import has marked them as *kept*. That leaves the order and the times as
evidence. Suppose that a stream has lost two events, and the input is A, B, C:

- If C is *present* (the stream has it), A and B were probably deleted.
- If no row is present, A and B are *in doubt*, unless they are newer than the deletion. C is new, because A
  and B already *explain* both lost events.

`_Evidence` gives each missing row a `Verdict`, and `Forgotten.counts_as_deleted` makes a decision of it.
An import skips rows in doubt only if the user says so. It stops if storing them could undo a user's
deletion or erasure. Otherwise it stores them with a warning.
"""

from __future__ import annotations

import shlex
import struct
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import dropwhile
from typing import NamedTuple

from allsource.cli.transfer.destination import Destination, StreamMismatch, at_line
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.stream_state.deletions import copy_key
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
    """It is skipped, unless the user says that it is new and no lost event is erased."""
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
        """The user's decision for a stream. Its exact name wins, and then the longest prefix."""
        deleted, new = _precision(self.deleted, stream), _precision(self.new, stream)
        if deleted == new:
            return Verdict.UNDECIDED
        return Verdict.DELETED if deleted > new else Verdict.NEW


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


class _Loss(NamedTuple):
    """What a stream had lost before the import, and what the user says about it."""

    stream: str
    events: int
    is_stream_deleted: bool
    has_erasures: bool
    """Whether some of the lost events are erased."""
    may_be_forgotten: bool
    """Whether some were lost before the window began, so that the cluster may not know their ids."""
    assumed: Verdict
    """The user's decision for this stream; `UNDECIDED` if there is none."""
    is_named: bool
    """Whether the user has given its exact name. Only that overrides evidence, and a prefix does not."""

    @property
    def is_named_as_deleted(self) -> bool:
        return self.is_named and self.assumed is Verdict.DELETED


@dataclass(slots=True)
class _Evidence:
    """Compares the rows of one stream with its loss. A pipe's rows can arrive in several batches."""

    loss: _Loss
    lost_until_us: int
    """No lost event is newer."""
    present_from_us: int = NUMBER_MAX
    """The earliest time of the present rows so far."""
    explained: int = 0
    """How many of the rows so far can be lost events."""
    unjudged: bytearray = field(default_factory=bytearray)
    verdicts: dict[bytes, Verdict] = field(default_factory=dict)
    too_late: set[bytes] = field(default_factory=set)
    """The ids of the first missing rows that are newer than `lost_until_us`; at most `loss.events`."""
    has_derived_ids: bool = False
    has_known_id: bool = False
    """Whether the cluster has recognized one of the rows so far as deleted."""

    def judge(self, stored: Collection[bytes], first_us: int, imported_rows: int) -> None:
        """Give the `unjudged` rows their verdicts. `Forgotten.verdict` describes the arguments."""
        self.lost_until_us = min(self.lost_until_us, first_us)
        stream, rows = self.loss.stream, list(map(_Row._make, _ROW.iter_unpack(self.unjudged)))
        self.unjudged.clear()
        present = {
            at for at, row in enumerate(rows) if row.id in stored or copy_key(stream, row.id) in stored
        }
        last_present = max(present, default=0)
        last_present_derived = max((at for at in present if rows[at].is_derived), default=0)
        has_first_present = present and self.present_from_us == NUMBER_MAX  # no earlier batch had one
        by_order = self._verdicts_by_order(rows, min(present), stored) if has_first_present else {}
        for at, row in enumerate(rows):
            if row.id in stored:
                self.present_from_us = min(self.present_from_us, row.time_us)
            elif at in present:  # only as an undeleted copy, so the original is a lost event
                self.explained += 1
            elif row.is_derived and at < last_present_derived:  # a stored id was derived from this row's
                self.explained += 1
                self.verdicts[row.id] = Verdict.DELETED
            elif at in by_order:
                self.verdicts[row.id] = by_order[at]
                if by_order[at] is not Verdict.UNDECIDED:
                    self.explained += 1
            else:
                precedes_present = at < last_present
                verdict = self._verdict_by_time(row, precedes_present, was_read=row.number <= imported_rows)
                if verdict is not Verdict.NEW or precedes_present:
                    self.verdicts[row.id] = verdict

    def _verdicts_by_order(
        self, rows: list[_Row], first_present: int, stored: Collection[bytes]
    ) -> dict[int, Verdict]:
        """By index, the verdicts on the rows before the first present one.

        Some files begin with their newest rows, so the times must agree: a lost row cannot be newer than
        the present row, or than the loss. A row that is newer than one of them is undecided, and a row that
        is newer than both gets no verdict here.
        """
        low_us, high_us = sorted((self.lost_until_us, rows[first_present].time_us))
        earlier = [at for at in range(first_present) if rows[at].time_us <= high_us]
        if len(earlier) > self.loss.events:
            return dict.fromkeys(earlier, Verdict.UNDECIDED)
        first_stored_id = next(iter(stored))
        fits_loss = len(earlier) == self.loss.events and rows[first_present].id == first_stored_id
        verdict = Verdict.PROBABLY_DELETED if fits_loss and self.loss.may_be_forgotten else Verdict.DISPUTED
        return {at: verdict if rows[at].time_us <= low_us else Verdict.UNDECIDED for at in earlier}

    def _verdict_by_time(self, row: _Row, precedes_present: bool, *, was_read: bool) -> Verdict:
        """The verdict on a missing row whose order proves nothing. `was_read` says that an earlier import
        has read the input up to this row."""
        loss = self.loss
        is_loss_explained = self.explained >= loss.events
        # An id that is not derived stays the same if its row has moved since the earlier import.
        may_have_moved = not row.is_derived and (loss.has_erasures or precedes_present)
        if row.time_us > self.present_from_us:  # lost events are older than present ones
            return Verdict.NEW
        if row.time_us == self.present_from_us and (is_loss_explained or not may_have_moved):
            return Verdict.NEW
        if row.time_us > self.lost_until_us:
            return self._verdict_after_loss(row, was_read=was_read)
        self.explained += 1
        if is_loss_explained:
            may_be_erased = loss.has_erasures and row.time_us and not row.is_derived
            return Verdict.UNDECIDED if may_be_erased else Verdict.NEW
        if loss.has_erasures or may_have_moved or loss.is_named_as_deleted:
            return Verdict.UNDECIDED
        was_likely_imported = was_read or loss.is_stream_deleted or loss.assumed is Verdict.DELETED
        # The row is not certainly new, even during the window: an edit may have changed its id, and only
        # the first id of each part is indexed.
        return Verdict.UNDECIDED if was_likely_imported and loss.may_be_forgotten else Verdict.PROBABLY_NEW

    def _verdict_after_loss(self, row: _Row, *, was_read: bool) -> Verdict:
        """The verdict on a row that is dated after all lost events. It is new, unless its time is a local
        one that was read as UTC."""
        loss = self.loss
        if len(self.too_late) >= loss.events:
            return Verdict.NEW
        self.too_late.add(row.id)
        if self.explained >= loss.events or row.time_us > self.lost_until_us + ZONE_US:
            return Verdict.NEW
        may_be_lost = was_read and loss.may_be_forgotten and not self.explained
        if may_be_lost and (loss.is_stream_deleted or loss.has_erasures):  # storing it could undo that
            return Verdict.UNDECIDED
        return Verdict.PROBABLY_NEW if loss.has_erasures else Verdict.NEW

    def revised(self, verdict: Verdict, *, would_be_kept: bool) -> Verdict:
        """Adjust the verdict on a row in doubt after the cluster has failed to recognize its id.

        If that id `would_be_kept`, the row is probably new. But a store may have lost kept ids too.
        So the user must decide if anything else suggests a deletion or an erasure.
        """
        if would_be_kept and verdict is not Verdict.PROBABLY_NEW:
            seems_deleted = verdict is not Verdict.UNDECIDED or self.loss.is_named_as_deleted
            return Verdict.UNDECIDED if seems_deleted or self.loss.has_erasures else Verdict.PROBABLY_NEW
        # Older ids are forgotten first. If an earlier row's id is known, this one's should be too.
        return Verdict.DISPUTED if self.has_known_id and verdict is Verdict.PROBABLY_DELETED else verdict


class Forgotten:
    """The verdicts for one input. Call `load`, `add` each event, and then ask for a `verdict`. The more
    events are added first, the better the evidence."""

    def __init__(self, assumptions: Assumptions, warn: Callable[[str], None], *, undelete: bool) -> None:
        self.streams: dict[str, _Evidence] = {}
        self._assumptions, self._warn, self.undelete = assumptions, warn, undelete
        self.imported_rows = 0
        """How many of the input's first events an earlier import has read."""
        self._has_warned = False
        self._reported: set[str] = set()
        """The streams whose events were skipped by assumption."""

    async def load(self, destination: Destination, partitions: Collection[int]) -> None:
        """Find the streams of these partitions that have lost events, and are not deleted forever."""
        start_us = await destination.window_start_us()
        named = {*self._assumptions.deleted, *self._assumptions.new}

        async def read(partition: int) -> None:
            records = (await destination.records(partition)).records
            has_recent = bool(records) and records[-1].timestamp_us > start_us
            lost_before_window = await destination.lost_until(partition, start_us) if has_recent else {}
            first_erased: dict[str, int] = {}
            for each in records:
                # The first range of each kind. `erased_deleted` were erased after their deletion.
                for low, _ in each.state.erased[:1] + each.erased_deleted[:1]:
                    first_erased[each.stream] = min(low, first_erased.get(each.stream, low))
            newest_records = {each.stream: each for each in records}
            for name, record in newest_records.items():
                lost = record.state.first_version - 1
                if lost and not record.state.forever:
                    loss = _Loss(
                        name,
                        lost,
                        is_stream_deleted=bool(record.state.deleted_at),
                        has_erasures=name in first_erased and first_erased[name] <= lost,
                        may_be_forgotten=not has_recent or name in lost_before_window,
                        assumed=self._assumptions.of(name),
                        is_named=name in named,
                    )
                    self.streams[name] = _Evidence(loss, lost_until_us=record.timestamp_us)

        await for_each(partitions, read)

    def add(self, item: Stored, number: int, time_us: int, *, is_derived: bool) -> None:
        """Collect a row of one of the `streams`, with its number in the input, and its time or 0."""
        self.streams[item.stream].unjudged += _ROW.pack(item.event.id, number, time_us, is_derived)
        self.streams[item.stream].has_derived_ids |= is_derived

    def verdict(self, item: Stored, stored: Collection[bytes], first_us: int) -> Verdict | None:
        """The verdict on a missing row. None if its stream had lost nothing, or it is new and precedes no
        present row. `stored` has the stream's ids in order, and their prefixes, which may be copy keys.
        `first_us` is the time of the stream's first remaining event."""
        if (evidence := self.streams.get(item.stream)) is None:
            return None
        if evidence.unjudged:
            evidence.judge(stored, first_us, self.imported_rows)
        return evidence.verdicts.get(item.event.id)

    def is_too_late(self, item: Stored) -> bool:
        """Whether an event that has its `verdict` is dated after all that its stream has lost."""
        return item.stream in self.streams and item.event.id in self.streams[item.stream].too_late

    def found_deleted(self, item: Stored) -> None:
        """Note that the cluster knows this event's id as a deleted one. If the event's time contradicts
        that, stop trusting the stream's times."""
        if item.stream in self.streams:
            self.streams[item.stream].has_known_id = True
        if self.is_too_late(item):
            self.streams[item.stream].too_late.clear()

    def check_after_counted(self, item: Stored) -> None:
        """Raise `StreamMismatch` if the row after the counted ones may be erased. If the part was A, B
        and the input is now A, X, B, then X is counted, and B would be stored again."""
        if item.stream not in self.streams or item.version or self.is_too_late(item):
            return
        loss = self.streams[item.stream].loss
        if loss.has_erasures and loss.assumed is Verdict.UNDECIDED:
            raise at_line(item.place, StreamMismatch(_AFTER_COUNTED.format(shlex.quote(item.stream))))

    def counts_as_deleted(
        self, item: Stored, verdict: Verdict | None, *, has_kept_ids: bool = False, by_field: bool = False
    ) -> bool:
        """The final decision on an event whose id is unknown, from its verdict and the user's assumptions.
        Raises `StreamMismatch` if the user must decide. `by_field` says that the import has `--id`."""
        evidence = self.streams.get(item.stream)
        if evidence is None or verdict is None or verdict is Verdict.NEW:
            return False
        loss, would_be_kept = evidence.loss, has_kept_ids and not evidence.has_derived_ids
        verdict = evidence.revised(verdict, would_be_kept=would_be_kept)
        # Not even `--assume-new` stores a probably deleted row if it may be an erased one.
        if verdict is Verdict.PROBABLY_DELETED and (loss.has_erasures or loss.assumed is not Verdict.NEW):
            return True
        is_deleted_by_order = verdict in (Verdict.PROBABLY_DELETED, Verdict.DISPUTED)
        if loss.assumed is Verdict.NEW and (loss.is_named or not is_deleted_by_order):
            return False
        if verdict is Verdict.PROBABLY_NEW:
            if not (self._has_warned or self._assumptions.new_events):
                self._warn(
                    f"{item.place}: {_doubt(evidence, item)}. Such events count as new, also in"
                    " other streams. If they were imported before, remove them again, and repeat any"
                    " erasure by label" + (_USE_ID if evidence.has_derived_ids else "")
                )
            self._has_warned = True
            return False
        if loss.assumed is Verdict.DELETED:
            if item.stream not in self._reported:
                self._reported.add(item.stream)
                self._warn(f"{item.place}: {_doubt(evidence, item)}. They count as deleted")
            return True
        # `--undelete` stores the data either way, as a copy. But a new row may need its own id.
        needs_own_id = by_field or would_be_kept
        if self.undelete and not (loss.has_erasures or needs_own_id):
            return True
        name = shlex.quote(item.stream)
        advice = (
            f"Pass --assume-deleted {name} if they were imported before, or"
            f" --assume-new {name} if not. A name that ends in * is a prefix. If only some were, remove"
            " their lines first"
        )
        raise at_line(item.place, StreamMismatch(f"{_doubt(evidence, item)}. {advice}"))


def _doubt(evidence: _Evidence, first: Stored) -> str:
    """The message that says how many events are in doubt from `first` on."""
    later = dropwhile(lambda each: each != first.event.id, evidence.verdicts)
    count = sum(evidence.verdicts[each] not in (Verdict.NEW, Verdict.DELETED) for each in later)
    return (
        f"stream {first.stream!r} has deleted events, and no id shows whether they include"
        f" {pluralize(count, 'event') if count else 'events'} of the input from here on"
    )
