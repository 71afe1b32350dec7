"""Counts the namespaces' sizes in each of this node's replicas, in the background.

Followers count too, so a new leader has nothing to learn. Nothing runs without namespaces.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence

from structlog.typing import FilteringBoundLogger

from allsource.cluster.shell.replica import Replica
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.requests.background import Background
from allsource.storage.interface import Storage
from allsource.storage.model.cleanup.namespace_sizes import PartitionSizes
from allsource.storage.model.cleanup.scavenge import Scavenge
from allsource.storage.model.errors import Corrupt, Unavailable
from allsource.storage.model.log import PartitionWrite
from allsource.storage.model.stream_names.namespaces import Namespaces

SLICE_US = 2_000
SLICE_PAUSE_S = 0.004
"""The rest after each slice of work, unless new entries are waiting."""


class Counting:
    """The counts of one node. `namespaces` returns the current ones."""

    def __init__(
        self,
        storage: Storage,
        replica: Replica,
        namespaces: Callable[[], Namespaces],
        *,
        background: Background,
        quarantine: Callable[[int, Corrupt], None],
        steady_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        self.counts: dict[int, PartitionSizes] = {}
        """By partition. `start_round` removes those of dropped replicas."""
        self._storage = storage
        self._replica, self._quarantine = replica, quarantine
        self._namespaces = namespaces
        self._background = background
        self._steady_us = steady_us
        self._log = log
        self._failures = LogBackoff(steady_us)
        self._groups: dict[int, object] = {}
        """The Raft group of each partition's last count. The saved count does not apply to another."""
        self._turns: deque[int] = deque()
        self._task: asyncio.Task[None] | None = None

    def start_round(self) -> None:
        """Have everything counted that is committed now."""
        self._replica.on_written = self._on_written if self._namespaces() else None
        if not self._namespaces():
            self.counts.clear()
            return
        self._turns += sorted(set(range(self._storage.partition_count)).difference(self._turns))
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._work(), name="namespace sizes")

    def stop(self) -> None:
        """Abandon the work."""
        if self._task is not None:
            self._task.cancel()

    def scavenging(self, partition: int, bound: int, run: Scavenge) -> Iterator[None]:
        """The steps of a run up to a committed index. They first count and save the partition up to there
        (rule 147), unless the count fails. They raise `Unavailable` if the store is."""
        count = self._updated(partition)
        while count is not None and count.saved < bound:
            count.save_at = bound
            if not self._step(partition, count):
                break
            yield
        yield from run.steps()
        if count is not None:
            count.note_scavenged(run)

    def _on_written(self, writes: Sequence[PartitionWrite]) -> None:
        for write in writes:
            if write.entries and (count := self.counts.get(write.partition)) is not None:
                count.written.add(write.entries)

    async def _work(self) -> None:
        began_us = self._steady_us()
        while self._turns:
            partition = self._turns.popleft()
            try:
                count = self._updated(partition)
                while count is not None and self._step(partition, count):
                    if self._steady_us() - began_us >= SLICE_US:
                        self._turns.append(partition)
                        break
            except Unavailable:  # other parts of the node report that
                pass
            if self._steady_us() - began_us >= SLICE_US:
                is_behind = any(each.is_behind for each in self.counts.values())
                await asyncio.sleep(0 if is_behind else SLICE_PAUSE_S)
                await self._background.turn()
                began_us = self._steady_us()

    def _updated(self, partition: int) -> PartitionSizes | None:
        """The partition's count with the current namespaces and commit index, if it needs one."""
        group, namespaces = self._replica.core.groups.get(partition), self._namespaces()
        commit, is_same = self._replica.commit_index(partition), self._groups.get(partition, group) is group
        if not (is_same and namespaces):
            self.counts.pop(partition, None)
        if group is None or not namespaces:
            return None
        if (count := self.counts.get(partition)) is None:
            number, pace = group.replica_generation, self._background
            try:
                count = PartitionSizes(self._storage, partition, number, commit, pace, may_load=is_same)
            except Corrupt as fault:
                self._quarantine(partition, fault)
                return None
            self.counts[partition], self._groups[partition] = count, group
        count.bound, count.namespaces = commit, namespaces
        if self._replica.is_leader(partition):
            count.led_term = group.term
        return count

    def _step(self, partition: int, count: PartitionSizes) -> bool:
        """Take a step. Returns False if the count is idle, or has been given up."""
        if self.counts.get(partition) is not count:
            return False
        try:
            return count.step()
        except Exception as error:
            del self.counts[partition]
            if isinstance(error, Unavailable):
                raise
            self._groups[partition] = None  # scavenging continues, and outdates the saved count
            if isinstance(error, Corrupt):
                self._quarantine(partition, error)
            elif self._failures.holds():
                self._log.exception("counting the sizes of namespaces failed, and starts again")
            return False
