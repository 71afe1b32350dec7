"""One scavenging run of an engine without a node: retention, snapshots, and then all that deletions have
left behind. A requested run also records which deletions it has covered, for receipts (rule 143).
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable

import msgspec

from allsource.storage.engine import Engine, Paced, streams
from allsource.storage.model.answers import ScavengeResult
from allsource.storage.model.cleanup.retention_plan import Progress
from allsource.storage.model.deletion.erasure_receipt import ErasedTimers, summarized
from allsource.storage.model.deletion.retention import Policies
from allsource.storage.model.stream_names.snapshots import USUAL
from allsource.storage.upkeep.holders import Holders
from allsource.storage.upkeep.scheduler import Run
from allsource.storage.upkeep.snapshots import PROGRESS_KEY, SnapshotRemoval, deletion_streams
from allsource.storage.upkeep.superseded_snapshots import sweep

SWEEP_EVERY_US = 86_400_000_000
"""An append removes the snapshots that it supersedes, unless it is interrupted or may not delete."""
_CONFIRMED, _ERASED_TIMERS, _SWEPT = "confirmed", "erased-timers", "snapshots-swept"


class Scavenging(ABC):
    """The runs of one engine, one at a time. A subclass supplies what depends on its data's layout."""

    def __init__(self, engine: Engine, policies: Callable[[], Awaitable[Policies]]) -> None:
        """`policies` returns those that are in effect."""
        self.engine, self.policies, self.holders = engine, policies, Holders(engine)
        self._snapshots = SnapshotRemoval()
        self._swept_us = 0

    @abstractmethod
    async def stored(self, key: str) -> bytes:
        """A value that outlasts the process; empty if there is none."""

    @abstractmethod
    async def store(self, key: str, value: bytes, *, syncs: bool) -> None:
        """Set such a value. Unless it `syncs`, a crash may lose it."""

    @abstractmethod
    def interrupted_at(self) -> Progress | None:
        """Where the last background run of any process has left retention, if it did not finish."""

    @abstractmethod
    async def expire(self, run: Run, start: Progress | None) -> int:
        """Apply the retention policies, and return how many events they deleted."""

    @abstractmethod
    async def purge(self, run: Run) -> int:
        """Remove outdated stored errors, and the data of deleted events. Returns the freed bytes."""

    @abstractmethod
    def erased_timers(self) -> AsyncIterator[tuple[str, str]]:
        """The stream and the name of each timer that may hold the data of erased events."""

    async def confirmed_deletions(self) -> int:
        """How many deletions had happened when the last run began that left nothing of their data."""
        return int(await self.stored(_CONFIRMED) or 0)

    async def remaining_timers(self) -> ErasedTimers:
        """The timers that have kept the last requested run from confirming the erasures."""
        found = await self.stored(_ERASED_TIMERS)
        return msgspec.json.decode(found, type=ErasedTimers) if found else ErasedTimers()

    async def run(self, run: Run) -> ScavengeResult:
        """Raises the errors of the engine. A background run first finishes an interrupted one."""
        if run.is_thorough:
            return await self._run_and_confirm(run)
        start = self.interrupted_at()
        rest = await self._run(run, start) if start else ScavengeResult(0, 0)
        expired, removed = await self._run(run, None)
        return ScavengeResult(rest.expired_events + expired, rest.removed_bytes + removed)

    async def _run_and_confirm(self, run: Run) -> ScavengeResult:
        """The purge covers later deletions too, but the run may have missed what derives from them."""
        records = sum((await deletion_streams(self.engine)).values())
        if records <= await self.confirmed_deletions():
            return await self._run(run, None)
        left = await summarized(self.erased_timers())
        result = await self._run(run, None)
        if records > await self.confirmed_deletions():  # unless another process has got further
            await self.store(_ERASED_TIMERS, msgspec.json.encode(left), syncs=bool(left.total))
            if not left.total:
                await self.store(_CONFIRMED, b"%d" % records, syncs=True)
        return result

    async def _run(self, run: Run, start: Progress | None) -> ScavengeResult:
        expired = await self.expire(run, start)
        engine, snapshots = Paced(self.engine, run.pause), self._snapshots
        snapshots.resume(progress := await self.stored(PROGRESS_KEY))
        if run.is_thorough:
            await snapshots.check_all(engine)
        else:
            await snapshots.check_new(engine, await deletion_streams(engine), run.now_us)
            await snapshots.check_expired(engine)
        if snapshots.progress != progress:
            await self.store(PROGRESS_KEY, snapshots.progress, syncs=False)
        removed = await self.purge(run)
        if not run.is_thorough:
            await self._sweep_if_due(engine, run.now_us)
        return ScavengeResult(expired, removed)

    async def _sweep_if_due(self, engine: Engine, now_us: int) -> None:
        if abs(now_us - self._swept_us) >= SWEEP_EVERY_US:
            self._swept_us = int(await self.stored(_SWEPT) or 0)  # by any process
        if abs(now_us - self._swept_us) >= SWEEP_EVERY_US:
            await sweep(engine, streams(engine, USUAL))
            await self.store(_SWEPT, b"%d" % now_us, syncs=False)
