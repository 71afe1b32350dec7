"""`ClientStatistics`: which streams there are, and figures over them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from allsource.client import arguments, paging
from allsource.client.arguments import Consistency
from allsource.client.calls import Call
from allsource.client.errors import UnreadableAnswer
from allsource.client.lifecycle import ClientLife
from allsource.cluster.protocol.listing import MergedStreams
from allsource.cluster.protocol.requests import ListStreams, ReadStats, StatsPage, StreamsPage
from allsource.storage.model.answers import PartitionStats, StreamInfo
from allsource.storage.model.partition import partitions_of


class ClientStatistics(ClientLife):
    """The calls of a `Client` that take several pages and answer with one thing."""

    async def list_streams(
        self,
        *,
        partition: int | None = None,
        prefix: str = "",
        after: str = "",
        limit: int | None = 1000,
        consistency: Consistency = "linearizable",
        timeout_s: float | None = None,
    ) -> list[StreamInfo]:
        """List up to `limit` streams (None: all) with this `prefix` that sort after `after`, of one
        partition or of all. They are ordered by the UTF-8 bytes of their names.

        `consistency` is as in `read_stream`.
        """
        first = arguments.streams_list(prefix, after, limit, consistency=consistency)
        deadline = _Deadline(arguments.timeout(timeout_s, self._timeout_s))
        count = self._open_dispatcher().map.partitions
        if partition is not None:
            arguments.check_partition(partition, count)
        merged = MergedStreams(first, partitions_of(prefix, count) if partition is None else [partition])
        while questions := merged.questions():
            merged.answered(await self._answers(questions, deadline))
        return merged.streams

    async def partition_stats(
        self,
        partition: int,
        *,
        consistency: Consistency = "linearizable",
        timeout_s: float | None = None,
    ) -> PartitionStats:
        """Return statistics of a partition and its streams. The node scans them page by page."""
        asked = ReadStats(partition, local=arguments.is_local(consistency))
        deadline = _Deadline(arguments.timeout(timeout_s, self._timeout_s))
        arguments.check_partition(partition, self._open_dispatcher().map.partitions)
        pages: list[StatsPage] = []
        while not pages or pages[-1].next_after:
            pages += await self._answers([asked], deadline)
            asked = asked._replace(after=pages[-1].next_after)
        return _put_together(partition, pages)

    async def _answers(
        self, questions: Sequence[ListStreams | ReadStats], deadline: _Deadline
    ) -> list[Any]:
        """Send these requests concurrently and return their pages."""
        calls: list[Call] = []
        try:
            for one in questions:
                calls.append(await self._start(one, one.partition, deadline.left_s(), local=one.local))
            pages = [await call.future for call in calls]
            for asked, page in zip(questions, pages, strict=True):
                _check_page(asked, page)
            return pages
        finally:
            paging.abandon(calls)


class _Deadline:
    """The shared deadline of a call that reads several pages."""

    def __init__(self, wait_s: float) -> None:
        self._at = asyncio.get_running_loop().time() + wait_s

    def left_s(self) -> float:
        return max(0.0, self._at - asyncio.get_running_loop().time())


def _check_page(asked: ListStreams | ReadStats, page: StreamsPage | StatsPage) -> None:
    """Reject a page that does not advance, which would be requested forever."""
    leads_on = not page.next_after or page.next_after.encode() > asked.after.encode()
    if page.partition != asked.partition or not leads_on:
        raise UnreadableAnswer("a node answered with a page of streams that does not advance")


def _put_together(partition: int, pages: Sequence[StatsPage]) -> PartitionStats:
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
