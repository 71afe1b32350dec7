"""Decides which notices of erasures concern a group with a table, whose handler has not asked for notices.

A notice concerns the group if an erased event passes its filter, or an earlier one. An `on_erased` function
gets all of those. Without one, the notice is parked, unless the table has never had the data of those
events. That is known of an event that is before the group's start, that was erased already when the group
read it, or that was deleted before the group was created. In doubt, the notice is parked.

The evidence is in rows of the table, so that a restore of the table takes it back, and a rebuild voids it:

- `GROUP/start` has the position after which the group has started.
- `GROUP/read/HISTORY/after` and `.../newest` have a `Horizon`, for a member that takes over a backlog.
- `GROUP/erased/DIGEST` is about a set of erased events, which a later notice can repeat. It is `_SETTLED`
  if the table lacks their data, and otherwise has the position of the parked notice.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

from allsource.client.consuming.claim import Claim
from allsource.client.consuming.options import Options, start_row
from allsource.client.consuming.parking import Parking
from allsource.client.consuming.retry import persist
from allsource.client.consuming.store import ConsumerStore
from allsource.client.read_models.retrying_table import RetryingTable
from allsource.client.read_models.tables import VOID
from allsource.common.groups.gaps import Removals
from allsource.storage.model.deletion.deletions import merged, record_of
from allsource.storage.model.deletion.taken import Taken
from allsource.storage.model.errors import NotFound, StreamDeleted
from allsource.storage.model.events import Event
from allsource.storage.model.reads.gaps import Removal
from allsource.storage.model.reads.notices import is_record
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import baseline_mark, is_bookkeeping
from allsource.storage.model.stream_names.snapshots import SNAPSHOT

SEEN_MAX = 10_000
"""How many erased events a claim remembers."""
_PAGE = 1000
_SETTLED = 1
"""No notice has this position, because it follows an event."""


class Horizon(NamedTuple):
    """The events after the position `after` are read when the partition has reached `newest`, or later."""

    after: int
    newest: int


class _Erased(NamedTuple):
    """The erased events of a notice that the filter may select."""

    positions: list[int]
    deleted: list[tuple[int, int]]
    """The ranges of versions that are deleted too."""
    taken: list[Taken]
    """If there are such, all deleted events of the stream that the filter selects."""


class Erasures:
    """For one claim, which has its `own` horizon. Calls raise as `RetryingTable` does."""

    def __init__(
        self,
        options: Options,
        table: RetryingTable,
        claim: Claim,
        parking: Parking,
        own: Horizon,
        history: int,
        removals: Removals,
        wider: Sequence[GroupFilter],
    ) -> None:
        """The table also has rows from earlier filters, which were `wider`."""
        self._options, self._table, self._claim, self._parking = options, table, claim, parking
        self._horizon_row = f"{options.group}/read/{history}"
        self._own, self._removals, self._wider = own, removals, wider
        self._stored: Horizon | None = None
        self._seen = deque[int](maxlen=SEEN_MAX)
        """The positions of the events that were erased when this claim read them."""

    async def admits(self, event: Event, store: ConsumerStore, given_up: asyncio.Event) -> bool:
        """Whether a notice goes on to the handler. An erased event never does. Call it in the partition's
        order."""
        if not is_record(event):
            self._seen.append(event.position)
            if self._options.on_erased is None:
                await self._stored_horizon()  # a successor may get the notice
            return False
        erased = await persist(partial(self._erased_by, event, store), given_up)
        if not (erased.positions or erased.taken):
            return False
        if self._options.on_erased is not None:
            return True
        if erased.taken:
            read = partial(store.read_mark, event.partition, baseline_mark(self._options.group, "created"))
            created = (await persist(read, given_up)).position
            erased = erased._replace(taken=[each for each in erased.taken if each.record > created])
        return bool(erased.positions or erased.taken) and await self._must_park(event, erased)

    async def _stored_horizon(self) -> Horizon:
        """The claim's horizon replaces one that the group is past. Half of that change is still true."""
        if self._stored is None:
            after, newest = f"{self._horizon_row}/after", f"{self._horizon_row}/newest"
            stored = Horizon(await self._get(after), await self._get(newest))
            if stored.newest <= self._own.after < self._own.newest:
                await self._put(after, self._own.after)
                await self._put(newest, self._own.newest)
            self._stored = stored
        return self._stored

    async def _must_park(self, notice: Event, erased: _Erased) -> bool:
        stream = record_of(notice.data, notice.metadata)[0].stream
        digest = blake2b(
            repr((stream, erased.positions, erased.deleted)).encode(), digest_size=16
        ).hexdigest()
        row = f"{self._options.group}/erased/{digest}"
        if (earlier := await self._get(row)) == _SETTLED:
            return False
        must_park = earlier not in self._parking.discarded and await self._may_have_data(notice, erased)
        await self._put(row, notice.position if must_park else _SETTLED)
        return must_park

    async def _may_have_data(self, notice: Event, erased: _Erased) -> bool:
        horizons = self._own, await self._stored_horizon()
        last = min(
            (each.after for each in horizons if each.newest >= notice.position), default=notice.position
        )
        start = max(0, await self._get(start_row(self._options.group)))
        read_before = range(start + 1, last + 1)
        if any(max(each.first, start + 1) <= min(each.last, last) for each in erased.taken):
            return True
        return any(position in read_before for position in set(erased.positions).difference(self._seen))

    async def _erased_by(self, notice: Event, store: ConsumerStore) -> _Erased:
        """It includes what earlier notices have erased, because scavenging may have removed those."""
        command, state = record_of(notice.data, notice.metadata)
        stream, options, found = command.stream, self._options, _Erased([], [], [])
        selection = options.selection
        for kind in (SNAPSHOT, f":{SNAPSHOT}"):  # the name decides, because the type may be unknown
            if is_bookkeeping(stream, kind, selection.types, selection.prefix):
                return found
        named = command.versions or [(1, state.first_version - 1)]
        for low, high in merged([*named, *state.erased]):
            version = low
            while version <= high:
                events = await _page(store, stream, version, high)
                if (first := events[0].version if events else high + 1) > version:
                    found.deleted.append((version, first - 1))
                selected = [*filter(selection.matches, options.wanted(events))]
                selected += [event for event in events if any(each.matches(event) for each in self._wider)]
                found.positions.extend(sorted({event.position for event in selected}))
                version = events[-1].version + 1 if events else first
        if found.deleted:  # perhaps after the notice
            removal = (await self._removals.since(notice.position)).get(stream) or Removal.of(notice)
            for each in (options.filter, *self._wider):
                found.taken.extend(removal.selected_by(each))
        return found

    async def _get(self, name: str) -> int:
        if not self._table.has_own_rows:
            return VOID
        return await self._table.position(name, self._claim.partition)

    async def _put(self, name: str, position: int) -> None:
        group, claim = self._options.group, self._claim
        if self._table.has_own_rows:
            await self._table.put_row(group, claim.partition, claim.generation, name, position)


async def _page(store: ConsumerStore, stream: str, low: int, high: int) -> list[Event]:
    """The first events from `low` to `high` that are not deleted."""
    try:
        page = await store.read_stream(stream, from_version=low, limit=min(_PAGE, high - low + 1))
    except NotFound, StreamDeleted:
        return []
    return [event for event in page.events if event.version <= high]
