"""The part of `Storage` that the real node code and scavenging need, on the simulated disk."""

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from allsource.storage.interface import INDEX_MAX, Refusal
from allsource.storage.model.entry import Entry, Place
from allsource.storage.model.errors import DiskFull, Unavailable
from allsource.storage.model.log import MarkAt, PartitionState, StreamHead, StreamSlice, TagHead, TagSlice
from tests.simulation.disk import Rewrite

if TYPE_CHECKING:
    from tests.simulation.node import SimNode


class NodeLog:
    """One process's part of `Storage`."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self.partition_count = node.plan.partitions
        self.has_format_4 = bool(node.plan.timed_writers or node.plan.conditional_writers)

    def pressure(self) -> Refusal | None:
        return Refusal(DiskFull, "no room") if self._node.is_full else None

    @property
    def has_deletions(self) -> bool:
        return self._node.disk.has_deletions

    def head(self, partition: int, stream: str) -> StreamHead | None:
        slices = self._node.disk.index[partition].slices.get(stream)
        if not slices:
            return None
        first, last = slices[0], slices[-1]
        return StreamHead(
            last.first_version + last.count - 1, last.index, first.timestamp_us, last.timestamp_us
        )

    def tag_head(self, partition: int, tag: str) -> TagHead | None:
        slices = self._node.disk.index[partition].tag_slices.get(tag)
        return TagHead(slices[-1].first_number + slices[-1].count - 1, slices[-1].index) if slices else None

    def mark(self, partition: int, name: str, *, index_max: int = INDEX_MAX) -> MarkAt | None:
        return self._node.disk.index[partition].mark(name, index_max)

    def mark_names(self, partition: int, prefix: str, after: str, limit: int) -> list[str]:
        names = self._node.disk.index[partition].marks
        return sorted(name for name in names if name.startswith(prefix) and name > after)[:limit]

    def place_of_append(self, partition: int, first_event_id: bytes) -> Place | None:
        place = self._node.disk.index[partition].appends.get(first_event_id)
        if place is None and first_event_id in self._node.invariants.window.expired:
            raise Unavailable("no request outlives the deduplication window")
        return place

    def entries_at(self, partition: int, indexes: Sequence[int], bytes_max: int = 0) -> list[Entry]:
        return [self._node.disk.view[partition].entries[index - 1] for index in indexes]

    def entries(self, partition: int, first: int, last: int, bytes_max: int) -> list[Entry]:
        return self._node.disk.entries(partition, first, last, bytes_max)

    def index_of_position(self, partition: int, position: int) -> int | None:
        entries = self._node.disk.view[partition].entries
        return next((e.index for e in entries if e.first_position <= position < e.next_position), None)

    def slices(
        self, partition: int, stream: str, from_version: int, *, forward: bool, slices_max: int
    ) -> list[StreamSlice]:
        found = self._node.disk.index[partition].slices.get(stream, [])
        return _wanted(found, from_version, forward)[:slices_max]

    def tag_slices(
        self, partition: int, tag: str, from_number: int, *, forward: bool, slices_max: int
    ) -> list[TagSlice]:
        found = self._node.disk.index[partition].tag_slices.get(tag, [])
        return _wanted(found, from_number, forward)[:slices_max]

    def label_slices(
        self, partition: int, label: str, tag: str, from_number: int, *, forward: bool, slices_max: int
    ) -> list[TagSlice]:
        disk = self._node.disk
        rows = _wanted(disk.index[partition].tag_slices.get(tag, []), from_number, forward)
        entries = disk.view[partition].entries
        labelled = (row for row in rows if label in entries[row.index - 1].parts[row.part].labels)
        return list(islice(labelled, slices_max))

    def load(self, partition: int) -> PartitionState:
        return self._node.disk.load(partition)

    def rewrite(self, partition: int, entries: Sequence[Entry], meta: Mapping[str, bytes]) -> None:
        self._node.invariants.rewriting(self._node, partition, entries)
        self._node.disk.rewrite(Rewrite(partition, tuple(entries), dict(meta)))

    def get_meta(self, key: str) -> bytes | None:
        return next((one.meta[key] for one in self._node.disk.view.values() if key in one.meta), None)


def _wanted[S: (StreamSlice, TagSlice)](slices: Sequence[S], number: int, forward: bool) -> list[S]:
    """The slices from the one that contains the number onwards."""
    if forward:
        return [piece for piece in slices if piece[0] + piece[1] > number]
    return [piece for piece in reversed(slices) if piece[0] <= number]
