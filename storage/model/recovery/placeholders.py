"""Erased events that a restore writes in place of those that no backup has copied (rule 128).

A stream's readable versions are consecutive. A restore that keeps the events before a scavenged one must
therefore store a *placeholder* at that version. If only version 2 of three is lost, readers get 1, an
erased 2, and 3.

A hollow part (rule 112) still has its positions and tag numbers, so its placeholders simply replace it. A
forgotten part (rule 113) has left a filler or a gap, which names no stream. If versions 1 and 3 have the
positions 10 and 20, version 2 gets any position between them that a filler or gap occupies. In a stream
with a tag, it first gets an unused tag number in the same way, and that number narrows the positions.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from heapq import heappop, heappush
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from allsource.storage.model.chunks import pack_chunks
from allsource.storage.model.entry import (
    EVENTS,
    GAP,
    Append,
    Entry,
    LocatedPart,
    NewAppend,
    Part,
    append_with,
    chunk_heads,
    filler,
    is_filler,
    make_entry,
    make_gap,
)
from allsource.storage.model.events import JSON
from allsource.storage.model.partition import tag_of

LOST = "$Lost"
"""The type of a placeholder whose original type is unknown."""
_PART_EVENTS_MAX = 1000

_Content = tuple[Part, tuple[bytes, ...]]
"""A part, and the data of its chunks."""


class Forgotten(NamedTuple):
    """Consecutive versions that have no part in the log. Their events lay somewhere within `positions` and
    `tag_numbers`."""

    stream: str
    versions: range
    positions: range = range(0)
    tag_numbers: range = range(0)


class _TagEnd(NamedTuple):
    """What follows a tag's last event."""

    next_number: int = 1
    next_position: int = 1


class _Allocation(NamedTuple):
    """The positions or tag numbers that some versions get, out of one free range."""

    forgotten: Forgotten
    numbers: range
    free_range: range


class Placeholders:
    """Fills one partition's log. Call `read` with all entries, then `place`, and then `filled`."""

    def __init__(self, tags: Iterable[str]) -> None:
        """`tags` are those of the streams that may need placeholders."""
        self._tag_ends = dict.fromkeys(tags, _TagEnd())
        self._free_positions: list[range] = []
        self._free_numbers: dict[str, dict[range, range]] = {}
        """By tag, maps each range of unused tag numbers to the positions between its neighbours."""
        self._first_versions: Mapping[str, int] = {}
        self._placed: list[_Allocation] = []
        """The allocated positions, ascending. Each item lies within one filler or gap."""

    def read(self, entry: Entry) -> None:
        """Note the positions and tag numbers that the next entry leaves unused."""
        if entry.kind == GAP:
            self._free_positions.append(range(entry.first_position, entry.next_position))
        for located in entry.located_parts():
            part, position = located.part, located.first_position
            if is_filler(part):
                self._free_positions.append(range(position, position + part.count))
            elif part.first_tag_number and (tag := tag_of(part.stream)) in self._tag_ends:
                end = self._tag_ends[tag]
                if unused := range(end.next_number, part.first_tag_number):
                    self._free_numbers.setdefault(tag, {})[unused] = range(end.next_position, position)
                self._tag_ends[tag] = _TagEnd(part.first_tag_number + part.count, position + part.count)

    def place(self, first_versions: Mapping[str, int], forgotten: Iterable[Forgotten]) -> list[Forgotten]:
        """Assign tag numbers, and then positions, to the forgotten versions. Each stream will be filled
        from its version in `first_versions` on. Returns the versions that find no room, such as those that
        an import has skipped."""
        by_tag: dict[str, list[Forgotten]] = {}
        for each in forgotten:
            by_tag.setdefault(tag_of(each.stream), []).append(each)
        numbered = by_tag.pop("", [])  # streams without a tag need no tag numbers
        without_numbers: list[Forgotten] = []
        for tag, tagged in by_tag.items():
            free = self._free_numbers.get(tag, {})
            allocations, unplaced = _allocate(tagged, free, bounds=attrgetter("tag_numbers"))
            without_numbers += unplaced
            for each, numbers, free_range in allocations:
                numbered.append(each._replace(tag_numbers=numbers, positions=free[free_range]))
        self._placed, without_positions = _allocate(
            numbered, self._free_positions, bounds=attrgetter("positions")
        )
        self._first_versions = first_versions
        return without_numbers + without_positions

    def filled(self, entry: Entry) -> list[Entry]:
        """The entries that replace this one. They have the same indexes and positions."""
        # Every entry that scavenging has rewritten has the format flag `needs_deletions`.
        if not entry.needs_deletions or not self._first_versions:
            return [entry]
        if entry.kind == GAP:
            return self._filled_gap(entry)
        located_parts = iter(entry.located_parts())  # of all appends, in order
        appends = []
        for append in entry.appends:
            contents: list[_Content] = []
            for located in islice(located_parts, len(append.parts)):
                contents += self._filled_part(entry, located)
            new_append = append_with(tuple(part for part, _ in contents), append.marks, append.timers)
            appends.append(NewAppend(new_append, tuple(chunk for _, data in contents for chunk in data)))
        if tuple(new.append for new in appends) == entry.appends:
            return [entry]
        return [_entry_like(entry, entry.index, entry.first_position, appends)]

    def _filled_part(self, entry: Entry, located: LocatedPart) -> Iterator[_Content]:
        """What replaces a part: placeholders for a filler, erased events for a hollow part that must be
        readable, and otherwise the part itself."""
        part = located.part
        if is_filler(part):
            yield from self._between(located.first_position, located.first_position + part.count)
        elif not part.chunks and self._must_be_readable(part):
            yield _erased(part)
        else:
            yield part, tuple(chunk.data for chunk in entry.chunks(located))

    def _must_be_readable(self, part: Part) -> bool:
        first_version = self._first_versions.get(part.stream)
        return first_version is not None and part.first_version >= first_version

    def _filled_gap(self, gap: Entry) -> list[Entry]:
        """The entries that replace a gap. To keep them small, its parts are spread over its last indexes:
        with two parts, a gap at 5-9 becomes a gap at 5-7 without positions, and the entries 8 and 9."""
        contents = self._between(gap.first_position, gap.next_position)
        appends = [NewAppend(Append((part,)), data) for part, data in contents]
        if not any(new.data for new in appends):
            return [gap]
        count = min(len(appends), gap.index - gap.first_index + 1)
        first_filled, position = gap.index - count + 1, gap.first_position
        entries = []
        if first_filled > gap.first_index:
            end_of_gap = _entry_like(gap, first_filled - 1, position, ())
            entries.append(make_gap(end_of_gap, gap.first_index, position))
        for number in range(count):
            share = appends[number * len(appends) // count : (number + 1) * len(appends) // count]
            entries.append(_entry_like(gap, first_filled + number, position, share))
            position = entries[-1].next_position
        return entries

    def _between(self, position: int, end: int) -> Iterator[_Content]:
        """The parts for the positions of one filler or gap."""
        low = bisect_left(self._placed, position, key=attrgetter("numbers.start"))
        high = bisect_left(self._placed, end, key=attrgetter("numbers.start"))
        for allocation in self._placed[low:high]:
            each = allocation.forgotten
            yield from placeholders(each.stream, each.versions, each.tag_numbers.start)
            position += len(each.versions)
        if position < end:
            yield filler(end - position), ()


def placeholders(stream: str, versions: range, tag_number: int) -> Iterator[_Content]:
    """The parts and chunks for forgotten versions. `tag_number` is that of the first, or 0."""
    for offset in range(0, len(versions), _PART_EVENTS_MAX):
        first, count = versions[offset], min(_PART_EVENTS_MAX, len(versions) - offset)
        number = tag_number + offset if tag_number else 0
        yield _erased(Part(stream, first, count, _id_of(stream, first), number, types=(LOST,), chunks=()))


def _erased(hollow: Part) -> _Content:
    """Turn a hollow part into erased events. It knows only its first id and its distinct types, so the
    other ids are made up, and ambiguous types become `LOST`."""
    stream, first, count, types = hollow.stream, hollow.first_version, hollow.count, hollow.types
    if len(types) < count:
        types = types * count if len(types) == 1 else (types[0], *[LOST] * (count - 1))
    ids = [hollow.first_id, *(_id_of(stream, version) for version in range(first + 1, first + count))]
    chunks = pack_chunks(
        [(event_id, kind, b"", b"", JSON) for event_id, kind in zip(ids, types, strict=True)],
        compress=False,
    )
    distinct = tuple(dict.fromkeys(types))
    part = Part(stream, first, count, ids[0], hollow.first_tag_number, distinct, chunk_heads(chunks))
    return part, tuple(chunk.data for chunk in chunks)


def _id_of(stream: str, version: int) -> bytes:
    return blake2b(f"{LOST} {version} {stream}".encode(), digest_size=16).digest()


class _Need(NamedTuple):
    """Versions that need one number each from `range(start, stop)`. The most urgent need sorts first."""

    stop: int
    tie_breaker: int
    start: int
    forgotten: Forgotten


def _allocate(
    forgotten: Sequence[Forgotten], free: Iterable[range], bounds: Callable[[Forgotten], range]
) -> tuple[list[_Allocation], list[Forgotten]]:
    """Give each version a number within its `bounds`, from the ascending `free` ranges. Each free range
    must lie wholly inside or outside those bounds. Returns the allocations, and the versions that get none.

    This is earliest-deadline-first scheduling, which succeeds if any allocation does.
    """
    needs = [_Need(bounds(each).stop, at, bounds(each).start, each) for at, each in enumerate(forgotten)]
    waiting = sorted(needs, key=attrgetter("start"), reverse=True)  # a stack
    ready: list[_Need] = []  # a heap of the needs whose bounds have begun
    allocations, unplaced = [], []
    for free_range in free:
        while waiting and waiting[-1].start <= free_range.start:
            heappush(ready, waiting.pop())
        available = free_range
        while available and ready:
            need = heappop(ready)
            each = need.forgotten
            if need.stop <= available.start:
                unplaced.append(each)
                continue
            count = min(len(available), len(each.versions))
            served = each._replace(versions=each.versions[:count])
            allocations.append(_Allocation(served, available[:count], free_range))
            available = available[count:]
            if count < len(each.versions):
                rest = each._replace(versions=each.versions[count:], tag_numbers=each.tag_numbers[count:])
                heappush(ready, need._replace(forgotten=rest))
    return allocations, unplaced + [need.forgotten for need in (*ready, *waiting)]


def _entry_like(entry: Entry, index: int, position: int, appends: Sequence[NewAppend]) -> Entry:
    return make_entry(
        partition=entry.partition,
        index=index,
        term=entry.term,
        kind=EVENTS,
        first_position=position,
        timestamp_us=entry.timestamp_us,
        appends=appends,
        rewritten=True,
    )
