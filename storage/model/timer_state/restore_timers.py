"""Reconstructs the timers at a restore point, if scavenging has removed their records (rule 131).

Suppose that revision 4 of a stream's timer record set a timer, and revision 5 cancelled it, both before the
restore point. Revision 6 followed after the point, and scavenging removed revision 5. The restored log then
ends with revision 4, whose timer would fire. But the history in revision 6 says where each name was last
set and ended. So `ScavengedTimers` combines revisions 4 and 6 into a record that the restore appends. A
timer is *doubtful* if it is restored as pending, but may have been cancelled before the point.

`ErasedTimers` finds the timers that a restore would bring back although their data was erased (rule 126).

A stream's records are indexed under the name of its *mark*. A *key* is the digest of a timer's name.
"""

from collections.abc import Iterable, Iterator
from itertools import filterfalse
from operator import attrgetter

from msgspec.structs import replace

from allsource.storage.model.entry import Entry, NewAppend, Place
from allsource.storage.model.timer_state import timer_reaches, timer_records, timer_updates, timer_writes
from allsource.storage.model.timer_state.timer_history import HistoryRow, packed, rows_in
from allsource.storage.model.timer_state.timer_records import (
    NOWHERE,
    Salvaged,
    StreamTimers,
    key_of,
    timers_in,
)
from allsource.storage.model.timers import FIRED_MAX


class ScavengedTimers:
    """The timers of one partition at the log index `end`. Call `find` with the whole log, and then, if
    there are `gaps`, `read` with the entries up to `end`. Both raise `Corrupt`."""

    def __init__(self, end: int, end_us: int, until_us: int) -> None:
        """`until_us` is the restore point, and `end_us` the timestamp of the entry at `end`."""
        self._end, self._end_us = end, end_us
        self._end_spans_point = end_us > until_us
        """Whether scavenging has merged entries from both sides of the point into the entry at `end`."""
        self._certain = end
        """The last index that is certainly not after the point. Merged entries may be on either side."""
        self._revisions: dict[str, tuple[int, bool]] = {}
        """By a stream's mark, its last revision up to `end`, and whether timers were pending."""
        self._with_later_record: set[str] = set()
        """The marks that have a record after `end`."""
        self.gaps: dict[str, StreamTimers] = {}
        """The gaps in revisions: by mark, the first record after `end`, if its predecessor is missing."""
        self._before: dict[str, StreamTimers] = {}
        """For the same marks, the last record up to `end`."""
        self._has_fired: dict[bytes, bool] = {}
        """For the timers that are pending in `_before`, by event id: whether the log has the event."""

    @property
    def lacks_records(self) -> bool:
        """Whether a stream has pending timers at `end`, but no later record so far. If the rest of the log
        is unreadable, the restore then cannot rule out a scavenged cancellation."""
        return any(
            has_pending and mark not in self._with_later_record
            for mark, (_, has_pending) in self._revisions.items()
        )

    def find(self, entry: Entry) -> None:
        """The first pass: look for missing revisions in the next entry."""
        if entry.index == self._end and self._end_spans_point:
            self._certain = entry.first_index - 1
        for mark, timers, place in _records_in(entry):
            if entry.index <= self._end:
                self._revisions[mark] = timers.revision, bool(timers.pending)
            elif mark not in self._with_later_record:
                self._with_later_record.add(mark)
                last_revision, _ = self._revisions.get(mark, (0, False))
                if timers.revision > last_revision + 1:
                    self.gaps[mark] = timer_records.placed(timers, place)

    def read(self, entry: Entry) -> None:
        """The second pass: collect the last surviving records, and the firings of their timers."""
        for mark, timers, place in _records_in(entry):
            if mark in self.gaps:
                self._before[mark] = timer_records.placed(timers, place)
                self._has_fired.update({timer.stored_id: False for timer in timers.pending})
        # A firing has a timer record, so its entry has the format flag `needs_deletions`.
        for append in entry.appends if self._has_fired and entry.needs_deletions else ():
            for part in append.parts:
                if part.first_id in self._has_fired:
                    self._has_fired[part.first_id] = True

    def streams(self) -> Iterator[tuple[str, NewAppend, bool]]:
        """Each stream in `gaps`, the append of its state at `end`, and whether a timer is doubtful."""
        for mark, later in sorted(self.gaps.items()):
            before = self._before.get(mark, StreamTimers(later.stream))
            timers, is_doubtful = self._at_end(before, later)
            yield later.stream, timer_writes.restoring(timers, self._end_us), is_doubtful

    def _at_end(self, before: StreamTimers, later: StreamTimers) -> tuple[StreamTimers, bool]:
        """A stream's timers at the restore point, from the records `before` and `later`, and whether one is
        doubtful."""
        later_rows = {row.name_key: row for row in rows_in(later.history)}
        earlier_rows = {row.name_key: row for row in rows_in(before.history)}

        def is_settled(key: bytes) -> bool:
            """Whether the name last changed before the point, so that `later` has its state there."""
            row = later_rows.get(key)
            # A name without a row has not changed since the history began.
            last_change = later.history_after if row is None else max(row.set_at, row.ended_at)
            return last_change.index <= self._certain

        def set_at(key: bytes, history: dict[bytes, HistoryRow]) -> Place:
            return history[key].set_at if key in history else NOWHERE

        def is_outdated(key: bytes) -> bool:
            """Whether `later` has a newer state of the name than `before`, up to the restore point."""
            # Even for an unsettled name, the timer in `before` may have been replaced before the point.
            was_set_again = (
                set_at(key, earlier_rows) < set_at(key, later_rows) < Place(self._certain + 1, 0)
            )
            return was_set_again or is_settled(key)

        pending = [timer for timer in later.pending if is_settled(key_of(timer.name))]
        fired = [*filterfalse(is_outdated, before.fired), *filter(is_settled, later.fired)]
        is_doubtful, later_ids = False, {timer.stored_id for timer in later.pending}
        for timer in before.pending:
            if is_outdated(key := key_of(timer.name)):
                continue
            if self._has_fired[timer.stored_id]:
                fired.append(key)
                continue
            pending.append(timer)
            # It was certainly pending at the point only if it is still pending, or ended after `_end`.
            # An end between `_certain` and `_end` may precede the point.
            is_same_timer = NOWHERE != set_at(key, later_rows) == set_at(key, earlier_rows)
            has_ended_later = is_same_timer and later_rows[key].ended_at.index > self._end
            is_doubtful |= not (has_ended_later or timer.stored_id in later_ids)
        settled = [row for row in later_rows.values() if is_settled(row.name_key)]
        timers = replace(
            timer_updates.without_history(before),
            revision=later.revision,
            pending=tuple(sorted(pending, key=attrgetter("due_us"))),
            fired=tuple(fired[-FIRED_MAX:]),
            history=packed(settled),
            # For the settled names, keep what `later` knows of handlers' cancellations (`causes`) and of
            # replaced timers (`salvaged`), so that a redelivery does not repeat those changes.
            causes=timer_reaches.with_imported(
                before.causes, timer_reaches.salvaged(later.causes, is_settled)
            ),
            salvaged=Salvaged(later.former, b"".join([row.name_key for row in settled])),
        )
        return timer_updates.with_retired(before, timers), is_doubtful


class ErasedTimers:
    """Finds the timers of one partition that are pending at the restore point, and had ended by a later
    timer barrier. A barrier does not say what was erased, so it covers them all. Raises `Corrupt`."""

    def __init__(self, restored: Iterable[Entry], appended: Iterable[NewAppend]) -> None:
        """`restored` is the log up to the point, and `appended` has the records that `ScavengedTimers`
        adds."""
        self._pending: dict[str, set[bytes]] = {}
        """By stream, the `_contents` at the restore point."""
        self._revisions: dict[str, int] = {}
        for entry in restored:
            for _, timers, _ in _records_in(entry):
                self._pending[timers.stream] = _contents(timers)
                self._revisions[timers.stream] = timers.revision
        for new in appended:
            for _, content in new.append.timers:
                timers = timers_in(content)
                self._pending[timers.stream] = _contents(timers)

    def streams(self, later: Iterable[Entry], barrier: int) -> set[str]:
        """The streams with a restored timer that had ended by the barrier. `later` has the entries after
        the point, and `barrier` is a log index. If a stream's last record before the barrier may be
        scavenged, its first record after the barrier is used instead."""
        undecided = {stream: contents for stream, contents in self._pending.items() if contents}
        revisions, found = dict(self._revisions), set()
        for entry in later if undecided else ():
            for _, timers, _ in _records_in(entry):
                if (stream := timers.stream) not in undecided:
                    continue
                # A record after the barrier counts only if the revision before it is missing.
                counts = entry.index <= barrier or timers.revision != revisions.get(stream, 0) + 1
                revisions[stream] = timers.revision
                if counts and not undecided[stream] <= _contents(timers):
                    found.add(stream)
                if stream in found or entry.index > barrier:
                    del undecided[stream]
        return found


def _contents(timers: StreamTimers) -> set[bytes]:
    """A digest of each pending timer without its time and id, so that rescheduling does not change it."""
    return {key_of(timer.name, timer.event[1:], timer.labels) for timer in timers.pending}


def _records_in(entry: Entry) -> Iterator[tuple[str, StreamTimers, Place]]:
    # Every entry with a timer record has the format flag `needs_deletions`.
    for ordinal, append in enumerate(entry.appends if entry.needs_deletions else ()):
        for mark, content in append.timers:
            yield mark, timers_in(content), Place(entry.index, ordinal)
