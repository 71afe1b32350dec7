"""The source of a client's subscriptions: reads of stored events, and then long polls.

A replica that lags waits until it has the requested events, so a subscription never goes backward. When a
node fails, the same read goes to another one.
"""

from collections.abc import Awaitable, Callable
from functools import partial

from allsource.client.call_tracking import CallTracker
from allsource.client.calls import Call
from allsource.client.unpacking import events_of
from allsource.cluster.protocol.requests import PageRead
from allsource.cluster.protocol.subscriptions import (
    ClusterFeed,
    Page,
    fetch,
    read_of,
    read_of_records,
    span_of,
    span_of_missing,
)
from allsource.storage.model.errors import NotFound, Unavailable
from allsource.storage.model.events import Event
from allsource.storage.model.reads.pages import TYPES_MAX
from allsource.storage.model.reads.subscriptions import EventSource, Selection, Span
from allsource.storage.model.stream_names.prefixes import Prefix

WAIT_S = 30.0
"""The timeout of each read."""


class ClientFeed(ClusterFeed):
    """A `common.subscriptions.Feed` over a cluster. `dispatcher` returns the client's dispatcher, and
    raises `Unavailable` if the client is closed. `send` sends a read as the client's own calls do. `prefix`
    limits all reads to the subscribed streams, because the user may not be allowed to read others."""

    def __init__(
        self,
        dispatcher: Callable[[], CallTracker],
        send: Callable[[PageRead], Awaitable[Call]],
        prefix: Prefix = "",
    ) -> None:
        self._dispatcher = dispatcher
        self._send = send
        self._prefix = prefix

    def among(self, prefix: Prefix, kind: type[ClientFeed] | None = None) -> ClientFeed:
        """Return a feed for the streams with this prefix, of the class `kind` if it is given."""
        return (kind or ClientFeed)(self._dispatcher, self._send, prefix)

    @property
    def partition_count(self) -> int:
        return self._dispatcher().partitions

    @property
    def is_closed(self) -> bool:
        try:
            return self._dispatcher().is_closed
        except Unavailable:
            return True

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
        has_too_many = len(selection.types) > TYPES_MAX  # then the node sends all, and `span_of` filters
        asked = selection._replace(types=()) if has_too_many else selection
        read = read_of(source, first, asked, limit, waits=waits, history=history)
        try:
            page, call = await fetch(partial(self._poll, source.partition), read)
        except NotFound as missing:
            return span_of_missing(missing.with_traceback(None), first)
        return self._span_of(page, call, first, selection)

    async def deletion_records(
        self, partition: int, version: int, limit: int, history: int
    ) -> tuple[list[Event], int]:
        read = read_of_records(partition, self.partition_count, version, limit, history)
        page, call = await self._poll(partition, read)
        return events_of(page, call), page.next_from

    def _span_of(self, page: Page, call: Call, first: int, selection: Selection) -> Span:
        return span_of(page, events_of(page, call), first, selection)

    async def _poll(self, partition: int, read: PageRead) -> tuple[Page, Call]:
        call = self._dispatcher().watch(read, partition, WAIT_S)
        try:
            return await call.future, call
        finally:
            call.future.cancel()  # the caller is gone, so do not retry at another node
            del call  # it holds its error, whose traceback holds this frame and the subscription

    async def _read_event(self, source: EventSource, number: int, history: int | None = None) -> Page:
        selection = Selection(prefix=self._prefix, notices=True)
        read = read_of(source, number, selection, 1, waits=False, history=history)
        page: Page = await (await self._send(read._replace(local=False))).future
        return page
