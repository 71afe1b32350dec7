"""One step of the search for an event that fails an append's condition (`model.appends.conditions`).

Unlike a read, it examines everything in storage, committed or not. An item with labels visits only the
index rows of those labels under the tag, so the events of unrelated writers cost nothing. An item without
labels visits every part of the tag.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from allsource.storage.interface import Storage
from allsource.storage.model.appends.conditions import Matched, Unfinished
from allsource.storage.model.chunks import Chunk
from allsource.storage.model.deletion.deletions import DeletionState
from allsource.storage.model.entry import Entry, Part
from allsource.storage.model.labels import Match
from allsource.storage.model.log import TagSlice
from allsource.storage.model.lookups import Lookups
from allsource.storage.model.reads.matching import (
    ANY_LABEL,
    candidate_parts,
    matches,
    matching_offsets,
    with_type_sets,
)
from allsource.storage.reading.runs import TagSequence, part_of

WORK_MAX = 4096
"""The work of one step, in index rows. The constants below convert other work to that unit."""
_LOOKUP_WORK = 8
_ENTRY_BYTES_PER_ROW = 512
_EVENTS_PER_ROW = 4
_COMPARISONS_PER_ROW = 8


class ConditionSearch:
    """Searches a tag for the first event that matches `query` and has a number above `after`. `deletion`
    returns the newest state of a stream."""

    def __init__(
        self, tag: str, query: Sequence[Match], after: int, deletion: Callable[[str], DeletionState]
    ) -> None:
        self._tag = tag
        self._query = with_type_sets(query)
        self._after = after
        self._deletion = deletion
        self._work = 0

    def in_storage(self, store: Storage, partition: int, lookups: Lookups) -> Matched | Unfinished | None:
        """Search what is written, within `WORK_MAX`. None if nothing matches. `lookups` must also count
        the work of `deletion`. Raises `Corrupt`."""
        before = lookups.work
        sequence = TagSequence(store, partition, self._tag)
        entry: Entry | None = None
        examined: TagSlice | None = None
        rows = partial(self._rows, store, partition)
        for row, is_candidate in candidate_parts(self._query, rows, self._after + 1):
            work = self._work + (lookups.work - before) // _ENTRY_BYTES_PER_ROW
            if work >= WORK_MAX and row.first_number > self._after + 1:
                return Unfinished(row.first_number - 1)
            if not is_candidate or row == examined:
                continue
            examined = row
            if entry is None or entry.index != row.index:
                entry = lookups.entry(row.index)
                self._work += _LOOKUP_WORK
            located = part_of(sequence, entry, row)
            if number := self.in_part(located.part, partial(entry.chunks, located)):
                return Matched(number, row.index)
        return None

    def in_part(self, part: Part, chunks: Callable[[], Iterable[Chunk]]) -> int:
        """The number of the first match in one of the tag's parts, or 0. Raises `Corrupt`."""
        self._work += len(self._query) * len(part.types) // _COMPARISONS_PER_ROW
        if not any(matches(self._query, part.labels, event_type) for event_type in part.types):
            return 0
        self._work += 2 * _LOOKUP_WORK + part.count // _EVENTS_PER_ROW
        first = max(0, self._after + 1 - part.first_tag_number)
        offset = next(matching_offsets(self._query, part, self._deletion(part.stream), chunks, first), None)
        return 0 if offset is None else part.first_tag_number + offset

    def _rows(self, store: Storage, partition: int, label: str, number: int, most: int) -> list[TagSlice]:
        if label == ANY_LABEL:
            rows = store.tag_slices(partition, self._tag, number, forward=True, slices_max=most)
        else:
            rows = store.label_slices(partition, label, self._tag, number, forward=True, slices_max=most)
        self._work += _LOOKUP_WORK + len(rows)
        return rows
