"""The label rows that a node writes after their entry, in steps.

One append can have 65,536 label rows. Hashing and inserting them takes a third of a second, and rocksdict
holds the GIL meanwhile, so no thread can help. Such an entry is written with a marker instead of these
rows. Each step adds some rows, and the last one removes the marker. RocksDB recovers a prefix of its
writes, so after a crash, and in a checkpoint, the markers name all entries whose rows may be missing.
From the first marker until the store is closed, FORMAT says that a start must look for them.

Until its last step, an entry stays in memory and answers lookups itself, so no reader sees a difference.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from itertools import accumulate, chain

from allsource.storage.model.entry import Entry
from allsource.storage.model.index_rows import LABEL_SLICES, Row, label_rows, label_rows_of_part
from allsource.storage.model.log import TagSlice
from allsource.storage.model.partition import tag_of
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.batch import label_count, label_key
from allsource.storage.rocksdb.database import Batch, Database

LABELS_AT_ONCE = 2_048
"""The most labels that a node indexes together with their entries, in about 20 ms."""
STEP_LABELS = 256
"""The labels of one step, which takes about 3 ms."""
BEHIND_LABELS = 1 << 15
"""With a larger backlog, a node proposes nothing."""
LABELS_MAX = 1 << 19
"""With a larger backlog, `write` defers nothing. This bounds the memory of a replica that catches up."""


class _Unindexed:
    """An entry, and how many of its parts have their label rows."""

    def __init__(self, entry: Entry) -> None:
        self.entry, self.parts, self.done = entry, entry.parts, 0
        self.labels = label_count(entry)
        self.positions = list(accumulate((part.count for part in self.parts), initial=entry.first_position))

    @cached_property
    def _parts_by_label(self) -> dict[str, list[int]]:
        numbers: dict[str, list[int]] = {}
        for number, part in enumerate(self.parts):
            for label in part.labels:
                numbers.setdefault(label, []).append(number)
        return numbers

    def slices(self, label: str, tag: str) -> Iterator[TagSlice]:
        for number in self._parts_by_label.get(label, ()):
            part = self.parts[number]
            if not tag:
                yield TagSlice(self.positions[number], part.count, self.entry.index, number)
            elif part.first_tag_number and tag_of(part.stream) == tag:
                yield TagSlice(part.first_tag_number, part.count, self.entry.index, number)


class LabelBacklog:
    """The entries that have a marker. `commit` writes a batch."""

    def __init__(self, database: Database, commit: Callable[[Batch], None]) -> None:
        self._database = database
        self._commit = commit
        self._entries: deque[_Unindexed] = deque()
        self.labels = 0
        """The number of labels in these entries."""

    def marked(self) -> list[tuple[int, int]]:
        """The partition and index of each stored marker."""
        markers = self._database.scan(keys.META, keys.unindexed_key(0, 0)[:1])
        return [(int.from_bytes(key[1:3], "big"), keys.index_of(key)) for key, _ in markers]

    def add(self, entries: Iterable[Entry]) -> None:
        """Take over entries whose markers are written."""
        self._entries += map(_Unindexed, entries)
        self._count()

    def forget(self, partitions: Iterable[int]) -> None:
        """These partitions were dropped, with their markers."""
        dropped = set(partitions)
        self._entries = deque(each for each in self._entries if each.entry.partition not in dropped)
        self._count()

    def _count(self) -> None:
        self.labels = sum(each.labels for each in self._entries)

    def step(self) -> None:
        """Write some rows of the oldest entry, if there is one."""
        if self._entries:
            self._advance(self._entries[0], STEP_LABELS)

    def finish(self, is_needed: Callable[[Entry], bool] = lambda entry: True) -> None:
        """Write all rows of these entries now. Do so before they are truncated or replaced."""
        for each in [each for each in self._entries if is_needed(each.entry)]:
            self._advance(each, each.labels + 1)

    def _advance(self, unindexed: _Unindexed, labels: int) -> None:
        batch, handles = self._database.batch(), self._database.handles
        entry, number = unindexed.entry, unindexed.done
        while labels > 0 and number < len(unindexed.parts):
            part = unindexed.parts[number]
            value = keys.pack_tag_slice(entry.index, number, part.count)
            for row in label_rows_of_part(part, unindexed.positions[number], entry.index, number):
                batch.put(label_key(entry.partition, row), value, handles[keys.TAGS])
            labels, number = labels - len(part.labels), number + 1
        if is_last := number == len(unindexed.parts):
            batch.delete(keys.unindexed_key(entry.partition, entry.index), handles[keys.META])
        self._commit(batch)
        unindexed.done = number
        if is_last:
            self._entries.remove(unindexed)
            self._count()

    def with_slices(
        self, stored: list[TagSlice], partition: int, label: str, tag: str, start: int, *, forward: bool
    ) -> list[TagSlice]:
        """A stored page of `Storage.label_slices`, merged with the slices of the backlog. The caller cuts
        it to the length of a page."""
        own = [each.slices(label, tag) for each in self._entries if each.entry.partition == partition]
        wanted = [
            piece
            for piece in chain.from_iterable(own)
            if (piece.first_number + piece.count > start if forward else piece.first_number <= start)
        ]
        return sorted({*stored, *wanted}, reverse=not forward)

    def with_rows(self, stored: Iterable[Row], partition: int) -> Iterator[Row]:
        """The stored rows of `LABEL_SLICES`, completed by those of the backlog."""
        own = {each.entry.index: each.entry for each in self._entries if each.entry.partition == partition}
        at = LABEL_SLICES.at
        yield from (row for row in stored if row[at] not in own)
        for entry in own.values():
            yield from label_rows(entry)
