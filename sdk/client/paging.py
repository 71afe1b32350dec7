"""Pagination for the client's iterators.

The next page is requested before the current one is yielded, and a scan reads several partitions at once. A
read stops at the end that its first page reported, whatever is appended meanwhile. A page that does not
advance also stops it, because it would be requested forever.

A stream's iteration never leaves a hole: it raises `EventsDeleted` if events are deleted ahead of it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from dataclasses import replace
from typing import Any, NamedTuple, TypeVar

from allsource.client.calls import Call
from allsource.client.errors import UnreadableAnswer
from allsource.client.pages import PartitionEvents, TagEvents
from allsource.client.unpacking import checked, stream_events, wanted_of
from allsource.cluster.protocol.requests import PartitionPage, ReadPartition, ReadStream, ReadTag, read_from
from allsource.cluster.protocol.subscriptions import deleted_at
from allsource.storage.model.errors import EventsDeleted, NotFound
from allsource.storage.model.events import Event

PAGES_AHEAD = 16
"""Partitions that a scan reads at the same time."""

_Events = TypeVar("_Events", PartitionEvents, TagEvents)


class FetchedPage(NamedTuple):
    """A page, and the call that fetched it."""

    call: Call
    page: PartitionPage


class _PendingPage(NamedTuple):
    """A page in flight, its starting position, and the partition's end according to the first page (0 for
    the first page itself)."""

    call: Call
    position: int
    end: int


async def whole_stream(
    first: ReadStream, start: Callable[[ReadStream], Awaitable[Call]]
) -> AsyncGenerator[Event, None]:
    """Every event of a stream from the first page on; `start` sends a read."""
    ahead = deque([await start(first)])
    end = begin = 0
    try:
        while ahead:
            call = ahead.popleft()
            try:
                found = stream_events(await call.future, call)
            except NotFound as missing:
                if end and deleted_at(missing):
                    _check_not_deleted(first, begin, end, deleted_at(missing) + 1)
                raise
            if end and first.forward:
                _check_not_deleted(first, begin, end, found.first_version)
            end, begin = end or found.current_version, begin or found.first_version
            if found.next_from and (found.next_from <= end or not first.forward):
                last = found.events[-1].version if found.events else first.from_version
                if last:
                    check_advance(*((last, found.next_from) if first.forward else (found.next_from, last)))
                first = first._replace(from_version=found.next_from)
                ahead.append(await start(first))
            for event in found.events:
                yield event
            if not ahead and not first.forward:
                _check_not_deleted(first, begin, end, found.first_version)
    finally:
        abandon(ahead)


def _check_not_deleted(read: ReadStream, begin: int, end: int, first_version: int) -> None:
    """Raise `EventsDeleted` if a stream that now begins at `first_version` has lost events that `read` or
    later pages would have returned. The iteration began with the versions from `begin` to `end`."""
    low, high = (read.from_version, end) if read.forward else (begin, read.from_version)
    if (count := min(high + 1, first_version) - low) > 0:
        raise EventsDeleted(
            f"{count} event(s) of stream {read.stream!r} from version {low} on were deleted while it was"
            " being read; read it again",
            stream=read.stream,
            count=count,
            first_version=first_version,
        )


async def next_events(
    read: ReadPartition | ReadTag,
    start: Callable[[Any, float], Awaitable[Call]],
    unpack: Callable[[Any, Call], _Events],
    wait_s: float,
) -> _Events:
    """One page of a partition or tag. Without a filter, the read continues past pages that deletions have
    left empty, because callers take an empty page for the end."""
    deadline, deleted = asyncio.get_running_loop().time() + wait_s, 0
    while True:
        call = await start(read, wait_s)
        page = await call.future
        found = unpack(page, call)
        deleted += found.deleted
        is_last = not found.next_from or (
            isinstance(page, PartitionPage) and page.next_from > page.last_position
        )
        if found.events or not page.slices or is_last or _is_filtered(read):
            return found if deleted == found.deleted else replace(found, deleted=deleted)
        if position := read[1]:
            check_advance(*((position, found.next_from) if read.forward else (found.next_from, position)))
        read = read_from(read, found.next_from)  # type: ignore[assignment]  # it keeps the kind of read
        wait_s = max(0.0, deadline - asyncio.get_running_loop().time())


def _is_filtered(read: ReadPartition | ReadTag) -> bool:
    return bool(read.types or read.not_types or (isinstance(read, ReadPartition) and read.prefix))


async def scan(
    partitions: Callable[[], Iterable[int]],
    first: ReadPartition,
    start: Callable[[ReadPartition], Awaitable[Call]],
) -> AsyncGenerator[FetchedPage, None]:
    """Every page of these partitions, with its call. `first` is the template for every read."""
    todo = deque((partition, 1, 0) for partition in partitions())
    ahead: deque[_PendingPage] = deque()
    try:
        while todo or ahead:
            while todo and len(ahead) < PAGES_AHEAD:
                partition, position, end = todo.popleft()
                read = first._replace(partition=partition, from_position=position)
                ahead.append(_PendingPage(await start(read), position, end))
            call, position, end = ahead.popleft()
            found: PartitionPage = await call.future
            end = end or found.last_position
            if found.next_from <= end:
                check_advance(position, found.next_from)
                todo.appendleft((found.partition, found.next_from, end))
            yield FetchedPage(call, found)
    finally:
        abandon(asked.call for asked in ahead)


async def events_of(
    pages: AsyncGenerator[FetchedPage, None],
) -> AsyncGenerator[Event, None]:
    """The events of pages, one by one."""
    async with aclosing(pages):
        async for call, found in pages:
            for event in wanted_of(found, call):
                yield event


async def without_calls(
    pages: AsyncGenerator[FetchedPage, None],
) -> AsyncGenerator[PartitionPage, None]:
    """The pages without their calls."""
    async with aclosing(pages):
        async for call, found in pages:
            yield checked(found, call)


def check_advance(low: int, high: int) -> None:
    """Reject a page that does not advance, which would be read forever."""
    if low >= high:
        raise UnreadableAnswer("a node answered a read with a page that does not advance")


def abandon(calls: Iterable[Call]) -> None:
    """Cancel these calls and discard their results."""
    for call in calls:
        if not call.future.cancel() and not call.future.cancelled():
            call.future.exception()
