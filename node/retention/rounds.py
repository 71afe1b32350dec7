"""The background rounds in which a node removes what the store has derived from removed events."""

import asyncio
from collections.abc import Callable
from functools import partial

from structlog.typing import FilteringBoundLogger

from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.requests.upgrade_gate import UpgradeGate
from allsource.node.retention.local_logs import LocalLogs
from allsource.storage.engine import Paced, streams_in
from allsource.storage.model.entry import FORMAT_WITH_ARCHIVES
from allsource.storage.model.errors import AllsourceError, Unavailable
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.requests import ListStreams
from allsource.storage.model.stream_names.snapshots import USUAL
from allsource.storage.upkeep.snapshots import SnapshotRemoval
from allsource.storage.upkeep.stored_errors import ErrorRemoval
from allsource.storage.upkeep.superseded_snapshots import NewSnapshots, sweep

PAUSE_US = 2_000_000
"""The shortest pause between two rounds. After a long round, the pause is `_PAUSE_FACTOR` times as long."""
IDLE_PAUSE_US = 15_000_000
"""The pause while this node's store has no deletions. A failure may concern another node's partition."""
SUPERSEDED_PAUSE_US = 250_000
"""The pause between the rounds that follow new snapshots. Large ones would soon fill a small quota."""
_PAUSE_FACTOR = 9


class Rounds:
    """Repeats the `_round` of a subclass. `subject` is what that removes."""

    def __init__(self, subject: str, local: LocalLogs, log: FilteringBoundLogger) -> None:
        self._subject, self._local, self._log = subject, local, log
        self._storage, self._steady_us = local.storage, local.steady_us
        self._engine = Paced(local.engine, partial(asyncio.sleep, 0))  # the service may respond at once
        self._failures = LogBackoff(local.steady_us)
        self._task: asyncio.Task[None] | None = None
        self._ended_us, self._took_us = local.steady_us(), 0

    def poll(self) -> None:
        """Start a round if one is due."""
        if self._is_due() and (self._task is None or self._task.done()):
            self._task = asyncio.get_running_loop().create_task(self._in_background(), name=self._subject)

    def stop(self) -> None:
        """Abandon the background round."""
        if self._task is not None:
            self._task.cancel()

    def _is_due(self) -> bool:
        pause_us = PAUSE_US if self._storage.has_deletions else IDLE_PAUSE_US
        return self._steady_us() >= self._ended_us + max(pause_us, _PAUSE_FACTOR * self._took_us)

    async def _round(self) -> bool:
        """Returns whether the next pause depends on this round's duration."""
        raise NotImplementedError

    async def _in_background(self) -> None:
        began_us = self._steady_us()
        try:
            if await self._round():
                self._took_us = self._steady_us() - began_us
        except Unavailable:  # other parts of the node report that
            pass
        except AllsourceError as error:
            if self._failures.holds():
                self._log.warning(f"the removal of {self._subject} is postponed", reason=error.message)
        except Exception:
            self._log.exception(f"the removal of {self._subject} failed")
        self._ended_us = self._steady_us()


class StoredErrors(Rounds):
    """Runs `upkeep.stored_errors` for the partitions that this node leads."""

    def __init__(self, local: LocalLogs, upgrades: UpgradeGate, log: FilteringBoundLogger) -> None:
        super().__init__("stored errors", local, log)
        self._refusal = partial(upgrades.refusal, FORMAT_WITH_ARCHIVES, "erasing a group's stored errors")
        self._removal, self._lock = ErrorRemoval(), asyncio.Lock()

    @property
    def is_refused(self) -> bool:
        """Whether the cluster cannot remove errors now, because a member cannot store log format 5."""
        return self._refusal() is not None

    async def remove_now(self, *, is_thorough: bool = True) -> bool:
        """See `ErrorRemoval.remove`."""
        async with self._lock:
            return await self._removal.remove(self._engine, self._local.led(), is_thorough=is_thorough)

    async def _round(self) -> bool:
        return not await self.remove_now(is_thorough=False)


class _Superseded(Rounds):
    """Follows the snapshots that this node accepts."""

    def __init__(self, local: LocalLogs, new: NewSnapshots, log: FilteringBoundLogger) -> None:
        super().__init__("superseded snapshots", local, log)
        self._new = new

    def _is_due(self) -> bool:
        return bool(self._new.pending) and self._steady_us() >= self._ended_us + SUPERSEDED_PAUSE_US

    async def _round(self) -> bool:
        await self._new.remove_superseded(self._engine)
        return False


class _Sweeps(Rounds):
    """Sweeps each partition that this node has begun to lead, and checks what retention has truncated."""

    def __init__(
        self, local: LocalLogs, new: NewSnapshots, removal: SnapshotRemoval, log: FilteringBoundLogger
    ) -> None:
        super().__init__("unused snapshots", local, log)
        self._new, self._removal = new, removal
        self._swept: dict[int, int] = {}
        """By partition, the term of its last sweep."""

    async def _round(self) -> bool:
        if self._new.needs_sweep:
            self._swept, self._new.needs_sweep = {}, False
        for partition in self._local.led().partitions:
            if self._swept.get(partition) != (term := self._local.replica.core.term_of(partition)):
                await sweep(self._engine, streams_in(self._engine, ListStreams(partition, USUAL)))
                self._swept[partition] = term
        await self._removal.check_expired(self._engine)
        return True


class Snapshots(Rounds):
    """Runs `upkeep.snapshots` and `upkeep.superseded_snapshots`. Its own rounds follow the deletion records
    of the partitions that this node leads. The other work has its own, so that it delays no erasure."""

    def __init__(
        self,
        local: LocalLogs,
        new: NewSnapshots,
        timestamp_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        super().__init__("snapshots", local, log)
        self._removal, self._timestamp_us = SnapshotRemoval(), timestamp_us
        self._others = _Superseded(local, new, log), _Sweeps(local, new, self._removal, log)

    def poll(self) -> None:
        super().poll()
        for each in self._others:
            each.poll()

    def stop(self) -> None:
        super().stop()
        for each in self._others:
            each.stop()

    async def remove_now(self) -> None:
        """Check all partitions, so that a change of leaders leaves none out, and wait for the commits."""
        await self._removal.check_all(self._engine)

    async def _round(self) -> bool:
        storage, logs, heads = self._storage, self._local.led(), {}
        for partition in logs.partitions if storage.has_deletions else ():
            records = deletions_stream(partition, storage.partition_count)
            if head := await logs.read(storage.head, partition, records):
                heads[records] = head.version
        await self._removal.check_new(self._engine, heads, self._timestamp_us())
        return True
