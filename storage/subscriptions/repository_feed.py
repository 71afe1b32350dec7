"""The subscription feed of a repository: reads, woken by the appends of this process.

Appends by other processes (PostgreSQL) send no notification, so the feed also polls every `poll_every_s`.

A repository's reads skip deleted events. The feed learns a source's newest number before it reads, so every
number up to that one that the read omits belongs to a deleted event.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import HistoryChanged, NotFound, Unavailable
from allsource.storage.model.events import Event
from allsource.storage.model.history import Lineage, current_history, lineage_details
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.reads.subscriptions import EventSource, Selection, Span

WAIT_S = 30.0
"""The long-poll timeout, after which the feed returns an empty span."""


class AppendNotifier:
    """Notifies waiting subscriptions of appends."""

    def __init__(self) -> None:
        self._next: asyncio.Event | None = None
        """None unless somebody has waited since the last append."""

    def notify(self) -> None:
        """Wake all waiters."""
        if self._next is not None:
            self._next.set()
            self._next = None

    async def wait(self, most_s: float) -> None:
        """Wait for the next append, or for `most_s` seconds."""
        self._next = self._next or asyncio.Event()
        with suppress(TimeoutError):
            async with asyncio.timeout(most_s):
                await self._next.wait()


class Sources(NamedTuple):
    """What the feed needs from a repository."""

    partition_count: Callable[[], int]
    read: Callable[[EventSource, int, int, bool], Awaitable[list[Event]]]
    """Reads from a number on, up to a limit, backward if the flag is set.
    Deletion records count as events."""
    newest: Callable[[EventSource], Awaitable[int]]
    """The newest number, even if that event is deleted."""
    history: Callable[[EventSource], int]
    """A source's current history, as of the last read."""
    lineage: Callable[[EventSource], Awaitable[Lineage]]
    """The forks of a source, by its own numbers."""
    refresh: Callable[[], Awaitable[None]]
    """Brings `history` and `lineage` up to date without a read."""
    check_not_moved: Callable[[], Awaitable[None]]
    """Raises `Rejected` if the store has moved to a cluster, so that no event will follow."""
    may_lag: bool = False
    """Whether the repository reads a copy that may lack acknowledged appends."""


async def require_history(
    source: EventSource, wanted: int, current: int, lineage: Callable[[EventSource], Awaitable[Lineage]]
) -> None:
    """Raise `HistoryChanged`, with the source's forks, unless a reader's history is the current one."""
    if wanted != current:
        details = lineage_details(await lineage(source))
        raise HistoryChanged(f"{source} continues in another history", **details)


class RepositoryFeed:
    """The spans of a repository (`subscription.Feed`)."""

    is_closed = False
    """Always false: a closed repository raises `StorageFault` itself."""

    def __init__(self, sources: Sources, appends: AppendNotifier, poll_every_s: float) -> None:
        self._sources = sources
        self._appends = appends
        self._poll_every_s = poll_every_s

    @property
    def partition_count(self) -> int:
        return self._sources.partition_count()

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
        loop = asyncio.get_running_loop()
        end = loop.time() + (WAIT_S if waits else 0.0)
        while (newest := await self.newest(source)) < first and loop.time() < end:
            await self._check_history(source, history)
            await self._appends.wait(self._poll_every_s)
        await self._check_history(source, history)
        if newest + 1 < first and self._sources.may_lag:
            raise Unavailable(f"this standby has {source} up to event {newest}, and not yet {first - 1}")
        if newest < first:  # the subscriber must learn if the source ends before `first`
            if waits:
                await self._sources.check_not_moved()
            return Span(first, first, newest, [])
        events = await self._sources.read(source, first, limit, False)
        await self._check_history(source, history)
        last = source.number_of(events[-1]) if events else 0
        newest = max(newest, last)
        following = (newest if len(events) < limit else last) + 1
        deleted = following - first - len(events)
        reached_us = events[-1].timestamp_us if events else 0
        if not selection.matches_all:
            events = [event for event in events if selection.matches(event)]
        return Span(first, following, newest, events, deleted, reached_us)

    async def newest(self, source: EventSource) -> int:
        return await self._sources.newest(source)

    async def lineage(self, source: EventSource, known: Lineage = ()) -> Lineage:
        await self._sources.refresh()
        if known and current_history(known) == self._sources.history(source):
            return known
        return await self._sources.lineage(source)

    async def _check_history(self, source: EventSource, history: int) -> None:
        await require_history(source, history, self._sources.history(source), self._sources.lineage)

    async def deletion_records(
        self, partition: int, version: int, limit: int, history: int
    ) -> tuple[list[Event], int]:
        source = EventSource("stream", partition, deletions_stream(partition, self.partition_count))
        records = await self._sources.read(source, version, limit, True)
        await self._check_history(EventSource("partition", partition), history)
        if not (records or version):
            raise NotFound(f"partition {partition} has no deletion records")
        return records, records[-1].version - 1 if len(records) == limit else 0

    async def time_at(self, source: EventSource, number: int) -> int:
        events = await self._sources.read(source, number, 1, False)
        return events[0].timestamp_us if events else NUMBER_MAX
