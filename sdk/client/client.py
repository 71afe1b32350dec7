"""The asynchronous client. `blocking` has the synchronous one.

::

    async with Client.connect(["127.0.0.1:7101"], secret=secret) as client:
        result = await client.append("account-1", NewEvent.json("Opened", {"owner": "Ada"}), "no_stream")
        async for event in client.stream("account-1"):
            print(event.version, event.type, event.json())

The client keeps one connection to each node's native port, pipelines calls over it, and sends each call to
its partition's leader. When a node fails, its calls are retried elsewhere with the same event ids until
their deadline. `errors` describes the possible outcomes.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Literal, Self, TypeVar

from allsource.client import arguments, paging, unpacking
from allsource.client.calls import Call
from allsource.client.cluster_map import Address
from allsource.client.consuming.consumer import Consumer
from allsource.client.consuming.group import ConsumerGroup
from allsource.client.consuming.options import Backoff, OnEmptyTable, Options, Poison, Table
from allsource.client.consuming.prefetch import PREFETCH_BYTES
from allsource.client.consuming.store import Access
from allsource.client.dialler import Dialler
from allsource.client.dispatch import Dispatcher
from allsource.client.errors import ClientClosed
from allsource.client.feed import ClientFeed
from allsource.client.inflight import InflightLimit
from allsource.client.opening import (
    SameCluster,
    compare_seeds,
    connect_to_one,
    secret_hint,
    shut_out,
    two_clusters,
)
from allsource.client.ordered_scan import OrderedScan
from allsource.client.paging import PAGE_EVENTS as PAGE_EVENTS
from allsource.client.unpacking import PartitionEvents, StreamEvents, TagEvents
from allsource.cluster.protocol.handshake import DiallerConfig
from allsource.cluster.protocol.handshake_frames import WireLimits
from allsource.cluster.protocol.id_search import IdSearch
from allsource.cluster.protocol.requests import (
    AppendRequest,
    AppendResult,
    ClusterView,
    DescribeCluster,
    FindEventId,
    Lag,
    ListStreams,
    MarkState,
    MemberShare,
    PartitionPage,
    ReadLag,
    ReadPartition,
    ReadRequest,
    ReadStats,
    ReadTimers,
    StreamPage,
    TimersPage,
)
from allsource.config import compat
from allsource.storage.appending.contexts import CONTEXT
from allsource.storage.appending.outputs import is_output
from allsource.storage.appending.reused_events import append_timers
from allsource.storage.appending.sending import append_in_context
from allsource.storage.concurrency.forwarding import constructor
from allsource.storage.model import deletions, queries
from allsource.storage.model.answers import PartitionStats, StreamAppend, StreamInfo
from allsource.storage.model.append import (
    AppendPart,
    append_part,
    deletion_request,
    partition_of_append,
    policy_request,
)
from allsource.storage.model.append_fields import NO_OPTIONS, held_bytes, options_of
from allsource.storage.model.arguments import flag, whole_number
from allsource.storage.model.clock import HybridClock, with_after
from allsource.storage.model.errors import InvalidRequest, NotFound
from allsource.storage.model.events import Event, Events, new_event_id
from allsource.storage.model.expected import ANY, Expectation
from allsource.storage.model.group_filter import GroupFilter
from allsource.storage.model.labels import Condition, Match
from allsource.storage.model.partition import POLICY_STREAM, partition_of, partition_of_tag, partitions_of
from allsource.storage.model.prefixes import Prefix, prefix_of
from allsource.storage.model.queries import Consistency
from allsource.storage.model.retention import (
    RESUMED,
    PolicyArguments,
    RetentionPolicy,
    StoredPolicies,
    policies_of,
    policy_chunks,
)
from allsource.storage.model.subscriptions import Types, selection_of
from allsource.storage.model.timers import PendingTimer, Timer
from allsource.storage.subscriptions import searches
from allsource.storage.subscriptions.ordered import subscription_of
from allsource.storage.subscriptions.searches import LabelErasure
from allsource.storage.subscriptions.subscription import OnDeleted, Start, Subscription

PACKED_PAGE_EVENTS = 4000
"""The page size of `scan_pages`. A page of bulk appends then spans several log entries, which reduces the
node's work for each event."""

DEFAULT_BACKOFF = Backoff()

_TAG_LIMIT = queries.DefaultLimit(100)
_REQUEST_BYTES = 256
_READ_BYTES = 16_384
_T = TypeVar("_T")
_H = TypeVar("_H", bound=Callable[..., Any])


class Client:
    """A connection to a cluster. Use it with `async with`, and share one client across the program.

    It discovers the other nodes, sends each call to the partition's leader, and keeps many calls in flight.
    A client belongs to one event loop, cannot be reopened, and does not survive a fork.

    - `addresses`: one or more `"host:port"`, with the native port.
    - `secret`: the client secret or an access token. Leave it empty if the certificate in `tls`
      authenticates a user.
    - `cluster_id`: reject any other cluster.
    - `name`: shown in the nodes' logs.
    - `timeout_s`: the default timeout of a call. A read of several pages has it for each page, whereas a
      call's own `timeout_s` covers all its pages.
    - `inflight_max`, `inflight_bytes_max`: bound the calls in flight. Further calls wait, and raise
      `QueueFull` at their timeout.
    - `compression`: compress events with zstd when that makes them smaller, which trades client CPU time
      for network and disk.
    - `tls`: the context for a cluster with TLS (see `tls_context`).
    - `founding_id`: use only nodes with this founding id. By default the client keeps the first id that it
      sees, and calls raise `ConnectionRefused` (`details["reason"]` is `wrong_cluster`) while a node with
      another id responds. After a cluster is re-created, open a new client.
    - `causation`: what this client's handlers of single events append records the handled event as its
      cause (`allsource why`).

    The client reconnects at once when a connection is lost, and after half a second when a node refused or
    deliberately closed it. The kernel detects an unreachable machine after 10 s.

    Every call validates its arguments before it sends anything, and `InvalidRequest` names the invalid one.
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
        causation: bool = False,
    ) -> None:
        self._causation = flag("causation", causation)
        self._seeds = arguments.seeds(addresses)
        self._cluster = SameCluster(arguments.name_of("founding_id", founding_id))
        config = DiallerConfig.client(
            arguments.secret_of(secret, tls),
            cluster_id=arguments.name_of("cluster_id", cluster_id),
            name=arguments.name_of("name", name),
        )
        self._secret_hint = secret_hint(secret)
        self._config = replace(config, origins=self._cluster)
        self._timeout_s = queries.timeout_of(timeout_s)
        self._inflight = InflightLimit(
            whole_number("inflight_max", inflight_max),
            whole_number("inflight_bytes_max", inflight_bytes_max),
        )
        self._compress = flag("compression", compression)
        self._tls = arguments.tls_of(tls)
        self._clock = HybridClock(time.monotonic)
        self._dispatcher: Dispatcher | None = None
        self._dialler: Dialler | None = None
        self._process = 0
        """The id of the process that opened this client."""

    connect = constructor(
        __init__, "The same as `Client(...)`. It does not connect: use `async with` or `open()`."
    )

    async def open(self) -> None:
        """Connect to at least one node. A client can be opened only once.

        Raises `ConnectionRefused` at once for a wrong secret, a wrong cluster or two clusters. Raises
        `Unavailable`, with the reason for each address, if no node is reachable within the timeout.
        """
        if self._dispatcher is not None:
            raise InvalidRequest("a client is opened once; make a new one to connect again")
        wakeup = asyncio.Event()

        def changed() -> None:
            dispatcher.refuse_calls(two_clusters(dialler))
            wakeup.set()

        def learned(members: Mapping[str, Address]) -> None:
            dialler.dial_members(members)
            changed()

        def unreachable() -> str:
            return dialler.reasons()

        dispatcher = Dispatcher(
            self._inflight, self._clock, learned, lambda: shut_out(dialler), unreachable
        )
        dialler = Dialler(self._config, dispatcher, changed, self._tls, self._timeout_s)
        self._dispatcher, self._dialler, self._process = dispatcher, dialler, os.getpid()
        try:
            await connect_to_one(
                self._seeds, dialler, dispatcher.connected, wakeup, self._timeout_s, self._secret_hint
            )
            if not self._cluster.is_given:
                await compare_seeds(self._seeds, dialler, wakeup)
        except BaseException:  # also on cancellation, after which nobody would call `close`
            await self.close()
            raise

    async def close(self) -> None:
        """Close every connection. Calls in flight are rejected, or raise `OutcomeUnknown` if they were
        sent. In a forked child it does nothing, because the connections are the parent's."""
        if self._process != os.getpid():
            return
        if self._dispatcher is not None:
            self._dispatcher.close()
        if self._dialler is not None:
            await self._dialler.close()

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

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
        labels: Iterable[str] = (),
        fail_if: Condition | None = None,
        timers: Iterable[Timer] = (),
        cancel_timers: Iterable[str] = (),
        timeout_s: float | None = None,
        expected: Expectation = compat.UNSET,
    ) -> AppendResult:
        """Append one or more events to a stream atomically.

        `expected_version` is `"any"`, `"no_stream"`, `"exists"` or the stream's exact version; a mismatch
        raises `WrongExpectedVersion`. `expected_tag` is the number of the newest event under the stream's
        `{tag}`, or 0 for none; a mismatch raises `WrongExpectedTag`. `marks` are `Mark`s, or `(name,
        position, generation)`, of the stream's partition that advance with the events; one that cannot
        raises `MarkRefused`.

        The events get the `labels`. The append raises `ConditionFailed` if an event under the stream's
        `{tag}` meets the `Condition` in `fail_if`. It also sets the stream's `timers`, and cancels those
        that `cancel_timers` names. If one of those has fired, it raises `TimerFired`.

        Appends are idempotent: repeating one with the same event ids returns the first result with
        `duplicate` set. Raises `Rejected` or `OutcomeUnknown`.
        """
        if expected is not compat.UNSET:
            expected_version = arguments.deprecated_expected(expected, expected_version)
        wait_s = arguments.timeout(timeout_s, self._timeout_s)
        given: list[Timer] = []
        if labels == () and timers == () and cancel_timers == () and fail_if is None:  # the common case
            part = append_part(stream, events, expected_version, compress=self._compress)
            request = queries.append_of((part,), expected_tag, marks)
        else:
            append = StreamAppend(
                stream, events, expected_version, labels=labels, timers=timers, cancel_timers=cancel_timers
            )
            request = queries.append_request(
                "events",
                [append],
                expected_tag,
                marks,
                fail_if,
                compress=self._compress,
                given_timers=given,
            )
        del events  # already packed; the garbage collector need not scan them while the call waits
        dispatcher = self._open_dispatcher()
        partition = partition_of(stream, dispatcher.map.partitions)
        if given:
            send = partial(self._append, dispatcher, partition=partition, wait_s=wait_s)
            return await append_timers(request, given, send)
        return await self._append(dispatcher, request, partition, wait_s)

    async def append_many(
        self,
        parts: Iterable[tuple[str, Events, Expectation]],
        *,
        expected_tag: int | None = None,
        marks: Iterable[tuple[str, int, int]] = (),
        fail_if: Condition | None = None,
        timestamp: datetime | None = None,
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Append atomically to several streams of one partition (with the same `{tag}`).

        `parts` has a `StreamAppend`, or `(stream, events, expected_version)`, for each stream. A stream
        without events is only checked against its expected version. The other arguments are as in `append`.

        `timestamp` replaces the leader's time, to import history. It needs the role `admin`, and must lie
        between the partition's newest timestamp and now.
        """
        wait_s = arguments.timeout(timeout_s, self._timeout_s)
        given: list[Timer] = []
        request = queries.append_request(
            "parts", parts, expected_tag, marks, fail_if, compress=self._compress, given_timers=given
        )
        request = queries.with_timestamp(request, timestamp)
        dispatcher = self._open_dispatcher()
        partition = partition_of_append(request, dispatcher.map.partitions)
        if given:
            send = partial(self._append, dispatcher, partition=partition, wait_s=wait_s)
            return await append_timers(request, given, send)
        return await self._append(dispatcher, request, partition, wait_s)

    def observe(self, event: Event | AppendResult) -> None:
        """Order this client's later appends after an event, or the result of an append, that another client
        has seen. What this client reads or writes itself needs no such call."""
        self._clock.observe(event)

    async def move_marks(
        self,
        partition: int,
        marks: Iterable[tuple[str, int, int]],
        *,
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Move marks of a partition atomically, without appending events.

        A mark moves to a higher generation, or to a higher position in the same generation. Otherwise
        `MarkRefused` reports its state. `duplicate` means that all marks already had these values.
        """
        wait_s = arguments.timeout(timeout_s, self._timeout_s)
        dispatcher = self._open_dispatcher()
        request = queries.marks_alone(partition, marks, dispatcher.map.partitions)
        return await self._append(dispatcher, request, partition, wait_s)

    async def truncate(
        self,
        stream: str,
        before: int,
        *,
        expected_version: Expectation = "any",
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Delete the stream's events below version `before`. Its versions continue.

        Like `delete` and `erase`, this is atomic and linearizable, and the result describes the deletion
        record. Raises `NotFound`, `WrongExpectedVersion`, or `InvalidRequest` for a version past the end.
        """
        return await self._remove(deletions.truncation(stream, before, expected_version), timeout_s)

    async def delete(
        self,
        stream: str,
        *,
        forever: bool = False,
        expected_version: Expectation = "any",
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Delete all events of the stream. Reads then raise `NotFound` until an append reopens it after its
        old version. With `forever`, reads and appends raise `StreamDeleted`."""
        return await self._remove(deletions.deletion(stream, forever, expected_version), timeout_s)

    async def erase(
        self,
        stream: str,
        versions: Iterable[int] | None = None,
        *,
        expected_version: Expectation = "any",
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Remove the data and metadata of these versions, or of all. The events remain, as `erased`."""
        return await self._remove(deletions.erasure(stream, versions, expected_version), timeout_s)

    async def erase_by_label(self, labels: Iterable[str], *, dry_run: bool = False) -> LabelErasure:
        """Erase all events that `find` returns for these labels, and cancel the pending timers that have
        them. `dry_run` only counts both.

        Raises `AccessDenied` before the first change if the user may not erase one of them. The streams are
        then changed one at a time. If that stops, it raises `OutcomeUnknown`, and it is safe to repeat it.
        """
        return await searches.erase_by_label(
            queries.find_read(labels),
            self._partition_count(),
            partial(paging.search_page, self._send),
            self.scan_timers(),
            partial(self._remove, timeout_s=None),
            dry_run=flag("dry_run", dry_run),
            append=partial(self._append_reserved, timeout_s=None),
        )

    async def retention(self, *, timeout_s: float | None = None) -> list[RetentionPolicy]:
        """Return the cluster's retention policies."""
        return list((await self._policies(timeout_s)).policies)

    async def set_retention(
        self,
        policies: PolicyArguments,
        *,
        replacing: PolicyArguments | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """Replace all retention policies. The cluster applies them in the background, unless a restore has
        suspended retention.

        To guard against a lost update, pass the result of `retention` as `replacing`: the call then raises
        `WrongExpectedVersion` if the policies have changed since.
        """
        new, known = policies_of(policies), None if replacing is None else policies_of(replacing)
        stored = await self._policies(timeout_s)
        stored.check(known)
        if new != stored.policies:
            request = policy_request(new, new_event_id(), ANY if known is None else stored.version)
            await self._append_reserved(request, timeout_s)

    async def is_retention_suspended(self, *, timeout_s: float | None = None) -> bool:
        """Whether a restore has suspended the policies. They delete nothing until `resume_retention`."""
        return (await self._policies(timeout_s)).suspended

    async def resume_retention(
        self, *, expected: PolicyArguments | None = None, timeout_s: float | None = None
    ) -> None:
        """Apply the policies again, if a restore has suspended them.

        Raises `WrongExpectedVersion` if they are not the `expected` ones, or change during the call.
        """
        known = None if expected is None else policies_of(expected)
        policies, version, suspended = stored = await self._policies(timeout_s)
        stored.check(known)
        if suspended:
            part = AppendPart(POLICY_STREAM, version, policy_chunks(policies, new_event_id(), RESUMED))
            await self._append_reserved(AppendRequest((part,)), timeout_s)

    async def _policies(self, timeout_s: float | None) -> StoredPolicies:
        try:
            page = await self.read_stream(POLICY_STREAM, limit=1, backward=True, timeout_s=timeout_s)
        except NotFound:
            return StoredPolicies()
        stored = [StoredPolicies.of(event) for event in page.events]
        return stored[0] if stored else StoredPolicies(version=page.current_version)

    async def _remove(self, command: deletions.Deletion, timeout_s: float | None) -> AppendResult:
        request = deletion_request(command, new_event_id(), self._open_dispatcher().map.partitions)
        return await self._append_reserved(request, timeout_s)

    async def _append_reserved(self, request: AppendRequest, timeout_s: float | None) -> AppendResult:
        wait_s = arguments.timeout(timeout_s, self._timeout_s)
        dispatcher = self._open_dispatcher()
        partition = partition_of_append(request, dispatcher.map.partitions)
        return await self._append(dispatcher, request, partition, wait_s, as_is=True)

    def _append(
        self,
        dispatcher: Dispatcher,
        request: AppendRequest,
        partition: int,
        wait_s: float,
        as_is: bool = False,
    ) -> Awaitable[AppendResult]:
        if not as_is and ((current := CONTEXT.get()) is not None or is_output(request)):
            send = partial(self._append, dispatcher, partition=partition, wait_s=wait_s, as_is=True)
            return append_in_context(request, current, send, self.read_stream, compress=self._compress)
        request = with_after(request, self._clock.seen_us)
        size = _REQUEST_BYTES
        if options_of(request) != NO_OPTIONS:
            size += held_bytes(request)
        else:
            for part in request.parts:
                for chunk in part.chunks:
                    size += len(chunk.data) + _REQUEST_BYTES
        if self._inflight.try_enter(size):
            call = dispatcher.start(request, partition, wait_s, size)
            call.observed_us = self._clock.observed_us
            return call.future
        return self._append_after_waiting(
            dispatcher, request, partition, wait_s, size, self._clock.observed_us
        )

    async def _append_after_waiting(
        self,
        dispatcher: Dispatcher,
        request: AppendRequest,
        partition: int,
        wait_s: float,
        size: int,
        observed_us: int,
    ) -> AppendResult:
        wait_s = await self._wait_for_capacity(size, wait_s)
        call = dispatcher.start(request, partition, wait_s, size)
        call.observed_us = observed_us
        result: AppendResult = await call.future
        return result

    # -- reading

    async def read_stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        limit: int | None = 100,
        backward: bool = False,
        types: Types = (),
        not_types: Types = (),
        as_of: datetime | None = None,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> StreamEvents:
        """Read one page of a stream, with at most `limit` events. `next_from` is where the next page
        starts. With `limit=None`, the result has the events of all pages, up to the stream's current end.

        The read starts at `from_version`, by default at the first event (the newest, if `backward`).
        `types` selects event types and `not_types` excludes them; an empty list or None means no filter.
        A filtered page may be short or empty and still have a next page. `as_of` leaves out later events.
        A `"linearizable"` read sees every append that was acknowledged before. A `"local"` read goes to any
        replica and may lag, but always sees the append that returned `token`. Raises `NotFound` if the
        stream does not exist.
        """
        size = queries.limit_of(limit)
        read = queries.stream_read(
            stream, from_version, size, backward, types, not_types, as_of, consistency, token
        )
        if limit is None:
            return await paging.collect(read, self._sender(timeout_s), unpacking.stream_events)
        wait_s = arguments.timeout(timeout_s, self._timeout_s)
        call = self._start_at_once(read, wait_s) or await self._start(read, wait_s)
        call.takes_packed = not (read.types or read.not_types)
        return unpacking.stream_events(await call.future, call)

    async def stream_info(
        self,
        stream: str,
        *,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> StreamInfo:
        """Read a stream's metadata. Raises `NotFound` if the stream does not exist."""
        request = queries.stream_info_read(stream, consistency, token)
        return unpacking.info_of(await self._fetch(request, StreamPage, timeout_s))

    def stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backward: bool = False,
        types: Types = (),
        not_types: Types = (),
        as_of: datetime | None = None,
        consistency: Consistency = "linearizable",
        token: str = "",
        page: int = PAGE_EVENTS,
    ) -> AsyncGenerator[Event, None]:
        """Iterate over a stream's events, up to its current end. The arguments are as in `read_stream`.

        `page` events are fetched at a time, and the next page is prefetched. Raises `EventsDeleted` if
        events are deleted before the iteration reaches them.
        """
        size = whole_number("page", page)
        first = queries.stream_read(
            stream, from_version, size, backward, types, not_types, as_of, consistency, token
        )
        return paging.whole_stream(first, self._send)

    async def read_partition(
        self,
        partition: int,
        *,
        from_position: int | None = None,
        limit: int | None = PAGE_EVENTS,
        backward: bool = False,
        prefix: str | Iterable[str] = "",
        types: Types = (),
        not_types: Types = (),
        since: datetime | None = None,
        until: datetime | None = None,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> PartitionEvents:
        """Read one page of a partition by position, with at most `limit` events.

        The read starts at `from_position`, by default at the first event (the newest, if `backward`).
        `prefix` (one, or a list of which any may match), `types`, `not_types`, `since` and `until` filter
        it. A node scans a bounded amount for each page, so a filtered page may be short or empty and still
        have a next page. The other arguments are as in `read_stream`.
        """
        size = queries.limit_of(limit)
        read = queries.partition_read(
            partition,
            from_position,
            size,
            backward,
            prefix,
            types,
            not_types,
            since,
            until,
            consistency,
            token,
        )
        send = self._sender(timeout_s)
        return await paging.collect(read, send, unpacking.partition_events, one_page=limit is not None)

    async def read_tag(
        self,
        tag: str,
        *,
        from_number: int | None = None,
        limit: int | None = _TAG_LIMIT,
        query: Match | Iterable[Match] | None = None,
        backward: bool = False,
        types: Types = (),
        not_types: Types = (),
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> TagEvents:
        """Read one page of the events of all streams with this `{tag}` (`"order-7"`, without braces),
        ordered by tag number.

        The read starts at `from_number`, by default at the first event (the newest, if `backward`). The
        other arguments are as in `read_stream`. An unused tag has no events, and its last number is 0.

        A `query` selects the events that match any of its items, and that are not erased. The default is
        then no limit, and the result is shorter than `limit` only at the end. Pass its `last_number` and
        its `history` as the `after` and the `history` of a `Condition`.
        """
        limit = queries.tag_limit(limit, query)
        size, send = queries.limit_of(limit), self._sender(timeout_s)
        read = queries.tag_read(
            tag, from_number, size, backward, types, not_types, consistency, token, query
        )
        if query is None:
            return await paging.collect(read, send, unpacking.tag_events, one_page=limit is not None)
        events = await searches.read_matching(read, partial(paging.search_page, send))
        partition = partition_of_tag(tag, self._partition_count())
        return TagEvents(
            tag, partition, list(events), events.last_number, events.next_from, 0, events.history
        )

    def find(
        self,
        labels: Iterable[str],
        *,
        types: Types = (),
        not_types: Types = (),
        tag: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        backward: bool = False,
        limit: int | None = None,
        consistency: Consistency = "linearizable",
        page: int = PAGE_EVENTS,
    ) -> AsyncGenerator[Event, None]:
        """Iterate over up to `limit` events that have all the `labels`, from all partitions, in timestamp
        order. Deleted and erased events have no labels. Streams that the user may not read are left out.

        With `tag`, it asks one partition for the events under that `{tag}`. The other filters are as in
        `read_partition`. It raises if a partition is unavailable. Events that are appended during the
        iteration may be missing.
        """
        first = queries.find_read(
            labels, queries.limit_of(limit), backward, types, not_types, tag, since, until, consistency
        )
        return searches.find(
            first,
            self._partition_count,
            whole_number("page", page),
            partial(paging.search_page, self._send),
        )

    async def read_mark(
        self,
        partition: int,
        name: str,
        *,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> MarkState:
        """Read a mark of a partition. Position and generation are 0 if it was never set."""
        request = arguments.mark_read(partition, name, consistency=consistency, token=token)
        return await self._fetch(request, MarkState, timeout_s)

    def scan(
        self,
        partitions: Iterable[int] | None = None,
        *,
        prefix: str | Iterable[str] = "",
        types: Types = (),
        not_types: Types = (),
        since: datetime | None = None,
        until: datetime | None = None,
        consistency: Consistency = "linearizable",
        page: int = PAGE_EVENTS,
        ordered: bool = False,
        prefetch_bytes: int | None = None,
    ) -> AsyncGenerator[Event, None]:
        """Iterate over every committed event of these partitions (by default all), up to their current
        ends.

        Each partition is in order, and partitions interleave. The filters are as in `read_partition`.

        With `ordered`, the partitions are merged by timestamp, and an event comes after every event that
        its writer had written or read before. The scan then holds about `prefetch_bytes` of events, by
        default 16 MiB. It has no timeout: while a partition is unavailable, it waits and logs a warning.
        """
        size = whole_number("page", page)
        first = queries.partition_read(
            0, None, size, False, prefix, types, not_types, since, until, consistency
        )
        if queries.is_ordered(ordered, first):
            chosen = queries.partition_numbers(partitions)
            return OrderedScan(self._feed, first, chosen, prefetch_bytes).events()
        if prefetch_bytes is not None:
            raise InvalidRequest(
                "prefetch_bytes is for an ordered scan; `page` bounds the memory of others"
            )
        return paging.events_of(self._scan(partitions, first))

    def scan_pages(
        self,
        partitions: Iterable[int] | None = None,
        *,
        consistency: Consistency = "linearizable",
        page: int = PACKED_PAGE_EVENTS,
        ordered: Literal[False] = False,
    ) -> AsyncGenerator[PartitionPage, None]:
        """Like `scan`, but yields packed pages. `.events()` unpacks one, and `.batch()` gives columns.

        It cannot be `ordered`, because a page belongs to one partition.
        """
        if flag("ordered", ordered):
            raise InvalidRequest(
                "a packed page belongs to one partition, so pages cannot be ordered; use"
                " scan(ordered=True), or the batches of subscribe(ordered=True)"
            )
        first = queries.partition_read(0, None, whole_number("page", page), consistency=consistency)
        return paging.without_calls(self._scan(partitions, first))

    def _scan(
        self, partitions: Iterable[int] | None, first: ReadPartition
    ) -> AsyncGenerator[paging.FetchedPage, None]:
        chosen = queries.partition_numbers(partitions)
        return paging.scan(
            lambda: range(self._open_dispatcher().map.partitions) if chosen is None else chosen,
            first,
            self._send,
        )

    async def list_streams(
        self,
        *,
        partition: int | None = None,
        prefix: str = "",
        after: str = "",
        limit: int | None = 1000,
        consistency: Consistency = "linearizable",
        timeout_s: float | None = None,
    ) -> list[StreamInfo]:
        """List up to `limit` streams (None: all) with this `prefix` that sort after `after`, of one
        partition or of all. They are ordered by the UTF-8 bytes of their names.

        `consistency` is as in `read_stream`.
        """
        size, local, send = queries.limit_of(limit), queries.is_local(consistency), self._sender(timeout_s)
        count = self._open_dispatcher().map.partitions
        queries.streams_read(partition, prefix, after, size, count)
        partitions = partitions_of(prefix, count) if partition is None else [partition]
        return await paging.list_streams(send, ListStreams(0, prefix, after, size, local), partitions)

    async def timers(
        self,
        stream: str,
        *,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> list[PendingTimer]:
        """Return the stream's pending timers, the earliest first. The stream need not have events.
        `consistency` and `token` are as in `read_stream`."""
        read = queries.stream_info_read(stream, consistency, token)
        partition = partition_of(stream, self._open_dispatcher().map.partitions)
        request = ReadTimers(partition, stream, local=read.local, token=read.token)
        return (await self._fetch(request, TimersPage, timeout_s)).timers()

    def scan_timers(self, *, prefix: str | Iterable[str] = "") -> AsyncGenerator[PendingTimer, None]:
        """Iterate over the pending timers of all streams with the `prefix` that the user may read. The
        streams come in no particular order. A timer that is set or fires meanwhile may be included."""
        return self._scan_timers(prefix_of(prefix))

    async def _scan_timers(self, prefix: Prefix) -> AsyncGenerator[PendingTimer, None]:
        for partition in range(self._open_dispatcher().map.partitions):
            async for page in paging.timer_pages(self._send, ReadTimers(partition)):
                for timer in page.timers():
                    if timer.stream.startswith(prefix):
                        yield timer

    async def partition_stats(
        self,
        partition: int,
        *,
        consistency: Consistency = "linearizable",
        timeout_s: float | None = None,
    ) -> PartitionStats:
        """Return statistics of a partition and its streams. The node scans them page by page."""
        request, send = ReadStats(partition, local=queries.is_local(consistency)), self._sender(timeout_s)
        queries.checked_partition(partition, self._open_dispatcher().map.partitions)
        return await paging.partition_stats(send, request)

    def subscribe(
        self,
        *,
        stream: str | None = None,
        tag: str | None = None,
        partition: int | None = None,
        prefix: str | Iterable[str] | None = None,
        types: Types = (),
        not_types: Types = (),
        after: str = "",
        start: Start = "beginning",
        on_deleted: OnDeleted = "skip",
        notices: bool = False,
        ordered: bool = False,
        prefetch_bytes: int | None = None,
    ) -> Subscription:
        """Subscribe to stored events from a starting point, and then to new events as they commit::

            async with client.subscribe(prefix="order-", types=["Paid"], after=cursor) as events:
                async for event in events: ...

        Choose one `stream`, `tag`, `partition` or stream `prefix`, or none for all events, and filter with
        `types` and `not_types`. The subscription starts after the cursor `after` (`Subscription.cursor`,
        `Batch.cursor`), or at `start`: `"beginning"`, `"end"` or a `datetime`. The events of a partition,
        and so of a stream, arrive in order. Any replica can serve them, so the subscription survives a node
        failure.

        Deleted events are passed over and counted (`Batch.deleted`), or raise `EventsDeleted` with
        `on_deleted="raise"`. With `notices`, each truncation, deletion and erasure of a selected stream
        arrives as an event that `Notice.of` decodes.

        With `ordered`, the partitions are merged as in `scan`, and the cursors stay the same. While a
        partition is unavailable, nothing is delivered, and `Subscription.waiting_for` names it.
        `prefetch_bytes` is the memory for events that are fetched and not delivered, by default 16 MiB.
        """
        selection = selection_of(
            stream,
            tag,
            partition,
            prefix,
            types,
            not_types,
            types_max=None,
            notices=notices,
            ordered=ordered,
        )
        feed = self._feed.among(selection.prefix)
        return subscription_of(
            feed, selection, after=after, start=start, on_deleted=on_deleted, prefetch_bytes=prefetch_bytes
        )

    # -- consumer groups

    def consumer(  # noqa: PLR0913
        self,
        group: str,
        *,
        prefix: str | Iterable[str] | None = None,
        types: Types = (),
        not_types: Types = (),
        start: Start = "beginning",
        concurrency: int = 1,
        batch: int = 0,
        retry: Backoff = DEFAULT_BACKOFF,
        poison: Poison = "stop",
        table: Table | None = None,
        on_deleted: OnDeleted = "skip",
        notices: bool = False,
        total_concurrency: int | None = None,
        prefetch_bytes: int = PREFETCH_BYTES,
        ordered: bool = False,
        on_empty_table: OnEmptyTable = "replay",
    ) -> Callable[[_H], Consumer[_H]]:
        """Make a function the handler of a consumer group. The group's members share the events, and each
        stream is handled in order::

            @client.consumer("billing", types=["OrderPaid"], concurrency=16)
            async def bill(event: Event, context: Context) -> None: ...

            await bill.run()

        - `prefix`, `types`, `not_types`, `on_deleted`, `notices`: as in `subscribe`.
        - `start`: where a new group starts.
        - `concurrency`: how many streams of a partition are handled at once.
        - `total_concurrency`: how many handler calls run at once in all partitions of this member.
        - `batch`: pass the handler lists of up to this many events of one partition.
        - `retry`: how a failing handler is retried.
        - `poison`: what happens after the last attempt. `"stop"` raises `HandlerFailed`, and `"park"` parks
          the event and the later events of its stream.
        - `table`: a table such as `SqliteTable`, for exactly-once effects in your database.
        - `on_empty_table`: what a started group does if the table has lost its positions. `"replay"` logs a
          warning and begins at `start` again, and `"raise"` raises `HandlerFailed`.
        - `prefetch_bytes`: the memory for events that this member has fetched and not handled.
        - `ordered`: one member handles all partitions, every cause before its effects, and the others stand
          by. A batch then has events of several partitions.

        Without a `table`, an event may be handled again after a member dies or loses its partition.
        """
        options = Options(
            group,
            selection_of(None, None, None, prefix, types, not_types, types_max=None, notices=notices),
            start,
            concurrency,
            batch,
            retry,
            poison,
            table,
            on_deleted,
            total_concurrency,
            prefetch_bytes,
            ordered,
            on_empty_table,
            self._causation,
        ).check()
        access = self._access._replace(feed=self._feed.among(options.selection.prefix))
        return lambda handler: Consumer(access, options, handler)

    def group(self, name: str) -> ConsumerGroup:
        """Return a handle to inspect, pause, reset or replay a consumer group."""
        return ConsumerGroup(self._access, name)

    async def cluster(self, *, timeout_s: float | None = None) -> dict[str, Any]:
        """Return the cluster's status as one node sees it, in the form of `GET /v1/cluster`."""
        return (await self._fetch(DescribeCluster(), ClusterView, timeout_s)).value

    # -- internals

    @property
    def _feed(self) -> ClientFeed:
        return ClientFeed(self._open_dispatcher, partial(self._start, wait_s=self._timeout_s))

    @property
    def _access(self) -> Access:
        return Access(self, self._feed, self._beat, self._count_lag, find_id=self._find_id)

    async def _find_id(self, partition: int, event_id: bytes) -> list[Event]:
        return (await self._fetch(FindEventId(partition, event_id), PartitionPage)).events()

    async def _read_page(self, read: ReadPartition) -> PartitionEvents:
        call = await self._start(read, self._timeout_s)
        return unpacking.partition_events(await call.future, call)

    async def _count_lag(self, partition: int, position: int, wanted: GroupFilter) -> Lag:
        return await self._fetch(ReadLag.of(partition, position, wanted), Lag)

    async def _beat(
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
        request = arguments.beat_of(group, member, holds, behind=behind, leaves=leaves)
        return await self._fetch(request._replace(ordered=ordered, has_prefixes=has_prefixes), MemberShare)

    async def _fetch(
        self, request: ReadRequest | DescribeCluster, kind: type[_T], timeout_s: float | None = None
    ) -> _T:
        """Send a read, and return its result, which has the type `kind`."""
        call = await self._start(request, arguments.timeout(timeout_s, self._timeout_s))
        result: _T = await call.future
        return result

    def _start_at_once(self, request: ReadRequest | DescribeCluster, wait_s: float) -> Call | None:
        """Send a read, unless it has to wait for the in-flight limit."""
        dispatcher = self._open_dispatcher()
        partition, local = arguments.route_of(request, dispatcher.map.partitions)
        if not self._inflight.try_enter(_READ_BYTES):
            return None
        return dispatcher.start(request, partition, wait_s, _READ_BYTES, local=local)

    async def _start(self, request: ReadRequest | DescribeCluster, wait_s: float) -> Call:
        """Send a read, as soon as the in-flight limit admits it."""
        if (call := self._start_at_once(request, wait_s)) is not None:
            return call
        dispatcher = self._open_dispatcher()
        partition, local = arguments.route_of(request, dispatcher.map.partitions)
        wait_s = await self._wait_for_capacity(_READ_BYTES, wait_s)
        return dispatcher.start(request, partition, wait_s, _READ_BYTES, local=local)

    def _send(self, request: ReadRequest) -> Awaitable[Call]:
        return self._start(request, self._timeout_s)

    def _sender(self, timeout_s: float | None) -> paging.Send:
        """A function that sends the reads of one call. They share the call's own timeout. The default
        applies to each page, so that a read that advances can finish."""
        if timeout_s is None:
            return self._send
        deadline = paging.Deadline(arguments.timeout(timeout_s, self._timeout_s))
        return lambda request: self._start(request, deadline.for_page_s())

    async def _wait_for_capacity(self, size: int, wait_s: float) -> float:
        """Wait for the in-flight limit, and return what is left of `wait_s`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        await self._inflight.enter(size, deadline)
        return max(0.0, deadline - loop.time())

    def _partition_count(self) -> int:
        return self._open_dispatcher().map.partitions

    def _open_dispatcher(self) -> Dispatcher:
        if self._dispatcher is None:
            raise ClientClosed("this client is not open: use `async with`, or `await client.open()`")
        self._dispatcher.check_usable()
        return self._dispatcher


async def search_id(client: Client, event_id: bytes, *, local: bool) -> AsyncGenerator[IdSearch, None]:
    """Search the store for an event id, and yield the state of the search after each step."""
    search = IdSearch(FindEventId(0, event_id, local=local), client._partition_count())
    while questions := search.questions():
        search.answered(await asyncio.gather(*(client._fetch(each, PartitionPage) for each in questions)))
        yield search


async def send_append(client: Client, request: AppendRequest, timeout_s: float) -> AppendResult:
    """Send an append that was built earlier, such as a row of an outbox."""
    return await client._append_reserved(request, timeout_s)


def partition_count(client: Client) -> int:
    """The number of partitions of an open client's cluster."""
    return client._partition_count()


async def limits_of(client: Client) -> WireLimits:
    """The limits that a connected node announced in its handshake."""
    while True:
        for connection in client._open_dispatcher().routes.open.values():
            if connection.welcome is not None:
                return connection.welcome.limits
        await client.cluster()  # waits for a connection, or raises `Unavailable`


compat.install(__name__)


async def store_timer_barriers(client: Client, tag: str | None) -> bool:
    """`erase_ended_timers`, for the commands `delete` and `erase`."""
    return await searches.erase_ended_timers(
        partial(client._remove, timeout_s=None), client._partition_count(), tag
    )


async def record_label_erasure(client: Client) -> None:
    """`searches.record_erasure`, for a repository and for an `erase --label` that finds nothing."""
    await searches.record_erasure(partial(client._append_reserved, timeout_s=None))


def timer_pages(client: Client, first: ReadTimers) -> AsyncGenerator[TimersPage, None]:
    """The pages of a partition's pending timers, for `export`."""
    return paging.timer_pages(client._send, first)
