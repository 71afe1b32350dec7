"""In-memory layers of writes that are not in the database yet.

`Storage.write` must be visible at once and cannot wait for the server, so it goes into the newest layer. A
sync freezes that layer, puts an empty one above it, and writes the frozen one to the database in one
transaction. A read checks the layers from newest to oldest, and then the database.

A truncation is one number, the layer's *floor*: older layers and the database are valid only below that
index. Every index row has a log index, so this one rule undoes stream slices, tag slices, event ids and
mark moves, and heads are derived from those. A layer that only appends has its first index as its floor.

A rewrite (scavenging) changes committed entries, wherever they are. The layer holds the new entries, which
hide the old ones, and the index rows that they lack, which every lookup skips. A rewrite never removes the
row that a stream's or a tag's head comes from.

This module is pure. `storage` defines which thread may change which layer.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple

from allsource.storage.interface import INDEX_MAX
from allsource.storage.model.entry import Entry, Place
from allsource.storage.model.index_rows import INDEXES, SLICES, Index, MemoryIndexes
from allsource.storage.model.index_rows import Row as IndexRow
from allsource.storage.model.log import HardState, MarkAt, StreamSlice, TagHead, TagSlice

_index = attrgetter("index")


class Rewritten(NamedTuple):
    """An entry that replaces all entries of its indexes."""

    entry: Entry
    opens_term: bool


@dataclass(slots=True)
class PartitionLayer(MemoryIndexes):
    """One partition's part of a layer. Its entries begin at the index `floor`."""

    floor: int = INDEX_MAX
    cuts: bool = False
    """Whether something below was truncated, so that the database must delete from `floor` on."""
    drops: bool = False
    """Whether the partition was dropped, which makes everything below this layer obsolete."""
    entries: list[Entry] = field(default_factory=list)
    opens_term: list[bool] = field(default_factory=list)
    """For each entry, whether it is the first of its term."""
    hard: HardState | None = None
    rewritten: list[Rewritten] = field(default_factory=list)
    """Ascending, without overlaps."""
    removed: dict[tuple[Index, str | bytes], set[IndexRow]] = field(default_factory=dict)
    """The index rows that `rewritten` lacks, by their index and first column."""

    @classmethod
    def dropped(cls) -> PartitionLayer:
        """The layer of a dropped partition, whose log restarts at index 1."""
        return cls(floor=1, drops=True, hard=HardState())

    def truncate(self, first: int) -> None:
        """Remove the entry `first` and all later ones, in this layer and below."""
        if first < self.floor:
            self.floor, self.cuts = first, True
        kept = bisect_left(self.entries, first, key=_index)
        del self.entries[kept:], self.opens_term[kept:]
        self.slices, self.ids, self.tags, self.marks, self.labels = {}, {}, {}, {}, {}
        self.mark_order = []
        for entry in self.entries:
            self.index(entry)

    def append(self, entry: Entry, *, opens_term: bool) -> None:
        """Add the next entry."""
        if self.entries:
            assert entry.first_index == self.entries[-1].index + 1
        else:
            assert entry.first_index <= self.floor
            self.floor = entry.first_index
        self.entries.append(entry)
        self.opens_term.append(opens_term)
        self.index(entry)

    def rewrite(self, new: Rewritten, removed: Iterable[Iterable[IndexRow]]) -> None:
        """Replace committed entries. `removed` holds the rows that each of `INDEXES` loses."""
        first, after = self._offset(new.entry.first_index), self._offset(new.entry.index + 1)
        self.rewritten[first:after] = [new]
        for index, rows in zip(INDEXES, removed, strict=True):
            for row in rows:
                self.removed.setdefault((index, row[0]), set()).add(row)

    def _offset(self, index: int) -> int:
        return bisect_left(self.rewritten, index, key=lambda new: new.entry.index)

    def replacement(self, index: int) -> Entry | None:
        """The rewritten entry that stands for `index`, None if this layer has none."""
        if not self.rewritten or (at := self._offset(index)) == len(self.rewritten):
            return None
        entry = self.rewritten[at].entry
        return entry if entry.first_index <= index else None

    def entry(self, index: int) -> Entry | None:
        """The appended entry that stands for `index`, None if it is not in this layer."""
        entries = self.entries
        if index < self.floor or not entries or index > entries[-1].index:
            return None
        return entries[bisect_left(entries, index, key=_index)]


@dataclass(slots=True)
class Layer:
    """All that was written between two syncs."""

    partitions: dict[int, PartitionLayer] = field(default_factory=dict)
    meta: dict[str, bytes] = field(default_factory=dict)
    size: int = 0
    """Bytes of the records that were added."""
    rewritten_size: int = 0
    """The approximate memory of the rewritten entries and of the rows that they removed."""
    needs_deletions: bool = False
    """Whether it holds the store's first record of log format 3."""
    has_format_4: bool = False
    """Whether it holds a record with labels, or removes entries from a store that has such records."""
    has_format_5: bool = False
    """Whether it holds the store's first record of log format 5."""

    def __bool__(self) -> bool:
        return bool(self.partitions or self.meta)

    def of(self, partition: int) -> PartitionLayer:
        """The partition's mutable part of this layer."""
        share = self.partitions.get(partition)
        if share is None:
            share = self.partitions[partition] = PartitionLayer()
        return share


class Overlay:
    """A read view of one partition through all layers, newest first."""

    def __init__(self, layers: Sequence[Layer], partition: int) -> None:
        self._shares: list[tuple[PartitionLayer, int]] = []
        bound = INDEX_MAX
        for layer in layers:
            share = layer.partitions.get(partition)
            if share is not None:
                self._shares.append((share, bound))
                bound = min(bound, share.floor)
        self.bound = bound
        """The database is valid only below this index."""

    def entry(self, index: int) -> Entry | None:
        """The entry at `index`, None if only the database can have it."""
        for share, bound in self._shares:
            if index < bound and (entry := share.replacement(index) or share.entry(index)) is not None:
                return entry
        return None

    def replacement(self, index: int) -> Entry | None:
        """The rewritten entry that stands for `index`, None if the layers have none."""
        for share, bound in self._shares:
            if index < bound and (entry := share.replacement(index)) is not None:
                return entry
        return None

    def index_of_position(self, position: int) -> int | None:
        """The index of the entry that holds a position, None if only the database can know."""
        for share, bound in self._shares:
            at = bisect_right(share.rewritten, position, key=lambda new: new.entry.first_position)
            rewritten = [new.entry for new in share.rewritten[at - 1 : at]]
            for entry in chain(rewritten, reversed(share.entries)):
                if entry.index < bound and entry.first_position <= position < entry.next_position:
                    return entry.index
        return None

    def is_removed(self, index: Index, row: IndexRow) -> bool:
        """Whether a rewrite has removed this row, which the database or a layer may still hold."""
        return any(
            row in share.removed.get((index, row[0]), ()) and row[index.at] < bound
            for share, bound in self._shares
            if share.removed
        )

    def removed_count(self, index: Index, name: str | bytes) -> int:
        """An upper bound for the removed rows of a stream, a tag or a label."""
        return sum([len(share.removed.get((index, name), ())) for share, _ in self._shares])

    def entries(self) -> list[Entry]:
        """All entries that lie above the database, ascending, as they were appended."""
        return [e for share, bound in reversed(self._shares) for e in share.entries if e.index < bound]

    def place_of_append(self, first_event_id: bytes) -> Place | None:
        """Where the append with this first event id is, None if only the database can know."""
        for share, bound in self._shares:
            place = share.ids.get(first_event_id)
            if place is not None and place.index < bound:
                return place
        return None

    def slices(self, stream: str) -> list[StreamSlice]:
        """The stream's slices above the database, ascending."""
        return self.slices_in(SLICES, stream)

    def slices_in(self, index: Index, name: str | bytes) -> list[Any]:
        """The slices of a stream, a tag or a label above the database, ascending."""
        layers = [(share.slices_in(index).get(name, ()), bound) for share, bound in self._shares]
        return list(_ascending(layers))

    def newest(self, stream: str) -> StreamSlice | None:
        """The stream's newest slice, None if that is in the database (or there is none)."""
        for share, bound in self._shares:
            piece = _newest(share.slices.get(stream, ()), bound)
            if piece is not None:
                return piece
        return None

    def tag_head(self, tag: str) -> TagHead | None:
        """The tag's newest event, None if it is in the database (or there is none)."""
        for share, bound in self._shares:
            piece = _newest(share.tags.get(tag, ()), bound)
            if piece is not None:
                return TagHead(piece.first_number + piece.count - 1, piece.index)
        return None

    def mark(self, name: str, index_max: int) -> MarkAt | None:
        """The mark as the appends up to `index_max` left it, None if only the database can know."""
        for share, bound in self._shares:
            moved = _newest(share.marks.get(name, ()), min(bound, index_max + 1))
            if moved is not None:
                return moved
        return None

    def mark_names(self, prefix: str, after: str, limit: int) -> set[str]:
        """At least the first `limit` such names (`Storage.mark_names`) that are above the database."""
        names: set[str] = set()
        for share, bound in self._shares:
            own = share.mark_names(prefix, after, limit if bound == INDEX_MAX else len(share.marks))
            names.update(name for name in own if share.marks[name][0].index < bound)
        return names

    def index_rows(self, index: Index) -> Iterator[IndexRow]:
        """The rows of one index that are above the database, for verification."""
        for share, bound in self._shares:
            for row in share.rows(index):
                if row[index.at] < bound:
                    yield row

    def streams(self) -> set[str]:
        """The streams with events above the database."""
        return {stream for share, _ in self._shares for stream in share.slices if self.slices(stream)}


def _ascending[Row: StreamSlice | TagSlice | MarkAt](
    layers: Sequence[tuple[Sequence[Row], int]],
) -> Iterator[Row]:
    """The rows of all layers, given newest first with their bounds."""
    for rows, bound in reversed(layers):
        for row in rows:
            if row.index < bound:
                yield row


def _newest[Row: StreamSlice | TagSlice | MarkAt](rows: Sequence[Row], bound: int) -> Row | None:
    """The last row of a layer below `bound`."""
    return next((row for row in reversed(rows) if row.index < bound), None)


def page[Slice: StreamSlice | TagSlice](
    above: Sequence[Slice],
    start: int,
    *,
    forward: bool,
    slices_max: int,
    stored: Callable[[int], Sequence[Slice]],
) -> list[Slice]:
    """The result of `Storage.slices`, from the slice that holds version or number `start`.

    `above` holds the slices in the layers, ascending. `stored(limit)` queries the database for the others.
    """
    if forward:
        newer = [piece for piece in above if piece[0] + piece.count > start]
        older = [] if above and above[0][0] <= start else stored(slices_max)
        return [*older, *newer][:slices_max]
    newer = [piece for piece in reversed(above) if piece[0] <= start]
    left = slices_max - len(newer)
    return [*newer, *(stored(left) if left > 0 else ())][:slices_max]
