"""When a repository scavenges: on request, and in the background while it has policies or deletions.

A backend supplies one function that applies the policies and removes what is deleted. `ScavengeScheduler`
runs it one call at a time, and throttles the background runs.

`LogScavenging` is that function for the stores that have a log: it expires, rewrites and purges.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from contextvars import Context
from functools import partial
from time import monotonic
from typing import NamedTuple

import msgspec

from allsource.storage.concurrency.event_loop import keep_running
from allsource.storage.concurrency.tasks import has_ended_elsewhere
from allsource.storage.concurrency.threads import in_thread
from allsource.storage.engine import Engine, Paced
from allsource.storage.interface import Storage, needs_purge
from allsource.storage.model.answers import ScavengeResult as ScavengeResult
from allsource.storage.model.arguments import NUMBER_MAX, describe_value
from allsource.storage.model.cleanup.retention_plan import (
    Progress,
    RetentionPlanner,
)
from allsource.storage.model.cleanup.scavenge import Scavenge, cleared_of
from allsource.storage.model.deletion.retention import Policies
from allsource.storage.model.errors import AllsourceError, InvalidRequest
from allsource.storage.model.recovery.restores import WAITING, WaitingPolicies
from allsource.storage.upkeep.holders import Holders, Positions
from allsource.storage.upkeep.logs import Logs
from allsource.storage.upkeep.retention import Expiry, LogTruncation, Pass, Signal, Steps, waits_for_groups
from allsource.storage.upkeep.snapshots import PROGRESS_KEY
from allsource.storage.upkeep.stored_errors import ErrorRemoval

DEDUPLICATION_WINDOW_S = 86_400.0
"""For how long after a deletion a retried append of the deleted events is recognized, by default."""
WINDOW_MAX_S = 100 * 365 * 86_400
INTERVAL_S = 10.0
"""The pause between two background runs."""
_EARLY_SHARE = 0.01
"""The part of that pause which precedes an early run."""
TIME_SHARE = 0.1
"""The share of the time in which a background run works."""
_WORK_S = 0.002
"""How long a run works before it lets other tasks run."""
_PAUSE_MAX_S = 1.0

_log = logging.getLogger("allsource")

PURGE_INTERVAL_S = 7 * 86_400
"""The shortest time between two complete purges in the background. One may rewrite most of the store."""
_PURGED = "repository-purged"
"""The key of the last complete purge's time, and of the number of deletions that it covered."""
_PROGRESS = "retention-progress"
"""The key of the place at which an interrupted round of retention continues."""
SAVE_EVERY_S = 0.25
"""How often a background round stores that place. A shorter round stores nothing."""


class Run(NamedTuple):
    """The arguments of a backend's scavenging function."""

    policies: Policies
    now_us: int
    forget_until_us: int
    """Events that were deleted at this time or earlier lose their ids."""
    is_thorough: bool
    """Whether to apply the limits exactly and purge the files. A background run leaves small excesses."""
    pause: Callable[[], Awaitable[None]]
    """The backend awaits it after each short step."""


class ScavengeScheduler:
    """Schedules the scavenging of one repository."""

    def __init__(
        self,
        scavenge: Callable[[Run], Awaitable[ScavengeResult]],
        policies: Callable[[], Awaitable[Policies]],
        is_waiting: Callable[[], Awaitable[bool]],
        clock_us: Callable[[], int],
        window_s: float,
    ) -> None:
        """Background runs apply no policy while retention `is_waiting`. Raises `InvalidRequest` for an
        invalid deduplication window."""
        if type(window_s) not in (int, float) or not 0 <= window_s <= WINDOW_MAX_S:
            raise InvalidRequest(
                f"deduplication_window_s must be a number of seconds from 0 to {WINDOW_MAX_S},"
                f" not {describe_value(window_s)}"
            )
        self._scavenge = scavenge
        self._policies = policies
        self._is_waiting, self._was_waiting, self._waiting = is_waiting, False, WaitingPolicies()
        self._clock_us = clock_us
        self._window_us = int(window_s * 1_000_000)
        self.turn: Callable[[bool], AbstractAsyncContextManager[bool]] = lambda _: nullcontext(True)
        """Encloses each background run, and yields whether to make it. Processes that share the store take
        turns with it. The argument is `is_early`."""
        self.is_early = False
        """Whether the next run starts almost at once, because the process may not last an interval."""
        self._is_open = False
        self._task: asyncio.Task[None] | None = None
        self._lock = asyncio.Lock()
        self._callers = 0
        """How many callers wait for a run. A background run is not throttled while any do."""
        self._working_since = 0.0
        self._due_s = 0.0
        """When the next background run starts, even in another event loop; 0 if none is planned."""

    def window_start_us(self) -> int:
        """The time at which the deduplication window begins now."""
        return self._clock_us() - self._window_us

    def open(self, *, is_needed: bool) -> None:
        """Allow background runs, and start them if the store has policies or deletions."""
        self._is_open, self._lock, self._due_s = True, asyncio.Lock(), 0.0
        if is_needed:
            self.start()

    def start(self) -> None:
        """Start the background runs, unless they are started or not allowed."""
        if self._task is not None and has_ended_elsewhere(self._task):
            self._task, self._lock = None, asyncio.Lock()
        if self._is_open and self._task is None:
            work = keep_running(self._repeat, "scavenging")
            self._task = asyncio.create_task(work, context=Context())  # not the caller's trace or batch

    def resume(self) -> None:
        """Continue the background runs in the running event loop, if they have ended with another."""
        if self._task is not None:
            self.start()

    async def close(self) -> None:
        """Stop the background runs. The next one resumes from the stored progress."""
        task, self._task, self._is_open = self._task, None, False
        if task is not None and task.get_loop() is asyncio.get_running_loop():  # not so after a fork
            task.cancel()
            await asyncio.wait([task])

    async def run(self) -> ScavengeResult:
        """Make a thorough run, after the current one."""
        self.resume()
        self._callers += 1
        try:
            return await self._run(is_thorough=True)
        finally:
            self._callers -= 1

    async def run_if_due(self) -> None:
        """Make a background run, unless it is another process's turn."""
        async with self.turn(self.is_early) as is_due:
            if is_due:
                await self._run(is_thorough=False)

    async def _run(self, *, is_thorough: bool) -> ScavengeResult:
        async with self._lock:
            policies, now_us = await self._policies(), self._clock_us()
            if policies and not is_thorough and await self._must_wait(policies):
                policies = ()
            self._working_since = monotonic()
            return await self._scavenge(
                Run(policies, now_us, now_us - self._window_us, is_thorough, self._pause)
            )

    async def _must_wait(self, policies: Policies) -> bool:
        waits = self._waiting.still_wait(policies, is_recorded=await self._is_waiting())
        if waits and not self._was_waiting:
            _log.warning("%s", WAITING)
        self._was_waiting = waits
        return waits

    async def _repeat(self) -> None:
        while True:
            self._due_s = self._due_s or monotonic() + INTERVAL_S * (_EARLY_SHARE if self.is_early else 1)
            await asyncio.sleep(self._due_s - monotonic())
            try:
                await self.run_if_due()
            except AllsourceError as error:
                _log.warning("scavenging failed, and is repeated in %g s: %s", INTERVAL_S, error)
            finally:
                self._due_s, self.is_early = 0.0, False

    async def _pause(self) -> None:
        worked_s = monotonic() - self._working_since
        if worked_s >= _WORK_S:
            await asyncio.sleep(0 if self._callers else min(worked_s * (1 / TIME_SHARE - 1), _PAUSE_MAX_S))
            self._working_since = monotonic()


class ScavengedStore(NamedTuple):
    """What scavenging needs from its repository."""

    storage: Callable[[], Storage]
    """Raises `StorageFault` once the repository is closed."""
    durable_end: Callable[[int], Awaitable[int]]
    """Returns a partition's last index when that is durable."""
    engine: Engine
    policies: Callable[[], Awaitable[Policies]]
    remove_snapshots: Callable[[Run, bytes], Awaitable[bytes]]


class LogScavenging:
    """Scavenges one opened storage, one run at a time."""

    def __init__(self, host: ScavengedStore) -> None:
        self._host = host
        self._planner: RetentionPlanner | None = None
        self._holders, self._errors = Holders(host.engine), ErrorRemoval()
        self._purging: asyncio.Future[None] | None = None
        """The newest purge. Its thread outlives a caller that is cancelled."""

    async def run(self, run: Run) -> ScavengeResult:
        """Raises `StorageFault` if the repository is closed meanwhile."""
        storage = self._host.storage()
        expired = await self._expire(storage, run) if run.policies else 0
        if storage.has_deletions or run.is_thorough:
            engine, logs = Paced(self._host.engine, run.pause), await self._durable_logs(run)
            await self._errors.remove(engine, logs, is_thorough=run.is_thorough)
        if not storage.has_deletions:  # pruning marks would raise the store's log format (rule 110)
            return ScavengeResult(0, 0)
        before = storage.get_meta(PROGRESS_KEY) or b""
        if (progress := await self._host.remove_snapshots(run, before)) != before:
            self._host.storage().stage_meta({PROGRESS_KEY: progress})
        removed = cleared = 0
        for partition in range(storage.partition_count):
            bound = await self._host.durable_end(partition)
            scavenge = Scavenge(
                self._host.storage(), partition, bound, run.forget_until_us, is_thorough=run.is_thorough
            )
            steps = scavenge.steps()
            await self._make_room()
            await self._pause(run)
            for _ in steps:
                await self._make_room()
                await self._pause(run)
            removed += scavenge.removed_bytes
            cleared += cleared_of(self._host.storage(), partition)
        await self._purge(run, cleared)
        return ScavengeResult(expired, removed)

    async def _pause(self, run: Run | None = None) -> None:
        if run is not None:
            await run.pause()
        self._host.storage()  # no step may touch a closed storage

    async def _durable_logs(self, run: Run) -> Logs:
        storage = self._host.storage()
        bounds = {each: await self._host.durable_end(each) for each in range(storage.partition_count)}
        return Logs(storage, bounds, partial(self._pause, run))

    async def _expire(self, storage: Storage, run: Run) -> int:
        """Finish an interrupted round, and then make a complete one. Returns how many events expired."""
        if self._planner is None or self._planner.policies != run.policies:
            self._planner = RetentionPlanner(storage, run.policies)
        ends = Logs(storage, dict.fromkeys(range(storage.partition_count), NUMBER_MAX), self._pause)
        expiry = Expiry(self._holders, self._host.policies, LogTruncation(self._host.engine, ends))
        interrupted = None if run.is_thorough else _stored_progress(storage)
        for start in (interrupted, None) if interrupted else (None,):
            logs = await self._durable_logs(run)
            groups = await self._holders.positions(logs) if waits_for_groups(run.policies) else {}
            await expiry.advance(
                Pass(run.policies, self._plan(self._planner, run, logs, groups, start), groups)
            )
        return expiry.deleted_events

    async def _plan(
        self, planner: RetentionPlanner, run: Run, logs: Logs, groups: Positions, start: Progress | None
    ) -> Steps:
        saved_s = monotonic()
        await logs.pause()
        for step in planner.round(
            run.now_us, logs.bounds, groups=groups, exact=run.is_thorough, start=start
        ):
            if step:
                yield step
            if not run.is_thorough and monotonic() - saved_s >= SAVE_EVERY_S:
                yield Signal.COMMIT
                _store_progress(self._host.storage(), planner.progress)
                saved_s = monotonic()
            await logs.pause()
        yield Signal.COMMIT
        _store_progress(self._host.storage(), None)

    async def _purge(self, run: Run, cleared: int) -> None:
        """`cleared` is the number of deletions whose data has left the log."""
        await self._await_purge()
        storage, now_s = self._host.storage(), run.now_us // 1_000_000
        stored = storage.get_meta(_PURGED)
        purged_s, covered = map(int, stored.split()) if stored else (0, 0)
        complete = run.is_thorough or (cleared != covered and abs(now_s - purged_s) >= PURGE_INTERVAL_S)
        await self._purge_files(complete=complete)
        if complete:
            self._host.storage().put_meta({_PURGED: b"%d %d" % (now_s, cleared)})

    async def _make_room(self) -> None:
        if needs_purge(self._host.storage()):
            await self._await_purge()
            await self._purge_files(complete=False)

    async def _await_purge(self) -> None:
        if self._purging is not None and self._purging.get_loop() is asyncio.get_running_loop():
            await asyncio.wait([self._purging])

    async def _purge_files(self, *, complete: bool) -> None:
        purge = partial(self._host.storage().purge, complete=complete)
        self._purging = asyncio.ensure_future(in_thread(purge))
        self._purging.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.shield(self._purging)


def _stored_progress(storage: Storage) -> Progress | None:
    stored = storage.get_meta(_PROGRESS)
    progress: Progress | None = msgspec.json.decode(stored, type=Progress | None) if stored else None
    return progress


def _store_progress(storage: Storage, progress: Progress | None) -> None:
    if progress != _stored_progress(storage):
        storage.stage_meta({_PROGRESS: msgspec.json.encode(progress)})
