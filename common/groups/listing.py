"""Reads what is listed about many groups at once.

A count of the lag makes a node examine the log after a group's position, and stopped groups with filters
all examine the same events. So a list counts for `COUNTING_S`. After that, the lag of a long backlog is its
number of positions. That is an upper bound, so it never hides a group that is behind.
"""

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from allsource.common.groups.group_control import CountedLag, CountLag, GroupControl, GroupState
from allsource.common.groups.stream_standing import NoticesAbout, StreamStanding
from allsource.storage.groups.group_records import GroupReader
from allsource.storage.groups.partition_reads import PartitionReads
from allsource.storage.model.errors import NotFound, StreamDeleted
from allsource.storage.model.stream_names.group_filter import GroupFilter

COUNTING_S = 2.5
"""Half of the default timeout."""
COUNTS_AT_ONCE = 32
"""The counts that can still be in progress when the time is over."""
SHORT_BACKLOG = 16
"""A backlog of at most this many positions is always counted."""


class _Estimate(NamedTuple):
    last_position: int
    events: int
    is_exact: bool = False
    oldest_us: int = 0


async def standings_of(
    store: GroupReader, stream: str, groups: Iterable[GroupControl]
) -> list[StreamStanding]:
    """Where the groups stand with a stream. Of a deleted stream, it lists the groups that have not handled
    the notice. Otherwise it raises the errors of a read of the stream, also without groups."""
    notices = NoticesAbout(store, stream)
    try:
        await store.read_stream(stream, limit=1)
    except NotFound, StreamDeleted:
        standings = []
        for group in groups:
            with suppress(NotFound, StreamDeleted):
                standings.append(await group._standing(notices))
        if not standings:
            raise
        return standings
    return [await group._standing(notices) for group in groups]


async def states_of(
    groups: Iterable[GroupControl],
    *,
    at_once: int,
    counting_s: float = COUNTING_S,
    reads: PartitionReads | None = None,
) -> list[GroupState]:
    """The states of groups in one cluster, of which `at_once` are read at a time."""
    counts, turns = _Counts(counting_s), asyncio.Semaphore(at_once)

    async def state_of(group: GroupControl) -> GroupState:
        async with turns:
            return await group._state(counts.through(group._count_lag), reads or PartitionReads())

    tasks = [asyncio.create_task(state_of(group)) for group in groups]
    try:
        return list(await asyncio.gather(*tasks))
    finally:
        for task in tasks:
            task.cancel()


class _Counts:
    def __init__(self, counting_s: float) -> None:
        self._counting_s = counting_s
        self._turns = asyncio.Semaphore(COUNTS_AT_ONCE)
        self._end: float | None = None
        self._newest: dict[int, int] = {}
        """By partition, as a count has reported it."""

    def through(self, count_lag: CountLag) -> CountLag:
        async def count(partition: int, position: int, wanted: GroupFilter) -> CountedLag:
            async with self._turns:
                self._end = self._end or time.monotonic() + self._counting_s
                newest = self._newest.get(partition, 0)
                if newest - position > SHORT_BACKLOG and time.monotonic() >= self._end:
                    return _Estimate(newest, newest - position)
                counted = await count_lag(partition, position, wanted)
                self._newest[partition] = counted.last_position
                return counted

        return count
