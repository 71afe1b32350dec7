"""Keeps a consumer group from repeating its changes of timers after an import (rule 124).

Suppose that a group cancelled the timer "remind" when it handled event E, and the timer was set again
later. After an import, the group handles E again, and must not cancel the new timer. So a stream remembers,
for each group and timer name, the last event for which the group has made a change: its *reach*, here E.
The group's changes for earlier events of E's partition count as made too. A reach covers all partitions if
the group is ordered and has batches, or if an import has changed the number of partitions.

A timer record identifies the event by its time and position, and an import changes both. So:

1. `ExportedEvents` converts each reach to the stream, version and id of the last exported event up to its
   time. That may be an earlier event, which is safe because a group handles a partition in order.
2. `ImportedEvents` looks that event up in the destination, and converts it back to a time and position.

Of several events with one timestamp, the export names the last, and `importer.causes` stores it last.
"""

import asyncio
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import aclosing, suppress
from typing import NamedTuple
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


class _Search(NamedTuple):
    """A finished search of a partition for its last exported event up to a time."""

    until_us: int
    event: Event | None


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
        self._searches: defaultdict[int, list[_Search]] = defaultdict(list)
        """By partition, sorted by time."""
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    def lacks_event_of(self, reaches: bytes) -> bool:
        """Whether one of these packed reaches refers to an event after the export's end."""
        return any(
            reach.position > self._positions[reach.event_partition]
            for reach in reaches_in(reaches)
            if reach.event_partition in self._positions
        )

    async def exported(self, reaches: bytes) -> tuple[ExportedReach, ...]:
        """Convert a stream's packed reaches, except those that precede all exported events."""
        found = []
        for reach in reaches_in(reaches):
            # `partition` is what the reach covers, and `event_partition` is where its event is stored.
            covers_all = reach.partition == ALL_PARTITIONS
            last = await self._last_until(reach.event_partition, reach.timestamp_us)
            # If the reach's own event is not exported, its nearest predecessor may be in any partition.
            if covers_all and (last is None or last.timestamp_us < reach.timestamp_us):
                candidates = [await self._last_until(each, reach.timestamp_us) for each in self._positions]
                last = max(filter(None, candidates), key=_point_of, default=None)
            if last is not None:
                found.append(ExportedReach(reach.key, last.stream, last.version, last.uuid, covers_all))
        return tuple(found)

    async def _last_until(self, partition: int, timestamp_us: int) -> Event | None:
        """The last exported event up to this time. No part of the partition is searched twice."""
        async with self._locks[partition]:
            searches = self._searches[partition]
            at = bisect_left(searches, timestamp_us, key=lambda search: search.until_us)
            # The result for a later time also holds for this one, unless its event lies between the two.
            if at < len(searches):
                event = searches[at].event
                if event is None or event.timestamp_us <= timestamp_us:
                    return event
            if at == 0:
                event = await self._last_between(partition, 0, timestamp_us)
            else:
                earlier = searches[at - 1]
                newer_event = await self._last_between(partition, earlier.until_us + 1, timestamp_us)
                event = newer_event or earlier.event
            searches.insert(at, _Search(timestamp_us, event))
            return event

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
        missing = set(versions)

        def examine(event: Event) -> None:
            if event.uuid in missing:
                missing.remove(event.uuid)
                self._found[stream, event.uuid] = event.partition, _point_of(event)

        for event_id, version in versions.items():
            page, newest_version = await self._destination.read(stream, version, 1)
            for event in page:
                examine(event)
            if event_id in missing:
                break
        if not missing:
            return
        async with aclosing(self._destination.events(stream, 1, newest_version)) as events:
            async for event in events:
                examine(event)
                if not missing:
                    return

    def spans_partitions(self, reach: ExportedReach) -> bool:
        """Whether the reach covers all partitions here, and so relies on the order of times across them."""
        return reach.all_partitions or not self._has_same_partitions

    def has(self, exported: Collection[ExportedReach]) -> bool:
        """Whether `find` has found the events of all these reaches."""
        return all((each.stream, each.id) in self._found for each in exported)

    def reaches(self, exported: Iterable[ExportedReach]) -> bytes:
        """The reaches whose events were found, packed with the destination's times and positions."""
        reaches = []
        for each in exported:
            if found := self._found.get((each.stream, each.id)):
                partition, point = found
                scope = ALL_PARTITIONS if self.spans_partitions(each) else partition
                reaches.append(Reach(each.key, scope, point))
        return packed_reaches(reaches)
