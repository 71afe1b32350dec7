"""Measures the consumer groups that this node coordinates, for the metrics.

A heartbeat reports only positions, and a group without members reports nothing. So the node reads each
group's state as a client would, from what is stored. A request for the metrics starts that in the
background, and the next request sees the results.
"""

import asyncio
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any, NamedTuple, cast

from allsource.cluster.protocol.group_reads import GroupReads
from allsource.cluster.protocol.requests import Request
from allsource.common.groups.group_control import GroupControl, GroupState
from allsource.common.groups.parked_index import ParkedIndex
from allsource.common.groups.stuck import is_stuck
from allsource.node.observe.prometheus import Sample
from allsource.node.requests.internal import SubmitSystem, call
from allsource.storage.groups.group_records import newest_type
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import group_exists, stream_of_group

REFRESH_S = 10.0
"""The shortest pause between two rounds. After a long round, the pause is `_PAUSE_FACTOR` times as long."""
PAUSE_MAX_S = 120.0
_PAUSE_FACTOR = 9


class GroupFigures(NamedTuple):
    """What the metrics show of a group's state."""

    lag: int
    parked: int
    oldest_unhandled_age_s: float | None
    retry_age_s: float
    members: int
    is_stuck: bool

    @classmethod
    def of(cls, state: GroupState) -> GroupFigures:
        retry_age_s = max(0.0, time.time() - state.retries[0].since.timestamp()) if state.retries else 0.0
        age_s, members = state.oldest_unhandled_age_s, len(state.members)
        return cls(state.lag, state.parked, age_s, retry_age_s, members, is_stuck(state))

    def samples(self, group: str) -> Iterator[Sample]:
        """The metrics, except for the lag and the members, which a coordinator also has from heartbeats."""
        yield "group_parked_events", self.parked, group
        yield "group_retry_age_seconds", self.retry_age_s, group
        if self.oldest_unhandled_age_s is not None:
            yield "group_oldest_unhandled_age_seconds", self.oldest_unhandled_age_s, group


class GroupStates:
    """A periodically refreshed table of the groups' figures. A group that cannot be read keeps its last
    ones."""

    def __init__(self, partitions: int) -> None:
        self._partitions = partitions
        self._index = ParkedIndex()
        self._figures: dict[str, GroupFigures] = {}
        self._task: asyncio.Task[None] | None = None
        self._refresh_at = 0.0
        self._led: set[int] = set()
        """The partitions of the last round."""

    def measured(self, submit: SubmitSystem, led: Collection[int]) -> dict[str, GroupFigures]:
        """The last figures of each group whose stream is in a partition `led` here. Starts a round if one
        is due, or if this node has new groups to coordinate."""
        self._figures = {name: each for name, each in self._figures.items() if self._home(name) in led}
        is_due = time.monotonic() >= self._refresh_at or not self._led.issuperset(led)
        self._led.intersection_update(led)
        if is_due and (self._task is None or self._task.done()):
            self._led = set(led)
            reads = _local_reads(submit, self._partitions)
            self._task = asyncio.create_task(self._refresh(reads, sorted(led)))
        return dict(self._figures)

    def _home(self, group: str) -> int:
        return partition_of(stream_of_group(group), self._partitions)

    async def _refresh(self, reads: GroupReads, led: list[int]) -> None:
        began = time.monotonic()
        for partition in led:
            with suppress(AllsourceError):  # other metrics report a partition that is unavailable
                for name in await reads.groups_in(partition):
                    with suppress(AllsourceError):
                        await self._measure(reads, name)
        now = time.monotonic()
        self._refresh_at = now + max(REFRESH_S, min(PAUSE_MAX_S, _PAUSE_FACTOR * (now - began)))

    async def _measure(self, reads: GroupReads, name: str) -> None:
        if group_exists(await newest_type(reads, name)):
            store = cast(Any, reads)  # `state` neither writes nor is denied a count
            control = GroupControl(name, store, store, reads.assignment, reads.count_lag, index=self._index)
            self._figures[name] = GroupFigures.of(await control.state())
        else:
            self._figures.pop(name, None)


def _local_reads(submit: SubmitSystem, partitions: int) -> GroupReads:
    """Reads with the node's own rights, which any replica serves."""
    turn = asyncio.Lock()

    async def ask(request: Request) -> object:
        # A local read does not wait, so start only one in each iteration of the loop.
        async with turn:
            await asyncio.sleep(0)
        return await call(submit, request, object)

    return GroupReads(ask, partitions, local=True)
