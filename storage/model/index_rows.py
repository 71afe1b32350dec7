"""The rows of a partition's indexes, and their comparison with the log.

A verification must find a single wrong row among millions. Looking up every expected row would cause random
reads, and holding all rows would take unbounded memory. Instead, the log and the index are each scanned
once: keys are hashed into a few thousand buckets, and the row hashes in each bucket are summed. Only the
buckets whose sums differ are read again and compared row by row.

In a row, `index` is the log index of an entry, and `part` and `append` count from 0 within that entry. A
mark has a row for each move. A filler (rule 113) has no rows.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import filterfalse
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple

from allsource.storage.model.entry import Entry, Part, Place, is_filler, with_content
from allsource.storage.model.log import MarkAt, StreamSlice, TagSlice
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.partition import tag_of

BUCKETS = 1 << 12
BUCKETS_LISTED = 64
"""The maximum number of differing buckets that are compared row by row. It bounds memory use."""
_EMPTY_HASH = blake2b(digest_size=16)

type Row = tuple[Any, ...]


class Index(NamedTuple):
    """The columns of one of a partition's indexes, in order."""

    name: str
    key: tuple[str, ...]
    """The columns of the unique key."""
    value: tuple[str, ...]

    @property
    def at(self) -> int:
        """The number of the column that holds the log index."""
        return (*self.key, *self.value).index("index")


SLICES = Index("versions", ("stream", "version"), ("count", "index", "part", "timestamp_us"))
"""Finds a stream's events. Each row is a *slice*: the versions of one part, and where the log has that
part."""
IDS = Index("event ids", ("id",), ("index", "append"))
TAG_SLICES = Index("tags", ("tag", "number"), ("count", "index", "part"))
MARKS = Index("marks", ("mark", "index", "append"), ("position", "generation"))
LABEL_SLICES = Index("labels", ("digest", "number"), ("count", "index", "part"))
"""Finds the parts with a label, by `label_digest` and by position or tag number."""
INDEXES = (SLICES, IDS, TAG_SLICES, MARKS, LABEL_SLICES)


def label_digest(label: str, tag: str) -> bytes:
    """The 16 bytes under which a label is indexed, within a tag or, for "", within its partition.

    A database copies keys to places from which they cannot be erased, such as its own log and statistics.
    So no index holds a label's text.
    """
    hashed = _EMPTY_HASH.copy()  # quicker than a constructor with options
    hashed.update(f"{tag}\0{label}".encode())
    return hashed.digest()


def label_rows(entry: Entry) -> list[Row]:
    """The rows that `LABEL_SLICES` must hold for an entry."""
    return [row for place, part in _labelled_parts(entry) for row in label_rows_of_part(part, *place)]


def label_rows_of_part(part: Part, position: int, index: int, number: int) -> list[Row]:
    """The label rows of the part that begins at `position`, and has this `number` in entry `index`."""
    count, tag_number = part.count, part.first_tag_number
    rows: list[Row] = [(label_digest(label, ""), position, count, index, number) for label in part.labels]
    if tag_number:
        tag = tag_of(part.stream)
        rows += [(label_digest(label, tag), tag_number, count, index, number) for label in part.labels]
    return rows


def rows_of(entry: Entry) -> tuple[list[Row], ...]:
    """The rows that each of `INDEXES` must hold for an entry."""
    return (*_rows_except_labels(entry), label_rows(entry))


def _rows_except_labels(entry: Entry) -> tuple[list[Row], ...]:
    slices: list[Row] = []
    ids: list[Row] = []
    tag_slices: list[Row] = []
    marks: list[Row] = []
    index, part_number = entry.index, 0
    for ordinal, append in enumerate(entry.appends):
        for part in append.parts:
            if not is_filler(part):
                slices.append(
                    (part.stream, part.first_version, part.count, index, part_number, entry.timestamp_us)
                )
                ids.append((part.first_id, index, ordinal))
            if part.first_tag_number:
                tag_slices.append(
                    (tag_of(part.stream), part.first_tag_number, part.count, index, part_number)
                )
            part_number += 1
        for name, position, generation in append.marks:
            marks.append((name, index, ordinal, position, generation))
    return slices, ids, tag_slices, marks


def removed_rows(old: Iterable[Entry], new: Entry) -> list[list[Row]]:
    """The rows that each of `INDEXES` loses when scavenging replaces the entries `old` with `new`."""
    kept = _rows_except_labels(new)
    kept_labels = {place: set(part.labels) for place, part in _labelled_parts(new)}
    removed: list[list[Row]] = [[] for _ in kept]
    labels: list[Row] = []
    for entry in old:
        for lost, rows, stay in zip(removed, _rows_except_labels(entry), kept, strict=True):
            if rows != stay:  # clearing changes no row, and a gap has none
                lost += filterfalse(set(stay).__contains__, rows) if stay else rows
        for place, part in _labelled_parts(entry):  # only the labels that go are hashed
            if gone := [label for label in part.labels if label not in kept_labels.get(place, ())]:
                labels += label_rows_of_part(with_content(part, part.chunks, tuple(gone)), *place)
    return [*removed, labels]


def _labelled_parts(entry: Entry) -> Iterator[tuple[tuple[int, int, int], Part]]:
    """Yield `((position, log index, number in the entry), part)` for each part with labels."""
    position = entry.first_position
    for number, part in enumerate(entry.parts if entry.has_format_4 else ()):  # lower formats lack labels
        if part.labels:
            yield (position, entry.index, number), part
        position += part.count


@dataclass(slots=True)
class MemoryIndexes:
    """A partition's indexes in memory. Each list is in log order."""

    slices: dict[str, list[StreamSlice]] = field(default_factory=dict)
    ids: dict[bytes, Place] = field(default_factory=dict)
    tags: dict[str, list[TagSlice]] = field(default_factory=dict)
    marks: dict[str, list[MarkAt]] = field(default_factory=dict)
    """Every move of every mark, by its name."""
    mark_order: list[str] = field(default_factory=list)
    """The names of the marks, sorted."""
    labels: dict[bytes, list[TagSlice]] = field(default_factory=dict)
    """By `label_digest`."""

    def index(self, entry: Entry) -> None:
        """Add the rows of the next entry. It does not use `rows_of`, so that a verification compares two
        independent results."""
        index, part_number = entry.index, 0
        for ordinal, append in enumerate(entry.appends):
            for part in append.parts:
                if part.chunks or not is_filler(part):  # the first test only saves the call
                    piece = part.first_version, part.count, index, part_number, entry.timestamp_us
                    self.slices.setdefault(part.stream, []).append(new_tuple(StreamSlice, piece))
                    self.ids[part.first_id] = new_tuple(Place, (index, ordinal))
                if part.first_tag_number:
                    numbers = TagSlice(part.first_tag_number, part.count, index, part_number)
                    self.tags.setdefault(tag_of(part.stream), []).append(numbers)
                part_number += 1
            for name, position, generation in append.marks:
                if name not in self.marks:
                    insort(self.mark_order, name)
                self.marks.setdefault(name, []).append(MarkAt(position, generation, index, ordinal))
        if entry.has_format_4:
            for digest, *fields in label_rows(entry):
                self.labels.setdefault(digest, []).append(TagSlice(*fields))

    def remove(self, rows: Iterable[Iterable[Row]]) -> None:
        """Remove these rows from each of `INDEXES`."""
        slices, ids, tags, marks, labels = rows
        for stream, version, *_ in slices:
            _remove(self.slices, stream, version, itemgetter(0))
        for tag, number, *_ in tags:
            _remove(self.tags, tag, number, itemgetter(0))
        for digest, number, *_ in labels:
            _remove(self.labels, digest, number, itemgetter(0))
        for name, index, ordinal, *_ in marks:
            _remove(self.marks, name, (index, ordinal), attrgetter("index", "ordinal"))
            if name not in self.marks:
                del self.mark_order[bisect_left(self.mark_order, name)]
        for first_id, *place in ids:
            if self.ids.get(first_id) == tuple(place):  # otherwise a later append has reused the id
                del self.ids[first_id]

    def mark_names(self, prefix: str, after: str, limit: int) -> list[str]:
        """Up to `limit` names of marks that have the prefix and sort after `after`."""
        at = max(bisect_left(self.mark_order, prefix), bisect_right(self.mark_order, after))
        return [name for name in self.mark_order[at : at + limit] if name.startswith(prefix)]

    def rows(self, kind: Index) -> Iterator[Row]:
        """All rows of one index."""
        if kind is IDS:
            return ((first_id, *place) for first_id, place in self.ids.items())
        if kind is MARKS:
            return (
                (name, move.index, move.ordinal, move.position, move.generation)
                for name, moves in self.marks.items()
                for move in moves
            )
        return ((name, *piece) for name, pieces in self.slices_in(kind).items() for piece in pieces)

    def slices_in(self, kind: Index) -> Mapping[Any, list[Any]]:
        """The slices of `SLICES`, `TAG_SLICES` or `LABEL_SLICES`, by the index's first column."""
        return self.slices if kind is SLICES else self.tags if kind is TAG_SLICES else self.labels


def _remove(lists: dict[Any, list[Any]], name: Any, key: Any, key_of: Callable[[Any], Any]) -> None:
    """Remove the item with this key from the sorted list `lists[name]`, and the list if it is then
    empty."""
    items = lists[name]
    del items[bisect_left(items, key, key=key_of)]
    if not items:
        del lists[name]


class Sums:
    """A fixed-size digest of an index: one sum of row hashes per bucket."""

    def __init__(self, kind: Index) -> None:
        self.kind = kind
        self._sums = [0] * BUCKETS

    def add(self, rows: Iterable[Row]) -> None:
        """Add rows, in any order."""
        sums, width = self._sums, len(self.kind.key)
        for row in rows:
            sums[hash(row[:width]) % BUCKETS] += hash(row)

    def differ(self, other: Sums) -> list[int]:
        """The buckets in which the two digests differ."""
        pairs = zip(self._sums, other._sums, strict=True)
        return [bucket for bucket, (first, another) in enumerate(pairs) if first != another]


def contradictions(
    expected: Sums, from_log: Callable[[], Iterable[Row]], stored: Callable[[], Iterable[Row]]
) -> Iterator[str]:
    """Yield a message for each wrong, missing or extra row.

    `from_log` scans the rows that follow from the log, and `expected` is their digest. `stored` scans the
    index. If the digests differ, both sides are scanned again.
    """
    kind, stored_sums = expected.kind, Sums(expected.kind)
    stored_sums.add(stored())
    if buckets := stored_sums.differ(expected):
        yield from _compare(kind, frozenset(buckets[:BUCKETS_LISTED]), from_log(), stored())
    if len(buckets) > BUCKETS_LISTED:
        yield (
            f"the index of {kind.name} differs in {len(buckets)} of {BUCKETS} hash buckets; only the"
            f" rows of {BUCKETS_LISTED} are listed"
        )


def _compare(
    kind: Index, buckets: frozenset[int], from_log: Iterable[Row], stored: Iterable[Row]
) -> Iterator[str]:
    width = len(kind.key)
    stored_values = {key: row[width:] for row in stored if hash(key := row[:width]) % BUCKETS in buckets}
    seen = set()
    for row in from_log:
        if hash(key := row[:width]) % BUCKETS in buckets:
            seen.add(key)
            if (value := stored_values.get(key)) != row[width:]:
                yield _contradiction(kind, key, value, row[width:])
    for key, value in stored_values.items():
        if key not in seen:
            yield _contradiction(kind, key, value, None)


def _contradiction(kind: Index, key: Row, stored: Row | None, from_log: Row | None) -> str:
    holds, says = (_describe(kind.value, value) if value else "nothing" for value in (stored, from_log))
    return f"{_describe(kind.key, key)}: the index of {kind.name} holds {holds}, the log says {says}"


def _describe(names: Iterable[str], values: Row) -> str:
    shown = [value.hex() if isinstance(value, bytes) else repr(value) for value in values]
    return ", ".join([f"{name} {value}" for name, value in zip(names, shown, strict=True)])
