"""Waits until a consumer group has handled an append, so that its writer can read the result.

A group's mark moves only after the handlers have returned, so a table's transactions are committed by then.
But it also moves past events that are parked, discarded or skipped, so the wait checks for those. Each read
of the mark carries the append's consistency token: after a restore, other events may have its positions.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from typing import NamedTuple, Protocol

from allsource.client.errors import EventNotHandled, WaitTimeout
from allsource.common.groups.erasure_progress import awaits_erasure
from allsource.common.groups.gaps import Found, at_gaps, details_of, gaps_of_group
from allsource.common.groups.group_control import CountLag
from allsource.storage.groups.group_records import (
    DeadLetters,
    GroupReader,
    StoredMark,
    read_definition,
    skipped_positions,
)
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.errors import AccessDenied, NotFound
from allsource.storage.model.events import Event
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import mark_of_group, parked_stream

POLL_FIRST_S, POLL_MOST_S = 0.002, 0.05
CHECK_EVERY = 10
"""While the group is before the append, every this many polls also look for a reason to stop waiting."""


class WaitStore(GroupReader, Protocol):
    """The reads of a wait, as `Client` has them."""

    async def read_mark(self, partition: int, name: str, *, token: str = "") -> StoredMark: ...


class Appended(NamedTuple):
    """The fields of an `AppendResult` that a wait needs."""

    partition: int
    first_position: int
    last_position: int
    token: str


async def is_passed_over(
    count_lag: CountLag, wanted: GroupFilter | None, partition: int, after: int, last: int
) -> bool:
    """Whether a group's filter selects no event between two positions, so that no member is needed."""
    if wanted is None:
        return False
    with suppress(AccessDenied):  # a user who may not read the events waits for the mark
        rest = await count_lag(partition, after, wanted)
        if not (rest.events and rest.is_exact):
            return not rest.events
        later = await count_lag(partition, last, wanted)
        return later.is_exact and (later.events, later.last_position) == (rest.events, rest.last_position)
    return False


class Wait:
    """One wait for a group in a cluster with this number of `partitions`."""

    def __init__(
        self, store: WaitStore, count_lag: CountLag, group: str, partitions: int, append: Appended
    ) -> None:
        self._store, self._count_lag, self._group, self._append = store, count_lag, group, append
        self._links = parked_stream(group, append.partition, partitions)
        self._partitions = partitions
        self._position: int | None = None
        self._gaps: list[Found] = []
        """The gaps that were last found before the end of the append."""

    async def run(
        self,
        timeout_s: float,
        retry: Callable[[Callable[[], Awaitable[None]]], Awaitable[None]] = lambda call: call(),
    ) -> None:
        """Raises `EventNotHandled`, `WaitTimeout`, and what `retry` lets through of the reads' errors."""
        append = self._append
        if not 0 < append.first_position <= append.last_position:  # it has no events
            return
        try:
            async with asyncio.timeout(timeout_s):
                await retry(self.poll)
        except TimeoutError:
            raise self.timed_out(timeout_s) from None

    def timed_out(self, timeout_s: float) -> WaitTimeout:
        """The error that says how far the group has got."""
        append = self._append
        if self._gaps:
            return WaitTimeout(
                f"group {self._group!r} has not handled the append within {timeout_s:g} s:"
                f" {at_gaps(self._group, self._gaps)}",
                reason="gap",
                position=append.last_position,
                **details_of(self._gaps),
            )
        at = "could not be read" if self._position is None else f"is {self._position}"
        return WaitTimeout(
            f"group {self._group!r} has not handled position {append.last_position} of partition"
            f" {append.partition} within {timeout_s:g} s; its position there {at}. The append is"
            f" stored. See `allsource groups show {self._group}`",
            partition=append.partition,
            position=append.last_position,
        )

    async def poll(self) -> None:
        """The wait without a time limit, and without retries."""
        append, polls = self._append, 0
        while True:
            mark = await self._read_position()
            is_past = mark.position >= append.last_position
            if is_past or polls % CHECK_EVERY == 0:
                is_done = is_past or await self._is_passed_over(mark.position, is_late=polls > 0)
                await self._check_dead_letters()
                if is_done:
                    await self._check_skip()
                    # A reset in between may have taken the events off the list of parked events.
                    if (await self._read_position()).generation == mark.generation:
                        return
            polls += 1
            await asyncio.sleep(backoff_s(polls, POLL_FIRST_S, POLL_MOST_S))

    async def _read_position(self) -> StoredMark:
        append = self._append
        mark = await self._store.read_mark(append.partition, mark_of_group(self._group), token=append.token)
        self._position = mark.position
        return mark

    async def _is_passed_over(self, position: int, *, is_late: bool) -> bool:
        """A wait that `is_late` also looks for gaps before the append, for its error."""
        append, wanted = self._append, (await read_definition(self._store, self._group)).filter
        after = max(position, append.first_position - 1)
        partition, last = append.partition, append.last_position
        place = self._store, self._group, wanted, partition, self._partitions
        own = range(after + 1, last + 1)
        is_passed = await is_passed_over(self._count_lag, wanted, partition, after, last)
        if is_passed or is_late:
            self._gaps = await gaps_of_group(*place, own if is_passed else range(position + 1, last + 1))
        return is_passed and not (self._gaps or await awaits_erasure(*place, own))

    async def _check_dead_letters(self) -> None:
        append, links, letters = self._append, list[Event](), DeadLetters()
        with suppress(NotFound):
            async with aclosing(self._store.stream(self._links, backward=True, page=50)) as newest_first:
                async for link in newest_first:
                    if link.position < append.first_position:  # a link follows its event in the partition
                        break
                    links.append(link)
        for link in reversed(links):
            letters.apply(link)
        for position, event in sorted((letters.parked | letters.discarded).items()):
            if append.first_position <= position <= append.last_position:
                parked = letters.parked.get(position)
                reason = "parked" if parked else "discarded"
                raise EventNotHandled(
                    f"group {self._group!r} has {reason} version {event.version} of stream"
                    f" {event.stream!r}{f': {parked.error}' if parked else ''}. The append is stored",
                    reason=reason,
                    stream=event.stream,
                    version=event.version,
                    partition=append.partition,
                    position=position,
                )

    async def _check_skip(self) -> None:
        append = self._append
        skipped = await skipped_positions(self._store, self._group, append.partition)
        first = max(append.first_position, skipped.start)
        if first in skipped and first <= append.last_position:
            raise EventNotHandled(
                f"group {self._group!r} was moved past positions {skipped[0]} to {skipped[-1]} of"
                f" partition {append.partition} by a skip or a reset. The append is stored",
                reason="skipped",
                partition=append.partition,
                position=first,
            )
