"""Lists streams and computes a partition's statistics, from several pages under one deadline."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeAlias

from allsource.client import paging
from allsource.client.calls import Call
from allsource.client.errors import UnreadableAnswer
from allsource.cluster.protocol.listing import MergedStreams
from allsource.cluster.protocol.requests import ListStreams, ReadStats, StatsPage, StreamsPage
from allsource.storage.model.answers import PartitionStats, StreamInfo

StartPage: TypeAlias = Callable[[ListStreams | ReadStats, float], Awaitable[Call]]
"""Sends the request for one page, with a timeout in seconds."""


async def list_streams(
    start: StartPage, first: ListStreams, partitions: Sequence[int], wait_s: float
) -> list[StreamInfo]:
    """Merge the streams of these partitions into one sorted list."""
    deadline = _Deadline(wait_s)
    merged = MergedStreams(first, partitions)
    while requests := merged.questions():
        merged.answered(await _pages(start, requests, deadline))
    return merged.streams


async def partition_stats(start: StartPage, request: ReadStats, wait_s: float) -> PartitionStats:
    """Read every page of a partition's statistics, and add them up."""
    deadline = _Deadline(wait_s)
    pages: list[StatsPage] = []
    while not pages or pages[-1].next_after:
        pages += await _pages(start, [request], deadline)
        request = request._replace(after=pages[-1].next_after)
    return _total(request.partition, pages)


async def _pages(
    start: StartPage, requests: Sequence[ListStreams | ReadStats], deadline: _Deadline
) -> list[Any]:
    """Send these requests concurrently and return their pages."""
    calls: list[Call] = []
    try:
        for request in requests:
            calls.append(await start(request, deadline.left_s()))
        pages = [await call.future for call in calls]
        for request, page in zip(requests, pages, strict=True):
            _check_page(request, page)
        return pages
    finally:
        paging.abandon(calls)


class _Deadline:
    """The shared deadline of a call that reads several pages."""

    def __init__(self, wait_s: float) -> None:
        self._at = asyncio.get_running_loop().time() + wait_s

    def left_s(self) -> float:
        return max(0.0, self._at - asyncio.get_running_loop().time())


def _check_page(request: ListStreams | ReadStats, page: StreamsPage | StatsPage) -> None:
    """Reject a page that does not advance, which would be requested forever."""
    advances = not page.next_after or page.next_after.encode() > request.after.encode()
    if page.partition != request.partition or not advances:
        raise UnreadableAnswer("a node answered with a page of streams that does not advance")


def _total(partition: int, pages: Sequence[StatsPage]) -> PartitionStats:
    streams = sum(page.stream_count for page in pages)
    events = sum(page.total_events for page in pages)
    some = [page for page in pages if page.stream_count]
    return PartitionStats(
        partition=partition,
        stream_count=streams,
        total_events=events,
        avg_events_per_stream=events / streams if streams else 0.0,
        max_events_per_stream=max((page.max_events_per_stream for page in some), default=0),
        oldest_update_us=min((page.oldest_update_us for page in some), default=None),
        newest_update_us=max((page.newest_update_us for page in some), default=None),
    )
