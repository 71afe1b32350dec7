"""The background rounds that turn the retention policies into deletion records.

A round plans over this node's committed log (`model.cleanup.retention_plan`), and submits the truncations
of the partitions that it leads as any client would. A truncation names a version, so it stays correct if
the leader changes meanwhile. Before each batch, the round confirms that the policies are still the same,
and leaves out the streams that a consumer group may need again.

Until the first policy is set, a node with a replica of the policies' partition makes no request.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import aclosing
from typing import NamedTuple

from structlog.typing import FilteringBoundLogger

from allsource.cluster.protocol.requests import (
    AppendResult,
    ListStreams,
    MarkState,
    PartitionPage,
    ReadMark,
    ReadPartition,
    ReadStream,
    StreamPage,
    StreamsPage,
)
from allsource.cluster.shell.replica import Replica
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.requests.background import Background
from allsource.node.requests.internal import SubmitSystem, call, gather_all
from allsource.node.retention.policies import read_policies
from allsource.storage.groups.group_records import apply_link, parked_event
from allsource.storage.interface import Storage
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.cleanup.pace import Pace
from allsource.storage.model.cleanup.retention_plan import Effect as Effect
from allsource.storage.model.cleanup.retention_plan import (
    Expired,
    GroupPosition,
    Holds,
    RetentionPlanner,
    may_need_more,
    policies_at,
    position_in,
)
from allsource.storage.model.cleanup.retention_plan import Hold as Hold
from allsource.storage.model.cleanup.retention_sizes import RetentionLog
from allsource.storage.model.deletion.deletions import expiry
from allsource.storage.model.deletion.retention import Policies, StoredPolicies, policy_for
from allsource.storage.model.entry import Entry, LocatedPart
from allsource.storage.model.errors import AllsourceError, Unavailable
from allsource.storage.model.events import new_event_id
from allsource.storage.model.history import unstamped
from allsource.storage.model.partition import GROUPS, POLICY_STREAM, partition_of
from allsource.storage.model.recovery.forced import RESTORED
from allsource.storage.model.stream_names.groups import (
    DELETED,
    group_exists,
    group_of_stream,
    mark_of_group,
    parked_stream,
)

ROUND_INTERVAL_US = 500_000
"""The shortest time between the starts of two rounds."""
PAUSE_US = 2_000_000
"""The shortest pause between two rounds. After a long round, the pause is three times as long as it."""
IDLE_PAUSE_US = 15_000_000
"""The pause while there are no policies. A node without a replica of their partition must ask."""
SLICE_US = 2_000
SLICE_PAUSE_S = 0.006
"""A background round rests this long after each slice of work."""
BATCH = 64
"""The most truncations in flight."""
CATCH_UP_US = 2_000_000
"""How long a replica may take to reach its leader's state before it counts as outdated."""

_STEP = 1024
"""How many parked events are indexed in one step."""


async def existing_groups(submit: SubmitSystem, partitions: int) -> list[str]:
    """The names of all groups, by linearizable reads. Raises `Unavailable` if a partition is."""

    async def in_partition(partition: int) -> list[str]:
        names, request = [], ListStreams(partition, GROUPS, limit=500)
        while True:
            page = await call(submit, request, StreamsPage)
            for info in page.streams:
                if name := group_of_stream(info.stream):
                    newest = await call(submit, ReadStream(info.stream, 0, 1, forward=False), StreamPage)
                    if any(group_exists(event.type) for event in newest.events()):
                        names.append(name)
            if not page.next_after:
                return names
            request = request._replace(after=page.next_after)

    return sorted(
        name for names in await gather_all(map(in_partition, range(partitions))) for name in names
    )


class GroupPositions:
    """Reads the groups' progress from a node's log. It reads each link to a parked event only once.

    A group exists until it is deleted, with or without members. Each claim of a partition records the
    prefix that the member follows (`groups.scope_mark`). Without such a record for the current claim, the
    group counts as following every stream: it was reset, has not claimed the partition yet, or runs release
    0.2.
    """

    def __init__(self, store: RetentionLog, pace: Pace) -> None:
        self._pace = pace
        self._store = store
        self._parked: dict[int, dict[str, _Parked]] = {}

    def read(
        self, partition: int, bound: int, groups: Sequence[str]
    ) -> Generator[None, None, list[GroupPosition]]:
        """The groups as of the committed log index `bound`. Yields after each short step."""
        known = self._parked.get(partition, {})
        self._parked[partition] = parked = {
            name: known.get(name) or _Parked(self._store, partition, name) for name in groups
        }
        positions = []
        for name in groups:
            yield from parked[name].follow(bound, self._pace)
            position = yield from self._pace.read(self._position, partition, name, bound)
            positions.append(position._replace(parked=parked[name].versions))
        return positions

    def may_need_more(
        self, partition: int, stream: str, planned: Sequence[GroupPosition], groups: Sequence[str]
    ) -> bool:
        """Whether a group that follows the stream was created, reset or claimed again since `read` returned
        `planned`. Uncommitted entries count, because they precede any truncation that is submitted now."""
        current = (self._position(partition, name, NUMBER_MAX) for name in groups)
        return may_need_more(stream, planned, current)

    def _position(self, partition: int, group: str, bound: int) -> GroupPosition:
        return position_in(lambda name: self._store.mark(partition, name, index_max=bound), group)


class _Parked:
    """One group's parked events in one partition."""

    def __init__(self, store: RetentionLog, partition: int, group: str) -> None:
        self.versions: dict[str, list[int]] = {}
        """As in `GroupPosition.parked`."""
        self._store = store
        self._partition = partition
        self._links = parked_stream(group, partition, store.partition_count)
        self._events: dict[int, tuple[str, int]] = {}
        """The stream and version at each parked position."""
        self._read = self._indexed = 0
        """The last link that `_events` accounts for, and the last one that `versions` does."""

    def follow(self, bound: int, pace: Pace) -> Iterator[None]:
        """Apply the new links up to the committed log index `bound`. It may be abandoned at any step."""
        head = yield from pace.read(self._store.head, self._partition, self._links)
        version = head.version if head is not None and not self._read else 0
        # Only the links from the last `DELETED` count.
        while version and (link_part := (yield from pace.read(self._part, version))):
            entry, located = link_part
            version = located.part.first_version - 1
            if entry.index <= bound and DELETED in located.part.types:
                self._read = version
                break
            yield
        while (
            head
            and self._read < head.version
            and (link_part := (yield from pace.read(self._part, self._read + 1)))
        ):
            entry, located = link_part
            if entry.index > bound:
                break
            for link in entry.events_of(located):
                event = parked_event(link)
                apply_link(self._events, link, (event.stream, event.version) if event else ("", 0))
            self._read = located.part.last_version
            yield
        if self._indexed != self._read:
            versions: dict[str, list[int]] = {}
            for count, position in enumerate(sorted(self._events), 1):
                stream, version = self._events[position]
                versions.setdefault(stream, []).append(version)
                if not count % _STEP:
                    yield
            self.versions, self._indexed = versions, self._read

    def _part(self, version: int) -> tuple[Entry, LocatedPart] | None:
        for piece in self._store.slices(self._partition, self._links, version, forward=True, slices_max=1):
            (entry,) = self._store.entries_at(self._partition, [piece.index])
            return entry, entry.located_parts()[piece.part]
        return None


class _PlannerRun(NamedTuple):
    """One run of a planner."""

    planner: RetentionPlanner
    progress: GroupPositions
    hosted: Mapping[int, object]
    """The Raft groups whose logs it reads."""
    names: Sequence[str]
    """The consumer groups that it waits for."""
    groups: dict[int, list[GroupPosition]]
    """Their progress by partition, which the run fills in."""


class Retention:
    """The retention of one node."""

    def __init__(
        self,
        storage: Storage,
        replica: Replica,
        hosted: Mapping[int, object],
        submit: SubmitSystem,
        *,
        background: Background,
        refusal: Callable[[], AllsourceError | None],
        steady_us: Callable[[], int],
        earliest_us: Callable[[], int],
        timestamp_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        """`hosted` is a live view of the Raft groups on this node. `refusal` returns why deletion is
        not allowed now. Rounds use `earliest_us`, a time that has certainly passed, or 0. A preview uses
        `timestamp_us`, the time of a new event, so that a slow clock hides nothing."""
        self._storage = storage
        self._replica = replica
        self._hosted = hosted
        self._submit = submit
        self._background = background
        self.refusal = refusal
        self._steady_us = steady_us
        self._earliest_us = earliest_us
        self._timestamp_us = timestamp_us
        self._log = log
        self._failures = LogBackoff(steady_us)
        self._last = _PlannerRun(*self._without_caches(()), {}, (), {})
        """The newest round, whose caches the next one uses."""
        self._lock = asyncio.Lock()
        self._is_awaited = 0
        """The number of callers that wait for a round. A round does not rest while there are any."""
        self._task: asyncio.Task[None] | None = None
        self._next_start_us = 0
        self._round_at = steady_us() + (0 if storage.get_meta(RESTORED) else IDLE_PAUSE_US)
        self._seen_commit = 0
        """The commit index of the policies' partition at the last poll."""
        self._started_version = 0
        """The version of the policies when the last background round started."""
        self.stored = StoredPolicies()
        """The newest policies that this node knows of."""
        self.holds: list[Hold] = []
        """What the last round found in this node's replicas."""
        self.deleted_events = 0

    def poll(self) -> None:
        """Start a round if one is due."""
        now = self._steady_us()
        try:
            is_due = self._is_due(now)
        except AllsourceError as error:
            self._failed(error)
            return
        is_running = self._task is not None and not self._task.done()
        if is_due and not is_running and now >= self._next_start_us and self.refusal() is None:
            self._next_start_us, self._started_version = now + ROUND_INTERVAL_US, self.stored.version
            self._task = asyncio.get_running_loop().create_task(self._in_background(), name="retention")

    def stop(self) -> None:
        """Abandon the background round."""
        if self._task is not None:
            self._task.cancel()

    async def apply_now(self) -> None:
        """Apply the policies exactly to the partitions that this node leads, and wait for the commits."""
        if self.refusal() is not None:
            return
        self._is_awaited += 1
        try:
            await self._round(exact=True)
        finally:
            self._is_awaited -= 1

    async def preview(self, policies: Policies, under: tuple[str, ...]) -> dict[int, list[Effect]]:
        """What these policies would delete now from the streams with a prefix in `under`, in each
        partition of which this node has a current replica."""
        names = await self._groups_for(policies)
        hosted = await self._current(self._data_groups(), names)
        run = _PlannerRun(*self._without_caches(policies), hosted, names, {})
        effects: dict[int, dict[str, Effect]] = {partition: {} for partition in hosted}
        async with aclosing(self._plan(run, self._timestamp_us, hosted, exact=True)) as plan:
            async for expired in plan:
                if expired.stream.startswith(under):
                    expired.add_to(effects[expired.partition])
        return {partition: list(sums.values()) for partition, sums in effects.items()}

    def _without_caches(self, policies: Policies) -> tuple[RetentionPlanner, GroupPositions]:
        storage, pace = self._storage, self._background
        return RetentionPlanner(storage, policies, pace), GroupPositions(storage, pace)

    def _is_due(self, now: int) -> bool:
        partition = partition_of(POLICY_STREAM, self._storage.partition_count)
        if partition not in self._hosted:
            return now >= self._round_at
        commit = self._replica.commit_index(partition)
        if commit != self._seen_commit:
            self._seen_commit = commit
            head = self._storage.head(partition, POLICY_STREAM)
            if head is not None and head.version > self.stored.version:
                self._learn(policies_at(self._storage, commit))
        version = self.stored.version
        return version != self._started_version or (version > 0 and now >= self._round_at)

    def _learn(self, stored: StoredPolicies) -> StoredPolicies:
        if stored.version > self.stored.version:
            self.stored = stored
        return stored

    async def _in_background(self) -> None:
        began, pause_us = self._steady_us(), PAUSE_US
        try:
            await self._round(exact=False)
            if not (self.stored.policies or self.stored.suspended):
                pause_us = IDLE_PAUSE_US
        except AllsourceError as error:
            self._failed(error)
        except Exception:
            self._log.exception("a round of retention failed")
        now = self._steady_us()
        self._round_at = now + max(pause_us, 3 * (now - began))

    def _failed(self, error: AllsourceError) -> None:
        if self._failures.holds():
            self._log.warning("retention is postponed", reason=error.message)

    async def _round(self, *, exact: bool) -> None:
        async with self._lock:
            while not await self._attempt(exact=exact):
                pass

    async def _attempt(self, *, exact: bool) -> bool:
        """Returns False if the policies changed meanwhile."""
        stored = self._learn(await read_policies(self._submit))
        policies = stored.in_effect
        names, hosted = await self._groups_for(policies), self._data_groups()
        if any(policy.size for policy in policies):  # an outdated replica may count deleted events
            hosted = await self._current(hosted, ())
        planner, progress = self._last.planner, self._last.progress
        is_new = policies != planner.policies
        if is_new or not self._still_hosts(self._last.hosted):
            planner, progress = self._without_caches(policies)
        self._last = run = _PlannerRun(planner, progress, hosted, names, {})
        # Followers plan too if a group can hold events back, so that every node's status names the group.
        partitions = [p for p in hosted if names or self._replica.is_leader(p)]
        holds = Holds()
        batch: list[Expired] = []
        async with aclosing(self._plan(run, self._earliest_us, partitions, exact=exact or is_new)) as plan:
            async for expired in plan:
                holds.add(expired)
                if expired.events and self._replica.is_leader(expired.partition):
                    batch.append(expired)
                if len(batch) == BATCH and not await self._truncate(run, batch, stored.version):
                    return False
        self.holds = holds.listed()
        return not batch or await self._truncate(run, batch, stored.version)

    async def _truncate(self, run: _PlannerRun, batch: list[Expired], version: int) -> bool:
        """Commit and clear the batch. Returns False instead if the policies no longer have this version."""
        policies = run.planner.policies
        names = await self._groups_for(policies)
        if (await read_policies(self._submit)).version != version:
            return False

        async def truncate(expired: Expired) -> None:
            policy, planned = policy_for(policies, expired.stream), run.groups[expired.partition]
            assert policy is not None
            # Nothing is awaited between this check and the request, which is queued behind the log's end.
            is_needed = policy.wait_for_groups and await self._background.run(
                run.progress.may_need_more, expired.partition, expired.stream, planned, names
            )
            if is_needed or not self._replica.is_leader(expired.partition):
                return
            command, partitions = expiry(expired.stream, expired.before), self._storage.partition_count
            await call(self._submit, deletion_request(command, new_event_id(), partitions), AppendResult)
            self.deleted_events += expired.events

        await gather_all(map(truncate, batch))
        batch.clear()
        return True

    async def _groups_for(self, policies: Policies) -> list[str]:
        if not any(policy.wait_for_groups for policy in policies):
            return []
        return await existing_groups(self._submit, self._storage.partition_count)

    async def _current(self, hosted: Mapping[int, object], names: Sequence[str]) -> dict[int, object]:
        """Those replicas that soon have their leader's events, and its positions of these groups."""

        async def is_current(partition: int) -> bool:
            try:
                page = await call(self._submit, ReadPartition(partition, NUMBER_MAX, 1), PartitionPage)
                marks = [
                    await call(self._submit, ReadMark(partition, mark_of_group(name)), MarkState)
                    for name in names
                ]
            except Unavailable:
                return False
            moved = max((unstamped(mark.index)[0] for mark in marks), default=0)
            last, deadline = page.last_position, self._steady_us() + CATCH_UP_US
            while self._hosted.get(partition) is hosted[partition] and self._steady_us() < deadline:
                find = self._storage.index_of_position
                index = await self._background.run(find, partition, last) if last else 0
                if index is not None and max(index, moved) <= self._replica.commit_index(partition):
                    return True
                await asyncio.sleep(SLICE_PAUSE_S)
            return False

        results = await gather_all(map(is_current, hosted))
        return {partition: hosted[partition] for partition, ok in zip(hosted, results, strict=True) if ok}

    async def _plan(
        self, run: _PlannerRun, now_us: Callable[[], int], partitions: Collection[int], *, exact: bool
    ) -> AsyncGenerator[Expired, None]:
        """Run the planner in slices. Raises `Unavailable` if a replica is dropped meanwhile."""

        def every_step() -> Iterator[Expired | None]:
            bounds = {partition: self._replica.commit_index(partition) for partition in run.hosted}
            for partition, bound in bounds.items():
                run.groups[partition] = yield from run.progress.read(partition, bound, run.names)
                yield None
            yield from run.planner.round(
                now_us(), bounds, partitions=partitions, groups=run.groups, exact=exact
            )

        await self._background.turn()
        steps, until = every_step(), self._steady_us() + SLICE_US
        while self._still_hosts(run.hosted):
            for expired in steps:
                if expired is not None:
                    yield expired
                    break
                if self._steady_us() >= until:
                    break
            else:
                return
            if self._steady_us() >= until:
                await asyncio.sleep(0 if self._is_awaited else SLICE_PAUSE_S)
                await self._background.turn()
                until = self._steady_us() + SLICE_US
        raise Unavailable("this node gave up a replica while it applied retention; try again")

    def _data_groups(self) -> dict[int, object]:
        return {p: group for p, group in self._hosted.items() if p < self._storage.partition_count}

    def _still_hosts(self, groups: Mapping[int, object]) -> bool:
        return all(self._hosted.get(partition) is group for partition, group in groups.items())
