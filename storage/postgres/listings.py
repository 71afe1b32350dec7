"""The pages of timers, of the ids of deleted events, and of a search by event id."""

from typing import Any
from uuid import UUID

from allsource.storage.model.deletion.deleted_parts import SKIPPED_TYPE, DeletedPart
from allsource.storage.model.partition import SYSTEM_PREFIX, partition_of, tag_of
from allsource.storage.model.reads.pages import PartitionPage
from allsource.storage.model.requests import (
    DeletedPage,
    FindEventId,
    ReadAllTimers,
    ReadDeleted,
    ReadTimers,
    TimersPage,
)
from allsource.storage.model.timer_state.past_timers import remembers_timers
from allsource.storage.model.timer_state.timer_records import timers_in
from allsource.storage.postgres.page_source import PageSource
from allsource.storage.postgres.pages import SCANNED_MAX, packed
from allsource.storage.postgres.reading import LAST_POSITION
from allsource.storage.postgres.searching import PAGE_BYTES
from allsource.storage.postgres.tables import EVENT_COLUMNS, labelled_events_of
from allsource.storage.postgres.timers import timers_set_with

PARTS_MAX = 1000
EARLIEST_MAX = 1000
"""The streams in a page of timers by time."""

_TIMER_SIZES = f"""
    SELECT stream_id, octet_length(record), stream_id FROM timers
    WHERE stream_id > $1 AND (queued_us IS NOT NULL OR $2) ORDER BY stream_id LIMIT {SCANNED_MAX}
"""
_TIMER_SIZES_BY_TIME = """
    SELECT stream_id, octet_length(record), queued_us || ' ' || stream_id FROM timers
    WHERE (queued_us, stream_id) > ($1, $2) ORDER BY queued_us, stream_id LIMIT $3
"""
_END = "SELECT last_position, last_timestamp_us FROM partitions WHERE partition_id = $1"
_TIMERS = f"""
    SELECT ends.*, (
        SELECT append_position FROM events WHERE partition_id = $1 AND position > $3
        ORDER BY position LIMIT 1
    ), record, changed_us, append_position
    FROM ({_END}) AS ends LEFT JOIN (unnest($2::text[]) AS name CROSS JOIN LATERAL (
        SELECT * FROM timers WHERE stream_id BETWEEN name AND name ORDER BY stream_id LIMIT 1
    ) AS found) ON true
"""
_DELETED = f"""
    SELECT {{number}}, stream_id, first_version, least(event_count, (
        SELECT version FROM events e WHERE e.stream_id = part.stream_id ORDER BY version LIMIT 1
    ) - first_version), uuid_send(first_id), event_types
    FROM deleted_parts AS part
    WHERE partition_id = $1 AND {{number}} BETWEEN $2 AND $3 AND strpos(stream_id, $4) > 0
    ORDER BY position LIMIT {PARTS_MAX}
"""
_WITH_ID = f"""
    SELECT {EVENT_COLUMNS}, labels FROM (
        (SELECT * FROM events WHERE partition_id = $1 AND position BETWEEN $3 AND $4
            AND uuid_send(id) = uuid_send($2) ORDER BY position DESC)
        UNION ALL
        (SELECT * FROM events WHERE $5 AND partition_id = $1 AND part_count IS NOT NULL
            AND id BETWEEN $2 AND $2 ORDER BY id)) AS found
"""


async def timers_page(store: PageSource, read: ReadTimers) -> TimersPage:
    """The table has only each stream's newest record. If one is newer than `at_position`, the page is as of
    a later position, and says so. The partition's newest timestamp takes the place of a log index."""
    partition = read.partition
    if read.set_with:
        found = await timers_set_with(store.fetch, partition, read.stream, read.set_with)
        ((end, _),) = await store.fetch(_END, partition)
        return TimersPage(partition, end, ((read.stream, tuple(found)),), "")
    names, next_after = ([read.stream], "") if read.stream else await _timer_streams(store, read)
    rows = await store.fetch(_TIMERS, partition, names, read.at_position)
    end, newest_us, next_append = rows[0][:3]
    rows = [row for row in rows if row["record"] is not None]
    records = [(timers_in(row["record"]), row["changed_us"]) for row in rows]
    pending = [(timers.stream, timers.pending) for timers, _ in records if timers.pending]
    after = read.fired_after
    fired = [
        (timers, changed_us)
        for timers, changed_us in records
        if after is not None and changed_us > after and (after or remembers_timers(timers))
    ]
    position = _position(read, end, next_append, [row[-1] for row in rows])
    return TimersPage(partition, position, tuple(pending), next_after).with_remembered(fired, newest_us)


def _position(read: ReadTimers, end: int, next_append: int | None, appends: list[int]) -> int:
    """The position as of which a page shows its records. `appends` are the first positions of their
    appends, and `next_append` is that of the event after `at_position`."""
    wanted = read.at_position
    if wanted is None or any(first > wanted or first == next_append for first in appends):
        return end
    return min(wanted, end)


async def _timer_streams(store: PageSource, read: ReadTimers) -> tuple[list[str], str]:
    """The streams of a page, and the `after` of the next one. The table does not store partitions."""
    if read.by_time:
        queued_us, _, stream = read.after.partition(" ")
        limit = EARLIEST_MAX
        rows = await store.fetch(_TIMER_SIZES_BY_TIME, int(queued_us or 0), stream, limit)
    else:
        needs_ended = read.at_position is not None or read.fired_after is not None
        limit, rows = SCANNED_MAX, await store.fetch(_TIMER_SIZES, read.after, needs_ended)
    names, size = [], 0
    for name, record_bytes, after in rows:
        if isinstance(read, ReadAllTimers) or partition_of(name, store.partition_count) == read.partition:
            names.append(name)
            if (size := size + record_bytes) >= PAGE_BYTES:
                return names, after
    return names, rows[-1][2] if len(rows) == limit else ""


async def deleted_page(store: PageSource, read: ReadDeleted) -> DeletedPage:
    """The deleted parts whose ids the store still knows."""
    number, in_name = ("first_tag_number", f"{{{read.tag}}}") if read.tag else ("position", "")
    rows = await store.fetch(_DELETED.format(number=number), read.partition, read.first, read.last, in_name)
    parts = [
        (stream, DeletedPart(version, count, first_id, tuple(dict.fromkeys(types))))
        for _, stream, version, count, first_id, types in rows
        if types and set(types) != {SKIPPED_TYPE} and not stream.startswith(SYSTEM_PREFIX)
        if stream.startswith(read.prefixes or read.prefix) and read.tag in ("", tag_of(stream))
    ]
    return DeletedPage(read.partition, tuple(parts), rows[-1][0] + 1 if len(rows) == PARTS_MAX else 0)


async def events_with_id(store: PageSource, read: FindEventId) -> PartitionPage:
    """One step of a backward scan. The first step also asks the index of the appends' first ids."""
    ((end,),) = await store.fetch(LAST_POSITION, read.partition)
    high = min(read.from_position or end, end)
    low = max(1, high + 1 - SCANNED_MAX)
    arguments: list[Any] = [read.partition, UUID(bytes=read.event_id), low, high, not read.from_position]
    rows = await store.fetch(_WITH_ID, *arguments)
    slices, labels = packed(list({event.position: event for event in labelled_events_of(rows)}.values()))
    return PartitionPage(read.partition, end, low - 1, False, slices, labels=labels)
