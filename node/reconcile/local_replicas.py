"""The durable record of which replica of each partition this data directory holds.

A replica that restarts with an empty log has lost its Raft votes and entries, so it is a different replica
with a new number (`cluster.membership.replica_names`). The new number and the empty log are therefore
written atomically (`Storage.drop`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from allsource.storage.interface import Storage

_COPY = "copy/"
_DAMAGED = "damaged/"
_NONE = b"-"


def founding_copies(partitions: Iterable[int], number: int = 0) -> dict[str, bytes]:
    """The metadata, for `put_meta`, that records a founder's replicas. Their `number` is 0 unless they were
    restored."""
    return {f"{_COPY}{partition}": b"%d" % number for partition in partitions}


class LocalReplicas:
    """Creates and drops this node's replicas. `kept` maps each hosted partition to its replica number."""

    def __init__(self, store: Storage, partitions: int) -> None:
        """`partitions` is the number of partitions, including the cluster map's."""
        self._store = store
        numbers = {
            partition: store.get_meta(f"{_COPY}{partition}") or _NONE for partition in range(partitions)
        }
        self.kept = {partition: int(copy) for partition, copy in numbers.items() if copy != _NONE}

    def begin(self, copies: Mapping[int, int]) -> None:
        """Replace the local data with empty replicas, given as `partition -> number`. Raises `DiskFull`,
        after which the call can be repeated."""
        self._replace({partition: b"%d" % copy for partition, copy in copies.items()})
        self.kept.update(copies)

    def give_up(self, partitions: Iterable[int]) -> None:
        """Drop the replicas of these partitions. Raises as `begin` does."""
        given_up = [partition for partition in partitions if partition in self.kept]
        self._replace(dict.fromkeys(given_up, _NONE))
        for partition in given_up:
            del self.kept[partition]

    def _replace(self, numbers: Mapping[int, bytes]) -> None:
        """Apply all changes with one sync. A dozen replicas can end together after members have joined, and
        the node blocks while it waits for the disk."""
        if numbers:
            meta = {f"{_COPY}{partition}": copy for partition, copy in numbers.items()}
            meta.update({f"{_DAMAGED}{partition}": b"" for partition in numbers})
            self._store.drop(*(partition for partition in numbers if partition in self.kept), meta=meta)
