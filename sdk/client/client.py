"""The client: what users call. Asynchronous; `blocking` has the same for scripts.

::

    async with Client.connect(["127.0.0.1:7101"], secret=secret) as client:
        result = await client.append("account-1", NewEvent.json("Opened", {"owner": "Ada"}), "no_stream")
        async for event in client.stream("account-1"):
            print(event.version, event.type, event.json())

It talks to every node over the msgpack port, many calls at a time over one connection each, and sends
each call to the node that leads its partition. When a node goes away its calls go elsewhere at once,
with the same event ids, until their deadline. `errors` says how a call can end.
"""

from __future__ import annotations

import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from datetime import datetime
from functools import partial
from typing import Any, TypeVar

from allsource.client import arguments, paging, unpacking
from allsource.client.arguments import Consistency
from allsource.client.calls import Call
from allsource.client.consuming.consumer import Consumer
from allsource.client.consuming.group import ConsumerGroup
from allsource.client.consuming.options import Backoff, Options, Poison, Table
from allsource.client.consuming.store import Access
from allsource.client.dispatch import Dispatcher
from allsource.client.feed import ClientFeed
from allsource.client.pages import PartitionEvents, StreamEvents, TagEvents
from allsource.client.statistics import ClientStatistics
from allsource.cluster.protocol.requests import (
    AppendRequest,
    AppendResult,
    ClusterView,
    DescribeCluster,
    MarkState,
    MemberShare,
    PartitionPage,
    ReadPartition,
    ReadRequest,
    ReadStream,
)
from allsource.config import compat
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.append import append_part, partition_of_append
from allsource.storage.model.events import Event, Events
from allsource.storage.model.expected import Expectation
from allsource.storage.model.groups import stream_of_group
from allsource.storage.model.partition import partition_of, partition_of_tag
from allsource.storage.model.subscriptions import selection_of
from allsource.storage.subscriptions.outputs import IN_BATCH_HANDLER, append_each_once
from allsource.storage.subscriptions.subscription import Start, Subscription

PAGE_EVENTS = 1000
"""Events that the iterators ask for at a time."""

DEFAULT_BACKOFF = Backoff()

_REQUEST_ROOM = 256
_H = TypeVar("_H", bound=Callable[..., Any])


class Client(ClientStatistics):
    """A connection to a cluster, for one event loop. Use it as an async context manager.

    `addresses`: one or more nodes as `"host:port"` (the peer port); the others are learned. `secret`: what
    the cluster's file calls its client secret, or a user's token; empty, if the certificate in `tls` speaks
    for a user. `cluster_id`: refuse any other cluster; empty takes any that knows the secret. `name`: for
    the nodes' logs. `timeout_s`: how long a call may take unless it says otherwise. `inflight_max` and
    `inflight_bytes_max` bound the calls on their way; further ones wait, or raise `QueueFull` if their turn
    does not come in time. `compression`: pack events with zstd where that makes them smaller; it saves the
    network and the nodes' disks for some of this process's CPU. `tls`: speak TLS with the nodes
    (`tls_context` makes it from files); None if they do not. `founding_id`: use only nodes with this
    founding id; if it is empty, calls fail while nodes with two different ids answer.

    Every call checks its arguments before anything is sent; `InvalidRequest` names the wrong one.
    """

    def __init__(
        self,
        addresses: str | Iterable[str],
        *,
        secret: str,
        cluster_id: str = "",
        name: str = "",
        timeout_s: float = 5.0,
        inflight_max: int = 4096,
        inflight_bytes_max: int = 64 << 20,
        compression: bool = True,
        tls: ssl.SSLContext | None = None,
        founding_id: str = "",
    ) -> None:
        super().__init__(
            addresses,
            secret=secret,
            cluster_id=cluster_id,
            name=name,
            timeout_s=timeout_s,
            inflight_max=inflight_max,
            inflight_bytes_max=inflight_bytes_max,
            compression=compression,
            tls=tls,
            founding_id=founding_id,
        )

    @classmethod
    def connect(
        cls,
        addresses: str | Iterable[str],
        *,
        secret: str,
        cluster_id: str = "",
        name: str = "",
        timeout_s: float = 5.0,
        inflight_max: int = 4096,
        inflight_bytes_max: int = 64 << 20,
        compression: bool = True,
        tls: ssl.SSLContext | None = None,
        founding_id: str = "",
    ) -> Client:
        """The same as `Client(...)`, to be read aloud: `async with Client.connect([...]) as client`."""
        return cls(
            addresses,
            secret=secret,
            cluster_id=cluster_id,
            name=name,
            timeout_s=timeout_s,
            inflight_max=inflight_max,
            inflight_bytes_max=inflight_bytes_max,
            compression=compression,
            tls=tls,
            founding_id=founding_id,
        )

    # -- appending

    @compat.hides("expected")
    async def append(
        self,
        stream: str,
        events: Events,
        expected_version: Expectation = "any",
        *,
        expected_tag: int | None = None,
        marks: Iterable[tuple[str, int, int]] = (),
        timeout_s: float | None = None,
        expected: Expectation = compat.UNSET,
    ) -> AppendResult:
        """Append one event or several to a stream, all or nothing.

        `expected_version`: `"any"`, `"no_stream"`, `"exists"` or the stream's exact version, else
        `WrongExpectedVersion`. `expected_tag`: the number of the newest event of the stream's `{tag}`
        (0: none yet), else `WrongExpectedTag`. `marks`: each a `Mark` (or `(name, position, generation)`)
        of the stream's partition that moves forward with the events, else `MarkRefused`.

        Appending the same events (with the same ids) again is safe: the result is the first one's, with
        `duplicate` set. Raises `Rejected` or `OutcomeUnknown`.
        """
        if expected is not compat.UNSET:
            expected_version = arguments.deprecated_expected(expected, expected_version)
        wait_s = arguments.timeout(timeout_s, self._timeout_s)
        part = append_part(stream, events, expected_version, compress=self._compress)
        del events  # they are packed: the garbage collector need not go through them while the call waits
        request = arguments.append_of((part,), expected_tag, marks)
        dispatcher = self._open_dispatcher()
        partition = partition_of(stream, dispatcher.map.partitions)
        return await self._append(dispatcher, request, partition, wait_s)

    async def append_many(
        self,
        parts: Iterable[tuple[str, Events, Expectation]],
        *,
        expected_tag: int | None = None,
        marks: Iterable[tuple[str, int, int]] = (),
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Append to several streams of one partition (same `{tag}`), all or nothing.

        `parts`: a `StreamAppend`, or `(stream, events, expected_version)`, for each stream. The others as
        in `append`.
        """
        wait_s = arguments.timeout(timeout_s, self._timeout_s)
        packed = arguments.packed_parts(parts, compress=self._compress)
        request = arguments.append_of(packed, expected_tag, marks)
        dispatcher = self._open_dispatcher()
        partition = partition_of_append(request, dispatcher.map.partitions)
        return await self._append(dispatcher, request, partition, wait_s)

    async def move_marks(
        self,
        partition: int,
        marks: Iterable[tuple[str, int, int]],
        *,
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Move marks of a partition, all or none, without appending an event.

        A mark moves if its generation is higher than the stored one's, or the same and its position is
        higher; else `MarkRefused` says where it is. `duplicate`: they were all just there.
        """
        wait_s = arguments.timeout(timeout_s, self._timeout_s)
        dispatcher = self._open_dispatcher()
        request = arguments.marks_alone(partition, marks, dispatcher.map.partitions)
        return await self._append(dispatcher, request, partition, wait_s)

    def _append(
        self,
        dispatcher: Dispatcher,
        request: AppendRequest,
        partition: int,
        wait_s: float,
        as_is: bool = False,
    ) -> Awaitable[AppendResult]:
        if IN_BATCH_HANDLER.get() and request.parts and not as_is:
            send = partial(self._append, dispatcher, partition=partition, wait_s=wait_s, as_is=True)
            return append_each_once(request, send, compress=self._compress)
        size = _REQUEST_ROOM
        for part in request.parts:
            for chunk in part.chunks:
                size += len(chunk.data) + _REQUEST_ROOM
        if self._gate.try_enter(size):
            return dispatcher.start(request, partition, wait_s, size).future
        return self._append_when_let_in(dispatcher, request, partition, wait_s, size)

    async def _append_when_let_in(
        self, dispatcher: Dispatcher, request: AppendRequest, partition: int, wait_s: float, size: int
    ) -> AppendResult:
        wait_s = await self._wait_for_room(size, wait_s)
        result: AppendResult = await dispatcher.start(request, partition, wait_s, size).future
        return result

    # -- reading

    async def read_stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        limit: int = 100,
        backward: bool = False,
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        as_of: datetime | None = None,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> StreamEvents:
        """A page of a stream: at most `limit` events, or fewer; `next_from` says where to read on.

        Without `from_version` it begins at the natural end: with the first event, or backward the newest.
        Only events of these `types`, none of `not_types`: a page may then be short, or empty, and still
        lead on. `as_of`: what there was at that time.
        `consistency`: `"linearizable"` sees every append acknowledged before; `"local"` asks any replica
        and may be a little behind, unless `token` (of an append's result) says what it must have seen.
        Raises `NotFound` if there is no such stream.
        """
        request = arguments.stream_read(
            stream,
            from_version,
            limit,
            backward=backward,
            types=types,
            not_types=not_types,
            as_of=as_of,
            consistency=consistency,
            token=token,
        )
        call = await self._start_stream(request, arguments.timeout(timeout_s, self._timeout_s))
        return unpacking.stream_events(await call.future, call)

    async def stream_info(
        self,
        stream: str,
        *,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> StreamInfo:
        """A stream's facts without its events; raises `NotFound` if there is no such stream."""
        request = arguments.stream_facts(stream, consistency=consistency, token=token)
        call = await self._start_stream(request, arguments.timeout(timeout_s, self._timeout_s))
        return unpacking.info_of(await call.future)

    def stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backward: bool = False,
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        as_of: datetime | None = None,
        consistency: Consistency = "linearizable",
        token: str = "",
        page: int = PAGE_EVENTS,
    ) -> AsyncGenerator[Event, None]:
        """Every event of a stream, page after page; the next page is fetched while one is read."""
        first = arguments.stream_read(
            stream,
            from_version,
            page,
            backward=backward,
            types=types,
            not_types=not_types,
            as_of=as_of,
            consistency=consistency,
            token=token,
            limit_name="page",
        )
        return paging.whole_stream(first, lambda read: self._start_stream(read, self._timeout_s))

    async def read_partition(
        self,
        partition: int,
        *,
        from_position: int | None = None,
        limit: int = PAGE_EVENTS,
        backward: bool = False,
        prefix: str = "",
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        since: datetime | None = None,
        until: datetime | None = None,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> PartitionEvents:
        """A page of a partition's committed events by position: at most `limit` events, or fewer.

        Without `from_position` it begins at the natural end. Only events of streams with the `prefix`, of
        these `types` and none of `not_types`, not before `since` and not after `until`: a page may then be
        short, or empty, and still lead on, for how much a node looks through for one is bounded.
        """
        request = arguments.partition_read(
            partition,
            from_position,
            limit,
            backward=backward,
            prefix=prefix,
            types=types,
            not_types=not_types,
            since=since,
            until=until,
            consistency=consistency,
            token=token,
        )
        call = await self._start_partition(request, arguments.timeout(timeout_s, self._timeout_s))
        return unpacking.partition_events(await call.future, call)

    async def read_tag(
        self,
        tag: str,
        *,
        from_number: int | None = None,
        limit: int = 100,
        backward: bool = False,
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> TagEvents:
        """A page of the events of all streams with this `{tag}` (`"order-7"`, without braces), in the order
        of their tag numbers.

        `from_number`: the `tag_number` to begin with; without it the first one, or backward the newest.
        The others as in `read_stream`. A tag that nobody has used has no events, and 0 for its last number.
        """
        request = arguments.tag_read(
            tag,
            from_number,
            limit,
            backward=backward,
            types=types,
            not_types=not_types,
            consistency=consistency,
            token=token,
        )
        partition = partition_of_tag(tag, self._open_dispatcher().map.partitions)
        call = await self._start_read(request, partition, arguments.timeout(timeout_s, self._timeout_s))
        return unpacking.tag_events(await call.future, call)

    async def read_mark(
        self,
        partition: int,
        name: str,
        *,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> MarkState:
        """Where a mark of a partition is; position and generation 0 if it was never set."""
        request = arguments.mark_read(partition, name, consistency=consistency, token=token)
        arguments.check_partition(partition, self._open_dispatcher().map.partitions)
        call = await self._start_read(request, partition, arguments.timeout(timeout_s, self._timeout_s))
        state: MarkState = await call.future
        return state

    def scan(
        self,
        partitions: Iterable[int] | None = None,
        *,
        prefix: str = "",
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        since: datetime | None = None,
        until: datetime | None = None,
        consistency: Consistency = "linearizable",
        page: int = PAGE_EVENTS,
    ) -> AsyncGenerator[Event, None]:
        """Every committed event of these partitions (all of them by default) up to where each ends.

        Each partition's events come in order of position; events of several partitions mix. `prefix`,
        `types`, `not_types`, `since` and `until` as in `read_partition`.
        """
        first = arguments.partition_read(
            0,
            None,
            page,
            prefix=prefix,
            types=types,
            not_types=not_types,
            since=since,
            until=until,
            consistency=consistency,
            limit_name="page",
        )
        return paging.events_of(self._scan(partitions, first))

    def scan_pages(
        self,
        partitions: Iterable[int] | None = None,
        *,
        consistency: Consistency = "linearizable",
        page: int = PAGE_EVENTS,
    ) -> AsyncGenerator[PartitionPage, None]:
        """As `scan`, but pages of events still packed; `.events()` unpacks one's."""
        first = arguments.partition_read(0, None, page, consistency=consistency, limit_name="page")
        return paging.without_calls(self._scan(partitions, first))

    def _scan(
        self, partitions: Iterable[int] | None, first: ReadPartition
    ) -> AsyncGenerator[paging.Brought, None]:
        chosen = arguments.partition_numbers(partitions)
        return paging.scan(
            lambda: range(self._open_dispatcher().map.partitions) if chosen is None else chosen,
            first,
            lambda read: self._start_partition(read, self._timeout_s),
        )

    def subscribe(
        self,
        *,
        stream: str | None = None,
        tag: str | None = None,
        partition: int | None = None,
        prefix: str | None = None,
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        after: str = "",
        start: Start = "beginning",
    ) -> Subscription:
        """Every event from some point on, as it is committed, for as long as you listen::

            async with client.subscribe(prefix="order-", types=["Paid"], after=cursor) as events:
                async for event in events: ...

        It follows one `stream`, one `tag`, one `partition`, the streams with a `prefix`, or everything;
        only events of these `types`, none of `not_types`. It begins behind the cursor `after`
        (`Subscription.cursor`, `Batch.cursor`), or at the `start`: `"beginning"`, `"end"` or a `datetime`.
        Events of one partition come in order, so those of one stream too. Any replica serves them; when a
        node dies, it goes on at another one.
        """
        selection = selection_of(stream, tag, partition, prefix, types, not_types, types_max=None)
        return Subscription(self._feed.among(selection.prefix), selection, after=after, start=start)

    # -- consumer groups

    def consumer(
        self,
        group: str,
        *,
        prefix: str | None = None,
        types: Iterable[str] = (),
        not_types: Iterable[str] = (),
        start: Start = "beginning",
        concurrency: int = 1,
        batch: int = 0,
        retry: Backoff = DEFAULT_BACKOFF,
        poison: Poison = "stop",
        table: Table | None = None,
    ) -> Callable[[_H], Consumer[_H]]:
        """Make a function the handler of a group: all events are shared among the group's members, each is
        handled, and those of one stream in order::

            @client.consumer("billing", types=["OrderPaid"], concurrency=16)
            async def bill(event: Event, context: Context) -> None: ...

            await bill.run()

        `prefix`, `types`, `not_types`: as in `subscribe`. `start`: where a new group begins.
        `concurrency`: events of so many streams of a partition are handled at a time. `batch`: the handler
        gets lists of up to so many events of one partition. `retry`, and then `poison`: stop the consumer
        (`"stop"`, which raises `HandlerFailed`), or set the event aside, with what comes behind it in its
        stream (`"park"`). `table`: exactly once into a database of yours (`SqliteTable`, `PostgresTable`).

        Without a `table` an event may be handled again when a member dies or loses its partition.
        """
        options = Options(
            group,
            selection_of(None, None, None, prefix, types, not_types, types_max=None),
            start,
            concurrency,
            batch,
            retry,
            poison,
            table,
        ).check()
        access = self._access._replace(feed=self._feed.among(options.selection.prefix))
        return lambda handler: Consumer(access, options, handler)

    def group(self, name: str) -> ConsumerGroup:
        """A consumer group, to look at it and to change it: pause, reset, replay."""
        return ConsumerGroup(self._access, name)

    async def cluster(self, *, timeout_s: float | None = None) -> dict[str, Any]:
        """Nodes, partitions, owners and durability, as one of the nodes sees them."""
        call = await self._start(
            DescribeCluster(), -1, arguments.timeout(timeout_s, self._timeout_s), local=False
        )
        view: ClusterView = await call.future
        return view.value

    # -- within

    @property
    def _feed(self) -> ClientFeed:
        return ClientFeed(self._open_dispatcher, self)

    @property
    def _access(self) -> Access:
        return Access(self, self._feed, self._beat)

    async def _beat(
        self,
        group: str,
        member: str = "",
        holds: Iterable[int] = (),
        *,
        behind: int = 0,
        leaves: bool = False,
    ) -> MemberShare:
        request = arguments.beat_of(group, member, holds, behind=behind, leaves=leaves)
        partition = partition_of(stream_of_group(group), self._open_dispatcher().map.partitions)
        call = await self._start_read(request, partition, self._timeout_s)
        share: MemberShare = await call.future
        return share

    async def _start_stream(self, request: ReadStream, wait_s: float) -> Call:
        partition = partition_of(request.stream, self._open_dispatcher().map.partitions)
        return await self._start_read(request, partition, wait_s)

    async def _start_partition(self, request: ReadPartition, wait_s: float) -> Call:
        arguments.check_partition(request.partition, self._open_dispatcher().map.partitions)
        return await self._start_read(request, request.partition, wait_s)

    async def _start_read(self, request: ReadRequest, partition: int, wait_s: float) -> Call:
        arguments.check_token(request.token, partition)
        return await self._start(request, partition, wait_s, local=request.local)


compat.install(__name__)
