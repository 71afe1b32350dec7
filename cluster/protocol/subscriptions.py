"""Translates between a subscription's sources and spans and the protocol's reads and pages."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable

from allsource.cluster.protocol.requests import TYPES_MAX, PageRead, PartitionPage, ReadPartition
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import HistoryChanged, NotFound, Overloaded, Unavailable
from allsource.storage.model.events import Event
from allsource.storage.model.history import Lineage, current_history, lineage_in
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.reads.pages import Page as Page
from allsource.storage.model.reads.pages import newest_of as newest_of
from allsource.storage.model.reads.subscriptions import EventSource, Selection, Span
from allsource.storage.model.stream_names.prefixes import prefix_fields


class ClusterFeed(ABC):
    """The part of a `common.subscriptions.Feed` that finds a place in a cluster's events. The feeds of the
    client and of the HTTP API differ only in how they send a read."""

    @abstractmethod
    async def _read_event(self, source: EventSource, number: int, history: int | None = None) -> Page:
        """A linearizable read of one event from this number on, among those that the user may see. With a
        `history`, it fails unless that is the current one."""

    async def newest(self, source: EventSource) -> int:
        """A read past the end returns the newest number."""
        try:
            return newest_of(await self._read_event(source, NUMBER_MAX))
        except NotFound as missing:
            return deleted_at(missing)

    async def lineage(self, source: EventSource, known: Lineage = ()) -> Lineage:
        """A read that names another history than the current one fails with the lineage."""
        try:
            await self._read_event(source, NUMBER_MAX, current_history(known))
        except HistoryChanged as changed:
            return lineage_in(changed.details)
        except NotFound:
            pass
        return known

    async def time_at(self, source: EventSource, number: int) -> int:
        """Deletion records count as events, because the events that they deleted are older."""
        while True:
            try:
                page = await self._read_event(source, number)
            except NotFound:
                return NUMBER_MAX
            if page.slices:
                return page.slices[0].timestamp_us
            if not number < page.next_from <= newest_of(page):
                return NUMBER_MAX
            number = page.next_from


def read_of(
    source: EventSource,
    first: int,
    selection: Selection,
    limit: int,
    *,
    waits: bool = True,
    history: int | None = None,
) -> PageRead:
    """A local read of the source from `first` on. With `waits`, it is a long poll. With a `history`, it
    fails unless that is the current one.

    An ordered reader's read is linearizable unless it waits, because a replica may lack a cause.
    """
    not_types = selection.not_types[:TYPES_MAX]  # `span_of` applies the whole filter
    if source.kind != "partition":
        return source.read(first, limit)._replace(
            types=selection.types, not_types=not_types, local=True, waits=waits, history=history
        )
    prefix, prefixes = prefix_fields(selection.prefix)
    return ReadPartition(  # in one step: an ordered reader builds thousands a second
        source.partition,
        first,
        limit,
        prefix=prefix,
        prefixes=prefixes,
        types=selection.types,
        not_types=not_types,
        since_us=selection.since_us,
        until_us=selection.until_us,
        local=waits or not selection.ordered,
        waits=waits,
        history=history,
        notices=selection.notices,
        ordered=selection.ordered,
    )


def read_of_records(partition: int, partitions: int, version: int, limit: int, history: int) -> PageRead:
    """The read for `Feed.deletion_records`. The role `read` allows only this direction, and no filter."""
    source = EventSource("stream", partition, deletions_stream(partition, partitions))
    return source.read(version, limit, forward=False)._replace(local=False, history=history)


async def fetch[T](ask: Callable[[PageRead], Awaitable[T]], read: PageRead) -> T:
    """The response to a read from `read_of`. `ask` sends one read.

    Stored events are read linearizably, because a replica may lack an acknowledged deletion (checker 11).
    Any replica serves them if no leader does. A long poll needs no leader: it follows a read that reached
    the end, so its events are newer than every deletion from before that read.
    """
    if read.local and not read.waits:
        try:
            return await ask(read._replace(local=False))
        except Overloaded:  # there is a leader, and the subscription retries
            raise
        except Unavailable:
            pass
    return await ask(read)


def deleted_at(missing: NotFound) -> int:
    """The last version of a stream that was not found; 0 if it never had events."""
    version: int = missing.details.get("deleted_at", 0)
    return version


def span_of_missing(missing: NotFound, first: int) -> Span:
    """The span from `first` on of a stream that was not found: all its events are deleted."""
    newest = deleted_at(missing)
    following = max(first, newest + 1)
    return Span(first, following, newest, [], following - first)


def span_of(page: Page, events: list[Event], first: int, selection: Selection) -> Span:
    """The span that a page covers, given its `events` and the number `first` at which the read started. A
    page that ends before `first` comes from a lagging replica."""
    newest = newest_of(page)
    if not selection.matches_all:  # a node filters only whole chunks
        events = [event for event in events if selection.matches(event)]
    reached_us = page.reached_us if isinstance(page, PartitionPage) else 0
    return Span(first, max(first, page.next_from or newest + 1), newest, events, page.deleted, reached_us)
