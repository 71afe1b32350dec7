"""The subscription feed of a repository: reads, woken by the appends of this process.

Appends by other processes (PostgreSQL) send no notification, so the feed also polls every `look_every_s`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from allsource.storage.model.errors import HistoryChanged, NotFound
from allsource.storage.model.events import Event
from allsource.storage.model.history import Fork, Lineage, current_history
from allsource.storage.model.subscriptions import Selection, Span, Track

WAIT_S = 30.0
"""The long-poll timeout, after which the feed returns an empty span."""


class AppendNotifier:
    """Notifies waiting subscriptions of appends."""

    def __init__(self) -> None:
        self._next = asyncio.Event()

    def tell(self) -> None:
        """Wake all waiters."""
        self._next.set()
        self._next = asyncio.Event()

    async def wait(self, most_s: float) -> None:
        """Wait for the next append, or for `most_s` seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(most_s):
                await self._next.wait()


class Repository(Protocol):
    """The read methods that the feed needs from a repository."""

    @property
    def partition_count(self) -> int: ...

    async def read_stream(
        self,
        entity_id: str,
        *,
        from_version: int | None = None,
        limit: int | None = 1000,
        backward: bool = False,
    ) -> list[Event]: ...

    async def read_tag(
        self, tag: str, *, from_number: int | None = None, limit: int | None = 1000, backward: bool = False
    ) -> list[Event]: ...

    async def read_partition(
        self,
        partition: int,
        *,
        from_position: int | None = None,
        limit: int | None = 1000,
        backward: bool = False,
    ) -> list[Event]: ...


class RepositoryFeed:
    """The spans of a repository (`subscription.Feed`)."""

    is_closed = False
    """Always false: a closed repository raises `StorageFault` itself."""

    def __init__(
        self,
        repository: Repository,
        news: AppendNotifier,
        look_every_s: float,
        lineage_of: Callable[[int], Lineage],
    ) -> None:
        """`lineage_of`: the lineage of a partition, by position."""
        self._lineage_of = lineage_of
        self._repository = repository
        self._news = news
        self._look_every_s = look_every_s

    @property
    def partition_count(self) -> int:
        return self._repository.partition_count

    async def follow(
        self, track: Track, first: int, selection: Selection, limit: int, *, waits: bool, history: int
    ) -> Span:
        if history != current_history(self._lineage_of(track.partition)):
            raise HistoryChanged(f"{track} continues in another history")
        loop = asyncio.get_running_loop()
        end = loop.time() + (WAIT_S if waits else 0.0)
        while not (found := await self._read(track, first, limit)) and loop.time() < end:
            await self._news.wait(self._look_every_s)
        if not found:  # the subscriber must learn if the track ends before `first`
            return Span(first, first, await self.newest(track), [])
        following = track.number_of(found[-1]) + 1
        newest = following - 1 if len(found) < limit else following  # a full page: there may be more
        if not selection.matches_all:
            found = [event for event in found if selection.matches(event)]
        return Span(first, following, newest, found)

    async def newest(self, track: Track) -> int:
        found = await self._read(track, None, 1, backward=True)
        return track.number_of(found[0]) if found else 0

    async def lineage(self, track: Track, known: Lineage = ()) -> Lineage:
        forks = self._lineage_of(track.partition)
        return tuple([Fork(await self._number_at(track, after), history) for after, history in forks])

    async def _number_at(self, track: Track, position: int) -> int:
        """The number of the track's last event at or before a position of its partition."""
        low, high = 0, await self.newest(track)
        while low < high:
            middle = (low + high + 1) // 2
            if (await self._read(track, middle, 1))[0].position <= position:
                low = middle
            else:
                high = middle - 1
        return low

    async def time_at(self, track: Track, number: int) -> int:
        return (await self._read(track, number, 1))[0].timestamp_us

    async def _read(
        self, track: Track, first: int | None, limit: int, *, backward: bool = False
    ) -> list[Event]:
        events = self._repository
        if track.kind == "stream":
            try:
                return await events.read_stream(
                    track.name, from_version=first, limit=limit, backward=backward
                )
            except NotFound:
                return []
        if track.kind == "tag":
            return await events.read_tag(track.name, from_number=first, limit=limit, backward=backward)
        return await events.read_partition(
            track.partition, from_position=first, limit=limit, backward=backward
        )
