"""The route that reads the whole store in one order, a page at a time."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, NotRequired, TypedDict

from aiohttp import web
from msgspec import Meta

from allsource.cluster.protocol.requests import PartitionPage, ReadPartition, until_of
from allsource.cluster.protocol.subscriptions import read_of, span_of
from allsource.common.subscriptions.ordered import OrderedSubscription
from allsource.node.http import responses, shapes
from allsource.node.http.callers import admission_of, caller_of
from allsource.node.http.clock import advance_clock, clock_in
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.log_feed import LogFeed
from allsource.node.http.operations import NEEDS_LEADER, Operation, Parameter, Returns
from allsource.node.http.queries import DIRECTION, LIMIT, NOT_TYPES, PREFIXES, TIMEOUTS, TIMES, TYPES, Query
from allsource.node.http.submission import ServiceRoutes
from allsource.node.http.subscriptions.feed import FeedService, ordered_bytes
from allsource.storage.model.errors import AllsourceError, HistoryChanged, Unavailable
from allsource.storage.model.events import Event
from allsource.storage.model.reads.notices import only_notices, without_records
from allsource.storage.model.reads.ordering import BackwardMerge
from allsource.storage.model.reads.subscriptions import (
    Selection,
    read_cursor,
    selection_of,
    size_of,
    write_cursor,
)

BACKWARD_STEPS = 8
"""How often one backward request reads a partition at most."""


class LogPage(TypedDict):
    """A page of the whole store."""

    next_from: Annotated[
        str | None,
        Meta(description="The `from` of the next page. Reading backward, it is null at the beginning."),
    ]
    is_last: Annotated[
        bool, Meta(description="Whether the page reaches the end, or backward the beginning.")
    ]
    deleted: Annotated[int, Meta(ge=0, description="How many deleted events a forward page passes over.")]
    beginning: NotRequired[
        Annotated[str, Meta(description="Where `next_from` is null: the cursor of the beginning.")]
    ]
    events: list[shapes.StoredEvent]


_Page = tuple[list[Event], str | None, bool, int]
"""The events, `next_from`, `is_last` and `deleted`."""


@dataclass
class LogRoutes(ServiceRoutes):
    """The handler."""

    service: FeedService
    _feeds: set[LogFeed] = field(default_factory=set, init=False)
    """Those of the forward reads in progress."""

    @Operation(
        "GET /v1/log",
        "readLog",
        {200: Returns("The page.", LogPage, is_page=True)},
        errors=(*NEEDS_LEADER, HistoryChanged),
        parameters=(
            Parameter(
                "from",
                "query",
                "The `next_from` of the previous page, or the cursor of a subscription to all partitions.",
                {"type": "string"},
            ),
            LIMIT,
            DIRECTION,
            PREFIXES,
            *TIMES,
            TYPES,
            NOT_TYPES,
            *TIMEOUTS,
        ),
    )
    async def read_log(self, request: web.Request) -> web.Response:
        """Read a page of all partitions, merged so that every cause comes before its effects.

        Backward, it returns the newest events by timestamp. A page may have fewer events than `limit`, or
        none, without being the last.
        """
        query = Query(request)
        selection = selection_of(
            None, None, None, query.prefix(), query.types("type"), query.types("not_type")
        )._replace(since_us=max(0, query.moment("since") or 0), until_us=until_of(query.moment("until")))
        read = self._forward if query.choice("direction", "forward", "backward") else self._backward
        limit = query.limit(self.limits.read_events_max)
        ends = asyncio.get_running_loop().time() + query.timeout_ms(self.limits) / 1000
        events, next_from, is_last, deleted = await read(
            request, selection, query.text("from"), limit, ends
        )
        advance_clock(request, max([clock_in(request), *(event.timestamp_us for event in events)]))
        form = responses.form_of(request)
        fields = {"next_from": next_from, "is_last": is_last, "deleted": deleted}
        if next_from is None:
            fields["beginning"] = write_cursor(dict.fromkeys(selection.sources(self.partitions), 1))
        render = partial(responses.events_body, form, fields, events)
        body = await connection_context_of(request).work(size_of(events) // 2, render)
        return responses.answer(body, form, headers=responses.link_header(request, form, next_from))

    def _share_of(self, limit: int) -> int:
        """How many events to ask a partition for at once: twice its share of a page."""
        return min(limit, 2 * limit // self.partitions + 4)

    def _likely_share(self, limit: int) -> int:
        """The first read of a partition, which suffices for most. What the page does not take is wasted."""
        mean = limit / self.partitions
        return int(mean + 1.5 * mean**0.5) + 2

    async def _forward(
        self, request: web.Request, selection: Selection, after: str, limit: int, ends: float
    ) -> _Page:
        """A page is the beginning of an ordered subscription."""
        caller, selection = caller_of(request), selection._replace(ordered=True)
        self.admission.check(caller.user, read_of(selection.sources(self.partitions)[0], 1, selection, 1))
        admission = admission_of(request, self.admission, self.service)
        context = connection_context_of(request)
        feed = LogFeed(
            self.service,
            self.partitions,
            context,
            admission,
            selection,
            least_page=self._likely_share(limit),
        )
        held_bytes = ordered_bytes(context.budget.bytes_max, self.partitions, len(self._feeds))
        reader = OrderedSubscription(
            feed, selection, after=after, page=self._share_of(limit), prefetch_bytes=held_bytes
        )
        reader.reads_ahead = False  # the page usually ends before a partition's second read is needed
        reader.separates_deleted = True  # so that a page counts only those that it passes
        reader.counts_all_deleted = True  # as every other read does
        reader.on_waiting = lambda partitions: None
        events: list[Event] = []
        size, is_last = 0, False
        self._feeds.add(feed)
        try:
            async with reader:
                began = reader.cursor
                try:
                    async with asyncio.timeout_at(ends):
                        while not is_last and len(events) < limit and size < self.limits.read_bytes_max:
                            delivery = await reader.next_delivery()
                            assert delivery is not None  # only this block closes the reader
                            taken = delivery.events[: limit - len(events)]
                            events, size = events + taken, size + size_of(taken)
                            for event in taken:
                                reader.passed_event(event)
                            if len(taken) == len(delivery.events):
                                reader.passed_all(delivery)
                                feed.sent(delivery.ends)
                                is_last = reader.is_caught_up
                except TimeoutError:
                    if reader.cursor == began:
                        raise reader.trouble or _timed_out() from None
                cursor, deleted = reader.cursor, reader.deleted
                # A count that is too high is better than no page.
                with suppress(TimeoutError, AllsourceError):
                    async with asyncio.timeout_at(ends):
                        deleted -= await feed.counted_early(cursor) if deleted else 0
                caller.check_again()
                return events, cursor, is_last, max(0, deleted)
        finally:
            self._feeds.discard(feed)
            feed.close()

    async def _backward(
        self, request: web.Request, selection: Selection, before: str, limit: int, ends: float
    ) -> _Page:
        sources, loop = selection.sources(self.partitions), asyncio.get_running_loop()
        cursor = read_cursor(before, sources) if before else {}
        befores = {source.partition: cursor.get(source, 0) for source in sources}
        merge = BackwardMerge(befores, limit, self.limits.read_bytes_max)

        async def read(partition: int, last: int, most: int) -> None:
            asked = read_of(sources[partition], last, selection, most, waits=False)
            assert isinstance(asked, ReadPartition)
            left_ms = max(1, int(1000 * (ends - loop.time())))
            page = await self.call(
                request, asked._replace(forward=False, local=False), PartitionPage, left_ms
            )
            size = sum([piece.chunk.raw_size for piece in page.slices])
            events = span_of(
                page, await connection_context_of(request).work(size, page.events), 0, selection
            ).events
            if selection.hides_records:
                events = without_records(events, partition, self.partitions)
            elif selection.notices:
                events = only_notices(events)
            merge.add(partition, events, page.next_from)

        for step in self.rounds(request, BACKWARD_STEPS):
            most = limit - len(merge.events) if step else self._share_of(limit)
            await asyncio.gather(*[read(partition, last, most) for partition, last in merge.wanted()])
            merge.release()
        firsts = {sources[partition]: first for partition, first in merge.positions.items()}
        is_last = set(firsts.values()) == {1}
        return merge.events, None if is_last else write_cursor(firsts), is_last, 0


def _timed_out() -> Unavailable:
    return Unavailable("not every partition responded in time, and an ordered read needs all of them")
