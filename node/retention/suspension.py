"""Finds a loss that only this node knows of, for `storage.upkeep.suspension`: its data directory is a
copy, or `unsafe-recover` has run on it.

A copy matters only if this node starts a history from it. One that follows its peers has lost nothing, and
forgets that it was a copy.
"""

import asyncio

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.node.requests.internal import NodeEngine, SubmitSystem
from allsource.storage.copies import has_timers, is_retention_waiting
from allsource.storage.engine import read_policies
from allsource.storage.interface import Storage
from allsource.storage.model.deletion.retention import StoredPolicies
from allsource.storage.model.recovery.copies import SUSPENDING_HISTORY
from allsource.storage.model.recovery.restores import WAITING, WAITS_SINCE, WaitingPolicies
from allsource.storage.upkeep.suspension import suspend_after_restore


class Suspension:
    """The reader of the policies for a node's retention and timers."""

    def __init__(
        self, storage: Storage, core: MultiRaft, submit: SubmitSystem, log: FilteringBoundLogger
    ) -> None:
        self._storage, self._core = storage, core
        self._engine = NodeEngine(submit, storage.partition_count)
        self._may_wait = bool(storage.get_meta(WAITS_SINCE))
        self._waiting = WaitingPolicies()
        if self._is_retention_waiting():
            log.warning("retention is postponed", reason=WAITING)
        self._history = int(storage.get_meta(SUSPENDING_HISTORY) or 0)
        self._had_timers = self._history != 0 and has_timers(storage)
        self._lock = asyncio.Lock()

    async def waiting_policies(self) -> StoredPolicies | None:
        """The `policies`, if background rounds still wait after an interruption."""
        if not self._is_retention_waiting():
            return None
        stored = await self.policies()
        return stored if self._waiting.still_wait(stored.policies, is_recorded=True) else None

    def _is_retention_waiting(self) -> bool:
        self._may_wait = self._may_wait and is_retention_waiting(self._storage)
        return self._may_wait

    def is_due(self) -> bool:
        """Whether the next `policies` has a suspension to store. Raises the errors of `put_meta`."""
        core = self._core
        if not self._history:
            return False
        if any(fork.history == self._history for each in core.groups for fork in core.lineage(each)):
            return True
        if all(core.leader_of(each) is not None for each in core.groups):
            self._storage.put_meta({SUSPENDING_HISTORY: b""})
            self._history = 0
        return False

    async def policies(self) -> StoredPolicies:
        """The newest policies, after a suspension that is due. Raises the errors of an append."""
        async with self._lock:
            if self.is_due():
                await suspend_after_restore(self._engine, has_timers=self._had_timers)
                self._storage.stage_meta({SUSPENDING_HISTORY: b""})
                self._history = 0
        return await read_policies(self._engine)
