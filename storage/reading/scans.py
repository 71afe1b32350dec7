"""Reads a page of a partition by position, directly from the log, forward or backward.

Timestamps never decrease within a partition's log: `consensus.group` assigns them so, and followers reject
others. So a binary search of about twenty entries finds the start of a time range, and the first entry past
the range ends the read.
"""

from __future__ import annotations

from allsource.storage.interface import Storage
from allsource.storage.model.entry import GAP, Entry
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.runs import PageBuilder

_BYTES_AT_FIRST = 128 << 10
"""Bytes of records in a page's first fetch. It is small, because the page may need only ten events."""
_BYTES_MARGIN = 16 << 10
"""Added to the estimate of a later fetch, so that a third one is rare."""
_ENTRIES_AT_ONCE = 256
"""Entries per fetch when the filter may exclude most of them."""


class Scan:
    """One scan, which fills `page` with events committed up to log index `bound` and appended between
    `since_us` and `until_us`, inclusive. A time of 0 means no limit."""

    def __init__(
        self,
        log: Storage,
        entries: RecentEntries,
        page: PageBuilder,
        *,
        partition: int,
        bound: int,
        since_us: int,
        until_us: int,
    ) -> None:
        self._log = log
        self._entries = entries
        self._page = page
        self._partition = partition
        self._bound = bound
        self._since_us = since_us
        self._until_us = until_us

    def forward(self, position: int, last: int) -> int:
        """Collect the events from `position` to `last`. Returns the next position, `last + 1` at the
        end."""
        page, bound, until_us = self._page, self._bound, self._until_us
        index = self._index_of(position) if position <= last else None
        if index is None:
            return last + 1
        if self._since_us and self._entry(index).timestamp_us < self._since_us:
            index = self._first_at(self._since_us, index + 1, bound + 1)
            if index > bound:
                return last + 1
            position = self._entry(index).first_position
        bytes_max, fetched = _BYTES_AT_FIRST, 0
        events, size = page.events_left, page.bytes_left
        while position <= last and index <= bound and not page.is_full:
            end = index + (page.events_left if page.matches_all else _ENTRIES_AT_ONCE)
            entries = self._log.entries(
                self._partition, index, min(bound, end - 1), min(bytes_max, page.bytes_left)
            )
            for entry in entries:
                if until_us and entry.timestamp_us > until_us:
                    return last + 1
                page.charge(entry)
                fetched += len(entry.record)
                position = _add_entry(page, entry, position)
                if page.is_full:
                    break  # type: ignore[unreachable, unused-ignore]
            index = entries[-1].index + 1
            # An entry holds any number of events, so fetch what the entries so far predict.
            filled = max(1 - page.events_left / events, 1 - page.bytes_left / size)
            bytes_max = int(fetched * (1 - filled) / filled) + _BYTES_MARGIN if filled else size
        return position

    def backward(self, position: int) -> int:
        """Collect events backward from `position`. Returns the next position to read, or 0 at the end."""
        page, until_us = self._page, self._until_us
        index = self._index_of(position) if position >= 1 else None
        if index is None:
            return 0
        if until_us and self._entry(index).timestamp_us > until_us:
            index = self._first_at(until_us + 1, 1, index) - 1
            position = self._entry(index).next_position - 1 if index else 0
        while position >= 1 and not page.is_full:
            at_once = min(page.events_left, _ENTRIES_AT_ONCE) if page.matches_all else _ENTRIES_AT_ONCE
            for entry in page.fetch(range(index, max(0, index - at_once), -1)):
                if entry.timestamp_us < self._since_us:
                    return 0
                position = _add_entry_backward(page, entry, position)
                index = entry.first_index - 1
                if entry.kind == GAP:
                    break
                if page.is_full:
                    break  # type: ignore[unreachable, unused-ignore]
        return position

    def _index_of(self, position: int) -> int | None:
        return self._log.index_of_position(self._partition, position)

    def _entry(self, index: int) -> Entry:
        return self._entries.at(self._partition, [index])[0]

    def _first_at(self, time_us: int, low: int, high: int) -> int:
        """The first index in `range(low, high)` with a timestamp of `time_us` or later, or else `high`."""
        while low < high:
            middle = (low + high) // 2
            entry = self._entry(middle)
            self._page.charge(entry)
            if entry.timestamp_us < time_us:
                low = middle + 1
            else:
                high = middle
        return low


def _add_entry(page: PageBuilder, entry: Entry, position: int) -> int:
    """Add an entry's matching events from `position` on. Returns the next position to read."""
    if entry.kind == GAP:
        page.deleted += entry.next_position - position
        return entry.next_position
    for located in entry.located_parts():
        end = located.first_position + located.part.count
        if end <= position:
            continue
        if not page.covers(entry, located):
            position = end
            continue
        position += page.add(entry, located, position - located.first_position, located.part.count - 1)
        if position < end:
            break
    return position


def _add_entry_backward(page: PageBuilder, entry: Entry, position: int) -> int:
    """Add an entry's matching events backward from `position`. Returns the next position to read."""
    if entry.kind == GAP:
        page.deleted += position + 1 - entry.first_position
        return entry.first_position - 1
    for located in reversed(entry.located_parts()):
        first = located.first_position
        if first > position:
            continue
        if not page.covers(entry, located):
            position = first - 1
            continue
        position -= page.add_backward(entry, located, position - first)
        if position >= first:
            break
    return position
