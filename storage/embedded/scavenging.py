"""How the embedded engine scavenges: it plans retention over its logs, rewrites them, and purges."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from time import monotonic

import msgspec

from allsource.storage.concurrency.threads import in_thread
from allsource.storage.engine import Engine, Paced
from allsource.storage.interface import Storage, needs_purge
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.cleanup.retention_plan import (
    Expired,
    Progress,
    RetentionPlanner,
)
from allsource.storage.model.cleanup.scavenge import Scavenge, cleared_of
from allsource.storage.model.deletion.retention import Policies
from allsource.storage.upkeep.erased_timers import erased_timers
from allsource.storage.upkeep.holders import Positions
from allsource.storage.upkeep.logs import Logs
from allsource.storage.upkeep.retention import Expiry, LogTruncation, Pass, Signal, Steps, waits_for_groups
from allsource.storage.upkeep.scavenging import Scavenging
from allsource.storage.upkeep.scheduler import Run
from allsource.storage.upkeep.stored_errors import ErrorRemoval

PURGE_INTERVAL_S = 7 * 86_400
"""The shortest time between two complete purges in the background. One may rewrite most of the store."""
_PURGED = "repository-purged"
"""The key of the last complete purge's time, and of the number of deletions that it covered."""
_PROGRESS = "retention-progress"
"""The key of the place at which an interrupted round of retention continues."""
SAVE_EVERY_S = 0.25
"""How often a background round stores that place. A shorter round stores nothing."""


class LogScavenging(Scavenging):
    """Scavenges one opened storage. Each call raises `StorageFault` once that is closed."""

    def __init__(
        self,
        engine: Engine,
        policies: Callable[[], Awaitable[Policies]],
        storage: Callable[[], Storage],
        durable_end: Callable[[int], Awaitable[int]],
    ) -> None:
        """`durable_end` returns a partition's last index when that is durable."""
        super().__init__(engine, policies)
        self._storage, self._durable_end = storage, durable_end
        self._planner: RetentionPlanner | None = None
        self._errors = ErrorRemoval()
        self._purging: asyncio.Future[None] | None = None
        """The newest purge. Its thread outlives a caller that is cancelled."""

    async def stored(self, key: str) -> bytes:
        return self._storage().get_meta(key) or b""

    async def store(self, key: str, value: bytes, *, syncs: bool) -> None:
        storage = self._storage()
        (storage.put_meta if syncs else storage.stage_meta)({key: value})

    def interrupted_at(self) -> Progress | None:
        stored = self._storage().get_meta(_PROGRESS)
        progress: Progress | None = msgspec.json.decode(stored, type=Progress | None) if stored else None
        return progress

    def erased_timers(self) -> AsyncIterator[tuple[str, str]]:
        ends = self._ends()
        return erased_timers(self._storage(), ends.partitions, self.engine, ends.read, None)

    async def purge(self, run: Run) -> int:
        storage = self._storage()
        if storage.has_deletions or run.is_thorough:
            engine, logs = Paced(self.engine, run.pause), await self.durable_logs(run)
            await self._errors.remove(engine, logs, is_thorough=run.is_thorough)
        if not storage.has_deletions:  # pruning marks would raise the store's log format (rule 110)
            return 0
        removed = cleared = 0
        for partition in range(storage.partition_count):
            bound = await self._durable_end(partition)
            scavenge = Scavenge(
                self._storage(), partition, bound, run.forget_until_us, is_thorough=run.is_thorough
            )
            steps = scavenge.steps()
            await self._make_room()
            await self._pause(run)
            for _ in steps:
                await self._make_room()
                await self._pause(run)
            removed += scavenge.removed_bytes
            cleared += cleared_of(self._storage(), partition)
        await self._purge_if_due(run, cleared)
        return removed

    async def preview(self, run: Run) -> list[Expired]:
        """What a thorough run would delete, and what consumer groups hold back. It writes nothing."""
        logs, found = await self.durable_logs(run), []
        groups = await self.holders.positions(logs) if waits_for_groups(run.policies) else {}
        planner = RetentionPlanner(self._storage(), run.policies, saves=False)
        for step in planner.round(run.now_us, logs.bounds, groups=groups, exact=True):
            found += [step] if step else []
            await logs.pause()
        return found

    async def _pause(self, run: Run | None = None) -> None:
        if run is not None:
            await run.pause()
        self._storage()  # no step may touch a closed storage

    async def durable_logs(self, run: Run | None = None) -> Logs:
        """The logs up to their present ends, paced by the run."""
        storage = self._storage()
        bounds = {each: await self._durable_end(each) for each in range(storage.partition_count)}
        return Logs(storage, bounds, partial(self._pause, run))

    def _ends(self) -> Logs:
        """The logs with the entries that are not durable yet. Their reads never wait."""
        storage = self._storage()
        return Logs(storage, dict.fromkeys(range(storage.partition_count), NUMBER_MAX), self._pause)

    async def expire(self, run: Run, start: Progress | None) -> int:
        if not run.policies:
            self._store_progress(None)
            return 0
        logs = await self.durable_logs(run)
        groups = await self.holders.positions(logs) if waits_for_groups(run.policies) else {}
        expiry = Expiry(self.holders, self.policies, LogTruncation(self.engine, self._ends()))
        await expiry.advance(Pass(run.policies, self._plan(run, logs, groups, start), groups))
        return expiry.deleted_events

    async def _plan(self, run: Run, logs: Logs, groups: Positions, start: Progress | None) -> Steps:
        if self._planner is None or self._planner.policies != run.policies:
            self._planner = RetentionPlanner(self._storage(), run.policies)
        planner, saved_s = self._planner, monotonic()
        await logs.pause()
        for step in planner.round(
            run.now_us, logs.bounds, groups=groups, exact=run.is_thorough, start=start
        ):
            if step:
                yield step
            if not run.is_thorough and monotonic() - saved_s >= SAVE_EVERY_S:
                yield Signal.COMMIT
                self._store_progress(planner.progress)
                saved_s = monotonic()
            await logs.pause()
        yield Signal.COMMIT
        self._store_progress(None)

    def _store_progress(self, progress: Progress | None) -> None:
        if progress != self.interrupted_at():
            self._storage().stage_meta({_PROGRESS: msgspec.json.encode(progress)})

    async def _purge_if_due(self, run: Run, cleared: int) -> None:
        """`cleared` is the number of deletions whose data has left the log."""
        await self._await_purge()
        storage, now_s = self._storage(), run.now_us // 1_000_000
        stored = storage.get_meta(_PURGED)
        purged_s, covered = map(int, stored.split()) if stored else (0, 0)
        complete = run.is_thorough or (cleared != covered and abs(now_s - purged_s) >= PURGE_INTERVAL_S)
        await self._purge_files(complete=complete)
        if complete:
            self._storage().put_meta({_PURGED: b"%d %d" % (now_s, cleared)})

    async def _make_room(self) -> None:
        if needs_purge(self._storage()):
            await self._await_purge()
            await self._purge_files(complete=False)

    async def _await_purge(self) -> None:
        if self._purging is not None and self._purging.get_loop() is asyncio.get_running_loop():
            await asyncio.wait([self._purging])

    async def _purge_files(self, *, complete: bool) -> None:
        purge = partial(self._storage().purge, complete=complete)
        self._purging = purging = asyncio.ensure_future(in_thread(purge))
        self._purging.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait([purging])  # `shield` would log the error with which closing ends a purge
        purging.result()
