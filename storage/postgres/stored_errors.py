"""Removes from a repository's tables the errors that consumer groups have stored about removed events.

`model.deletion.stored_errors` has the rule. No replica has to follow, so a row is rewritten in place,
without a deletion record.

A link is in the partition of its event. It loses its error in the transaction that removes the event, or
in its own if it comes later. Scavenging covers failures and retries, which can be in any partition, and the
deletions that left errors behind, as retention does. It checks each new error, and all after a deletion.
It also removes the errors of resolved failures (`upkeep.resolved_errors`).
"""

from collections.abc import Sequence
from itertools import batched
from typing import Any, NamedTuple

from allsource.storage.engine import Paced
from allsource.storage.model.deletion.stored_errors import (
    error_in,
    is_outdated,
    without_error,
)
from allsource.storage.model.partition import GROUPS, PARTITION_COUNT
from allsource.storage.model.stream_names.groups import FAILED, PARKED
from allsource.storage.postgres import deleting
from allsource.storage.postgres.deleting import HAS_CONTENT, row_at
from allsource.storage.upkeep.resolved_errors import ResolvedErrors

ERRORS_AT_ONCE = 200
UNPURGED = "unpurged errors"
"""The row of `meta` that exists while files may hold a removed error. Each removal gives it a new value."""

# `lookups` explains the form of the statements. To plan `starts_with`, the server would read an index.
_NEWEST = """
    SELECT found.* FROM partitions p, unnest($1::text[]) AS wanted, LATERAL (
        SELECT event_type, partition_id, position FROM events
        WHERE event_type = ANY (ARRAY[wanted]) AND partition_id = p.partition_id
        ORDER BY event_type DESC, position DESC LIMIT 1) AS found
"""
_ERRORS = f"""
    SELECT position, data, metadata_bytes FROM events
    WHERE event_type = ANY (ARRAY[$1::text]) AND partition_id = $2 AND position > $3
      AND strpos(stream_id, '{GROUPS}') = 1 AND coalesce(payload ->> 'stream' = $4, true)
    ORDER BY event_type, position LIMIT $5
"""
_INTACT = f"""
    SELECT {row_at("events", f"CASE WHEN {HAS_CONTENT} THEN stream_id END", "w.partition", "w.position")}
    FROM unnest($1::integer[], $2::bigint[]) WITH ORDINALITY AS w (partition, position, number)
    ORDER BY number
"""
"""For each place, the stream of its event; NULL if that is deleted or erased."""
_NEW_DATA = "($3::bytea[])[array_position($2::bigint[], position)]"
_REPLACE = f"""
    UPDATE events SET data = {_NEW_DATA},
                      payload = CASE WHEN payload IS NOT NULL THEN try_jsonb({_NEW_DATA}) END
    WHERE ctid = ANY (ARRAY(
        SELECT {row_at("events", "ctid", "$1", "wanted")} FROM unnest($2::bigint[]) AS wanted))
"""
_REPLACE_AND_RECORD = f"""
    WITH replaced AS ({_REPLACE})
    INSERT INTO meta VALUES ('{UNPURGED}', uuid_send(gen_random_uuid()))
    ON CONFLICT (name) DO UPDATE SET value = excluded.value
"""


class StoredErrors:
    """The checks of one repository's scavenging runs. The first one covers all errors."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self._records = 0
        self._resolved = ResolvedErrors()
        self._checked: dict[tuple[str, int], int] = {}
        """By event type and partition, the last position that was checked against that many records."""

    async def remove(self, engine: Paced, records: int, *, is_thorough: bool) -> None:
        """`records` is the number of deletion records that were stored before this call."""
        if self._resolved.take_turn(records > 0, is_thorough=is_thorough):
            async for resolved in self._resolved.search(engine):
                for page in batched(resolved, ERRORS_AT_ONCE, strict=False):
                    positions = [each.position for each in page]
                    data = [without_error(each.type, each.data) for each in page]
                    await self._pool.fetch(_REPLACE_AND_RECORD, page[0].partition, positions, data)
                    await engine.pause()
        if not records:
            return
        if is_thorough or records != self._records:
            self._records, self._checked = records, {}
        for kind, partition, newest in await self._pool.fetch(_NEWEST, [PARKED, FAILED]):
            after = self._checked.get((kind, partition), 0)
            while after < newest:
                after = await _check_page(self._pool, kind, partition, after) or newest
                await engine.pause()
            self._checked[kind, partition] = newest


async def remove_from_links(
    connection: Any, partition: int, *, after: int = 0, stream: str | None = None
) -> None:
    """Check the links that the open transaction has stored `after` a position, or all links to the `stream`
    from which it has removed events."""
    while after := await _check_page(connection, PARKED, partition, after, stream):
        pass


async def _check_page(
    connection: Any, kind: str, partition: int, after: int, stream: str | None = None
) -> int:
    """Remove the outdated errors of one page, on a connection or a pool. Returns the position after which
    the next page begins, or 0."""
    rows = await connection.fetch(_ERRORS, kind, partition, after, stream, ERRORS_AT_ONCE)
    if outdated := await _outdated(connection, kind, partition, rows):
        statement = _REPLACE if stream else _REPLACE_AND_RECORD  # a deletion's record calls for a purge too
        data = [without_error(kind, row["data"]) for row in outdated]
        await connection.fetch(statement, partition, [row["position"] for row in outdated], data)
    return int(rows[-1]["position"]) if len(rows) == ERRORS_AT_ONCE else 0


async def _outdated(connection: Any, kind: str, partition: int, rows: Sequence[Any]) -> list[Any]:
    errors = [
        (row, stored, partition if kind == PARKED else stored.partition)
        for row in rows
        if (stored := error_in(kind, row["data"])) and stored.partition < PARTITION_COUNT
    ]
    if not errors:
        return []
    places = [(number, stored.position) for _, stored, number in errors]
    intact = await connection.fetch(_INTACT, *zip(*places, strict=True))
    records = await deleting.records(connection, [(number, stored.stream) for _, stored, number in errors])
    return [
        row
        for (row, stored, _), (stream,), record in zip(errors, intact, records, strict=True)
        if is_outdated(stored, row["metadata_bytes"], _FailedEvent(stream, record.position))
    ]


class _FailedEvent(NamedTuple):
    """Implements `Removed` for the event of one error."""

    intact_in: str | None
    newest_record: int

    def is_removed(self, stream: str, version: int) -> bool:
        return self.newest_record > 0 and self.intact_in != stream

    def has_record_after(self, stream: str, position: int) -> bool:
        return self.newest_record > position
