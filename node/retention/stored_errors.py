"""Runs `storage.upkeep.stored_errors` for the partitions that this node leads."""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

from structlog.typing import FilteringBoundLogger

from allsource.cluster.shell.replica import Replica
from allsource.node.requests.background import Background
from allsource.node.requests.internal import NodeEngine, SubmitSystem
from allsource.node.requests.upgrade_gate import UpgradeGate
from allsource.node.retention.local_logs import LocalLogs
from allsource.node.retention.rounds import Rounds
from allsource.storage.engine import Paced
from allsource.storage.model.cleanup.retention_sizes import RetentionLog
from allsource.storage.model.entry import FORMAT_WITH_ARCHIVES
from allsource.storage.upkeep.stored_errors import ErrorRemoval


class StoredErrors(Rounds):
    """The removal of stored errors on one node."""

    def __init__(
        self,
        storage: RetentionLog,
        replica: Replica,
        hosted: Mapping[int, object],
        submit: SubmitSystem,
        *,
        background: Background,
        upgrades: UpgradeGate,
        steady_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        """`hosted` is a live view of the Raft groups on this node."""
        super().__init__("stored errors", storage, steady_us, log)
        self._replica = replica
        self._local = LocalLogs(storage, replica, hosted, background, steady_us)
        # The service may respond at once.
        self._engine = Paced(NodeEngine(submit, storage.partition_count), partial(asyncio.sleep, 0))
        self._refusal = partial(upgrades.refusal, FORMAT_WITH_ARCHIVES, "erasing a group's stored errors")
        self._removal, self._lock = ErrorRemoval(), asyncio.Lock()

    @property
    def is_refused(self) -> bool:
        """Whether the cluster cannot remove errors now, because a member cannot store log format 5."""
        return self._refusal() is not None

    async def remove_now(self, *, is_thorough: bool = True) -> bool:
        """See `ErrorRemoval.remove`."""
        async with self._lock:
            led = {p: group for p, group in self._local.hosted().items() if self._replica.is_leader(p)}
            return await self._removal.remove(self._engine, self._local.of(led), is_thorough=is_thorough)

    async def _round(self) -> bool:
        return not await self.remove_now(is_thorough=False)
