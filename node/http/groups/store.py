"""Gives the client's logic for groups the access of one HTTP caller to the service."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable
from typing import NamedTuple

from allsource.client.errors import ClientClosed
from allsource.client.unpacking import PartitionEvents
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
    Request,
    StreamPage,
    StreamsPage,
    of_types,
)
from allsource.cluster.protocol.subscriptions import read_of
from allsource.common.subscriptions.subscription import Subscription
from allsource.node.admission.authorization import refusal
from allsource.node.admission.pipeline import UserAdmission
from allsource.node.admission.redaction import Reply
from allsource.node.http.callers import Caller
from allsource.node.http.connection_context import ConnectionContext
from allsource.node.http.groups.memory import MemberFeed
from allsource.node.http.submission import size_of
from allsource.node.requests.context import RequestSource
from allsource.node.requests.internal import TIMEOUT_MS, PendingResult
from allsource.storage.model.appends.append import append_part
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.clock import with_after
from allsource.storage.model.errors import Overloaded, TimestampAhead
from allsource.storage.model.events import Event, Events
from allsource.storage.model.expected import Expectation
from allsource.storage.model.queries import append_of, marks_alone
from allsource.storage.model.reads.subscriptions import EventSource, Selection
from allsource.storage.model.stream_names.group_filter import GroupFilter

PAGE_EVENTS = 200
"""The largest page. A request reads one page of every partition at a time."""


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
        caller: Caller,
        context: ConnectionContext,
        admission: UserAdmission,
        partitions: int,
        timeout_ms: int,
        *,
        local: bool,
    ) -> None:
        self.partition_count = partitions
        self.local = local
        self.has_written = False
        self._caller = caller
        self._context = context
        self._admission = admission
        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + timeout_ms / 1000
        self._ends: dict[int, int] = {}
        """The newest positions, which all groups of a list share."""

    async def ask[R: (AppendResult, MarkState, MemberShare, PartitionPage, StreamPage, StreamsPage, Lag)](
        self, asked: AppendRequest | ReadRequest, kind: type[R]
    ) -> R:
        """Admit and submit a request, and return its result."""
        left_ms = self._left_ms()
        if left_ms < 0:
            raise Overloaded("the request timed out; allow a longer `timeout`, or ask for a smaller page")
        pending = PendingResult()
        await self._admission.submit(
            asked, max(1, left_ms), pending.reply, check_again=self._caller.check_again
        )
        outcome = await pending.result(kind)
        self.has_written |= isinstance(outcome, AppendResult)
        return outcome

    def _left_ms(self) -> int:
        return int(1000 * (self._deadline - self._loop.time()))

    async def beat(
        self,
        group: str,
        member: str = "",
        holds: Iterable[int] = (),
        *,
        behind: int = 0,
        leaves: bool = False,
        ordered: bool = False,
        has_prefixes: bool = False,
    ) -> MemberShare:
        """See `SendHeartbeat`."""
        heartbeat = GroupHeartbeat(group, member, tuple(holds), behind, leaves)
        return await self.ask(heartbeat._replace(ordered=ordered, has_prefixes=has_prefixes), MemberShare)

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

    async def read_mark(self, partition: int, name: str, *, token: str = "") -> MarkState:
        return await self.ask(ReadMark(partition, name, self.local, token), MarkState)

    async def move_marks(self, partition: int, marks: Iterable[tuple[str, int, int]]) -> AppendResult:
        return await self.ask(marks_alone(partition, marks, self.partition_count), AppendResult)

    async def append(
        self,
        stream: str,
        events: Events,
        expected_version: Expectation = "any",
        *,
        marks: Iterable[tuple[str, int, int]] = (),
    ) -> AppendResult:
        part = append_part(stream, events, expected_version)
        return await self.ask(append_of((part,), None, marks), AppendResult)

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
            self._context.hold_ahead(-self._context.charge_for(size))
        return EventPage(of_types(events, asked.types, ()), page.next_from, page.current_version)

    async def stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backward: bool = False,
        types: Iterable[str] = (),
        page: int = PAGE_EVENTS,
    ) -> AsyncGenerator[Event]:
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


class MemberAdmission(UserAdmission):
    """Submits all requests of one member, until the member may store nothing more."""

    is_closed = False
    passes_heartbeats = True
    """Whether the member can still tell its coordinator that it leaves, once this is closed."""

    async def submit(
        self,
        request: Request,
        timeout_ms: int,
        reply: Reply,
        source: RequestSource | None = None,
        check_again: Callable[[], None] = lambda: None,
    ) -> None:
        if self.is_closed and not (self.passes_heartbeats and isinstance(request, GroupHeartbeat)):
            raise ClientClosed("the member has ended")
        await super().submit(request, timeout_ms, reply, source, check_again)


class MemberStore(ServiceStore):
    """The `ConsumerStore` of a member that this node runs for a worker. It outlives the worker's requests,
    so each call has a timeout of its own."""

    def __init__(self, caller: Caller, admission: MemberAdmission, feed: MemberFeed) -> None:
        super().__init__(caller, feed.memory, admission, feed.partition_count, 0, local=False)
        self.feed = feed
        self.admission = admission
        self.coordinator_heard = self._loop.time()
        """When a heartbeat last got a response."""
        self._seen_us = 0

    def observe(self, timestamp_us: int) -> None:
        """Date all further writes later than a timestamp that the worker has seen. A restore to a time then
        keeps no position without the output before it."""
        self._seen_us = max(self._seen_us, timestamp_us)

    def _left_ms(self) -> int:
        return TIMEOUT_MS

    async def ask[R: (AppendResult, MarkState, MemberShare, PartitionPage, StreamPage, StreamsPage, Lag)](
        self, asked: AppendRequest | ReadRequest, kind: type[R]
    ) -> R:
        if isinstance(asked, AppendRequest):
            seen_us = self._seen_us
            try:
                return await super().ask(with_after(asked, seen_us), kind)
            except TimestampAhead as ahead:
                if "retry_after_ms" in ahead.details:
                    raise
                if self._seen_us == seen_us:  # a wrong clock must not block the group
                    self._seen_us = ahead.details.get("now_us", 0)
        result = await super().ask(asked, kind)
        if isinstance(asked, GroupHeartbeat):
            self.coordinator_heard = self._loop.time()
        return result

    async def read_partition(
        self, partition: int, *, from_position: int = 1, limit: int = 1000, prefix: str = ""
    ) -> PartitionEvents:
        return await self._read_page(ReadPartition(partition, from_position, limit, prefix=prefix))

    async def _read_page(self, read: ReadPartition) -> PartitionEvents:
        page = await self.ask(read, PartitionPage)
        events = page.events()
        return PartitionEvents(page.partition, events, page.last_position, page.next_from, page.deleted)

    async def still_has(self, events: list[Event], selection: Selection) -> bool:
        """Whether none of these events of one partition was erased or deleted since it was read."""
        source, first = EventSource("partition", events[0].partition), events[0].position
        if not await self.feed.may_have_changed(source.partition, first):
            return True
        if not selection.matches(events[0]):  # a replayed event, parked under an earlier filter
            selection = Selection(prefix=events[0].stream)
        missing = {(event.position, event.id, event.erased) for event in events}
        limit = len(events)
        while missing and 0 < first <= events[-1].position:
            read = read_of(source, first, selection, limit, waits=False)._replace(local=False)
            page = await self.ask(read, PartitionPage)
            stored = await self._context.work(size_of(page), page.events)
            missing -= {(event.position, event.id, event.erased) for event in stored}
            first, limit = page.next_from, max(limit, min(2 * limit, PAGE_EVENTS))
        return not missing

    def subscribe(self, *, stream: str, after: str) -> Subscription:
        return Subscription(self.feed, Selection(stream=stream), after=after)
