"""Detects a nearly full disk or an imminent write stall.

RocksDB blocks its writer when flushes or compactions lag, and fails permanently if the disk fills up during
a write. That writer is the event loop, which also sends heartbeats. The node therefore checks here before
it assigns versions. It rejects appends while space remains for entries that another leader has already
sent, and for appends of a higher `Priority`. It rejects those at the *floor*, which is half of the reserve.
All these limits apply to the usable space (`working_space`). Only the small, *essential* writes that can
end a shortage may use whatever is free: votes, changes of the cluster map, and drops.
"""

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from time import monotonic
from typing import NamedTuple

from allsource.config.resources import KEEP_FREE_VARIABLE, withheld_bytes
from allsource.storage.interface import Refusal
from allsource.storage.model.appends.priority import Priority
from allsource.storage.model.errors import DiskFull, Overloaded
from allsource.storage.rocksdb.database import Database
from allsource.storage.rocksdb.keys import COLUMN_FAMILIES
from allsource.storage.rocksdb.options import MEMTABLES_MAX
from allsource.storage.rocksdb.working_space import Usable, UsableSpace

_LOOK_EVERY_S = 0.02
_DISK_EVERY_S = 0.1
# Half of the write buffers waiting to be flushed: at 300 MB/s the other half is a second's work.
_IMMUTABLE_MAX = MEMTABLES_MAX // 2
# Reads consult every file of level 0; many of them mean that compaction does not keep up.
_LEVEL0_MAX = 64
# The limit for a family with compaction disabled (`repair`): slow reads are better than no writes.
_LEVEL0_UNCOMPACTED_MAX = 2048
# Assume free space until the first measurement. A write that does not fit fails anyway.
_UNKNOWN = 1 << 62
# The usable space that appends of these priorities need, in multiples of the floor.
_BOOKKEEPING_FLOORS = 1.5
_MEMBERSHIP_FLOORS = 1.125
LAST_BYTES = 128 << 10
"""What even essential writes and `reclaim` leave free, for RocksDB's MANIFEST, options and log messages."""

# RocksDB creates a file for each flush, compaction and write-ahead log. New appends need the first number
# of free inodes, and other entries the second: 40 files last for some minutes of flushing.
_INODES_MIN = 128
_INODES_FLOOR = 40


class FreeSpace(NamedTuple):
    """The free bytes and inodes that this user has on a file system."""

    free_bytes: int
    inodes: int
    withheld: int = 0
    """Further free bytes, which only essential writes may use (`withheld_bytes`)."""


def room(path: Path) -> FreeSpace:
    """The free space on the file system of `path`. Dynamically allocated inodes count as unlimited."""
    stat = os.statvfs(path)
    free = stat.f_bavail * stat.f_frsize
    withheld = min(free, withheld_bytes(path))
    return FreeSpace(free - withheld, stat.f_favail if stat.f_files else _UNKNOWN, withheld)


def free_bytes(path: Path) -> int:
    """Bytes that this user may still write on the file system of `path`."""
    return room(path).free_bytes


class Claim(NamedTuple):
    """The space that the running step of `reclaim` needs."""

    size: int
    written_max: int
    """Up to this total of admitted entries, they cannot have taken that space."""


class Pressure:
    """Decides on backpressure. It polls RocksDB at most every 20 ms, and the disk every 100 ms."""

    def __init__(
        self,
        database: Database,
        disk_free_bytes_min: int,
        *,
        clock: Callable[[], float] = monotonic,
        measure: Callable[[Path], FreeSpace] = room,
    ) -> None:
        self.uncompacted: Collection[str] = ()
        """The families that may not be compacted."""
        self._database = database
        self.disk_free_bytes_min = disk_free_bytes_min
        self.floor_bytes = disk_free_bytes_min // 2
        self._last_bytes = min(self.floor_bytes, LAST_BYTES)
        self._claim = Claim(0, 0)
        self.written = 0
        """The bytes of all entries that were admitted."""
        self._refused = 0
        """The size of the latest entries if they were refused, or 0."""
        self._is_reclaiming = False
        self._awaits_floor: Callable[[], None] | None = None
        self._clock = clock
        self._measure = measure
        self._usable_space = UsableSpace(database)
        self._free = self._inodes = _UNKNOWN
        self._withheld = 0
        self._set_aside = 0
        """How much of `_free` is working space."""
        self._refusal: Refusal | None = None
        self._look_at = self._disk_at = float("-inf")

    @property
    def _usable(self) -> int:
        return self._free - self._set_aside

    def usable_bytes(self, free: int) -> Usable:
        """The usable space, given the free space that was measured just now."""
        return self._usable_space.of(free, self._claim.size)

    def refusal(self) -> Refusal | None:
        """Why new appends must be rejected now, or None."""
        now = self._clock()
        if now >= self._look_at:
            self._look_at = now + _LOOK_EVERY_S
            self._poll_disk(now)
            self._refusal = self._low_space() or self._stall()
        return self._refusal

    def refuses(self, size: int) -> str | None:
        """Why even replicated entries of `size` bytes must be rejected, or None.

        This limit is lower than that of `refusal`. The space between them is for those entries.
        """
        self._poll_disk(self._clock())
        if self._free - size < self._kept_bytes(size):
            self._refused = size
            return self._free_bytes_text()
        if self._inodes < _INODES_FLOOR:
            return f"{self._inodes} inodes are free on the disk of {self._database.path}"
        self._free -= size  # an estimate until the next measurement
        self.written += size
        self._refused = 0
        return None

    def refuses_essential(self, size: int) -> str | None:
        """Why even an essential write of `size` bytes must be rejected, or None."""
        self._poll_disk(self._clock())
        if self._free + self._withheld - size < self._last_bytes:
            return self._free_bytes_text()
        self._free -= size
        return None

    def _kept_bytes(self, size: int) -> int:
        """The free space that these entries must leave. A node that catches up would otherwise take what
        each step of `reclaim` frees, before the next step can use it."""
        waits = self._is_reclaiming and self._refused
        kept = self._set_aside + (self.disk_free_bytes_min if waits else self.floor_bytes)
        claim = self._claim
        return max(kept, claim.size) if self.written + size > claim.written_max else kept

    def _free_bytes_text(self) -> str:
        return (
            f"{max(self._free, 0)} bytes are free on the disk of {self._database.path}{self._kept_text()}"
        )

    def _kept_text(self) -> str:
        return f", and compactions need {mib} MiB" if (mib := self._set_aside >> 20) else ""

    def missing_bytes(self, awaited: int) -> int:
        """See `OnLocalDisk`. `awaited` is the free space for which `reclaim` waits, or 0."""
        self._poll_disk(self._clock())
        needed = max(awaited, self._set_aside + self.floor_bytes + self._refused)
        if self._free >= needed or (self._is_reclaiming and not awaited):
            return 0
        return max(needed, self._set_aside + self.disk_free_bytes_min) - self._free

    def rewritable_bytes(self) -> int:
        """The usable space above the floor, where rewrites are rejected."""
        self._poll_disk(self._clock())
        return self._usable - self.floor_bytes

    def once_above_floor(self, call: Callable[[], None]) -> None:
        """Make the call as soon as the floor and the working space are free, which may be now."""
        self._awaits_floor = call
        self._poll_disk(self._clock())
        self._disk_at = float("-inf")

    def spare_bytes(self, free: int) -> int:
        """How much of `free` can be used without rejecting a kind of write that is accepted now."""
        return free - (self.disk_free_bytes_min if free > self.disk_free_bytes_min else self.floor_bytes)

    @contextmanager
    def reclaiming(self) -> Iterator[None]:
        """While the block frees space, entries that were refused wait until appends are accepted again."""
        self._is_reclaiming = True
        try:
            yield
        finally:
            self._is_reclaiming = False

    @contextmanager
    def claiming(self, size: int, free: int) -> Iterator[None]:
        """Keep `size` of the `free` bytes for the block. An entry is in the write-ahead log and in a table
        at the same time, so entries get half of the rest."""
        self._claim = Claim(size, self.written + (free - size) // 2)
        try:
            yield
        finally:
            self._claim = Claim(0, 0)

    def _poll_disk(self, now: float) -> None:
        if now >= self._disk_at:
            self._disk_at = now + _DISK_EVERY_S
            self._database.fit_cache()  # a store has no other periodic call
            try:
                self._free, self._inodes, self._withheld = self._measure(self._database.path)
            except OSError:
                # Keep the last measurement. If the disk has failed, the next write or sync reports it.
                return
            self._set_aside = max(0, self._free - self.usable_bytes(self._free).now)
            if self._awaits_floor is not None and self._usable >= self.floor_bytes:
                call, self._awaits_floor = self._awaits_floor, None
                call()

    def _low_space(self) -> Refusal | None:
        if self._inodes < _INODES_MIN:
            left = f"{self._inodes} inodes free (files it can hold)"
        elif self._usable < self.disk_free_bytes_min:
            free, reserve = max(self._usable, 0) >> 20, self.disk_free_bytes_min >> 20
            left = f"{free} MiB free, {reserve} MiB must stay free"
            if working := self._set_aside >> 20:
                left += f" (compactions need another {working} MiB)"
            if self._withheld:
                left += f" ({KEEP_FREE_VARIABLE} withholds another {self._withheld >> 20} MiB)"
        else:
            return None
        return Refusal(DiskFull, f"the disk is full: {left}", self._refused_priority())

    def _refused_priority(self) -> Priority:
        """The highest priority that a nearly full disk rejects. Every priority stops before `refuses` or
        `refuses_essential` applies to it, because a replica that cannot write serves no reads either."""
        if self._free + self._withheld < 2 * self._last_bytes or self._stall_reason() is not None:
            return Priority.CLUSTER_MAP
        if self._has_less_than(_MEMBERSHIP_FLOORS):
            return Priority.MEMBERSHIP
        return Priority.BOOKKEEPING if self._has_less_than(_BOOKKEEPING_FLOORS) else Priority.EVENTS

    def _has_less_than(self, floors: float) -> bool:
        return self._usable <= floors * self.floor_bytes or self._inodes <= floors * _INODES_FLOOR

    def _stall(self) -> Refusal | None:
        reason = self._stall_reason()
        return None if reason is None else Refusal(Overloaded, f"the disk does not keep up: {reason}")

    def _files_max(self, family: str) -> int:
        return _LEVEL0_UNCOMPACTED_MAX if family in self.uncompacted else _LEVEL0_MAX

    def _stall_reason(self) -> str | None:
        db = self._database.db
        if db.property_int_value("rocksdb.is-write-stopped"):
            return "writes are stopped"
        if db.property_int_value("rocksdb.actual-delayed-write-rate"):
            return "writes are slowed down"
        for name in COLUMN_FAMILIES:
            family = self._database.families[name]
            waiting = family.property_int_value("rocksdb.num-immutable-mem-table") or 0
            if waiting >= _IMMUTABLE_MAX:
                return f"{waiting} write buffers of {name} wait to be flushed"
            files = int(family.property_value("rocksdb.num-files-at-level0") or 0)
            if files >= self._files_max(name):
                return f"{files} files of {name} wait to be compacted"
        return None
