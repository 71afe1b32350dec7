"""Pages of a partition's streams, and of statistics about them.

Listing a stream reads its newest slice, which takes about ten microseconds, so these pages have their own
size limit.
"""

from __future__ import annotations

from typing import Protocol

from allsource.cluster.protocol.listing import limit_of, rows_of
from allsource.cluster.protocol.requests import ListStreams, ReadStats, StatsPage, StreamsPage
from allsource.node.requests.read.committed import info_of
from allsource.node.requests.read.runs import Slices
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.deletions import DeletionViews, listed
from allsource.storage.model.log import StreamHead
from allsource.storage.model.partition import OWN, POLICY_STREAM

STREAMS_MAX = 500
"""The most streams that one page examines."""


class Log(Slices, Protocol):
    """The part of `Storage` that listings need."""

    def streams(
        self, partition: int, *, prefix: str = "", after: str = "", limit: int = 1000
    ) -> list[tuple[str, StreamHead]]: ...


class Listing:
    """Serves `ListStreams` and `ReadStats` from what is committed up to log index `bound`."""

    def __init__(self, log: Log, deletions: DeletionViews) -> None:
        self._log = log
        self._deletions = deletions

    def streams(self, request: ListStreams, bound: int) -> StreamsPage:
        """A page of streams, ordered by name."""
        found, next_after = self._page(
            request.partition, request.prefix, request.after, limit_of(request), bound
        )
        return StreamsPage(request.partition, rows_of(request, found), next_after)

    def stats(self, request: ReadStats, bound: int) -> StatsPage:
        """Statistics over one page of streams."""
        found, next_after = self._page(request.partition, "", request.after, STREAMS_MAX, bound)
        versions = [info.current_version - info.first_version + 1 for info in found]
        updates = [info.updated_us for info in found]
        return StatsPage(
            request.partition,
            len(found),
            sum(versions),
            max(versions, default=0),
            min(updates, default=0),
            max(updates, default=0),
            next_after,
        )

    def _page(
        self, partition: int, prefix: str, after: str, limit: int, bound: int
    ) -> tuple[list[StreamInfo], str]:
        limit = max(1, min(limit, STREAMS_MAX))
        heads = self._log.streams(partition, prefix=prefix, after=after, limit=limit)
        infos = [info_of(self._log, partition, stream, head, bound) for stream, head in heads]
        next_after = heads[-1][0] if len(heads) == limit else ""
        found = [info for info in infos if info is not None]
        if (view := self._deletions.at(partition, bound)) is not None:
            found = listed(found, view.state_of, prefix)
        elif prefix[:1] != OWN:
            found = [info for info in found if info.stream != POLICY_STREAM]
        return found, next_after
