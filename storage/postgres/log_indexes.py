"""Queries on the indexes of the replicated log: streams, event ids, tags, labels and marks.

Every query takes a `bound`, and ignores rows at or above that log index. Those rows were removed by a
truncation that is still only in memory (`overlay`). `lookups` explains the form of the statements.
"""

from typing import Any

from allsource.storage.model.entry import Place
from allsource.storage.model.index_rows import IDS, LABEL_SLICES, MARKS, SLICES, TAG_SLICES, Index, Row
from allsource.storage.model.log import MarkAt, StreamHead, StreamSlice, TagHead, TagSlice
from allsource.storage.postgres.lookups import prefix_end

_APPEND = """
    SELECT log_index, ordinal FROM log_parts
    WHERE partition_id = $1 AND first_id BETWEEN {id} AND {id} AND log_index < $2
    ORDER BY first_id DESC, log_index DESC, ordinal DESC LIMIT 1
"""
# Used twice: for one stream, and for each stream of a page.
_HEAD = """
    SELECT last.first_version + last.event_count - 1, last.log_index, first.timestamp_us, last.timestamp_us
    FROM (SELECT * FROM log_parts
          WHERE partition_id = $1 AND stream_id = {stream} AND log_index < $2
          ORDER BY first_version DESC LIMIT 1) AS last,
         (SELECT timestamp_us FROM log_parts WHERE partition_id = $1 AND stream_id = {stream}
          ORDER BY first_version LIMIT 1) AS first
"""
_TAG_HEAD = """
    SELECT first_tag_number + event_count - 1, log_index FROM log_parts
    WHERE partition_id = $1 AND tag = $2 AND log_index < $3
    ORDER BY first_tag_number DESC LIMIT 1
"""
_MARK = """
    SELECT position, generation, log_index, ordinal FROM log_marks
    WHERE partition_id = $1 AND name BETWEEN $2 AND $2 AND log_index < $3
    ORDER BY name DESC, log_index DESC, ordinal DESC LIMIT 1
"""
_MARK_NAMES = """
    WITH RECURSIVE found (name) AS (
        SELECT $3::text COLLATE "C"
        UNION ALL
        SELECT (SELECT name FROM log_marks
                WHERE partition_id = $1 AND name > found.name AND name BETWEEN $4 AND $5 AND log_index < $2
                ORDER BY name, log_index, ordinal LIMIT 1)
        FROM found WHERE name IS NOT NULL)
    SELECT name FROM found WHERE name IS NOT NULL OFFSET 1 LIMIT $6
"""
"""Skips from name to name, because a mark can have any number of moves."""


class _Slices:
    """The two statements that say where the events of a stream, a tag or a label are."""

    def __init__(self, columns: str, key: str, number: str, table: str = "log_parts") -> None:
        every = f"""
            FROM {table} WHERE partition_id = $1 AND {key} = $2 AND log_index < $3 AND {number}"""
        self.forward = f"""
            SELECT {columns} {every} >= coalesce(
                (SELECT {number} {every} <= $4 ORDER BY {number} DESC LIMIT 1), 0)
            ORDER BY {number} LIMIT $5
        """
        self.backward = f"SELECT {columns} {every} <= $4 ORDER BY {number} DESC LIMIT $5"


_SLICES = {
    SLICES: _Slices(
        "first_version, event_count, log_index, part, timestamp_us", "stream_id", "first_version"
    ),
    TAG_SLICES: _Slices("first_tag_number, event_count, log_index, part", "tag", "first_tag_number"),
    LABEL_SLICES: _Slices(
        "first_number, event_count, log_index, part", "digest", "first_number", "log_labels"
    ),
}
# Jumps through the index from one name to the next, however many slices each stream has.
_STREAMS = f"""
    WITH RECURSIVE names AS (
        (SELECT stream_id FROM log_parts
         WHERE partition_id = $1 AND log_index < $2 AND stream_id > $3 AND stream_id BETWEEN $4 AND $6
         ORDER BY stream_id LIMIT 1)
        UNION ALL
        SELECT (SELECT p.stream_id FROM log_parts p
                WHERE p.partition_id = $1 AND p.log_index < $2 AND p.stream_id > names.stream_id
                  AND p.stream_id <= $6
                ORDER BY p.stream_id LIMIT 1)
        FROM names WHERE names.stream_id IS NOT NULL
    )
    SELECT page.stream_id, head.* FROM (
        SELECT stream_id FROM names WHERE stream_id IS NOT NULL LIMIT $5
    ) AS page CROSS JOIN LATERAL ({_HEAD.format(stream="page.stream_id")})
    AS head (version, log_index, created_us, updated_us)
"""
# All rows of an index in key order, starting after a given key.
_ROWS = {
    SLICES: """
        SELECT stream_id, first_version, event_count, log_index, part, timestamp_us FROM log_parts
        WHERE partition_id = $1 AND log_index < $2 AND (stream_id, first_version) > ($3, $4)
        ORDER BY stream_id, first_version
    """,
    IDS: f"""
        SELECT ids.first_id, newest.* FROM (
            SELECT DISTINCT ON (first_id) first_id FROM log_parts
            WHERE partition_id = $1 AND log_index < $2 AND first_id > $3 ORDER BY first_id
        ) AS ids, LATERAL ({_APPEND.format(id="ids.first_id")}) AS newest
        ORDER BY ids.first_id
    """,
    TAG_SLICES: """
        SELECT tag, first_tag_number, event_count, log_index, part FROM log_parts
        WHERE partition_id = $1 AND log_index < $2 AND tag IS NOT NULL
          AND (tag, first_tag_number) > ($3, $4)
        ORDER BY tag, first_tag_number
    """,
    MARKS: """
        SELECT name, log_index, ordinal, position, generation FROM log_marks
        WHERE partition_id = $1 AND log_index < $2 AND (name, log_index, ordinal) > ($3, $4, $5)
        ORDER BY name, log_index, ordinal
    """,
    LABEL_SLICES: """
        SELECT digest, first_number, event_count, log_index, part FROM log_labels
        WHERE partition_id = $1 AND log_index < $2 AND (digest, first_number) > ($3, $4)
        ORDER BY digest, first_number
    """,
}
_BEFORE_ALL: dict[Index, Row] = {
    SLICES: ("", 0),
    IDS: (b"",),
    TAG_SLICES: ("", 0),
    MARKS: ("", 0, 0),
    LABEL_SLICES: (b"", 0),
}
_ROWS_MAX = 10_000


async def place_of_append(connection: Any, log_id: int, first_event_id: bytes, bound: int) -> Place | None:
    """Where the append is whose part begins with the event of this id."""
    row = await connection.fetchrow(_APPEND.format(id="$3"), log_id, bound, first_event_id)
    return Place(*row) if row else None


async def head(connection: Any, log_id: int, stream: str, bound: int) -> StreamHead | None:
    """The stream's head."""
    row = await connection.fetchrow(_HEAD.format(stream="$3"), log_id, bound, stream)
    return StreamHead(*row) if row else None


async def slices(
    connection: Any,
    log_id: int,
    index: Index,
    name: str | bytes,
    start: int,
    bound: int,
    forward: bool,
    limit: int,
) -> list[Any]:
    """As `Storage.slices`, `tag_slices` or `label_slices`, depending on `index`."""
    statements, kind = _SLICES[index], StreamSlice if index is SLICES else TagSlice
    if not forward:
        return [
            kind(*row)
            for row in await connection.fetch(statements.backward, log_id, name, bound, start, limit)
        ]
    # One more than asked for, because the first slice may end before the start.
    rows = await connection.fetch(statements.forward, log_id, name, bound, start, limit + 1)
    return [kind(*row) for row in rows if row[0] + row[1] > start][:limit]


async def streams(
    connection: Any, log_id: int, prefix: str, after: str, bound: int, limit: int
) -> list[tuple[str, StreamHead]]:
    """As `Storage.streams`, in any order."""
    rows = await connection.fetch(_STREAMS, log_id, bound, after, prefix, limit, prefix_end(prefix))
    return [(row[0], StreamHead(*row[1:])) for row in rows]


async def tag_head(connection: Any, log_id: int, tag: str, bound: int) -> TagHead | None:
    """The tag's newest event."""
    row = await connection.fetchrow(_TAG_HEAD, log_id, tag, bound)
    return TagHead(*row) if row else None


async def mark(connection: Any, log_id: int, name: str, bound: int) -> MarkAt | None:
    """The mark as the newest append left it."""
    row = await connection.fetchrow(_MARK, log_id, name, bound)
    return MarkAt(*row) if row else None


async def mark_names(
    connection: Any, log_id: int, prefix: str, after: str, bound: int, limit: int
) -> list[str]:
    """As `Storage.mark_names`."""
    rows = await connection.fetch(_MARK_NAMES, log_id, bound, after, prefix, prefix_end(prefix), limit)
    return [row[0] for row in rows]


async def rows(connection: Any, log_id: int, index: Index, bound: int, last: Row | None) -> list[Row]:
    """The next page of an index's rows after `last`, for verification. Empty at the end."""
    key = _BEFORE_ALL[index] if last is None else last[: len(index.key)]
    statement = f"{_ROWS[index]} LIMIT {_ROWS_MAX}"
    return [tuple(row) for row in await connection.fetch(statement, log_id, bound, *key)]
