"""A partition's Raft log, as consensus sees it.

Memory holds the first index of each term (a few numbers for the whole log), the newest entries, and the
changes that the next write must store. Older entries are read through a `EntryReader`. The Raft log is the
event log. Scavenging only replaces entries in place, so the log can serve a follower with any lag.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from typing import Protocol

from allsource.storage.model.entry import CONFIG, GAP, Configuration, Entry
from allsource.storage.model.history import Lineage
from allsource.storage.model.log import ConfigurationAt, PartitionState, forks_in

TAIL_BYTES_MAX: int = 1 << 20
"""Per partition, the record bytes of the newest entries that a leader caches while a follower lacks them,
so that replication does not read the disk. As objects, the entries take 2.5 times as much memory with
150-byte events and 6.5 times with 1-byte events (80 and 208 MiB for a leader of 32 partitions), however
many appends share an entry."""
SPARE_BYTES_MAX = 2 << 10
"""Bytes that stay cached although no follower is known to need them: a few appends that one may lack if
this replica becomes the leader. The rest is freed while it is still in the CPU cache."""


class EntryReader(Protocol):
    """The part of `Storage` through which consensus reads entries that are no longer in memory."""

    def entries(self, partition: int, first: int, last: int, bytes_max: int) -> list[Entry]: ...

    def records(self, partition: int, first: int, last: int, bytes_max: int) -> list[bytes]: ...


class PacedReader(EntryReader, Protocol):
    """An `EntryReader` with a budget for the time that it waits for the disk."""

    def has_time_to_read(self) -> bool:
        """Whether a read for a lagging follower may wait for the disk now."""


class RaftLog:
    """The log of one partition. Changes accumulate here until `take_write`.

    Invariant: this log equals the storage after the last taken write, plus the unwritten changes.
    """

    configuration: Configuration
    """The newest configuration in the log, committed or not (rule 8)."""
    configuration_index: int
    """Index of its entry."""
    lineage: Lineage
    """Where the log was restored or recovered, by log index."""

    def __init__(self, state: PartitionState, reader: EntryReader) -> None:
        self.partition = state.partition
        self.last_index = state.last_index
        self.last_term = state.last_term
        self.next_position = state.next_position
        self.last_timestamp_us = state.last_timestamp_us
        self._reader = reader
        self._run_starts = [first for first, _ in state.terms]
        self._run_terms = [term for _, term in state.terms]
        self._configurations = list(state.configurations)
        self._tail: deque[Entry] = deque()
        self._tail_bytes = 0
        self._stored_last = state.last_index
        self._truncate_from: int | None = None
        self._unwritten: list[Entry] = []
        self.has_unwritten = False
        """Whether `take_write` has changes to return."""
        self.deletion_index = 0
        """The index of the newest deletion record, rewritten entry or gap that `append` has added."""
        self._note_configuration()

    # -- reading

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`; 0 for index 0; None past the end."""
        if index == self.last_index:
            return self.last_term
        if not 0 <= index < self.last_index:
            return None
        if self._run_starts and index >= self._run_starts[-1]:  # the common case
            return self.last_term
        run = bisect_right(self._run_starts, index) - 1
        return self._run_terms[run] if run >= 0 else 0

    def newest_not_above(self, index: int, term: int) -> tuple[int, int]:
        """The newest `(index, term)` at or before `index` whose term is at most `term`.

        After a rejected append, both sides use it to skip a whole term at a time (rule 22).
        """
        index = min(index, self.last_index)
        while index > 0:
            run = bisect_right(self._run_starts, index) - 1
            if run < 0:
                break
            if self._run_terms[run] <= term:
                return index, self._run_terms[run]
            index = self._run_starts[run] - 1
        return 0, 0

    def end_of_term(self, index: int) -> int:
        """The last index that has the term of the entry at `index`."""
        later = bisect_right(self._run_starts, index)
        return self._run_starts[later] - 1 if later < len(self._run_starts) else self.last_index

    def is_current(self, last_index: int, last_term: int) -> bool:
        """Whether a candidate's log is at least as up-to-date as this one (Raft §5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def in_memory(self, index: int) -> bool:
        """Whether the entries from `index` on are cached in memory."""
        return bool(self._tail) and index >= self._tail[0].index

    def size_at(self, index: int) -> int:
        """The size of the record at `index`, which must be in memory; 0 past the end."""
        return len(self._tail[index - self._tail[0].index].record) if index <= self.last_index else 0

    def records(self, first: int, last: int, bytes_max: int) -> list[bytes]:
        """Read the records of entries `first..last` from disk, stopping before the first cached entry: at
        least one record, then up to `bytes_max` bytes. Entry `first` must not be in memory."""
        stop = self._tail[0].index - 1 if self._tail else self.last_index  # the disk may hold more
        return self._reader.records(self.partition, first, min(last, stop), bytes_max)

    def slice(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Entries `first..last`, which are in memory: at least one, then up to `bytes_max` bytes."""
        if first == last == self.last_index:  # a follower that has caught up
            return [self._tail[-1]]
        last = min(last, self.last_index)
        if first > last:
            return []
        entries: list[Entry] = []
        size = 0
        start = first - self._tail[0].index
        for i in range(start, last - self._tail[0].index + 1):
            entry = self._tail[i]
            size += len(entry.record)
            if entries and size > bytes_max:
                break
            entries.append(entry)
        return entries

    def configurations_from(self, commit: int) -> list[Configuration]:
        """The newest committed configuration, and all later ones."""
        first = bisect_right(self._configurations, commit, key=lambda logged: logged.index)
        return [logged.configuration for logged in self._configurations[max(0, first - 1) :]]

    # -- changing

    def append(self, entry: Entry) -> None:
        """Add the next entry."""
        assert entry.first_index == self.last_index + 1, (entry.index, self.last_index)
        assert entry.term >= self.last_term, "terms never go down along a log"
        if entry.term != self.last_term or not self._run_starts:
            self._run_starts.append(self.last_index + 1)
            self._run_terms.append(entry.term)
        if entry.kind == CONFIG:
            self._configurations.append(ConfigurationAt(entry.index, Configuration.decode(entry.payload())))
            self._note_configuration()
        elif entry.needs_deletions:
            self.deletion_index = entry.index
            if entry.kind == GAP:  # the cache holds consecutive indexes only
                self._tail.clear()
                self._tail_bytes = 0
        self._tail.append(entry)
        self._tail_bytes += len(entry.record)
        self._unwritten.append(entry)
        self.has_unwritten = True
        self._set_last(entry)

    def truncate(self, first: int) -> None:
        """Drop the entry at `first` and all later ones."""
        while self._tail and self._tail[-1].index >= first:
            self._tail_bytes -= len(self._tail.pop().record)
        while self._unwritten and self._unwritten[-1].index >= first:
            self._unwritten.pop()
        while self._run_starts and self._run_starts[-1] >= first:
            self._run_starts.pop()
            self._run_terms.pop()
        while self._configurations and self._configurations[-1].index >= first:
            self._configurations.pop()
        self._note_configuration()
        if first <= self._stored_last:
            self._stored_last = first - 1
            self._truncate_from = first  # below any earlier truncation, which lowered _stored_last
        self.has_unwritten = bool(self._unwritten) or self._truncate_from is not None
        self.last_index = first - 1
        self.last_term = self._run_terms[-1] if self._run_terms else 0
        if self.last_index:
            self._set_last(self._entry_at(self.last_index))
        else:
            self.next_position, self.last_timestamp_us = 1, 0

    def _note_configuration(self) -> None:
        newest = self._configurations[-1] if self._configurations else ConfigurationAt(0, Configuration(()))
        self.configuration_index, self.configuration = newest
        self.lineage = forks_in(self._configurations)

    def _entry_at(self, index: int) -> Entry:
        if self.in_memory(index):
            return self._tail[index - self._tail[0].index]
        return self._reader.entries(self.partition, index, index, 0)[0]

    def _set_last(self, entry: Entry) -> None:
        self.last_index = entry.index
        self.last_term = entry.term
        self.next_position = entry.first_position + entry.count
        self.last_timestamp_us = entry.timestamp_us

    # -- storing

    def take_write(self, keep_from: int) -> tuple[int | None, Sequence[Entry]]:
        """`(truncate_from, entries)` for the next atomic write, which the caller makes before it reads
        again.

        Storage then has the entries, so this evicts old ones from the cache. Those from `keep_from` on are
        evicted only if the cache is full.
        """
        taken = self._truncate_from, self._unwritten
        self._truncate_from, self._unwritten, self.has_unwritten = None, [], False
        self._stored_last = self.last_index
        tail = self._tail
        while (self._tail_bytes > TAIL_BYTES_MAX and len(tail) > 1) or (
            self._tail_bytes > SPARE_BYTES_MAX and tail[0].index < keep_from
        ):
            self._tail_bytes -= len(tail.popleft().record)
        return taken

    def evict(self, last: int) -> None:
        """Drop the cached entries up to index `last`, which storage must have."""
        while self._tail and self._tail[0].index <= last:
            self._tail_bytes -= len(self._tail.popleft().record)
