"""Reads the newest events of all partitions with one statement, and builds the pages of long polls.

It covers only the usual case. Where events are missing, large or many, `pages` serves each read.
"""

from collections.abc import Collection
from typing import Any, NamedTuple

from allsource.database.store import Store
from allsource.storage.model.events import Event
from allsource.storage.model.reads.pages import ChunkSlice, PartitionPage, ReadPartition
from allsource.storage.postgres.moving import MAY_HAVE_MOVED
from allsource.storage.postgres.pages import packed
from allsource.storage.postgres.restores import on_same_tables
from allsource.storage.postgres.tables import EVENT_COLUMNS, labelled_events_of

EVENTS_MAX, BYTES_MAX = 256, 256 << 10
"""What one partition may add to the statement's result."""
_TAILS = f"""
    SELECT p.partition_id AS partition, last_position, {MAY_HAVE_MOVED} AS may_have_moved, new.*
    FROM (SELECT partition_id, last_position, ($1::bigint[])[partition_id + 1] AS seen
          FROM partitions WHERE partition_id < cardinality($1)) AS p
    LEFT JOIN LATERAL (
        SELECT tag, has_data, {EVENT_COLUMNS}, labels FROM (
            SELECT stream_id, version, partition_id, position, timestamp, id, event_type, encoding,
                   tag, tag_number, labels, has_data,
                   CASE WHEN has_data THEN data ELSE '' END AS data,
                   CASE WHEN has_data THEN metadata_bytes ELSE '' END AS metadata_bytes
            FROM events, LATERAL (
                SELECT stream_id ^@ ANY ($2::text[])
                   AND (cardinality($3::text[]) = 0 OR event_type = ANY ($3))
                   AND (octet_length(data) + octet_length(metadata_bytes)) * (last_position - seen)
                       <= {BYTES_MAX} AS has_data) AS selected
            WHERE last_position - seen BETWEEN 1 AND {EVENTS_MAX}
              AND partition_id = p.partition_id AND position > seen AND position <= last_position
            ORDER BY position) AS tail OFFSET 0) AS new ON true
"""


_EVENT_AT = 5
"""The first column of a row's event."""


class TailEvent(NamedTuple):
    """An event, and its packed form, which the pages of all readers share."""

    event: Event
    tag: str | None
    slices: tuple[ChunkSlice, ...]
    """Empty if the event's data was not read."""


class Tails(NamedTuple):
    """The last position and the new events of each partition, from one snapshot."""

    ends: list[int]
    events: dict[int, list[TailEvent]]
    may_have_moved: bool


async def read_tails(store: Store, seen: dict[int, int], reads: Collection[ReadPartition]) -> Tails:
    """The events after the positions in `seen`. Data that none of the reads selects stays on the server."""
    after = [seen.get(partition) for partition in range(store.partition_count)]
    prefixes = list({prefix for read in reads for prefix in read.prefixes or (read.prefix,)})
    type_lists = {tuple(read.types) for read in reads}
    types = list(set().union(*type_lists)) if all(type_lists) else []
    rows = await store.fetch(on_same_tables(_TAILS), after, prefixes, types)
    tails = Tails([0] * len(after), {}, rows[0]["may_have_moved"])
    for row in rows:
        tails.ends[row["partition"]] = row["last_position"]
        if row["position"] is not None:
            tails.events.setdefault(row["partition"], []).append(_event_in(row))
    return tails


def _event_in(row: Any) -> TailEvent:
    events = labelled_events_of([row[_EVENT_AT:]])
    return TailEvent(events[0], row["tag"], tuple(packed(events)[0]) if row["has_data"] else ())


def tail_page(read: ReadPartition, wanted: list[TailEvent], last: Event) -> PartitionPage | None:
    """The page of a read that selects `wanted` from a gapless range, which ends with the partition's `last`
    event. Returns None if the read needs its own statement."""
    is_plain = read.forward and not (read.since_us or read.until_us)
    if not is_plain or len(wanted) >= read.limit or not all(each.slices for each in wanted):
        return None
    slices = tuple([each.slices[0] for each in wanted])
    labels = tuple([(event.position, event.labels) for event, _, _ in wanted if event.labels])
    end, reached_us = last.position, last.timestamp_us if read.ordered else 0
    return PartitionPage(read.partition, end, end + 1, True, slices, 0, reached_us, labels)
