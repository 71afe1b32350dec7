"""Fills a page with the events that match a query, through the index of labels.

`model.reads.matching` finds the candidates and decides what matches, as it does for conditions. This module
adds what a read needs: a range of numbers and times, the user's scope, and a bound on the work for one
page.
"""

from collections.abc import Sequence

from allsource.storage.interface import Storage
from allsource.storage.model.entry import Entry, LocatedPart
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.log import TagSlice
from allsource.storage.model.partition import SYSTEM_PREFIX, tag_of
from allsource.storage.model.reads.finding import FindEvents, Scope, Search
from allsource.storage.model.reads.matching import (
    ANY_LABEL,
    candidate_parts,
    matching_offsets,
    with_type_sets,
)
from allsource.storage.pacing import steady_middle
from allsource.storage.reading.committed import last_of
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.runs import PageBuilder

LOOKUPS_MAX: int = 96
"""The most lookups in the index for one page, besides the first one of each label."""
_END = 0, 0
"""The `next_from` and `next_us` of the last page."""


class LabelSearch:
    """Fills one `page` with the events of a partition or a tag that match `read`.

    Events are numbered by position, or by tag number. `last` is the newest committed number, and no entry
    beyond it is fetched. Events of system streams, and of those outside the read's scope, are passed over.
    """

    def __init__(
        self,
        log: Storage,
        entries: RecentEntries,
        page: PageBuilder,
        read: Search,
        partition: int,
        last: int,
    ) -> None:
        self._log = log
        self._entries = entries
        self._page = page
        self._query = with_type_sets(read.query or ())
        self._partition = partition
        self._tag = read.tag
        self._last = last
        self._forward = read.forward
        self._from_number = read.from_number
        self._scope: Scope | None = None
        self._since_us = self._until_us = 0
        if isinstance(read, FindEvents):
            self._scope, self._since_us, self._until_us = read.scope, read.since_us, read.until_us
        self._lookups_left = LOOKUPS_MAX + sum([len(item.labels) for item in self._query])
        self._entry: Entry | None = None
        """The entry that was fetched last. One entry can hold many candidates."""

    def collect(self) -> tuple[int, int]:
        """Fill the page. Returns `next_from` and `next_us`, as in `FoundPage`. Raises `Corrupt`."""
        forward, last, page = self._forward, self._last, self._page
        number = max(self._from_number, 1) if forward else min(self._from_number or last, last)
        if page.is_full or not 1 <= number <= last:
            return _END
        number = start = self._skip_to_time_range(number)

        for row, is_candidate in candidate_parts(self._query, self._rows, number, forward=forward):
            if row.first_number > last:
                return _END
            if (last_of(row) < number) if forward else (row.first_number > number):
                continue  # an earlier item of the query has found this part
            number = max(number, row.first_number) if forward else min(number, last_of(row))
            # A page never ends at its start, so that every request makes progress.
            must_stop = number != start and (self._lookups_left <= 0 or page.is_full or page.pauses())
            if not (is_candidate or must_stop):
                continue
            entry = self._entry_of(row)
            time_us = entry.timestamp_us
            if (0 < self._until_us < time_us) if forward else (time_us < self._since_us):
                return _END
            if must_stop:
                return self._stop_at(number, time_us)
            events_left = page.events_left
            number = self._add(entry, row, number)
            if page.events_left < events_left:
                page.after_events = number, time_us
            if page.events_left <= 0 or page.bytes_left <= 0 or page.is_paused:
                return (number, time_us) if 1 <= number <= last else _END
        return _END

    def _skip_to_time_range(self, number: int) -> int:
        """The number at which to begin, given the read's time range."""
        if self._forward and self._since_us:
            return self._skip_to(self._since_us, number)
        if not self._forward and self._until_us:
            return self._skip_to(self._until_us + 1, number)
        return number

    def _stop_at(self, number: int, time_us: int) -> tuple[int, int]:
        """Where the next page begins, if the search stops before the row at `number`. That row may belong
        to a stream outside the user's scope. A page that has events then continues after its last event,
        so that it discloses neither the row's number nor its time."""
        if self._scope is None or not self._page.slices:
            return number, time_us
        self._page.paused_at = number
        return self._page.after_events

    def _add(self, entry: Entry, row: TagSlice, number: int) -> int:
        """Add a candidate's events from `number` on, if any matches. Returns the next number to read."""
        page, first = self._page, row.first_number
        located = self._part_of(entry, row)
        part, offset = located.part, number - first
        stream, match = part.stream, -1
        is_visible = stream[:1] != SYSTEM_PREFIX and (self._scope is None or self._scope.covers(stream))
        if is_visible and page.covers(entry, located):
            offsets = matching_offsets(
                self._query,
                part,
                page.state_of(stream),
                lambda: entry.chunks(located),
                offset if self._forward else 0,
            )
            match = next(offsets, -1)
        if self._forward:
            if match < 0:
                return first + part.count
            return first + match + page.add(entry, located, match, part.count - 1)
        if not 0 <= match <= offset:
            return first - 1
        number -= page.add_backward(entry, located, offset)
        page.deleted = 0  # a deleted event matches nothing
        return number

    def _skip_to(self, time_us: int, number: int) -> int:
        """Move `number` in reading order past the events before `time_us`, or backward past those from
        `time_us` on. Only the rows of the query's first label are compared.

        This is a binary search. Its first probe is at `number`, which is usually in the range already.
        """
        label = self._query[0].labels[0]
        nearest = self._rows(label, number, 1)
        if not nearest or nearest[0].first_number > self._last:
            return number
        if (self._entry_of(nearest[0]).timestamp_us >= time_us) == self._forward:
            return number
        low, high = (number, self._last + 1) if self._forward else (1, number + 1)
        while low < high:
            middle = steady_middle(low, high)
            rows = self._log.label_slices(
                self._partition, label, self._tag, middle, forward=True, slices_max=1
            )
            if rows and rows[0].first_number < high and self._entry_of(rows[0]).timestamp_us < time_us:
                low = last_of(rows[0]) + 1
            else:
                high = middle
        return low if self._forward else low - 1

    def _rows(self, label: str, number: int, most: int) -> Sequence[TagSlice]:
        """At most `most` index rows of a label, in reading order from `number`. Counts as one lookup."""
        self._lookups_left -= 1
        log, partition, tag = self._log, self._partition, self._tag
        if label == ANY_LABEL:
            return log.tag_slices(partition, tag, number, forward=self._forward, slices_max=most)
        return log.label_slices(partition, label, tag, number, forward=self._forward, slices_max=most)

    def _entry_of(self, row: TagSlice) -> Entry:
        """The entry that the row points to. A fetch counts towards the page's bound on work."""
        entry = self._entry
        if entry is None or entry.index != row.index:
            previous_bytes = 0 if entry is None else entry.memory_bytes
            self._entry = entry = self._entries.at(self._partition, [row.index], in_passing=True)[0]
            self._page.charge(entry.memory_bytes)
            self._page.passed(previous_bytes, entry.memory_bytes if previous_bytes else 0)
        return entry

    def _part_of(self, entry: Entry, row: TagSlice) -> LocatedPart:
        """The part of the entry that the row points to. Raises `Corrupt` if it does not match the row."""
        parts = entry.located_parts()
        if row.part < len(parts):
            located = parts[row.part]
            part = located.part
            number = part.first_tag_number if self._tag else located.first_position
            if (number, part.count) == row[:2] and self._tag in ("", tag_of(part.stream)):
                return located
        raise Corrupt(
            f"partition {self._partition}: the index says that part {row.part} of entry {row.index} holds"
            f" the events from number {row.first_number}, and it does not",
            partition=self._partition,
        )
