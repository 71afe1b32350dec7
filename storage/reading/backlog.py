"""Counts the events of a partition that a consumer group can still get.

Only the log knows which of the events after a position are deleted or filtered out, and a backlog can have
billions. So a count has a budget. It is exact as far as that reaches, and estimates the rest from entries
at evenly spaced positions. The deletion states have a budget too, beyond which a stream counts as intact.
"""

from typing import NamedTuple

from allsource.storage.interface import Storage
from allsource.storage.model.chunks import unpack_chunk
from allsource.storage.model.deletion.views import DeletionView
from allsource.storage.model.entry import Entry, LocatedPart
from allsource.storage.model.lookups import STEP_WORK
from allsource.storage.model.partition import DELETIONS, SYSTEM_PREFIX
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import is_bookkeeping
from allsource.storage.pacing import pacer_of
from allsource.storage.reading.filters import subject_of

WORK_BYTES = 32 << 20
"""The entry memory that the exact counts of all partitions may examine together."""
PARTITION_WORK_BYTES = 4 << 20
SAMPLES_MAX = 32


class BacklogCount(NamedTuple):
    """A number of events."""

    events: int
    is_exact: bool
    oldest_us: int
    """The timestamp of the first; 0 if there is none. If only the estimated part has events, that of its
    start."""


class _Estimate:
    """The work on a count that exceeds its budget. It outlasts an interruption (`storage.pacing`)."""

    def __init__(self) -> None:
        self.events = self.oldest_us = 0
        """The result for the positions before `rest`."""
        self.rest = range(0)
        self.samples = 0
        self.shares: list[float] = []
        """For each sample so far, the share of its events that count."""


class Backlog:
    """One count in a partition, as of the committed log index `bound`. Raises `Corrupt`."""

    def __init__(
        self, log: Storage, partition: int, bound: int, deletions: DeletionView | None, wanted: GroupFilter
    ) -> None:
        self._log, self._partition, self._bound = log, partition, bound
        self._deletions, self._wanted = deletions, wanted
        self._work = 0
        self._lookups_end = 0 if deletions is None else deletions.lookups.work + STEP_WORK
        self._knows_deletions = True

    def count(self, position: int, last: int) -> BacklogCount:
        """Count the events from `position` to `last`, the newest. An estimate is never 0."""
        estimate = pacer_of(self._log).recall(self._partition, ("backlog", position), _Estimate())
        if not estimate.rest:
            self._count_first(estimate, position, last)
        events, rest, samples, shares = estimate.events, estimate.rest, estimate.samples, estimate.shares
        if not rest:
            return BacklogCount(events, self._knows_deletions or not events, estimate.oldest_us)
        oldest_us = estimate.oldest_us if events else self._entry_of(rest.start).timestamp_us
        for sample in range(len(shares), samples):
            entry = self._entry_of(rest[len(rest) * (2 * sample + 1) // (2 * samples)])
            shares.append(self._in_entry(entry, 0) / entry.count)
        events += round((last + 1 - rest.start) * sum(shares) / samples)
        return BacklogCount(max(1, events), False, oldest_us)

    def _count_first(self, estimate: _Estimate, position: int, last: int) -> None:
        """Count exactly, as far as the budget reaches."""
        log, events, entries, oldest_us = self._log, 0, 0, 0
        budget = min(PARTITION_WORK_BYTES, WORK_BYTES // log.partition_count)
        while position <= last and self._work < budget:
            for entry in log.entries(self._partition, self._index_of(position), self._bound, budget // 32):
                events += self._in_entry(entry, position)
                if events and not oldest_us:
                    oldest_us = entry.timestamp_us
                position, entries = entry.next_position, entries + 1
                if self._work >= budget:
                    break
        estimate.events, estimate.oldest_us = events, oldest_us
        estimate.rest, estimate.samples = range(position, last + 1), min(SAMPLES_MAX, max(2, entries))

    def _entry_of(self, position: int) -> Entry:
        return self._log.entries_at(self._partition, [self._index_of(position)])[0]

    def _index_of(self, position: int) -> int:
        index = self._log.index_of_position(self._partition, position)
        assert index is not None
        return index

    def _in_entry(self, entry: Entry, position: int) -> int:
        self._work += entry.memory_bytes
        return sum(self._in_part(entry, located, position) for located in entry.located_parts())

    def _first_version(self, stream: str) -> int:
        if self._deletions is None:
            return 1
        if self._deletions.lookups.work > self._lookups_end:
            self._knows_deletions = False
            return 1
        return self._deletions.state_of(stream).first_version

    def _in_part(self, entry: Entry, located: LocatedPart, position: int) -> int:
        part, wanted = located.part, self._wanted
        stream, skip = part.stream, max(0, position - located.first_position)
        if not part.chunks or skip >= part.count:
            return 0
        prefix = wanted.prefixes or wanted.prefix
        if stream.startswith(DELETIONS) and (wanted.notices or wanted.prefix[:1] != SYSTEM_PREFIX):
            return int(wanted.notices and subject_of(entry, located, prefix) != "")
        if not stream.startswith(prefix):
            return 0
        skip = max(skip, self._first_version(stream) - part.first_version)
        types = {
            type_
            for type_ in part.types
            if wanted.matches_type(type_) and not is_bookkeeping(stream, type_, wanted.types, prefix)
        }
        if not types or len(types) == len(part.types):
            return max(0, part.count - skip) if types else 0
        chunks = entry.chunks(located)
        self._work += sum(chunk.raw_size for chunk in chunks)
        rows = [row for chunk in chunks for row in unpack_chunk(chunk)]
        return sum(row[1] in types for row in rows[skip:])
