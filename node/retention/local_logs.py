"""A node as upkeep sees it: its engine, and its replicas at the pace of background work."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from allsource.cluster.shell.replica import Replica
from allsource.node.requests.background import Background
from allsource.storage.engine import Engine
from allsource.storage.interface import Storage
from allsource.storage.model.errors import Unavailable
from allsource.storage.upkeep.logs import Logs

SLICE_US = 2_000
"""How long the work runs between two rests."""

Hosted = Mapping[int, object]
"""By partition, its Raft group. A replica that is dropped and created again has another."""


@dataclass
class LocalLogs:
    """The replicas, for one kind of work."""

    engine: Engine
    storage: Storage
    replica: Replica
    background: Background
    steady_us: Callable[[], int]
    rest_s: Callable[[], float] = lambda: 0
    _slice_ends_us: int = 0

    def hosted(self) -> dict[int, object]:
        """The replicas of data partitions."""
        return {
            p: group for p, group in self.replica.core.groups.items() if p < self.storage.partition_count
        }

    def still_hosts(self, hosted: Hosted) -> bool:
        """Whether none of these replicas was dropped."""
        return all(self.replica.core.groups.get(partition) is group for partition, group in hosted.items())

    def of(self, hosted: Hosted) -> Logs:
        """What these replicas have committed. A read raises `Unavailable` once one of them is dropped."""
        self._check(hosted)
        bounds = {partition: self.replica.commit_index(partition) for partition in hosted}
        return Logs(self.storage, bounds, partial(self._pause, hosted), self.background)

    def led(self) -> Logs:
        """`of` the replicas that are leaders."""
        return self.of({p: group for p, group in self.hosted().items() if self.replica.is_leader(p)})

    async def _pause(self, hosted: Hosted) -> None:
        if self.steady_us() >= self._slice_ends_us:
            await asyncio.sleep(self.rest_s())
            self._slice_ends_us = self.steady_us() + SLICE_US
        await self.background.turn()
        self._check(hosted)

    def _check(self, hosted: Hosted) -> None:
        if not self.still_hosts(hosted):
            raise Unavailable("this node gave up a replica while it was reading it; try again")
