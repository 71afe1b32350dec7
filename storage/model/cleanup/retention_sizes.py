"""Measures the streams under a prefix for `max_bytes`, and finds the oldest events that exceed it.

The indexes hold no sizes, so `PrefixSize` reads each log entry once, and sums the live events in *segments*
of consecutive entries. A deletion record marks the segments that it may affect as stale. The total is then
an upper bound. Stale segments are measured again only if that bound exceeds the limit. The segments
outlast a restart (`retention_cache`).

An event's size is its share of its chunk before compression. Only a chunk that has lost some of its events
is unpacked.

An event is *live* unless it is deleted or erased. A *run* is a sequence of live events within one chunk,
given as its first position, count and size.
"""

from collections.abc import Generator, Iterator, Mapping
from typing import Protocol

import msgspec

from allsource.storage.model.chunks import unpack_chunk
from allsource.storage.model.cleanup.pace import UNPACED, Pace
from allsource.storage.model.cleanup.retention_cache import CacheStore, RetentionCache
from allsource.storage.model.deletion.deletions import DeletionState, record_in
from allsource.storage.model.deletion.retention import Policies, RetentionPolicy, policy_for
from allsource.storage.model.deletion.views import DeletionLookup, DeletionView
from allsource.storage.model.entry import Entry, LocatedPart
from allsource.storage.model.log import StreamHead, StreamSlice, TagHead, TagSlice
from allsource.storage.model.packing import pack
from allsource.storage.model.partition import DELETIONS

_STEP_BYTES = 64 << 10
_SEGMENTS = 32
"""The approximate number of segments of each partition, when the streams have reached their limit."""
_SAVED_SEGMENTS_MAX = 8 * _SEGMENTS
"""For each partition of the store, because one can hold all the streams. More segments exist only far above
the limit, and are too large for the store's metadata."""
_EVENT_BYTES = 256
"""Reading this much of the log counts as the work for one event."""

_Runs = list[tuple[int, int, int, int]]
"""Runs, each prefixed with its entry's offset in a page."""


class RetentionLog(DeletionLookup, Protocol):
    """The part of `Storage` that retention and scavenging read."""

    def entries(self, partition: int, first: int, last: int, bytes_max: int) -> list[Entry]: ...

    def index_of_position(self, partition: int, position: int) -> int | None: ...

    def slices(
        self, partition: int, stream: str, from_version: int, *, forward: bool, slices_max: int
    ) -> list[StreamSlice]: ...

    def tag_head(self, partition: int, tag: str) -> TagHead | None: ...

    def tag_slices(
        self, partition: int, tag: str, from_number: int, *, forward: bool, slices_max: int
    ) -> list[TagSlice]: ...

    def streams(
        self, partition: int, *, prefix: str = "", after: str = "", limit: int = 1000
    ) -> list[tuple[str, StreamHead]]: ...


class PlannedLog(RetentionLog, CacheStore, Protocol):
    """The part of `Storage` that a planner uses."""


class _Segment(msgspec.Struct, array_like=True):
    """Consecutive entries of one partition, and the `size` of the policy's live events in them."""

    partition: int
    first_index: int
    last_index: int = 0
    last_position: int = 0
    first_us: int = 0
    last_us: int = 0
    size: int = 0
    is_stale: bool = False


class PrefixSize:
    """The size of the streams to which `policy`, one of `policies`, applies. The generators yield after
    each short step, and raise `Corrupt`."""

    def __init__(
        self,
        store: PlannedLog,
        policies: Policies,
        policy: RetentionPolicy,
        pace: Pace = UNPACED,
        *,
        saves: bool = False,
    ) -> None:
        self._cache = RetentionCache(store, "sizes", list[_Segment], policies, policy, pace, saves=saves)
        self._read = pace.read
        self._store = store
        self._policies = policies
        self._policy = policy
        self._limit = policy.size
        self._segments: dict[int, list[_Segment]] = {}
        self._measured: dict[int, int] = {}
        """The last log index that the segments of each partition account for."""

    @property
    def total(self) -> int:
        """The size in bytes. It is exact if it exceeds the limit, and otherwise an upper bound."""
        return sum(segment.size for segment in self._all())

    @property
    def times(self) -> tuple[int, int]:
        """The timestamps of the oldest and the newest event."""
        segments = self._all()
        return min((s.first_us for s in segments), default=0), max((s.last_us for s in segments), default=0)

    def measure(self, bounds: Mapping[int, int]) -> Iterator[None]:
        """Update the sizes. `bounds` maps each partition to the commit index up to which it is read."""
        for partition in self._segments.keys() - bounds.keys():
            del self._segments[partition], self._measured[partition]
        for partition, bound in bounds.items():
            yield from self._measure_new_entries(partition, bound)
        if self.total > self._limit:
            for partition, segments in self._segments.items():
                stale_bytes = sum(segment.size for segment in segments if segment.is_stale)
                for segment in segments:
                    if segment.is_stale:
                        segment.size = yield from self._size_of(segment)
                        segment.is_stale = False
                self._segments[partition] = [segment for segment in segments if segment.size]
                yield from self._save(partition, stale_bytes)

    def cuts(self) -> Generator[None, None, dict[int, int]]:
        """For each partition, the position up to which events must be deleted so that the rest fits the
        limit."""
        excess, cuts = self.total - self._limit, {}
        for segment in sorted(
            self._all(), key=lambda item: (item.last_us, item.partition, item.last_index)
        ):
            if excess <= 0:
                break
            if segment.size <= excess:
                cuts[segment.partition] = segment.last_position
                excess -= segment.size
                continue
            for runs in self._runs_of(segment):
                for _, position, count, size in runs or ():
                    # Enough of the run's events to cover the excess, rounded up.
                    taken = min(count, -(-excess * count // size))
                    cuts[segment.partition] = position + taken - 1
                    excess -= size
                    if excess <= 0:
                        return cuts
                yield None
        return cuts

    def _all(self) -> list[_Segment]:
        return [segment for segments in self._segments.values() for segment in segments]

    def _measure_new_entries(self, partition: int, bound: int) -> Iterator[None]:
        """Add a partition's entries up to `bound` to its last segment, and begin another when that is
        full."""
        if partition not in self._segments:
            stored = yield from self._cache.load(partition)
            self._measured[partition], self._segments[partition] = stored or (0, [])
        segments = self._segments[partition]
        view = DeletionView(self._store, partition, bound)
        segment_bytes = self._limit // (_SEGMENTS * self._store.partition_count)
        while entries := (yield from self._page(partition, self._measured[partition] + 1, bound)):
            sizes = [0] * len(entries)
            for at, _, _, size in (yield from self._runs_in(entries, view)):
                sizes[at] += size
            reach = yield from self._reach_of_deletions(entries)
            # No pause from here on: a caller that abandons the work must not count an entry twice.
            for segment in segments:
                if segment.first_index > reach:
                    break
                segment.is_stale = True
            for entry, size in zip(entries, sizes, strict=True):
                if size:
                    if not segments or segments[-1].size + size > segment_bytes:
                        segments.append(_Segment(partition, entry.index, first_us=entry.timestamp_us))
                    last = segments[-1]
                    last.last_index, last.last_position = entry.index, entry.next_position - 1
                    last.last_us, last.size = entry.timestamp_us, last.size + size
            self._measured[partition] = min(bound, entries[-1].index)
            yield from self._save(partition, sum(len(entry.record) for entry in entries))
            yield

    def _save(self, partition: int, read_bytes: int) -> Iterator[None]:
        segments = self._segments[partition]
        if len(segments) <= _SAVED_SEGMENTS_MAX * self._store.partition_count:
            work = -(-read_bytes // max(_EVENT_BYTES, len(segments)))  # a large value is stored less often
            yield from self._cache.update(partition, self._measured[partition], segments, work)

    def _reach_of_deletions(self, entries: list[Entry]) -> Generator[None, None, int]:
        """The log index of the last event that a deletion record in these entries removes, or 0."""
        reach = 0
        for entry in entries:
            for located in entry.located_parts() if entry.needs_deletions else ():
                # Deletion records are the events of a system stream. A scavenged one has no chunks.
                if located.part.stream.startswith(DELETIONS) and located.part.chunks:
                    reach = max(reach, (yield from self._read(self._reach_of, entry, located)))
        return reach

    def _reach_of(self, entry: Entry, record: LocatedPart) -> int:
        command, state = record_in(entry.chunks(record)[0])
        if policy_for(self._policies, command.stream) is not self._policy:
            return 0
        _, last_erased = state.erased[-1] if state.erased else (0, 0)
        last_removed = max(1, state.first_version - 1, last_erased)
        # Find the log index of that version. If it is unknown, all segments become stale.
        slices = self._store.slices(
            entry.partition, command.stream, last_removed, forward=True, slices_max=1
        )
        return slices[0].index if slices else entry.index

    def _size_of(self, segment: _Segment) -> Generator[None, None, int]:
        total = 0
        for runs in self._runs_of(segment):
            total += sum(size for _, _, _, size in runs or ())
            yield
        return total

    def _runs_of(self, segment: _Segment) -> Iterator[_Runs | None]:
        """Yield the runs of each page of a segment, and None after each other step."""
        view = DeletionView(self._store, segment.partition, self._measured[segment.partition])
        first = segment.first_index
        while entries := (yield from self._page(segment.partition, first, segment.last_index)):
            runs = yield from self._runs_in(entries, view)
            yield runs
            first = entries[-1].index + 1

    def _page(self, partition: int, first: int, last: int) -> Generator[None, None, list[Entry]]:
        if first > last:
            return []
        return (yield from self._read(self._store.entries, partition, first, last, _STEP_BYTES))

    def _runs_in(self, entries: list[Entry], view: DeletionView) -> Generator[None, None, _Runs]:
        """The runs of the policy's streams. It yields after one step's work, because looking up a stream's
        deletions can be slow."""
        runs: _Runs = []
        end, has_deletions = view.end_of_step(), self._store.has_deletions
        for at, entry in enumerate(entries):
            for located in entry.located_parts():
                if view.work > end:
                    yield
                    end = view.end_of_step()
                stream = located.part.stream
                if located.part.chunks and policy_for(self._policies, stream) is self._policy:
                    if has_deletions and not view.is_cached(stream):
                        yield from self._read(view.state_of, stream)
                    runs += [(at, *run) for run in live_runs(entry, located, view.state_of(stream))]
        return runs


def live_runs(entry: Entry, located: LocatedPart, state: DeletionState) -> Iterator[tuple[int, int, int]]:
    """The first position, count and size of each run of live events in a part."""
    part = located.part
    version = part.first_version
    offset = located.first_position - version  # converts a version to a position
    for number, head in enumerate(part.chunks):
        versions = range(version, version + head.count)
        version += head.count
        if not state.blanks(versions[0], versions[-1]):  # none of these is deleted or erased
            yield offset + versions[0], head.count, head.raw_size
        elif not state.blanks_all(versions[0], versions[-1]):
            # Measure each event. A share of the chunk would change when its other events are scavenged.
            events = unpack_chunk(entry.chunks(located)[number])
            for each, event in zip(versions, events, strict=True):
                if not state.blanks(each, each):
                    yield offset + each, 1, len(pack(event))
