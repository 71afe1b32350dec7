"""Runs `storage.upkeep.snapshots` on a node, through requests to the partitions' leaders.

In the background, each leader follows the deletion records of its own partitions. A requested scavenge
checks those of all partitions, so that a change of leaders cannot leave one out.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from structlog.typing import FilteringBoundLogger

from allsource.cluster.shell.replica import Replica
from allsource.node.requests.background import Background
from allsource.node.requests.internal import NodeEngine, SubmitSystem
from allsource.node.retention.rounds import Rounds
from allsource.storage.engine import Paced
from allsource.storage.model.cleanup.retention_sizes import RetentionLog
from allsource.storage.model.partition import deletions_stream
from allsource.storage.upkeep.snapshots import SnapshotRemoval


class Snapshots(Rounds):
    """The removal of outdated snapshots on one node."""

    def __init__(
        self,
        storage: RetentionLog,
        replica: Replica,
        submit: SubmitSystem,
        *,
        background: Background,
        steady_us: Callable[[], int],
        timestamp_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        super().__init__("snapshots", storage, steady_us, log)
        self._replica = replica
        self._background = background
        self._timestamp_us = timestamp_us
        self._removal = SnapshotRemoval()
        # The service may respond at once.
        self._engine = Paced(NodeEngine(submit, storage.partition_count), partial(asyncio.sleep, 0))

    async def remove_now(self) -> None:
        """Remove all outdated snapshots of the cluster, and wait for the commits."""
        await self._removal.check_all(self._engine)

    async def _round(self) -> bool:
        heads: dict[str, int] = {}
        for partition in range(self._storage.partition_count if self._storage.has_deletions else 0):
            heads |= await self._background.run(self._head_if_led, partition)
        await self._removal.check_new(self._engine, heads, self._timestamp_us())
        return True

    def _head_if_led(self, partition: int) -> dict[str, int]:
        records = deletions_stream(partition, self._storage.partition_count)
        is_led = self._replica.hosts(partition) and self._replica.is_leader(partition)
        head = self._storage.head(partition, records) if is_led else None
        return {} if head is None else {records: head.version}
