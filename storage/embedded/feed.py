"""The subscription feed of a local engine: reads, woken by the appends of this process.

Appends by other processes (PostgreSQL) send no notification, so the feed also polls every `poll_every_s`.

An engine's reads skip deleted events. The feed learns a source's newest number before it reads, so every
number up to that one that the read omits belongs to a deleted event.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Protocol

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import HistoryChanged, NotFound, Unavailable
from allsource.storage.model.events import Event
from allsource.storage.model.history import Lineage, current_history, lineage_details
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.reads.pages import PageRead
from allsource.storage.model.reads.subscriptions import EventSource, Selection, Span

WAIT_S = 30.0
"""The long-poll timeout, after which the feed returns an empty span."""
PASSED_OVER_S = 1.0
"""A long poll returns this long after an event that its filter excludes, so that its cursor advances."""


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


class Sources(Protocol):
    """What the feed needs from a `LocalEngine`."""

    poll_every_s: float
    may_lag: bool

    @property
    def partition_count(self) -> int: ...

    async def events(self, read: PageRead, *, records: bool = False) -> list[Event]: ...

    async def newest(self, source: EventSource) -> int: ...

    def history_of(self, source: EventSource) -> int: ...

    async def lineage_of(self, source: EventSource) -> Lineage: ...

    async def refresh_history(self) -> None: ...

    async def check_not_moved(self) -> None: ...


async def require_history(
    source: EventSource, wanted: int, current: int, lineage: Callable[[EventSource], Awaitable[Lineage]]
) -> None:
    """Raise `HistoryChanged`, with the source's forks, unless a reader's history is the current one."""
    if wanted != current:
        details = lineage_details(await lineage(source))
        raise HistoryChanged(f"{source} continues in another history", **details)


class LocalFeed:
    """The spans of a local engine (`subscription.Feed`)."""

    is_closed = False
    """Always false: a closed engine raises `StorageFault` itself."""

    def __init__(self, sources: Sources, appends: AppendNotifier) -> None:
        self._sources = sources
        self._appends = appends

    @property
    def partition_count(self) -> int:
        return self._sources.partition_count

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
            await self._appends.wait(self._sources.poll_every_s)
        await self._check_history(source, history)
        if newest + 1 < first and self._sources.may_lag:
            raise Unavailable(f"this standby has {source} up to event {newest}, and not yet {first - 1}")
        if newest < first:  # the subscriber must learn if the source ends before `first`
            if waits:
                await self._sources.check_not_moved()
            return Span(first, first, newest, [])
        events = await self._read(source, first, limit, False)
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
        await self._sources.refresh_history()
        if known and current_history(known) == self._sources.history_of(source):
            return known
        return await self._sources.lineage_of(source)

    async def _check_history(self, source: EventSource, history: int) -> None:
        await require_history(source, history, self._sources.history_of(source), self._sources.lineage_of)

    async def deletion_records(
        self, partition: int, version: int, limit: int, history: int
    ) -> tuple[list[Event], int]:
        source = EventSource("stream", partition, deletions_stream(partition, self.partition_count))
        records = await self._read(source, version, limit, True)
        await self._check_history(EventSource("partition", partition), history)
        if not (records or version):
            raise NotFound(f"partition {partition} has no deletion records")
        return records, records[-1].version - 1 if len(records) == limit else 0

    async def time_at(self, source: EventSource, number: int) -> int:
        events = await self._read(source, number, 1, False)
        return events[0].timestamp_us if events else NUMBER_MAX

    async def _read(self, source: EventSource, first: int, most: int, backward: bool) -> list[Event]:
        """A source's events from the number `first` on, with its deletion records."""
        read = source.read(first, most, forward=not backward)._replace(local=True)
        try:
            return await self._sources.events(read, records=source.kind == "partition")
        except NotFound:
            return []
