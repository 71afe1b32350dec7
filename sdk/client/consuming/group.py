"""`ConsumerGroup`: inspects and changes a group while its members run.

A change of a partition's mark uses a higher generation. That fences the member that holds the partition,
which claims it again and continues from the new position. A group with a table has its position there, so a
skip is also stored in a mark of its own, which the next claim applies to the table.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Literal, NamedTuple

from allsource.client.consuming.failures import GroupFailure, current_failures
from allsource.client.consuming.parking import links_that_count
from allsource.client.consuming.retry import persist
from allsource.client.consuming.store import Access
from allsource.storage.model.arguments import whole_number
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import InvalidRequest, MarkRefused, WrongExpectedVersion
from allsource.storage.model.events import NewEvent
from allsource.storage.model.expected import Expectation
from allsource.storage.model.groups import (
    DELETED,
    PARKED,
    PAUSED,
    REPLAY_ASKED,
    REPLAYED,
    RESUMED,
    attempts_mark,
    check_group,
    deleted_mark,
    mark_of_group,
    parked_stream,
    parking_mark,
    skip_mark,
    stream_of_group,
    table_mark,
)
from allsource.storage.model.subscriptions import Track
from allsource.storage.subscriptions.subscription import Start, check_start, first_of

ABOVE_CLAIMS = 1000
"""A change raises the generation by this much. A member that read the mark earlier claims the next
generation; if the change used that one too, the member would restore its old position or miss the
change."""


class GroupPartition(NamedTuple):
    """A group's progress in one partition."""

    partition: int
    member: str
    """The member that holds it; empty if none does."""
    position: int
    """Every event up to here is handled."""
    newest: int
    """The position of the partition's newest event."""

    @property
    def lag(self) -> int:
        """The number of unhandled positions, including events that the group's filter excludes."""
        return max(0, self.newest - self.position)


class _GroupFields(NamedTuple):
    name: str
    paused: bool
    partitions: tuple[GroupPartition, ...]


class GroupState(_GroupFields):
    """The current state of a consumer group. As a tuple, it has the three fields of release 103af6a."""

    failures: tuple[GroupFailure, ...] = ()
    """The failures that the group has not got past, at most one for each partition, newest first."""

    @property
    def last_error(self) -> str:
        """The error of the newest failure; empty if there is none."""
        return self.failures[0].error if self.failures else ""

    @property
    def status(self) -> Literal["paused", "stopped", "failing", "running"]:
        """`stopped`: no member holds a partition. `failing`: members are at work, but one has failed at an
        event that is still not handled."""
        if self.paused:
            return "paused"
        if not self.members:
            return "stopped"
        return "failing" if self.failures else "running"

    @property
    def members(self) -> tuple[str, ...]:
        """The members that hold partitions."""
        return tuple(sorted({one.member for one in self.partitions} - {""}))

    @property
    def lag(self) -> int:
        """The total lag of all partitions."""
        return sum(one.lag for one in self.partitions)


class ParkedEvent(NamedTuple):
    """An event that a group has parked: a dead letter."""

    partition: int
    position: int
    stream: str
    version: int
    type: str
    attempts: int
    """How often the handler failed; 0 if it was parked because an earlier event of its stream was."""
    error: str


class ConsumerGroup:
    """A handle to inspect and change a consumer group. Its calls raise the client's usual errors."""

    def __init__(self, access: Access, name: str) -> None:
        check_group(name)
        self.name = name
        self._store, self._feed, self._beat = access.store, access.feed, access.beat

    @property
    def _partitions(self) -> range:
        return range(self._feed.partition_count)

    async def state(self) -> GroupState:
        """Return the member and the position of each partition, and the group's failures."""
        share = await self._beat(self.name)
        holders = dict(share.holders)

        async def one(partition: int) -> GroupPartition:
            mark, newest = await asyncio.gather(
                self._store.read_mark(partition, mark_of_group(self.name)),
                self._feed.newest(Track("partition", partition)),
            )
            return GroupPartition(partition, holders.get(partition, ""), mark.position, newest)

        found = await asyncio.gather(*[one(partition) for partition in self._partitions])
        failures = await current_failures(self._store, self.name)
        state = GroupState(self.name, share.paused, tuple(found))
        state.failures = failures
        return state

    async def pause(self) -> None:
        """Make all members finish their events in progress and then wait until `resume`."""
        await self._say(PAUSED)

    async def resume(self) -> None:
        """Let the members continue."""
        await self._say(RESUMED)

    async def _say(self, kind: str, expected: Expectation = "any") -> None:
        event = NewEvent.json(kind)
        await persist(lambda: self._store.append(stream_of_group(self.name), event, expected))

    async def reset(self, start: Start = "beginning", partition: int | None = None) -> None:
        """Move the group to `start`, in one partition or in all, to repeat or skip events. Raises
        `InvalidRequest` for a group with a table, unless `start` is "end"."""
        check_start(start)
        chosen = self._partitions if partition is None else [self._checked(partition)]
        has_table = await self.has_table()
        if has_table and start != "end":
            raise InvalidRequest(
                f"group {self.name!r} keeps its position in a table, and a reset would apply events to its "
                "database twice. To rebuild, stop its consumers and delete their effects and the group's "
                "rows in allsource_marks in one transaction. To move on, skip events or reset to the end"
            )
        await asyncio.gather(*[self._reset(one, start, only_forward=has_table) for one in chosen])
        await self._tell()

    async def _reset(self, partition: int, start: Start, *, only_forward: bool) -> None:
        first = await first_of(self._feed, Track("partition", partition), start)
        await self._move(partition, first - 1, only_forward=only_forward)

    async def has_table(self) -> bool:
        """Whether the group's members keep their position in a table."""
        name = table_mark(self.name)
        marks = await asyncio.gather(*[self._store.read_mark(one, name) for one in self._partitions])
        return any(mark.position for mark in marks)

    def _checked(self, partition: int) -> int:
        return whole_number("partition", partition, 0, len(self._partitions) - 1)

    async def skip(self, partition: int, position: int) -> None:
        """Skip every event up to a position, such as one on which the handler fails. A group that is
        already past it does not move. Raises `InvalidRequest` if the partition has no such position yet."""
        newest = await self._feed.newest(Track("partition", self._checked(partition)))
        if whole_number("position", position) > newest:
            raise InvalidRequest(
                f"partition {partition} ends at position {newest}: later positions cannot be skipped"
            )
        await self._move(partition, position, only_forward=True)
        await self._tell()

    async def _tell(self) -> None:
        """Make the members check their claims, as any event in the group's stream does."""
        share = await self._beat(self.name)
        with suppress(WrongExpectedVersion):  # a concurrent pause or resume has notified them too
            await self._say(PAUSED if share.paused else RESUMED, share.version)

    async def _move(self, partition: int, position: int, *, only_forward: bool = False) -> None:
        """Set a partition's mark, retrying if a member moves it concurrently."""
        name = mark_of_group(self.name)
        while True:
            found = await self._store.read_mark(partition, name)
            if only_forward and found.position >= position:
                return
            generation = found.generation + ABOVE_CLAIMS  # and reset the count of crashes
            marks = [
                Mark(name, position, generation),
                Mark(attempts_mark(self.name), 0, generation),
                Mark(skip_mark(self.name), position if only_forward else 0, generation),
            ]
            try:
                await persist(lambda: self._store.move_marks(partition, marks))  # noqa: B023 (awaited here)
            except MarkRefused:
                continue
            return

    async def parked(self) -> list[ParkedEvent]:
        """Return the parked events that were not replayed, ordered by partition."""
        found = await asyncio.gather(*[self._parked_in(partition) for partition in self._partitions])
        return [event for events in found for event in events]

    async def _parked_in(self, partition: int) -> list[ParkedEvent]:
        found: dict[int, ParkedEvent] = {}
        async for link in links_that_count(self._store, self._links(partition)):
            said = link.json()
            if link.type == PARKED:
                found[said["position"]] = ParkedEvent(partition, **said)
            elif link.type == DELETED:
                found.clear()
            elif link.type == REPLAYED:
                found.pop(said["position"], None)
        return [found[position] for position in sorted(found)]

    def _links(self, partition: int) -> str:
        return parked_stream(self.name, partition, len(self._partitions))

    async def replay(self, stream: str = "") -> int:
        """Replay the parked events of one stream or of all, and return their number. Events that fail again
        stay parked. A partition without a member is replayed by its next member."""
        wanted = [event for event in await self.parked() if stream in ("", event.stream)]
        for partition in sorted({event.partition for event in wanted}):
            asked = NewEvent.json(REPLAY_ASKED, {"stream": stream})
            await persist(lambda: self._store.append(self._links(partition), asked))  # noqa: B023
        return len(wanted)

    async def delete(self) -> None:
        """Delete the group's positions and parked events. Present and future members start as in a new
        group, except that positions in a table stay until you delete them there."""
        await asyncio.gather(*[self._forget(partition) for partition in self._partitions])
        await self._say(DELETED)

    async def _forget(self, partition: int) -> None:
        name, links = mark_of_group(self.name), self._links(partition)
        while True:
            generation = (await self._store.read_mark(partition, name)).generation + ABOVE_CLAIMS
            marks = [
                Mark(name, 0, generation),
                Mark(deleted_mark(self.name), generation, 0),
                Mark(parking_mark(self.name), 0, generation),
                Mark(attempts_mark(self.name), 0, generation),
                Mark(skip_mark(self.name), 0, generation),
                Mark(table_mark(self.name), 0, generation),
            ]
            forgotten = NewEvent.json(DELETED, {})
            try:
                await persist(
                    lambda: self._store.append(links, forgotten, marks=marks)  # noqa: B023 (awaited here)
                )
            except MarkRefused:
                continue
            return
