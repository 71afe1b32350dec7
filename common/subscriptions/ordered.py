"""Ordered subscriptions: an `OrderedReader` over a `Feed`, with the retries, cursors and history checks of
every subscription."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

from allsource.common.subscriptions.subscription import Feed, Subscription
from allsource.storage.model.errors import HistoryChanged, InvalidRequest, Unavailable
from allsource.storage.model.reads.ordering import Fetch, OrderedMerge
from allsource.storage.model.reads.subscriptions import Delivery, EventSource, Selection, Span
from allsource.storage.ordered_reader import OrderedReader

_RESTART_S = 0.05
"""The pause before a subscription starts over, in case a lagging replica keeps reporting another
history."""

_log = logging.getLogger("allsource.reader")


class _StartOver(Exception):
    """A partition continues in another history, so what was fetched and not delivered may be lost."""


class OrderedSubscription(Subscription):
    """A subscription to all partitions that delivers every cause before its effects.

    Its cursors are those of any other subscription. A delivery, and so a batch, has events of several
    partitions. It has no spans: use `next_delivery` in place of `next_span`.
    """

    _reader: OrderedReader | None = None
    _begun_delivery: Delivery | None = None
    _reported_delivery: Delivery | None = None
    _reported_late: tuple[int, ...] = ()
    _follows = True
    """Whether it waits for new events."""
    reads_ahead = True
    """Clear it before opening to read a partition only when none of its events are buffered."""

    def resume(self) -> None:
        if not self.is_closed:
            self._trusted = set(self._sources) if self.trusts_cursor else set()
            self._start_at({source.partition: first for source, first in self._cursor.items()})

    def _start_at(self, firsts: dict[int, int]) -> None:
        merge = OrderedMerge(
            firsts, page=self._page, bytes_max=self.held_bytes_max, reads_ahead=self.reads_ahead
        )
        self._reader = OrderedReader(merge, self._read, self._poll if self._follows else None, self._report)
        self._unread = set(firsts)
        self._changed.set()

    async def _stop(self) -> None:
        reader, self._reader, self._begun_delivery = self._reader, None, None
        if reader is not None:
            await reader.close()

    @property
    def is_caught_up(self) -> bool:
        return self._reader is not None and self._reader.is_caught_up

    @property
    def waiting_for(self) -> tuple[int, ...]:
        reader = self._reader
        return () if reader is None else reader.late

    async def next_span(self) -> tuple[EventSource, Span]:
        raise InvalidRequest("an ordered subscription has no spans: iterate over it or over its batches")

    async def next_delivery(self) -> Delivery | None:
        if self.is_closed:
            return None
        if self._begun_delivery is not None:
            events, ends, _ = self._begun_delivery
            firsts = {partition: self._cursor[self._sources[partition]] for partition in ends}
            if firsts != ends:
                return Delivery(
                    [event for event in events if event.position >= firsts[event.partition]], ends
                )
        try:
            self._begun_delivery = await self._next_delivery()
        except InvalidRequest:
            if self.is_closed:
                return None
            raise
        return self._begun_delivery

    async def _next_delivery(self) -> Delivery:
        if self._reader is None:
            raise InvalidRequest("this subscription is not open: iterate over it within its `async with`")
        while True:
            while (reader := self._reader) is None:  # another task has paused or closed it
                if self.is_closed:
                    raise InvalidRequest("this subscription was closed")
                self._changed.clear()
                await self._changed.wait()
            try:
                delivery = await reader.peek()
            except _StartOver:
                await asyncio.sleep(_RESTART_S)
                if self._reader is reader:
                    self._start_at(reader.merge.positions)
                    await reader.close()
            except HistoryChanged as changed:
                await self._add_cursor(changed)
                raise
            except InvalidRequest:
                if self._reader is reader:
                    raise
            else:
                break
        if delivery.deleted and self._raises_on_deleted and delivery is not self._reported_delivery:
            self._reported_delivery = delivery
            [(partition, following)] = delivery.ends.items()
            source = self._sources[partition]
            raise self._deleted_error(
                source, Span(self._cursor[source], following, 0, [], delivery.deleted)
            )
        reader.pop()
        self.deleted += delivery.deleted
        return delivery

    # -- reading

    async def _read(self, fetch: Fetch) -> list[Span]:
        partition, first, limit = fetch
        source, is_first = self._sources[partition], partition in self._unread
        self._unread.discard(partition)
        history = self.history_of(source)
        try:
            span = await self._span(source, first, limit, waits=False, trusted=partition in self._trusted)
        except HistoryChanged:
            if is_first:
                raise
            raise _StartOver from None  # the lost events may not have been delivered
        self._trusted.discard(partition)
        if not is_first and self.history_of(source) != history:
            raise _StartOver  # positions that the merge knows to be committed may be used again
        return self._deliverable(source, span)

    async def _poll(self, fetch: Fetch) -> list[Span]:
        source = self._sources[fetch.partition]
        try:
            span = await self._span(source, fetch.first, fetch.limit, waits=True, trusted=False)
        except HistoryChanged:
            raise _StartOver from None
        return self._deliverable(source, span)

    async def _follow(
        self, source: EventSource, first: int, limit: int, *, waits: bool, trusted: bool
    ) -> Span:
        if not waits:
            return await super()._follow(source, first, limit, waits=False, trusted=trusted)
        # A round may have overtaken this poll, so its position must not decide whether a new history is
        # safe.
        history = self.history_of(source)
        return await self._feed.follow(source, first, self._selection, limit, waits=True, history=history)

    def _report(self, late: tuple[int, ...]) -> None:
        """Set `trouble` while reads are late, and report each change."""
        if late or self._reported_late:
            self.trouble = _waiting_error(late) if late else None
        if late == self._reported_late:
            return
        self._reported_late = late
        if self.on_waiting is not None:
            self.on_waiting(late)
        elif self.trouble is not None:
            _log.warning("%s", self.trouble.message)
        else:
            _log.info("the ordered reader continues")


def _waiting_error(partitions: Sequence[int]) -> Unavailable:
    """The error that says for which partitions an ordered reader waits."""
    named = f"partition{'s' * (len(partitions) > 1)} {', '.join(map(str, partitions))}"
    return Unavailable(
        f"an ordered reader waits for {named}: it can deliver no event until every partition has responded",
        partitions=list(partitions),
    )


def subscription_of(feed: Feed, selection: Selection, **options: Any) -> Subscription:
    """A `Subscription` with these arguments, which is ordered if its selection is."""
    return (OrderedSubscription if selection.ordered else Subscription)(feed, selection, **options)
