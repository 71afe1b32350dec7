"""The client's reads of several pages: events, stream listings and partition statistics.

An iterator requests the next page before it yields the current one, and a scan reads several partitions at
once. A read stops at the end that its first page reported, whatever is appended meanwhile. A page that does
not advance also stops it, because it would be requested forever.

A stream's iteration never leaves a hole: it raises `EventsDeleted` if events are deleted ahead of it.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any, NamedTuple, cast

from allsource.client.calls import Call
from allsource.client.errors import UnreadableAnswer
from allsource.client.unpacking import (
    PartitionEvents,
    StreamEvents,
    TagEvents,
    checked,
    stream_events,
    wanted_of,
)
from allsource.client.unpacking import events_of as unpacked_events
from allsource.cluster.protocol.listing import MergedStreams
from allsource.cluster.protocol.requests import (
    ListStreams,
    ReadRequest,
    ReadStats,
    ReadTimers,
    StatsPage,
    StreamsPage,
    TimersPage,
)
from allsource.cluster.protocol.subscriptions import deleted_at
from allsource.storage.model.answers import PartitionStats, StreamInfo
from allsource.storage.model.errors import HistoryChanged, NotFound, Unavailable, overtaken
from allsource.storage.model.events import Event
from allsource.storage.model.queries import NO_LIMIT
from allsource.storage.model.reads.finding import Found, Search, seen_up_to
from allsource.storage.model.reads.pages import (
    Page,
    PageRead,
    PartitionPage,
    ReadPartition,
    ReadStream,
    ReadTag,
    StreamPage,
    newest_of,
    read_from,
    start_of,
)
from allsource.storage.model.reads.whole import MemoryBound
from allsource.storage.model.requests import total_of

PAGE_EVENTS = 1000
"""The page size of the iterators, and of reads without a limit."""
PAGES_AHEAD = 16
"""Partitions that a scan reads at the same time."""

type Send = Callable[[ReadRequest], Awaitable[Call]]
"""Sends the request for one page."""


class Deadline:
    """The timeout of a call that sends several requests. It begins with the first one."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._began: float | None = None

    def left_s(self) -> float:
        """The timeout of a request that is sent now."""
        now = asyncio.get_running_loop().time()
        if self._began is None:
            self._began = now
        return max(0.0, self._timeout_s - (now - self._began))

    def for_page_s(self) -> float:
        """Like `left_s`, for the next page of a read. Raises `Unavailable` if no time is left."""
        if left_s := self.left_s():
            return left_s
        raise Unavailable(
            f"the read timed out after {self._timeout_s:g} s, before its last page; raise `timeout_s`, or "
            "omit it to give each page the default timeout",
            reason="timeout",
        )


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


async def whole_stream(first: ReadStream, start: Send) -> AsyncGenerator[Event]:
    """Every event of a stream from the first page on."""
    ahead = deque([await start(first)])
    end = begin = 0
    try:
        while ahead:
            call = ahead.popleft()
            try:
                page = stream_events(await call.future, call)
                if first.local and page.current_version < end:
                    call, fetched = await _page_reaching(end, first._replace(local=False), start)
                    page = stream_events(fetched, call)
            except NotFound as missing:
                if end and deleted_at(missing):
                    _check_not_deleted(first, begin, end, deleted_at(missing) + 1)
                raise
            if end and first.forward:
                _check_not_deleted(first, begin, end, page.first_version)
            end, begin = end or page.current_version, begin or page.first_version
            if page.next_from and (page.next_from <= end or not first.forward):
                last = page.events[-1].version if page.events else first.from_version
                if last:
                    check_advance(*((last, page.next_from) if first.forward else (page.next_from, last)))
                first = first._replace(from_version=page.next_from)
                ahead.append(await start(first))
            for event in page.events:
                yield event
            if not ahead and not first.forward:
                _check_not_deleted(first, begin, end, page.first_version)
    finally:
        abandon(ahead)


def _check_not_deleted(read: ReadStream, begin: int, end: int, first_version: int) -> None:
    """Raise `EventsDeleted` if a stream that now begins at `first_version` has lost events that `read` or
    later pages would have returned. The iteration began with the versions from `begin` to `end`."""
    low, high = (read.from_version, end) if read.forward else (begin, read.from_version)
    if low <= high and low < first_version:
        raise overtaken(read.stream, low, first_version, high)


async def rest_of_stream(
    read: ReadStream, page: StreamEvents, start: Send, bound: MemoryBound | None
) -> StreamEvents:
    """The first `page` of a read with all that follow it. The result ends at the version that it reports,
    whatever is appended meanwhile. If a deletion overtakes the read, it has the events that are left."""
    info, events, deleted = page.info, page.events, page.deleted
    while 0 < page.next_from <= info.current_version:
        if bound is not None:
            bound.add(page.events)
        read = _following(read, page.next_from)
        call, fetched = await _page_reaching(info.current_version, read, start)
        page = stream_events(fetched, call)
        if page.first_version > info.first_version:
            left = [event for event in events if event.version >= page.first_version]
            events, deleted = left, deleted + len(events) - len(left)
            first = min(page.first_version, info.current_version + 1)
            info = page.info if read.forward else info.beginning_at(first)
        events += [event for event in page.events if event.version <= info.current_version]
        deleted += page.deleted
    return StreamEvents(info, events, 0, deleted)


def _following[Read: PageRead](read: Read, next_from: int) -> Read:
    """The read of the next page."""
    if number := start_of(read):
        check_advance(*((number, next_from) if read.forward else (next_from, number)))
    return cast("Read", read_from(read, next_from))


async def _page_reaching(end: int, read: PageRead, start: Send) -> tuple[Call, Any]:
    """A page from a replica that has the number `end`, which an earlier page has reported. A local read may
    reach a replica that lags, and whose page would leave a hole."""
    call = await start(read)
    page: Page = await call.future
    if newest_of(page) >= end:
        return call, page
    if read.local:
        return await _page_reaching(end, read._replace(local=False), start)
    raise HistoryChanged(
        "the store lost events between two pages of this read, as in a restore; read again"
    )


async def collect[Events: (StreamEvents, PartitionEvents, TagEvents)](
    read: PageRead,
    start: Send,
    unpack: Callable[[Any, Call], Events],
    *,
    one_page: bool = False,
    bound: MemoryBound | None = None,
) -> Events:
    """Up to `read.limit` events from this read's page and the following ones, as one page. If a truncation
    overtakes a stream's read, the result has only the events that are left, so it has no hole.

    With `one_page`, it stops at the first page, unless the read has no filter and deletions have left that
    page empty: callers take such a page for the end.
    """
    events: list[Event] = []
    first, limit, end, deleted, history = read, read.limit, 0, 0, None
    while True:
        asked = read if one_page else read._replace(limit=min(limit - len(events), PAGE_EVENTS))
        call, page = await _page_reaching(end, asked, start)
        unpacked = unpack(page, call)
        if isinstance(page, StreamPage) and page.first_version > 1:
            left = [event for event in events if event.version >= page.first_version]
            events, deleted = left, deleted + len(events) - len(left)
        events += unpacked.events
        if isinstance(unpacked, TagEvents):  # the first page's, in case a restore came between two
            history = history if end else unpacked.history
            unpacked = replace(unpacked, history=history)
        end, deleted = end or newest_of(page), deleted + unpacked.deleted
        is_last = not page.next_from or (read.forward and page.next_from > end)
        is_emptied = not events and (page.slices or page.deleted) and not _is_filtered(read)
        is_enough = not is_emptied if one_page else len(events) >= limit
        if is_last or is_enough:
            if isinstance(unpacked, TagEvents) and isinstance(first, ReadTag) and limit == NO_LIMIT:
                newest = unpacked.last_number if first.forward else end
                unpacked = replace(unpacked, last_number=seen_up_to(first, newest, page.next_from))
            if (len(events), deleted) == (len(unpacked.events), unpacked.deleted):
                return unpacked
            return replace(unpacked, events=events[:limit], deleted=deleted)
        if bound is not None:
            bound.add(unpacked.events)
        read = _following(read, page.next_from)


async def search_page(start: Send, read: Search) -> Found:
    """One page of a read by label."""
    call = await start(read)
    try:
        page = await call.future
    except BaseException:
        del call  # it holds its error, whose traceback holds this frame and the search
        raise
    if (number := read.from_number) and page.next_from:
        check_advance(*((number, page.next_from) if read.forward else (page.next_from, number)))
    return Found.of(read, page, unpacked_events(page, call))


def _is_filtered(read: PageRead) -> bool:
    has_prefix = isinstance(read, ReadPartition) and (read.prefix or read.prefixes)
    return bool(read.types or read.not_types or has_prefix)


async def scan(
    partitions: Callable[[], Iterable[int]],
    first: ReadPartition,
    start: Send,
) -> AsyncGenerator[FetchedPage]:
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
            page: PartitionPage = await call.future
            end = end or page.last_position
            if page.next_from <= end:
                check_advance(position, page.next_from)
                todo.appendleft((page.partition, page.next_from, end))
            yield FetchedPage(call, page)
    finally:
        abandon(asked.call for asked in ahead)


async def events_of(
    pages: AsyncGenerator[FetchedPage],
) -> AsyncGenerator[Event]:
    """The events of pages, one by one."""
    async with aclosing(pages):
        async for call, page in pages:
            for event in wanted_of(page, call):
                yield event


async def without_calls(
    pages: AsyncGenerator[FetchedPage],
) -> AsyncGenerator[PartitionPage]:
    """The pages without their calls."""
    async with aclosing(pages):
        async for call, page in pages:
            yield checked(page, call)


async def list_streams(start: Send, first: ListStreams, partitions: Sequence[int]) -> list[StreamInfo]:
    """Merge the streams of these partitions into one sorted list."""
    merged = MergedStreams(first, partitions)
    while requests := merged.questions():
        merged.answered(await _pages(start, requests))
    return merged.streams


async def partition_stats(start: Send, request: ReadStats) -> PartitionStats:
    """Read every page of a partition's statistics, and add them up."""
    pages: list[StatsPage] = []
    while not pages or pages[-1].next_after:
        pages += await _pages(start, [request])
        request = request._replace(after=pages[-1].next_after)
    return total_of(request.partition, pages)


async def _pages(start: Send, requests: Sequence[ListStreams | ReadStats]) -> list[Any]:
    """Send these requests concurrently and return their pages."""
    calls: list[Call] = []
    try:
        for request in requests:
            calls.append(await start(request))
        pages = [await call.future for call in calls]
        for request, page in zip(requests, pages, strict=True):
            _check_page(request, page)
        return pages
    finally:
        abandon(calls)


def _check_page(request: ListStreams | ReadStats, page: StreamsPage | StatsPage) -> None:
    """Reject a page that does not advance, which would be requested forever."""
    advances = not page.next_after or page.next_after.encode() > request.after.encode()
    if page.partition != request.partition or not advances:
        raise UnreadableAnswer("a node answered with a page of streams that does not advance")


def check_advance(low: int, high: int) -> None:
    """Reject a page that does not advance, which would be read forever."""
    if low >= high:
        raise UnreadableAnswer("a node answered a read with a page that does not advance")


def abandon(calls: Iterable[Call]) -> None:
    """Cancel these calls and discard their results."""
    for call in calls:
        if not call.future.cancel() and not call.future.cancelled():
            call.future.exception()


async def timer_pages(send: Send, first: ReadTimers) -> AsyncGenerator[TimersPage]:
    """The pages of a partition's pending timers."""
    while True:
        page: TimersPage = await (await send(first)).future
        yield page
        if not page.next_after:
            return
        if page.next_after <= first.after:
            raise UnreadableAnswer("a node answered with a page of timers that does not advance")
        first = first._replace(after=page.next_after)
