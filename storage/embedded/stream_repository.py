"""`EventStreamRepository`: appending to streams and reading them back, whatever stands behind.

It keeps the cluster's promises with one replica: an append returns when it is durable, all or nothing,
checked against the expected version, and can be retried with the same event ids for ever. A read shows
nothing that a power cut could still take back.

A stream exists from its first event on: there is no empty stream in a storage, so no half-made one
either. What is not there is `NotFound`, in every method and every backend.

One event loop uses a repository; other threads hand their calls to it with
`asyncio.run_coroutine_threadsafe`. `repository` opens one by its address; `log_repository` stands on a
node's storage in memory or RocksDB, `postgres.repository` on a database.
"""

from __future__ import annotations

import asyncio
import heapq
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Sequence
from datetime import datetime
from itertools import takewhile
from pathlib import Path
from time import time_ns
from types import TracebackType
from typing import ClassVar, Self

from allsource.config.schema import Limits
from allsource.storage.embedded.queries import (
    PartitionRead,
    StreamRead,
    StreamsRead,
    TagRead,
    checked_partition,
    checked_types,
)
from allsource.storage.model.answers import AppendResult, PartitionStats, StreamAppend, StreamInfo
from allsource.storage.model.append import (
    AppendRequest,
    append_request,
    check_append,
    partition_of_append,
)
from allsource.storage.model.arguments import is_deprecated_zero
from allsource.storage.model.chunks import CheckedEvents
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    EventIdConflict,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    Unavailable,
)
from allsource.storage.model.events import Event, Events, NewEvent, as_events
from allsource.storage.model.expected import Expectation
from allsource.storage.model.history import Lineage
from allsource.storage.model.log import MarkAt
from allsource.storage.model.partition import EntityId, check_name, partition_of_tag
from allsource.storage.model.streams import EventStream
from allsource.storage.model.subscriptions import selection_of
from allsource.storage.subscriptions.outputs import IN_BATCH_HANDLER, append_each_once
from allsource.storage.subscriptions.repository_feed import News, RepositoryFeed
from allsource.storage.subscriptions.subscription import Start, Subscription

_PAGE_OF_EACH = 100
"""Events that `read_all` asks each partition for at a time."""


class EventStreamRepository(ABC):
    """See the module's page. Use it in `async with`."""

    _compresses: ClassVar[bool] = True
    """Whether events are compressed: not where that saves no disk."""
    _look_every_s: ClassVar[float] = 1.0
    """How often subscriptions look for events that nobody told of: those of other processes, if any."""

    def __init__(
        self,
        *,
        limits: Limits | None = None,
        clock_us: Callable[[], int] = lambda: time_ns() // 1000,
    ) -> None:
        """`clock_us`: microseconds since 1970, for the events' times."""
        self._limits = limits or Limits()
        self._news = News()
        self._clock_us = clock_us

    @abstractmethod
    async def __aenter__(self) -> Self:
        """Open it; raises `StorageFault` and its kinds."""

    @abstractmethod
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close it, when what is under way has ended."""

    @property
    @abstractmethod
    def partition_count(self) -> int:
        """How many partitions the streams are dealt to."""

    # -- aggregates

    async def get_or_create_stream(self, entity_id: str) -> EventStream:
        """The stream, or one without events. Nothing is stored before its first event is saved."""
        try:
            return await self.load_stream(entity_id)
        except NotFound:
            return EventStream(entity_id, partition_count=self.partition_count)

    async def load_stream(self, entity_id: str, *, as_of: datetime | None = None) -> EventStream:
        """The whole stream, or what it was at a time; raises `NotFound`.

        A stream of the past can be looked at but not saved: by then it is stale.
        """
        events = await self.read_stream(entity_id, limit=None, as_of=as_of)
        if not events:
            raise NotFound(f"stream {entity_id!r} did not exist at that time", stream=entity_id)
        version = len(events)
        return EventStream.reconstruct(
            entity_id,
            events,
            current_version=version,
            watermark=version,
            partition_count=self.partition_count,
        )

    async def save_stream(self, stream: EventStream) -> AppendResult | None:
        """Store the stream's pending events; None if it has none.

        Raises `WrongExpectedVersion` if the stream has moved on since this copy was loaded: load it
        and decide again. After `OutcomeUnknown` the same copy can be saved again safely, also with further
        events.
        """
        pending = stream.pending
        if not pending:
            return None
        try:
            appended = await self.append_to_stream(stream.entity_id, pending, stream.watermark)
        except EventIdConflict:
            if not await self._has_first_of(stream):
                raise
            return await self.save_stream(stream)  # the others
        first = appended.streams[0].first_version
        try:
            stored = await self.read_stream(stream.entity_id, from_version=first, limit=len(pending))
        except Unavailable as error:  # which would mean that nothing has happened
            raise OutcomeUnknown(
                f"the events of {stream.entity_id!r} are stored, and could not be read back: save the same "
                "copy again"
            ) from error
        stream.committed(stored)
        return appended

    async def _has_first_of(self, stream: EventStream) -> bool:
        """Whether the first pending events are stored, by a save of whose outcome nobody heard. If so, they
        are pending no more."""
        pending = stream.pending
        try:
            found = await self.read_stream(
                stream.entity_id, from_version=stream.watermark + 1, limit=len(pending)
            )
        except NotFound:
            return False
        pairs = zip(found, pending, strict=False)
        own = [event for event, _ in takewhile(lambda pair: pair[0].id == pair[1].id, pairs)]
        stream.committed(own)
        return bool(own)

    # -- appending

    async def append_to_stream(
        self, entity_id: str, events: Events, expected_version: Expectation = "any"
    ) -> AppendResult:
        """Append one event or several to one stream; see `append`."""
        return await self.append(StreamAppend(entity_id, events, expected_version))

    async def append(
        self, *appends: StreamAppend, expected_tag: int | None = None, marks: Iterable[Mark] = ()
    ) -> AppendResult:
        """Append to one or several streams of one partition, all or nothing, durable when it returns.

        `expected_tag`: the number of the newest event of the streams' `{tag}`, 0 for none. `marks` are
        moved with it. The same events (by their ids) appended again give the first answer again. Raises
        `WrongExpectedVersion`, `WrongExpectedTag`, `MarkRefused`, `EventIdConflict`, `InvalidRequest`,
        `TooLarge`, `Overloaded`, `DiskFull` (nothing happened) or `OutcomeUnknown` (reopen and retry, with
        the same ids).
        """
        request = append_request("appends", appends, expected_tag, marks, compress=self._compresses)
        return await self._append_checked(request, [as_events(events) for _, events, _ in appends])

    async def move_marks(self, partition: int, marks: Iterable[Mark]) -> AppendResult:
        """Move marks of a partition, all or none, durable when it returns; raises `MarkRefused`."""
        partition = checked_partition(partition, self.partition_count)
        return await self._append_checked(append_request("appends", (), None, marks, partition), ())

    async def _append_checked(
        self, request: AppendRequest, events: Sequence[Sequence[NewEvent]]
    ) -> AppendResult:
        partition = partition_of_append(request, self.partition_count)
        if partition == self.partition_count:  # at most a format-1 stream, which was hashed like any name
            if len({part.stream for part in request.parts}) > 1:
                raise InvalidRequest("these streams are in different partitions", reason="cross_partition")
            partition = partition_of_tag(request.parts[0].stream, self.partition_count)
        # An embedded store has no system streams; `append_part` has warned about a reserved name.
        checked = check_append(request, self._limits, own=True, events=events)
        if IN_BATCH_HANDLER.get() and request.parts:

            async def send(rest: AppendRequest) -> AppendResult:
                return await self._append_and_notify(
                    partition, rest, check_append(rest, self._limits, own=True)
                )

            return await append_each_once(request, send, compress=self._compresses)
        return await self._append_and_notify(partition, request, checked)

    async def _append_and_notify(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        appended = await self._append(partition, request, checked)
        self._news.tell()
        return appended

    @abstractmethod
    async def _append(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        """Carry out what `model.append.decide` says of this request, which was `checked`."""

    # -- reading

    async def read_stream(
        self,
        entity_id: str,
        *,
        from_version: int | None = None,
        limit: int | None = 1000,
        backward: bool = False,
        as_of: datetime | None = None,
    ) -> list[Event]:
        """Up to `limit` events (None: all) from a version on, ascending or, `backward`, descending.

        Without `from_version` (1 or more) it begins at the stream's natural end. With `as_of`, events
        that came later are left out. Raises `NotFound` if there is no such stream.
        """
        if is_deprecated_zero(from_version, "from_zero"):  # 0 lies before the first event
            events = await self.read_stream(
                entity_id, from_version=1, limit=limit, backward=backward, as_of=as_of
            )
            return [] if backward else events
        return await self._read_stream(
            StreamRead.of(entity_id, self.partition_count, from_version, limit, backward, as_of)
        )

    @abstractmethod
    async def _read_stream(self, wanted: StreamRead) -> list[Event]: ...

    async def read_partition(
        self,
        partition: int,
        *,
        from_position: int | None = None,
        limit: int | None = 1000,
        backward: bool = False,
        types: Collection[str] | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
    ) -> list[Event]:
        """Up to `limit` events (None: all) of a partition by position, ascending or descending.

        Without `from_position` it begins at the partition's natural end. Only events of these `types`,
        not before `since` and not after `until`, where given. Read on from the last event's position plus
        1, or backward minus 1; position 1 is the first.
        """
        is_zero = is_deprecated_zero(from_position, "from_zero")  # 0 lies before the first event
        start = 1 if is_zero else from_position
        wanted = PartitionRead.of(
            partition, self.partition_count, start, limit, backward, types, since, until
        )
        return [] if is_zero and backward else await self._read_partition(wanted)

    @abstractmethod
    async def _read_partition(self, wanted: PartitionRead) -> list[Event]: ...

    async def read_tag(
        self,
        tag: str,
        *,
        from_number: int | None = None,
        limit: int | None = 1000,
        backward: bool = False,
        types: Collection[str] | None = None,
    ) -> list[Event]:
        """Up to `limit` events (None: all) of all streams with this `{tag}`, by `Event.tag_number`.

        Without `from_number` (1 or more) it begins at the tag's natural end. Only events of these `types`,
        where given. A tag that nothing was appended under has no events.
        """
        return await self._read_tag(
            TagRead.of(tag, self.partition_count, from_number, limit, backward, types)
        )

    @abstractmethod
    async def _read_tag(self, wanted: TagRead) -> list[Event]: ...

    async def get_mark(self, partition: int, name: str) -> Mark | None:
        """The mark of a partition, None if it was never set."""
        check_name(name, "a mark")
        found = await self._mark(checked_partition(partition, self.partition_count), name)
        return None if found is None else Mark(name, found.position, found.generation)

    @abstractmethod
    async def _mark(self, partition: int, name: str) -> MarkAt | None: ...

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
        """Every event from some point on, as it is appended, for as long as you listen::

            async with events.subscribe(prefix="order-", types=["Paid"], after=cursor) as subscription:
                async for event in subscription: ...

        It follows one `stream`, one `tag`, one `partition`, the streams with a `prefix`, or everything;
        only events of these `types`, none of `not_types`. It begins behind the cursor `after`
        (`Subscription.cursor`, `Batch.cursor`), or at the `start`: `"beginning"`, `"end"` or a `datetime`.
        """
        selection = selection_of(stream, tag, partition, prefix, types, not_types, types_max=None)
        feed = RepositoryFeed(self, self._news, self._look_every_s, self._lineage)
        return Subscription(feed, selection, after=after, start=start)

    def _lineage(self, partition: int) -> Lineage:
        """Where a partition was continued from a checkpoint, by position."""
        return ()

    async def read_all(
        self,
        *,
        types: Collection[str] | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
    ) -> AsyncGenerator[Event, None]:
        """The events of all partitions by time, and within a partition by position: `async for`.

        They are fetched while you iterate, up to where each partition ends now. A little of what is
        appended meanwhile may come along.
        """
        wanted = checked_types(types)
        partitions = [
            self._following(partition, wanted, since, until) for partition in range(self.partition_count)
        ]
        waiting: list[tuple[int, int, Event]] = []
        first = await asyncio.gather(*(anext(events, None) for events in partitions))
        for partition, event in enumerate(first):
            if event is not None:
                waiting.append((event.timestamp_us, partition, event))
        heapq.heapify(waiting)
        while waiting:
            _, partition, event = waiting[0]
            yield event
            following = await anext(partitions[partition], None)
            if following is None:
                heapq.heappop(waiting)
            else:
                heapq.heapreplace(waiting, (following.timestamp_us, partition, following))

    async def _following(
        self, partition: int, types: Collection[str] | None, since: datetime | None, until: datetime | None
    ) -> AsyncIterator[Event]:
        newest = await self.read_partition(partition, limit=1, backward=True)
        position, end = 1, newest[0].position if newest else 0
        while position <= end and (
            page := await self.read_partition(
                partition,
                from_position=position,
                limit=_PAGE_OF_EACH,
                types=types,
                since=since,
                until=until,
            )
        ):
            for event in page:
                yield event
            position = page[-1].position + 1

    # -- copies

    @abstractmethod
    async def checkpoint(self, path: Path | str) -> None:
        """Make `path`, which must not exist, a consistent copy of everything appended before this call.

        Appends and reads go on meanwhile. The copy is complete and durable when this returns, and is a
        directory that a repository opens. On the same file system it takes next to no room at first. Raises
        `CheckpointExists`, `CheckpointFailed`, `DiskFull`, `Overloaded` (one is being made already) or
        `InvalidRequest`; nothing is left of it then. A task that is cancelled does not stop it: the copy is
        made all the same, and leaving the `async with` waits for it.

        RocksDB's does. Others raise `CheckpointsUnsupported`, which says what to do instead.
        """

    # -- facts

    async def get_stream_info(self, entity_id: str) -> StreamInfo:
        """A stream's facts; raises `NotFound`."""
        return await self._stream_info(EntityId(entity_id))

    @abstractmethod
    async def _stream_info(self, stream: EntityId) -> StreamInfo: ...

    async def get_watermark(self, entity_id: str) -> int:
        """The version up to which the stream is durable; raises `NotFound`."""
        return (await self.get_stream_info(entity_id)).current_version

    async def verify_gapless(self, entity_id: str) -> bool:
        """Whether the stream's events are exactly the versions 1 to its newest; raises `NotFound`."""
        version = (await self.get_stream_info(entity_id)).current_version
        events = await self.read_stream(entity_id, limit=version)
        return [event.version for event in events] == list(range(1, version + 1))

    async def get_streams_by_partition(
        self, partition: int, *, prefix: str = "", after: str = "", limit: int | None = 1000
    ) -> list[StreamInfo]:
        """Up to `limit` streams (None: all) of a partition behind `after`, ordered by their UTF-8 bytes."""
        partition = checked_partition(partition, self.partition_count)
        return await self._streams(StreamsRead.of(partition, prefix, after, limit))

    async def list_streams(
        self, *, prefix: str = "", after: str = "", limit: int | None = 1000
    ) -> list[StreamInfo]:
        """Up to `limit` streams (None: all) of all partitions in one order, those behind `after`."""
        return await self._streams(StreamsRead.of(None, prefix, after, limit))

    @abstractmethod
    async def _streams(self, wanted: StreamsRead) -> list[StreamInfo]: ...

    async def count_streams(self) -> int:
        """How many streams there are."""
        stats = [await self.partition_stats(partition) for partition in range(self.partition_count)]
        return sum(one.stream_count for one in stats)

    async def partition_stats(self, partition: int) -> PartitionStats:
        """Figures of a partition and its streams."""
        return await self._partition_stats(checked_partition(partition, self.partition_count))

    @abstractmethod
    async def _partition_stats(self, partition: int) -> PartitionStats: ...
