"""Counts the bytes that each partition writes, for `sizes`. Every write runs this, so it is compiled."""

from collections import Counter, deque
from collections.abc import Sequence
from typing import Final

from allsource.storage.model.entry import Entry
from allsource.storage.model.log import PartitionWrite

_SLICE_BYTES: Final = 1 << 20
_SLICES_MAX: Final = 1024
_ENTRY_BYTES: Final = 40
"""What a write buffer adds to a record."""


class WrittenBytes:
    """Which partitions the newest bytes of some write buffers belong to, in slices of their history."""

    def __init__(self) -> None:
        self.total = 0
        self._slices: deque[tuple[int, dict[int, int]]] = deque(maxlen=_SLICES_MAX)
        """Newest first: the `total` at which a slice begins, and its bytes by partition."""
        self.begin_slice()

    def begin_slice(self) -> None:
        """Keep the next bytes apart from the earlier ones."""
        self._newest: dict[int, int] = {}
        self._full_at = self.total + _SLICE_BYTES
        self._slices.appendleft((self.total, self._newest))

    def add(self, partition: int, size: int) -> None:
        """Count bytes that the partition has just written."""
        self._newest[partition] = self._newest.get(partition, 0) + size
        self.total += size
        if self.total >= self._full_at:
            self.begin_slice()

    def forget(self, partition: int) -> None:
        """Stop counting the partition's bytes so far."""
        for _, sizes in self._slices:
            sizes.pop(partition, None)

    def since(self, total: int) -> Counter[int]:
        """By partition, the bytes after that `total`."""
        found: Counter[int] = Counter()
        end = self.total
        for start, sizes in self._slices:
            if end <= total:
                break
            for partition, size in sizes.items():
                found[partition] += size * (end - max(start, total)) // max(1, end - start)
            end = start
        return found


class Written:
    """What a store has sent to its write buffers."""

    def __init__(self) -> None:
        self.entries, self.rows = WrittenBytes(), WrittenBytes()

    def add_appended(self, appended: list[tuple[PartitionWrite, int]]) -> None:
        """Count `BatchBuilder.appended`."""
        for write, batch_bytes in appended:
            self.rows.add(write.partition, batch_bytes - self.add_entries(write.partition, write.entries))

    def add_entries(self, partition: int, entries: Sequence[Entry]) -> int:
        """Count entries without their index rows. Returns the size of their records."""
        size = 0
        for entry in entries:
            size += len(entry.record)
        self.entries.add(partition, size + _ENTRY_BYTES * len(entries))
        return size
