"""The events of one context, in the names and numbers of the library: what its recorders do, without
threads.

A context has a tag, and each originator a stream under it: ``{BankAccounts}/0b6f5c1e-...``. So one append
holds the events of several aggregates, and `Event.tag_number` is the application's sequence: gapless, in
the order in which the events were recorded, and visible in that order.

*Versions are unique because appends expect a version.* What an originator's version is at the end of its
stream is remembered, or read. Who loses a race reads again, and then finds his version taken:
`IntegrityError`.

*Snapshots may come late.* Of two threads that take one each, the second may have the older one, and that is
no conflict. An event that comes late says what the highest version before it was; who reads backward knows
from that how far to look. Where events may not come late, those of an aggregate, a stream is in order.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from functools import partial
from itertools import groupby
from typing import NamedTuple

from eventsourcing.persistence import StoredEvent

from allsource.eventsourcing.library import IntegrityError
from allsource.eventsourcing.mapping import behind, new_event, versions_of
from allsource.eventsourcing.retrying import surely
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import NotFound, WrongExpectedVersion
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.partition import partition_of_tag
from allsource.storage.model.recent import Recent
from allsource.storage.repository import EventStreamRepository

HEADS_MAX = 4096
"""Ends of streams that are remembered, in each of two generations."""
_PAGE = 100
"""Events in the first page of a read backward that has no limit."""


class Head(NamedTuple):
    """The end of an originator's stream: the stream's version, and the originator's highest one."""

    version: int
    highest: int


_NO_EVENTS = Head(0, -1)


class _New(NamedTuple):
    stream: str
    version: int
    event: NewEvent


class Range(NamedTuple):
    """Which events of an originator are wanted: the versions above `gt` up to `lte`, and `most` of them
    from the lowest on or, `desc`, from the highest down."""

    gt: int | None = None
    lte: int | None = None
    desc: bool = False
    most: int | None = None

    def holds(self, version: int) -> bool:
        return (self.gt is None or version > self.gt) and (self.lte is None or version <= self.lte)


class Sequences:
    """See the module's page. Each call is made in the event loop of the repository that it is given."""

    def __init__(self, tag: str, *, may_come_late: bool) -> None:
        """`tag`: without its braces."""
        self.tag = tag
        self.prefix = f"{{{tag}}}/"
        self._may_come_late = may_come_late
        self._heads: Recent[str, Head] = Recent(HEADS_MAX)

    def partition(self, events: EventStreamRepository) -> int:
        """The partition that has all of it."""
        return partition_of_tag(self.tag, events.partition_count)

    # -- recording

    async def insert(
        self, events: EventStreamRepository, stored: Sequence[StoredEvent], marks: Sequence[Mark] = ()
    ) -> list[int]:
        """Record events, at least one, and move marks, all or nothing; the events' numbers under the tag.

        Raises `IntegrityError` for a version that is there already, and what `events.append` raises.
        """
        new = [
            _New(f"{self.prefix}{one.originator_id}", one.originator_version, new_event(one))
            for one in stored
        ]
        is_sure = False
        while True:
            heads: dict[str, Head] = {}
            for one in new:
                if one.stream not in heads:
                    heads[one.stream] = await self._head(events, one, read=is_sure)
            try:
                appends = await self._arranged(events, new, heads)
                result = await surely(partial(events.append, *appends, marks=marks))
            except (IntegrityError, WrongExpectedVersion) as error:
                if is_sure and isinstance(error, IntegrityError):
                    raise
                is_sure = True
                continue
            for stream, head in heads.items():
                self._heads.put(stream, head)
            return list(range(result.tag_number - len(new) + 1, result.tag_number + 1))

    async def _head(self, events: EventStreamRepository, first: _New, *, read: bool) -> Head:
        """Where the stream ends that these events go to, as it is `read`; or else as it is remembered, or
        guessed: an event of version 0 or 1 is the first one. If that is wrong, the append is refused."""
        if not read:
            known = self._heads[first.stream]
            if known is not None:
                return known
            if first.version <= 1:
                return _NO_EVENTS
        last = await _read(events, first.stream, limit=1, backward=True)
        return _head_at(last[0]) if last else _NO_EVENTS

    async def _arranged(
        self, events: EventStreamRepository, new: Sequence[_New], heads: dict[str, Head]
    ) -> list[StreamAppend]:
        """The appends of these events behind the `heads`, which are moved."""
        placed: list[tuple[str, int, NewEvent]] = []
        for number, (stream, version, event) in enumerate(new):
            before = heads[stream]
            if version <= before.highest:
                if not self._may_come_late or await self._is_there(events, new[:number], new[number]):
                    raise IntegrityError(
                        f"version {version} of {stream!r} is taken; it is at {before.highest}"
                    )
                event = behind(event, before.highest)
            heads[stream] = Head(before.version + 1, max(version, before.highest))
            placed.append((stream, before.version, event))
        runs = [list(run) for _, run in groupby(placed, key=lambda one: one[0])]
        return [StreamAppend(run[0][0], [event for *_, event in run], run[0][1]) for run in runs]

    async def _is_there(self, events: EventStreamRepository, before: Sequence[_New], one: _New) -> bool:
        if any(other[:2] == one[:2] for other in before):
            return True
        return bool(await self._backward(events, one.stream, Range(one.version - 1, one.version)))

    # -- reading

    async def select(
        self, events: EventStreamRepository, originator_id: object, wanted: Range
    ) -> list[Event]:
        """The events of an originator, none if nothing was ever recorded for it."""
        stream = f"{self.prefix}{originator_id}"
        if wanted.most is not None and wanted.most < 1:
            return []
        if wanted.desc or self._may_come_late:
            return await self._backward(events, stream, wanted)
        return await self._forward(events, stream, wanted)

    async def _forward(self, events: EventStreamRepository, stream: str, wanted: Range) -> list[Event]:
        """A stream that is in order. Its versions there begin at 0 or 1 and have no gaps, as a rule; so it
        is read from version `gt` on, and what comes first tells whether anything was passed over."""
        start = max(1, wanted.gt or 1)
        limit = None if wanted.most is None else wanted.most + 2  # with version `gt`, and the one before
        if wanted.lte is not None:
            up_to = wanted.lte + 2 - start  # in order, and from 0 at least: no further events can be wanted
            if up_to < 1:
                return []
            limit = up_to if limit is None else min(limit, up_to)
        found = await _read(events, stream, from_version=start, limit=limit)
        if start > 1 and (not found or versions_of(found[0]).version > start):
            found = await _read(events, stream, limit=None)
        if found and limit is None:
            self._heads.put(stream, _head_at(found[-1]))
        return [event for event in found if wanted.holds(versions_of(event).version)][: wanted.most]

    async def _backward(self, events: EventStreamRepository, stream: str, wanted: Range) -> list[Event]:
        """From the end of the stream, until nothing further can be wanted."""
        found: list[tuple[int, int, Event]] = []
        start = None if wanted.lte is None or self._may_come_late else max(1, wanted.lte + 1)
        limit = _PAGE if wanted.most is None or not wanted.desc else wanted.most + (wanted.lte is not None)
        while True:
            page = await _read(events, stream, from_version=start, limit=limit, backward=True)
            if page and start is None:
                self._heads.put(stream, _head_at(page[0]))
            for event in page:
                version, highest = versions_of(event)
                if wanted.holds(version):
                    found.append((version, event.version, event))
                if _is_enough(found, wanted, highest - (version == highest)):
                    return _chosen(found, wanted)
            if not page or page[-1].version == 1:
                return _chosen(found, wanted)
            start, limit = page[-1].version - 1, 4 * limit


def _is_enough(found: Sequence[tuple[int, int, Event]], wanted: Range, highest_before: int) -> bool:
    """Whether nothing further is wanted when all other versions are `highest_before` at most."""
    if wanted.gt is not None and highest_before <= wanted.gt:
        return True
    if not wanted.desc or wanted.most is None or len(found) < wanted.most:
        return False
    return heapq.nlargest(wanted.most, found)[-1][0] > highest_before


def _chosen(found: list[tuple[int, int, Event]], wanted: Range) -> list[Event]:
    return [event for *_, event in sorted(found, reverse=wanted.desc)][: wanted.most]


def _head_at(event: Event) -> Head:
    return Head(event.version, versions_of(event).highest)


async def _read(
    events: EventStreamRepository,
    stream: str,
    *,
    from_version: int | None = None,
    limit: int | None,
    backward: bool = False,
) -> list[Event]:
    """A page of a stream; nothing if there is none."""
    try:
        return await events.read_stream(stream, from_version=from_version, limit=limit, backward=backward)
    except NotFound:
        return []
