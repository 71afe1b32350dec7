"""The background rounds that turn the retention policies into deletion records.

A round plans over this node's committed log (`storage.model.retention_plan`), and submits the truncations
of the partitions that it leads as any client would. A truncation names a version, so it stays correct if
the leader changes meanwhile. Before each batch, the round confirms that the policies are still the same.

Until the first policy is set, a node with a replica of the policies' partition makes no request.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing
from typing import NamedTuple

from structlog.typing import FilteringBoundLogger

from allsource.cluster.protocol.requests import AppendResult
from allsource.cluster.shell.replica import Replica
from allsource.node.observe.log_backoff import LogBackoff
from allsource.node.requests.internal import SubmitOwn, asked, together
from allsource.node.retention.groups import existing_groups, positions_of
from allsource.node.retention.policies import read_policies
from allsource.storage.interface import Storage
from allsource.storage.model.append import deletion_request
from allsource.storage.model.deletions import truncation
from allsource.storage.model.errors import AllsourceError, Unavailable
from allsource.storage.model.events import new_event_id
from allsource.storage.model.partition import POLICY_STREAM, partition_of
from allsource.storage.model.retention import Policies
from allsource.storage.model.retention_plan import Expired, GroupPosition, Planner

LOOK_US = 500_000
"""How often the local log is checked for new policies."""
PAUSE_US = 2_000_000
"""The shortest pause between two rounds. After a long round, the pause is three times as long as it."""
IDLE_PAUSE_US = 15_000_000
"""The pause while there are no policies. A node without a replica of their partition must ask."""
SLICE_US = 2_000
REST_S = 0.006
"""A background round rests this long after each slice of work."""
BATCH = 64
"""The most truncations in flight."""


class Hold(NamedTuple):
    """A consumer group keeps `events` expired events of the policy for `prefix` from being deleted."""

    group: str
    prefix: str
    events: int


class Effect(NamedTuple):
    """What the policy for `prefix` would delete now, and how many events groups would hold back."""

    prefix: str
    streams: int
    events: int
    held: int


class Retention:
    """The retention of one node."""

    def __init__(
        self,
        storage: Storage,
        replicas: Replica,
        hosted: Mapping[int, object],
        submit: SubmitOwn,
        *,
        refusal: Callable[[], AllsourceError | None],
        steady_us: Callable[[], int],
        cluster_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        """`hosted` is a live view of the Raft groups on this node. `refusal` returns why deletion is
        not allowed now. `cluster_us` returns the cluster's median time, or 0 if it is unknown."""
        self._storage = storage
        self._replicas = replicas
        self._hosted = hosted
        self._submit = submit
        self.refusal = refusal
        self._steady_us = steady_us
        self._cluster_us = cluster_us
        self._log = log
        self._failures = LogBackoff(steady_us)
        self._planner = Planner(storage, ())
        self._planned: dict[int, object] = {}
        """The Raft groups whose logs the planner has seen."""
        self._lock = asyncio.Lock()
        self._is_awaited = 0
        """The number of callers that wait for a round. A round does not rest while there are any."""
        self._task: asyncio.Task[None] | None = None
        self._look_at = 0
        self._round_at = steady_us() + IDLE_PAUSE_US
        self._local = 0, 0
        """The commit index of the policies' partition at the last look, and their version there."""
        self.holds: list[Hold] = []
        """What the last round found in this node's replicas."""
        self.deleted_events = 0

    def look(self) -> None:
        """Start a round if one is due."""
        now = self._steady_us()
        if now < self._look_at or (self._task is not None and not self._task.done()):
            return
        self._look_at = now + LOOK_US
        try:
            is_due = self._is_due(now)
        except AllsourceError as error:
            self._failed(error)
            return
        if is_due and self.refusal() is None:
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

    async def preview(self, policies: Policies, under: tuple[str, ...]) -> tuple[list[Effect], int]:
        """What these policies would delete now from the streams with a prefix in `under`. Only this node's
        replicas count, and their number is returned too."""
        hosted = self._data_groups()
        streams, events, held = Counter[str](), Counter[str](), Counter[str]()
        async with aclosing(self._plan(Planner(self._storage, policies), hosted, exact=True)) as plan:
            async for one in plan:
                if one.stream.startswith(under):
                    streams[one.prefix] += one.events > 0
                    events[one.prefix] += one.events
                    held[one.prefix] += one.held
        prefixes = [one.prefix for one in policies if one.prefix in under or one.prefix in events]
        return [Effect(one, streams[one], events[one], held[one]) for one in prefixes], len(hosted)

    def _is_due(self, now: int) -> bool:
        partition = partition_of(POLICY_STREAM, self._storage.partition_count)
        if partition not in self._hosted:
            return now >= self._round_at
        commit, (seen, version) = self._replicas.commit_index(partition), self._local
        if commit != seen:
            head = self._storage.head(partition, POLICY_STREAM)
            if head is None or head.index <= commit:
                self._local = commit, head.version if head else 0
        return self._local[1] != version or (version > 0 and now >= self._round_at)

    async def _in_background(self) -> None:
        began, pause_us = self._steady_us(), PAUSE_US
        try:
            await self._round(exact=False)
            if not self._planner.policies:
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
        policies, version = await read_policies(self._submit)
        hosted = self._data_groups()
        is_new = policies != self._planner.policies
        if is_new or not self._still_hosts(self._planned):
            self._planner = Planner(self._storage, policies)
        self._planned = hosted
        held: Counter[tuple[str, str]] = Counter()
        batch: list[Expired] = []
        async with aclosing(self._plan(self._planner, hosted, exact=exact or is_new)) as plan:
            async for one in plan:
                held[one.held_by, one.prefix] += one.held
                if one.events and self._replicas.is_leader(one.partition):
                    batch.append(one)
                if len(batch) == BATCH and not await self._truncate(batch, version):
                    return False
        self.holds = [Hold(*key, events) for key, events in sorted(held.items()) if events]
        return not batch or await self._truncate(batch, version)

    async def _truncate(self, batch: list[Expired], version: int) -> bool:
        """Commit and clear the batch. Returns False instead if the policies no longer have this version."""
        if (await read_policies(self._submit))[1] != version:
            return False

        async def truncate(one: Expired) -> None:
            command, partitions = truncation(one.stream, one.before), self._storage.partition_count
            await asked(self._submit, deletion_request(command, new_event_id(), partitions), AppendResult)
            self.deleted_events += one.events

        await together(map(truncate, batch))
        batch.clear()
        return True

    async def _plan(
        self, planner: Planner, hosted: Mapping[int, object], *, exact: bool
    ) -> AsyncGenerator[Expired, None]:
        """Run the planner in slices. Raises `Unavailable` if a replica is dropped meanwhile."""
        names: Sequence[str] = ()
        if any(policy.wait_for_groups for policy in planner.policies):
            names = await existing_groups(self._submit, self._storage.partition_count)
        steps = self._steps(planner, hosted, names, exact=exact)
        until = self._steady_us() + SLICE_US
        while self._still_hosts(hosted):
            for found in steps:
                if found is not None:
                    yield found
                    break
                if self._steady_us() >= until:
                    break
            else:
                return
            if self._steady_us() >= until:
                await asyncio.sleep(0 if self._is_awaited else REST_S)
                until = self._steady_us() + SLICE_US
        raise Unavailable("this node gave up a replica while it applied retention; try again")

    def _steps(
        self, planner: Planner, hosted: Mapping[int, object], names: Sequence[str], *, exact: bool
    ) -> Iterator[Expired | None]:
        bounds = {partition: self._replicas.commit_index(partition) for partition in hosted}
        groups: dict[int, list[GroupPosition]] = {}
        for partition, bound in bounds.items():
            groups[partition] = positions_of(self._storage, partition, bound, names)
            yield None
        # Followers plan too if a group can hold events back, so that every node's status names the group.
        is_running = planner is self._planner
        led = [one for one in hosted if self._replicas.is_leader(one)] if is_running and not names else None
        yield from planner.round(self._cluster_us(), bounds, partitions=led, groups=groups, exact=exact)

    def _data_groups(self) -> dict[int, object]:
        return {p: group for p, group in self._hosted.items() if p < self._storage.partition_count}

    def _still_hosts(self, groups: Mapping[int, object]) -> bool:
        return all(self._hosted.get(partition) is group for partition, group in groups.items())
