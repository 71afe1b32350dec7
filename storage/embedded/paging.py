"""A repository's reads of several pages: a whole stream, and the partitions of a scan.

A read stops at the end that it saw first, whatever is appended meanwhile. A stream's iteration never leaves
a hole: it raises `EventsDeleted` if events are deleted ahead of it.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable

from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.errors import NotFound, overtaken
from allsource.storage.model.events import Event
from allsource.storage.model.reads import ordering
from allsource.storage.model.reads.pages import PageRead, ReadPartition, ReadStream
from allsource.storage.model.reads.subscriptions import EventSource, Span
from allsource.storage.ordered_reader import Read

type Fetch = Callable[[PageRead], Awaitable[list[Event]]]
"""Returns a page, which is shorter than the read's limit only at the end."""
type Describe = Callable[[], Awaitable[StreamInfo]]
"""Returns the current metadata of the stream that is being read."""
type Newest = Callable[[EventSource], Awaitable[int]]
"""Returns the newest number of a source."""


async def whole_stream(read: ReadStream, fetch: Fetch, describe: Describe) -> AsyncGenerator[Event]:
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


def partition_spans(read: ReadPartition, fetch: Fetch, newest: Newest) -> Read:
    """The reads of a merge. `read` is the template for every partition's read."""
    ends: dict[int, int] = {}

    async def read_span(wanted: ordering.Fetch) -> list[Span]:
        partition, first, limit = wanted
        source = EventSource("partition", partition)
        if first > ends.get(partition, 0):
            ends[partition] = await newest(source)
        if first > (end := ends[partition]):
            return [Span(first, first, end, [])]
        events = await fetch(read._replace(partition=partition, from_position=first, limit=limit))
        last = events[-1].position if events else 0
        if len(events) < limit:
            last = end = max(last, end)
        elif last >= end:  # there may be newer events, so `end` does not show that this is the last page
            end = ends[partition] = await newest(source)
        return [Span(first, last + 1, end, events)]

    return read_span
