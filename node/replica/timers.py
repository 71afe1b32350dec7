"""The background work that fires the timers of the partitions that this node leads.

A round reads the streams that are due from the committed log (`storage.reading.timers`), and passes them to
`storage.upkeep.firing`. Each partition has its own round, so one without a quorum delays no other.
With namespaces, each share of a partition has one (`storage.reading.timer_shares`), and the shares of a
namespace fire through one `FiringWindow`.

Every replica also counts its pending and overdue timers, so that any node can report them. It counts again
only after a commit, or once a timer is overdue. Nothing runs in a store without timers and labels.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.status import TimerCounts
from allsource.cluster.shell.replica import Replica
from allsource.config.schema import Limits
from allsource.node.namespaces.firing_window import FiringWindow
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.observe.prometheus import Sample
from allsource.node.requests.background import Background
from allsource.node.requests.internal import NodeEngine, SubmitSystem
from allsource.node.retention.suspension import Suspension
from allsource.storage.interface import Storage
from allsource.storage.model.deletion.retention import SUSPENSION
from allsource.storage.model.errors import AllsourceError, Corrupt
from allsource.storage.model.history import CONTINUED
from allsource.storage.model.stream_names.namespaces import Namespaces
from allsource.storage.reading.timer_shares import Owners, SharedQueue
from allsource.storage.reading.timers import (
    MARKS_AT_ONCE,
    NEVER,
    QueuePage,
    TimerQueue,
    due_count,
    pending_count,
)
from allsource.storage.upkeep.firing import TimerFiring

OVERDUE_US = 1_000_000
"""A timer counts as overdue once it has been due for this long."""
PAUSE_US = 1_000_000
"""The pause between two counts, and after a failure."""
SLICE_US = 1_000
"""Each kind of work, such as the firing of one namespace, begins no further page in a loop iteration after
this time. Short pages thus share an iteration, and do not wait for one each."""
TIMER_US = 16
"""What a due timer takes from that time, for the firing that follows its page."""
OVERDUE_STREAMS_MAX = 256
"""The most streams of a partition and a namespace whose overdue timers are counted."""
_NO_CLOCK = (
    "the cluster has other machines, and none has reported its clock, so this node cannot confirm that they"
    " are due. Start another machine, or apply a config file without the missing ones"
)


class TimerClocks(NamedTuple):
    """The clocks of `Timers`."""

    steady_us: Callable[[], int]
    earliest_us: Callable[[], int]
    """A time that has certainly passed, or 0. Timers fire by it."""
    timestamp_us: Callable[[], int]
    """They are counted as overdue by this one."""


type _Share = str | None
"""A namespace, or None for `SharedQueue.main`."""


@dataclass(slots=True)
class _Round:
    """The last round of one share."""

    seen_commit: int = 0
    """The commit index when it started."""
    next_us: int = NEVER
    """When the next stream is due."""


@dataclass(slots=True)
class _Partition:
    """What this node knows about one replica's timers, in one term as its leader or as a follower."""

    role: tuple[object, int]
    """The Raft group, and the term in which this node leads it, or 0."""
    queue: SharedQueue
    counted_queue: SharedQueue
    """A count reads by another clock than a round, so it needs its own shares."""
    pending: int = 0
    overdue: dict[str, TimerCounts] = field(default_factory=dict)
    """By namespace, without `pending`."""
    counted_commit: int = 0
    """The commit index when the last complete count started."""
    recount_us: int = 0
    """Without another commit, the counts hold until this timestamp."""
    tasks: dict[object, asyncio.Task[None]] = field(default_factory=dict)
    resume_us: dict[object, int] = field(default_factory=dict)
    """By the kind of work, the time of the monotonic clock before which it does not start."""
    rounds: defaultdict[_Share, _Round] = field(default_factory=lambda: defaultdict(_Round))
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
        namespaces: Callable[[], Namespaces],
        clocks: TimerClocks,
        log: FilteringBoundLogger,
    ) -> None:
        """`hosted` is a live view of the Raft groups on this node."""
        self._storage = storage
        self._replica = replica
        self._hosted = hosted
        self._suspension = suspension
        self._engine, self._limits = NodeEngine(submit, storage.partition_count), limits
        self._firings: dict[_Share, TimerFiring] = {}
        self._namespaces, self._owners = namespaces, Owners(namespaces())
        self._background = background
        self._quarantine = quarantine
        self._steady_us, self._earliest_us, self._timestamp_us = clocks
        self._log = log
        self._failures = LogBackoff(clocks.steady_us)
        self._no_clock = LogBackoff(clocks.steady_us)
        self._partitions: dict[int, _Partition] = {}
        self._spent_us: defaultdict[object, int] = defaultdict(int)
        """By the kind of work, how much of its `SLICE_US` it has used, in all partitions."""
        self._is_suspended: bool | None = None
        """None until a round has asked. False is final, because only a restore suspends timers."""

    @property
    def fired(self) -> int:
        """How many timers this node has fired."""
        return sum(firing.fired for firing in self._firings.values())

    def fired_in(self, namespace: str) -> int:
        """The part of `fired` in a namespace."""
        return firing.fired if (firing := self._firings.get(namespace)) else 0

    def counts(self) -> TimerCounts:
        """The timers in this node's replicas, as counted within the last seconds."""
        states = self._partitions.values()
        reasons = (self._reason_to_wait(*each) for each in self._partitions.items())
        return _sum(
            [counts for state in states for counts in state.overdue.values()],
            pending=sum(state.pending for state in states),
            waiting=next(filter(None, reasons), ""),
        )

    def overdue_in(self, namespace: str) -> TimerCounts:
        """The part of `counts` that is overdue in a namespace, or with "" outside them."""
        return _sum(filter(None, [state.overdue.get(namespace) for state in self._partitions.values()]))

    def samples(self, pending: Mapping[str, int]) -> Iterator[Sample]:
        """The metrics outside the namespaces, and those of each namespace. `pending` has their timers."""
        outside = self.overdue_in("")
        # The two counts of pending timers are not from the same moment.
        yield "timers_pending", max(0, self.counts().pending - sum(pending.values()))
        yield "timers_fired", self.fired - sum(map(self.fired_in, pending))
        yield "timers_overdue", outside.overdue
        yield "timers_late_seconds", outside.late_ms / 1000
        for name in pending:
            counts = self.overdue_in(name)
            yield "timers_pending", pending[name], name
            yield "timers_fired", self.fired_in(name), name
            yield "timers_overdue", counts.overdue, name
            yield "timers_late_seconds", counts.late_ms / 1000, name

    def _reason_to_wait(self, partition: int, state: _Partition) -> str:
        """Why the partition's overdue timers cannot fire, for operators. It names no stream."""
        if not state.overdue:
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
        if (namespaces := self._namespaces()) is not self._owners.namespaces:
            self._declare(namespaces)
        now_us, timestamp_us = self._earliest_us(), self._timestamp_us()
        for partition in range(self._storage.partition_count):
            if (state := self._state_of(partition)) is None:
                continue
            if not (commit := self._replica.commit_index(partition)):
                continue
            if commit != state.counted_commit or timestamp_us >= state.recount_us:
                self._start(partition, state, self._count)
            if not state.role[1]:
                continue
            self._start_rounds(partition, state, now_us)
            if namespaces and state.pending > MARKS_AT_ONCE:
                self._start(partition, state, self._look_ahead)
            if not now_us and state.overdue and self._no_clock.holds():
                self._log.warning("timers are postponed", partition=partition, reason=_NO_CLOCK)

    def stop(self) -> None:
        """Abandon all work."""
        for partition in list(self._partitions):
            self._forget(partition)

    def _declare(self, namespaces: Namespaces) -> None:
        """Other prefixes need new shares. Another quota does not."""
        before, now = (
            {each.name: each.prefixes for each in one} for one in (self._owners.namespaces, namespaces)
        )
        if before == now:
            self._owners.namespaces = namespaces
        else:
            self._owners = Owners(namespaces)

    def _state_of(self, partition: int) -> _Partition | None:
        group, replica = self._hosted.get(partition), self._replica
        role = group, replica.core.term_of(partition) if replica.is_leader(partition) else 0
        before = self._partitions.get(partition)
        if before is not None and before.role == role and before.queue.owners is self._owners:
            return before
        self._forget(partition)
        if group is None:
            return None
        new_queue = partial(SharedQueue, self._storage, partition, self._owners)
        queue = new_queue()
        state = _Partition(role, queue, new_queue() if self._owners.namespaces else queue)
        if before is not None:
            state.pending, state.overdue = before.pending, before.overdue
        self._partitions[partition] = state
        return state

    def _forget(self, partition: int) -> None:
        if (state := self._partitions.pop(partition, None)) is not None:
            for firing in self._firings.values():
                firing.abandon(partition)
            for task in state.tasks.values():
                task.cancel()

    def _firing_of(self, share: _Share) -> TimerFiring:
        if share not in self._firings:
            engine = self._engine if share is None else FiringWindow(self._engine)
            self._firings[share] = TimerFiring(
                engine, self._limits, self._steady_us, PAUSE_US, self._firing_failed
            )
        return self._firings[share]

    def _start_rounds(self, partition: int, state: _Partition, now_us: int) -> None:
        commit = self._replica.commit_index(partition)
        for share in (None, *state.queue.shares):
            last = state.rounds[share]
            is_due = commit != last.seen_commit or now_us >= last.next_us
            if is_due and not self._firing_of(share).holds_back(partition):
                self._start(partition, state, self._fire, share)

    def _start(
        self, partition: int, state: _Partition, work: Callable[..., Awaitable[int]], *arguments: _Share
    ) -> None:
        kind = work.__name__, *arguments
        if kind in state.tasks or self._steady_us() < state.resume_us.get(kind, 0):
            return

        async def run() -> None:
            pause_us = PAUSE_US
            try:
                pause_us = await work(partition, state, *arguments)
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

    async def _read[T](
        self, partition: int, state: _Partition, kind: object, step: Callable[[int], T]
    ) -> T | None:
        """Call `step` with the commit index, in its turn. None if the replica is gone."""

        def read() -> list[T | None]:
            """Empty if another partition has used up the slice meanwhile."""
            if self._spent_us[kind] >= SLICE_US:
                return []
            if self._hosted.get(partition) is not state.role[0]:
                return [None]
            began_us = self._steady_us()
            try:
                return [step(self._replica.commit_index(partition))]
            finally:
                self._spent_us[kind] += self._steady_us() - began_us
                if self._spent_us[kind] >= SLICE_US:
                    asyncio.get_running_loop().call_soon(self._spent_us.pop, kind, 0)

        while True:
            while self._spent_us[kind] >= SLICE_US:  # noqa: ASYNC110
                await asyncio.sleep(0)
            if found := await self._background.run(read):
                return found[0]

    async def _pages(
        self, partition: int, state: _Partition, kind: object, queue: TimerQueue, now_us: int
    ) -> AsyncGenerator[QueuePage]:
        after = ""

        def step(bound: int) -> QueuePage:
            page = queue.page(bound, now_us, after)
            self._spent_us[kind] += TIMER_US * sum(due_count(timers, now_us) for timers, _ in page.due)
            return page

        while page := await self._read(partition, state, kind, step):
            yield page
            if not (after := page.next_after):
                return

    async def _look_ahead(self, partition: int, state: _Partition) -> int:
        """Returns the pause after it."""
        step = partial(self._owners.look_ahead, self._storage, partition, now_us=self._timestamp_us())
        after: str | None = ""
        while after := await self._read(partition, state, self._look_ahead, partial(step, after=after)):
            pass
        return PAUSE_US

    async def _fire(self, partition: int, state: _Partition, share: _Share) -> int:
        """One round. Returns the pause after it."""
        now_us, firing, was_due = self._earliest_us(), self._firing_of(share), False
        queue = state.queue.main if share is None else state.queue.shares[share]
        this = state.rounds[share] = _Round(self._replica.commit_index(partition), 0)

        async def due() -> AsyncGenerator[QueuePage]:
            nonlocal was_due
            async for page in self._pages(partition, state, share, queue, now_us):
                if share is None and state.queue.shares:
                    self._start_rounds(partition, state, now_us)
                was_due |= bool(page.due)
                yield queue.with_start(page)
                if page.due and firing.holds_back(partition):
                    return

        next_us = await firing.round(due(), now_us, partial(self._must_wait, partition))
        if next_us is None:
            if self._failures.holds():
                self._log.warning("timers are postponed", partition=partition, reason=SUSPENSION)
            return PAUSE_US
        this.next_us = next_us
        if share is not None and not was_due:
            state.queue.close(share)
            del state.rounds[share]
            state.rounds[None].seen_commit = 0
        if all(self._firing_of(each).is_healthy(partition) for each in state.rounds):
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
        shared, overdue, streams, next_us = state.counted_queue, {}, 0, NEVER

        async def count(queue: TimerQueue, namespace: str) -> None:
            nonlocal streams, next_us
            found, due_us = [], now_us - OVERDUE_US
            async with aclosing(self._pages(partition, state, self._count, queue, due_us)) as pages:
                async for page in pages:
                    found += [
                        TimerCounts(
                            overdue=due_count(timers, due_us), late_ms=(now_us - timers.queued_us) // 1000
                        )
                        for timers, _ in page.due
                    ]
                    next_us = min(next_us, page.next_us)
                    if len(found) >= OVERDUE_STREAMS_MAX:
                        break
            if found:
                overdue[namespace], streams = _sum(found), max(streams, len(found))

        await count(shared.main, "")
        for namespace, share in list(shared.shares.items()):
            await count(share, namespace)
            if namespace not in overdue:
                shared.close(namespace)
        if self._hosted.get(partition) is state.role[0]:
            state.pending = pending_count(self._storage, partition, self._replica.commit_index(partition))
            state.overdue = overdue
            state.counted_commit, state.recount_us = commit, 0 if streams else next_us + OVERDUE_US
        return PAUSE_US * (1 + 4 * streams // OVERDUE_STREAMS_MAX)


def _sum(parts: Iterable[TimerCounts], pending: int = 0, waiting: str = "") -> TimerCounts:
    every = list(parts)
    overdue, late_ms = sum(each.overdue for each in every), max((each.late_ms for each in every), default=0)
    return TimerCounts(pending=pending, overdue=overdue, late_ms=late_ms, waiting=waiting)
