"""Looks up event ids in the rows of a repository (`storage.model.appends.stored_ids`). It takes no lock."""

from collections.abc import Awaitable, Callable, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Any
from uuid import UUID

from allsource.storage.model.appends.stored_ids import IdsPage, IdsPageBuilder, LookupIds
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.entry import Part, StoredAppend, filler
from allsource.storage.model.times import as_microseconds
from allsource.storage.postgres import kept_ids

_APPEND_OF_ID = """(
    SELECT append_position FROM {table} WHERE partition_id = $1 AND {indexed} AND {id} BETWEEN w.id AND w.id
    ORDER BY {id} LIMIT 1)"""
_ROWS_OF_APPEND = f"""
    FROM {{table}} WHERE partition_id = $1 AND append_position = a.first AND position BETWEEN a.first AND
        coalesce((
            SELECT position FROM {{table}} WHERE partition_id = $1 AND position > a.first
              AND append_position > a.first ORDER BY position LIMIT 1), {NUMBER_MAX})"""
"""The end of the range keeps the scan of the index short."""
_PARTS = """
    SELECT a.first, part.*, {is_kept}, (
        SELECT CASE WHEN append_position = a.first THEN timestamp END FROM events
        WHERE partition_id = $1 AND position >= a.first ORDER BY position LIMIT 1)
    FROM (SELECT DISTINCT coalesce({appends}) AS first FROM unnest($2::uuid[]) AS w (id) OFFSET 0) AS a,
         LATERAL ({parts} OFFSET 0) AS part
    WHERE a.first IS NOT NULL ORDER BY 1, 2
"""
"""The parts of the appends that have one of the ids. The time is NULL if an append has no event left."""
_KEPT_APPEND = _APPEND_OF_ID.format(table="events", indexed="part_count IS NOT NULL", id="id")
_KEPT_PARTS = f"""
    SELECT position, stream_id, version, part_count, uuid_send(id), coalesce(tag_number, 0), NULL::bigint
    {_ROWS_OF_APPEND.format(table="events")} AND part_count IS NOT NULL"""
_DELETED_APPEND = _APPEND_OF_ID.format(table="deleted_parts", indexed="true", id="first_id")
_DELETED_PARTS = f"""
    SELECT position, stream_id, first_version, event_count, uuid_send(first_id),
           coalesce(first_tag_number, 0), deleted_us
    {_ROWS_OF_APPEND.format(table="deleted_parts")}"""
_ALL_PARTS = _PARTS.format(
    is_kept=kept_ids.is_kept("$1", "a.first"),
    appends=f"{_KEPT_APPEND}, {_DELETED_APPEND}",
    parts=f"{_KEPT_PARTS} UNION ALL {_DELETED_PARTS}",
)
_BEGAN_KEPT = f"""
    SELECT FROM (
        SELECT append_position, event_count FROM deleted_parts
        WHERE partition_id = $1 AND stream_id = $2 AND first_version = 1
          AND EXISTS (SELECT FROM event_streams WHERE stream_id = $2)
          AND NOT EXISTS (SELECT FROM events WHERE stream_id = $2 AND version = 1)
        ORDER BY position LIMIT 1) AS first
    WHERE event_count = 1 AND {kept_ids.is_kept("$1", "first.append_position")}
"""
"""Has a row if `IdsPage.began_kept`. Only a stream that has lost events causes a scan of the parts."""


async def ids_page(
    fetch: Callable[..., Awaitable[Sequence[Any]]], request: LookupIds, partition: int, window_start_us: int
) -> IdsPage:
    """The response for all ids of the request."""
    ids = [UUID(bytes=each) for each in request.ids]
    rows = await fetch(_ALL_PARTS, partition, ids)
    by_id: dict[bytes, StoredAppend] = {}
    for _, group in groupby(rows, itemgetter(0)):
        if (stored := _append_of(partition, list(group), window_start_us, request.keeps_ids)) is not None:
            by_id.update((part.first_id, stored) for part in stored.parts if part.stream)
    page = IdsPageBuilder(request, partition)
    for event_id in request.ids:
        page.add(by_id.get(event_id))
    return page.page(request.keeps_ids and bool(await fetch(_BEGAN_KEPT, partition, request.stream)))


def _append_of(
    partition: int, rows: Sequence[Any], window_start_us: int, finds_kept: bool
) -> StoredAppend | None:
    """The append with these parts, or None if its deduplication window has passed."""
    first, *_, is_kept, moment = rows[0]
    may_expire = moment is None and not (is_kept and finds_kept)
    if may_expire and kept_ids.has_expired(max(row[-3] for row in rows), window_start_us):
        return None
    parts, position = [], first
    for _, at, stream, version, count, first_id, number, *_ in rows:
        parts += [filler(at - position)] if at > position else []
        parts.append(Part(stream, version, count, first_id, number, (), ()))
        position = at + count
    return StoredAppend(partition, 0, first, tuple(parts), 0 if moment is None else as_microseconds(moment))
