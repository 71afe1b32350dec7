"""Keeps effects exactly once when a group with a table parks and replays events.

Parked events are listed in the cluster, as in any group. The table's position moves past an event after it
is listed there, so the event is not delivered again except by a replay.

A replayed event is behind that position, so its `advance` moves a second row, `GROUP/replay`, from 0 to the
event's position. The member then removes the event from the list and sets the row back to 0. A partition
replays one event at a time, so one row is enough. A successor that finds a position there completes these
two steps instead of calling the handler again.
"""

from __future__ import annotations

from allsource.client.consuming.claim import Claim
from allsource.client.consuming.parking import Parking
from allsource.client.consuming.tables import RetryingTable, replay_row
from allsource.storage.model.events import Event


class TableParking:
    """The table's side of one claim's parked events. Calls raise as `RetryingTable` and `Parking` do."""

    def __init__(self, table: RetryingTable, group: str, claim: Claim, parking: Parking) -> None:
        self._table = table
        self._group = group
        self._row = replay_row(group)
        self._partition, self._generation = claim.partition, claim.generation
        self._parking = parking
        self._is_open = False

    async def open(self) -> None:
        """Claim the replay row, and complete a predecessor's replay. Call it before anything is parked or
        replayed."""
        if self._is_open:
            return
        position = await self._table.fence(self._row, self._partition, self._generation) or 0
        for stream, positions in list(self._parking.by_stream.items()):
            if position in positions:
                await self._parking.replayed(stream, position)
        await self.end_replay()
        self._is_open = True

    async def is_handled(self, event: Event) -> bool:
        """Whether a handler has committed the event's effects, even if it raised afterwards."""
        return await self._table.position(self._group, self._partition) >= event.position

    async def move_past(self, event: Event) -> None:
        """Move the table's position past an event that is parked."""
        await self._table.begin(self._group, self._partition, self._generation, event.position)

    async def is_replayed(self, event: Event) -> bool:
        """As `is_handled`, for the replay in progress."""
        return await self._table.position(self._row, self._partition) == event.position

    async def end_replay(self) -> None:
        """Prepare the row for the next replay, once the cluster has recorded the last one."""
        await self._table.begin(self._row, self._partition, self._generation, 0)
