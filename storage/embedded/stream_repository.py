"""`EventStreamRepository`: the API for appending to streams and reading them, on any backend.

A repository gives the cluster's guarantees with a single replica. An append is atomic, is checked against
the expected version, and returns when it is durable. A retry with the same event ids is idempotent, until
the events have been deleted for the deduplication window. A read never returns events that a power loss
could undo.

A stream exists from its first event on, even if truncation leaves it empty. Every method of every backend
raises `NotFound` for a missing or deleted stream, and `StreamDeleted` for one that was deleted forever.

A repository belongs to one event loop. Other threads must call it through
`asyncio.run_coroutine_threadsafe`. `storage.repository` opens one by URL. `log_repository` implements it
for memory and RocksDB, and `postgres.repository` for PostgreSQL.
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
from typing import Any, ClassVar, Self

from allsource.config.schema import Limits
from allsource.storage.embedded.queries import (
    StreamsRead,
    checked_partition,
    checked_types,
    partition_read,
    stream_read,
    tag_read,
)
from allsource.storage.embedded.scavenging import DEDUPLICATION_WINDOW_S, Run, Scavenger, ScavengeResult
from allsource.storage.model import deletions
from allsource.storage.model.answers import AppendResult, PartitionStats, StreamAppend, StreamInfo
from allsource.storage.model.append import (
    AppendPart,
    AppendRequest,
    append_request,
    check_append,
    deletion_request,
    partition_of_append,
)
from allsource.storage.model.arguments import is_deprecated_zero, shown
from allsource.storage.model.batches import rows_of
from allsource.storage.model.chunks import CheckedEvents, PackedEvent
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    EventIdConflict,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    StreamDeleted,
    Unavailable,
    overtaken,
)
from allsource.storage.model.events import Event, Events, new_event_id
from allsource.storage.model.expected import ANY, Expectation
from allsource.storage.model.history import Lineage
from allsource.storage.model.log import MarkAt
from allsource.storage.model.pages import PageRead, ReadPartition, ReadStream, ReadTag
from allsource.storage.model.partition import (
    POLICY_STREAM,
    EntityId,
    check_name,
    partition_of_tag,
)
from allsource.storage.model.retention import (
    Policies,
    PolicyArguments,
    RetentionPolicy,
    policies_of,
    policy_chunks,
    stored_policies,
)
from allsource.storage.model.streams import EventStream
from allsource.storage.model.subscriptions import Track, selection_of
from allsource.storage.subscriptions.outputs import IN_BATCH_HANDLER, append_each_once
from allsource.storage.subscriptions.repository_feed import AppendNotifier, RepositoryFeed, Tracks
from allsource.storage.subscriptions.subscription import Feed, OnDeleted, Start, Subscription

_PAGE_EVENTS = 100
"""The page size of iterators. `read_all` holds one page for each partition."""
_OWN_LIMITS = Limits()
"""Limits that an application has lowered for its events do not apply to deletions and policies."""


class EventStreamRepository(ABC):
    """An event store with atomic, durable, idempotent appends. It belongs to one event loop. Use it in
    `async with`."""

    _compresses: ClassVar[bool] = True
    """Whether events are compressed. False where compression saves no disk space."""
    _look_every_s: ClassVar[float] = 1.0
    """How often subscriptions poll for events that other processes have appended."""
    _may_lag = False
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
        self._news = AppendNotifier()
        self._clock_us = clock_us
        self._scavenger = Scavenger(
            self._scavenge, self._policies, lambda: self._clock_us(), deduplication_window_s
        )
        """A backend that scavenges opens and closes it together with the store."""

    @abstractmethod
    async def __aenter__(self) -> Self:
        """Open the repository. Raises `StorageFault` or a subclass."""

    @abstractmethod
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Wait for operations in flight, then close the repository."""

    @property
    @abstractmethod
    def partition_count(self) -> int:
        """The number of partitions over which streams are distributed."""

    # -- aggregates

    async def get_or_create_stream(self, entity_id: str) -> EventStream:
        """Load the stream, or return an empty one. Nothing is stored until its first event is saved."""
        try:
            return await self.load_stream(entity_id)
        except NotFound:
            return EventStream(entity_id, partition_count=self.partition_count)

    async def load_stream(self, entity_id: str, *, as_of: datetime | None = None) -> EventStream:
        """Load the whole stream, or its state at the time `as_of`. Raises `NotFound`.

        A past state is for reading: saving it fails if the stream has later events. A truncated stream has
        only the events from its `first_version` on.
        """
        while not (events := await self.read_stream(entity_id, limit=None, as_of=as_of)):
            if as_of is not None:
                raise NotFound(f"stream {entity_id!r} has no events from that time", stream=entity_id)
            info = await self.get_stream_info(entity_id)
            if info.first_version > info.current_version:  # otherwise, it has just received an event
                break
        version = events[-1].version if events else info.current_version
        return EventStream.reconstruct(
            entity_id,
            events,
            current_version=version,
            watermark=version,
            partition_count=self.partition_count,
            first_version=events[0].version if events else version + 1,
        )

    async def save_stream(self, stream: EventStream) -> AppendResult | None:
        """Store the stream's pending events. Returns None if there are none.

        Raises `WrongExpectedVersion` if the stream has changed since this object was loaded: load it and
        decide again. After `OutcomeUnknown` it is safe to save the same object again, even with more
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
            return await self.save_stream(stream)  # save the remaining events
        _, first, last = appended.streams[0]
        try:
            stored = await self.read_stream(stream.entity_id, from_version=first, limit=len(pending))
        except (NotFound, StreamDeleted):
            stored = []
        except Unavailable as error:  # `Unavailable` would tell the caller that nothing was written
            raise OutcomeUnknown(
                f"the events of {stream.entity_id!r} are stored but could not be read back; save the"
                " same stream object again"
            ) from error
        stream.saved(first, last, [event for event in stored if event.version <= last])
        return appended

    async def _has_first_of(self, stream: EventStream) -> bool:
        """Whether an earlier save with an unknown outcome stored the first pending events. If so, mark them
        as committed."""
        pending = stream.pending
        try:
            found = await self.read_stream(
                stream.entity_id, from_version=stream.watermark + 1, limit=len(pending)
            )
        except NotFound:
            return False
        pairs = zip(found, pending, strict=False)
        own = [event for event, _ in takewhile(lambda pair: pair[0].id == pair[1].id, pairs)]
        if own:
            stream.saved(own[0].version, own[-1].version, own)
        return bool(own)

    # -- appending

    async def append_to_stream(
        self, entity_id: str, events: Events, expected_version: Expectation = "any"
    ) -> AppendResult:
        """Append one event or several to one stream; see `append`."""
        return await self.append(StreamAppend(entity_id, events, expected_version))

    async def append(
        self,
        *appends: StreamAppend | str | Events | Expectation,
        expected_version: Expectation | None = None,
        expected_tag: int | None = None,
        marks: Iterable[Mark] = (),
    ) -> AppendResult:
        """Append atomically, and return when the append is durable. The arguments are either `stream,
        events, expected_version`, as for a client, or a `StreamAppend` for each stream of one partition.

        `expected_tag` is the number of the newest event under the streams' `{tag}`, or 0 for none. `marks`
        move atomically with the append. Appending the same event ids again returns the original result.

        `WrongExpectedVersion`, `WrongExpectedTag`, `MarkRefused`, `EventIdConflict`, `InvalidRequest`,
        `TooLarge`, `Overloaded` and `DiskFull` mean that nothing was written. After `OutcomeUnknown`,
        reopen the repository and retry with the same ids.
        """
        return await self._append_parts("appends", _parts(appends, expected_version), expected_tag, marks)

    async def append_many(
        self,
        parts: Iterable[tuple[str, Events, Expectation]],
        *,
        expected_tag: int | None = None,
        marks: Iterable[Mark] = (),
    ) -> AppendResult:
        """Append `(stream, events, expected_version)` to several streams atomically; see `append`."""
        if not isinstance(parts, Iterable):
            raise InvalidRequest(f"parts must be a list of StreamAppend, not {shown(parts)}")
        return await self._append_parts("parts", list(parts), expected_tag, marks)

    async def _append_parts(
        self, argument: str, parts: Sequence[Any], expected_tag: int | None, marks: Iterable[Mark]
    ) -> AppendResult:
        request = append_request(argument, parts, expected_tag, marks, compress=self._compresses)
        return await self._append_checked(request, [rows_of(events) for _, events, _ in parts])

    async def move_marks(self, partition: int, marks: Iterable[Mark]) -> AppendResult:
        """Move marks of a partition atomically and durably. Raises `MarkRefused`."""
        partition = checked_partition(partition, self.partition_count)
        return await self._append_checked(append_request("appends", (), None, marks, partition), ())

    async def _append_checked(
        self, request: AppendRequest, events: Sequence[Sequence[PackedEvent]]
    ) -> AppendResult:
        partition = partition_of_append(request, self.partition_count)
        if partition == self.partition_count:  # at most a format-1 stream, which was hashed like any name
            if len({part.stream for part in request.parts}) > 1:
                raise InvalidRequest("these streams are in different partitions", reason="cross_partition")
            partition = partition_of_tag(request.parts[0].stream, self.partition_count)
        # An embedded store has no system streams; `append_part` has warned about a reserved name.
        checked = check_append(request, self._limits, own=True, events=events)
        del events  # already packed; the garbage collector need not scan them during the sync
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
        """Apply the outcome of `model.append.decide` for a validated request."""

    # -- deleting

    async def truncate(
        self, stream: str, before: int, *, expected_version: Expectation = "any"
    ) -> AppendResult:
        """Delete the stream's events below version `before`; see `Client.truncate`."""
        return await self._remove(deletions.truncation(stream, before, expected_version))

    async def delete(
        self, stream: str, *, forever: bool = False, expected_version: Expectation = "any"
    ) -> AppendResult:
        """Delete all events of the stream; see `Client.delete`."""
        return await self._remove(deletions.deletion(stream, forever, expected_version))

    async def erase(
        self, stream: str, versions: Iterable[int] | None = None, *, expected_version: Expectation = "any"
    ) -> AppendResult:
        """Remove the data and metadata of these versions, or of all; see `Client.erase`."""
        return await self._remove(deletions.erasure(stream, versions, expected_version))

    async def _remove(self, command: deletions.Deletion) -> AppendResult:
        return await self._append_own(deletion_request(command, new_event_id(), self.partition_count))

    async def _append_own(self, request: AppendRequest) -> AppendResult:
        """Append to a system stream whose events give the scavenger work."""
        partition = partition_of_append(request, self.partition_count)
        checked = check_append(request, _OWN_LIMITS, own=True)
        appended = await self._append_and_notify(partition, request, checked)
        self._scavenger.start()
        return appended

    async def retention(self) -> list[RetentionPolicy]:
        """The retention policies."""
        return list(await self._policies())

    async def _policies(self) -> Policies:
        try:
            found = await self._read(ReadStream(POLICY_STREAM, limit=1, forward=False))
        except NotFound:
            return ()
        return stored_policies(found[0].type, found[0].data) if found else ()

    async def set_retention(self, policies: PolicyArguments) -> None:
        """Replace all retention policies, durably. They take effect in the background, or at the next
        `scavenge`. Raises `InvalidRequest`."""
        wanted = policies_of(policies)
        # A program may set them at every start, so only a change is stored.
        if wanted != await self._policies() or self._has_inherited_policies():
            part = AppendPart(POLICY_STREAM, ANY, policy_chunks(wanted, new_event_id()))
            await self._append_own(AppendRequest((part,)))

    def _has_inherited_policies(self) -> bool:
        """Whether the policies came with the checkpoint from which this store was opened."""
        return False

    async def scavenge(self) -> ScavengeResult:
        """Apply the retention policies, and remove all deleted and erased data from the store's files.

        Appends and reads continue meanwhile, except while PostgreSQL rewrites its table. Checkpoints and
        backups keep their copies.
        """
        return await self._scavenger.run()

    async def _scavenge(self, run: Run) -> ScavengeResult:
        """Truncate what the policies say, and remove what deletions have left behind."""
        raise NotImplementedError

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
        """Read up to `limit` events (None: all) from `from_version` on, in descending order if `backward`.

        Versions start at 1. By default the read starts at the first event, or at the newest if `backward`.
        `as_of` excludes later events. Raises `NotFound` if the stream does not exist.
        """
        if is_deprecated_zero(from_version, "from_zero"):  # 0 lies before the first event
            events = await self.read_stream(
                entity_id, from_version=1, limit=limit, backward=backward, as_of=as_of
            )
            return [] if backward else events
        return await self._read(stream_read(entity_id, from_version, limit, backward, as_of))

    async def stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backward: bool = False,
        as_of: datetime | None = None,
    ) -> AsyncGenerator[Event, None]:
        """Iterate over a stream's events, fetching them lazily. The arguments are as in `read_stream`.

        Raises `EventsDeleted` if a truncation overtakes a forward iteration.
        """
        has_begun = may_have_more = False
        while page := await self._read(stream_read(stream, from_version, _PAGE_EVENTS, backward, as_of)):
            if has_begun and from_version and page[0].version > from_version:
                raise overtaken(stream, from_version, page[0].version)
            for event in page:
                yield event
            has_begun, from_version = True, page[-1].version + (-1 if backward else 1)
            if not from_version:
                return
            may_have_more = not backward and len(page) == _PAGE_EVENTS
        if may_have_more and from_version:
            first = (await self._stream_info(EntityId(stream))).first_version
            if first > from_version:
                raise overtaken(stream, from_version, first)

    @abstractmethod
    async def _read(self, read: PageRead, *, records: bool = False) -> list[Event]:
        """Up to `read.limit` events. With `records`, a partition's events include those of unlisted
        streams, such as deletion records. Raises `NotFound` or `StreamDeleted` for a stream."""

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
        """Read up to `limit` events (None: all) of a partition by position, descending if `backward`.

        Positions start at 1. By default the read starts at the first event, or at the newest if `backward`.
        `types`, `since` and `until` (both inclusive) filter the events. The next page starts at the last
        event's position plus 1, or minus 1 if `backward`.
        """
        is_zero = is_deprecated_zero(from_position, "from_zero")  # 0 lies before the first event
        start = 1 if is_zero else from_position
        partition = checked_partition(partition, self.partition_count)
        wanted = partition_read(partition, start, limit, backward, types, since, until)
        return [] if is_zero and backward else await self._read(wanted)

    async def read_tag(
        self,
        tag: str,
        *,
        from_number: int | None = None,
        limit: int | None = 1000,
        backward: bool = False,
        types: Collection[str] | None = None,
    ) -> list[Event]:
        """Read up to `limit` events (None: all) of all streams with this `{tag}`, by `Event.tag_number`.

        Tag numbers start at 1. By default the read starts at the first event, or at the newest if
        `backward`. `types` filters the events. An unused tag gives an empty list.
        """
        return await self._read(tag_read(tag, from_number, limit, backward, types))

    async def get_mark(self, partition: int, name: str) -> Mark | None:
        """The mark of a partition, None if it was never set."""
        return await self._find_mark(partition, name)

    async def read_mark(self, partition: int, name: str) -> Mark:
        """Return a mark of a partition, with position and generation 0 if it was never set."""
        return await self._find_mark(partition, name) or Mark(name, 0, 0)

    async def _find_mark(self, partition: int, name: str) -> Mark | None:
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
        on_deleted: OnDeleted = "skip",
        notices: bool = False,
    ) -> Subscription:
        """Subscribe to stored events, and then to new ones as they are appended::

            async with events.subscribe(prefix="order-", types=["Paid"], after=cursor) as subscription:
                async for event in subscription: ...

        A subscription covers one `stream`, one `tag`, one `partition`, the streams with a `prefix`, or
        everything. `types` and `not_types` filter the events. It starts after the cursor `after`
        (`Subscription.cursor`, `Batch.cursor`), or else at `start`: `"beginning"`, `"end"` or a `datetime`.

        `Batch.deleted` counts the deleted events that it passes; `on_deleted="raise"` makes them an error.
        With `notices`, it also delivers deletion records (`Notice.of`).
        """
        selection = selection_of(
            stream, tag, partition, prefix, types, not_types, types_max=None, notices=notices
        )
        feed = self._feed(selection.prefix)
        return Subscription(feed, selection, after=after, start=start, on_deleted=on_deleted)

    def _feed(self, prefix: str) -> Feed:
        """The source of a subscription to streams with this prefix."""
        tracks = Tracks(
            lambda: self.partition_count, self._read_track, self._newest, self._lineage, self._may_lag
        )
        return RepositoryFeed(tracks, self._news, self._look_every_s)

    async def _read_track(
        self, track: Track, first: int | None, most: int, backward: bool = False
    ) -> list[Event]:
        """A track's events from the number `first` on, with its deletion records."""
        kind, partition, name = track
        if kind == "tag":
            return await self._read(ReadTag(name, first or 0, most, not backward))
        if kind == "partition":
            return await self._read(ReadPartition(partition, first or 0, most, not backward), records=True)
        try:
            return await self._read(ReadStream(name, first or 0, most, not backward))
        except NotFound:
            return []

    async def _newest(self, track: Track) -> int:
        """The track's newest durable number, even if that event is deleted; 0 if it never had one. Raises
        `StreamDeleted` for a stream with a tombstone."""
        found = await self._read_track(track, None, 1, True)
        return track.number_of(found[0]) if found else 0

    def _lineage(self, track: Track) -> Lineage:
        """The forks of a track, by its own numbers."""
        return ()

    async def read_all(
        self,
        *,
        types: Collection[str] | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
    ) -> AsyncGenerator[Event, None]:
        """Iterate over the events of all partitions by time, and within a partition by position.

        Events are fetched lazily, up to the current end of each partition. A few events that are appended
        during the iteration may be included.
        """
        wanted = checked_types(types)
        partitions = [
            self._scan_partition(partition, wanted, since, until)
            for partition in range(self.partition_count)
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
            next_event = await anext(partitions[partition], None)
            if next_event is None:
                heapq.heappop(waiting)
            else:
                heapq.heapreplace(waiting, (next_event.timestamp_us, partition, next_event))

    def scan(
        self,
        *,
        types: Collection[str] | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
    ) -> AsyncGenerator[Event, None]:
        """The client's name for `read_all`."""
        return self.read_all(types=types, since=since, until=until)

    async def _scan_partition(
        self, partition: int, types: Collection[str] | None, since: datetime | None, until: datetime | None
    ) -> AsyncIterator[Event]:
        newest = await self.read_partition(partition, limit=1, backward=True)
        position, end = 1, newest[0].position if newest else 0
        while position <= end and (
            page := await self.read_partition(
                partition,
                from_position=position,
                limit=_PAGE_EVENTS,
                types=types,
                since=since,
                until=until,
            )
        ):
            for event in page:
                yield event
            position = page[-1].position + 1

    # -- checkpoints

    @abstractmethod
    async def checkpoint(self, path: Path | str) -> None:
        """Create `path`, which must not exist, as a consistent copy of everything appended before this
        call.

        Appends and reads continue meanwhile. When this returns, the copy is a complete, durable directory
        that a repository can open. On the same file system it shares files with the store, and initially
        takes almost no space, so copy it to another disk for a backup. If the task is cancelled, the copy
        still completes, and leaving the `async with` waits for it.

        Raises `CheckpointExists`, `CheckpointFailed`, `DiskFull`, `Overloaded` (another checkpoint is in
        progress) or `InvalidRequest`, and leaves no partial copy. Backends other than RocksDB raise
        `CheckpointsUnsupported`, which says what to do instead.
        """

    # -- stream metadata

    async def get_stream_info(self, entity_id: str) -> StreamInfo:
        """Return a stream's metadata. Raises `NotFound`."""
        return await self._stream_info(EntityId(entity_id))

    async def stream_info(self, stream: str) -> StreamInfo:
        """The client's name for `get_stream_info`."""
        return await self._stream_info(EntityId(stream))

    @abstractmethod
    async def _stream_info(self, stream: EntityId) -> StreamInfo: ...

    async def get_watermark(self, entity_id: str) -> int:
        """The version up to which the stream is durable; raises `NotFound`."""
        return (await self.get_stream_info(entity_id)).current_version

    async def verify_gapless(self, entity_id: str) -> bool:
        """Whether the stream has exactly the versions from its first to its newest; raises `NotFound`."""
        while True:
            info = await self.get_stream_info(entity_id)
            wanted = list(range(info.first_version, info.current_version + 1))
            events = await self.read_stream(entity_id, limit=len(wanted)) if wanted else []
            if [event.version for event in events] == wanted:
                return True
            if (await self.get_stream_info(entity_id)).first_version == info.first_version:
                return False  # no concurrent truncation explains the difference

    async def get_streams_by_partition(
        self, partition: int, *, prefix: str = "", after: str = "", limit: int | None = 1000
    ) -> list[StreamInfo]:
        """List up to `limit` streams (None: all) of a partition after `after`, in UTF-8 byte order."""
        partition = checked_partition(partition, self.partition_count)
        return await self._streams(StreamsRead.of(partition, prefix, after, limit))

    async def list_streams(
        self, *, prefix: str = "", after: str = "", limit: int | None = 1000
    ) -> list[StreamInfo]:
        """List up to `limit` streams (None: all) of all partitions after `after`, in UTF-8 byte order."""
        return await self._streams(StreamsRead.of(None, prefix, after, limit))

    @abstractmethod
    async def _streams(self, wanted: StreamsRead) -> list[StreamInfo]: ...

    async def count_streams(self) -> int:
        """How many streams there are."""
        stats = [await self.partition_stats(partition) for partition in range(self.partition_count)]
        return sum(one.stream_count for one in stats)

    async def partition_stats(self, partition: int) -> PartitionStats:
        """Return statistics of a partition and its streams."""
        return await self._partition_stats(checked_partition(partition, self.partition_count))

    @abstractmethod
    async def _partition_stats(self, partition: int) -> PartitionStats: ...


def feed_of(events: EventStreamRepository) -> Feed:
    """The source of a repository's subscriptions, for the packages that build on repositories."""
    return events._feed("")


def _parts(arguments: Sequence[Any], expected_version: Expectation | None) -> Sequence[Any]:
    """Convert either form of `append`'s arguments to one `StreamAppend` for each stream."""
    given = [*arguments] if expected_version is None else [*arguments, expected_version]
    if not (arguments and isinstance(arguments[0], str)):
        if expected_version is None:
            return arguments
    elif len(arguments) >= 2 and len(given) <= 3:
        return [StreamAppend(*given)]
    raise InvalidRequest("append takes (stream, events, expected_version), or StreamAppend values")
