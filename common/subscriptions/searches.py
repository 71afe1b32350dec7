"""Searches by label that take several requests: `find`, and a tag's query.

Clients, repositories and the HTTP API supply a function that fetches one page. An error of any request
ends the search, so a result never lacks the events of an unavailable partition.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable

from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.events import Event
from allsource.storage.model.reads.finding import (
    FindEvents,
    Found,
    MergedFind,
    Search,
    TagEventList,
    seen_up_to,
)
from allsource.storage.model.reads.pages import ReadTag
from allsource.storage.model.reads.whole import MemoryBound

PAGE_EVENTS = 1000

type Fetch = Callable[[Search], Awaitable[Found]]
"""Reads one page."""


async def next_events(merge: MergedFind, fetch: Fetch) -> list[Event]:
    """Send one round of requests, and return the events that are then known to come next."""

    async def ask(read: FindEvents) -> None:
        merge.answered(read, await fetch(read))

    await for_each(merge.questions(), ask)
    return merge.take()


async def find(
    first: FindEvents, partition_count: Callable[[], int], page: int, fetch: Fetch
) -> AsyncGenerator[Event]:
    """Up to `first.limit` events in the order of `find`. The partitions are counted when the iteration
    begins, which is when a closed client or repository raises."""
    merge = MergedFind(first, partition_count(), page)
    while merge.questions():
        for event in await next_events(merge, fetch):
            yield event


async def read_matching(read: ReadTag, fetch: Fetch, bound: MemoryBound | None = None) -> TagEventList:
    """Up to `read.limit` events of a tag that match the read's query. A forward read continues at least to
    the end that its first page reported."""
    events, most = TagEventList(), read.limit
    found = await fetch(read._replace(limit=min(most, PAGE_EVENTS)))
    end, events.history = found.last_number, found.history
    events += found.events
    while len(events) < most and 0 < found.next_from <= end:
        if bound is not None:
            bound.add(found.events)
        limit = min(most - len(events), PAGE_EVENTS)
        found = await fetch(read._replace(from_number=found.next_from, limit=limit))
        events += found.events
    events.next_from = found.next_from
    events.last_number = seen_up_to(read, found.last_number if read.forward else end, found.next_from)
    return events
