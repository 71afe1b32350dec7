"""The in-memory state of a partition's log: its end, term starts and configurations."""

from __future__ import annotations

from bisect import bisect_left

from allsource.storage.model.entry import Entry
from allsource.storage.postgres.log_tables import Loaded


class PartitionLog:
    """The in-memory state of one partition, updated with every write."""

    __slots__ = ("hard", "last_index", "last_term", "marks", "next_position", "timestamp_us")

    def __init__(self, loaded: Loaded, last: Entry | None) -> None:
        """`last` is what `loaded.last_record` holds, verified."""
        self.hard = loaded.hard
        self.marks = loaded.marks
        self._end(last)

    def _end(self, last: Entry | None) -> None:
        self.last_index = last.index if last else 0
        self.last_term = last.term if last else 0
        self.next_position = last.next_position if last else 1
        self.timestamp_us = last.timestamp_us if last else 0

    def append(self, entry: Entry) -> bool:
        """Record an appended entry. Returns whether it starts a term."""
        self._end(entry)
        return self.marks.append(entry)

    def opens_term(self, entry: Entry) -> bool:
        """Whether an entry of the log is the first of its term."""
        terms = self.marks.terms
        return (
            terms[bisect_left(terms, entry.term, key=lambda start: start.term)].index == entry.first_index
        )

    def truncate(self, first: int, last: Entry | None) -> None:
        """Remove everything from `first` on. `last` is the new last entry."""
        self.marks.truncate(first)
        self._end(last)
