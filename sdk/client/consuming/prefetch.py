"""Bounds the events that a member has fetched and not handled.

A member may hold every partition, so each gets an equal part of `prefetch_bytes`. A quarter of that part
goes to each of: the page that is being handled, the pages that wait, the page that is being fetched, and
the events that are queued for `concurrency`. A page always has room for one event.
"""

from allsource.common.subscriptions.subscription import Feed
from allsource.storage.model.events import Event
from allsource.storage.model.history import Lineage
from allsource.storage.model.reads import subscriptions
from allsource.storage.model.reads.subscriptions import EVENT_BYTES_AT_FIRST, EventSource, Selection, Span

PREFETCH_BYTES = 64 << 20
_FIRST_EVENTS_MAX = 100
"""Enough to learn the size of a partition's events, and few to read again if they are very large."""


def stage_bytes(prefetch_bytes: int, partitions: int) -> int:
    """The budget of each of a partition's four stages."""
    return prefetch_bytes // partitions // 4


def size_of(event: Event) -> int:
    """The approximate memory use of an event."""
    return len(event.data) + len(event.metadata) + subscriptions.EVENT_BYTES


class BoundedFeed:
    """A `Feed` of one source whose spans have about `page_bytes`. A read can limit only the number of
    events, so the limit follows their recent size, and a span that is much too large is fetched again."""

    def __init__(self, feed: Feed, page_bytes: int) -> None:
        self._feed = feed
        self._page_bytes = page_bytes
        self._limit = max(1, min(page_bytes // EVENT_BYTES_AT_FIRST, _FIRST_EVENTS_MAX))
        self.newest, self.time_at = feed.newest, feed.time_at

    @property
    def partition_count(self) -> int:
        return self._feed.partition_count

    @property
    def is_closed(self) -> bool:
        return self._feed.is_closed

    async def lineage(self, source: EventSource, known: Lineage = ()) -> Lineage:
        return await self._feed.lineage(source, known)

    async def deletion_records(
        self, partition: int, version: int, limit: int, history: int
    ) -> tuple[list[Event], int]:
        return await self._feed.deletion_records(partition, version, limit, history)

    async def follow(
        self,
        source: EventSource,
        first: int,
        selection: Selection,
        limit: int,
        *,
        waits: bool,
        history: int,
    ) -> Span:
        while True:
            asked = min(limit, self._limit)
            span = await self._feed.follow(source, first, selection, asked, waits=waits, history=history)
            count, size = len(span.events), subscriptions.size_of(span.events)
            if count:
                self._limit = max(1, count * self._page_bytes // size)
            if count <= 1 or size <= self._page_bytes * 3 // 2:
                return span
            del span
