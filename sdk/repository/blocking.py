"""The synchronous repository, for scripts and threads.

Like `BlockingClient`, it runs an event loop in a thread, and repeats each signature so that editors show
it. A test compares the signatures.
"""

from __future__ import annotations

from collections.abc import Collection, Coroutine, Iterable, Iterator
from datetime import datetime
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar

from allsource.client.blocking_subscription import BlockingSubscription
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.embedded.stream_repository import EventStreamRepository
from allsource.storage.model.answers import (
    AppendResult,
    PartitionStats,
    ScavengeResult,
    StreamAppend,
    StreamInfo,
)
from allsource.storage.model.entry import Mark
from allsource.storage.model.events import Event, Events
from allsource.storage.model.expected import Expectation
from allsource.storage.model.retention import PolicyArguments, RetentionPolicy
from allsource.storage.model.streams import EventStream
from allsource.storage.repository import open_repository
from allsource.storage.subscriptions.subscription import OnDeleted, Start

_T = TypeVar("_T")

_AT_ONCE = 1000
_STALL_S = 120.0
"""How long a call waits for a blocked loop. An embedded store reads its disk in the loop."""


class BlockingRepository:
    """`EventStreamRepository` without `await`. Many threads may use it::

    with BlockingRepository("rocksdb:///var/lib/shop") as events:
        events.append_to_stream("order-1", NewEvent.json("OrderPlaced", {"total": 5}))
    """

    def __init__(self, events: str | EventStreamRepository) -> None:
        """`events` is an address for `open_repository`, or a repository that is not open yet. It can be
        opened once. Raises `InvalidRequest`."""
        self._events = open_repository(events) if isinstance(events, str) else events
        self._thread = LoopThread("repository", _STALL_S)

    def __repr__(self) -> str:
        return f"<BlockingRepository of {self._events!r}>"

    def __enter__(self) -> BlockingRepository:
        self._thread.start()
        try:
            self._thread.wait(self._events.__aenter__())  # a migration may take any time
        except BaseException:
            self._thread.stop(self._leave)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._thread.stop(self._leave)

    async def _leave(self) -> None:
        await self._events.__aexit__(None, None, None)

    def _wait(self, call: Coroutine[Any, Any, _T]) -> _T:
        return self._thread.request(call)

    def _write(self, call: Coroutine[Any, Any, _T]) -> _T:
        return self._thread.request(call, writes=True)

    @property
    def partition_count(self) -> int:
        """The number of partitions."""

        async def count() -> int:  # a cluster's count is known only inside its loop
            return self._events.partition_count

        return self._wait(count())

    # -- aggregates

    def get_or_create_stream(self, entity_id: str) -> EventStream:
        """See `EventStreamRepository.get_or_create_stream`."""
        return self._wait(self._events.get_or_create_stream(entity_id))

    def load_stream(self, entity_id: str, *, as_of: datetime | None = None) -> EventStream:
        """See `EventStreamRepository.load_stream`."""
        return self._wait(self._events.load_stream(entity_id, as_of=as_of))

    def save_stream(self, stream: EventStream) -> AppendResult | None:
        """See `EventStreamRepository.save_stream`."""
        return self._write(self._events.save_stream(stream))

    # -- appending

    def append_to_stream(
        self, entity_id: str, events: Events, expected_version: Expectation = "any"
    ) -> AppendResult:
        """See `EventStreamRepository.append_to_stream`."""
        return self._write(self._events.append_to_stream(entity_id, events, expected_version))

    def append(
        self,
        *appends: StreamAppend | str | Events | Expectation,
        expected_version: Expectation | None = None,
        expected_tag: int | None = None,
        marks: Iterable[Mark] = (),
    ) -> AppendResult:
        """See `EventStreamRepository.append`."""
        return self._write(
            self._events.append(
                *appends, expected_version=expected_version, expected_tag=expected_tag, marks=marks
            )
        )

    def append_many(
        self,
        parts: Iterable[tuple[str, Events, Expectation]],
        *,
        expected_tag: int | None = None,
        marks: Iterable[Mark] = (),
    ) -> AppendResult:
        """See `EventStreamRepository.append_many`."""
        return self._write(self._events.append_many(parts, expected_tag=expected_tag, marks=marks))

    def move_marks(self, partition: int, marks: Iterable[Mark]) -> AppendResult:
        """See `EventStreamRepository.move_marks`."""
        return self._write(self._events.move_marks(partition, marks))

    # -- deleting

    def truncate(self, stream: str, before: int, *, expected_version: Expectation = "any") -> AppendResult:
        """See `EventStreamRepository.truncate`."""
        return self._write(self._events.truncate(stream, before, expected_version=expected_version))

    def delete(
        self, stream: str, *, forever: bool = False, expected_version: Expectation = "any"
    ) -> AppendResult:
        """See `EventStreamRepository.delete`."""
        return self._write(self._events.delete(stream, forever=forever, expected_version=expected_version))

    def erase(
        self, stream: str, versions: Iterable[int] | None = None, *, expected_version: Expectation = "any"
    ) -> AppendResult:
        """See `EventStreamRepository.erase`."""
        return self._write(self._events.erase(stream, versions, expected_version=expected_version))

    def retention(self) -> list[RetentionPolicy]:
        """See `EventStreamRepository.retention`."""
        return self._wait(self._events.retention())

    def set_retention(self, policies: PolicyArguments) -> None:
        """See `EventStreamRepository.set_retention`."""
        self._write(self._events.set_retention(policies))

    def scavenge(self) -> ScavengeResult:
        """See `EventStreamRepository.scavenge`."""
        return self._write(self._events.scavenge())

    # -- reading

    def read_stream(
        self,
        entity_id: str,
        *,
        from_version: int | None = None,
        limit: int | None = 1000,
        backward: bool = False,
        as_of: datetime | None = None,
    ) -> list[Event]:
        """See `EventStreamRepository.read_stream`."""
        return self._wait(
            self._events.read_stream(
                entity_id, from_version=from_version, limit=limit, backward=backward, as_of=as_of
            )
        )

    def stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backward: bool = False,
        as_of: datetime | None = None,
    ) -> Iterator[Event]:
        """See `EventStreamRepository.stream`."""
        events = self._events.stream(stream, from_version=from_version, backward=backward, as_of=as_of)
        return self._thread.each(events, _AT_ONCE)

    def read_partition(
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
        """See `EventStreamRepository.read_partition`."""
        return self._wait(
            self._events.read_partition(
                partition,
                from_position=from_position,
                limit=limit,
                backward=backward,
                types=types,
                since=since,
                until=until,
            )
        )

    def read_tag(
        self,
        tag: str,
        *,
        from_number: int | None = None,
        limit: int | None = 1000,
        backward: bool = False,
        types: Collection[str] | None = None,
    ) -> list[Event]:
        """See `EventStreamRepository.read_tag`."""
        return self._wait(
            self._events.read_tag(tag, from_number=from_number, limit=limit, backward=backward, types=types)
        )

    def get_mark(self, partition: int, name: str) -> Mark | None:
        """See `EventStreamRepository.get_mark`."""
        return self._wait(self._events.get_mark(partition, name))

    def read_mark(self, partition: int, name: str) -> Mark:
        """See `EventStreamRepository.read_mark`."""
        return self._wait(self._events.read_mark(partition, name))

    def read_all(
        self,
        *,
        types: Collection[str] | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
    ) -> Iterator[Event]:
        """See `EventStreamRepository.read_all`."""
        return self._thread.each(self._events.read_all(types=types, since=since, until=until), _AT_ONCE)

    scan = read_all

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
    ) -> BlockingSubscription:
        """See `EventStreamRepository.subscribe`."""
        subscription = self._events.subscribe(
            stream=stream,
            tag=tag,
            partition=partition,
            prefix=prefix,
            types=types,
            not_types=not_types,
            after=after,
            start=start,
            on_deleted=on_deleted,
            notices=notices,
        )
        return BlockingSubscription(self._thread, subscription)

    # -- checkpoints

    def checkpoint(self, path: Path | str) -> None:
        """See `EventStreamRepository.checkpoint`."""
        self._wait(self._events.checkpoint(path))

    # -- stream metadata

    def get_stream_info(self, entity_id: str) -> StreamInfo:
        """See `EventStreamRepository.get_stream_info`."""
        return self._wait(self._events.get_stream_info(entity_id))

    def stream_info(self, stream: str) -> StreamInfo:
        """See `EventStreamRepository.stream_info`."""
        return self._wait(self._events.stream_info(stream))

    def get_watermark(self, entity_id: str) -> int:
        """See `EventStreamRepository.get_watermark`."""
        return self._wait(self._events.get_watermark(entity_id))

    def verify_gapless(self, entity_id: str) -> bool:
        """See `EventStreamRepository.verify_gapless`."""
        return self._wait(self._events.verify_gapless(entity_id))

    def get_streams_by_partition(
        self, partition: int, *, prefix: str = "", after: str = "", limit: int | None = 1000
    ) -> list[StreamInfo]:
        """See `EventStreamRepository.get_streams_by_partition`."""
        return self._wait(
            self._events.get_streams_by_partition(partition, prefix=prefix, after=after, limit=limit)
        )

    def list_streams(
        self, *, prefix: str = "", after: str = "", limit: int | None = 1000
    ) -> list[StreamInfo]:
        """See `EventStreamRepository.list_streams`."""
        return self._wait(self._events.list_streams(prefix=prefix, after=after, limit=limit))

    def count_streams(self) -> int:
        """See `EventStreamRepository.count_streams`."""
        return self._wait(self._events.count_streams())

    def partition_stats(self, partition: int) -> PartitionStats:
        """See `EventStreamRepository.partition_stats`."""
        return self._wait(self._events.partition_stats(partition))
