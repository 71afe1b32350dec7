"""The background work that fires the timers of the partitions that this node leads.

A round reads the streams that are due from the committed log (`storage.reading.timers`), and passes them to
`storage.upkeep.firing`. Each partition has its own round, so one without a quorum delays no other.

Every replica also counts its pending and overdue timers, so that any node can report them. It counts again
only after a commit, or once a timer is overdue. Nothing runs in a store without timers and labels.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial

from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.status import TimerCounts
from allsource.cluster.shell.replica import Replica
from allsource.config.schema import Limits
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.requests.background import Background
from allsource.node.requests.internal import NodeEngine, SubmitSystem
from allsource.node.retention.suspension import Suspension
from allsource.storage.interface import Storage
from allsource.storage.model.deletion.retention import SUSPENSION
from allsource.storage.model.errors import AllsourceError, Corrupt
from allsource.storage.model.history import CONTINUED
from allsource.storage.reading.timers import NEVER, QueuePage, TimerQueue, due_count, pending_count
from allsource.storage.upkeep.firing import TimerFiring

OVERDUE_US = 1_000_000
"""A timer counts as overdue once it has been due for this long."""
PAUSE_US = 1_000_000
"""The pause between two counts, and after a failure."""
OVERDUE_STREAMS_MAX = 256
"""The most streams of a partition whose overdue timers are counted."""
_NO_CLOCK = (
    "the cluster has other machines, and none has reported its clock, so this node cannot confirm that they"
    " are due. Start another machine, or apply a config file without the missing ones"
)


@dataclass(slots=True)
class _Partition:
    """What this node knows about one replica's timers, in one term as its leader or as a follower."""

    role: tuple[object, int]
    """The Raft group, and the term in which this node leads it, or 0."""
    queue: TimerQueue
    counts: TimerCounts = field(default_factory=TimerCounts)
    counted_commit: int = 0
    """The commit index when the last complete count started."""
    recount_us: int = 0
    """Without another commit, `counts` holds until this timestamp."""
    tasks: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    resume_us: dict[str, int] = field(default_factory=dict)
    """By the kind of work, the time of the monotonic clock before which it does not start."""
    seen_commit: int = 0
    """The commit index when the last round started."""
    next_us: int = NEVER
    """When the next stream is due, as of that round."""
    failure: str = ""
    """The error code of the last round, if it failed."""


class Timers:
    """The timers of one node."""

    def __init__(
        self,
        storage: Storage,
        replica: Replica,
        hosted: Mapping[int, object],
        submit: SubmitSystem,
        suspension: Suspension,
        limits: Limits,
        *,
        background: Background,
        quarantine: Callable[[int, Corrupt], None],
        steady_us: Callable[[], int],
        earliest_us: Callable[[], int],
        timestamp_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        """`hosted` is a live view of the Raft groups on this node. Timers fire by `earliest_us`, a time
        that has certainly passed, or 0. They are counted as overdue by `timestamp_us`."""
        self._storage = storage
        self._replica = replica
        self._hosted = hosted
        self._suspension = suspension
        engine = NodeEngine(submit, storage.partition_count)
        self._firing = TimerFiring(engine, limits, steady_us, PAUSE_US, self._firing_failed)
        self._background = background
        self._quarantine = quarantine
        self._steady_us = steady_us
        self._earliest_us = earliest_us
        self._timestamp_us = timestamp_us
        self._log = log
        self._failures = LogBackoff(steady_us)
        self._no_clock = LogBackoff(steady_us)
        self._partitions: dict[int, _Partition] = {}
        self._turn = asyncio.Lock()
        """Only one page of all partitions is read in a loop iteration."""
        self._is_suspended: bool | None = None
        """None until a round has asked. False is final, because only a restore suspends timers."""

    @property
    def fired(self) -> int:
        """How many timers this node has fired."""
        return self._firing.fired

    def counts(self) -> TimerCounts:
        """The timers in this node's replicas, as counted within the last seconds."""
        every = [state.counts for state in self._partitions.values()]
        reasons = (self._reason_to_wait(*each) for each in self._partitions.items())
        return TimerCounts(
            pending=sum(counts.pending for counts in every),
            overdue=sum(counts.overdue for counts in every),
            late_ms=max((counts.late_ms for counts in every), default=0),
            waiting=next(filter(None, reasons), ""),
        )

    def _reason_to_wait(self, partition: int, state: _Partition) -> str:
        """Why the partition's overdue timers cannot fire, for operators. It names no stream."""
        if not state.counts.overdue:
            return ""
        if self._replica.core.leader_of(partition) is None:
            return f"partition {partition} has no leader"
        if not state.role[1]:
            return ""
        if not self._earliest_us():
            return _NO_CLOCK
        if self._is_suspended:
            return SUSPENSION
        if state.failure:
            return f"partition {partition} rejects their events with `{state.failure}`; see this node's log"
        return ""

    def poll(self) -> None:
        """Start the rounds and counts that are due."""
        if not self._storage.has_format_4:
            return
        now_us, timestamp_us = self._earliest_us(), self._timestamp_us()
        for partition in range(self._storage.partition_count):
            if (state := self._state_of(partition)) is None:
                continue
            if not (commit := self._replica.commit_index(partition)):
                continue
            if commit != state.counted_commit or timestamp_us >= state.recount_us:
                self._start(partition, state, self._count)
            is_due = state.role[1] and (commit != state.seen_commit or now_us >= state.next_us)
            if is_due and not self._firing.holds_back(partition):
                self._start(partition, state, self._fire)
            if state.role[1] and not now_us and state.counts.overdue and self._no_clock.holds():
                self._log.warning("timers are postponed", partition=partition, reason=_NO_CLOCK)

    def stop(self) -> None:
        """Abandon all work."""
        for partition in list(self._partitions):
            self._forget(partition)

    def _state_of(self, partition: int) -> _Partition | None:
        group, replica = self._hosted.get(partition), self._replica
        role = group, replica.core.term_of(partition) if replica.is_leader(partition) else 0
        state = self._partitions.get(partition)
        if state is None or state.role != role:
            self._forget(partition)
            if group is None:
                return None
            counts = state.counts if state is not None else TimerCounts()
            state = self._partitions[partition] = _Partition(
                role, TimerQueue(self._storage, partition), counts
            )
        return state

    def _forget(self, partition: int) -> None:
        if (state := self._partitions.pop(partition, None)) is not None:
            self._firing.abandon(partition)
            for task in state.tasks.values():
                task.cancel()

    def _start(
        self, partition: int, state: _Partition, work: Callable[[int, _Partition], Awaitable[int]]
    ) -> None:
        kind = work.__name__
        if kind in state.tasks or self._steady_us() < state.resume_us.get(kind, 0):
            return

        async def run() -> None:
            pause_us = PAUSE_US
            try:
                pause_us = await work(partition, state)
            except Exception as error:
                (self._firing_failed if work == self._fire else self._failed)(partition, error)
            del state.tasks[kind]
            state.resume_us[kind] = self._steady_us() + pause_us

        state.tasks[kind] = asyncio.get_running_loop().create_task(run(), name="timers")

    def _firing_failed(self, partition: int, error: Exception) -> None:
        if isinstance(error, AllsourceError) and partition in self._partitions:
            self._partitions[partition].failure = error.code
        self._failed(partition, error)

    def _failed(self, partition: int, error: Exception) -> None:
        if isinstance(error, Corrupt):
            self._quarantine(partition, error)
        elif not isinstance(error, AllsourceError):
            self._log.exception("a round of timers failed", partition=partition)
        elif self._failures.holds():
            self._log.warning("timers are postponed", partition=partition, reason=error.message)

    async def _pages(self, partition: int, state: _Partition, now_us: int) -> AsyncGenerator[QueuePage]:
        def read(after: str) -> QueuePage | None:
            if self._hosted.get(partition) is not state.role[0]:
                return None
            return state.queue.page(self._replica.commit_index(partition), now_us, after)

        after = ""
        while True:
            async with self._turn:
                await asyncio.sleep(0)
            if (page := await self._background.run(read, after)) is None:
                return
            yield page
            if not (after := page.next_after):
                return

    async def _fire(self, partition: int, state: _Partition) -> int:
        """One round. Returns the pause after it."""
        now_us = self._earliest_us()
        state.seen_commit, state.next_us = self._replica.commit_index(partition), 0

        async def due() -> AsyncGenerator[QueuePage]:
            async for page in self._pages(partition, state, now_us):
                yield state.queue.with_start(page)
                if page.due and self._firing.holds_back(partition):
                    return

        next_us = await self._firing.round(due(), now_us, partial(self._must_wait, partition))
        if next_us is None:
            if self._failures.holds():
                self._log.warning("timers are postponed", partition=partition, reason=SUSPENSION)
            return PAUSE_US
        state.next_us = next_us
        if self._firing.is_healthy(partition):
            state.failure = ""
        return 0

    async def _must_wait(self, partition: int) -> bool:
        """Whether timers are suspended. Only a log that was restored or copied depends on the policies'
        partition."""
        forks = self._replica.core.lineage(partition)
        if self._is_suspended is False or not any(fork.cause == CONTINUED for fork in forks):
            return False
        self._is_suspended = (await self._suspension.policies()).suspended
        return self._is_suspended

    async def _count(self, partition: int, state: _Partition) -> int:
        """Update the partition's counts. Returns the pause after that, which grows with the work."""
        now_us, commit = self._timestamp_us(), self._replica.commit_index(partition)
        streams, overdue, oldest_us, next_us = 0, 0, now_us, 0
        async with aclosing(self._pages(partition, state, now_us - OVERDUE_US)) as pages:
            async for page in pages:
                for timers, _ in page.due:
                    overdue += due_count(timers, now_us - OVERDUE_US)
                    oldest_us = min(oldest_us, timers.queued_us)
                next_us = page.next_us
                if (streams := streams + len(page.due)) >= OVERDUE_STREAMS_MAX:
                    break
        if self._hosted.get(partition) is state.role[0]:
            state.counts = TimerCounts(
                pending=pending_count(self._storage, partition, self._replica.commit_index(partition)),
                overdue=overdue,
                late_ms=(now_us - oldest_us) // 1000,
            )
            state.counted_commit, state.recount_us = commit, 0 if streams else next_us + OVERDUE_US
        return PAUSE_US * (1 + 4 * streams // OVERDUE_STREAMS_MAX)
