"""Keeps effects exactly once when a group with a table parks and replays events.

Parked events are listed in the cluster, as in any group. The table's position moves past an event after it
is listed there, so the event is not delivered again except by a replay.

A replayed event is behind that position, so its `advance` moves a second row, `GROUP/replay`, from 0 to the
event's position. The member then removes the event from the list and sets the row back to 0. A partition
replays one event at a time, so one row is enough. A successor that finds a position there completes these
two steps instead of calling the handler again.

A restore rolls the list back, but not the table. So the table has a copy of the list: a row
`GROUP/parked/POSITION/STREAM` for each event, and the row `GROUP/parked` with the history in which the two
agreed. Within that history, a claim corrects the copy from the list. In another, it corrects the list.
"""

from allsource.client.consuming.claim import Claim
from allsource.client.consuming.log import LOG
from allsource.client.consuming.options import replay_row
from allsource.client.consuming.parking import Parking
from allsource.client.read_models.retrying_table import RetryingTable
from allsource.client.read_models.tables import DISCARDED, OWED, REPLAYED, VOID
from allsource.storage.model.events import Event


class TableParking:
    """The table's side of one claim's parked events. `history` is that of the partition. Calls raise as
    `RetryingTable` and `Parking` do."""

    def __init__(
        self, table: RetryingTable, group: str, claim: Claim, parking: Parking, history: int
    ) -> None:
        self._table = table
        self._group = group
        self._row, self._copy = replay_row(group), f"{group}/parked"
        self._claim = claim
        self._partition, self._generation = claim.partition, claim.generation
        self._parking = parking
        self._history = history
        self._is_open = False

    async def reconcile(self) -> None:
        """Complete a predecessor's replay, and make the list and the table agree. Call it once, before any
        event is handled."""
        rows = await self._table.rows(self._copy, self._partition)
        if not rows and not self._parking.by_stream:
            return
        is_restored = rows.pop(self._copy, self._history) != self._history
        states: dict[tuple[int, str], int] = {}
        for name, state in rows.items():
            number, _, stream = name.removeprefix(f"{self._copy}/").partition("/")
            states[int(number), stream] = state
        listed = {
            (parked, stream) for stream, waiting in self._parking.by_stream.items() for parked in waiting
        }
        replayed = await self._table.fence(self._row, self._partition, self._generation)
        for position, stream in sorted(listed.union(states)):
            is_listed = (position, stream) in listed
            stored = states.get((position, stream), VOID)
            state = self._state(position, stored, replayed, is_listed=is_listed, is_restored=is_restored)
            if state != stored:
                await self._put(position, stream, state)
            if state == REPLAYED and (is_listed or position in self._parking.discarded):
                await self._parking.replayed(stream, position)
            elif state == DISCARDED and is_listed:
                await self._parking.discard_again(stream, position)
            elif state == OWED and not is_listed:
                LOG.get().warning(
                    "group %s: parking the event of stream %r at position %d of partition %d again",
                    self._group,
                    stream,
                    position,
                    self._partition,
                )
                await self._parking.park_again(stream, position)
        await self._open()

    def _state(
        self, position: int, stored: int, replayed: int | None, *, is_listed: bool, is_restored: bool
    ) -> int:
        """The state that an event's row must have. `replayed` is the position in the replay row."""
        if position > self._claim.position:  # it will be delivered again, as after a rebuild
            return VOID
        if position == replayed:
            return REPLAYED
        if stored == OWED and position in self._parking.discarded:
            return DISCARDED
        if stored == VOID and is_listed:
            return OWED
        if stored == OWED and not is_listed and not is_restored:  # dropped, or the group was deleted
            return VOID
        return stored

    async def open(self) -> None:
        """Claim the replay row. Call it before anything is parked."""
        if not self._is_open:
            await self._table.fence(self._row, self._partition, self._generation)
            await self._open()

    async def _open(self) -> None:
        await self._table.put_row(self._group, self._partition, self._generation, self._copy, self._history)
        await self.end_replay()
        self._is_open = True

    async def _put(self, position: int, stream: str, state: int) -> None:
        name = f"{self._copy}/{position}/{stream}"
        await self._table.put_row(self._group, self._partition, self._generation, name, state)

    async def is_handled(self, event: Event) -> bool:
        """Whether a handler has committed the event's effects, even if it raised afterwards."""
        return await self._table.position(self._group, self._partition) >= event.position

    async def move_past(self, event: Event) -> None:
        """Move the table's position past an event that is parked, unless an earlier claim has done so."""
        await self._put(event.position, event.stream, OWED)
        if event.position > self._claim.position:
            await self._table.move_past(self._group, self._partition, self._generation, event.position)

    async def is_replayed(self, event: Event) -> bool:
        """As `is_handled`, for the replay in progress."""
        return await self._table.position(self._row, self._partition) == event.position

    async def record_replay(self, event: Event) -> None:
        """Record in both lists that an event is replayed, and prepare for the next."""
        await self._put(event.position, event.stream, REPLAYED)
        await self._parking.replayed(event.stream, event.position)
        await self.end_replay()

    async def record_discard(self, stream: str, position: int) -> None:
        """Record a discard in the table, where a restore does not undo it."""
        await self._put(position, stream, DISCARDED)

    async def end_replay(self) -> None:
        """Prepare the replay row for the next event."""
        await self._table.begin(self._row, self._partition, self._generation, 0)
