"""Measures this node's replicas and disk, for its heartbeats."""

from collections import Counter
from collections.abc import Callable, Mapping

from allsource.cluster.consensus.group import Group
from allsource.cluster.membership.space import DiskReport, SpaceReport
from allsource.node.activity.growth import Growth
from allsource.storage.interface import OnLocalDisk, Storage

_CAUGHT_UP_ENTRIES = 100
"""A replica that keeps up under load still lacks a few of the committed entries."""


class SpaceMeter:
    """Makes a node's `SpaceReport`."""

    def __init__(
        self,
        storage: Storage,
        reserve: int,
        received_bytes: Callable[[], Mapping[int, int]],
        groups: Mapping[int, Group],
        steady_us: Callable[[], int],
    ) -> None:
        """`reserve` is `limits.disk_free_bytes_min`. For `received_bytes`, see `Arrivals`. `groups` is
        the live mapping of the hosted ones."""
        self._storage = storage if isinstance(storage, OnLocalDisk) else None
        self._reserve = reserve
        self._received_bytes = received_bytes
        self._groups = groups
        self._steady_us = steady_us
        self._growth = Growth()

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
        complete = {p: size for p, size in replica_bytes if _is_complete(self._groups.get(p))}
        self._growth.record(complete, self._steady_us() / 1e6)
        disk = DiskReport(
            max(0, free - unflushed),
            total,
            self._reserve,
            storage.reclaimable_bytes(),
            self._growth.bytes_per_s,
            storage.is_checkpointed() or storage.keeps_deleted_files(),
        )
        return SpaceReport(replica_bytes, disk)


def _is_complete(group: Group | None) -> bool:
    """Whether only appends make the replica grow, and no copy or catch-up."""
    if group is None or group.leader is None or not group.votes:
        return False
    return group.leader_commit - group.log.last_index <= _CAUGHT_UP_ENTRIES
