"""The background rounds that turn the retention policies into deletion records.

A round plans over this node's committed log (`model.cleanup.retention_plan`), and `upkeep.retention`
submits the truncations of the partitions that it leads as any client would.

Each policy has a *pass* of its own, and the passes take turns. A long one continues in the next rounds,
which start new passes for the other policies. A change restarts only the passes that it concerns.
The passes of a namespace share one turn, and read no group of another that cannot hold their events.

Until the first policy is set, a node with a replica of the policies' partition makes no request.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from structlog.typing import FilteringBoundLogger

from allsource.cluster.protocol.requests import (
    PartitionPage,
    ReadPartition,
)
from allsource.node.admission.users import Users
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.retention.groups import default_prefixes, may_hold
from allsource.node.retention.local_logs import SLICE_US, Hosted, LocalLogs
from allsource.node.retention.suspension import Suspension
from allsource.storage.concurrency.tasks import gather_all
from allsource.storage.engine import mark
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.cleanup.retention_plan import Effect as Effect
from allsource.storage.model.cleanup.retention_plan import (
    Expired,
    RetentionPlanner,
    policies_at,
)
from allsource.storage.model.cleanup.retention_plan import Hold as Hold
from allsource.storage.model.deletion.retention import (
    Policies,
    RetentionPolicy,
    StoredPolicies,
    policy_for,
    policy_scope,
)
from allsource.storage.model.errors import AllsourceError, Unavailable
from allsource.storage.model.history import unstamped
from allsource.storage.model.partition import POLICY_STREAM, partition_of
from allsource.storage.model.recovery.forced import RESTORED
from allsource.storage.model.stream_names.groups import (
    mark_of_group,
)
from allsource.storage.upkeep.holders import Holder, Holders, Positions
from allsource.storage.upkeep.logs import Logs
from allsource.storage.upkeep.retention import (
    BATCH,
    Expiry,
    LogTruncation,
    Pass,
    Signal,
    Steps,
    waits_for_groups,
)

ROUND_INTERVAL_US = 500_000
"""The shortest time between the starts of two rounds."""
PAUSE_US = 2_000_000
"""The shortest pause between two passes of a policy. After a long pass, it is three times as long."""
ROUND_US = 2_000_000
"""After this time, a round leaves its unfinished passes to the next one."""
IDLE_PAUSE_US = 15_000_000
"""The pause while there are no policies. A node without a replica of their partition must ask."""
SLICE_PAUSE_S = 0.006
"""A background round rests this long after each slice of work."""
CATCH_UP_US = 2_000_000
"""How long a replica may take to reach its leader's state before it counts as outdated."""


class _Running(NamedTuple):
    """The unfinished pass of the policy for `prefix`."""

    prefix: str
    began_us: int
    work: Pass


class Retention:
    """The retention of one node."""

    def __init__(
        self,
        local: LocalLogs,
        suspension: Suspension,
        *,
        earliest_us: Callable[[], int],
        timestamp_us: Callable[[], int],
        log: FilteringBoundLogger,
        users: Callable[[], Users],
    ) -> None:
        """Rounds use `earliest_us`, a time that has certainly passed, or 0. A preview uses `timestamp_us`,
        the time of a new event, so that a slow clock hides nothing."""
        engine, storage, replica, background = local.engine, local.storage, local.replica, local.background
        self._local, self._suspension = replace(local, rest_s=self._rest_s), suspension
        self._storage, self._replica, self._background = storage, replica, background
        self._hosted, self._steady_us = replica.core.groups, local.steady_us
        self._earliest_us = earliest_us
        self._timestamp_us = timestamp_us
        self._log, self._users = log, users
        self._new_holders = partial(Holders, engine, lambda group: default_prefixes(users(), group))
        bounds = dict.fromkeys(range(engine.partition_count), NUMBER_MAX)
        truncate = LogTruncation(
            engine, Logs(storage, bounds, background.turn, background), replica.is_leader
        )
        self._expiry = Expiry(
            self._new_holders(), self._in_effect, truncate, may_truncate=replica.is_leader
        )
        self._failures = LogBackoff(local.steady_us)
        self._planner = RetentionPlanner(storage, (), background)
        self._cached_groups: Hosted = {}
        """The Raft groups whose logs the planner may have read."""
        self._passes: deque[_Running] = deque()
        """The unfinished passes, in the order of their turns."""
        self._scopes: dict[str, object] = {}
        """By prefix, the `policy_scope` that its pass applies."""
        self._pass_at: dict[str, int] = {}
        """By prefix, the earliest start of the next pass."""
        self._needs_exact: set[str] = set()
        """The prefixes for which an exact pass has yet to finish."""
        self._preparation_us = 0
        """How long the last round took to read the policies and the groups."""
        self._lock = asyncio.Lock()
        self._is_awaited = 0
        """The number of callers that wait for a round. A round does not rest while there are any."""
        self._task: asyncio.Task[None] | None = None
        self._next_start_us = 0
        self._round_at = local.steady_us() + (0 if storage.get_meta(RESTORED) else IDLE_PAUSE_US)
        self._seen_commit = 0
        """The commit index of the policies' partition at the last poll."""
        self._started_version = 0
        """The version of the policies when the last background round started."""
        self.stored = StoredPolicies()
        """The newest policies that this node knows of."""
        self.holds: list[Hold] = []
        """What each policy's last pass found in this node's replicas."""

    @property
    def deleted_events(self) -> int:
        """How many events this node's rounds have deleted."""
        return self._expiry.deleted_events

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
        holders, waits = self._new_holders(), waits_for_groups(policies)
        logs = self._local.of(
            await self._current(self._local.hosted(), await holders.groups() if waits else ())
        )
        groups = await holders.positions(logs) if waits else {}
        planner = RetentionPlanner(self._storage, policies, self._background, saves=False)
        effects: dict[int, dict[str, Effect]] = {partition: {} for partition in logs.bounds}
        enclosing = [policy_for(policies, prefix) for prefix in under]
        for policy in policies:
            if policy.prefix.startswith(under) or policy in enclosing:
                steps = planner.round(
                    self._timestamp_us(), logs.bounds, groups=groups, exact=True, only=policy
                )
                async for step in self._in_slices(steps, logs):
                    if isinstance(step, Expired) and step.stream.startswith(under):
                        step.add_to(effects[step.partition])
        return {partition: list(sums.values()) for partition, sums in effects.items()}

    def _rest_s(self) -> float:
        return 0 if self._is_awaited else SLICE_PAUSE_S

    async def _in_effect(self) -> Policies:
        return (await self._suspension.policies()).in_effect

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
            running = self._passes.popleft()
            try:
                is_current &= await self._take_turn(running)
            except AllsourceError as error:
                failure = error
            self._passes = self._with_last(running.prefix)
        if failure is not None:
            raise failure
        return is_current

    def _with_last(self, prefix: str) -> deque[_Running]:
        """The passes, with those of this prefix's namespace after all others."""
        owning = self._users().namespaces.owning
        served = owning(prefix)
        return deque(sorted(self._passes, key=lambda each: owning(each.prefix) is served))

    async def _start_passes(self) -> None:
        """Start a pass for each policy that is due and has none. A changed one starts again."""
        policies = self._learn(await self._suspension.policies()).in_effect
        hosted = self._local.hosted()
        if any(policy.size for policy in policies):  # an outdated replica may count deleted events
            hosted = await self._current(hosted, ())
        if has_lost_replica := not self._local.still_hosts(self._cached_groups):
            self._passes.clear()
        if has_lost_replica or policies != self._planner.policies:
            self._planner = RetentionPlanner(self._storage, policies, self._background)
        planner, self._cached_groups = self._planner, self._local.hosted()
        self._forget_changed(policies)
        logs = self._local.of(hosted)
        holders = await self._expiry.holders.listed(logs) if waits_for_groups(policies) else []
        await logs.pause()
        running, now = {each.prefix for each in self._passes}, self._steady_us()
        for policy in planner.policies:
            if policy.prefix not in running and now >= self._pass_at.get(policy.prefix, now):
                groups: Positions = {partition: [] for partition in hosted}
                work = Pass(policies, self._steps(planner, policy, logs, holders, groups), groups)
                self._passes.append(_Running(policy.prefix, now, work))

    async def _steps(
        self,
        planner: RetentionPlanner,
        policy: RetentionPolicy,
        logs: Logs,
        holders: list[Holder],
        groups: Positions,
    ) -> Steps:
        """One pass. It first fills in the `groups`."""
        now_us, exact = self._earliest_us(), policy.prefix in self._needs_exact
        until_us = self._steady_us() + SLICE_US
        for holder in holders if policy.wait_for_groups else ():
            if may_hold(self._users().namespaces, holder, policy.prefix):
                await holder.add_to(groups)
            if self._steady_us() >= until_us:
                yield Signal.TURN
                await logs.pause()
                until_us = self._steady_us() + SLICE_US
        await logs.pause()
        # Followers plan too if a group can hold events back, so that every node's status names the group.
        partitions = [p for p in logs.partitions if groups[p] or self._replica.is_leader(p)]
        steps = planner.round(
            now_us, logs.bounds, partitions=partitions, groups=groups, exact=exact, only=policy
        )
        async for step in self._in_slices(steps, logs):
            yield step

    def _forget_changed(self, policies: Policies) -> None:
        """End the passes of changed and removed policies. The next pass of a changed one is exact."""
        scopes = {policy.prefix: policy_scope(policies, policy) for policy in policies}
        same = {prefix for prefix, scope in scopes.items() if self._scopes.get(prefix) == scope}
        self._passes = deque(each for each in self._passes if each.prefix in same)
        self._pass_at = {prefix: at for prefix, at in self._pass_at.items() if prefix in same}
        self._needs_exact = scopes.keys() - (same - self._needs_exact)
        self._scopes, self.holds = scopes, [hold for hold in self.holds if hold.prefix in scopes]

    async def _take_turn(self, running: _Running) -> bool:
        """Advance a pass, and queue it again unless it has ended. Returns False if its policy changed."""
        prefix, began_us, work = running
        if not await self._expiry.advance(work):
            return False
        if work.is_complete:
            now, others = self._steady_us(), [hold for hold in self.holds if hold.prefix != prefix]
            self.holds = sorted(others + work.holds.listed())
            self._pass_at[prefix] = now + max(PAUSE_US, 3 * (now - began_us))
            self._needs_exact.discard(prefix)
        else:
            self._passes.append(running)
        return True

    async def _current(self, hosted: Hosted, names: Iterable[str]) -> dict[int, object]:
        """Those replicas that soon have their leader's events, and its positions of these groups."""
        engine = self._local.engine

        async def is_current(partition: int) -> bool:
            try:
                page: PartitionPage = await engine.submit(ReadPartition(partition, NUMBER_MAX, 1))
                marks = [await mark(engine, partition, mark_of_group(name)) for name in names]
            except Unavailable:
                return False
            moved = max((unstamped(each.index)[0] for each in marks), default=0)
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

    async def _in_slices(self, steps: Iterator[Expired | None], logs: Logs) -> Steps:
        """Take a planner's steps, a short time in each turn. The logs may be gone after any `yield`."""
        while True:
            await logs.pause()
            found: list[Expired] = []
            until_us, is_done = self._steady_us() + SLICE_US, False
            for step in steps:
                found += [step] if step else []
                if len(found) == BATCH or self._steady_us() >= until_us:
                    break
            else:
                is_done = True
            for expired in found:
                yield expired
            if is_done:
                return
            yield Signal.TURN
