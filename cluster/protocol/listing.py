"""Merges the paginated stream listings of several partitions into one sorted list.

The HTTP API and clients send all of `questions` in parallel, and pass the pages to `answered`. Streams are
spread evenly over the partitions, so a page from each that is somewhat larger than its share is nearly
always enough. Otherwise each further page is twice as large.

A node refuses a prefix that the user's grants cover only in part, and names that part. `granted_streams`
then lists it piece by piece, so that no page examines or names the streams of others.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from heapq import merge

from allsource.cluster.protocol.requests import ListStreams, StreamsPage
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.errors import AccessDenied, AllsourceError, NotFound, StreamDeleted

_PAGE_MARGIN = 8
"""The margin that is added to a partition's first page."""


class MergedStreams:
    """One merged listing in progress. `first` is the template of the requests: its `limit` is the most
    streams to list, and its partition is ignored."""

    def __init__(self, first: ListStreams, partitions: Sequence[int]) -> None:
        self.streams: list[StreamInfo] = []
        """The streams known to come first, ordered by the UTF-8 bytes of their names."""
        share = min(first.limit, 2 * first.limit // len(partitions) + _PAGE_MARGIN)
        self._most = first.limit
        self._next = {
            partition: first._replace(partition=partition, limit=share) for partition in partitions
        }
        """The next request for each partition that has more streams."""
        self._waiting: dict[int, list[StreamInfo]] = {}
        """Received streams that may sort after streams of other partitions that have not been received
        yet."""

    def questions(self) -> list[ListStreams]:
        """The requests to send now; empty when `streams` is complete."""
        if len(self.streams) >= self._most:
            return []
        return [asked for partition, asked in self._next.items() if not self._waiting.get(partition)]

    def answered(self, pages: Sequence[StreamsPage]) -> None:
        """Add the responses to all `questions`."""
        for page in pages:
            asked = self._next.pop(page.partition)
            self._waiting[page.partition] = page.infos()
            if page.next_after:
                limit = min(self._most, 2 * asked.limit)
                self._next[page.partition] = asked._replace(after=page.next_after, limit=limit)
        self._take()

    def _take(self) -> None:
        """Move to `streams` everything that no future page can precede."""
        known_to = min((asked.after.encode() for asked in self._next.values()), default=None)
        for info in merge(*self._waiting.values(), key=_place):
            if known_to is not None and _place(info) > known_to:
                break
            self.streams.append(info)
        for partition, waiting in self._waiting.items():
            self._waiting[partition] = [
                info for info in waiting if known_to is not None and _place(info) > known_to
            ]
        del self.streams[self._most :]


def granted_in(error: AllsourceError) -> list[tuple[str, bool]]:
    """The part of a refused prefix that the user may read, in order: names, and whether each is a prefix.
    No two overlap."""
    prefixes, streams = (error.details.get(key, ()) for key in ("granted_prefixes", "granted_streams"))
    return sorted([(name, True) for name in prefixes] + [(name, False) for name in streams])


async def granted_streams(
    first: ListStreams,
    list_all: Callable[[ListStreams], Awaitable[list[StreamInfo]]],
    look_up: Callable[[str], Awaitable[StreamInfo | None]],
) -> list[StreamInfo]:
    """The streams of a listing that the user may read. `look_up` returns None for a stream of a partition
    that is not listed. Raises `AccessDenied` if the grants cover nothing under the prefix."""
    try:
        return await list_all(first)
    except AccessDenied as error:
        if not (granted := granted_in(error)):
            raise
    found: list[StreamInfo] = []
    for name, is_prefix in granted:
        if not (left := first.limit - len(found)):
            break
        if is_prefix and (name > first.after or first.after.startswith(name)):
            found += await list_all(first._replace(prefix=name, limit=left))
        elif name > first.after:
            with suppress(NotFound, StreamDeleted):
                found += filter(None, [await look_up(name)])
    return found


def _place(info: StreamInfo) -> bytes:
    return info.stream.encode()
