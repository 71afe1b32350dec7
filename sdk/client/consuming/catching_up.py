"""Waits until a consumer group has handled everything that was stored before the wait.

The partitions' ends are read once, so traffic cannot prolong the wait. The partitions get there at
different times, and a reset or a rebuild can move one back meanwhile. Both raise the generation of its
mark, so the wait ends only if every mark still has the generation with which it was seen at the end.

A paused group never counts as caught up: a rebuild empties the tables before it moves the marks, and the
pause is the only sign of that.
"""

import asyncio
from collections.abc import Sequence
from itertools import count

from allsource.client.consuming.retry import persist
from allsource.client.consuming.store import Access
from allsource.client.consuming.waiting import CHECK_EVERY, POLL_FIRST_S, POLL_MOST_S, is_passed_over
from allsource.client.errors import EventNotHandled, WaitTimeout
from allsource.common.groups.erasure_progress import awaits_erasure
from allsource.common.groups.gaps import Found, at_gaps, details_of, gaps_of_group
from allsource.storage.groups.group_records import (
    DeadLetters,
    ParkedEvent,
    StoredMark,
    current_failures,
    newest_type,
    read_definition,
)
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.printable import pluralize
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import PAUSED, group_exists, mark_of_group, parked_stream

_OBSTACLES = {
    "unavailable": "the store has not responded",
    "no_group": "it does not exist, because no member has joined it",
    "paused": "it is paused",
    "behind": "it has events left to handle",
    "replaying": "a replay of parked events has not finished",
}
"""The reasons of a `WaitTimeout`."""


class CatchUp:
    """One wait for a group."""

    def __init__(self, access: Access, group: str, ends: Sequence[int] | None = None) -> None:
        """`ends` has the last position of each partition, if the caller has read them."""
        self._access, self._store, self._group = access, access.store, group
        self._obstacle = "unavailable"
        self._ends = ends
        self._reached: dict[int, int] = {}
        """For each partition that was seen at its end, the generation of its mark then."""
        self._checked_at: dict[int, int] = {}
        """The positions at the last check of the filter."""
        self._letters: dict[int, DeadLetters] = {}
        self._gaps: list[Found] = []
        """The gaps that the last check of the filter has found."""

    async def run(self, timeout_s: float) -> None:
        """Raises `EventNotHandled`, `WaitTimeout`, and the permanent errors of the reads."""
        try:
            async with asyncio.timeout(timeout_s):
                await persist(self._poll)
        except TimeoutError:
            late = f"group {self._group!r} has not caught up within {timeout_s:g} s"
            if self._gaps and self._obstacle == "behind":
                why = at_gaps(self._group, self._gaps)
                raise WaitTimeout(f"{late}: {why}", reason="gap", **details_of(self._gaps)) from None
            why = f"{_OBSTACLES[self._obstacle]}. See `allsource groups show {self._group}`"
            raise WaitTimeout(f"{late}: {why}", reason=self._obstacle) from None

    async def _poll(self) -> None:
        self._obstacle, feed = "unavailable", self._access.feed
        if self._ends is None:
            sources = [EventSource("partition", each) for each in range(feed.partition_count)]
            self._ends = await asyncio.gather(*map(feed.newest, sources))
        ends = {partition: end for partition, end in enumerate(self._ends) if end}
        for polls in count():
            obstacle = await self._find_obstacle(ends, checks_filter=polls % CHECK_EVERY == 0)
            if not obstacle:
                return
            self._obstacle = obstacle
            await asyncio.sleep(backoff_s(polls + 1, POLL_FIRST_S, POLL_MOST_S))

    async def _find_obstacle(self, ends: dict[int, int], *, checks_filter: bool) -> str:
        """What the wait is waiting for; empty if the group has caught up."""
        await self._note_reached(ends, checks_filter=checks_filter)
        if len(self._reached) < len(ends):
            return await self._inactivity() or "behind"
        found = await asyncio.gather(*[self._parked(*each) for each in ends.items()])
        if inactivity := await self._inactivity():
            return inactivity
        for partition, mark in (await self._marks(list(ends))).items():
            if mark.generation != self._reached[partition]:
                del self._reached[partition]
        if len(self._reached) < len(ends):
            self._checked_at.clear()
            return "behind"
        parked = sorted(event for events in found for event in events)
        if any(self._letters[event.partition].is_replaying(event.stream) for event in parked):
            return "replaying"
        if parked:
            raise self._not_handled(parked)
        return ""

    async def _inactivity(self) -> str:
        newest = await newest_type(self._store, self._group)
        return "paused" if newest == PAUSED else "" if group_exists(newest) else "no_group"

    async def _marks(self, partitions: list[int]) -> dict[int, StoredMark]:
        name = mark_of_group(self._group)
        marks = await asyncio.gather(*[self._store.read_mark(each, name) for each in partitions])
        return dict(zip(partitions, marks, strict=True))

    async def _note_reached(self, ends: dict[int, int], *, checks_filter: bool) -> None:
        marks = await self._marks([each for each in ends if each not in self._reached])
        behind = {each: mark.position for each, mark in marks.items() if mark.position < ends[each]}
        if checks_filter and behind:
            # Counting a backlog is work for the node, and a mark that moves reaches the end by itself.
            idle = [each for each, at in behind.items() if self._checked_at.get(each, at) == at]
            self._checked_at, gaps = dict(behind), list[Found]()
            wanted = (await read_definition(self._store, self._group)).filter
            checks = [self._needs_no_member(wanted, each, behind[each], ends[each], gaps) for each in idle]
            for partition, is_done in zip(idle, await asyncio.gather(*checks), strict=True):
                if is_done:
                    del behind[partition]
            self._gaps = sorted(gaps)
            if gaps:
                await self._check_stopped()
        self._reached |= {each: mark.generation for each, mark in marks.items() if each not in behind}

    async def _needs_no_member(
        self, wanted: GroupFilter | None, partition: int, after: int, last: int, gaps: list[Found]
    ) -> bool:
        """Adds the partition's gaps to `gaps`."""
        place = self._store, self._group, wanted, partition, self._access.feed.partition_count
        is_passed = await is_passed_over(self._access.count_lag, wanted, partition, after, last)
        # After the count, which omits what is deleted by then.
        found = await gaps_of_group(*place, rest := range(after + 1, last + 1))
        gaps += found
        return is_passed and not (found or await awaits_erasure(*place, rest))

    async def _check_stopped(self) -> None:
        """Raise `EventNotHandled` if a member waits at one of the gaps. Another one may skip them."""
        share, partitions = await self._access.beat(self._group), self._access.feed.partition_count
        stops = await current_failures(self._store, self._group, partitions, holders=dict(share.holders))
        if not share.paused and {each.partition for each in stops} & {
            each.partition for each in self._gaps
        }:
            raise EventNotHandled(
                f"group {self._group!r} has stopped: {at_gaps(self._group, self._gaps)}",
                reason="gap",
                **details_of(self._gaps),
            )

    async def _parked(self, partition: int, end: int) -> list[ParkedEvent]:
        links = parked_stream(self._group, partition, self._access.feed.partition_count)
        if (letters := self._letters.get(partition)) and letters.version:
            for link in [
                each async for each in self._store.stream(links, from_version=letters.version + 1)
            ]:
                if link.version > letters.version:  # a read of a failed poll may still be running
                    letters.apply(link)
        else:
            letters = self._letters[partition] = await DeadLetters.read(self._store, links)
        return [event for event in letters.parked.values() if event.position <= end]

    def _not_handled(self, parked: list[ParkedEvent]) -> EventNotHandled:
        first = parked[0]
        return EventNotHandled(
            f"group {self._group!r} has parked {pluralize(len(parked), 'event')}, first version"
            f" {first.version} of stream {first.stream!r}: {first.error}. See `allsource groups parked"
            f" {self._group}`",
            reason="parked",
            count=len(parked),
            stream=first.stream,
            version=first.version,
            partition=first.partition,
            position=first.position,
        )
