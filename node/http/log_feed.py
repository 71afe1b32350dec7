"""The feed of one page of `GET /v1/log`, which also corrects the page's count of deleted events.

A filter hides where the deleted events of a span are, so a reader counts them all at the span's first gap.
If the page ends inside the span, the next page counts some of them again.
"""

import asyncio
from bisect import bisect_left, bisect_right
from functools import cached_property
from typing import NamedTuple

from allsource.node.http.subscriptions.feed import ServiceFeed
from allsource.storage.model.reads.subscriptions import EventSource, Selection, Span, read_cursor


class _Counted(NamedTuple):
    """A filtered span with deleted events."""

    first: int
    next: int
    positions: list[int]
    """Those of its events."""
    deleted: int
    history: int

    def is_partly_passed(self, cursor: int) -> bool:
        """Whether the cursor is inside the span, and after an absent position."""
        return cursor < self.next and bisect_left(self.positions, cursor) < cursor - self.first


class LogFeed(ServiceFeed):
    """A `ServiceFeed` that remembers its spans with deleted events."""

    @cached_property
    def _counted(self) -> dict[EventSource, list[_Counted]]:
        return {}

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
        span = await super().follow(source, first, selection, limit, waits=waits, history=history)
        # The reader has dropped a span that it reads again.
        counted = [each for each in self._counted.get(source, ()) if each.next <= first]
        if span.deleted and not selection.matches_all:
            positions = [event.position for event in span.events]
            counted.append(_Counted(first, span.next, positions, span.deleted, history))
        self._counted[source] = counted
        return span

    async def counted_early(self, cursor: str) -> int:
        """How many deleted events after the cursor the reader has counted. It reads at most one span of
        each partition again."""
        nexts = read_cursor(cursor, self._selection.sources(self.partition_count))
        return sum(
            await asyncio.gather(
                *[
                    self._deleted_after(source, span, nexts[source])
                    for source, spans in self._counted.items()
                    for span in spans
                    if span.is_partly_passed(nexts[source])
                ]
            )
        )

    async def _deleted_after(self, source: EventSource, span: _Counted, cursor: int) -> int:
        """A read that ends with the last event up to the cursor counts the earlier ones."""
        first, deleted = span.first, span.deleted
        while (count := bisect_right(span.positions, cursor) - bisect_left(span.positions, first)) > 0:
            passed = await super().follow(
                source, first, self._selection, count, waits=False, history=span.history
            )
            if passed.next == first:
                return 0
            first, deleted = passed.next, deleted - passed.deleted
        return max(0, deleted)
