"""Applies deletions to the query tables, for a repository or a node's projection.

A deletion removes its rows from `events`, or blanks them, in the transaction that stores its record. No
reader therefore has to filter. A stream's state is the metadata of its newest record, which a mark points
to (`model.deletion.deletions`). Looking it up needs only tables that every schema has.

A repository has no log, so it also keeps what later appends need: the first ids and the types of deleted
parts in `deleted_parts`, and the highest deleted number of each tag in a mark. The parts of an append are
forgotten together, once all its events have been deleted for the deduplication window.

`deleted_parts` also lists superseded records, which are removed after the window. The record of an erasure
may have to stay (rule 114). It is then not listed. Removal checks the rule again, because stored rows can
list such a record.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple
from uuid import UUID

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import (
    INTACT,
    TYPES,
    Deletion,
    DeletionState,
    decode_state,
    mark_name,
    record_of,
    replaces,
)
from allsource.storage.model.deletion.taken import Taken
from allsource.storage.model.events import JSON
from allsource.storage.model.partition import DELETION_MARKS, DELETIONS, tag_of
from allsource.storage.model.times import as_datetime, as_microseconds
from allsource.storage.postgres import kept_ids

TAG_MARKS = "$tag/"
"""The prefix of the marks whose position is the highest deleted number of a tag."""
FORGOTTEN_AT_ONCE = 5000


def row_at(table: str, columns: str, partition: str, position: str) -> str:
    """A subquery for the row at a position. `lookups` explains its form."""
    return f"""(
        SELECT {columns} FROM {table} found
        WHERE found.partition_id = {partition} AND found.position BETWEEN {position} AND {position}
        ORDER BY found.position LIMIT 1)"""


HAS_CONTENT = "octet_length(data) + octet_length(metadata_bytes) + encoding > 0"
"""The condition that a row of `events` is not erased."""
HAS_DELETIONS = f"""(
    SELECT starts_with(stream_id, '{DELETIONS}') FROM event_streams WHERE stream_id > '{DELETIONS}'
    ORDER BY stream_id LIMIT 1)"""
STREAM_STATES = f"""
    event_streams s LEFT JOIN LATERAL (
        SELECT {row_at("events", "metadata_bytes", "m.partition_id", "m.append_position")} AS state
        FROM marks m
        WHERE {HAS_DELETIONS} AND m.partition_id = s.partition_id AND m.name =
            '{DELETION_MARKS}' || left(encode(sha256(convert_to(s.stream_id, 'UTF8')), 'hex'), 32)
        LIMIT 1) AS record ON true
"""
"""`event_streams` with the column `state`, for `state_in`."""
IS_LIVE = "current_version > coalesce((convert_from(state, 'UTF8')::jsonb ->> 'deleted_at')::bigint, 0)"
"""The condition that a row of `STREAM_STATES` is a stream that exists."""

_RECORDS = f"""
    SELECT m.append_position, {row_at("events", "metadata_bytes", "w.partition", "m.append_position")}
    FROM unnest($1::integer[], $2::text[]) WITH ORDINALITY AS w (partition, name, number)
    LEFT JOIN LATERAL (
        SELECT append_position FROM marks WHERE partition_id = w.partition AND name = w.name LIMIT 1
    ) AS m ON true
    ORDER BY number
"""
_RECORD_AT = row_at("events", "data, metadata_bytes", "$1", "$2")
_ROWS = """ctid = ANY (ARRAY(
    SELECT found.ctid
    FROM unnest($1::text[], $2::bigint[], $3::bigint[]) AS w (stream, low, high), LATERAL (
        SELECT ctid FROM events WHERE stream_id = w.stream AND version BETWEEN w.low AND w.high
        ORDER BY version) AS found))"""
_DELETE = f"DELETE FROM events WHERE {_ROWS}"
_TAKEN = f"""
    SELECT event_type, min(position), max(position), max(timestamp), NOT ({HAS_CONTENT}),
           bool_or(labels IS NOT NULL)
    FROM (SELECT * FROM events WHERE stream_id = $1 AND version BETWEEN 1 AND $2 ORDER BY version) AS found
    GROUP BY 1, 5 ORDER BY 3
"""
_ERASE = f"""
    UPDATE events SET data = '', metadata_bytes = '', payload = NULL, metadata = NULL, encoding = {JSON}
    WHERE {_ROWS} AND {HAS_CONTENT}
"""
_DELETE_AT = f"""
    DELETE FROM events WHERE ctid = ANY (ARRAY(
        SELECT {row_at("events", "ctid", "w.partition", "w.position")}
        FROM unnest($1::integer[], $2::bigint[]) AS w (partition, position)))
"""
_DELETE_IDS = """
    DELETE FROM events WHERE ctid = ANY (ARRAY(
        SELECT (SELECT ctid FROM events
                WHERE partition_id = w.partition AND part_count IS NOT NULL AND id BETWEEN w.id AND w.id
                ORDER BY id LIMIT 1)
        FROM (SELECT partition, encode(id, 'hex')::uuid AS id
              FROM unnest($1::integer[], $2::bytea[]) AS given (partition, id)) AS w))
"""
_PART = "partition_id, position, id, stream_id, version, part_count, tag_number, append_position"
_DELETED_PARTS = f"""(
    (SELECT {_PART} FROM events
     WHERE stream_id = $1 AND version BETWEEN $2 AND $3 AND part_count > 0 ORDER BY version)
    UNION ALL {row_at("events", _PART, "$4", "$5")}) AS parts
"""
_KEEP_PARTS = f"""
    INSERT INTO deleted_parts
    SELECT *, $6::bigint, ARRAY(
        SELECT event_type FROM events e
        WHERE e.stream_id = parts.stream_id AND e.version >= parts.version
          AND e.version < parts.version + parts.part_count
        ORDER BY e.version)
    FROM {_DELETED_PARTS}
"""
_RENEW_PART = """
    UPDATE deleted_parts SET deleted_us = $4
    WHERE stream_id = $1 AND first_version + event_count > $2 AND ctid = (
        SELECT ctid FROM deleted_parts
        WHERE partition_id = $3 AND position < (
            SELECT position FROM events WHERE stream_id = $1 AND version BETWEEN $2 AND $2
            ORDER BY version LIMIT 1)
        ORDER BY position DESC LIMIT 1)
"""
"""Restarts the window of the part that has this version, if an earlier truncation ended inside it."""
_KEEP_TAG = """
    INSERT INTO marks AS m
    SELECT partition_id, $3::text, tag_number, 0, position FROM events
    WHERE stream_id = $1 AND version BETWEEN $2 AND $2 ORDER BY version LIMIT 1
    ON CONFLICT (partition_id, name) DO UPDATE SET position = greatest(m.position, excluded.position)
"""
_DUE = """
    SELECT partition_id, append_position FROM deleted_parts WHERE deleted_us <= $1
    ORDER BY deleted_us LIMIT $2 FOR UPDATE SKIP LOCKED
"""
_PARTS_OF_APPEND = """
    FROM deleted_parts WHERE partition_id = w.partition AND position BETWEEN w.first AND w.last
    ORDER BY position
"""
_APPENDS = f"""
    SELECT w.*,
           (SELECT max(deleted_us) FROM (SELECT deleted_us {_PARTS_OF_APPEND}) AS parts),
           (SELECT append_position = w.first AND NOT starts_with(stream_id, '{DELETIONS}') FROM events
            WHERE partition_id = w.partition AND position BETWEEN w.first AND w.last
            ORDER BY position LIMIT 1),
           {kept_ids.is_kept("w.partition", "w.first")}
    FROM (
        SELECT partition, first, coalesce((
            SELECT position - 1 FROM deleted_parts
            WHERE partition_id = partition AND position > first AND append_position <> first
            ORDER BY position LIMIT 1), {NUMBER_MAX}) AS last
        FROM unnest($1::integer[], $2::bigint[]) AS given (partition, first) OFFSET 0) AS w
"""
"""For each append: a range of positions with its deleted parts and no others, the time of its last
deletion, whether it still has events, and whether it keeps its ids."""
_PARTS_OF_APPENDS = f"""ctid = ANY (ARRAY(
    SELECT found.ctid FROM unnest($1::integer[], $2::bigint[], $3::bigint[]) AS w (partition, first, last),
         LATERAL (SELECT ctid {_PARTS_OF_APPEND}) AS found))"""
_POSTPONE = f"UPDATE deleted_parts SET deleted_us = $4 WHERE deleted_us < $4 AND {_PARTS_OF_APPENDS}"
_FORGET = f"""
    DELETE FROM deleted_parts WHERE {_PARTS_OF_APPENDS}
    RETURNING partition_id, position, deleted_us, starts_with(stream_id, '{DELETIONS}') AS is_record
"""
_ERASURES = f"""
    SELECT found.partition_id, found.position, found.data,
           coalesce((convert_from(found.metadata_bytes, 'UTF8')::json ->> 'first_version')::bigint, 1)
    FROM {{rows}}
    WHERE found.event_type = '{TYPES["erase"]}' AND starts_with(found.stream_id, '{DELETIONS}')
"""
_ERASURES_AT_POSITIONS = _ERASURES.format(
    rows=f"""unnest($1::integer[], $2::bigint[]) AS w (partition, position),
             LATERAL {row_at("events", "*", "w.partition", "w.position")} AS found"""
)
_ERASURES_AT_TIMES = _ERASURES.format(
    rows="""unnest($1::timestamptz[]) AS w (time), LATERAL (
                SELECT * FROM events WHERE timestamp BETWEEN w.time AND w.time
                ORDER BY timestamp OFFSET 0) AS found"""
)
_FORGET_IDS = (
    f"DELETE FROM deleted_parts WHERE {_PARTS_OF_APPENDS} AND array_position($4::uuid[], first_id) > 0"
)


_Place = tuple[int, int]
"""A partition and a position."""


class Record(NamedTuple):
    """A stream's newest deletion record. The position is 0 if it has none."""

    position: int
    state: DeletionState


class Change(NamedTuple):
    """One or more deletions of a stream."""

    partition: int
    stream: str
    before: Record
    after: DeletionState

    @property
    def deleted(self) -> tuple[str, int, int]:
        """The stream, and the first and last version that the change deletes."""
        return self.stream, self.before.state.first_version, self.after.first_version - 1


def state_in(column: bytes | None) -> DeletionState:
    """Decode the column `state`. Raises `Corrupt`."""
    return INTACT if column is None else decode_state(column)


async def records(connection: Any, streams: Sequence[tuple[int, str]]) -> list[Record]:
    """The newest record of each stream, given with its partition."""
    partitions, names = [partition for partition, _ in streams], [mark_name(name) for _, name in streams]
    rows = await connection.fetch(_RECORDS, partitions, names)
    return [Record(position or 0, state_in(state)) for position, state in rows]


async def taken_by(connection: Any, command: Deletion) -> tuple[Taken, ...]:
    """The stored events that a `delete` or a truncation takes."""
    last = command.before - 1 if command.operation == "truncate" else NUMBER_MAX
    rows = await connection.fetch(_TAKEN, command.stream, last)
    return tuple(
        Taken(event_type, low, high, as_microseconds(time), is_erased, labelled_in=int(has_labels))
        for event_type, low, high, time, is_erased, has_labels in rows
    )


async def apply(connection: Any, changes: Sequence[Change]) -> None:
    """Delete and erase the rows of events."""
    deleted = [
        change.deleted
        for change in changes
        if change.after.first_version > change.before.state.first_version
    ]
    erased = [
        (change.stream, *versions)
        for change in changes
        for versions in set(change.after.erased).difference(change.before.state.erased)
    ]
    for statement, ranges in ((_DELETE, deleted), (_ERASE, erased)):
        if ranges:
            await connection.execute(statement, *zip(*ranges, strict=True))


async def delete_at(connection: Any, places: Sequence[tuple[int, int]]) -> None:
    """Delete the rows with these partitions and positions."""
    if places:
        await connection.execute(_DELETE_AT, *zip(*places, strict=True))


async def delete_first_ids(connection: Any, ids: Sequence[tuple[int, bytes]]) -> None:
    """Delete the rows that begin a part and have these partitions and ids."""
    if ids:
        await connection.execute(_DELETE_IDS, *zip(*ids, strict=True))


async def remember(connection: Any, change: Change, command: Deletion, now_us: int) -> None:
    """Keep what a repository needs of the events that `apply` is about to delete."""
    stream, first, last = change.deleted
    if first <= last:
        await connection.execute(_RENEW_PART, stream, first, change.partition, now_us)
    superseded = 0 if await _keeps_previous(connection, change, command) else change.before.position
    await connection.execute(_KEEP_PARTS, stream, first, last, change.partition, superseded, now_us)
    if tag := tag_of(stream):
        await connection.execute(_KEEP_TAG, stream, last, TAG_MARKS + tag)


async def _keeps_previous(connection: Any, change: Change, command: Deletion) -> bool:
    """Whether the stream's previous record names erased versions that the new one does not (rule 114)."""
    position, state = change.before
    if state.archived or not position or state.by_user is not None:  # an erasure has no author
        return bool(state.archived)
    previous = record_of(*await connection.fetchrow(_RECORD_AT, change.partition, position))
    return previous[0].operation == "erase" and not replaces((command, change.after), previous)


async def forget(connection: Any, until_us: int, now_us: int) -> int:
    """Examine up to `FORGOTTEN_AT_ONCE` parts that were deleted until `until_us`, and forget those whose
    whole append was. The others are due again later. Returns how many it examined."""
    due = await connection.fetch(_DUE, until_us, FORGOTTEN_AT_ONCE)
    if not due:
        return 0
    by_time: dict[int, list[tuple[int, int, int]]] = {}
    appends = await connection.fetch(_APPENDS, *zip(*set(map(tuple, due)), strict=True))
    for partition, first, last, deleted_us, has_events, is_kept in appends:
        due_us = max(now_us, until_us + 1) if has_events else max(deleted_us, until_us)
        if is_kept and due_us == until_us:
            due_us = kept_ids.FOR_GOOD
        by_time.setdefault(due_us, []).append((partition, first, last))
    await _forget(connection, by_time.pop(until_us, []))
    for due_us, ranges in by_time.items():
        await connection.execute(_POSTPONE, *zip(*ranges, strict=True), due_us)
    return len(due)


async def forget_append(
    connection: Any, partition: int, position: int, until_us: int, reused: Sequence[UUID] = ()
) -> bool:
    """Forget the append at this position if all its events were deleted until `until_us`. One that keeps
    its ids loses only the `reused` ones. Returns whether anything was forgotten."""
    _, _, last, deleted_us, has_events, is_kept = await connection.fetchrow(
        _APPENDS, [partition], [position]
    )
    if has_events or deleted_us is None or not kept_ids.has_expired(deleted_us, until_us):
        return False
    if is_kept:
        status: str = await connection.execute(_FORGET_IDS, [partition], [position], [last], reused)
        return status != "DELETE 0"
    await _forget(connection, [(partition, position, last)])
    return True


async def _forget(connection: Any, ranges: Sequence[tuple[int, int, int]]) -> None:
    rows = await connection.fetch(_FORGET, *zip(*ranges, strict=True)) if ranges else []
    superseded_us = {(partition, at): time_us for partition, at, time_us, is_record in rows if is_record}
    if superseded_us:
        needed = await _needed_erasures(connection, superseded_us)
        await delete_at(connection, [place for place in superseded_us if place not in needed])


async def _needed_erasures(connection: Any, superseded_us: dict[_Place, int]) -> set[_Place]:
    """Of these superseded records, the erasures that no later record replaces. The time at which a record
    was superseded is that of its successor."""
    erasures = _erasures_in(
        await connection.fetch(_ERASURES_AT_POSITIONS, *zip(*superseded_us, strict=True))
    )
    if not erasures:
        return set()
    times = [as_datetime(time_us) for time_us in {superseded_us[place] for place in erasures}]
    successors = _erasures_in(await connection.fetch(_ERASURES_AT_TIMES, times))
    needed = set(erasures)
    next_of_stream: dict[str, tuple[Deletion, DeletionState]] = {}
    for place, (command, state) in sorted((erasures | successors).items(), reverse=True):
        later = next_of_stream.get(command.stream)
        if later is not None and replaces(later, (command, state)):
            needed.discard(place)
        next_of_stream[command.stream] = command, state
    return needed


def _erasures_in(rows: Sequence[Any]) -> dict[_Place, tuple[Deletion, DeletionState]]:
    """Decode the rows of `_ERASURES`. A state can be large, and `replaces` needs only its first version."""
    return {
        (partition, position): record_of(command, DeletionState(first_version).encode())
        for partition, position, command, first_version in rows
    }
