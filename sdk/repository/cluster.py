"""`ClusterRepository`: an `EventStreamRepository` over the nodes of a cluster.

Its address is `allsource://host:port,host:port?secret=...`. A typo, such as a missing `?` or an unescaped
`#`, can put the secret anywhere in the address. So no error here quotes a part that could contain it.
"""

import asyncio
import os
import ssl
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import aclosing, asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Self
from urllib.parse import unquote

from allsource.client import paging, unpacking
from allsource.client.arguments import tls_context
from allsource.client.calls import Call
from allsource.client.client import Client, record_label_erasure
from allsource.client.cluster_map import read_address
from allsource.client.feed import ClientFeed
from allsource.client.ordered_scan import OrderedScan
from allsource.cluster.protocol.requests import ReadRequest
from allsource.cluster.protocol.subscriptions import span_of
from allsource.config.placeholders import variable_in
from allsource.config.text_file import trimmed
from allsource.storage.embedded.stream_repository import EventStreamRepository
from allsource.storage.model.answers import AppendResult, PartitionStats, ScavengeResult, StreamInfo
from allsource.storage.model.appends.append import (
    AppendRequest,
    partition_of_append,
)
from allsource.storage.model.appends.stored_ids import IdsPage, LookupIds
from allsource.storage.model.arguments import NUMBER_MAX, describe_value
from allsource.storage.model.chunks import CheckedEvents, PackedEvent
from allsource.storage.model.clock import HybridClock
from allsource.storage.model.errors import CheckpointsUnsupported, InvalidRequest, StorageFault
from allsource.storage.model.events import Event
from allsource.storage.model.log import MarkAt
from allsource.storage.model.partition import EntityId
from allsource.storage.model.queries import NO_LIMIT, Consistency, StreamsRead
from allsource.storage.model.reads.finding import Found, Search
from allsource.storage.model.reads.ordering import Fetch
from allsource.storage.model.reads.pages import PageRead, PartitionPage, ReadPartition, ReadStream, ReadTag
from allsource.storage.model.reads.subscriptions import Selection, Span
from allsource.storage.model.reads.whole import MemoryBound
from allsource.storage.model.stream_names.prefixes import Prefix
from allsource.storage.model.timers import PendingTimer
from allsource.storage.subscriptions.ordered import Read
from allsource.storage.subscriptions.searches import LabelErasure
from allsource.storage.subscriptions.subscription import Feed

SCHEME = "allsource"
SECRET_VARIABLE = "ALLSOURCE_SECRET"
"""The environment variable that supplies the secret if the address has none."""
_ADDRESS_OPTIONS = ("secret", "cluster_id", "name", "timeout_s", "ca", "cert", "key", "founding_id")
_FORM = f"write {SCHEME}://host:port,host:port?secret=..."


class _Options(NamedTuple):
    """The options of the repository's call in progress, which apply to each of its requests."""

    deadline: paging.Deadline | None = None
    consistency: Consistency = "linearizable"
    token: str = ""

    def timeout_s(self) -> float | None:
        """The timeout of a request that is sent now; None for the client's default."""
        return None if self.deadline is None else max(self.deadline.left_s(), _TIMEOUT_S_MIN)


_TIMEOUT_S_MIN = 0.001
_OPTIONS = ContextVar("options", default=_Options())  # noqa: B039 (a tuple is immutable)


class _RepositoryClient(Client):
    """A client that takes the requests that a repository has already built."""

    @property
    def partition_count(self) -> int:
        """The cluster's number of partitions; raises `Unavailable` before it is opened."""
        return self._partition_count()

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

    def timers_set_with(self, stream: str, labels: tuple[str, ...]) -> Awaitable[list[PendingTimer]]:
        """See `searches.SetWith`."""
        return self._timers_set_with(stream, labels)

    def send_append(self, request: AppendRequest, partition: int) -> Awaitable[AppendResult]:
        """Send an append that is already validated."""
        timeout_s = _OPTIONS.get().timeout_s() or self._timeout_s
        return self._append(self._open_dispatcher(), request, partition, timeout_s)

    def send_read(self, request: ReadRequest) -> Awaitable[Call]:
        """Send the request for one page."""
        deadline = _OPTIONS.get().deadline
        return self._start(request, self._timeout_s if deadline is None else deadline.for_page_s())


class ClusterRepository(EventStreamRepository):
    """A cluster as a repository, for one event loop. Use it with `async with`, which can be repeated.

    An append returns when a quorum of the partition's replicas has it on disk, and a read sees every append
    that was acknowledged before. An append without a response is retried with the same ids until
    `timeout_s`. It then raises `OutcomeUnknown`, or `Unavailable` if it certainly had no effect.

    The nodes' limits and clocks apply. A call's own `timeout_s` covers all its requests, and `consistency`
    and `token` are as in `Client.read_stream`.
    """

    def __init__(
        self,
        addresses: str | Iterable[str],
        *,
        secret: str,
        cluster_id: str = "",
        name: str = "",
        timeout_s: float = 5.0,
        tls: ssl.SSLContext | None = None,
        founding_id: str = "",
    ) -> None:
        """Arguments as for `Client`; raises `InvalidRequest`. Opening raises `ConnectionRefused` or
        `Unavailable`."""
        super().__init__()
        self._addresses = (addresses,) if isinstance(addresses, str) else tuple(addresses)
        self._founding_id = founding_id
        """Once known, it also holds for the next `async with`."""

        def connect() -> _RepositoryClient:
            return _RepositoryClient(
                self._addresses,
                secret=secret,
                cluster_id=cluster_id,
                name=name,
                timeout_s=timeout_s,
                tls=tls,
                founding_id=self._founding_id,
            )

        self._connect: Callable[[], _RepositoryClient] = connect
        self._is_entered = False
        self._opened: _RepositoryClient | None = None
        connect()  # validates the arguments now, without connecting

    def __repr__(self) -> str:
        return f"<ClusterRepository {','.join(self._addresses)}>"

    async def __aenter__(self) -> Self:
        if self._is_entered:  # the inner `async with` would close it for the outer one
            raise StorageFault(
                "this repository is open already: use it within the `async with` that it has"
            )
        self._is_entered = True
        link = self._connect()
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
        return self._link.partition_count

    @property
    def _link(self) -> _RepositoryClient:
        if self._opened is None:
            raise StorageFault("this repository is not open; use it in `async with`")
        return self._opened

    @asynccontextmanager
    async def _with_options(
        self, timeout_s: float | None, consistency: Consistency, token: str, *, writes: bool
    ) -> AsyncIterator[None]:
        """The client enforces the timeout, because it knows whether a request may have had an effect."""
        deadline = None if timeout_s is None else paging.Deadline(timeout_s)
        before = _OPTIONS.set(_Options(deadline, consistency, token))
        try:
            yield
        finally:
            _OPTIONS.reset(before)

    def _last_index(self, partition: int) -> int:
        """The replica that serves a read waits for the token's append."""
        return NUMBER_MAX

    # -- appending

    async def _append_checked(
        self, request: AppendRequest, events: Sequence[Sequence[PackedEvent]]
    ) -> AppendResult:
        """The leader applies its own limits."""
        return await self._append(partition_of_append(request, self.partition_count), request, ())

    async def _append_and_notify(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        """The client keeps the clock, and the nodes wake the subscriptions."""
        return await self._append(partition, request, checked)

    async def _append(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        return await self._link.send_append(request, partition)

    async def erase_by_label(self, labels: Iterable[str], *, dry_run: bool = False) -> LabelErasure:
        """Erase all events that have all the `labels`; see `Client.erase_by_label`."""
        result = await super().erase_by_label(labels, dry_run=dry_run)
        if not dry_run:
            await record_label_erasure(self._link)
        return result

    async def scavenge(self) -> ScavengeResult:
        """Raises `InvalidRequest`, which says what to do instead."""
        raise InvalidRequest(
            "a repository cannot scavenge a cluster: the nodes do it in the background, and an operator"
            " completes it with `allsource scavenge --wait`"
        )

    # -- reading

    async def _read(
        self, read: PageRead, *, records: bool = False, bound: MemoryBound | None = None
    ) -> list[Event]:
        send = self._link.send_read
        if isinstance(read, ReadStream):
            return (await paging.collect(read, send, unpacking.stream_events, bound=bound)).events
        if isinstance(read, ReadTag):
            return (await paging.collect(read, send, unpacking.tag_events, bound=bound)).events
        return (await paging.collect(read, send, unpacking.partition_events, bound=bound)).events

    async def _search(self, read: Search) -> Found:
        return await paging.search_page(self._link.send_read, read)

    def _whole_stream(self, read: ReadStream) -> AsyncGenerator[Event]:
        # The link is looked up when the iteration begins, which is when a closed repository raises.
        return paging.whole_stream(read, lambda request: self._link.send_read(request))

    def _scan(self, read: ReadPartition, chosen: list[int] | None, size: int) -> AsyncGenerator[Event]:
        return self._ordered_scan(read, chosen, size) if read.ordered else super()._scan(read, chosen, size)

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

    async def _ids_page(self, request: LookupIds) -> IdsPage:
        return await self._link._ids_page(request, _OPTIONS.get().timeout_s())

    async def _timers(self, stream: str) -> list[PendingTimer]:
        options = _OPTIONS.get()
        return await self._link.timers(
            stream, consistency=options.consistency, token=options.token, timeout_s=options.timeout_s()
        )

    async def _timers_set_with(self, stream: str, labels: tuple[str, ...]) -> list[PendingTimer]:
        return await self._link.timers_set_with(stream, labels)

    def _all_timers(self) -> AsyncIterator[PendingTimer]:
        return self._link.scan_timers()

    async def _mark(self, partition: int, name: str) -> MarkAt | None:
        options = _OPTIONS.get()
        state = await self._link.read_mark(
            partition,
            name,
            consistency=options.consistency,
            token=options.token,
            timeout_s=options.timeout_s(),
        )
        return MarkAt(state.position, state.generation, state.index, 0) if state.index else None

    def _feed(self, prefix: Prefix) -> Feed:
        """Any replica can serve a subscription, so it survives a node failure."""
        return self._link.feed(prefix)

    # -- copies

    async def checkpoint(self, path: Path | str) -> None:
        """Raises `CheckpointsUnsupported`, which says what to do instead."""
        raise CheckpointsUnsupported(
            "a repository cannot checkpoint a cluster: the nodes make checkpoints "
            "(`allsource checkpoint NAME`), and `allsource restore` creates a new cluster from them"
        )

    # -- stream metadata

    async def _stream_info(self, stream: EntityId) -> StreamInfo:
        options = _OPTIONS.get()
        return await self._link.stream_info(
            stream, consistency=options.consistency, token=options.token, timeout_s=options.timeout_s()
        )

    async def _streams(self, wanted: StreamsRead) -> list[StreamInfo]:
        options = _OPTIONS.get()
        return await self._link.list_streams(
            partition=wanted.partition,
            prefix=wanted.prefix,
            after=wanted.after,
            limit=None if wanted.limit == NO_LIMIT else wanted.limit,
            consistency=options.consistency,
            timeout_s=options.timeout_s(),
            complete=wanted.complete,
        )

    async def count_streams(self) -> int:
        stats = await asyncio.gather(*map(self.partition_stats, range(self.partition_count)))
        return sum(partition_stats.stream_count for partition_stats in stats)

    async def _partition_stats(self, partition: int) -> PartitionStats:
        options = _OPTIONS.get()
        return await self._link.partition_stats(
            partition, consistency=options.consistency, timeout_s=options.timeout_s()
        )


def open_cluster(address: str) -> ClusterRepository:
    """The repository at an address that begins with `allsource:` (`storage.repository` calls it)."""
    parsed = read_cluster_address(address, os.environ)
    return ClusterRepository(
        parsed.hosts,
        secret=parsed.secret,
        cluster_id=parsed.cluster_id,
        founding_id=parsed.founding_id,
        name=parsed.name,
        timeout_s=parsed.timeout_s,
        tls=tls_context(parsed.ca, parsed.cert, parsed.key) if parsed.ca else None,
    )


# -- the address


@dataclass(frozen=True, slots=True)
class ClusterAddress:
    """The arguments of a `ClusterRepository`."""

    hosts: tuple[str, ...]
    """Each as `host:port`."""
    secret: str = field(repr=False)
    cluster_id: str
    name: str
    timeout_s: float
    ca: str = ""
    """The file of the nodes' CA. Without it, the connection is not encrypted."""
    cert: str = ""
    """The file of the optional client certificate. `key` is the file of its private key."""
    key: str = ""
    founding_id: str = ""


def read_cluster_address(text: str, environment: Mapping[str, str]) -> ClusterAddress:
    """Parse an address. Hosts and values are percent-decoded, and `+` stays a plus. Raises
    `InvalidRequest`."""
    scheme, separator, rest = trimmed(text).partition("://")
    if scheme.lower() != SCHEME or not separator:
        raise InvalidRequest(f"invalid cluster address: {_FORM}")
    if "#" in rest:
        raise InvalidRequest(f"the address has a #: {_FORM}; in a value it is written %23")
    place, _, query = rest.partition("?")
    hosts = tuple(_hosts(place))
    options = dict(_options(query))
    if not options.get("ca") and (options.get("cert") or options.get("key")):
        raise InvalidRequest(
            "the address has a client certificate but no CA, so the connection would not use TLS; "
            "add ca=FILE with the CA of the nodes' certificates"
        )
    if options.get("key") and not options.get("cert"):
        raise InvalidRequest("the address has a key and no cert=FILE, the certificate that it belongs to")
    secret = options.get("secret") or trimmed(environment.get(SECRET_VARIABLE, ""))
    if not secret and not options.get("cert"):  # a certificate can authenticate a user
        raise InvalidRequest(
            f"the address has no secret: {_FORM}, or set the environment variable {SECRET_VARIABLE}. It is "
            "the client secret in the cluster's configuration file"
        )
    return ClusterAddress(
        hosts,
        secret,
        options.get("cluster_id", ""),
        options.get("name", ""),
        _seconds(options.get("timeout_s", "5")),
        options.get("ca", ""),
        options.get("cert", ""),
        options.get("key", ""),
        options.get("founding_id", ""),
    )


def _hosts(text: str) -> Iterator[str]:
    text = text.removesuffix("/")
    if "@" in text:
        raise InvalidRequest(f"the address has an @: {_FORM}; the secret is an option after the ?")
    if "=" in text or "&" in text:
        raise InvalidRequest(f"the address has options without a ? before them: {_FORM}")
    if "/" in text:
        raise InvalidRequest(f"the address has a path, and a cluster has none: {_FORM}")
    if not text:
        raise InvalidRequest(f"the address names no node: {_FORM}")
    for host in text.split(","):
        decoded = _decoded(trimmed(host))
        read_address(decoded)
        yield decoded


def _options(query: str) -> Iterator[tuple[str, str]]:
    seen = set()
    for option in query.split("&") if query else ():
        name, separator, value = option.partition("=")
        if not separator:
            raise InvalidRequest("an option of the address is name=value; in a value, & is written %26")
        if name not in _ADDRESS_OPTIONS:
            raise InvalidRequest(
                f"the address has an unknown option; the options are {', '.join(_ADDRESS_OPTIONS)}"
            )
        if name in seen:
            raise InvalidRequest(f"the address has the option {name} twice")
        if variable_in(value, is_secret=True):
            raise InvalidRequest(
                f"the option {name} of the address has a variable that was not expanded; expand it first, "
                f"or leave the secret to {SECRET_VARIABLE}. To keep the text as it is, write $ as %24"
            )
        seen.add(name)
        yield name, _decoded(value)


def _decoded(text: str) -> str:
    try:
        return unquote(text, errors="strict")
    except UnicodeDecodeError:
        raise InvalidRequest("a part of the address is not UTF-8 when its %xx are decoded") from None


def _seconds(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise InvalidRequest(f"timeout_s is a number of seconds, not {describe_value(text)}") from None
