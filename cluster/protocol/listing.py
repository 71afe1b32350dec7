"""Merges the paginated stream listings of several partitions into one sorted list.

The HTTP API and clients send all of `questions` in parallel, and pass the pages to `answered`. Streams are
spread evenly over the partitions, so a page from each that is somewhat larger than its share is nearly
always enough. Otherwise each further page is twice as large.

A listed stream has no field for its first version, and release 0.2 rejects further fields. So a caller
asks for first versions by adding `_WITH_FIRST_VERSIONS` to its `limit`, which a node of 0.2 only reads
as a large limit. The row of each truncated stream is then followed by a row that has the same name, the
first version in place of the current one, and no times.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from heapq import merge

from allsource.cluster.protocol.requests import ListStreams, StreamsPage
from allsource.storage.model.answers import StreamInfo

_PAGE_MARGIN = 8
"""The margin that is added to a partition's first page."""
_WITH_FIRST_VERSIONS = 0x4649_5253_5400_0000
_LIMIT_MAX = 0xFF_FFFF


def limit_of(request: ListStreams) -> int:
    """The number of streams that a request asks for."""
    return request.limit & _LIMIT_MAX if _wants_first_versions(request) else request.limit


def rows_of(request: ListStreams, infos: Iterable[StreamInfo]) -> tuple[StreamInfo, ...]:
    """The rows of the page that answers a request with these streams."""
    if not _wants_first_versions(request):
        return tuple(infos)
    rows = []
    for info in infos:
        rows.append(info)
        if info.first_version > 1:
            rows.append(StreamInfo(info.stream, info.partition, info.first_version, 0, 0))
    return tuple(rows)


def _wants_first_versions(request: ListStreams) -> bool:
    return request.limit & ~_LIMIT_MAX == _WITH_FIRST_VERSIONS


def _infos_in(page: StreamsPage) -> list[StreamInfo]:
    infos: list[StreamInfo] = []
    for row in page.streams:
        if infos and not row.updated_us and row.stream == infos[-1].stream:
            infos[-1] = infos[-1].beginning_at(row.current_version)
        else:
            infos.append(row)
    return infos


class MergedStreams:
    """One merged listing in progress. `first` is the template of the requests: its `limit` is the most
    streams to list, and its partition is ignored."""

    def __init__(self, first: ListStreams, partitions: Sequence[int]) -> None:
        self.streams: list[StreamInfo] = []
        """The streams known to come first, ordered by the UTF-8 bytes of their names."""
        share = min(first.limit, 2 * first.limit // len(partitions) + _PAGE_MARGIN)
        self._most = first.limit
        self._next = {one: first._replace(partition=one, limit=share) for one in partitions}
        """The next request for each partition that has more streams."""
        self._waiting: dict[int, list[StreamInfo]] = {}
        """Received streams that may sort after streams of other partitions that have not been received
        yet."""

    def questions(self) -> list[ListStreams]:
        """The requests to send now; empty when `streams` is complete."""
        if len(self.streams) >= self._most:
            return []
        return [
            asked._replace(limit=_WITH_FIRST_VERSIONS + min(asked.limit, _LIMIT_MAX))
            for partition, asked in self._next.items()
            if not self._waiting.get(partition)
        ]

    def answered(self, pages: Sequence[StreamsPage]) -> None:
        """Add the responses to all `questions`."""
        for page in pages:
            asked = self._next.pop(page.partition)
            self._waiting[page.partition] = _infos_in(page)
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
