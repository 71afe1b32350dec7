"""Finds an event that a new filter selects, and that the group has passed over under its former one."""

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from allsource.client.consuming.gap_stop import since_us
from allsource.client.consuming.options import Options
from allsource.client.consuming.positions import Positions
from allsource.client.consuming.retry import persist
from allsource.client.consuming.store import Access
from allsource.common.groups.gaps import Gaps
from allsource.common.subscriptions.subscription import first_of
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event
from allsource.storage.model.reads.pages import TYPES_MAX, ReadPartition
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.stream_names.group_filter import (
    WIDENINGS_MAX,
    Definition,
    GroupFilter,
    Narrowing,
)
from allsource.storage.model.stream_names.groups import mark_of_group
from allsource.storage.model.stream_names.prefixes import each_prefix

_PAGE = 100


class Missed(NamedTuple):
    """An event in the gap. Its version is 0 if it is deleted."""

    stream: str
    version: int


class FilterGap:
    """The searches of one run of a member. Events before its `start` are no gap."""

    def __init__(self, access: Access, options: Options, positions: Positions, stop: asyncio.Event) -> None:
        self._access, self._options, self._positions, self._stop = access, options, positions, stop
        self._searched: dict[tuple[ReadPartition, int], int] = {}
        """Where each read continues, so that a second search covers only what was passed since."""

    async def find(self, new: Definition) -> Missed | None:
        """Any event that a definition on trial would lack. Raises `RetryAbandoned`, and the errors of
        reads."""
        if self._options.start == "end":
            return None
        for partition in range(self._access.feed.partition_count):
            if missed := await persist(partial(self._find_in, partition, new), self._stop):
                return missed
        return None

    async def _find_in(self, partition: int, new: Definition) -> Missed | None:
        access, options, former = self._access, self._options, new.former
        assert former is not None
        mark = await access.store.read_mark(partition, mark_of_group(options.group))
        last = await self._positions.resumes_after(partition, mark.position)
        first = await first_of(access.feed, EventSource("partition", partition), options.start)
        searches = [(former, first, NUMBER_MAX)]
        for newest in new.narrowings[-1:]:
            until = newest.position_in(partition)
            searches = [(newest.wider, first, until), (former, max(first, until + 1), NUMBER_MAX)]
        for had, low, high in searches:
            if event := await self._only_for(
                options.filter, [had, former], partition, low, min(high, last)
            ):
                return Missed(event.stream, event.version)
            if options.stops_at_gaps:
                gaps = Gaps(access.store, options.group, partition, access.feed.partition_count)
                passed = range(low, min(high, max(last, mark.position)) + 1)
                for gap in await gaps.find(options.filter, passed, since_us=since_us(options), former=had):
                    return Missed(gap.removal.stream, 0)
        return None

    async def _only_for(
        self, wider: GroupFilter, others: Sequence[GroupFilter], partition: int, first: int, last: int
    ) -> Event | None:
        """Any event at these positions that a handler gets with the `wider` filter, and no other."""
        options = self._options if wider == self._options.filter else self._options._replace(names=None)
        for read in reads_of_difference(partition, wider, others[0]):
            while (at := self._searched.get((read, first), first)) <= last:
                page = await self._access.store._read_page(read._replace(from_position=at))
                for event in options.wanted([each for each in page.events if each.position <= last]):
                    is_given = options.table is None or not event.erased
                    if (
                        is_given
                        and wider.matches(event)
                        and not any(each.matches(event) for each in others)
                    ):
                        return event
                self._searched[read, first] = min(page.next_from, last + 1)
                if page.next_from > page.last_position:
                    break
        return None

    async def allows_rollback(self, stored: Definition, *, has_worked: bool) -> bool:
        """Whether a vacant read model returns to the member's narrower filter. A member that `has_worked`
        before the widening may only be left over from the last deployment, so it takes over only if no
        event needs the wider filter."""
        assert stored.filter is not None
        if self._options.table is None:
            return False
        search = partial(self._only_for, stored.filter, [self._options.filter])
        for partition in range(self._access.feed.partition_count if has_worked else 0):
            if await persist(partial(search, partition, 1, NUMBER_MAX), self._stop):
                return False
        return True

    async def replacing(self, stored: Definition, new: Definition) -> Definition:
        """The definition to store for a member's `new` one. A read model remembers what it has selected."""
        new, own, used = stored.replaced_by(new), self._options.filter, stored.last_used
        if self._options.table is None or used is None or own.covers(used):
            return new

        async def position_in(partition: int) -> int:
            mark = await self._access.store.read_mark(partition, mark_of_group(self._options.group))
            return await self._positions.resumes_after(partition, mark.position)

        partitions = range(self._access.feed.partition_count)
        positions = [await persist(partial(position_in, each), self._stop) for each in partitions]
        narrowings = *new.narrowings, Narrowing(used, own, tuple(positions))
        return replace(new, narrowings=narrowings[-WIDENINGS_MAX:])

    def refusal(self, former: GroupFilter, event: Missed) -> InvalidRequest:
        """The error for an event that `find` has returned."""
        group = self._options.group
        repair = (
            f"stop the group's members and run `allsource groups reset {group} --to start`"
            if self._options.table is None
            else "call this consumer's `rebuild`, or run `allsource rebuild`"
        )
        which = f"version {event.version}" if event.version else "deleted events"
        return InvalidRequest(
            f"group {group!r} is past events that its filter ({former}) does not select and this"
            f" member's ({self._options.filter}) does, such as {which} of stream"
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
