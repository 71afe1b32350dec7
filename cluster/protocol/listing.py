"""Merges the paginated stream listings of several partitions into one sorted list.

The HTTP API and clients send all of `questions` in parallel, and pass the pages to `answered`. Streams are
spread evenly over the partitions, so a page from each that is somewhat larger than its share is nearly
always enough. Otherwise each further page is twice as large.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import merge

from allsource.cluster.protocol.requests import ListStreams, StreamsPage
from allsource.storage.model.answers import StreamInfo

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


def _place(info: StreamInfo) -> bytes:
    return info.stream.encode()
