"""Upkeep's direct reads of a log, which a node and the embedded engine share. No request lists marks, or
shows what a deletion hides."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from typing import NamedTuple

from allsource.storage.model.cleanup.pace import UNPACED, Pace
from allsource.storage.model.cleanup.retention_plan import GroupPosition, position_in
from allsource.storage.model.cleanup.retention_sizes import RetentionLog

_NAMES_AT_ONCE = 128


class Logs(NamedTuple):
    """Some partitions of a storage, each up to a log index. It implements `holders.Marks`."""

    storage: RetentionLog
    bounds: Mapping[int, int]
    pause: Callable[[], Awaitable[None]]
    """Awaited before each step. It raises if the storage has given up one of these logs."""
    pace: Pace = UNPACED

    @property
    def partitions(self) -> Collection[int]:
        return self.bounds

    async def read[*Arguments, T](self, attempt: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """`Pace.read` with pauses. Nothing else runs between the last attempt and the return."""
        steps = self.pace.read(attempt, *arguments)
        while True:
            await self.pause()
            try:
                next(steps)
            except StopIteration as done:
                result: T = done.value
                return result

    def position_now(self, partition: int, group: str, within: tuple[str, ...]) -> GroupPosition:
        """`position`, without a pause."""
        mark_named = partial(self.storage.mark, partition, index_max=self.bounds[partition])
        return position_in(mark_named, group, within)

    async def position(self, partition: int, group: str, within: tuple[str, ...]) -> GroupPosition:
        return await self.read(self.position_now, partition, group, within)

    async def names(self, prefix: str) -> list[tuple[int, str]]:
        found = []
        for partition in self.bounds:
            after = ""
            while names := await self.read(
                self.storage.mark_names, partition, prefix, after, _NAMES_AT_ONCE
            ):
                found += [(partition, name) for name in names]
                after = names[-1]
        return found

    async def position_of(self, partition: int, tag: str, number: int) -> int:
        def look_up() -> int:
            for row in self.storage.tag_slices(partition, tag, number, forward=False, slices_max=1):
                located = self.storage.entries_at(partition, [row.index])[0].located_parts()[row.part]
                return located.first_position + min(number - row.first_number, row.count - 1)
            return 0

        return await self.read(look_up) if number else 0
