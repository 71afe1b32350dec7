"""Passes the HTTP application's requests to a standalone store, through the dispatcher that a client uses.

The dispatcher has its own thread, so parsing a large body never prolongs a partition's lock. It trusts its
caller, so this module first validates each request as a node does.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine
from functools import partial
from time import monotonic
from typing import Any

from allsource.cli.serve.stores import served_store
from allsource.cli.server_quotas import quota_refusal
from allsource.cli.standalone import Standalone
from allsource.client.calls import Call
from allsource.client.errors import ClientClosed
from allsource.client.inflight import InflightLimit
from allsource.cluster.protocol.requests import (
    AppendRequest,
    AppendResult,
    DescribeCluster,
    PageRead,
    ReadReceipt,
    ReadStream,
    ReadTimers,
    Request,
    Result,
    TimersPage,
)
from allsource.config.schema import Limits
from allsource.node.admission.accounts import Accounts
from allsource.node.http.database import READ_ONLY
from allsource.node.http.error_log import default_error_log
from allsource.node.http.errors import NeedsNodes, ReadOnly, StoreMoved
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import REQUEST_OVERHEAD_BYTES, Reply, RequestSource
from allsource.node.requests.service import partition_of_read, system_stream_of
from allsource.storage.model.appends.append import deletion_in, partition_of_append
from allsource.storage.model.cleanup.retention_plan import Effect
from allsource.storage.model.deletion.retention import Policies
from allsource.storage.model.errors import (
    AllsourceError,
    OutcomeUnknown,
    Overloaded,
    QueueFull,
    ShuttingDown,
    Unavailable,
)
from allsource.storage.model.partition import (
    AUDIT_STREAM,
    check_own_stream,
    tag_of,
)
from allsource.storage.model.reads.pages import Page
from allsource.storage.model.requests import ReadAllTimers
from allsource.storage.model.stream_names.namespaces import Namespaces

_OPEN_S = 5.0


def _only_checks_grants(request: AppendRequest) -> bool:
    """Whether this is the deletion of a dry run, which expects a version that no stream has."""
    return (command := deletion_in(request)) is not None and command.only_checks_grant


class DatabaseService:
    """What the application needs from a node: a `FeedService`, and a `RetentionPreview`."""

    def __init__(
        self,
        url: str,
        limits: Limits,
        accounts: Accounts,
        instruments: Instruments,
        namespaces: Callable[[], Namespaces],
        *,
        read_only: bool,
    ) -> None:
        self.read_only = read_only
        self._namespaces = namespaces
        self._accounts, self._instruments = accounts, instruments
        self._inflight = InflightLimit(limits.queue_capacity, limits.held_bytes_max)
        self._store = store = served_store(url, limits, self._inflight, read_only=read_only)
        self._dispatcher, self.partitions, self.description = store.dispatcher, store.partitions, store.name
        self._long_polls: dict[RequestSource, set[asyncio.Future[Any]]] = defaultdict(set)
        self._error_log = default_error_log()

    async def open(self) -> None:
        """Open the store, and create or upgrade it."""
        await self._dispatcher.open(_OPEN_S)

    async def close(self) -> None:
        """End all requests, and disconnect."""
        self._dispatcher.close()
        await self._dispatcher.wait_closed()

    async def with_store[T](self, work: Callable[[Standalone], Coroutine[Any, Any, T]]) -> T:
        """Run `work` on the open store."""
        return await self._store.run(work)

    # -- requests

    def submit(
        self,
        request: Request,
        *,
        timeout_ms: int,
        forwarded: bool,
        reply: Reply,
        source: RequestSource | None = None,
        is_system: bool = False,
        user: str = "",
    ) -> None:
        """See `node.requests.internal.Submit`."""
        if type(request) is ReadTimers and not request.stream and self._store.has_timer_table:
            # The routes ask every partition. One table has the timers of all, so the first lists them.
            if request.partition:
                reply(TimersPage(request.partition, 0, (), ""))
                return
            request = ReadAllTimers(*request)
        try:
            partition = self._validated_partition(request, user)
            if isinstance(request, PageRead) and request.waits:
                call = self._dispatcher.watch(request, partition, timeout_ms / 1000)
                if source is not None:
                    self._track_long_poll(source, call.future)
            else:
                call = self._start(request, partition, timeout_ms / 1000)
        except AllsourceError as error:
            self._instruments.refused(error)
            reply(error)
        else:
            call.is_restricted = bool(user) and not self._accounts.may_read_all(user)
            future = call.future
            if isinstance(request, PageRead) and request.history is not None:
                future.add_done_callback(self._count_deleted)
            future.add_done_callback(lambda _: reply(self._outcome_of(request, future)))

    def on_drain(self, source: RequestSource) -> None:
        """End the long polls of a subscriber that has gone."""
        if source.closing:
            for future in self._long_polls.get(source, ()):
                future.cancel()

    def _validated_partition(self, request: Any, user: str) -> int:
        if isinstance(request, ReadReceipt) and self._accounts.erases_within_namespaces(user):
            raise NeedsNodes("this store has receipts only for all its streams; ask an operator for one")
        if isinstance(request, DescribeCluster | ReadAllTimers | ReadReceipt):
            return -1
        if isinstance(request, ReadStream) and request.stream == AUDIT_STREAM:
            raise NeedsNodes(
                f"only nodes store {AUDIT_STREAM}; this server writes audit records to its log"
            )
        if not isinstance(request, AppendRequest):
            return partition_of_read(request, self.partitions)
        if self.read_only and not _only_checks_grants(request):
            raise ReadOnly(READ_ONLY)
        partition = partition_of_append(request, self.partitions)
        if partition == self.partitions:
            check_own_stream(system_stream_of(request))
        has_quota = bool(user) and self._accounts.limits_of(user).tag_bytes is not None
        if has_quota and any(tag_of(part.stream) for part in request.parts):
            raise NeedsNodes(f"user {user} has the limit `tag_bytes`, which only nodes can enforce")
        if namespaces := self._namespaces():  # a reload takes a file with a quota, as it may revoke a token
            streams = [part.stream for part in request.parts] + [timer.stream for timer in request.timers]
            if refusal := quota_refusal(filter(None, map(namespaces.owning, streams))):
                raise NeedsNodes(refusal)
        return partition

    def _start(self, request: Request, partition: int, timeout_s: float) -> Call:
        parts = request.parts if isinstance(request, AppendRequest) else ()
        size = sum(len(chunk.data) for part in parts for chunk in part.chunks)
        if not self._inflight.try_enter(REQUEST_OVERHEAD_BYTES + size):
            raise (QueueFull if parts else Overloaded)(
                f"this server has {self._inflight.calls} requests in flight; nothing was done"
            )
        call = self._dispatcher.start(request, partition, timeout_s, REQUEST_OVERHEAD_BYTES + size)
        if isinstance(request, AppendRequest):  # only the caller may give up a time that is too far ahead
            call.observed_us = request.after_us
        call.future.add_done_callback(partial(self._count, monotonic(), size))
        return call

    def _track_long_poll(self, source: RequestSource, future: asyncio.Future[Any]) -> None:
        """A long poll gives up its slot, or idle subscriptions would fill their user's window."""

        def end(_: object) -> None:
            source.release_slots(-1)
            self._long_polls[source].remove(future)
            if not self._long_polls[source]:
                del self._long_polls[source]

        self._long_polls[source].add(future)
        future.add_done_callback(end)
        source.release_slots(1)

    def _outcome_of(self, request: Request, future: asyncio.Future[Result]) -> Result | AllsourceError:
        if future.cancelled():
            return Unavailable("the subscriber has gone")
        if (error := future.exception()) is None:
            return future.result()
        if not isinstance(error, AllsourceError):
            self._error_log.defect("unexpected error in a request to the database", error)
            self._instruments.failed()
            return OutcomeUnknown("an unexpected error, logged by the server; retry with the same ids")
        if isinstance(error, ClientClosed):
            error = ShuttingDown("this server is stopping; nothing was changed")
        elif error.details.get("reason") == "moved":
            error = StoreMoved(error.message)
        if isinstance(request, AppendRequest) or isinstance(error, Unavailable):
            self._instruments.refused(error)  # a read's other errors, such as `NotFound`, are its result
        return error

    def _count(self, began: float, size: int, future: asyncio.Future[Result]) -> None:
        if future.exception() is not None:
            return
        result, took_us = future.result(), int((monotonic() - began) * 1e6)
        if not isinstance(result, AppendResult):
            self._instruments.read_took(took_us)
        elif result.duplicate:
            self._instruments.duplicate()
        elif result.streams:
            self._instruments.appended(1, result.last_position + 1 - result.first_position, size)
            self._instruments.append_waited(took_us)

    def _count_deleted(self, future: asyncio.Future[Page]) -> None:
        if not future.cancelled() and future.exception() is None and future.result().forward:
            self._instruments.passed_over(future.result().deleted)

    # -- dry runs of retention

    def refusal(self) -> None:
        """A database can always delete."""

    async def preview(self, policies: Policies, under: tuple[str, ...]) -> dict[int, list[Effect]]:
        """What these policies would delete now from the streams with a prefix in `under`, by partition."""
        effects: list[dict[str, Effect]] = [{} for _ in range(self.partitions)]
        for expired in await self.with_store(lambda store: store.expired_under(policies)):
            if expired.stream.startswith(under):
                expired.add_to(effects[expired.partition])
        return {partition: list(sums.values()) for partition, sums in enumerate(effects)}
