"""The durable record of which replicas on this node are corrupt.

One record that fails its checksum makes the intact replica suspect. The node stops serving that partition,
and its peers serve it (RULES.md rule 17). The corruption may be in data that startup never reads, so it is
recorded until the node has created a new replica (`reconcile.controller`, `reconcile.local_replicas`).

If the node restarts before that, it verifies every record and index of the partition. If all are intact,
for example because a bad cable or memory was replaced, the replica rejoins as if it had been offline.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from allsource.storage.interface import Storage
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.log import PartitionState

_DAMAGED = "damaged/"

ADVICE = (
    "this node has stopped serving it, and its peers serve it. The node fetches a new replica once all"
    " other replicas are up and have a quorum. Keep the node running, and check whether its disk fails."
    " With only two replicas, the partition is unavailable until you run allsource unsafe-recover for it"
    " on the other node. The damaged replica stays on the disk until an intact one is known to exist; if"
    " it is the only replica, restore a backup"
)
"""Advice for the operator, logged together with the corruption."""


@runtime_checkable
class Suspect(Protocol):
    """A storage that can know that it has a corrupt block without knowing its contents (`RocksStorage`)."""

    @property
    def is_suspect(self) -> bool: ...

    def repair_step(self, bytes_max: int) -> bool:
        """Do one step of repair. Returns False if nothing is left to do.

        Raises `DiskFull`, or `Corrupt` with the partition whose replica must be dropped first.
        """

    def check_indexes(self, partition: int, start: bytes, bytes_max: int) -> tuple[int, bytes]:
        """Read some of a partition's index rows. Returns the bytes read and the next `start`, which is
        empty at the end. After `Corrupt`, `repair_step` rebuilds that index."""


class DamagedPartitions:
    """This node's quarantined partitions. `found` describes the corruption, by partition."""

    def __init__(self, store: Storage, partitions: Sequence[int]) -> None:
        """`partitions`: those that this node hosts."""
        self._store = store
        self._partitions = partitions
        self.found: dict[int, str] = {}
        for partition in partitions:
            if found := remembered(store, partition):
                self.found[partition] = found

    def states(self) -> dict[int, PartitionState]:
        """Load the consensus state of the intact partitions, and quarantine any that fail to load."""
        states: dict[int, PartitionState] = {}
        for partition in self._partitions:
            if partition not in self.found:
                try:
                    states[partition] = self._store.load(partition)
                except Corrupt as error:
                    self.add(partition, error.message)
        return states

    def add(self, partition: int, reason: str) -> None:
        """Record a corrupt partition durably."""
        self.found[partition] = reason
        self._store.put_meta({_key(partition): reason.encode()})

    def replica_replaced(self, partition: int) -> None:
        """Forget a corrupt replica that was replaced. `LocalReplicas` has cleared the durable record."""
        self.found.pop(partition, None)

    def verify_again(self) -> list[int]:
        """Verify the quarantined partitions. Release those that are now intact, and return them."""
        intact = [p for p in self.found if next(iter(self._store.verify(p)), None) is None]
        for partition in intact:
            del self.found[partition]
            self._store.put_meta({_key(partition): b""})
        return intact


def remembered(store: Storage, partition: int) -> str:
    """The recorded corruption of a partition, or an empty string."""
    return (store.get_meta(_key(partition)) or b"").decode()


def _key(partition: int) -> str:
    return f"{_DAMAGED}{partition}"
