"""Names the events that a group has skipped, for `groups show` and `rebuild`."""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from allsource.client.consuming.store import Access
from allsource.storage.groups.group_records import skipped_positions
from allsource.storage.model.errors import AccessDenied
from allsource.storage.model.printable import pluralize

LINES_MAX = 8
"""A reset to the end leaves a skip in every partition."""


class Skip(NamedTuple):
    """The newest skip of a partition."""

    partition: int
    first_position: int
    last_position: int
    stream: str | None = None
    """The stream of a single event, if it is stored and the user may read it."""
    version: int | None = None

    def __str__(self) -> str:
        if self.first_position < self.last_position:
            return f"positions {self.first_position} to {self.last_position} of partition {self.partition}"
        place = f"position {self.first_position} of partition {self.partition}"
        return f"version {self.version} of stream {self.stream} ({place})" if self.stream else place


async def read_skips(access: Access, group: str, partitions: Iterable[int] | None = None) -> list[Skip]:
    """The group's skips in these partitions, by default in all."""
    if partitions is None:
        partitions = range(access.feed.partition_count)
    found = await asyncio.gather(*[_skip_in(access, group, each) for each in partitions])
    return [skip for skip in found if skip is not None]


async def _skip_in(access: Access, group: str, partition: int) -> Skip | None:
    if not (positions := await skipped_positions(access.store, group, partition)):
        return None
    skip = Skip(partition, positions[0], positions[-1])
    if len(positions) == 1:
        with suppress(AccessDenied):
            page = await access.store.read_partition(partition, from_position=positions[0], limit=1)
            for event in page.events:
                if event.position in positions:
                    return skip._replace(stream=event.stream, version=event.version)
    return skip


def skip_lines(skips: Sequence[Skip]) -> list[str]:
    """A line for each of the first skips, and one for the rest."""
    lines = [f"last skipped: {skip}" for skip in skips[:LINES_MAX]]
    if more := len(skips[LINES_MAX:]):
        lines.append(f"and skips in {pluralize(more, 'more partition')}")
    return lines
