"""Finds the events that an ordered group gets after an event with a later timestamp.

If the nodes' clocks differ, timestamps step back. A handler's cancellation for such an event must not count
as made because the group has made one for a "later" event (`storage.model.timer_causes`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from allsource.client.consuming.store import ConsumerStore
from allsource.storage.model.events import Event
from allsource.storage.model.groups import is_bookkeeping
from allsource.storage.model.pages import ReadPartition
from allsource.storage.model.subscriptions import Selection

_PAGE = 64


class LateEvents:
    """For a member that starts after these `positions`, by partition."""

    def __init__(self, store: ConsumerStore, selection: Selection, positions: Sequence[int]) -> None:
        self._store, self._selection, self._positions = store, selection, positions
        self._newest: tuple[int, int, int] | None = None
        self._late: set[tuple[int, int, int]] = set()

    async def begin(self, events: Sequence[Event]) -> None:
        """Take the next delivery. Raises the errors of a read, and may then be repeated."""
        self._late = set()
        for point in map(_point_of, events):
            if self._newest is None:
                handled = [self._last_since(number, point[0]) for number in range(len(self._positions))]
                self._newest = max([point, *filter(None, await asyncio.gather(*handled))])
            if point < self._newest:
                self._late.add(point)
            else:
                self._newest = point

    def has_any(self, events: Iterable[Event]) -> bool:
        """Whether one of these events of the current delivery is late."""
        return bool(self._late) and not self._late.isdisjoint(map(_point_of, events))

    async def _last_since(self, partition: int, since_us: int) -> tuple[int, int, int] | None:
        """The last event that earlier members have handled in the partition, unless it is older."""
        position, wanted = self._positions[partition], self._selection
        read = ReadPartition(partition, limit=_PAGE, forward=False, types=wanted.types, since_us=since_us)
        while position > 0:
            page = await self._store._read_page(read.among(wanted.prefix)._replace(from_position=position))
            for event in page.events:
                if wanted.matches(event) and not is_bookkeeping(event.stream, event.type):
                    return _point_of(event)
            position = page.next_from
        return None


def _point_of(event: Event) -> tuple[int, int, int]:
    return event.timestamp_us, event.partition, event.position
