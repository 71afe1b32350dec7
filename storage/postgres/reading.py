"""Reads of a stream, a tag or a partition in SQL: their ranges and filters, for repositories and clients.

Every statement takes the arguments from `prepared`. `lookups` explains the form of the conditions.
"""

from functools import cache
from typing import Any, NamedTuple

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.partition import DELETIONS, GROUPS, POLICY_STREAM
from allsource.storage.model.reads.pages import PageRead, ReadPartition, start_of
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.reads.whole import OBJECT_BYTES
from allsource.storage.model.times import as_datetime
from allsource.storage.postgres.deleting import STREAM_STATES, TAG_MARKS
from allsource.storage.postgres.lookups import last_until
from allsource.storage.postgres.tables import EVENT_COLUMNS

MERGED_TYPES_MAX = 16
"""A read of up to this many event types merges a page of each type, instead of filtering the partition."""
_LATEST_US = 1 << 57
"""Later than any event."""

LAST_POSITION = "SELECT last_position FROM partitions WHERE partition_id = $1"
_LAST_NUMBER = f"""
    SELECT greatest((SELECT tag_number FROM events WHERE tag = $2 ORDER BY tag_number DESC LIMIT 1),
                    (SELECT position FROM marks WHERE partition_id = $1 AND name = '{TAG_MARKS}' || $2), 0)
"""
_NO_STREAM = "NULL::timestamptz, NULL::timestamptz, NULL::bytea"
_STREAM_HEAD = f"""
    SELECT coalesce(current_version, 0), created_at, updated_at, state
    FROM (SELECT) AS one LEFT JOIN (
        SELECT * FROM {STREAM_STATES} WHERE stream_id BETWEEN $2 AND $2 ORDER BY stream_id LIMIT 1
    ) AS stream ON true
"""


class Source(NamedTuple):
    """The SQL for one kind of `EventSource`, with its partition in $1 and its name in $2."""

    key: str
    """The condition for its events."""
    number: str
    """The column that numbers them."""
    head: str
    """The query for the newest number, and a stream's two times and deletion state."""


SOURCES = {
    "stream": Source("stream_id = $2", "version", _STREAM_HEAD),
    "tag": Source("tag = $2", "tag_number", f"SELECT ({_LAST_NUMBER}), {_NO_STREAM}"),
    "partition": Source(
        "partition_id = $1", "position", f"SELECT ({LAST_POSITION} AND $2::text = ''), {_NO_STREAM}"
    ),
}

IS_RECORD = f"starts_with(stream_id, '{DELETIONS}')"
IS_LISTED = f"NOT {IS_RECORD} AND stream_id <> '{POLICY_STREAM}'"
"""The opposite of `partition.is_unlisted`."""
IS_WANTED = f"""(
    stream_id ^@ ANY ($5::text[]) AND event_type <> ALL ($7::text[])
        AND (cardinality($6::text[]) = 0 OR event_type = ANY ($6))
    OR $8 AND {IS_RECORD} AND payload ->> 'stream' ^@ ANY ($5)
        AND NOT payload ->> 'stream' ^@ ANY (ARRAY['{GROUPS}', '{DELETIONS}'])) IS TRUE"""
"""`storage.reading.filters.Filter` in SQL."""


class Range(NamedTuple):
    """What determines the SQL for the numbers that a read covers."""

    kind: str
    forward: bool
    has_period: bool

    def ends(self, newest: str) -> tuple[str, str]:
        """The lowest and the highest number, given the source's newest one."""
        key, number, _ = SOURCES[self.kind]
        low, high = (
            ("$3::bigint", newest) if self.forward else ("1::bigint", f"least($3::bigint, {newest})")
        )
        if self.has_period:
            low = f"greatest({low}, {last_until(key, number, '< $9')} + 1)"
            high = f"least({high}, {last_until(key, number, '<= $10')})"
        return low, high

    def events(self, low: str, high: str) -> str:
        """The table and the condition for the source's events between two numbers."""
        key, number, _ = SOURCES[self.kind]
        return f"events WHERE {key} AND {number} BETWEEN {low} AND {high}"

    @property
    def order(self) -> str:
        """The order of those events."""
        return f"{SOURCES[self.kind].number} {self.direction}"

    @property
    def direction(self) -> str:
        """The keyword for that order."""
        return "ASC" if self.forward else "DESC"


def prefixes_of(read: PageRead) -> list[str]:
    """One of these begins the name of each stream that the read selects."""
    return list(read.prefixes or [read.prefix]) if isinstance(read, ReadPartition) else [""]


def prepared(read: PageRead, source: EventSource) -> tuple[Range, list[Any]]:
    """The range of a read, and the arguments $1 to $10 of its statement."""
    since_us, until_us = getattr(read, "since_us", 0), getattr(read, "until_us", 0)
    period = [as_datetime(since_us), as_datetime(until_us or _LATEST_US)] if since_us or until_us else []
    start = start_of(read) or (1 if read.forward else NUMBER_MAX)
    filters = prefixes_of(read), list(set(read.types)), read.not_types, getattr(read, "notices", False)
    arguments = [source.partition, source.name, start, read.limit, *filters, *period]
    return Range(source.kind, read.forward, bool(period)), arguments


@cache
def full_page(
    within: Range,
    *,
    takes_all: bool,
    by_type: bool,
    only_listed: bool,
    bytes_max: int | None,
) -> str:
    """The statement that returns a read's events up to its limit, however many it must pass over. `by_type`
    reads them from the index of a partition's types. The result ends with the event that takes its memory
    above `bytes_max`, as `MemoryBound` counts it."""
    # PostgreSQL needs the type of every argument. The planner drops what follows `true OR`.
    wanted = f"""{within.events(*within.ends(str(NUMBER_MAX)))}
        AND (true OR $1::integer = 0 OR $2::text = '')
        AND ({takes_all} OR {IS_WANTED}) AND ({not only_listed} OR {IS_LISTED})"""
    page = f"{within.order} LIMIT $4::bigint"
    if by_type:
        wanted = f"""unnest($6::text[]) AS one_type, LATERAL (
            SELECT * FROM {wanted} AND event_type = ANY (ARRAY[one_type])
            ORDER BY event_type {within.direction}, {page}) AS found"""
    columns = f"{EVENT_COLUMNS}, labels"
    if bytes_max is None:
        return f"SELECT {columns} FROM {wanted} ORDER BY {page}"
    size = f"(octet_length(data) + octet_length(metadata_bytes) + {OBJECT_BYTES})"
    return f"""SELECT {columns} FROM (
            SELECT *, sum({size}) OVER (ORDER BY {within.order} ROWS UNBOUNDED PRECEDING) - {size} AS taken
            FROM (SELECT * FROM {wanted} ORDER BY {page}) AS page) AS counted
        WHERE taken <= {bytes_max} ORDER BY {within.order}"""
