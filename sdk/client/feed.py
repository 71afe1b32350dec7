"""The source of a client's subscriptions: reads of stored events, and then long polls.

A replica that lags waits until it has the requested events, so a subscription never goes backward. When a
node fails, the same read goes to another one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Protocol

from allsource.client.dispatch import Dispatcher
from allsource.client.pages import PartitionEvents, StreamEvents, TagEvents
from allsource.client.unpacking import events_of
from allsource.cluster.protocol.requests import WITH_NOTICES, PageRead
from allsource.cluster.protocol.subscriptions import (
    Page,
    deleted_at,
    fetch,
    history_token,
    lineage_from,
    read_of,
    span_of,
    span_of_missing,
)
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import NotFound, Unavailable
from allsource.storage.model.events import Event
from allsource.storage.model.history import Lineage
from allsource.storage.model.subscriptions import TYPES_MAX, Selection, Span, Track

WAIT_S = 30.0
"""The timeout of each read."""


class Reader(Protocol):
    """The methods of `Client` that find a subscription's starting point."""

    async def read_stream(
        self, stream: str, *, from_version: int | None = None, limit: int = 100, token: str = ""
    ) -> StreamEvents: ...

    async def read_tag(
        self, tag: str, *, from_number: int | None = None, limit: int = 100, token: str = ""
    ) -> TagEvents: ...

    async def read_partition(
        self,
        partition: int,
        *,
        from_position: int = 1,
        limit: int = 1000,
        prefix: str = "",
        not_types: Iterable[str] = (),
        token: str = "",
    ) -> PartitionEvents: ...


class ClientFeed:
    """A `storage.subscriptions.Feed` over a cluster. `dispatcher` returns the client's dispatcher, and
    raises `Unavailable` if the client is closed. `prefix` limits all reads to the subscribed streams,
    because the user may not be allowed to read others."""

    def __init__(self, dispatcher: Callable[[], Dispatcher], reader: Reader, prefix: str = "") -> None:
        self._dispatcher = dispatcher
        self._reader = reader
        self._prefix = prefix

    def among(self, prefix: str) -> ClientFeed:
        """Return a feed for the streams with this prefix."""
        return ClientFeed(self._dispatcher, self._reader, prefix)

    @property
    def partition_count(self) -> int:
        return self._dispatcher().map.partitions

    @property
    def is_closed(self) -> bool:
        try:
            return self._dispatcher().is_closed
        except Unavailable:
            return True

    async def follow(
        self, track: Track, first: int, selection: Selection, limit: int, *, waits: bool, history: int
    ) -> Span:
        has_too_many = len(selection.types) > TYPES_MAX  # then the node sends all, and `span_of` filters
        asked = selection._replace(types=()) if has_too_many else selection
        read = read_of(track, first, asked, limit, waits=waits, token=history_token(track, history))
        try:
            page, events = await fetch(partial(self._ask, track.partition), read)
        except NotFound as missing:
            return span_of_missing(missing, first)
        return span_of(page, events, first, selection)

    async def _ask(self, partition: int, read: PageRead) -> tuple[Page, list[Event]]:
        call = self._dispatcher().watch(read, partition, WAIT_S)
        try:
            page: Page = await call.future
        finally:
            call.future.cancel()  # the caller is gone, so do not retry at another node
        return page, events_of(page, call)

    async def newest(self, track: Track) -> int:
        """A read past the end returns the newest number."""
        return (await self._look(track, NUMBER_MAX))[0]

    async def lineage(self, track: Track, known: Lineage = ()) -> Lineage:
        return await lineage_from(partial(self._look, track, NUMBER_MAX), track, known)

    async def time_at(self, track: Track, number: int) -> int:
        """For a partition: the time of the first event with the prefix at or after this number."""
        _, events = await self._look(track, number)
        return events[0].timestamp_us if events else NUMBER_MAX

    async def _look(self, track: Track, number: int, token: str = "") -> tuple[int, list[Event]]:
        """The number of the track's newest event, and the first event from this number on that is not
        deleted. Deletion records count: the events that they deleted are older."""
        reader = self._reader
        if track.kind == "stream":
            try:
                stream = await reader.read_stream(track.name, from_version=number, limit=1, token=token)
            except NotFound as missing:
                return deleted_at(missing), []
            return stream.current_version, stream.events
        if track.kind == "tag":
            tag = await reader.read_tag(track.name, from_number=number, limit=1, token=token)
            return tag.last_number, tag.events
        while True:
            partition = await reader.read_partition(
                track.partition,
                from_position=number,
                limit=1,
                prefix=self._prefix,
                not_types=(WITH_NOTICES,),
                token=token,
            )
            if partition.events or not number < partition.next_from <= partition.last_position:
                return partition.last_position, partition.events
            number = partition.next_from
