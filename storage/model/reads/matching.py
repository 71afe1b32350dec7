"""Decides which events match a query. Reads and the conditions of appends both use this code, so an append
fails exactly if a read would return an event.

A query is a list of *items*, such as `Match(labels=["course:1"], types=["Joined", "Left"])`. An event
matches an item if it has all the item's labels, and one of its types. It matches a query if it matches any
item, or if the query has none. A deleted or erased event matches nothing.

The events of a part share their labels. `candidate_parts` finds parts in the index, and `matching_offsets`
the events within a part.
"""

import heapq
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from allsource.storage.model.chunks import Chunk, unpack_chunk
from allsource.storage.model.deletion.deletions import DeletionState
from allsource.storage.model.entry import Part
from allsource.storage.model.labels import Match
from allsource.storage.model.log import TagSlice
from allsource.storage.model.packing import new_tuple

ANY_LABEL = ""
"""Stands for the index of all parts, with or without labels."""
_ROWS_AT_FIRST = 4
_ROWS_AT_ONCE = 64

Rows = Callable[[str, int, int], Sequence[TagSlice]]
"""Reads an index: `rows(label, number, limit)`. Each row locates one part, and `number` is a position or a
tag number. The rows run in the direction of the search, from the one that holds `number`, or else the
next."""


def matches(query: Sequence[Match], labels: Collection[str], event_type: str) -> bool:
    """Whether an event that is neither deleted nor erased matches the query."""
    return not query or any(
        (not item.types or event_type in item.types) and all(label in labels for label in item.labels)
        for item in query
    )


def with_type_sets(query: Sequence[Match]) -> list[Match]:
    """The query in a form that is faster to match against many parts. Its types are sets, so it is
    only for local use, not for a request."""
    return [new_tuple(Match, (item.labels, frozenset(item.types))) for item in query]


def matching_offsets(
    query: Sequence[Match],
    part: Part,
    state: DeletionState,
    chunks: Callable[[], Iterable[Chunk]],
    first: int = 0,
) -> Iterator[int]:
    """Yield the offsets of a part's matching events, from the offset `first` on. `state` says what is
    deleted or erased in its stream.

    `chunks` is called only if the part has both matching and other types. Raises `Corrupt`.
    """
    wanted = {event_type for event_type in part.types if matches(query, part.labels, event_type)}
    first = max(first, state.first_version - part.first_version)
    if not wanted or not part.chunks or first >= part.count:  # a hollow part has no chunks (rule 112)
        return
    offsets = (
        range(first, part.count) if len(wanted) == len(part.types) else _of_types(chunks(), wanted, first)
    )
    for offset in offsets:
        version = part.first_version + offset
        if not state.blanks(version, version):  # neither deleted nor erased
            yield offset


def _of_types(chunks: Iterable[Chunk], types: Collection[str], first: int) -> Iterator[int]:
    start = 0
    for chunk in chunks:
        if start + chunk.count > first:
            for offset, event in enumerate(unpack_chunk(chunk), start):
                if offset >= first and event[1] in types:  # a packed event is `(id, type, ...)`
                    yield offset
        start += chunk.count


def candidate_parts(
    query: Sequence[Match], rows: Rows, number: int, *, forward: bool = True
) -> Iterator[tuple[TagSlice, bool]]:
    """Yield index rows in order, starting at `number`, each with whether its part has an item's labels.

    Every such part is yielded with True, once for each distinct set of labels that it satisfies. The rows
    with False only report progress, so that a caller can stop after a bounded amount of work: all
    candidates before the row have been yielded.
    """
    label_sets = dict.fromkeys(tuple(sorted(item.labels)) for item in query)
    # An empty query, or an item without labels, can match any part.
    if not query or () in label_sets:
        label_sets = {(ANY_LABEL,): None}
    walks = [_intersection(labels, rows, number, forward) for labels in label_sets]
    if len(walks) == 1:
        return walks[0]
    return heapq.merge(*walks, key=lambda step: step[0].first_number, reverse=not forward)


def _intersection(
    labels: Sequence[str], rows: Rows, number: int, forward: bool
) -> Iterator[tuple[TagSlice, bool]]:
    """Find the parts that have all these labels, by a leapfrog join: each label's cursor skips to the row
    that is furthest ahead. The cost depends on the rarest label."""
    cursors = [_Cursor(rows, label, forward) for label in labels]
    while number > 0:
        current = []
        for cursor in cursors:
            if (row := cursor.seek(number)) is None:
                return
            current.append(row)
        lowest, highest = min(current), max(current)
        row = highest if forward else lowest
        is_common = lowest == highest
        yield row, is_common
        if not is_common:
            number = row.first_number
        else:
            number = row.first_number + row.count if forward else row.first_number - 1


class _Cursor:
    """A position in the rows of one label. It fetches more rows at once while they are being used."""

    def __init__(self, rows: Rows, label: str, forward: bool) -> None:
        self._rows = rows
        self._label = label
        self._forward = forward
        self._fetched: deque[TagSlice] = deque()
        self._at_once = _ROWS_AT_FIRST
        self._has_more = True

    def seek(self, number: int) -> TagSlice | None:
        """The row that holds `number`, or else the next one. None at the end."""
        fetched = self._fetched
        while fetched and self._is_before(fetched[0], number):
            fetched.popleft()
        if not fetched and self._has_more:
            fetched += self._rows(self._label, number, self._at_once)
            self._has_more = len(fetched) == self._at_once
            self._at_once = min(2 * self._at_once, _ROWS_AT_ONCE)
            while fetched and self._is_before(fetched[0], number):
                fetched.popleft()
        return fetched[0] if fetched else None

    def _is_before(self, row: TagSlice, number: int) -> bool:
        return row.first_number + row.count <= number if self._forward else row.first_number > number
