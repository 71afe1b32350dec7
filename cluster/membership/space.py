"""Disk space: how full a machine is (rule 55), and whether the next part of a copy fits (rule 54).

A *copy* fills a new replica, as tables or by Raft. The receiver measures its disk before each part, so the
decision depends on no estimate of a partition's size.
"""

from collections import Counter
from collections.abc import Callable, Collection
from typing import NamedTuple

from allsource.storage.model.packing import Natural

RESERVES_KEPT = 2
"""A copy leaves this many reserves free, so it stops well before the node rejects appends."""
SMALL_BYTES = 4 << 20
"""A copy of up to this size only leaves one reserve free."""
_WRITES = 2
"""A part is in the write-ahead log and in a table at the same time."""
_TIGHT_BELOW, _ROOMY_FROM = 1 / 10, 1 / 4
"""The free space above the kept reserves, as a share of what a machine stores."""


class DiskReport(NamedTuple):
    """A node's disk, in its heartbeats."""

    free_bytes: Natural
    """Less the working space for compactions, and what the store has yet to write from its buffers."""
    total_bytes: Natural
    reserve_bytes: Natural
    reclaimable_bytes: Natural = 0
    """What the store is about to free, such as the files of dropped replicas."""
    growth_bytes_per_s: Natural = 0
    is_checkpointed: bool = False
    """Checkpoints, or snapshots of the file system, keep a drop from freeing most of its space."""


class SpaceReport(NamedTuple):
    """What a node's heartbeats say about its space. A field is None if its backend cannot measure it."""

    replica_bytes: tuple[tuple[Natural, Natural], ...] | None = None
    """Each partition of which it holds anything, with the bytes."""
    disk: DiskReport | None = None


NOT_MEASURED = SpaceReport()


class Space(NamedTuple):
    """The disk of one machine, in bytes."""

    free: int
    reserve: int
    stored: int
    """What its replicas take."""
    reclaimable: int = 0
    total: int = 0
    """The size of the file system; 0 if it is unknown."""
    growth_per_s: int = 0
    is_checkpointed: bool = False

    @classmethod
    def of(cls, disks: Collection[DiskReport], stored: int) -> Space:
        """From the reports of the machine's processes. They measure at different times, so space that one
        has just freed may be in no other's report."""
        free, total, reserve, reclaimable, growth, kept = zip(*disks, strict=True)
        freed = max(disk.free_bytes + disk.reclaimable_bytes for disk in disks) - sum(reclaimable)
        return cls(
            max(min(free), freed),
            max(reserve),
            stored,
            sum(reclaimable),
            max(total),
            sum(growth),
            any(kept),
        )

    @property
    def available(self) -> int:
        """The free space once the stores have freed what they can."""
        return self.free + self.reclaimable

    @property
    def spare(self) -> int:
        """How much of that copies may use. Negative where rule 54 stops them."""
        return self.available - RESERVES_KEPT * self.reserve

    @property
    def is_tight(self) -> bool:
        """Whether the machine should give replicas away."""
        return self.spare < self.stored * _TIGHT_BELOW

    @property
    def is_roomy(self) -> bool:
        """Whether the machine may take replicas that could also stay where they are."""
        return self.spare >= self.stored * _ROOMY_FROM

    def with_more(self, size: int) -> Space:
        """The space after storing `size` more bytes, or fewer if it is negative."""
        return self._replace(free=self.free - size, stored=self.stored + size)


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
