"""Lets data directories report the free space of small file systems, without root."""

import os
from contextlib import suppress
from pathlib import Path

import pytest

MIB = 1 << 20


class SmallDisks:
    """A directory's free space is its capacity minus its files. A write beyond that still succeeds."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._capacities: dict[Path, int] = {}
        self._snapshots: dict[Path, dict[Path, int]] = {}
        real = os.statvfs

        def statvfs(path: Path) -> os.statvfs_result:
            for disk, capacity in list(self._capacities.items()):
                if Path(path).is_relative_to(disk):
                    free = self.free(disk)
                    return os.statvfs_result((1, 1, capacity, free, free, 0, 0, 0, 0, 255))
            return real(path)

        monkeypatch.setattr(os, "statvfs", statvfs)

    def leave(self, disk: Path, free: int) -> None:
        """Resize the disk, so that this much is free now."""
        self._capacities[disk] = self._used(disk) + free

    def enlarge(self, disk: Path, by: int) -> None:
        self._capacities[disk] += by

    def free(self, disk: Path) -> int:
        return max(0, self._capacities[disk] - self._used(disk))

    def take_snapshot(self, disk: Path) -> None:
        """From now on, deleting one of the present tables or blob files frees nothing."""
        self._snapshots[disk] = {}
        for file in (*disk.glob("db/*.sst"), *disk.glob("db/*.blob")):
            with suppress(FileNotFoundError):
                self._snapshots[disk][file] = file.stat().st_size

    def remove_snapshot(self, disk: Path) -> None:
        del self._snapshots[disk]

    def _used(self, disk: Path) -> int:
        kept = self._snapshots.get(disk, {})
        return _used(disk) + sum(size for file, size in kept.items() if not file.exists())


def _used(disk: Path) -> int:
    sizes = {}
    for folder, _, names in os.walk(disk):
        for name in names:
            with suppress(FileNotFoundError):
                stat = Path(folder, name).stat()
                sizes[stat.st_ino] = stat.st_size
    return sum(sizes.values())
