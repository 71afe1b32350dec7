"""Counts the first part of a group's backlog in one partition, and estimates the rest from it.

The server counts the application's events. It returns those that the library may have written by stream and
type, so that the same functions as on a node decide whether a handler expects them.
"""

from typing import Any

from allsource.storage.model.deletion.deletions import record_of
from allsource.storage.model.partition import DELETIONS, SYSTEM_PREFIX
from allsource.storage.model.requests import Lag, ReadLag
from allsource.storage.model.stream_names.groups import is_bookkeeping
from allsource.storage.model.stream_names.snapshots import SNAPSHOT
from allsource.storage.model.times import as_microseconds
from allsource.storage.postgres.page_source import PageSource
from allsource.storage.postgres.pages import SCANNED_MAX
from allsource.storage.postgres.reading import IS_RECORD, IS_WANTED, LAST_POSITION

COUNTED_MAX = 2000
"""Beyond this many events of a partition, a lag is an estimate."""

_COUNTS = f"""
    SELECT newest, scanned, (
        SELECT timestamp FROM events WHERE partition_id = $1 AND position >= scanned
        ORDER BY position LIMIT 1
    ) AS scanned_at, counts.*
    FROM (
        SELECT newest, coalesce((
            SELECT position FROM events WHERE partition_id = $1 AND position > $2 AND newest - $2 > $3
            ORDER BY position OFFSET $3 - 1 LIMIT 1), newest) AS scanned
        FROM ({LAST_POSITION}) AS head (newest) OFFSET 0) AS bounds
    LEFT JOIN LATERAL (
        SELECT stream, type, command, state, count(*) AS events,
               min(timestamp) AS first_at, max(timestamp) AS last_at, max(position) AS last
        FROM (
            SELECT position, timestamp, event_type AS type,
                   CASE WHEN stream_id ^@ '{SYSTEM_PREFIX}' OR event_type LIKE '%{SNAPSHOT}'
                        THEN stream_id ELSE '' END AS stream,
                   CASE WHEN $8 AND {IS_RECORD} THEN data END AS command,
                   CASE WHEN $8 AND {IS_RECORD} THEN metadata_bytes END AS state
            FROM events
            WHERE partition_id = $1 AND position > $2 AND position <= scanned AND {IS_WANTED}
            ORDER BY position LIMIT $4) AS wanted
        GROUP BY stream, type, command, state) AS counts ON true
"""


async def count_lag(store: PageSource, read: ReadLag) -> Lag:
    """The lag. It examines at most `SCANNED_MAX` events."""
    wanted = list(read.prefixes or [read.prefix]), read.types, read.not_types, read.notices
    rows = await store.fetch(_COUNTS, read.partition, read.position, SCANNED_MAX, COUNTED_MAX, *wanted)
    newest, reached, reached_at = rows[0][:3]
    rows = [row for row in rows if row["events"]]
    if sum(row["events"] for row in rows) == COUNTED_MAX:
        reached, reached_at = max((row["last"], row["last_at"]) for row in rows)
    rows = [row for row in rows if _is_handled(row, read)]
    events = sum(row["events"] for row in rows)
    oldest_us = min((as_microseconds(row["first_at"]) for row in rows), default=0)
    if reached == newest:
        return Lag(read.partition, newest, events, True, oldest_us)
    estimate = max(1, round(events * (newest - read.position) / (reached - read.position)))
    return Lag(read.partition, newest, estimate, False, oldest_us or as_microseconds(reached_at))


def _is_handled(row: Any, read: ReadLag) -> bool:
    if not row["stream"].startswith(DELETIONS):
        return not is_bookkeeping(row["stream"], row["type"], read.types, read.prefixes or read.prefix)
    if read.notices:
        return record_of(row["command"], row["state"])[1].is_notice
    return read.prefix.startswith(SYSTEM_PREFIX)
