"""The engine of `ClusterRepository`, which sends each request to a node through a client."""

from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Sequence,
)
from contextlib import aclosing, asynccontextmanager
from contextvars import ContextVar
from pathlib import Path
from time import monotonic
from types import TracebackType
from typing import Any, Self

from allsource.client import paging, unpacking
from allsource.client.calls import Call
from allsource.client.client import Client, partition_count
from allsource.client.feed import ClientFeed
from allsource.client.ordered_scan import OrderedScan
from allsource.cluster.protocol.requests import ReadRequest
from allsource.cluster.protocol.subscriptions import span_of
from allsource.common.subscriptions.subscription import Feed
from allsource.storage.model.answers import AppendResult, ScavengeResult, StreamInfo
from allsource.storage.model.appends.append import (
    AppendRequest,
)
from allsource.storage.model.chunks import PackedEvent
from allsource.storage.model.clock import HybridClock
from allsource.storage.model.errors import CheckpointsUnsupported, InvalidRequest, StorageFault
from allsource.storage.model.events import Event
from allsource.storage.model.queries import NO_LIMIT, StreamsRead
from allsource.storage.model.reads.finding import Found, Search
from allsource.storage.model.reads.ordering import Fetch
from allsource.storage.model.reads.pages import PageRead, PartitionPage, ReadPartition, ReadStream, ReadTag
from allsource.storage.model.reads.subscriptions import Selection, Span
from allsource.storage.model.reads.whole import MemoryBound
from allsource.storage.model.requests import LogRead
from allsource.storage.model.stream_names.prefixes import Prefix
from allsource.storage.ordered_reader import Read, merged_partitions

_TIMEOUT_S_MIN = 0.001
_DEADLINE: ContextVar[paging.Deadline | None] = ContextVar("deadline", default=None)
"""That of the repository's call in progress, which covers all its requests."""


def _timeout_s() -> float | None:
    """The timeout of a request that is sent now; None for the client's default."""
    deadline = _DEADLINE.get()
    return None if deadline is None else max(deadline.left_s(), _TIMEOUT_S_MIN)


class RepositoryClient(Client):
    """A client that takes the requests that a repository has already built."""

    @property
    def founding_id(self) -> str:
        """The founding id of the cluster; empty until a node has told it."""
        return self._cluster.founding_id

    def use_clock(self, clock: HybridClock) -> None:
        """Before `open`: continue with the repository's clock, which outlives its connections."""
        self._clock = clock

    def feed(self, prefix: Prefix) -> ClientFeed:
        """The source of a subscription to streams with this prefix."""
        return self._feed.among(prefix)

    def send_read(self, request: ReadRequest) -> Awaitable[Call]:
        """Send the request for one page."""
        deadline = _DEADLINE.get()
        return self._start(request, self._timeout_s if deadline is None else deadline.for_page_s())


class ClusterEngine:
    """A `RepositoryEngine`. The nodes' limits and clocks apply."""

    reads_all_partitions = False
    compresses = True
    packed_max: int | None = None

    def __init__(self, connect: Callable[..., RepositoryClient], founding_id: str) -> None:
        """`connect` takes a `founding_id`, and returns a client that is not open."""
        self._connect = connect
        self._founding_id = founding_id
        """Once known, it also holds for the next `async with`."""
        self._clock = HybridClock(monotonic)
        self._is_entered = False
        self._opened: RepositoryClient | None = None
        connect(founding_id=founding_id)  # validates the arguments now, without connecting

    async def __aenter__(self) -> Self:
        if self._is_entered:  # the inner `async with` would close it for the outer one
            raise StorageFault(
                "this repository is open already: use it within the `async with` that it has"
            )
        self._is_entered = True
        link = self._connect(founding_id=self._founding_id)
        link.use_clock(self._clock)
        try:
            await link.open()
        except BaseException:
            self._is_entered = False
            raise
        self._opened = link
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        link, self._opened = self._opened, None
        self._is_entered = False
        if link is not None:
            self._founding_id = link.founding_id
            await link.close()

    @property
    def partition_count(self) -> int:
        return partition_count(self._link)

    @property
    def _link(self) -> RepositoryClient:
        if self._opened is None:
            raise StorageFault("this repository is not open; use it in `async with`")
        return self._opened

    @asynccontextmanager
    async def within(self, timeout_s: float, *, writes: bool) -> AsyncIterator[None]:
        """The client enforces the timeout, because it knows whether a request may have had an effect."""
        before = _DEADLINE.set(paging.Deadline(timeout_s))
        try:
            yield
        finally:
            _DEADLINE.reset(before)

    async def submit(self, request: AppendRequest | LogRead) -> Any:
        if isinstance(request, AppendRequest):
            return await self.append(request)
        return await (await self._link.send_read(request)).future

    def append(
        self, request: AppendRequest, events: Sequence[Sequence[PackedEvent]] = ()
    ) -> Awaitable[AppendResult]:
        return self._link._append_reserved(request, _timeout_s())

    def observe(self, event: Event | AppendResult) -> None:
        self._clock.observe(event)

    async def events(self, read: PageRead, *, bound: MemoryBound | None = None) -> list[Event]:
        send = self._link.send_read
        if isinstance(read, ReadStream):
            return (await paging.collect(read, send, unpacking.stream_events, bound=bound)).events
        if isinstance(read, ReadTag):
            return (await paging.collect(read, send, unpacking.tag_events, bound=bound)).events
        return (await paging.collect(read, send, unpacking.partition_events, bound=bound)).events

    async def search(self, read: Search) -> Found:
        return await paging.search_page(self._link.send_read, read)

    async def streams(self, wanted: StreamsRead) -> list[StreamInfo]:
        return await self._link.list_streams(
            partition=wanted.partition,
            prefix=wanted.prefix,
            after=wanted.after,
            limit=None if wanted.limit == NO_LIMIT else wanted.limit,
            consistency="local" if wanted.local else "linearizable",
            timeout_s=_timeout_s(),
            complete=wanted.complete,
        )

    def whole_stream(self, read: ReadStream) -> AsyncGenerator[Event]:
        # The link is looked up when the iteration begins, which is when a closed repository raises.
        return paging.whole_stream(read, lambda request: self._link.send_read(request))

    def scan(self, read: ReadPartition, chosen: list[int] | None, size: int) -> AsyncGenerator[Event]:
        if read.ordered:
            return self._ordered_scan(read, chosen, size)
        return merged_partitions(
            self._partition_spans(read), chosen, lambda: self.partition_count, read.limit, size
        )

    async def _ordered_scan(
        self, read: ReadPartition, chosen: list[int] | None, size: int
    ) -> AsyncGenerator[Event]:
        scan = OrderedScan(self._link.feed(""), read, chosen, size)
        async with aclosing(scan.events()) as events:
            async for event in events:
                yield event

    def _partition_spans(self, read: ReadPartition) -> Read:
        """Without `ordered`, a scan also works with local reads, and it times out."""

        async def read_span(wanted: Fetch) -> list[Span]:
            partition, first, limit = wanted
            call = await self._link.send_read(
                read._replace(partition=partition, from_position=first, limit=limit)
            )
            page: PartitionPage = await call.future
            if page.next_from <= page.last_position:
                paging.check_advance(first, page.next_from)
            return [span_of(page, unpacking.wanted_of(page, call), first, Selection())]

        return read_span

    def feed(self, prefix: Prefix) -> Feed:
        """Any replica can serve a subscription, so it survives a node failure."""
        return self._link.feed(prefix)

    def has_inherited_policies(self) -> bool:
        return False

    async def scavenge(self) -> ScavengeResult:
        """Raises `InvalidRequest`, which says what to do instead."""
        raise InvalidRequest(
            "a repository cannot scavenge a cluster: the nodes do it in the background, and an operator"
            " completes it with `allsource scavenge --wait`"
        )

    async def checkpoint(self, path: Path | str) -> None:
        """Raises `CheckpointsUnsupported`, which says what to do instead."""
        raise CheckpointsUnsupported(
            "a repository cannot checkpoint a cluster: the nodes make checkpoints "
            "(`allsource checkpoint NAME`), and `allsource restore` creates a new cluster from them"
        )
