"""The timers of a repository in PostgreSQL: each stream's newest timer record is a row of `timers`.

A row changes in the transaction of its append, under the partition's lock. The table's index takes the
place of the marks with which a log finds its records (`model.timer_state.timer_records`).
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from typing import Any, NamedTuple

from allsource.storage.model.deletion.deletions import TYPES, Deletion, record_of
from allsource.storage.model.entry import Append, Place
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.packing import pack
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.timer_state.timer_labels import by_append, set_with
from allsource.storage.model.timer_state.timer_records import StoredTimer, StreamTimers, placed, timers_in
from allsource.storage.postgres.deleting import HAS_CONTENT
from allsource.storage.postgres.driver import Fetch
from allsource.storage.postgres.log_tables import HAS_LABELS, RAISE_FORMAT_FOR_LABELS
from allsource.storage.reading.timers import NEVER, DueStreams, QueuePage

STREAMS_AT_ONCE = 64
_WITHOUT_EVENTS = 2
"""The ordinal in the `Place` of an append without events, which follows the partition's last position."""

MAY_FIRE = "has_table_privilege('events', 'INSERT')"
"""Whether this role can append."""
EVER_USED = f"SELECT {HAS_LABELS} FROM store"
"""If it is false, the table is empty."""
_OF_STREAMS = "SELECT record, append_position FROM timers WHERE stream_id = ANY ($1::text[])"
_WITH_TIME = "SELECT record, append_position, changed_us FROM timers WHERE stream_id = $1"
_PARTS = f"""
    SELECT labels, (date_part('epoch', timestamp) * 1000000)::bigint, bool_or({HAS_CONTENT})
    FROM events
    WHERE partition_id = $1 AND append_position = $2 AND stream_id = $3
    AND position BETWEEN $2 AND coalesce((
        SELECT position FROM events WHERE partition_id = $1 AND position > $2 AND append_position <> $2
        ORDER BY position LIMIT 1
    ), 1::bigint << 62)
    GROUP BY 1, 2
"""
_ERASURES = """
    SELECT version, position, data, metadata_bytes FROM events
    WHERE stream_id = $1 AND version > $2 AND event_type = $3 ORDER BY version LIMIT 1000
"""
INSERT = "INSERT INTO timers (stream_id, queued_us, record, changed_us, append_position)"
OR_REPLACE = """
    ON CONFLICT (stream_id) DO UPDATE
    SET queued_us = excluded.queued_us, record = excluded.record, changed_us = excluded.changed_us,
        append_position = excluded.append_position
"""
_STORE = f"""
    WITH raised AS ({RAISE_FORMAT_FOR_LABELS})
    {INSERT} SELECT *, $4::bigint, $5::bigint FROM unnest($1::text[], $2::bigint[], $3::bytea[])
    {OR_REPLACE}
"""
EARLIEST = "SELECT queued_us FROM timers WHERE queued_us IS NOT NULL ORDER BY queued_us LIMIT 1"
_QUEUE = f"""
    SELECT queued_us, stream_id, changed_us, record FROM timers
    WHERE (queued_us, stream_id) > ($1, $2) AND queued_us <= $3
    ORDER BY queued_us, stream_id LIMIT {STREAMS_AT_ONCE}
"""
_PENDING = f"""
    SELECT record FROM timers WHERE stream_id > $1 AND queued_us IS NOT NULL
    ORDER BY stream_id LIMIT {STREAMS_AT_ONCE}
"""


async def records_of(fetch: Fetch, streams: Sequence[str]) -> dict[str, tuple[StreamTimers, Place]]:
    """The records of those streams that have one. A place holds the position of the record's append."""
    records = [(timers_in(record), at) for record, at in await fetch(_OF_STREAMS, streams)]
    return {timers.stream: (timers, Place(at, 0)) for timers, at in records}


class _Part(NamedTuple):
    """A stream's events with the same labels in one append."""

    labels: list[str] | None
    timestamp_us: int
    has_content: bool


async def _by_append(
    fetch: Fetch, partition: int, stream: str, lacking: tuple[str, ...] = ()
) -> AsyncIterator[tuple[Place, list[StoredTimer], list[_Part], bool]]:
    """`by_append`, with the stream's parts in each append, and whether these may be of another append:
    an append without events from before 0.13 has the place of the partition's next append."""
    for content, position, changed_us in await fetch(_WITH_TIME, stream):
        record = timers_in(content)
        for (set_at, ordinal), timers in by_append(record, Place(position, 0), lacking=lacking).items():
            rows = [] if ordinal == _WITHOUT_EVENTS else await fetch(_PARTS, partition, set_at, stream)
            parts = [_Part(*row) for row in rows]
            # If the newest record has this place and another time, the append with the events set no timer.
            times = {part.timestamp_us for part in parts}
            if record.requests and set_at == position and times and changed_us not in times:
                continue
            yield Place(set_at, ordinal), timers, parts, bool(record.requests)


async def timers_set_with(
    fetch: Fetch, partition: int, stream: str, labels: tuple[str, ...]
) -> list[StoredTimer]:
    """The stream's pending timers that lack these labels, although their append has them. Raises
    `InvalidRequest` if a timer may be of another append."""
    appends = [each async for each in _by_append(fetch, partition, stream, labels)]
    found = [
        timer
        for _, timers, parts, _ in appends
        for timer in set_with(labels, timers, [part.labels or () for part in parts])
    ]
    if found and any(is_uncertain for *_, is_uncertain in appends):
        names = [timer.name for timer in found]
        raise InvalidRequest(
            f"stream {stream!r} has timers without the labels that may belong to an append with them:"
            f" {', '.join(map(repr, names))}. Cancel these timers or set them again, and repeat the"
            " erasure. Nothing was erased",
            stream=stream,
            timers=names,
        )
    return found


async def erased_timers(fetch: Fetch, partition_count: int) -> AsyncIterator[tuple[str, str]]:
    """The stream and the name of each pending timer that may have been set together with erased events
    (rule 146)."""
    ((is_used,),) = await fetch(EVER_USED)
    for partition in range(partition_count if is_used else 0):
        records, version, erased_at = deletions_stream(partition, partition_count), 0, dict[str, int]()
        while rows := await fetch(_ERASURES, records, version, TYPES["erase"]):
            erased_at |= {record_of(data, state)[0].stream: position for _, position, data, state in rows}
            version = rows[-1][0]
        for stream in await records_of(fetch, list(erased_at)) if erased_at else ():
            async for place, timers, parts, _ in _by_append(fetch, partition, stream):
                had_events = place.ordinal != _WITHOUT_EVENTS
                if (
                    place.index <= erased_at[stream]
                    and had_events
                    and not any(p.has_content for p in parts)
                ):
                    for timer in timers:
                        yield stream, timer.name


async def may_exist(connection: Any, command: Deletion) -> bool:
    """Whether there may be a record that the deletion changes. Call it with the partition's lock."""
    return command.changes_timer_record and bool(await connection.fetchval(EVER_USED))


async def needs_barrier(connection: Any, partition: int) -> bool:
    """Whether to store a timer barrier. A purge rewrites the whole table, so one partition's is enough."""
    if partition != 0 or not await connection.fetchval(EVER_USED):
        return False
    return bool(await connection.fetchval("SELECT EXISTS (SELECT FROM timers)"))


async def store(connection: Any, append: Append, timestamp_us: int, position: int) -> None:
    """Replace the records of an append's streams."""
    contents = [record.content for record in append.timers]
    every = list(map(timers_in, contents))
    if not append.parts:  # the next append gets the same position
        contents = [pack(placed(timers, Place(position - 1, _WITHOUT_EVENTS))) for timers in every]
    streams, times = [timers.stream for timers in every], [timers.queued_us or None for timers in every]
    await connection.execute(_STORE, streams, times, contents, timestamp_us, position)


async def earliest(fetch: Fetch) -> int:
    """When the first stream is due."""
    return next((queued_us for (queued_us,) in await fetch(EARLIEST)), NEVER)


async def late_ms(fetch: Fetch) -> int:
    """For how long the oldest pending timer has been due, by the server's clock."""
    ((is_used, now_s),) = await fetch(f"SELECT ({EVER_USED}), date_part('epoch', clock_timestamp())")
    return max(0, int(now_s * 1000) - await earliest(fetch) // 1000) if is_used else 0


async def due(fetch: Fetch, now_us: int) -> AsyncGenerator[QueuePage]:
    """Yield the streams that are due."""
    rows = await fetch(_QUEUE, 0, "", now_us)
    while rows:
        page = DueStreams(now_us)
        for *_, changed_us, record in rows:
            if page.is_full:
                yield QueuePage(page.streams, "")
                page = DueStreams(now_us)
            page.add(record, changed_us)
        yield QueuePage(page.streams, "")
        rows = await fetch(_QUEUE, *rows[-1][:2], now_us) if len(rows) == STREAMS_AT_ONCE else []


async def pending(fetch: Fetch) -> AsyncIterator[StreamTimers]:
    """Yield the records of all streams with pending timers."""
    after = ""
    while rows := await fetch(_PENDING, after):
        for (record,) in rows:
            timers = timers_in(record)
            after = timers.stream
            yield timers
            await asyncio.sleep(0)  # each record can have a thousand timers
