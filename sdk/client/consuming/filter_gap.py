"""Finds an event that a new filter selects, and that the group has passed over under its former one."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial

from allsource.client.consuming.options import Options
from allsource.client.consuming.positions import Positions
from allsource.client.consuming.retry import persist
from allsource.client.consuming.store import Access
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event
from allsource.storage.model.reads.pages import TYPES_MAX, ReadPartition
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import mark_of_group
from allsource.storage.model.stream_names.prefixes import each_prefix
from allsource.storage.subscriptions.subscription import first_of

_PAGE = 100


class FilterGap:
    """The searches of one run of a member. Events before its `start` are no gap."""

    def __init__(self, access: Access, options: Options, positions: Positions, stop: asyncio.Event) -> None:
        self._access, self._options, self._positions, self._stop = access, options, positions, stop
        self._searched: dict[ReadPartition, int] = {}
        """Where each read continues, so that a second search covers only what was passed since."""

    async def find(self, former: GroupFilter) -> Event | None:
        """Any event in the gap. Raises `RetryAbandoned`, `EventsDeleted`, and the errors of reads."""
        if self._options.start == "end":
            return None
        await persist(partial(self._positions.check_widening, self._access, former), self._stop)
        for partition in range(self._access.feed.partition_count):
            if event := await persist(partial(self._find_in, partition, former), self._stop):
                return event
        return None

    async def _find_in(self, partition: int, former: GroupFilter) -> Event | None:
        access, options = self._access, self._options
        mark = await access.store.read_mark(partition, mark_of_group(options.group))
        last = await self._positions.resumes_after(partition, mark.position)
        first = await first_of(access.feed, EventSource("partition", partition), options.start)
        for read in reads_of_difference(partition, options.filter, former):
            while (at := self._searched.get(read, first)) <= last:
                page = await access.store._read_page(read._replace(from_position=at))
                for event in options.wanted([each for each in page.events if each.position <= last]):
                    if options.filter.matches(event) and not former.matches(event):
                        return event
                self._searched[read] = min(page.next_from, last + 1)
                if page.next_from > page.last_position:
                    break
        return None

    def refusal(self, former: GroupFilter, event: Event) -> InvalidRequest:
        """The error for an event that `find` has returned."""
        group = self._options.group
        repair = (
            f"stop the group's members and run `allsource groups reset {group} --to start`"
            if self._options.table is None
            else "call this consumer's `rebuild`, or run `allsource rebuild`"
        )
        return InvalidRequest(
            f"group {group!r} is past events that its filter ({former}) does not select and this"
            f" member's ({self._options.filter}) does, such as version {event.version} of stream"
            f" {event.stream!r}. To handle them, {repair}. To continue without any that it lacks, pass"
            f' start="end", or stop the members and run `allsource groups reset-filter {group}`',
            reason="filter_gap",
            stream=event.stream,
            version=event.version,
        )


def reads_of_difference(partition: int, own: GroupFilter, former: GroupFilter) -> Iterator[ReadPartition]:
    """Reads that return every event that only `own` selects, and as few others as a read can."""
    for prefix in each_prefix(own.prefixes or own.prefix):
        types, not_types = own.types, own.not_types
        if prefix.startswith(former.prefixes or former.prefix):  # only the types can differ
            if former.types and not own.types:
                not_types += tuple(filter(former.matches_type, former.types))
            else:
                named = filter(own.matches_type, own.types or former.not_types)
                if not (types := tuple(each for each in named if not former.matches_type(each))):
                    continue
        types, not_types = (types, ()) if types else ((), not_types[:TYPES_MAX])
        types = () if len(types) > TYPES_MAX else types
        yield ReadPartition(partition, limit=_PAGE, prefix=prefix, types=types, not_types=not_types)
