"""Turns a planner's findings into truncations, in every kind of store.

A plan may be outdated when its turn comes. So before each batch, `Expiry` confirms that its policies are
still the same, and the engine leaves out the streams that a consumer group may need again. A truncation
names a version, so it stays correct whatever is appended meanwhile, and whoever leads the partition.
"""

import enum
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from itertools import batched

from allsource.storage.concurrency.tasks import gather_all
from allsource.storage.engine import Engine, remove
from allsource.storage.model.cleanup.retention_plan import Expired, GroupPosition, Holds, may_need_more
from allsource.storage.model.deletion.deletions import expiry
from allsource.storage.model.deletion.retention import Policies, policy_scope
from allsource.storage.model.deletion.taken import READING_TYPES
from allsource.storage.model.errors import Overloaded
from allsource.storage.upkeep.holders import Groups, Holders, Positions
from allsource.storage.upkeep.logs import Logs

BATCH = 64
"""The most truncations that follow one confirmation."""


class Signal(enum.Enum):
    """What a planner yields beside its findings."""

    COMMIT = enum.auto()
    """It continues only when all that it has yielded is truncated, so it can then store its progress."""
    TURN = enum.auto()
    """Another pass may continue."""


type Steps = AsyncIterator[Expired | Signal]
type Truncate = Callable[[Expired, Sequence[GroupPosition] | None, Groups], Awaitable[int]]
"""Commits a truncation, and returns how many events it has deleted. It gets the positions on which the plan
rests, or None if the policy ignores the groups, and the groups that exist now. It must delete nothing if
one of them `may_need_more`."""


def waits_for_groups(policies: Policies) -> bool:
    """Whether these policies need `Holders.positions`."""
    return any(policy.wait_for_groups for policy in policies)


@dataclass
class Pass:
    """One application of some or all of the `policies`."""

    policies: Policies
    steps: Steps
    positions: Positions
    """Those on which the plan rests. The planner may fill them in, before its first finding."""
    holds: Holds = field(default_factory=Holds)
    batch: list[Expired] = field(default_factory=list)
    is_complete: bool = False


@dataclass
class Expiry:
    """Applies passes. Each call raises the errors of the engine, which end the pass."""

    holders: Holders
    newest_policies: Callable[[], Awaitable[Policies]]
    """Returns those that are in effect."""
    truncate: Truncate
    at_once: int = BATCH
    """The most truncations in flight."""
    may_truncate: Callable[[int], bool] = lambda _: True
    """Whether this process is responsible for a partition."""
    deleted_events: int = 0

    async def advance(self, current: Pass) -> bool:
        """Continue up to the next `TURN`, or to the end. Returns False if a policy has changed, which also
        ends the pass."""
        async for step in current.steps:
            if step is Signal.TURN:
                return True
            if isinstance(step, Expired):
                current.holds.add(step)
                if step.events and self.may_truncate(step.partition):
                    current.batch.append(step)
            if (step is Signal.COMMIT or len(current.batch) == BATCH) and not await self._commit(current):
                return False
        current.is_complete = await self._commit(current)
        return current.is_complete

    async def _commit(self, current: Pass) -> bool:
        batch, current.batch = current.batch, []
        if not batch:
            return True
        prefixes = {expired.prefix for expired in batch}
        applied = {policy.prefix: policy for policy in current.policies if policy.prefix in prefixes}
        groups = await self.holders.groups() if waits_for_groups(tuple(applied.values())) else {}
        newest = await self.newest_policies()
        for policy in applied.values():
            if policy not in newest or policy_scope(newest, policy) != policy_scope(
                current.policies, policy
            ):
                return False

        async def truncate(expired: Expired) -> None:
            waits = applied[expired.prefix].wait_for_groups
            count = await self.truncate(
                expired, current.positions[expired.partition] if waits else None, groups
            )
            self.deleted_events += count

        for some in batched(batch, self.at_once, strict=False):
            await gather_all(map(truncate, some))
        return True


@dataclass
class LogTruncation:
    """The `Truncate` of an engine with logs."""

    engine: Engine
    logs: Logs
    """They include uncommitted entries, which precede any truncation that is submitted now. Their pause
    must not rest, because the policies are already confirmed."""
    is_leader: Callable[[int], bool] = lambda _: True

    async def __call__(
        self, expired: Expired, planned: Sequence[GroupPosition] | None, groups: Groups
    ) -> int:
        partition, stream = expired.partition, expired.stream
        concerned = [group for group in groups.items() if stream.startswith(group[1])]

        def is_needed() -> bool:
            current = (self.logs.position_now(partition, *group) for group in concerned)
            return planned is not None and may_need_more(stream, planned, current)

        # Nothing is awaited between the check and the request, which is queued behind the log's end.
        while not await self.logs.read(is_needed) and self.is_leader(partition):
            try:
                await remove(self.engine, expiry(stream, expired.before))
                return expired.events
            except Overloaded as error:
                if error.details.get("reason") != READING_TYPES:
                    raise
        return 0
