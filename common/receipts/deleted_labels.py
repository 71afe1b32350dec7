"""Finds the read models that may hold deleted events which an erasure by label has missed (rule 157).

Such a read model is clear once it is rebuilt, or a user has *confirmed* that it holds none of the erased
person's data. A confirmation names the group and the time of the newest erasure that the user knew of.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from typing import NamedTuple

from allsource.common.groups.gaps import Gaps
from allsource.storage.groups.group_records import GroupReader, read_definition
from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.deletion.label_erasures import LabelErasureTimes, RecordTimes
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import InvalidRequest, MarkRefused, NotFound
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.reads.gaps import Removal
from allsource.storage.model.stream_names.group_filter import EVERYTHING
from allsource.storage.model.stream_names.groups import emptied_mark

RECORDS_MAX = 200_000
"""How many deletion records a receipt examines, in all partitions. Older ones may have deleted anything."""
_CONFIRMED = "erasure:confirmed/"
_AT = "@"

type MoveMark = Callable[[Mark], Awaitable[object]]
"""Moves a mark of partition 0."""


def is_confirmation(name: str) -> bool:
    """Whether a name in a request's `destroyed` is a confirmation, and not the id of a directory."""
    return _AT in name


class _Records(NamedTuple):
    """What the newest records of a partition say."""

    labelled: list[Removal]
    """Those with labelled events."""
    times: RecordTimes
    unread: int
    """The version of the newest record that was not examined, or 0."""


class DeletedLabels:
    """Decides for one receipt, which covers the records up to `until_us` within `scope`. Call `load` first.
    Its calls raise the errors of reads."""

    def __init__(
        self,
        store: GroupReader,
        partition_count: int,
        until_us: int,
        scope: ErasureScope | None,
    ) -> None:
        self._store, self._count, self._until_us = store, partition_count, until_us
        self._scope = scope
        self.newest_us = 0
        """The time of the last erasure by label that concerns the scope, or 0."""
        self._times = LabelErasureTimes(0, self._time_in)
        self._records: dict[int, _Records] = {}

    async def load(self) -> None:
        """Read the times of the erasures."""
        self.newest_us = await self._time_in(LABEL_ERASURE_MARK)
        self._times = LabelErasureTimes(self.newest_us, self._time_in)
        if self._scope is not None:
            self.newest_us = await self._times.within(self._scope.names)

    def confirmation(self, group: str) -> str:
        """The name with which a user confirms a read model."""
        return f"{group}{_AT}{self.newest_us}"

    async def confirm(self, name: str, groups: Sequence[str], move: MoveMark) -> None:
        """Record the confirmation of one of these groups. Raises `InvalidRequest`."""
        group, _, time = name.rpartition(_AT)
        if group not in groups or not (time.isascii() and time.isdigit() and len(time) < 20):
            raise InvalidRequest(f"{name!r} names no read model of this receipt; copy it from the step")
        if not 0 < int(time) <= self.newest_us:
            raise InvalidRequest(f"{name!r} names no erasure by label in this store; copy it from the step")
        with suppress(MarkRefused):  # it is recorded already
            await move(Mark(self._confirmations_of(group)[-1], int(time), 0))

    async def may_be_held_by(self, group: str, partitions: Sequence[int]) -> bool:
        """Whether the read model may have handled an event of these partitions that an erasure missed."""
        if not self.newest_us:
            return False
        names = emptied_mark(group), *self._confirmations_of(group)
        marks = await asyncio.gather(*[self._store.read_mark(0, name) for name in names])
        if (clear_us := max(mark.position for mark in marks)) >= self.newest_us:
            return False
        stored = await read_definition(self._store, group)
        filters = [stored.filter or EVERYTHING, *(each.wider for each in stored.narrowings)]
        for partition in partitions:
            records = await self._records_in(partition)
            if not (records.labelled or records.unread):
                continue
            created = (await Gaps(self._store, group, partition, self._count).baseline()).created
            if records.unread > created:
                return True
            for removal in records.labelled:
                selected = [taken for wanted in filters for taken in removal.selected_by(wanted)]
                if selected and (erased_us := await self._last_erasure_of(removal.stream)) > clear_us:
                    by_us = min(erased_us, self._until_us)
                    if any(records.times.may_be_missed(taken, by_us, created) for taken in selected):
                        return True
        return False

    def _confirmations_of(self, group: str) -> list[str]:
        """An operator's confirmation counts for all, and that of a namespace's user only in its scope."""
        name = f"{_CONFIRMED}{group}"
        return [name] if self._scope is None else [name, f"{name}/{self._scope.key}"]

    async def _time_in(self, mark: str) -> int:
        return (await self._store.read_mark(0, mark)).position

    async def _last_erasure_of(self, stream: str) -> int:
        return min(self.newest_us, await self._times.within([stream]))

    async def _records_in(self, partition: int) -> _Records:
        if partition not in self._records:
            self._records[partition] = await self._read(partition)
        return self._records[partition]

    async def _read(self, partition: int) -> _Records:
        """A stream's newest record covers its earlier ones. But one that is later than the receipt may show
        an erasure whose notice the receipt does not wait for."""
        labelled, times, seen, unread = list[Removal](), list[tuple[int, int]](), set[str](), 0
        with suppress(NotFound):
            records = self._store.stream(deletions_stream(partition, self._count), backward=True)
            async with aclosing(records):
                async for record in records:
                    if len(times) >= RECORDS_MAX / self._count:
                        unread = record.version
                        break
                    times.append((record.version, record.timestamp_us))
                    removal = Removal.of(record)
                    is_within = self._scope is None or self._scope.covers(removal.stream)
                    is_new = is_within and removal.stream not in seen
                    if is_new and any(taken.labelled_in for taken in removal.taken):
                        labelled.append(removal)
                    if record.timestamp_us <= self._until_us:
                        seen.add(removal.stream)
        return _Records(labelled, RecordTimes(times), unread)
