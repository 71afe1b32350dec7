"""`ConsumerGroup`: a group seen from outside, and what can be done to it while its members work.

What is done to a partition's mark takes a higher generation. So the member that holds the partition is
refused at its next step, claims it again, and goes on from where the mark is now.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import NamedTuple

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
    stream_of_group,
)
from allsource.storage.model.subscriptions import Track
from allsource.storage.subscriptions.subscription import Start, check_start, first_of

ABOVE_CLAIMS = 1000
"""What is done to a mark takes a generation so much higher. A member that read the mark before and claims
it now takes the next one: with the same, it would put its old position there, or not hear of the change."""


class GroupPartition(NamedTuple):
    """How far a group is in one partition."""

    partition: int
    member: str
    """Who has it; empty for nobody."""
    position: int
    """Up to where everything is handled."""
    newest: int
    """The position of the partition's newest event."""

    @property
    def lag(self) -> int:
        """Positions that are not handled yet. The group may not want all of them."""
        return max(0, self.newest - self.position)


class GroupState(NamedTuple):
    """A consumer group as it is now."""

    name: str
    paused: bool
    partitions: tuple[GroupPartition, ...]

    @property
    def members(self) -> tuple[str, ...]:
        """Those that have partitions."""
        return tuple(sorted({one.member for one in self.partitions} - {""}))

    @property
    def lag(self) -> int:
        """Positions of all partitions that are not handled yet."""
        return sum(one.lag for one in self.partitions)


class ParkedEvent(NamedTuple):
    """An event that a group has set aside."""

    partition: int
    position: int
    stream: str
    version: int
    type: str
    attempts: int
    """How often the handler failed at it; 0: it only came behind such a one."""
    error: str


class ConsumerGroup:
    """See the module's page. Every call raises what other calls of the client raise."""

    def __init__(self, access: Access, name: str) -> None:
        check_group(name)
        self.name = name
        self._store, self._feed, self._beat = access

    @property
    def _partitions(self) -> range:
        return range(self._feed.partition_count)

    async def state(self) -> GroupState:
        """Who has which partition, and how far they are."""
        share = await self._beat(self.name)
        holders = dict(share.holders)

        async def one(partition: int) -> GroupPartition:
            mark, newest = await asyncio.gather(
                self._store.read_mark(partition, mark_of_group(self.name)),
                self._feed.newest(Track("partition", partition)),
            )
            return GroupPartition(partition, holders.get(partition, ""), mark.position, newest)

        found = await asyncio.gather(*[one(partition) for partition in self._partitions])
        return GroupState(self.name, share.paused, tuple(found))

    async def pause(self) -> None:
        """Have all members finish what they have begun and begin nothing more, until `resume`."""
        await self._say(PAUSED)

    async def resume(self) -> None:
        """Let the members go on."""
        await self._say(RESUMED)

    async def _say(self, kind: str, expected: Expectation = "any") -> None:
        event = NewEvent.json(kind)
        await persist(lambda: self._store.append(stream_of_group(self.name), event, expected))

    async def reset(self, start: Start = "beginning", partition: int | None = None) -> None:
        """Have events handled again, or passed over: go on at the `start`, in one partition or in all."""
        check_start(start)
        chosen = self._partitions if partition is None else [partition]
        await asyncio.gather(*[self._reset(one, start) for one in chosen])
        await self._tell()

    async def _reset(self, partition: int, start: Start) -> None:
        first = await first_of(self._feed, Track("partition", partition), start)
        await self._move(partition, first - 1)

    async def skip(self, partition: int, position: int) -> None:
        """Pass over everything up to a position: for an event at which the handler fails. A group that is
        further already stays there. Raises `InvalidRequest` for a position that no event has yet."""
        newest = await self._feed.newest(Track("partition", partition))
        if whole_number("position", position) > newest:
            raise InvalidRequest(
                f"partition {partition} has events up to position {newest}: those to come cannot be skipped"
            )
        await self._move(partition, position, only_forward=True)
        await self._tell()

    async def _tell(self) -> None:
        """Have the members look at their claims, as any event in the group's stream does."""
        share = await self._beat(self.name)
        with suppress(WrongExpectedVersion):  # who has paused or resumed it meanwhile has told them too
            await self._say(PAUSED if share.paused else RESUMED, share.version)

    async def _move(self, partition: int, position: int, *, only_forward: bool = False) -> None:
        """Set a partition's mark, whoever moves it meanwhile."""
        name = mark_of_group(self.name)
        while True:
            found = await self._store.read_mark(partition, name)
            if only_forward and found.position >= position:
                return
            generation = found.generation + ABOVE_CLAIMS  # and no member has died at what comes next
            marks = [Mark(name, position, generation), Mark(attempts_mark(self.name), 0, generation)]
            try:
                await persist(lambda: self._store.move_marks(partition, marks))  # noqa: B023 (awaited here)
            except MarkRefused:
                continue
            return

    async def parked(self) -> list[ParkedEvent]:
        """What the group has set aside and not handled since, partition by partition."""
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
        """Have what was set aside handled now, of one stream or of all; how many events that are. Those
        that fail again stay aside. Where nobody has the partition now, the next member does it."""
        wanted = [event for event in await self.parked() if stream in ("", event.stream)]
        for partition in sorted({event.partition for event in wanted}):
            asked = NewEvent.json(REPLAY_ASKED, {"stream": stream})
            await persist(lambda: self._store.append(self._links(partition), asked))  # noqa: B023
        return len(wanted)

    async def delete(self) -> None:
        """Forget how far the group is, and what it has set aside. A member that comes, or is still there,
        begins as in a new group."""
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
            ]
            forgotten = NewEvent.json(DELETED, {})
            try:
                await persist(
                    lambda: self._store.append(links, forgotten, marks=marks)  # noqa: B023 (awaited here)
                )
            except MarkRefused:
                continue
            return
