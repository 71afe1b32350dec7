"""Counts the work of looking up small records that lie in large entries.

A stream's deletion state or timer record has about a hundred bytes, but its entry can hold a thousand
appends and take milliseconds to decode. The size of a request therefore says little about its cost. So
reads and appends work in *steps*: they let the event loop run whenever `Lookups.work` has grown by
`STEP_WORK`.
"""

from collections.abc import Iterable, Sequence
from typing import Protocol

from allsource.storage.model.entry import Entry

STEP_WORK = 4 << 20
"""The work of one step, in bytes of decoded memory."""


class LimitReached(Exception):
    """A lookup was not made, because earlier ones have passed `Lookups.limit`."""


class EntrySource(Protocol):
    """The part of `Storage` that fetches entries."""

    def entries_at(self, partition: int, indexes: Sequence[int]) -> list[Entry]: ...


class Lookups:
    """Fetches the entries of one partition, and counts the work."""

    __slots__ = ("_partition", "_store", "limit", "work")

    def __init__(self, store: EntrySource, partition: int) -> None:
        self._store, self._partition = store, partition
        self.work = 0
        self.limit = 0
        """Once `work` exceeds this, lookups raise `LimitReached`; 0 for no limit. It is for callers that
        cannot pause, but can safely start over."""

    def charge(self, work: int) -> None:
        """Count work that the caller is about to do. Raises `LimitReached`."""
        if 0 < self.limit < self.work:
            raise LimitReached
        self.work += work

    def entry(self, index: int) -> Entry:
        """The entry at a log index. Raises `Corrupt` or `LimitReached`."""
        self.charge(0)  # only checks the limit; the cost is known after the fetch
        (entry,) = self._store.entries_at(self._partition, [index])
        self.work += entry.memory_bytes
        return entry


def until_bytes(entries: Iterable[Entry], bytes_max: int) -> list[Entry]:
    """Take entries until their memory reaches `bytes_max`, or all of them if it is 0."""
    if not bytes_max:
        return list(entries)
    taken = []
    for entry in entries:
        taken.append(entry)
        bytes_max -= entry.memory_bytes
        if bytes_max <= 0:
            break
    return taken
