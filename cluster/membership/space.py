"""Decides whether a disk has space for the next part of a copy (rule 54).

A *copy* fills a new replica, as tables or by Raft. The receiver measures its disk before each part, so the
decision depends on no estimate of a partition's size, and not on the sender's release.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from allsource.storage.model.packing import Natural

RESERVES_KEPT = 2
"""A copy leaves this many reserves free, so it stops well before the node rejects appends."""
SMALL_BYTES = 4 << 20
"""A copy of up to this size only leaves one reserve free."""
_WRITES = 2
"""A part is in the write-ahead log and in a table at the same time."""


class DiskSpace(NamedTuple):
    """One measurement of a node's disk, in bytes."""

    free: int
    unflushed: int = 0
    """What the store has yet to write from its write buffers."""


class Shortage(NamedTuple):
    """The copies of one node that wait for disk space."""

    partitions: tuple[Natural, ...]
    free_bytes: Natural
    needed_bytes: Natural
    """The free space with which one of them continues."""


class CopySpace:
    """Admits the parts of all copies to one node, and remembers which copies wait."""

    def __init__(self, reserve: int = 0, measure: Callable[[], DiskSpace | None] = lambda: None) -> None:
        """`reserve` is `limits.disk_free_bytes_min`. If `measure` returns None, no copy waits."""
        self._reserve = reserve
        self._measure = measure
        self._received: Counter[int] = Counter()
        """By partition, the bytes that were admitted."""
        self._needs: dict[int, int] = {}
        """By partition that waits, the bytes that must be free after a flush."""
        self.unwritten = 0
        """The admitted bytes that the store has not seen yet. Whoever writes them resets this."""

    def spare_bytes(self) -> int | None:
        """The free space that copies may use; None if it is unknown."""
        disk = self._measure()
        return None if disk is None else max(0, disk.free - disk.unflushed - RESERVES_KEPT * self._reserve)

    def admits(self, partition: int, size: int, rest: int = SMALL_BYTES) -> bool:
        """Whether to store the next `size` bytes of a copy now. `rest` estimates the bytes after them. If
        it is too low, the copy still counts as small only for its first `SMALL_BYTES`."""
        is_small = self._received[partition] + size + rest <= SMALL_BYTES
        if not self.has_room(partition, _WRITES * size, 1 if is_small else RESERVES_KEPT):
            return False
        self._received[partition] += size
        return True

    def has_room(self, partition: int, size: int, reserves: int = RESERVES_KEPT) -> bool:
        """Whether a copy may take `size` bytes now. If not, it counts as waiting."""
        needed = reserves * self._reserve + size
        disk = self._measure()
        if disk is not None and disk.free - disk.unflushed - _WRITES * self.unwritten < needed:
            self._needs[partition] = needed
            return False
        self._needs.pop(partition, None)
        return True

    def forget(self, partition: int) -> None:
        """The copy has ended."""
        self._needs.pop(partition, None)
        self._received.pop(partition, None)

    def shortage(self) -> Shortage | None:
        """The copies that still lack space for the part that was last refused."""
        if not self._needs or (disk := self._measure()) is None:
            return None
        self._needs = {
            p: needed for p, needed in self._needs.items() if disk.free - disk.unflushed < needed
        }
        if not self._needs:
            return None
        return Shortage(tuple(sorted(self._needs)), disk.free, min(self._needs.values()) + disk.unflushed)
