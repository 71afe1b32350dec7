"""Reads the events that `Typed.update` decides on: all that match a query, or the newest of each item."""

import logging
from collections.abc import Sequence
from typing import NamedTuple
from weakref import WeakSet

from allsource.storage.model.events import Event
from allsource.storage.model.labels import Match
from allsource.typed.bases import Base
from allsource.typed.renames import Renames
from allsource.typed.runners import Runner

MANY_EVENTS = 1000
"""A read of more events than this causes a warning, once for each registry."""

_log = logging.getLogger("allsource.typed")
_warned: WeakSet[Renames] = WeakSet()


class MatchingEvents(NamedTuple):
    """Events of a tag in their order, and the `after` and the `history` of a condition on them."""

    events: list[Event]
    last_number: int
    history: int | None


async def read_all(base: Base, renames: Renames, tag: str, query: Sequence[Match]) -> MatchingEvents:
    """Every event that matches the query."""
    page = await base.read_tag(tag, query=renames.widened(query), limit=None)
    if len(page.events) > MANY_EVENTS and renames not in _warned:
        _warned.add(renames)
        _log.warning(
            "Typed.update has read %d events of the tag %r for one decision, and gets slower as they grow."
            " If the newest events have what `decide` needs, such as a running count, pass last=N to read"
            " only the newest N of each item of the query. This is reported once",
            *(len(page.events), tag),
        )
    events = [event for event in page.events if renames.matches(event, query)]
    return MatchingEvents(events, page.last_number, page.history)


async def read_newest(
    base: Base, runner: Runner, renames: Renames, tag: str, query: Sequence[Match], count: int
) -> MatchingEvents:
    """The newest `count` events of each item. The first item's read fixes the tag number at which the other
    reads begin, because a decision that stores nothing is never checked against later events."""
    first, *others = dict.fromkeys(query)
    newest = await _newest_of(base, renames, tag, first, count, None)
    by_number = {event.tag_number: event for event in newest.events}

    async def add(item: Match) -> None:
        found = await _newest_of(base, renames, tag, item, count, newest.last_number)
        by_number.update((event.tag_number, event) for event in found.events)

    if newest.last_number:
        await runner.for_each(others, add)
    return newest._replace(events=[by_number[number] for number in sorted(by_number)])


async def _newest_of(
    base: Base, renames: Renames, tag: str, item: Match, count: int, until: int | None
) -> MatchingEvents:
    """Newest first. The store also selects events of a former name that are now of another type. They do
    not count, so further pages may be needed."""
    query, limit = renames.widened([item]), count
    page = first_page = await base.read_tag(tag, query=query, from_number=until, limit=limit, backward=True)
    events: list[Event] = []
    while True:
        events += [event for event in page.events if renames.matches(event, [item])]
        if len(events) >= count or not page.next_from:
            return MatchingEvents(events[:count], first_page.last_number, first_page.history)
        limit *= 2
        page = await base.read_tag(tag, query=query, from_number=page.next_from, limit=limit, backward=True)
