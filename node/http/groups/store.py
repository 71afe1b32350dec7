"""Gives `GroupControl` the access of one HTTP caller to the service."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable
from typing import NamedTuple, TypeVar

from aiohttp import web

from allsource.cluster.protocol.requests import (
    AppendRequest,
    AppendResult,
    GroupHeartbeat,
    Lag,
    MarkState,
    MemberShare,
    PartitionPage,
    ReadLag,
    ReadMark,
    ReadPartition,
    ReadRequest,
    ReadStream,
    StreamPage,
    StreamsPage,
    of_types,
)
from allsource.node.admission.authorization import refusal
from allsource.node.admission.pipeline import UserAdmission
from allsource.node.http.callers import caller_of
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.submission import size_of
from allsource.node.requests.internal import PendingResult
from allsource.storage.model.append import append_part
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import Overloaded
from allsource.storage.model.events import Event, Events
from allsource.storage.model.expected import Expectation
from allsource.storage.model.group_filter import GroupFilter
from allsource.storage.model.subscriptions import EventSource

PAGE_EVENTS = 200
"""The largest page. A request reads one page of every partition at a time."""

_R = TypeVar("_R", AppendResult, MarkState, MemberShare, PartitionPage, StreamPage, StreamsPage, Lag)


class EventPage(NamedTuple):
    """An unpacked page of a stream. `next_from` is 0 on the last page."""

    events: list[Event]
    next_from: int
    current_version: int


class ServiceStore:
    """A `GroupStore` and `PartitionEnds` for one HTTP request. All its calls share the request's timeout.
    With `local`, any replica serves the reads."""

    def __init__(
        self,
        request: web.Request,
        admission: UserAdmission,
        partitions: int,
        timeout_ms: int,
        *,
        local: bool,
    ) -> None:
        self.partition_count = partitions
        self.local = local
        self.has_written = False
        self._caller = caller_of(request)
        self._context = connection_context_of(request)
        self._admission = admission
        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + timeout_ms / 1000
        self._ends: dict[int, int] = {}
        """The newest positions, which all groups of a list share."""

    async def ask(self, asked: AppendRequest | ReadRequest, kind: type[_R]) -> _R:
        """Admit and submit a request, and return its result."""
        left_ms = int(1000 * (self._deadline - self._loop.time()))
        if left_ms < 0:
            raise Overloaded("the request timed out; allow a longer `timeout`, or ask for a smaller page")
        pending = PendingResult()
        await self._admission.submit(
            asked, max(1, left_ms), pending.reply, check_again=self._caller.check_again
        )
        outcome = await pending.result(kind)
        self.has_written |= isinstance(outcome, AppendResult)
        return outcome

    async def beat(self, group: str) -> MemberShare:
        """Ask the group's coordinator who holds the partitions."""
        return await self.ask(GroupHeartbeat(group), MemberShare)

    async def count_lag(self, partition: int, position: int, wanted: GroupFilter) -> Lag:
        """See `CountLag`."""
        request = ReadLag.of(partition, position, wanted, local=self.local)
        if denied := refusal(
            self._caller.user, request
        ):  # the caller did not ask for it, so it is not audited
            raise denied
        return await self.ask(request, Lag)

    async def newest(self, source: EventSource) -> int:
        if source.partition not in self._ends:
            past_the_end = ReadPartition(source.partition, NUMBER_MAX, 1, local=self.local)
            self._ends[source.partition] = (await self.ask(past_the_end, PartitionPage)).last_position
        return self._ends[source.partition]

    async def read_mark(self, partition: int, name: str) -> MarkState:
        return await self.ask(ReadMark(partition, name, self.local), MarkState)

    async def move_marks(self, partition: int, marks: Iterable[Mark]) -> AppendResult:
        return await self.ask(AppendRequest((), marks=tuple(marks), partition=partition), AppendResult)

    async def append(
        self, stream: str, events: Events, expected_version: Expectation = "any"
    ) -> AppendResult:
        return await self.ask(AppendRequest((append_part(stream, events, expected_version),)), AppendResult)

    async def read_stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        limit: int = 100,
        backward: bool = False,
        types: Iterable[str] = (),
    ) -> EventPage:
        asked = ReadStream(stream, from_version or 0, limit, not backward, tuple(types), local=self.local)
        page = await self.ask(asked, StreamPage)
        size = size_of(page)
        if not self._context.hold_page(size):
            raise Overloaded("this node has reached its memory limit for HTTP; try again later")
        try:
            events = await self._context.work(size, page.events)
        finally:
            self._context.hold_ahead(-size)
        return EventPage(of_types(events, asked.types, ()), page.next_from, page.current_version)

    async def stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backward: bool = False,
        types: Iterable[str] = (),
        page: int = PAGE_EVENTS,
    ) -> AsyncGenerator[Event, None]:
        """The stream's events, up to the version that it had at the first page."""
        limit, end = min(page, PAGE_EVENTS), 0
        while True:
            current = await self.read_stream(
                stream, from_version=from_version, limit=limit, backward=backward, types=types
            )
            for event in current.events:
                yield event
            from_version, end = current.next_from, end or current.current_version
            if not 0 < from_version <= end:
                return
