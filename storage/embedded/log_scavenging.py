"""One scavenging run over the log of an embedded store: expire, rewrite, purge."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import islice
from typing import NamedTuple, TypeVar

from allsource.storage.concurrency.threads import in_thread
from allsource.storage.embedded.scavenging import Run
from allsource.storage.interface import Storage
from allsource.storage.model.answers import ScavengeResult
from allsource.storage.model.deletions import Deletion
from allsource.storage.model.retention_plan import RetentionPlanner, policies_at
from allsource.storage.model.scavenge import Scavenge

PURGE_INTERVAL_S = 7 * 86_400
"""The shortest time between two complete purges in the background. One may rewrite most of the store."""
_PURGED = "repository-purged"
"""The key of the last complete purge's time, and of the number of deletions that it covered."""
_TRUNCATIONS_AT_ONCE = 64
"""How many truncations of a retention round share a sync."""

_Step = TypeVar("_Step")


class Host(NamedTuple):
    """What scavenging needs from its repository."""

    storage: Callable[[], Storage]
    """Raises `StorageFault` once the repository is closed."""
    durable_end: Callable[[int], Awaitable[int]]
    """Returns a partition's last index when that is durable."""
    remove: Callable[[Deletion], Awaitable[object]]


class LogScavenging:
    """Scavenges one opened storage, one run at a time."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._planner: RetentionPlanner | None = None
        self._purging: asyncio.Future[None] | None = None
        """The newest purge. Its thread outlives a caller that is cancelled."""

    async def run(self, run: Run) -> ScavengeResult:
        """Raises `StorageFault` if the repository is closed meanwhile."""
        storage = self._host.storage()
        expired = await self._expire(storage, run) if run.policies else 0
        if not storage.has_deletions:  # pruning marks would lock out the previous release
            return ScavengeResult(0, 0)
        removed = cleared = 0
        for partition in range(storage.partition_count):
            bound = await self._host.durable_end(partition)
            scavenge = Scavenge(self._host.storage(), partition, bound, run.forget_until_us)
            steps = scavenge.steps()
            while await self._advance(steps, run):
                pass
            removed += scavenge.removed_bytes
            cleared += scavenge.progress.cleared
        await self._purge(run, cleared)
        return ScavengeResult(expired, removed)

    async def _advance(self, steps: Iterator[_Step], run: Run) -> list[_Step]:
        """Pause, and take the next step. Returns its value in a list, which is empty at the end."""
        await run.pause()
        self._host.storage()  # no step may touch a closed storage
        return list(islice(steps, 1))

    async def _expire(self, storage: Storage, run: Run) -> int:
        """Apply the retention policies, and return how many events they deleted."""
        if self._planner is None or self._planner.policies != run.policies:
            self._planner = RetentionPlanner(storage, run.policies)
        bounds = {one: await self._host.durable_end(one) for one in range(storage.partition_count)}
        steps = self._planner.round(run.now_us, bounds, exact=run.is_thorough)
        due: list[tuple[Deletion, int]] = []
        count = 0
        while True:
            step = await self._advance(steps, run)
            due += [(command, one.events) for one in step if one and (command := one.command)]
            if due and (len(due) == _TRUNCATIONS_AT_ONCE or not step):
                if policies_at(storage)[0] != run.policies:  # the plan is obsolete
                    return count
                await asyncio.gather(*(self._host.remove(command) for command, _ in due))
                count += sum(events for _, events in due)
                due.clear()
            if not step:
                return count

    async def _purge(self, run: Run, cleared: int) -> None:
        """`cleared` is the number of deletions whose data has left the log."""
        if self._purging is not None:
            await asyncio.wait([self._purging])
        storage, now_s = self._host.storage(), run.now_us // 1_000_000
        stored = storage.get_meta(_PURGED)
        purged_s, covered = map(int, stored.split()) if stored else (0, 0)
        complete = run.is_thorough or (cleared != covered and abs(now_s - purged_s) >= PURGE_INTERVAL_S)
        self._purging = asyncio.ensure_future(in_thread(partial(storage.purge, complete=complete)))
        self._purging.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.shield(self._purging)
        if complete:
            self._host.storage().put_meta({_PURGED: b"%d %d" % (now_s, cleared)})
