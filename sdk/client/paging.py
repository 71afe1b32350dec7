"""Pagination for the client's iterators.

The next page is requested before the current one is yielded, and a scan reads several partitions at once. A
read stops at the end that its first page reported, whatever is appended meanwhile. A page that does not
advance also stops it, because it would be requested forever.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from typing import NamedTuple

from allsource.client.calls import Call
from allsource.client.errors import UnreadableAnswer
from allsource.client.unpacking import checked, stream_events, wanted_of
from allsource.cluster.protocol.requests import PartitionPage, ReadPartition, ReadStream
from allsource.storage.model.events import Event

PAGES_AHEAD = 16
"""Partitions that a scan reads at the same time."""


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
    end = 0
    try:
        while ahead:
            call = ahead.popleft()
            found = stream_events(await call.future, call)
            end = end or found.current_version
            if found.next_from and (found.next_from <= end or not first.forward):
                last = found.events[-1].version if found.events else first.from_version
                if last:
                    check_advance(*((last, found.next_from) if first.forward else (found.next_from, last)))
                first = first._replace(from_version=found.next_from)
                ahead.append(await start(first))
            for event in found.events:
                yield event
    finally:
        abandon(ahead)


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
