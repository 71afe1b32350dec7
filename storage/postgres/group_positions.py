"""Reads the marks of consumer groups and followers from a repository's tables, for retention."""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from allsource.storage.model.cleanup.retention_plan import GroupPosition, position_in
from allsource.storage.model.entry import Mark
from allsource.storage.model.partition import GROUPS
from allsource.storage.model.stream_names.group_filter import DEFINITIONS_MAX, groups_within
from allsource.storage.model.stream_names.groups import CREATED, DELETED, mark_of_group
from allsource.storage.postgres.driver import Fetch
from allsource.storage.postgres.lookups import prefix_end
from allsource.storage.postgres.tables import EVENT_COLUMNS, events_of

# `lookups` explains the form of the statements.
_GROUPS = f"""
    SELECT found.* FROM event_streams s, LATERAL (
        SELECT {EVENT_COLUMNS} FROM events WHERE stream_id = s.stream_id
          AND (version = s.current_version OR event_type || '' IN ('{CREATED}', '{DELETED}'))
        ORDER BY version DESC LIMIT {DEFINITIONS_MAX + 1}) AS found
    WHERE s.stream_id BETWEEN $1 AND $2 AND s.stream_id NOT LIKE '%/%/%'
"""
"""Each group's newest record, and its definitions. The `||` keeps the planner from the index of types."""
_MARKS = """
    SELECT found.* FROM unnest($1::integer[]) AS wanted, LATERAL (
        SELECT partition_id, name, position, generation FROM marks
        WHERE partition_id = wanted AND name BETWEEN $2 AND $3 ORDER BY name) AS found
"""
_LAST_HANDLED = (
    "SELECT position FROM events WHERE tag = $1 AND tag_number <= $2 ORDER BY tag_number DESC LIMIT 1"
)


class StoredMarks(NamedTuple):
    """Implements `upkeep.holders.Marks`."""

    fetch: Fetch
    pause: Callable[[], Awaitable[None]]
    partitions: dict[int, dict[str, Mark]]
    """What `marks_of_groups` has returned."""

    async def position(self, partition: int, group: str, within: tuple[str, ...]) -> GroupPosition:
        return position_in(self.partitions[partition].get, group, within)

    async def names(self, prefix: str) -> list[tuple[int, str]]:
        rows = await self.fetch(_MARKS, list(self.partitions), prefix, prefix_end(prefix))
        return [(partition, name) for partition, name, *_ in rows]

    async def position_of(self, partition: int, tag: str, number: int) -> int:
        return next((position for (position,) in await self.fetch(_LAST_HANDLED, tag, number)), 0)


async def marks_of_groups(fetch: Fetch, partitions: Sequence[int]) -> dict[int, dict[str, Mark]]:
    """The marks of all groups, by partition and name."""
    marks: dict[int, dict[str, Mark]] = {partition: {} for partition in partitions}
    prefix = mark_of_group("")
    for partition, name, *value in await fetch(_MARKS, list(partitions), prefix, prefix_end(prefix)):
        marks[partition][name] = Mark(name, *value)
    return marks


async def under_lock(fetch: Fetch, partition: int) -> list[GroupPosition]:
    """The groups in a partition, without their parked events. It reads on the connection that holds the
    partition's lock, because the pool may have no other."""
    groups = groups_within(sorted(events_of(await fetch(_GROUPS, GROUPS, prefix_end(GROUPS)))))
    marks = (await marks_of_groups(fetch, [partition]))[partition] if groups else {}
    return [position_in(marks.get, *group) for group in groups.items()]
