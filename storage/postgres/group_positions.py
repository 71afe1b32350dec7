"""Reads from a repository's tables how far its consumer groups are, for retention."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence

from allsource.storage.groups.group_records import apply_link, parked_event
from allsource.storage.model.cleanup.followers import MARKS, TAG_NUMBERS, Follower
from allsource.storage.model.cleanup.retention_plan import GroupPosition, position_in
from allsource.storage.model.entry import Mark
from allsource.storage.model.partition import GROUPS, PARTITION_COUNT, partition_of_tag
from allsource.storage.model.stream_names.group_filter import DEFINITIONS_MAX, groups_within
from allsource.storage.model.stream_names.groups import (
    mark_of_group,
    parked_stream,
)
from allsource.storage.postgres.driver import Fetch
from allsource.storage.postgres.lookups import prefix_end
from allsource.storage.postgres.tables import EVENT_COLUMNS, events_of

LINKS_AT_ONCE = 1000


# `lookups` explains the form of the statements.
_GROUPS = f"""
    SELECT found.* FROM event_streams s, LATERAL (
        SELECT {EVENT_COLUMNS} FROM events WHERE stream_id = s.stream_id
        ORDER BY version DESC LIMIT {DEFINITIONS_MAX}) AS found
    WHERE s.stream_id BETWEEN $1 AND $2 AND s.stream_id NOT LIKE '%/%/%'
"""
_MARKS = """
    SELECT found.* FROM unnest($1::integer[]) AS wanted, LATERAL (
        SELECT partition_id, name, position, generation FROM marks
        WHERE partition_id = wanted AND name BETWEEN $2 AND $3 ORDER BY name) AS found
"""
_LAST_HANDLED = (
    "SELECT position FROM events WHERE tag = $1 AND tag_number <= $2 ORDER BY tag_number DESC LIMIT 1"
)
_LINKS = f"""
    SELECT {EVENT_COLUMNS} FROM events WHERE (stream_id, version) > ($1, $2) AND stream_id <= $3
    ORDER BY stream_id, version LIMIT $4
"""


async def positions(fetch: Fetch, partitions: Sequence[int]) -> dict[int, list[GroupPosition]]:
    """The existing groups in each of these partitions, without their parked events."""
    within = groups_within(sorted(events_of(await fetch(_GROUPS, GROUPS, prefix_end(GROUPS)))))
    marks: dict[int, dict[str, Mark]] = {partition: {} for partition in partitions}
    if within:
        prefix = mark_of_group("")
        for partition, name, *value in await fetch(_MARKS, list(partitions), prefix, prefix_end(prefix)):
            marks[partition][name] = Mark(name, *value)
    return {each: [position_in(marks[each].get, *group) for group in within.items()] for each in partitions}


async def progress(fetch: Fetch, pause: Callable[[], Awaitable[None]]) -> dict[int, list[GroupPosition]]:
    """The followers and the groups in each partition, with their parked events. One append parks an event
    and moves the position past it, so the positions are read first."""
    found = await positions(fetch, range(PARTITION_COUNT))
    parked = {each.group: await _parked(fetch, each.group, pause) for each in found[0]}
    found = {
        partition: [each._replace(parked=parked[each.group]) for each in groups]
        for partition, groups in found.items()
    }
    for partition, name, tracking_id, _ in await fetch(_MARKS, list(found), MARKS, prefix_end(MARKS)):
        if (follower := Follower.of(name)) and partition == partition_of_tag(follower.tag, PARTITION_COUNT):
            rows = await fetch(_LAST_HANDLED, follower.source, tracking_id % TAG_NUMBERS)
            home = partition_of_tag(follower.source, PARTITION_COUNT)
            found[home].append(follower.at(rows[0][0] if rows else 0))
    return found


async def _parked(fetch: Fetch, group: str, pause: Callable[[], Awaitable[None]]) -> dict[str, list[int]]:
    """`GroupPosition.parked`, for all partitions."""
    events: dict[str, dict[int, tuple[str, int]]] = {
        parked_stream(group, partition, PARTITION_COUNT): {} for partition in range(PARTITION_COUNT)
    }
    after = min(events), 0
    while True:
        links = events_of(await fetch(_LINKS, *after, max(events), LINKS_AT_ONCE))
        for link in links:
            event = parked_event(link)
            apply_link(
                events.get(link.stream, {}), link, (event.stream, event.version) if event else ("", 0)
            )
        if len(links) < LINKS_AT_ONCE:
            break
        after = links[-1].stream, links[-1].version
        await pause()
    versions = defaultdict(list)
    for by_position in events.values():
        for stream, version in sorted(by_position.values()):
            versions[stream].append(version)
    return dict(versions)
