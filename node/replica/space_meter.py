"""Measures this node's replicas and disk, for its heartbeats."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

from allsource.cluster.membership.space import DiskReport, SpaceReport
from allsource.storage.interface import OnLocalDisk, Storage


class SpaceMeter:
    """Makes a node's `SpaceReport`."""

    def __init__(
        self, storage: Storage, reserve: int, received_bytes: Callable[[], Mapping[int, int]]
    ) -> None:
        """`reserve` is `limits.disk_free_bytes_min`. For `received_bytes`, see `Arrivals`."""
        self._storage = storage if isinstance(storage, OnLocalDisk) else None
        self._reserve = reserve
        self._received_bytes = received_bytes

    def measure(self) -> SpaceReport:
        """The report for the next heartbeats."""
        if (storage := self._storage) is None:
            return SpaceReport()
        held = Counter(storage.replica_bytes())
        held.update(self._received_bytes())
        replica_bytes = tuple(sorted(held.items()))
        try:
            (free, unflushed), total = storage.disk_space(), storage.disk_bytes()
        except OSError:  # if the disk has failed, the next write reports it
            return SpaceReport(replica_bytes)
        disk = DiskReport(max(0, free - unflushed), total, self._reserve, storage.reclaimable_bytes())
        return SpaceReport(replica_bytes, disk)
