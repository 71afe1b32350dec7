"""The call that every engine answers, and the reads of several pages over it.

There are three engines: a node (`node.requests.internal`), the embedded log (`embedded.log_engine`) and
PostgreSQL (`postgres.engine`). Code that uses only this module runs on all of them.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, NamedTuple, Protocol

from allsource.storage.concurrency.tasks import gather_all
from allsource.storage.model.answers import AppendResult, StreamInfo
from allsource.storage.model.appends.append import AppendRequest, deletion_request
from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.deletion.retention import StoredPolicies
from allsource.storage.model.errors import NotFound
from allsource.storage.model.events import Event, new_event_id
from allsource.storage.model.partition import POLICY_STREAM
from allsource.storage.model.reads.pages import ReadStream, StreamPage, of_types
from allsource.storage.model.requests import (
    ListAllStreams,
    ListStreams,
    LogRead,
    MarkState,
    ReadAllTimers,
    ReadMark,
    ReadTimers,
    StreamsPage,
    TimersPage,
)
from allsource.storage.model.timers import PendingTimer

_STREAMS_AT_ONCE = 200


class Engine(Protocol):
    """Whatever stores events, as its users see it."""

    @property
    def partition_count(self) -> int: ...

    @property
    def reads_all_partitions(self) -> bool:
        """Whether it answers `ListAllStreams` and `ReadAllTimers`."""

    def submit(self, request: AppendRequest | LogRead) -> Awaitable[Any]:
        """Return the request's result, or raise its error. An append returns when it is durable. A read
        returns one page, and sees every append that has returned, unless it is local."""


class Asking(NamedTuple):
    """The engine of a caller that has only a function for its requests."""

    submit: Callable[[Any], Awaitable[Any]]
    partition_count: int
    reads_all_partitions: bool = False


class Paced(NamedTuple):
    """An engine for background work, which awaits `pause` before each request."""

    engine: Engine
    pause: Callable[[], Awaitable[object]]

    @property
    def partition_count(self) -> int:
        return self.engine.partition_count

    @property
    def reads_all_partitions(self) -> bool:
        return self.engine.reads_all_partitions

    async def submit(self, request: AppendRequest | LogRead) -> Any:
        await self.pause()
        return await self.engine.submit(request)


async def events(engine: Engine, read: ReadStream) -> AsyncGenerator[Event]:
    """A stream's events from this page on, without those that are deleted meanwhile. Raises `NotFound` or
    `StreamDeleted`."""
    while True:
        page: StreamPage = await engine.submit(read)
        for event in of_types(page.events(), read.types, read.not_types):
            yield event
        if not page.next_from:
            return
        read = read._replace(from_version=page.next_from)


async def streams_in(engine: Engine, read: ListStreams) -> AsyncGenerator[StreamInfo]:
    """A partition's streams from this page on."""
    while True:
        page: StreamsPage = await engine.submit(read)
        for info in page.infos():
            yield info
        if not page.next_after:
            return
        read = read._replace(after=page.next_after)


async def streams(engine: Engine, prefix: str) -> AsyncGenerator[StreamInfo]:
    """The streams with a prefix, in any order. Most prefixes have few streams, so it first asks all
    partitions at once for a short page. Long pages are read one at a time."""
    reads = [ListStreams(each, prefix, limit=_STREAMS_AT_ONCE) for each in range(engine.partition_count)]
    if engine.reads_all_partitions:
        firsts: list[StreamsPage] = [await engine.submit(ListAllStreams(0, prefix, limit=len(reads) + 1))]
        firsts *= len(reads)  # each partition continues after that page, which counts as the first one's
    else:
        firsts = await gather_all(engine.submit(read._replace(limit=1)) for read in reads)
    for read, first in zip(reads, firsts, strict=True):
        for info in first.infos() if first.partition == read.partition else ():
            yield info
        if first.next_after:
            async for info in streams_in(engine, read._replace(after=first.next_after)):
                yield info


async def timers(engine: Engine) -> AsyncGenerator[PendingTimer]:
    """The pending timers of all streams, in any order."""
    of_each = map(ReadTimers, range(engine.partition_count))
    for read in [ReadAllTimers(0)] if engine.reads_all_partitions else of_each:
        while True:
            page: TimersPage = await engine.submit(read)
            for timer in page.timers():
                yield timer
            if not page.next_after:
                break
            read = read._replace(after=page.next_after)


def mark(engine: Engine, partition: int, name: str) -> Awaitable[MarkState]:
    """The value of a mark."""
    return engine.submit(ReadMark(partition, name))


async def read_policies(engine: Engine, version: int = 0) -> StoredPolicies:
    """The retention policies: the newest, or those up to `version`."""
    try:
        page: StreamPage = await engine.submit(ReadStream(POLICY_STREAM, version, 1, forward=False))
    except NotFound:
        return StoredPolicies()
    if found := page.events():
        return StoredPolicies.of(found[0])
    return StoredPolicies(version=0 if version else page.current_version)


def remove(engine: Engine, command: Deletion) -> Awaitable[AppendResult]:
    """Store a deletion."""
    return engine.submit(deletion_request(command, new_event_id(), engine.partition_count))
