"""Pages of events, each from one statement, and so from one snapshot.

The statement walks along the numbers of a stream, a tag or a partition, as a node scans its log. It stops
at the read's limit, after `PAGE_BYTES`, or after `SCANNED_MAX` rows, so a filter that matches nothing still
has a bounded cost. Only the wanted rows and the last one leave the server, each with its ordinal. Numbers
have no gaps, so the ordinal shows how many events were deleted.

`storage.postgres.reading` has the range and the filter.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.chunks import PLAIN, Chunk
from allsource.storage.model.deletion.deletions import INTACT
from allsource.storage.model.deletion.retention import SUSPENDED, StoredPolicies
from allsource.storage.model.errors import NotFound
from allsource.storage.model.events import Event
from allsource.storage.model.packing import pack
from allsource.storage.model.partition import POLICY_STREAM
from allsource.storage.model.reads.finding import FindEvents, Found, FoundPage
from allsource.storage.model.reads.pages import (
    ChunkSlice,
    Page,
    PageRead,
    PartitionPage,
    ReadStream,
    ReadTag,
    SliceLabels,
    Slices,
    StreamPage,
    TagPage,
)
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.times import as_microseconds
from allsource.storage.postgres.deleted_counts import PRESENT_MAX, deleted_within
from allsource.storage.postgres.deleting import state_in
from allsource.storage.postgres.page_source import PageSource
from allsource.storage.postgres.reading import (
    IS_WANTED,
    LAST_POSITION,
    SOURCES,
    Range,
    prefixes_of,
    prepared,
)
from allsource.storage.postgres.restores import on_same_tables
from allsource.storage.postgres.searching import PAGE_BYTES
from allsource.storage.postgres.tables import EVENT_COLUMNS, labelled_events_of

SCANNED_MAX = PRESENT_MAX
_HEAD = f"SELECT *, $1::integer FROM ({SOURCES['stream'].head}) AS head"
_HEADS = f"""
    SELECT ({LAST_POSITION.replace("$1", "w.partition")}), head.*
    FROM unnest($1::integer[], $2::text[]) WITH ORDINALITY AS w (partition, stream, number),
         LATERAL ({SOURCES["stream"].head.replace("$2", "w.stream")} OFFSET 0) AS head
    ORDER BY number
"""
SHARED_EVENTS_MAX, SHARED_BYTES_MAX = 1000, 256 << 10
"""The limits of a page that shares its statement with others."""
_IN_RANGE = "FROM events WHERE stream_id = w.stream AND version BETWEEN low AND high ORDER BY version"
_STREAM_RANGES = f"""
    SELECT number, ({LAST_POSITION.replace("$1", "w.partition")}), head.*, low, high,
           CASE WHEN (SELECT coalesce(sum(size), 0) <= {SHARED_BYTES_MAX} FROM (
                    SELECT octet_length(data) + octet_length(metadata_bytes) AS size {_IN_RANGE}) AS sizes)
                THEN ARRAY(SELECT ROW({EVENT_COLUMNS}, labels) {_IN_RANGE}) END
    FROM unnest($1::integer[], $2::text[], $3::bigint[], $4::integer[], $5::boolean[])
         WITH ORDINALITY AS w (partition, stream, start, count, forward, number),
         LATERAL ({SOURCES["stream"].head.replace("$2", "w.stream")} OFFSET 0) AS head (newest),
         LATERAL (
             SELECT CASE WHEN forward THEN start ELSE greatest(least(start, newest) - count, 0) + 1 END,
                    CASE WHEN forward THEN least(start - 1, newest - count) + count
                         ELSE least(start, newest) END
             OFFSET 0) AS bounds (low, high)
"""


@cache
def _statement(within: Range) -> str:
    head, (low, high) = SOURCES[within.kind].head, within.ends("newest")
    size = "CASE WHEN wanted THEN octet_length(data) + octet_length(metadata_bytes) ELSE 0 END"
    return f"""
        SELECT ({LAST_POSITION}), newest, low, high,
               CASE WHEN taken IS NULL OR taken = 0 THEN created_at END,
               CASE WHEN taken IS NULL OR taken = 0 THEN updated_at END,
               CASE WHEN taken IS NULL OR taken = 0 THEN state END,
               ordinal, wanted, is_last, {EVENT_COLUMNS}, labels
        FROM (SELECT *, {low} AS low, {high} AS high
              FROM ({head} OFFSET 0) AS head (newest, created_at, updated_at, state) OFFSET 0) AS bounds
        LEFT JOIN LATERAL (
            SELECT * FROM (
                SELECT stream_id, version, partition_id, position, timestamp, id, event_type, encoding,
                       tag_number, labels, wanted,
                       CASE WHEN wanted THEN data ELSE '' END AS data,
                       CASE WHEN wanted THEN metadata_bytes ELSE '' END AS metadata_bytes,
                       row_number() OVER walk AS ordinal, lead(false, 1, true) OVER walk AS is_last,
                       sum(wanted::integer) OVER walk - wanted::integer AS taken,
                       sum({size}) OVER walk - {size} AS taken_bytes
                FROM (SELECT *, {IS_WANTED} AS wanted FROM {within.events("low", "high")}
                      ORDER BY {within.order} LIMIT {SCANNED_MAX}) AS scanned
                WINDOW walk AS (ORDER BY {within.order} ROWS UNBOUNDED PRECEDING)) AS walked
            WHERE (wanted OR is_last) AND taken_bytes < {PAGE_BYTES} LIMIT $4::bigint) AS page ON true
    """


_EVENT_AT = 10
"""The first column of a row's event."""


class _Scan(NamedTuple):
    metadata: Sequence[Any]
    """Of a stream: its two times and its deletion state."""
    partition_end: int
    newest: int
    events: list[Event]
    next_from: int
    """0 if the scan has reached its end."""
    deleted: int
    reached_us: int


async def _scan(store: PageSource, read: PageRead, *, is_restricted: bool) -> _Scan:
    source, forward = store.source_of(read), read.forward
    within, arguments = prepared(read, source)
    rows = await store.fetch(on_same_tables(_statement(within)), *arguments)
    await store.check_history(read)
    (end, newest, low, high, *metadata), last = rows[0][:7], rows[-1]

    async def deleted_in(lowest: int, highest: int, present: int) -> int:
        missing = max(0, highest + 1 - lowest - present)
        if missing and is_restricted and "" not in (prefixes := prefixes_of(read)):
            return min(missing, await deleted_within(store, source.partition, lowest, highest, prefixes))
        return missing

    if last["ordinal"] is None:
        return _Scan(metadata, end, newest, [], 0, await deleted_in(low, high, 0) if read.limit else 0, 0)
    events = labelled_events_of([row[_EVENT_AT:] for row in rows])
    number, reached_us = source.number_of(events[-1]), events[-1].timestamp_us
    if not last["wanted"]:
        events.pop()
    # A subscriber finds the place of deleted events by lowering its limit, so a full page omits them.
    is_full = forward and len(events) == read.limit
    if last["is_last"] and last["ordinal"] < SCANNED_MAX and not is_full:
        number = high if forward else low  # the remaining numbers are deleted
    following, lowest, highest = (number + 1, low, number) if forward else (number - 1, number, high)
    next_from = following if low <= following <= high else 0
    deleted = await deleted_in(lowest, highest, last["ordinal"])
    return _Scan(metadata, end, newest, events, next_from, deleted, reached_us)


async def page_of(store: PageSource, read: PageRead, *, is_restricted: bool = False) -> tuple[Page, int]:
    """The page, and a position up to which it has seen its partition. Raises `NotFound`, `StreamDeleted`
    or `HistoryChanged`."""
    partition = store.source_of(read).partition
    if isinstance(read, ReadTag) and read.query is not None:
        (found,) = await store.search_each([read])
        scan = _Scan((), 0, found.last_number, found.events, found.next_from, 0, 0)
    else:
        scan = await _scan(store, read, is_restricted=is_restricted)
    if isinstance(read, ReadStream):
        if read.stream == POLICY_STREAM:  # a client that cannot store a suspension still reports it
            for at, event in enumerate(scan.events):
                if event.version == scan.newest and store.lacks_suspension(
                    StoredPolicies.of(event), event.position
                ):
                    scan.events[at] = event._replace(metadata=SUSPENDED)
        return _stream_page(read, partition, scan), scan.partition_end
    (slices, labels), forward = packed(scan.events), read.forward
    if isinstance(read, ReadTag):
        ends = scan.newest, scan.next_from
        tag = TagPage(read.tag, partition, *ends, forward, slices, scan.deleted, labels, store.history)
        return tag, scan.partition_end
    ends = scan.newest, scan.next_from or (scan.newest + 1 if forward else 0)
    reached_us = scan.reached_us if read.ordered else 0
    return PartitionPage(partition, *ends, forward, slices, scan.deleted, reached_us, labels), scan.newest


async def answer(store: PageSource, read: PageRead) -> Page:
    """The page of a read that shares its statement with no other."""
    if not isinstance(read, ReadStream) or read.limit:
        return (await page_of(store, read))[0]
    source = store.source_of(read)
    ((newest, *metadata),) = await store.fetch(on_same_tables(_HEAD), source.partition, source.name)
    await store.check_history(read)
    return _stream_page(read, source.partition, _Scan(metadata[:-1], 0, newest, [], 0, 0, 0))


def _stream_page(read: ReadStream, partition: int, scan: _Scan) -> StreamPage:
    """For a long poll, a missing or deleted stream is an empty one."""
    stream, (created_at, updated_at, stored_state) = read.stream, scan.metadata
    if not scan.newest:
        if read.waits:
            return StreamPage(stream, partition, 0, 0, 0, 0, read.forward, ())
        raise NotFound(f"no stream {stream!r}: nothing was appended to it yet", stream=stream)
    state = state_in(stored_state)
    if state.forever or not read.waits:
        state.check_readable(stream, scan.newest)
    slices, labels = packed(scan.events)
    return StreamPage(
        *(stream, partition, scan.newest, as_microseconds(created_at), as_microseconds(updated_at)),
        next_from=scan.next_from if scan.next_from >= state.first_version else 0,
        forward=read.forward,
        slices=slices,
        deleted=scan.deleted if read.forward and read.from_version else 0,
        first_version=state.first_version,
        removals=None if read.limit or state is INTACT else state.removals,
        labels=labels,
    )


def is_range(read: ReadStream) -> bool:
    """Whether the read asks for a short range of versions, without a filter."""
    is_filtered = read.types or read.not_types or read.until_us
    return not is_filtered and read.limit <= SHARED_EVENTS_MAX and read.stream != POLICY_STREAM


async def stream_ranges(store: PageSource, reads: list[ReadStream]) -> list[Any]:
    """A row for each read that `is_range`, for `page_of_range`."""
    arguments = (
        [store.source_of(read).partition for read in reads],
        [read.stream for read in reads],
        [read.from_version or (1 if read.forward else NUMBER_MAX) for read in reads],
        [read.limit for read in reads],
        [read.forward for read in reads],
    )
    rows = await store.fetch(on_same_tables(_STREAM_RANGES), *arguments)
    return sorted(rows, key=lambda row: row["number"])


async def page_of_range(store: PageSource, read: ReadStream, row: Any) -> tuple[Page, int] | None:
    """Like `page_of`. Returns None if the events are too large, or if later events must take the place of
    deleted ones."""
    _, end, newest, *metadata, low, high, found = row
    if found is None:
        return None
    deleted = max(0, high + 1 - low) - len(found)
    if deleted and read.forward and high < newest:
        return None
    await store.check_history(read)
    events = labelled_events_of(found if read.forward else reversed(found))
    following = high + 1 if read.forward else low - 1
    scan = _Scan(
        metadata, end, newest, events, following if events and following <= newest else 0, deleted, 0
    )
    return _stream_page(read, store.source_of(read).partition, scan), end


async def heads(store: PageSource, streams: list[EventSource]) -> list[Any]:
    """A row for each stream, for `end_of_stream`."""
    return await store.fetch(
        on_same_tables(_HEADS), [each.partition for each in streams], [each.name for each in streams]
    )


async def end_of_stream(store: PageSource, read: ReadStream, head: Any) -> tuple[Page, int] | None:
    """Like `page_of`, if the stream's head shows that the read finds no event."""
    end, newest, *metadata = head
    if newest and not (read.forward and read.from_version > newest):
        return None
    await store.check_history(read)
    return _stream_page(
        read, store.source_of(read).partition, _Scan(metadata, end, newest, [], 0, 0, 0)
    ), end


async def end_of_partition(store: PageSource, read: PageRead, end: int) -> PartitionPage:
    """The empty page of a read that starts after the position `end`. Raises `HistoryChanged`."""
    await store.check_history(read)
    return PartitionPage(store.source_of(read).partition, end, end + 1, True, ())


async def found_page(store: PageSource, read: FindEvents) -> FoundPage:
    """A page of the events that have the labels."""
    return _found_page(read, *await store.search_each([read]))


def is_first_of_many(read: FindEvents) -> bool:
    """Whether the same search begins in every partition. Most such pages have few events or none."""
    return not read.tag and not read.from_number


async def first_found_pages(store: PageSource, reads: list[FindEvents]) -> list[FoundPage]:
    """A short page for each read that `is_first_of_many`."""
    # The service checks each call's freshness, so that a local read does not fail with the others.
    found = await store.search_each([read._replace(local=True) for read in reads])
    return list(map(_found_page, reads, found, strict=True))


def _found_page(read: FindEvents, found: Found) -> FoundPage:
    ends = found.last_number, found.next_from, found.next_us
    return FoundPage(read.partition, *ends, read.forward, *packed(found.events), read.scope is not None)


def packed(events: Sequence[Event]) -> tuple[Slices, SliceLabels]:
    """Events in the form in which a page holds them."""
    slices = []
    for stream, version, _, position, time_us, id_, type_, data, metadata, encoding, number in events:
        raw = pack([(id_, type_, data, metadata, encoding)])
        chunk = Chunk(1, len(raw), PLAIN, raw)
        slices.append(ChunkSlice(stream, version, position, number, time_us, 0, 1, chunk))
    return tuple(slices), tuple([(each.position, labels) for each in events if (labels := each.labels)])
