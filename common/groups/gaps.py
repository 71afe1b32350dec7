"""Finds a read model's gaps in a partition's deletion records, and stores its `Baseline`.

`storage.model.reads.gaps` decides what a gap is. A record follows the events that it deletes, and a
stream's newest record covers its earlier ones. So the records from a position on show every later gap.
"""

import asyncio
import time
from collections.abc import Iterable, Sequence
from contextlib import aclosing, suppress
from typing import Any, NamedTuple, Protocol

from allsource.storage.groups.group_records import GroupReader
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.taken import UNKNOWN, Taken
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import AccessDenied, MarkRefused, NotFound
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.printable import pluralize
from allsource.storage.model.reads.gaps import Baseline, Removal, missed
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import baseline_mark, emptied_mark, table_mark

NAMED_MAX = 5
"""How many streams an error names."""
_PAGE = 100


class MarkStore(GroupReader, Protocol):
    """A store in which a group's marks can be moved."""

    async def move_marks(self, partition: int, marks: Iterable[Mark]) -> object: ...


class Gap(NamedTuple):
    """Deleted events of one stream, which a read model selects and has not handled."""

    partition: int
    stream: str
    types: tuple[str, ...]
    """Their types; empty if the store does not know all of them."""


class Found(NamedTuple):
    """A `Gap`, with the facts behind it."""

    partition: int
    removal: Removal
    taken: list[Taken]

    @property
    def gap(self) -> Gap:
        """What a user needs to know of it."""
        types = tuple(sorted(each.type for each in self.taken))
        return Gap(self.partition, self.removal.stream, () if UNKNOWN in types else types)


def named(found: Sequence[Found]) -> str:
    """The streams of some gaps, for a message."""
    names = ", ".join(repr(each.removal.stream) for each in found[:NAMED_MAX])
    if len(found) > NAMED_MAX:
        return f"the streams {names} and {pluralize(len(found) - NAMED_MAX, 'other')}"
    return f"stream {names}" if len(found) == 1 else f"the streams {names}"


def at_gaps(group: str, found: Sequence[Found]) -> str:
    """Why a read model does not continue, and what to do."""
    return (
        f"events that it selects were deleted from {named(found)} before it had handled them. To continue"
        f' without them, run `allsource groups accept-gaps {group}`, or pass on_deleted="skip"'
    )


def details_of(found: Sequence[Found]) -> dict[str, Any]:
    """The details of an error about some gaps."""
    streams = [each.removal.stream for each in found[:NAMED_MAX]]
    return {"partition": found[0].partition, "stream": streams[0], "streams": streams}


class Removals:
    """Reads one partition's deletion records. Its calls raise the errors of reads."""

    def __init__(self, store: GroupReader, partition: int, partition_count: int) -> None:
        self._store, self._records = store, deletions_stream(partition, partition_count)
        self._known: dict[str, Removal] = {}
        self._first, self._version = NUMBER_MAX, 0
        """`_known` has the records from this position on, up to this version."""

    async def since(self, first: int) -> dict[str, Removal]:
        """By stream, the newest removal, if it is at the position `first` or later. Earlier ones may be
        included. Only new records are read, unless `first` is lower than in the previous call."""
        known, version = (self._known, self._version) if first >= self._first else ({}, 0)
        new, version = await self._read(version, first)
        self._known, self._first, self._version = known | new if new else known, first, version
        return self._known

    def keep_only(self, streams: Iterable[str]) -> None:
        """Omit the other streams from later results, until they have a new record."""
        self._known = {stream: self._known[stream] for stream in streams}

    async def newest_record(self) -> int:
        """The version of the newest deletion record that the user may read, or 0."""
        return (await self._read(0, NUMBER_MAX))[1]

    async def _read(self, known: int, first: int) -> tuple[dict[str, Removal], int]:
        """The newest removals after the version `known` and from the position `first` on, and the newest
        version. The role `read` allows only this direction."""
        removals: dict[str, Removal] = {}
        while True:
            newest, oldest = known, NUMBER_MAX
            records = self._store.stream(self._records, backward=True, page=_PAGE)
            with suppress(NotFound):
                async with aclosing(records):
                    async for record in records:
                        newest, oldest = max(newest, record.version), record.version
                        if record.version <= known or record.position < first:
                            break
                        removal = Removal.of(record)
                        if removals.setdefault(removal.stream, removal).record < removal.record:
                            removals[removal.stream] = removal
            # Between two pages, a new record may have replaced one that was still unread.
            if newest - oldest < _PAGE:
                return removals, newest
            known = newest


class Gaps:
    """The gaps of one read model in one partition. Its calls raise the errors of reads and writes."""

    def __init__(self, store: GroupReader, group: str, partition: int, partition_count: int) -> None:
        self._store, self._group, self.partition = store, group, partition
        self._removals = Removals(store, partition, partition_count)
        self._baseline = Baseline()
        """As it was last read. It only grows while a claim lasts."""

    async def find(
        self,
        wanted: GroupFilter,
        positions: range,
        *,
        since_us: int = 0,
        former: GroupFilter | None = None,
        baseline: Baseline | None = None,
    ) -> list[Found]:
        """The gaps at these positions, by stream. See `missed`. The default is the stored `baseline`.
        What is no gap is forgotten, so later calls may differ only in their positions."""
        removals = await self._removals.since(positions.start)

        def search(baseline: Baseline, positions: range) -> list[Found]:
            return [
                Found(self.partition, removal, taken)
                for removal in removals.values()
                if (taken := missed(removal, wanted, baseline, positions, since_us=since_us, former=former))
            ]

        ahead = search(self._baseline, range(positions.start, NUMBER_MAX))
        self._removals.keep_only(each.removal.stream for each in ahead)
        if ahead:
            self._baseline = await self.baseline() if baseline is None else baseline
        return sorted(search(self._baseline, positions), key=lambda each: each.removal.stream)

    async def baseline(self) -> Baseline:
        """The stored baseline."""
        marks = [self._store.read_mark(self.partition, self._mark(field)) for field in Baseline._fields]
        return Baseline(*[mark.position for mark in await asyncio.gather(*marks)])

    async def set_baseline(self, writer: MarkStore, **fields: int) -> None:
        """Store fields of the baseline, together."""
        while True:
            marks = []
            for field, value in fields.items():
                stored = await self._store.read_mark(self.partition, self._mark(field))
                if stored.position != value:
                    marks.append(Mark(self._mark(field), value, stored.generation + 1))
            with suppress(MarkRefused):
                if marks:
                    await writer.move_marks(self.partition, marks)
                return

    async def begin(self, writer: MarkStore, *, accepts: bool = False) -> None:
        """Store the baseline of an empty read model. It `accepts` the present gaps, or none."""
        if self.partition == 0:
            with suppress(MarkRefused):  # another clock is ahead
                await writer.move_marks(0, [Mark(emptied_mark(self._group), time.time_ns() // 1000, 0)])
        if newest := await self._removals.newest_record():
            await self.set_baseline(writer, **Baseline(newest, accepts * newest)._asdict())

    def _mark(self, field: str) -> str:
        return baseline_mark(self._group, field)


async def gaps_of_group(
    store: GroupReader, group: str, wanted: GroupFilter | None, partition: int, count: int, positions: range
) -> list[Found]:
    """The gaps at these positions of one of `count` partitions, for a caller that is no member. A group
    without a table has none, and a user who may not read the deletion records sees none."""
    kind = await store.read_mark(partition, table_mark(group))
    if wanted is None or (kind.generation and not kind.position):
        return []
    # A first claim will pass over the streams that users have deleted by then.
    baseline = None if kind.generation else Baseline(created=NUMBER_MAX)
    try:
        found = await Gaps(store, group, partition, count).find(wanted, positions, baseline=baseline)
    except AccessDenied:
        return []
    return found if not found or kind.generation or await _may_have_table(store, group, count) else []


async def _may_have_table(store: GroupReader, group: str, count: int) -> bool:
    """Only a claim shows whether a group has a table."""
    kinds = await asyncio.gather(*[store.read_mark(each, table_mark(group)) for each in range(count)])
    return any(kind.position for kind in kinds) or not any(kind.generation for kind in kinds)
