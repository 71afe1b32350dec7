"""Counts and pages a group's parked events.

What is parked follows from all links in the group's parked streams, and there can be millions. So an index
remembers the parked positions of each stream, and reads only the links that are new. Each request still
reads every stream with the caller's grants, starting at the last known link. If that link has changed, as
after a restore, the positions are discarded.
"""

import asyncio
import heapq
from contextlib import aclosing
from datetime import datetime
from typing import NamedTuple

from allsource.storage.groups.group_records import (
    GroupReader,
    ParkedEvent,
    apply_link,
    links_that_count,
    parked_event,
)
from allsource.storage.model.errors import NotFound
from allsource.storage.model.stream_names.groups import parked_stream

POSITIONS_MAX = 500_000
"""How many positions an index remembers. Each takes about 100 bytes."""
_STREAM_POSITIONS = 5
"""The memory that a stream takes besides its positions, in positions."""


class _Known(NamedTuple):
    """A parked stream up to the link with this version and id."""

    version: int
    id: bytes
    parked: dict[int, int]
    """The version of the link of each parked position. It is never changed, because requests share it."""


class ParkedIndex:
    """The parked positions of the streams that were read most recently."""

    def __init__(self) -> None:
        self._known: dict[str, _Known] = {}
        self._size = 0

    async def count(self, store: GroupReader, stream: str) -> int:
        """The number of parked events in one of a group's parked streams."""
        return len(await self._parked(store, stream))

    async def page(
        self, store: GroupReader, group: str, partitions: int, after: tuple[int, int], limit: int
    ) -> list[tuple[ParkedEvent, datetime]]:
        """The first `limit` parked events after a partition and position, in that order, each with the
        time when it was parked."""
        streams = _streams_of(group, partitions)
        by_partition = await asyncio.gather(*[self._parked(store, stream) for stream in streams])
        links: list[tuple[str, int]] = []
        for partition, parked in enumerate(by_partition):
            later = (position for position in parked if (partition, position) > after)
            links += [
                (streams[partition], parked[position])
                for position in heapq.nsmallest(limit - len(links), later)
            ]
        reads = [store.read_stream(stream, from_version=version, limit=1) for stream, version in links]
        pages = await asyncio.gather(*reads)
        stored = (link for page in pages for link in page.events)
        return [(event, link.timestamp) for link in stored if (event := parked_event(link))]

    async def _parked(self, store: GroupReader, stream: str) -> dict[int, int]:
        known = self._known.get(stream)
        try:
            known = (known and await _updated(store, stream, known)) or await _read(store, stream)
        except NotFound:
            known = None
        self._forget(stream)
        if known is None:
            return {}
        self._known[stream] = known
        self._size += _STREAM_POSITIONS + len(known.parked)
        while self._size > POSITIONS_MAX:
            self._forget(next(iter(self._known)))
        return known.parked

    def _forget(self, stream: str) -> None:
        if known := self._known.pop(stream, None):
            self._size -= _STREAM_POSITIONS + len(known.parked)


async def _read(store: GroupReader, stream: str) -> _Known | None:
    """Read all links that count. None if there are none."""
    parked: dict[int, int] = {}
    last = None
    async for last in links_that_count(store, stream):
        apply_link(parked, last, last.version)
    return last and _Known(last.version, last.id, parked)


async def _updated(store: GroupReader, stream: str, known: _Known) -> _Known | None:
    """Apply the links after the known one. None if the stream no longer has that link."""
    parked = known.parked
    async with aclosing(store.stream(stream, from_version=known.version)) as links:
        last = await anext(links, None)
        if last is None or last.id != known.id:
            return None
        async for last in links:
            if parked is known.parked:
                parked = dict(parked)
            apply_link(parked, last, last.version)
    return _Known(last.version, last.id, parked)


def _streams_of(group: str, partitions: int) -> tuple[str, ...]:
    """The group's parked streams by partition."""
    return tuple(parked_stream(group, partition, partitions) for partition in range(partitions))
