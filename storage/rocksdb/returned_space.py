"""Checks that deleting files returns their space.

A snapshot of the file system (ZFS, btrfs) keeps deleted files, and no call reveals it. Rewriting files then
only uses space. So each round of `reclaim` or of a purge is measured: the free space plus the size of the
database's files must stay the same.

Another program's writes look alike, and some file systems free space late. A verdict therefore ends when
the space appears, and is tested with another round after a pause that grows.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic
from typing import NamedTuple

from allsource.storage.files.directory import INCOMING
from allsource.storage.rocksdb.database import Database
from allsource.storage.rocksdb.pressure import Pressure, free_bytes
from allsource.storage.rocksdb.working_space import property_of, table_and_blob_bytes, working_bytes

FIRST_PAUSE_S = 5.0
_PAUSE_FACTOR = 4
"""So a snapshot costs seven rounds in its first day, and two more in its first week."""
_IDLE_PAUSES = 120
"""Without work, a verdict lasts for so many pauses: ten minutes at first. Its test then needs a move."""


class _Listing(NamedTuple):
    """The files of a database, and of the copies that it receives."""

    unlinked: dict[str, int]
    """By path, the sizes of those that no checkpoint links to."""
    linked: set[str]
    least: int
    most: int
    """Bounds of the *capacity*, which is the free space plus those sizes. Both change during a listing."""

    @classmethod
    def of(cls, path: Path) -> _Listing:
        unlinked, linked, free = {}, set(), free_bytes(path)
        files = [f"{path}/{name}" for name in os.listdir(path)]
        with suppress(FileNotFoundError):
            files += map(str, path.with_name(INCOMING).glob("*/*.sst"))
        for file in files:
            with suppress(FileNotFoundError):
                if (stat := os.stat(file)).st_nlink > 1:
                    linked.add(file)
                else:
                    unlinked[file] = stat.st_size
        size = sum(unlinked.values())
        return cls(unlinked, linked, *sorted((size + free, size + free_bytes(path))))


class _Verdict(NamedTuple):
    """That the last rounds have freed nothing."""

    at: float
    pause_s: float
    capacity: int
    """With this much, the space has returned."""


class ReturnedSpace:
    """The measurements of one database. Only `is_withheld` may be read outside the `Reclaimer`'s thread."""

    def __init__(
        self, database: Database, pressure: Pressure, clock: Callable[[], float] = monotonic
    ) -> None:
        self._database = database
        self._pressure = pressure
        self._clock = clock
        self._verdict: _Verdict | None = None
        self._pause_s = FIRST_PAUSE_S
        """For the next verdict."""
        self._deleted = self._lost = 0
        """Of the rounds since the last judgement: the bytes that they deleted, and that did not return."""
        self.is_proven = False
        """Whether a round of the present work has returned its space. Reset it for new work."""

    @property
    def is_withheld(self) -> bool:
        """Whether the file system seems to keep deleted files."""
        return self._verdict is not None

    def is_ample(self) -> bool:
        """Whether there is space to rewrite all files twice. Nothing is measured then."""
        return self.usable_bytes() - self._pressure.disk_free_bytes_min > 2 * self._stored_bytes()

    def usable_bytes(self) -> int:
        """The free space, less the working space."""
        return free_bytes(self._database.path) - working_bytes(self._database)

    def _stored_bytes(self) -> int:
        buffered = property_of(self._database.events, "cur-size-all-mem-tables")
        return table_and_blob_bytes(self._database) + buffered

    def look_again(self, *, is_idle: bool = False) -> None:
        """End the verdict if the space has returned, or if it is old and no round is left to test it."""
        if (verdict := self._verdict) is None:
            return
        if self.is_ample() or _Listing.of(self._database.path).least >= verdict.capacity:
            self._verdict, self._pause_s = None, FIRST_PAUSE_S
        elif is_idle and self._clock() >= verdict.at + _IDLE_PAUSES * verdict.pause_s:
            self._verdict = None

    def allows(self, size: int) -> bool:
        """Whether a round that writes `size` bytes may run. The first verdict is always tested, and a later
        one only with space that appends do not need."""
        self.look_again()
        if (verdict := self._verdict) is None:
            return True
        is_spare = self.usable_bytes() - size >= self._pressure.disk_free_bytes_min
        is_due = self._clock() >= verdict.at + verdict.pause_s
        return is_due and (verdict.pause_s == FIRST_PAUSE_S or is_spare)

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Judge the round that the block runs. Rounds that delete little are judged together."""
        if self.is_ample():
            yield
            return
        before = _Listing.of(self._database.path)
        yield
        after = _Listing.of(self._database.path)
        if not after.linked.isdisjoint(before.unlinked):
            return  # a new checkpoint keeps files
        self._deleted += sum(size for name, size in before.unlinked.items() if name not in after.unlinked)
        self._lost += before.least - after.most
        if self._deleted >= self._database.write_buffer_bytes // 2:
            self._judge(after.most)

    def _judge(self, capacity: int) -> None:
        self.is_proven = self._lost <= self._deleted // 2
        if self.is_proven:
            self._verdict, self._pause_s = None, FIRST_PAUSE_S
        else:
            self._verdict = _Verdict(self._clock(), self._pause_s, capacity + self._deleted // 2)
            self._pause_s *= _PAUSE_FACTOR
        self._deleted = self._lost = 0
