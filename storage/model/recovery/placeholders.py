"""Erased events that a restore writes in place of those that no backup has copied (rule 128).

A stream's readable versions are consecutive. A restore that keeps the events before a scavenged one must
therefore store a *placeholder* at that version. If only version 2 of three is lost, readers get 1, an
erased 2, and 3.

A *part* is what one append adds to one stream. Scavenging first makes a deleted part *hollow*: it loses its
data, but keeps its versions, positions and tag numbers. Later the part is *forgotten*: only a *filler* part
or a *gap* entry is left, which occupies the positions and names no stream.
Forgotten versions get unused tag numbers and positions between their neighbours.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from heapq import heappop, heappush
from operator import itemgetter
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
    positions: range
    tag_numbers: range


class Placeholders:
    """Fills one partition's log. Call `read` with all entries, then `place`, and then `filled`."""

    def __init__(self) -> None:
        self.tags: dict[str, tuple[int, int]] = {}
        """The tags whose unused numbers `read` collects, each with its next number and the position after
        its last event. The caller adds a tag as `(1, 1)`."""
        self._free_positions: list[range] = []
        self._free_numbers: dict[str, dict[range, range]] = {}
        """By tag, maps each range of unused tag numbers to the positions between its neighbours."""
        self._first_versions: Mapping[str, int] = {}
        self._placed: list[tuple[int, Forgotten]] = []
        """The forgotten versions with their assigned first positions, in order. Each item lies within one
        filler or gap."""

    def read(self, entry: Entry) -> None:
        """Note the positions and tag numbers that the next entry leaves unused."""
        if entry.kind == GAP:
            self._free_positions.append(range(entry.first_position, entry.next_position))
        for located in entry.located_parts():
            part, position = located.part, located.first_position
            if is_filler(part):
                self._free_positions.append(range(position, position + part.count))
            elif part.first_tag_number and (tag := tag_of(part.stream)) in self.tags:
                number, after = self.tags[tag]
                if unused := range(number, part.first_tag_number):
                    self._free_numbers.setdefault(tag, {})[unused] = range(after, position)
                self.tags[tag] = part.first_tag_number + part.count, position + part.count

    def place(self, first_versions: Mapping[str, int], forgotten: Iterable[Forgotten]) -> list[Forgotten]:
        """Assign tag numbers, and then positions, to the forgotten versions. Each stream will be filled
        from its version in `first_versions` on. Returns the versions that find no room, such as those that
        an import has skipped."""
        by_tag: dict[str, list[Forgotten]] = {}
        for each in forgotten:
            by_tag.setdefault(tag_of(each.stream), []).append(each)
        # Streams without a tag ("") need no tag numbers.
        numbered, unplaced = by_tag.pop("", []), list[Forgotten]()
        for tag, tagged in by_tag.items():
            free = self._free_numbers.get(tag, {})
            needs = [(each.tag_numbers, each) for each in tagged]
            for each, numbers, unused in _allocate(needs, free, unplaced):
                numbered.append(each._replace(tag_numbers=numbers, positions=free[unused]))
        needs = [(each.positions, each) for each in numbered]
        placed = _allocate(needs, self._free_positions, unplaced)
        self._placed = [(positions.start, each) for each, positions, _ in placed]
        self._first_versions = first_versions
        return unplaced

    def filled(self, entry: Entry) -> list[Entry]:
        """The entries that replace this one. They have the same indexes and positions."""
        # Every entry that scavenging has rewritten has the format flag `needs_deletions`.
        if not entry.needs_deletions or not self._first_versions:
            return [entry]
        if entry.kind == GAP:
            return self._filled_gap(entry)
        located, appends = iter(entry.located_parts()), []
        for append in entry.appends:
            contents = [
                content for _ in append.parts for content in self._filled_part(entry, next(located))
            ]
            heads = append_with(tuple(part for part, _ in contents), append.marks, append.timers)
            appends.append(NewAppend(heads, tuple(chunk for _, data in contents for chunk in data)))
        if tuple(new.append for new in appends) == entry.appends:
            return [entry]
        return [_entry_like(entry, entry.index, entry.first_position, appends)]

    def _filled_part(self, entry: Entry, located: LocatedPart) -> Iterator[_Content]:
        """What replaces a part: placeholders for a filler, erased events for a hollow part that must be
        readable, and otherwise the part itself."""
        part = located.part
        if is_filler(part):
            yield from self._between(located.first_position, located.first_position + part.count)
        elif part.chunks or part.first_version < self._first_versions.get(
            part.stream, part.last_version + 1
        ):
            # The part has its data, or stays hollow: its stream begins after it, or is not being filled.
            yield part, tuple(chunk.data for chunk in entry.chunks(located))
        else:
            yield _erased(part)

    def _filled_gap(self, gap: Entry) -> list[Entry]:
        """The entries that replace a gap. The placeholders are spread over the gap's last indexes, so that
        the entries stay small."""
        contents = self._between(gap.first_position, gap.next_position)
        appends = [NewAppend(Append((part,)), data) for part, data in contents]
        if not any(new.data for new in appends):
            return [gap]
        count = min(len(appends), gap.index - gap.first_index + 1)
        before, position = gap.index - count, gap.first_position
        entries = []
        if before >= gap.first_index:
            entries.append(make_gap(_entry_like(gap, before, position, ()), gap.first_index, position))
        for number in range(count):
            share = appends[number * len(appends) // count : (number + 1) * len(appends) // count]
            entries.append(_entry_like(gap, before + 1 + number, position, share))
            position = entries[-1].next_position
        return entries

    def _between(self, position: int, end: int) -> Iterator[_Content]:
        """The parts for the positions of one filler or gap."""
        low, high = (bisect_left(self._placed, bound, key=itemgetter(0)) for bound in (position, end))
        for _, each in self._placed[low:high]:
            yield from placeholders(each.stream, each.versions, each.tag_numbers.start)
            position += len(each.versions)
        if position < end:
            yield filler(end - position), ()


def placeholders(stream: str, versions: range, tag_number: int) -> Iterator[_Content]:
    """The parts and chunks for forgotten versions. `tag_number` is that of the first, or 0."""
    for offset in range(0, len(versions), _PART_EVENTS_MAX):
        some, number = versions[offset : offset + _PART_EVENTS_MAX], tag_number and tag_number + offset
        yield _erased(Part(stream, some[0], len(some), _id_of(stream, some[0]), number, (LOST,), ()))


def _erased(hollow: Part) -> _Content:
    """Turn a hollow part into erased events. It knows only its first id and its distinct types, so the
    other ids are made up, and ambiguous types become `LOST`."""
    stream, first, count, types = hollow.stream, hollow.first_version, hollow.count, hollow.types
    if len(types) < count:
        types = types * count if len(types) == 1 else (types[0], *[LOST] * (count - 1))
    ids = [hollow.first_id, *(_id_of(stream, version) for version in range(first + 1, first + count))]
    chunks = pack_chunks(
        [(*named, b"", b"", JSON) for named in zip(ids, types, strict=True)], compress=False
    )
    distinct = tuple(dict.fromkeys(types))
    part = Part(stream, first, count, ids[0], hollow.first_tag_number, distinct, chunk_heads(chunks))
    return part, tuple(chunk.data for chunk in chunks)


def _id_of(stream: str, version: int) -> bytes:
    return blake2b(f"{LOST} {version} {stream}".encode(), digest_size=16).digest()


def _allocate(
    needs: Sequence[tuple[range, Forgotten]], free: Iterable[range], unplaced: list[Forgotten]
) -> Iterator[tuple[Forgotten, range, range]]:
    """Assign numbers from the ascending `free` ranges. Each of the `needs` has bounds, and versions that
    need one number each.

    The need whose bounds end first is served first, which succeeds if any allocation does. No bound may lie
    inside a free range. Yields `(versions, their numbers, the free range)`, and adds what does not fit to
    `unplaced`.
    """
    # An item is `(order, (bounds, versions))`. The one whose bounds start first is last, to be popped
    # first.
    waiting = sorted(enumerate(needs), key=lambda item: item[1][0].start, reverse=True)
    ready: list[tuple[int, int, Forgotten]] = []
    for unused in free:
        while waiting and waiting[-1][1][0].start <= unused.start:
            order, (bounds, each) = waiting.pop()
            heappush(ready, (bounds.stop, order, each))
        left = unused
        while left and ready:
            stop, order, each = heappop(ready)
            if stop <= left.start:
                unplaced.append(each)
                continue
            count = min(len(left), len(each.versions))
            yield each._replace(versions=each.versions[:count]), left[:count], unused
            left = left[count:]
            if rest := each.versions[count:]:
                heappush(
                    ready, (stop, order, each._replace(versions=rest, tag_numbers=each.tag_numbers[count:]))
                )
    unplaced += [each for _, _, each in ready] + [each for _, (_, each) in waiting]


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
