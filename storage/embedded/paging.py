"""A repository's reads of several pages: a whole stream, and partitions merged by time.

A read stops at the end that it saw first, whatever is appended meanwhile. A stream's iteration never leaves
a hole: it raises `EventsDeleted` if events are deleted ahead of it.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from typing import TypeAlias

from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.errors import NotFound, overtaken
from allsource.storage.model.events import Event
from allsource.storage.model.pages import PageRead, ReadPartition, ReadStream

Fetch: TypeAlias = Callable[[PageRead], Awaitable[list[Event]]]
"""Returns a page, which is shorter than the read's limit only at the end."""
Describe: TypeAlias = Callable[[], Awaitable[StreamInfo]]
"""Returns the current metadata of the stream that is being read."""


async def whole_stream(read: ReadStream, fetch: Fetch, describe: Describe) -> AsyncGenerator[Event, None]:
    """Every event of a stream from the first page on."""
    page = await fetch(read)
    low, high = 1, 0  # the versions that the iteration has not covered
    if len(page) == read.limit:
        info = await describe()
        low, high = info.first_version, info.current_version
    while True:
        for event in page:
            yield event
        if len(page) < read.limit:
            break
        low, high = (page[-1].version + 1, high) if read.forward else (low, page[-1].version - 1)
        if low > high:
            return
        try:
            page = await fetch(read._replace(from_version=low if read.forward else high))
        except NotFound:
            page = []
        if read.forward and not (page and page[0].version == low):
            await _check_not_deleted(read.stream, describe, low, high)
    if not read.forward and low <= high:
        await _check_not_deleted(read.stream, describe, low, high)


async def _check_not_deleted(stream: str, describe: Describe, low: int, high: int) -> None:
    """Raise `EventsDeleted` if the stream has lost any of the versions from `low` to `high`."""
    try:
        first_version = (await describe()).first_version
    except NotFound as missing:
        first_version = missing.details.get("deleted_at", high) + 1
    if first_version > low:
        raise overtaken(stream, low, first_version, high)


async def merge_by_time(
    numbers: Callable[[], Iterable[int]], read: ReadPartition, fetch: Fetch
) -> AsyncGenerator[Event, None]:
    """The events of these partitions by time. `read` is the template for every partition's read."""
    partitions = [_scan_partition(read._replace(partition=number), fetch) for number in numbers()]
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


async def _scan_partition(read: ReadPartition, fetch: Fetch) -> AsyncIterator[Event]:
    last = ReadPartition(read.partition, limit=1, forward=False, local=read.local).among(
        read.prefixes or read.prefix
    )
    end = max((event.position for event in await fetch(last)), default=0)
    while read.from_position <= end and (page := await fetch(read)):
        for event in page:
            yield event
        read = read._replace(from_position=page[-1].position + 1)
