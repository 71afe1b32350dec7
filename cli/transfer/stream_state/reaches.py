"""Carries *reaches* through an export, so that a group repeats no change of a timer after the import
(rule 124).

A reach is the last event up to which a consumer group has cancelled or replaced the timers of one name. A
timer record identifies that event by its time and position, and an import changes both. So:

1. `ExportedEvents` converts each reach to the stream, version and id of the last exported event up to its
   time. That may be an earlier event, which is safe because a group handles a partition in order.
2. `ImportedEvents` looks that event up in the destination, and converts it back to a time and position.

Of several events with one timestamp, the export names the last, and `importer.causes` stores it last.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from uuid import UUID

from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.export_format.lines import ExportedReach
from allsource.client import AccessDenied, Client, Event
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.partition import SYSTEM_PREFIX
from allsource.storage.model.reads.subscriptions import Selection
from allsource.storage.model.timer_state.timer_causes import ALL_PARTITIONS
from allsource.storage.model.timer_state.timer_reaches import Reach, packed_reaches, reaches_in
from allsource.storage.model.timers import point_of
from allsource.storage.model.times import as_datetime

_PAGE_MAX = 1000


@dataclass(slots=True)
class _Search:
    """The times for which a partition was searched, in order, and the last event up to each."""

    times: list[int] = field(default_factory=list)
    events: list[Event | None] = field(default_factory=list)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class ExportedEvents:
    """Finds events of an export that ends at these `positions`, by partition."""

    def __init__(
        self,
        client: Client,
        selection: Selection,
        has_stream: Callable[[str], bool],
        positions: Mapping[int, int],
    ) -> None:
        self._client, self._selection, self._has_stream = client, selection, has_stream
        self._positions = positions
        self._searches: defaultdict[int, _Search] = defaultdict(_Search)

    def lacks_event_of(self, reaches: bytes) -> bool:
        """Whether one of these packed reaches refers to an event after the export's end."""
        return any(
            each.position > self._positions.get(each.event_partition, each.position)
            for each in reaches_in(reaches)
        )

    async def exported(self, reaches: bytes) -> tuple[ExportedReach, ...]:
        """Convert a stream's packed reaches for the export. A reach before all exported events is left
        out."""
        found = []
        for reach in reaches_in(reaches):
            is_for_all = reach.partition == ALL_PARTITIONS
            last = await self._last_until(reach.event_partition, reach.timestamp_us)
            # If the reach's own event is not exported, its nearest predecessor may be in any partition.
            if is_for_all and (last is None or last.timestamp_us < reach.timestamp_us):
                every = [await self._last_until(each, reach.timestamp_us) for each in self._positions]
                last = max(filter(None, every), key=_point_of, default=None)
            if last is not None:
                found.append(ExportedReach(reach.key, last.stream, last.version, last.uuid, is_for_all))
        return tuple(found)

    async def _last_until(self, partition: int, timestamp_us: int) -> Event | None:
        """The last exported event up to this time. No part of the partition is searched twice."""
        search = self._searches[partition]
        async with search.lock:
            times, events = search.times, search.events
            at = bisect_left(times, timestamp_us)
            # The result for a later time also holds for this one, unless its event lies between the two.
            if at < len(times) and ((later := events[at]) is None or later.timestamp_us <= timestamp_us):
                return later
            found = await self._last_between(partition, times[at - 1] + 1 if at else 0, timestamp_us)
            times.insert(at, timestamp_us)
            events.insert(at, found or (events[at - 1] if at else None))
            return events[at]

    async def _last_between(self, partition: int, since_us: int, timestamp_us: int) -> Event | None:
        """Search a partition backward for its last exported event between two times."""
        position, limit, selection = self._positions.get(partition, 0), 1, self._selection
        while position > 0:
            page = await self._client.read_partition(
                partition,
                from_position=position,
                limit=limit,
                backward=True,
                prefix=selection.prefix,
                types=selection.types,
                not_types=selection.not_types,
                since=as_datetime(since_us),
                until=as_datetime(timestamp_us),
            )
            for event in page.events:
                if event.stream[:1] != SYSTEM_PREFIX and self._has_stream(event.stream):
                    return event._replace(data=b"", metadata=b"")
            position, limit = page.next_from, min(8 * limit, _PAGE_MAX)
        return None


def _point_of(event: Event) -> bytes:
    """The event's time, partition and position, as bytes that sort by age."""
    return point_of(event.timestamp_us, event.partition, event.position)


class ImportedEvents:
    """Where the cluster has the events that exported reaches name."""

    def __init__(self, destination: Destination, *, has_same_partitions: bool) -> None:
        self._destination, self._has_same_partitions = destination, has_same_partitions
        self._found: dict[tuple[str, UUID], tuple[int, bytes]] = {}
        """By stream and id, the partition and the `_point_of` of each event."""

    async def find(self, exported: Iterable[ExportedReach]) -> None:
        """Look up the events that these reaches name."""
        wanted: dict[str, dict[UUID, int]] = {}
        for each in exported:
            wanted.setdefault(each.stream, {})[each.id] = each.version

        async def find_in(stream: str) -> None:
            with suppress(AccessDenied):
                await self._find_in(stream, wanted[stream])

        await for_each(wanted, find_in)

    async def _find_in(self, stream: str, versions: dict[UUID, int]) -> None:
        """Look for each id at its original version. After the first miss, scan the whole stream once."""

        def take(events: Iterable[Event]) -> None:
            for event in events:
                if versions.pop(event.uuid, None) is not None:
                    self._found[stream, event.uuid] = event.partition, _point_of(event)

        head = 0  # the stream's newest version
        for event_id, version in list(versions.items()):
            page, head = await self._destination.read(stream, version, 1)
            take(page)
            if event_id in versions:
                break
        # `take` has removed the ids that were found. If none is left, the range to scan is empty.
        async with aclosing(self._destination.events(stream, 1, head if versions else 0)) as events:
            async for event in events:
                take([event])
                if not versions:
                    return

    def has(self, exported: Collection[ExportedReach]) -> bool:
        """Whether `find` has found the events of all these reaches."""
        return all((each.stream, each.id) in self._found for each in exported)

    def reaches(self, exported: Iterable[ExportedReach]) -> bytes:
        """The reaches whose events were found, packed with the destination's times and positions."""
        reaches = []
        for each in exported:
            if found := self._found.get((each.stream, each.id)):
                is_for_one = self._has_same_partitions and not each.all_partitions
                partition, point = found
                reaches.append(Reach(each.key, partition if is_for_one else ALL_PARTITIONS, point))
        return packed_reaches(reaches)
