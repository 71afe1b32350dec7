"""What the two engines in an application's process share: the embedded log, and PostgreSQL.

A node has a pipeline for this. An engine without a node validates its appends, dates them after what it has
seen, and runs its own upkeep. It belongs to one event loop, and is open inside its `async with`.

Beside `submit`, it has calls that take and return events unpacked, which saves a repository their encoding.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from time import monotonic, time_ns
from types import TracebackType
from typing import Any, Self

from allsource.config.schema import Limits
from allsource.storage.embedded import paging
from allsource.storage.embedded.feed import AppendNotifier, LocalFeed
from allsource.storage.embedded.firing import FiringTask
from allsource.storage.engine import Paced, read_policies
from allsource.storage.model.answers import (
    AppendResult,
    ScavengeResult,
    StreamInfo,
    parse_token,
)
from allsource.storage.model.appends.append import (
    AppendLimits,
    AppendRequest,
    check_append,
    deletion_in,
    partition_of_append,
    policies_set_by,
    policy_request,
    without_creating_reserved,
)
from allsource.storage.model.appends.stored_ids import IdsPage, LookupIds
from allsource.storage.model.chunks import CheckedEvents, PackedEvent, unpack_chunks
from allsource.storage.model.clock import (
    AHEAD_MAX_US,
    GIVEN_UP,
    HybridClock,
    is_administrative,
    newest_timestamp,
    too_far_ahead,
    with_after,
)
from allsource.storage.model.deletion.erasure_receipt import ErasedTimers
from allsource.storage.model.deletion.retention import (
    RESUMED,
    SUSPENDED,
    Policies,
    StoredPolicies,
)
from allsource.storage.model.errors import (
    AllsourceError,
    EventIdConflict,
    HistoryChanged,
    InvalidRequest,
    OutcomeUnknown,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.events import Event
from allsource.storage.model.expected import EXISTS, NEVER_MET, NO_STREAM, show_expected
from allsource.storage.model.history import Lineage
from allsource.storage.model.partition import (
    POLICY_STREAM,
    SYSTEM_PREFIX,
    check_own_stream,
    is_unlisted,
    partition_of,
    partition_of_tag,
    reserved_refused,
)
from allsource.storage.model.queries import (
    StreamsRead,
)
from allsource.storage.model.reads.finding import Found, Search
from allsource.storage.model.reads.pages import (
    PageRead,
    ReadPartition,
    ReadStream,
    ReadTag,
    StreamPage,
)
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.reads.whole import MemoryBound
from allsource.storage.model.requests import ListAllStreams, ListStreams, LogRead, StreamsPage
from allsource.storage.model.stream_names.prefixes import Prefix
from allsource.storage.model.stream_names.snapshots import USUAL, keeps_only_newest
from allsource.storage.ordered_reader import merged_partitions
from allsource.storage.reading.timers import QueuePage
from allsource.storage.upkeep.scavenging import Scavenging
from allsource.storage.upkeep.scheduler import DEDUPLICATION_WINDOW_S, Run, ScavengeScheduler
from allsource.storage.upkeep.snapshots import (
    check_stream,
    may_have_snapshots,
)
from allsource.storage.upkeep.superseded_snapshots import remove_superseded

_OWN_LIMITS = Limits()
"""Limits that an application has lowered for its events do not apply to deletions and policies."""
_STREAMS_MAX = 1000

ValidAppend = tuple[int, AppendRequest, Sequence[CheckedEvents]]
"""An append's partition, its request, and the result of `check_append`."""


class LocalEngine(ABC):
    """An `Engine` in this process."""

    reads_all_partitions = True
    compresses = False
    """`append` takes plain chunks."""
    packed_max: int | None = None
    """`append` takes a part of more events without chunks, and packs them itself."""
    poll_every_s = 1.0
    """How often subscriptions poll for events that other processes have appended."""
    may_lag = False
    """Whether it reads a copy that may lack acknowledged appends."""

    def __init__(
        self,
        *,
        limits: Limits | None = None,
        clock_us: Callable[[], int] = lambda: time_ns() // 1000,
        deduplication_window_s: float = DEDUPLICATION_WINDOW_S,
    ) -> None:
        """`clock_us` supplies event timestamps, in microseconds since 1970. A retried append is recognized
        for at least `deduplication_window_s` after its events were deleted."""
        self._limits = limits or Limits()
        self._request_limits: AppendLimits = self._limits
        """Those of `appended`. Timers do not depend on them, because another process may have set those."""
        self._appends = AppendNotifier()
        self._clock_us = clock_us
        self._stored_us = 0
        """The highest timestamp that this object has read from its store, or written to it."""
        self._clock = HybridClock(monotonic)
        self._scavenger = ScavengeScheduler(
            self._scavenge,
            self._policies,
            self._is_retention_waiting,
            lambda: self._clock_us(),
            deduplication_window_s,
        )
        """An engine that scavenges opens and closes it together with the store."""
        self._firing = FiringTask(self, self._due_timers, self._timer_time_us, self._is_suspended)
        """Likewise for an engine that fires timers."""
        self._scavenging: Scavenging

    @abstractmethod
    async def __aenter__(self) -> Self:
        """Open the engine. Raises `StorageFault` or a subclass."""

    @abstractmethod
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Wait for operations in flight, then close the engine."""

    @property
    @abstractmethod
    def partition_count(self) -> int:
        """The number of partitions over which streams are distributed."""

    # -- requests

    async def submit(self, request: AppendRequest | LogRead) -> Any:
        """See `Engine.submit`. A long poll returns at once."""
        if isinstance(request, AppendRequest):
            if request.firing is not None:
                return await self._fire(request)
            if any(is_unlisted(part.stream) for part in request.parts):
                await self._after_earlier_appends()
                return await self._append_own(request)
            return await self.append(request)
        if request.token:
            self.check_token(request.token, self.partition_of(request))
        if isinstance(request, ListStreams):
            return await self._streams_page(request)
        result = await self._answer(request)
        if timestamp_us := newest_timestamp(result):
            self._advance(timestamp_us, result.partition)
        elif isinstance(result, IdsPage):
            for found in result.appends:
                self._advance(found.timestamp_us, result.partition)
        return result

    async def _streams_page(self, read: ListStreams) -> StreamsPage:
        partition, limit = None if isinstance(read, ListAllStreams) else read.partition, read.limit
        limit = max(1, min(limit, _STREAMS_MAX))
        infos = await self.streams(StreamsRead(partition, read.prefix, read.after, limit, local=read.local))
        return StreamsPage.of(read.partition, infos, infos[-1].stream if len(infos) == limit else "")

    @abstractmethod
    async def _answer(self, read: LogRead) -> Any:
        """The result of a read whose token is valid, other than `ListStreams`."""

    @asynccontextmanager
    async def within(self, timeout_s: float, *, writes: bool) -> AsyncIterator[None]:
        """Limit the time of the calls in the block."""
        try:
            async with asyncio.timeout(timeout_s) as timeout:
                yield
        except TimeoutError:
            if not timeout.expired():
                raise
            if writes:
                raise OutcomeUnknown(
                    f"the write did not finish within {timeout_s:g} s, and may still be stored"
                ) from None
            raise Unavailable(f"the read did not finish within {timeout_s:g} s") from None

    def partition_of(self, read: LogRead) -> int:
        """The partition that a read addresses."""
        if isinstance(read, ReadStream) or isinstance(read, LookupIds):  # noqa: SIM101 (faster)
            return self._holder_of(read.stream)
        if isinstance(read, ReadTag):
            return partition_of_tag(read.tag, self.partition_count)
        return read.partition

    def _holder_of(self, stream: str) -> int:
        """Without a control partition, its streams can only be those that log format 1 has hashed."""
        count = self.partition_count
        partition = partition_of(stream, count)
        return partition_of_tag(stream, count) if partition == count else partition

    def source_of(self, read: PageRead) -> EventSource:
        """The stream, tag or partition that a read addresses."""
        if isinstance(read, ReadPartition):
            return EventSource("partition", read.partition)
        kind: Any = "stream" if isinstance(read, ReadStream) else "tag"
        return EventSource(kind, self.partition_of(read), read[0])

    def check_token(self, token: str, partition: int) -> None:
        """Raise `InvalidRequest` unless the token is one of this partition, and `HistoryChanged` if the
        store lacks its append, as an older checkpoint does."""
        if token and parse_token(token, partition) > self._last_index(partition):
            raise HistoryChanged(
                f"this store does not have the append that returned token {token!r}: the token is another"
                " store's, or this store is an older copy. Read without the token",
                partition=partition,
            )

    @abstractmethod
    def _last_index(self, partition: int) -> int:
        """The index of the partition's newest log entry; 0 for an engine without a log."""

    # -- appending

    def append(
        self, request: AppendRequest, events: Sequence[Sequence[PackedEvent]] = ()
    ) -> Awaitable[AppendResult]:
        """Validate and store an application's append. A caller that has the `events` of each part saves
        their decoding. The steps return an awaitable, because a wake-up resumes every coroutine."""
        return self._append_and_notify(*self._validated(request, events))

    async def appended(self, request: AppendRequest, partition: int) -> AppendResult:
        """Validate a client's append as a node does, and store it."""
        if partition == self.partition_count:  # only a cluster has the control partition
            raise reserved_refused(request.parts[0].stream)
        checked = check_append(without_creating_reserved(request), self._request_limits)
        if any(is_unlisted(part.stream) for part in request.parts):
            return await self._append_own(request)
        return await self._append_and_notify(partition, request, checked)

    async def _after_earlier_appends(self) -> None:
        """Wait until the appends that are being prepared have reached the store."""
        return

    def _validated(
        self, request: AppendRequest, events: Sequence[Sequence[PackedEvent]] = ()
    ) -> ValidAppend:
        count = self.partition_count
        partition = partition_of_append(request, count)
        if partition == count:  # at most a format-1 stream, which was hashed like any name
            if len({part.stream for part in request.parts}) > 1:
                raise InvalidRequest("these streams are in different partitions", reason="cross_partition")
            partition = partition_of_tag(request.parts[0].stream, count)
        # A reserved stream may exist, so `_append_existing` decides about it.
        return partition, request, check_append(request, self._limits, is_system=True, rows=events)

    async def _append_and_notify(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        request = with_after(request, self._clock.after_us(partition))
        if request.after_us > self._stored_us:
            request = self._within_limit(partition, request)
        append = self._append
        for part in request.parts:
            if part.stream[0] == SYSTEM_PREFIX:
                append = self._append_existing
            elif USUAL in part.stream and append == self._append:
                append = self._append_snapshots
        try:
            appended = await append(partition, request, checked)
        except EventIdConflict as error:
            self._advance(error.details.get("timestamp_us", 0), partition)
            raise
        self._advance(appended.timestamp_us, partition)
        self._appends.notify()
        return appended

    async def _append_snapshots(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        """Like `_append`, and remove the snapshots that it supersedes. The process may end before its next
        background run, which repeats this after a failure."""
        appended = await self._append(partition, request, checked)
        for stream, _, version in appended.streams:
            if version > 1 and keeps_only_newest(stream):
                with suppress(AllsourceError):
                    await remove_superseded(self, stream)
        return appended

    async def _append_existing(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        """Like `_append`, but refuse to create a reserved stream. One of log format 1 stays usable."""
        try:
            return await self._append(partition, without_creating_reserved(request), checked)
        except WrongExpectedVersion as error:
            stream, actual = error.details["stream"], error.details["actual"]
            expected = next((part.expected for part in request.parts if part.stream == stream), EXISTS)
            if not actual:
                check_own_stream(stream, expected)
            if expected == NO_STREAM and error.details["expected"] == NEVER_MET:
                raise WrongExpectedVersion(stream, show_expected(expected), actual) from None
            raise

    def _within_limit(self, partition: int, request: AppendRequest) -> AppendRequest:
        """Apply a leader's limit to a timestamp from `observe`. Raises `TimestampAhead`.

        The store's own timestamps have no limit. It has no other clock to compare with, so it cannot tell a
        timestamp in the future from a clock that has stepped back.
        """
        now_us = self._clock_us()
        if request.after_us <= now_us + AHEAD_MAX_US:
            return request
        error = too_far_ahead(partition, request.after_us, now_us)
        self._clock.learn_from(error)
        self._clock.advance(self._stored_us)
        logging.getLogger("allsource.clock").warning(GIVEN_UP, error.message)
        if not is_administrative(request):
            raise error
        return request._replace(after_us=self._stored_us)

    def _advance(self, timestamp_us: int, partition: int) -> None:
        if timestamp_us > self._stored_us:
            self._stored_us = timestamp_us
        self._clock.advance(timestamp_us, partition)

    def _seen(self, events: list[Event]) -> list[Event]:
        """Advance the clock past a page of one partition's events, and return the page."""
        if events:
            self._advance(max(events[0].timestamp_us, events[-1].timestamp_us), events[0].partition)
        return events

    @abstractmethod
    async def _append(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        """Apply the outcome of `model.appends.decision.decide` for a validated request."""

    async def _append_own(self, request: AppendRequest) -> AppendResult:
        """Append to a system stream whose events give the scavenger work. A change of the policies keeps
        their suspension, as on a node."""
        if request.parts and (part := request.parts[0]).stream == POLICY_STREAM:
            new, (event_id, _, _, metadata, _) = policies_set_by(request), unpack_chunks(part.chunks)[0]
            if metadata != SUSPENDED:
                metadata = (await self._stored_policies()).next_metadata(resumes=metadata == RESUMED)
            request = policy_request(new, event_id, part.expected, metadata)
        partition = partition_of_append(request, self.partition_count)
        checked = check_append(request, _OWN_LIMITS, is_system=True)
        appended = await self._append_and_notify(partition, request, checked)
        self._scavenger.start()
        command = deletion_in(request)
        if command is not None and not command.by_retention and may_have_snapshots(command.stream):
            # The process may end before its next background run, which repeats this after a failure.
            with suppress(AllsourceError):
                await check_stream(Paced(self, partial(asyncio.sleep, 0)), command.stream)
        return appended

    def observe(self, event: Event | AppendResult) -> None:
        """Date later appends after this event or result."""
        self._clock.observe(event)

    # -- reading

    @abstractmethod
    async def events(
        self, read: PageRead, *, records: bool = False, bound: MemoryBound | None = None
    ) -> list[Event]:
        """Up to `read.limit` events. With `records`, a partition's events include those of unlisted
        streams, such as deletion records. Raises `NotFound` or `StreamDeleted` for a stream, and `TooLarge`
        before it holds much more than the `bound`."""

    @abstractmethod
    async def search(self, read: Search) -> Found:
        """One page of a read by label, after a bounded amount of work."""

    @abstractmethod
    async def streams(self, wanted: StreamsRead) -> list[StreamInfo]:
        """Up to `wanted.limit` streams, and fewer only at the end."""

    def whole_stream(self, read: ReadStream) -> AsyncGenerator[Event]:
        """A stream's events from this page on, without a hole."""

        async def describe() -> StreamInfo:
            page: StreamPage = await self.submit(ReadStream(read.stream, limit=0, local=True))
            return page.info()

        return paging.whole_stream(read, self.events, describe)

    def scan(self, read: ReadPartition, chosen: list[int] | None, size: int) -> AsyncGenerator[Event]:
        """See `merged_partitions`."""

        async def newest(source: EventSource) -> int:
            return await self.newest(source, is_local=read.local)

        spans = paging.partition_spans(read, self.events, newest)
        return merged_partitions(spans, chosen, lambda: self.partition_count, read.limit, size)

    # -- what a subscription needs

    def feed(self, prefix: Prefix = "") -> LocalFeed:
        """The source of a subscription."""
        return LocalFeed(self, self._appends)

    @abstractmethod
    async def newest(self, source: EventSource, *, is_local: bool = True) -> int:
        """The source's newest durable number, even if that event is deleted; 0 if it never had one. Raises
        `StreamDeleted` for a stream with a tombstone."""

    @abstractmethod
    def history_of(self, source: EventSource) -> int:
        """A source's current history, as of the last read."""

    @abstractmethod
    async def lineage_of(self, source: EventSource) -> Lineage:
        """The forks of a source, by its own numbers."""

    async def refresh_history(self) -> None:
        """Bring `history_of` and `lineage_of` up to date, if others can change them."""
        return

    async def check_not_moved(self) -> None:
        """Raise `Rejected` if the store has moved to a cluster, so that no event will follow."""
        return

    # -- upkeep

    async def scavenge(self) -> ScavengeResult:
        """Apply the retention policies, and remove all deleted data from the store's files."""
        return await self._scavenger.run()

    async def confirmed_deletions(self) -> int:
        """See `Scavenging.confirmed_deletions`."""
        return await self._scavenging.confirmed_deletions()

    async def remaining_timers(self) -> ErasedTimers:
        """See `Scavenging.remaining_timers`."""
        return await self._scavenging.remaining_timers()

    async def _scavenge(self, run: Run) -> ScavengeResult:
        return await self._scavenging.run(run)

    def has_inherited_policies(self) -> bool:
        """Whether the policies came with the checkpoint from which this store was opened, without a
        suspension. They then apply in the background only once they are set again."""
        return False

    async def _policies(self) -> Policies:
        """The policies that scavenging applies."""
        return (await self._stored_policies()).in_effect

    async def _stored_policies(self) -> StoredPolicies:
        return await read_policies(self)

    async def _is_retention_waiting(self) -> bool:
        """Whether background runs still wait after an interruption (rule 132)."""
        return False

    async def _is_suspended(self) -> bool:
        return (await self._stored_policies()).suspended

    async def _timer_time_us(self) -> int:
        """The time up to which timers are due."""
        return self._clock_us()

    @abstractmethod
    def _due_timers(self, now_us: int) -> AsyncGenerator[QueuePage]:
        """Yield the streams whose timers are due."""

    async def _fire(self, request: AppendRequest) -> AppendResult:
        partition = partition_of_append(request, self.partition_count)
        fired = await self._append(partition, request, check_append(request, _OWN_LIMITS))
        self._appends.notify()
        return fired

    async def _stop_background_work(self) -> None:
        # Cancel both before waiting for either, or the other could run and find the store closed.
        firing, scavenging = self._firing.close(), self._scavenger.close()
        try:
            await firing
        finally:
            await scavenging

    @abstractmethod
    async def checkpoint(self, path: Path | str) -> None:
        """See `EventStreamRepository.checkpoint`."""
