"""Measures the consumer groups that this node coordinates, for the metrics.

A heartbeat reports only positions, and a group without members reports nothing. So the node reads each
group's state as a client would, from what is stored. A request for the metrics starts that in the
background, and the next request sees the results.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple, TypeVar, cast

from allsource.cluster.protocol.requests import (
    GroupHeartbeat,
    Lag,
    ListStreams,
    MarkState,
    MemberShare,
    ReadLag,
    ReadMark,
    ReadRequest,
    ReadStream,
    StreamPage,
    StreamsPage,
    of_types,
)
from allsource.node.observe.prometheus import Sample
from allsource.node.requests.internal import SubmitSystem, call
from allsource.storage.groups.group_control import GroupControl, GroupState
from allsource.storage.groups.group_records import newest_type
from allsource.storage.groups.parked_index import ParkedIndex
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.events import Event
from allsource.storage.model.partition import GROUPS, partition_of
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import group_exists, group_of_stream, stream_of_group

REFRESH_S = 10.0
"""The shortest pause between two rounds. After a long round, the pause is `_PAUSE_FACTOR` times as long."""
PAUSE_MAX_S = 120.0
_PAUSE_FACTOR = 9
_PAGE = 200

_T = TypeVar("_T")


class GroupFigures(NamedTuple):
    """What the metrics show of a group's state."""

    lag: int
    parked: int
    oldest_unhandled_age_s: float | None
    retry_age_s: float
    members: int

    @classmethod
    def of(cls, state: GroupState) -> GroupFigures:
        retry_age_s = max(0.0, time.time() - state.retries[0].since.timestamp()) if state.retries else 0.0
        return cls(state.lag, state.parked, state.oldest_unhandled_age_s, retry_age_s, len(state.members))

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
            self._task = asyncio.create_task(self._refresh(_Reads(submit, self._partitions), sorted(led)))
        return dict(self._figures)

    def _home(self, group: str) -> int:
        return partition_of(stream_of_group(group), self._partitions)

    async def _refresh(self, reads: _Reads, led: list[int]) -> None:
        began = time.monotonic()
        for partition in led:
            with suppress(AllsourceError):  # other metrics report a partition that is unavailable
                async for name in reads.groups_in(partition):
                    with suppress(AllsourceError):
                        await self._measure(reads, name)
        now = time.monotonic()
        self._refresh_at = now + max(REFRESH_S, min(PAUSE_MAX_S, _PAUSE_FACTOR * (now - began)))

    async def _measure(self, reads: _Reads, name: str) -> None:
        if group_exists(await newest_type(reads, name)):
            store = cast(Any, reads)  # `state` neither writes nor is denied a count
            control = GroupControl(name, store, store, reads.beat, reads.count_lag, index=self._index)
            self._figures[name] = GroupFigures.of(await control.state())
        else:
            self._figures.pop(name, None)


class _Page(NamedTuple):
    events: list[Event]
    next_from: int
    current_version: int


class _Reads:
    """A `GroupReader` with the node's own rights, which any replica serves."""

    def __init__(self, submit: SubmitSystem, partitions: int) -> None:
        self.partition_count = partitions
        self._submit = submit
        self._turn = asyncio.Lock()

    async def _ask(self, request: ReadRequest, kind: type[_T]) -> _T:
        # A local read does not wait, so start only one in each iteration of the loop.
        async with self._turn:
            await asyncio.sleep(0)
        return await call(self._submit, request, kind)

    async def groups_in(self, partition: int) -> AsyncGenerator[str, None]:
        request = ListStreams(partition, GROUPS, limit=_PAGE, local=True)
        while True:
            page = await self._ask(request, StreamsPage)
            for info in page.streams:
                if name := group_of_stream(info.stream):
                    yield name
            if not page.next_after:
                return
            request = request._replace(after=page.next_after)

    async def beat(self, group: str) -> MemberShare:
        return await self._ask(GroupHeartbeat(group, ""), MemberShare)

    async def count_lag(self, partition: int, position: int, wanted: GroupFilter) -> Lag:
        return await self._ask(ReadLag.of(partition, position, wanted, local=True), Lag)

    async def read_mark(self, partition: int, name: str) -> MarkState:
        return await self._ask(ReadMark(partition, name, local=True), MarkState)

    async def read_stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        limit: int = 100,
        backward: bool = False,
        types: tuple[str, ...] = (),
    ) -> _Page:
        read = ReadStream(stream, from_version or 0, limit, not backward, types, local=True)
        page = await self._ask(read, StreamPage)
        return _Page(of_types(page.events(), types, ()), page.next_from, page.current_version)

    async def stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backward: bool = False,
        types: Iterable[str] = (),
        page: int = _PAGE,
    ) -> AsyncGenerator[Event, None]:
        while from_version != 0:
            events, from_version, _ = await self.read_stream(
                stream, from_version=from_version, limit=page, backward=backward, types=tuple(types)
            )
            for event in events:
                yield event
