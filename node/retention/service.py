"""The background rounds that turn the retention policies into deletion records.

A round plans over this node's committed log (`model.cleanup.retention_plan`), and submits the truncations
of the partitions that it leads as any client would. A truncation names a version, so it stays correct if
the leader changes meanwhile. Before each batch, the round confirms that its policy is still the same,
and leaves out the streams that a consumer group may need again.

Each policy has a *pass* of its own, and the passes take turns. A long one continues in the next rounds,
which start new passes for the other policies. A change restarts only the passes that it concerns.

Until the first policy is set, a node with a replica of the policies' partition makes no request.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from structlog.typing import FilteringBoundLogger

from allsource.cluster.protocol.requests import (
    AppendResult,
    MarkState,
    PartitionPage,
    ReadMark,
    ReadPartition,
)
from allsource.cluster.shell.replica import Replica
from allsource.node.admission.users import Users
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.requests.background import Background
from allsource.node.requests.internal import SubmitSystem, call
from allsource.node.retention.groups import KnownGroups, default_prefixes, existing_groups
from allsource.node.retention.suspension import Suspension
from allsource.storage.concurrency.tasks import gather_all
from allsource.storage.groups.group_records import apply_link, parked_event
from allsource.storage.interface import Storage
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.cleanup.followers import Follower, followers_in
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
from allsource.storage.model.deletion.retention import (
    Policies,
    RetentionPolicy,
    StoredPolicies,
    policy_for,
    policy_scope,
)
from allsource.storage.model.deletion.taken import READING_TYPES
from allsource.storage.model.entry import Entry, LocatedPart
from allsource.storage.model.errors import AllsourceError, Overloaded, Unavailable
from allsource.storage.model.events import new_event_id
from allsource.storage.model.history import unstamped
from allsource.storage.model.partition import POLICY_STREAM, partition_of, partition_of_tag
from allsource.storage.model.recovery.forced import RESTORED
from allsource.storage.model.stream_names.groups import (
    DELETED,
    mark_of_group,
    parked_stream,
)

ROUND_INTERVAL_US = 500_000
"""The shortest time between the starts of two rounds."""
PAUSE_US = 2_000_000
"""The shortest pause between two passes of a policy. After a long pass, it is three times as long."""
ROUND_US = 2_000_000
"""After this time, a round leaves its unfinished passes to the next one."""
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
_REPLICA_DROPPED = "this node gave up a replica while it applied retention; try again"

Groups = Mapping[str, tuple[str, ...]]
"""By name, the `GroupPosition.within` of each group."""


class GroupPositions:
    """Reads the groups' progress from a node's log. It reads each link to a parked event only once.

    A group exists until it is deleted, with or without members. Each claim of a partition records the
    prefix that the member follows (`groups.scope_mark`). Without such a record for the current claim, the
    group follows all that its filter allows: it was reset, or has not claimed the partition yet.
    """

    def __init__(self, store: RetentionLog, pace: Pace) -> None:
        self._pace = pace
        self._store = store
        self._parked: dict[int, dict[str, _Parked]] = {}

    def read(
        self, partition: int, bound: int, groups: Groups
    ) -> Generator[None, None, list[GroupPosition]]:
        """The groups as of the committed log index `bound`. Yields after each short step."""
        known = self._parked.get(partition, {})
        self._parked[partition] = parked = {
            name: known.get(name) or _Parked(self._store, partition, name) for name in groups
        }
        positions = []
        for name, within in groups.items():
            yield from parked[name].follow(bound, self._pace)
            position = yield from self._pace.read(self._position, partition, name, within, bound)
            positions.append(position._replace(parked=parked[name].versions))
        return positions

    def may_need_more(
        self, partition: int, stream: str, planned: Sequence[GroupPosition], groups: Groups
    ) -> bool:
        """Whether a group that follows the stream was created, reset or claimed again since `read` returned
        `planned`. Uncommitted entries count, because they precede any truncation that is submitted now."""
        current = (
            self._position(partition, name, within, NUMBER_MAX)
            for name, within in groups.items()
            if stream.startswith(within)
        )
        return may_need_more(stream, planned, current)

    def _position(self, partition: int, group: str, within: tuple[str, ...], bound: int) -> GroupPosition:
        return position_in(lambda name: self._store.mark(partition, name, index_max=bound), group, within)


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
    names: Groups
    """The consumer groups that it waits for."""
    groups: dict[int, list[GroupPosition]]
    """Their progress by partition, which the run fills in."""


@dataclass
class _Pass:
    """One application of one policy."""

    policy: RetentionPolicy
    run: _PlannerRun
    steps: Iterator[Expired | None]
    began_us: int
    holds: Holds = field(default_factory=Holds)
    batch: list[Expired] = field(default_factory=list)


class Retention:
    """The retention of one node."""

    def __init__(
        self,
        storage: Storage,
        replica: Replica,
        hosted: Mapping[int, object],
        submit: SubmitSystem,
        suspension: Suspension,
        *,
        background: Background,
        steady_us: Callable[[], int],
        earliest_us: Callable[[], int],
        timestamp_us: Callable[[], int],
        log: FilteringBoundLogger,
        users: Callable[[], Users],
    ) -> None:
        """`hosted` is a live view of the Raft groups on this node. Rounds use `earliest_us`, a time that
        has certainly passed, or 0. A preview uses `timestamp_us`, the time of a new event, so that a slow
        clock hides nothing."""
        self._storage = storage
        self._replica = replica
        self._hosted = hosted
        self._submit, self._suspension = submit, suspension
        self._background = background
        self._steady_us = steady_us
        self._earliest_us = earliest_us
        self._timestamp_us = timestamp_us
        self._log = log
        self._users = users
        self._known_groups: KnownGroups = {}
        self._failures = LogBackoff(steady_us)
        self._planner, self._positions = self._without_caches(())
        self._cached_groups: Mapping[int, object] = {}
        """The Raft groups whose logs these two may have read."""
        self._passes: deque[_Pass] = deque()
        """The unfinished passes, in the order of their turns."""
        self._scopes: dict[str, object] = {}
        """By prefix, the `policy_scope` that its pass applies."""
        self._pass_at: dict[str, int] = {}
        """By prefix, the earliest start of the next pass."""
        self._needs_exact: set[str] = set()
        """The prefixes for which an exact pass has yet to finish."""
        self._unrested_us = 0
        """The time worked since the last rest."""
        self._preparation_us = 0
        """How long the last round took to read the policies and the groups."""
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
        """What each policy's last pass found in this node's replicas."""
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
        if is_due and not is_running and now >= self._next_start_us:
            self._next_start_us, self._started_version = now + ROUND_INTERVAL_US, self.stored.version
            self._task = asyncio.get_running_loop().create_task(self._in_background(), name="retention")

    def stop(self) -> None:
        """Abandon the background round."""
        if self._task is not None:
            self._task.cancel()

    async def apply_now(self) -> None:
        """Apply the policies exactly to the partitions that this node leads, and wait for the commits."""
        self._is_awaited += 1
        try:
            async with self._lock:
                self._scopes = {}  # the running passes do not cover the newest events
                while not await self._round() or self._needs_exact:
                    pass
        finally:
            self._is_awaited -= 1

    async def preview(self, policies: Policies, under: tuple[str, ...]) -> dict[int, list[Effect]]:
        """What these policies would delete now from the streams with a prefix in `under`, in each
        partition of which this node has a current replica."""
        names = await self._groups_for(policies)
        hosted = await self._current(self._data_groups(), names)
        run = _PlannerRun(*self._without_caches(policies, saves=False), hosted, names, {})
        effects: dict[int, dict[str, Effect]] = {partition: {} for partition in hosted}
        bounds = await self._read_groups(run)
        enclosing = [policy_for(policies, prefix) for prefix in under]
        for policy in policies:
            if policy.prefix.startswith(under) or policy in enclosing:
                steps = run.planner.round(
                    self._timestamp_us(), bounds, groups=run.groups, exact=True, only=policy
                )
                is_done = False
                while not is_done:
                    found, is_done = await self._slice(run, steps)
                    for expired in found:
                        if expired.stream.startswith(under):
                            expired.add_to(effects[expired.partition])
        return {partition: list(sums.values()) for partition, sums in effects.items()}

    def _without_caches(
        self, policies: Policies, *, saves: bool = True
    ) -> tuple[RetentionPlanner, GroupPositions]:
        storage, pace = self._storage, self._background
        return RetentionPlanner(storage, policies, pace, saves=saves), GroupPositions(storage, pace)

    def _is_due(self, now: int) -> bool:
        if self._suspension.is_due():
            return True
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
        pause_us = PAUSE_US
        try:
            async with self._lock:
                if (waiting := await self._suspension.waiting_policies()) is not None:
                    self._learn(waiting)
                else:
                    await self._round()
            pause_us = max(PAUSE_US, 3 * self._preparation_us)
            if self._passes:
                pause_us = 0
            elif not (self.stored.policies or self.stored.suspended):
                pause_us = IDLE_PAUSE_US
        except AllsourceError as error:
            self._failed(error)
        except Exception:
            self._log.exception("a round of retention failed")
        self._round_at = self._steady_us() + pause_us

    def _failed(self, error: AllsourceError) -> None:
        if self._failures.holds():
            self._log.warning("retention is postponed", reason=error.message)

    async def _round(self) -> bool:
        """Returns False if a policy changed meanwhile. That, or a failure, ends only its own pass."""
        began_us = self._steady_us()
        await self._start_passes()
        self._preparation_us = self._steady_us() - began_us
        until_us = self._steady_us() + max(ROUND_US, 3 * self._preparation_us)
        failure: AllsourceError | None = None
        is_current = True
        while self._passes and self._steady_us() < until_us:
            try:
                is_current &= await self._take_turn(self._passes.popleft())
            except AllsourceError as error:
                failure = error
        if failure is not None:
            raise failure
        return is_current

    async def _start_passes(self) -> None:
        """Start a pass for each policy that is due and has none. A changed one starts again."""
        policies = self._learn(await self._suspension.policies()).in_effect
        names, hosted = await self._groups_for(policies), self._data_groups()
        if any(policy.size for policy in policies):  # an outdated replica may count deleted events
            hosted = await self._current(hosted, ())
        if not self._still_hosts(self._cached_groups):
            self._planner, self._positions = self._without_caches(policies)
            self._passes.clear()
        if policies != self._planner.policies:
            self._planner, _ = self._without_caches(policies)
        planner, self._cached_groups = self._planner, self._data_groups()
        self._forget_changed(policies)
        run = _PlannerRun(planner, self._positions, hosted, names, {})
        bounds = await self._read_groups(run)
        # Followers plan too if a group can hold events back, so that every node's status names the group.
        partitions = [p for p in hosted if run.groups[p] or self._replica.is_leader(p)]
        running, now = {each.policy.prefix for each in self._passes}, self._steady_us()
        for policy in planner.policies:
            if policy.prefix not in running and now >= self._pass_at.get(policy.prefix, now):
                exact = policy.prefix in self._needs_exact
                steps = planner.round(
                    self._earliest_us(),
                    bounds,
                    partitions=partitions,
                    groups=run.groups,
                    exact=exact,
                    only=policy,
                )
                self._passes.append(_Pass(policy, run, steps, now))

    def _forget_changed(self, policies: Policies) -> None:
        """End the passes of changed and removed policies. The next pass of a changed one is exact."""
        scopes = {policy.prefix: policy_scope(policies, policy) for policy in policies}
        same = {prefix for prefix, scope in scopes.items() if self._scopes.get(prefix) == scope}
        self._passes = deque(each for each in self._passes if each.policy.prefix in same)
        self._pass_at = {prefix: at for prefix, at in self._pass_at.items() if prefix in same}
        self._needs_exact = scopes.keys() - (same - self._needs_exact)
        self._scopes, self.holds = scopes, [hold for hold in self.holds if hold.prefix in scopes]

    async def _take_turn(self, current: _Pass) -> bool:
        """Advance a pass, and queue it again unless it has ended. Returns False as `_truncate` does."""
        batch, prefix = current.batch, current.policy.prefix
        found, is_done = await self._slice(current.run, current.steps, BATCH - len(batch))
        for expired in found:
            current.holds.add(expired)
            if expired.events and self._replica.is_leader(expired.partition):
                batch.append(expired)
        is_ready = len(batch) == BATCH or (is_done and batch)
        if is_ready and not await self._truncate(current.run, batch, current.policy):
            return False
        if is_done:
            now, others = self._steady_us(), [hold for hold in self.holds if hold.prefix != prefix]
            self.holds = sorted(others + current.holds.listed())
            self._pass_at[prefix] = now + max(PAUSE_US, 3 * (now - current.began_us))
            self._needs_exact.discard(prefix)
        else:
            self._passes.append(current)
        return True

    async def _truncate(self, run: _PlannerRun, batch: list[Expired], policy: RetentionPolicy) -> bool:
        """Commit and clear the batch. Returns False instead if its policy has changed."""
        names = await self._groups_for((policy,))
        newest = (await self._suspension.policies()).in_effect
        if policy not in newest or policy_scope(newest, policy) != policy_scope(
            run.planner.policies, policy
        ):
            return False

        async def truncate(expired: Expired) -> None:
            planned = run.groups[expired.partition]
            # Nothing is awaited between this check and the request, which is queued behind the log's end.
            is_needed = policy.wait_for_groups and await self._background.run(
                run.progress.may_need_more, expired.partition, expired.stream, planned, names
            )
            if is_needed or not self._replica.is_leader(expired.partition):
                return
            command, partitions = expiry(expired.stream, expired.before), self._storage.partition_count
            await call(self._submit, deletion_request(command, new_event_id(), partitions), AppendResult)
            self.deleted_events += expired.events

        async def truncate_in_time(expired: Expired) -> None:
            while True:
                try:
                    return await truncate(expired)
                except Overloaded as error:
                    if error.details.get("reason") != READING_TYPES:
                        raise

        await gather_all(map(truncate_in_time, batch))
        batch.clear()
        return True

    async def _groups_for(self, policies: Policies) -> Groups:
        if not any(policy.wait_for_groups for policy in policies):
            return {}
        groups = await existing_groups(self._submit, self._storage.partition_count, self._known_groups)
        return {
            name: each.or_else(() if each.is_defined else default_prefixes(self._users(), name))
            for name, each in groups.items()
        }

    async def _current(self, hosted: Mapping[int, object], names: Iterable[str]) -> dict[int, object]:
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

    async def _read_groups(self, run: _PlannerRun) -> dict[int, int]:
        """Fill in `run.groups`, and return the commit indexes at which they were read."""
        bounds: dict[int, int] = {}
        followers: dict[Follower, int] = {}

        def every_step() -> Iterator[None]:
            bounds.update({partition: self._replica.commit_index(partition) for partition in run.hosted})
            for partition, bound in bounds.items():
                run.groups[partition] = yield from run.progress.read(partition, bound, run.names)
                yield None
            if any(policy.wait_for_groups for policy in run.planner.policies):
                followers.update((yield from followers_in(self._storage, bounds, self._background)))

        steps, is_done = every_step(), False
        while not is_done:
            _, is_done = await self._slice(run, steps)
        for follower, home in followers.items():
            own = partition_of_tag(follower.tag, self._storage.partition_count)
            mark = await call(self._submit, ReadMark(own, follower.mark), MarkState)
            if not self._still_hosts(run.hosted):
                raise Unavailable(_REPLICA_DROPPED)
            run.groups[home].append(
                await self._background.run(follower.in_log, self._storage, mark.position)
            )
        return bounds

    async def _slice(
        self, run: _PlannerRun, steps: Iterator[Expired | None], found_max: int = BATCH
    ) -> tuple[list[Expired], bool]:
        """Take steps for a short time. Returns what they found, and whether they have ended. Raises
        `Unavailable` if a replica was dropped."""
        if self._unrested_us >= SLICE_US:
            await asyncio.sleep(0 if self._is_awaited else SLICE_PAUSE_S)
            self._unrested_us = 0
        await self._background.turn()
        if not self._still_hosts(run.hosted):
            raise Unavailable(_REPLICA_DROPPED)
        found: list[Expired] = []
        began_us, is_done = self._steady_us(), False
        for expired in steps:
            if expired is not None:
                found.append(expired)
            if len(found) == found_max or self._steady_us() - began_us >= SLICE_US:
                break
        else:
            is_done = True
        self._unrested_us += self._steady_us() - began_us
        return found, is_done

    def _data_groups(self) -> dict[int, object]:
        return {p: group for p, group in self._hosted.items() if p < self._storage.partition_count}

    def _still_hosts(self, groups: Mapping[int, object]) -> bool:
        return all(self._hosted.get(partition) is group for partition, group in groups.items())
