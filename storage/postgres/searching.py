"""A repository's reads by label. One statement returns a page and the newest number, so both come from the
same snapshot. The same statement can search several partitions.

The statement is a leapfrog join. Each step finds, for every item of the query, the furthest of its labels'
next rows, and examines the event at the nearest of those numbers. The rarest label of each item therefore
sets the number of steps, and a page takes a bounded number of them. Deleted and erased events have no rows
in `event_labels`. `lookups` explains the form of the subqueries.
"""

import json
from collections.abc import Sequence
from functools import cache
from itertools import groupby
from operator import itemgetter
from typing import Any, NamedTuple

from allsource.storage.model.entry import NUMBERS_END
from allsource.storage.model.events import Event
from allsource.storage.model.labels import Match
from allsource.storage.model.partition import PARTITION_COUNT, SYSTEM_PREFIX, partition_of_tag
from allsource.storage.model.reads.finding import FindEvents, Found, Search, matching_events
from allsource.storage.model.times import as_datetime
from allsource.storage.postgres.lookups import last_until
from allsource.storage.postgres.reading import SOURCES, Source
from allsource.storage.postgres.restores import on_same_tables
from allsource.storage.postgres.tables import EVENT_COLUMNS, labelled_events_of

LOOKUPS_MAX = 8192
"""The most lookups in the index of labels for one page."""
SCOPED_LOOKUPS_MAX = 1024
"""The same for a user who may read only some streams. Such a search can use all its lookups in every
partition without finding an event, and must still return a cursor in time."""
PAGE_BYTES = 4 << 20
"""A page ends with the event whose data and metadata bring it to this size."""


class _Direction(NamedTuple):
    """The SQL that differs between the directions. `start` and `beyond` are outside the searched range."""

    start: str
    beyond: int
    after: str
    order: str
    nearest: str
    furthest: str


_FORWARD = _Direction(
    start="greatest($5::bigint, low) - 1",
    beyond=NUMBERS_END,
    after=">",
    order="ASC",
    nearest="min",
    furthest="max",
)
_BACKWARD = _Direction(
    start="least($5::bigint, high) + 1", beyond=0, after="<", order="DESC", nearest="max", furthest="min"
)

# The ways to find the number that the next step examines.
_NEXT_EVENT = """
    SELECT {number} FROM events WHERE {key} AND {number} {after} leap.number
    ORDER BY {number} {order} LIMIT 1"""
_NEXT_LABELLED_EVENT = """
    SELECT {nearest}((
        SELECT {furthest}(coalesce((
            SELECT {number} FROM event_labels WHERE {key} AND label = name AND {number} {after} leap.number
            ORDER BY {number} {order} LIMIT 1), {beyond}))
        FROM unnest(item_labels) AS name))
    FROM items"""
_IN_SCOPE = """(stream_id = ANY ($11::text[]) OR stream_id ^@ ANY ($12::text[])
    OR tag <> '' AND (tag = ANY ($13::text[]) OR tag ^@ ANY ($14::text[])))"""


async def search(connection: Any, read: Search) -> Found:
    """One page of a search. `connection` may also be a pool."""
    return (await search_all(connection, [read]))[0]


async def search_all(connection: Any, reads: Sequence[Search]) -> list[Found]:
    """A page for each read. The reads divide the lookups and the bytes of one page among them, and
    neighbours that differ only in their partition share a statement."""
    lookups, size = LOOKUPS_MAX // len(reads), PAGE_BYTES // len(reads)
    pages: list[Found] = []
    for read, alike in groupby(reads, _without_partition):
        partitions = [_partition_of(each) for each in alike]
        pages += await _pages(connection, read, partitions, lookups, size)
    return pages


def _without_partition(read: Search) -> Search:
    return read._replace(partition=0) if isinstance(read, FindEvents) else read


def _partition_of(read: Search) -> int:
    return read.partition if isinstance(read, FindEvents) else partition_of_tag(read.tag, PARTITION_COUNT)


async def _pages(
    connection: Any, read: Search, partitions: list[int], lookups: int, size: int
) -> list[Found]:
    query = read.query or (Match(),)
    scope = read.scope if isinstance(read, FindEvents) else None
    lookups = min(lookups, SCOPED_LOOKUPS_MAX) if scope else lookups
    steps = max(1, lookups // max(1, sum(len(item.labels) for item in query)))
    since_us, until_us = (read.since_us, read.until_us) if isinstance(read, FindEvents) else (0, 0)
    next_number = _NEXT_LABELLED_EVENT if all(item.labels for item in query) else _NEXT_EVENT
    source, direction = SOURCES["tag" if read.tag else "partition"], _FORWARD if read.forward else _BACKWARD
    rows = await connection.fetch(
        on_same_tables(_statement(source, direction, next_number, bool(scope))),
        partitions,
        read.tag,
        json.dumps([item._asdict() for item in query]),
        list(read.not_types),
        min(read.from_number, NUMBERS_END) or (1 if read.forward else NUMBERS_END),
        as_datetime(since_us) if since_us else None,
        as_datetime(until_us) if until_us else None,
        steps,
        read.limit,
        size,
        *(scope or ()),
    )
    return [_page(read, list(own), steps, size) for _, own in groupby(rows, itemgetter(0))]


def _page(read: Search, rows: list[Any], steps: int, size: int) -> Found:
    _, last, step = rows[-1][:3]
    if step is None:
        return Found([], last, 0)
    events = labelled_events_of([row[4:] for row in rows])
    following = _following(read, events[-1])
    is_full = sum([len(event.data) + len(event.metadata) for event in events]) >= size
    has_more = (step == steps or len(events) == read.limit or is_full) and following <= last
    matching = matching_events(read, events)
    if isinstance(read, FindEvents) and (scope := read.scope):
        matching = [event for event in matching if scope.covers(event.stream)]  # the last step's may not be
        if has_more and matching:  # the end of the page must not tell where the events of other streams are
            return Found(matching, last, _following(read, matching[-1]), matching[-1].timestamp_us)
    return Found(matching, last, following if has_more else 0, events[-1].timestamp_us)


def _following(read: Search, event: Event) -> int:
    return (event.tag_number if read.tag else event.position) + (1 if read.forward else -1)


@cache
def _statement(source: Source, direction: _Direction, next_number: str, is_scoped: bool) -> str:
    """The statement for the arguments that `_pages` passes. For each partition, it returns the matching
    events, and the event of the last step if it has used all its steps, or else one empty row."""
    source = Source._make(sql.replace("$1", "wanted.partition") for sql in source)
    key, number, head = source
    low = f"CASE WHEN $6::timestamptz IS NULL THEN 0 ELSE {last_until(key, number, '< $6')} END + 1"
    high = f"CASE WHEN $7::timestamptz IS NULL THEN last ELSE {last_until(key, number, '<= $7')} END"
    following = next_number.format(**source._asdict(), **direction._asdict())
    size = "octet_length(data) + octet_length(metadata_bytes)"
    return f"""
        SELECT wanted.place, found.*
        FROM unnest($1::integer[]) WITH ORDINALITY AS wanted (partition, place), LATERAL (
        WITH RECURSIVE items (item_labels, item_types) AS MATERIALIZED (
            SELECT * FROM json_to_recordset($3::text::json) AS item (labels text[], types text[])
        ), bounds AS MATERIALIZED (
            SELECT last, {low} AS low, {high} AS high FROM ({head} OFFSET 0) AS head (last)
        ), leap (number, step) AS (
            SELECT {direction.start}, 0 FROM bounds
            UNION ALL
            SELECT following.number, step + 1 FROM leap, bounds, LATERAL ({following}) AS following (number)
            WHERE following.number BETWEEN low AND high AND step < $8::integer
        )
        SELECT last, page.* FROM bounds LEFT JOIN (
            SELECT step, sum({size}) OVER (ROWS UNBOUNDED PRECEDING) - ({size}) AS earlier_bytes,
                   {EVENT_COLUMNS}, labels
            FROM leap, LATERAL (
                SELECT * FROM events WHERE {key} AND {number} BETWEEN leap.number AND leap.number
                ORDER BY {number} LIMIT 1) AS event
            WHERE step = $8 OR (
                step > 0 AND NOT starts_with(stream_id, '{SYSTEM_PREFIX}')
                AND {size} + encoding > 0
                AND event_type <> ALL ($4::text[]) AND {_IN_SCOPE if is_scoped else "true"}
                AND EXISTS (
                    SELECT FROM items WHERE item_labels <@ coalesce(labels, '{{}}')
                    AND (item_types = '{{}}' OR event_type = ANY (item_types))))
            LIMIT $9::bigint) AS page ON earlier_bytes < $10::bigint
        OFFSET 0) AS found
    """
