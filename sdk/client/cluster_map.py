"""The client's cache of each partition's leader and replicas, and of the nodes' addresses.

It may be stale. A wrong leader costs one forwarding hop, or one rejection that names the right one, but
never a wrong result. So any response may update it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from allsource.storage.model.partition import PARTITION_COUNT

Address = tuple[str, int]


class ClusterMap:
    """Leaders and replicas by partition, and addresses by node id."""

    def __init__(self) -> None:
        self.partitions = PARTITION_COUNT
        self.owners: list[str | None] = [None] * PARTITION_COUNT
        self.replicas: list[tuple[str, ...]] = [()] * PARTITION_COUNT
        self.addresses: dict[str, Address] = {}
        self._terms = [0] * PARTITION_COUNT

    def learn_cluster(self, partitions: int, addresses: Mapping[str, Address]) -> None:
        """Record what a node reports in its handshake."""
        if partitions != self.partitions:
            self.partitions = partitions
            self.owners = [None] * partitions
            self.replicas = [()] * partitions
            self._terms = [0] * partitions
        self.addresses.update(addresses)

    def learn_view(self, view: Mapping[str, Any]) -> dict[int, str | None]:
        """Apply a response of `GET /v1/cluster`. Returns the partitions whose leader changed, each with its
        previous leader if that was known.

        The response may be stale, so a leader of an older term than the known one is ignored.
        """
        changed: dict[int, str | None] = {}
        rows = view.get("partitions")
        for row in rows if isinstance(rows, list) else ():
            match row:
                case {"partition": int(partition), "owner": str() | None as owner, "term": int(term)}:
                    if 0 <= partition < self.partitions and term >= self._terms[partition]:
                        self._learn_replicas(partition, row.get("replicas"))
                        former = self.owners[partition]
                        if owner is not None:
                            self._terms[partition] = term
                            self.owners[partition] = owner
                            if owner != former:
                                changed[partition] = former
        return changed

    def _learn_replicas(self, partition: int, replicas: object) -> None:
        if isinstance(replicas, list) and all(isinstance(node, str) for node in replicas):
            self.replicas[partition] = tuple(replicas)

    def learn_hint(self, partition: int, owner: str | None) -> None:
        """Record the leader that another node named in a rejection."""
        if 0 <= partition < self.partitions:
            self.owners[partition] = owner
