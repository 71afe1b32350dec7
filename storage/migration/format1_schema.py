"""Migrates a schema of log format 1, inside the transaction of `postgres.migrate.prepare`.

Format 2 changed migrations 0001 to 0003 instead of adding new ones. `alter_schema` turns the schema
into the result of today's 0001, the remaining migrations run as usual, and `convert_data` then numbers the
tags and rewrites a node's log. A crash or a full disk rolls all of it back.
"""

from collections.abc import Mapping, Sequence
from importlib import resources
from typing import Any, Protocol

from allsource.storage.migration.format1 import LogConverter, convert_meta, name_in_cluster
from allsource.storage.migration.progress import CORRUPT_ADVICE, Progress
from allsource.storage.model.entry import Entry
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.log import HardState

BATCH_BYTES, BATCH_ROWS = 4 << 20, 1024

# In the order in which an append takes its locks. The session's planner settings are for lookups by key.
_BEGIN = """
    LOCK TABLE partitions, event_streams, events, store IN ACCESS EXCLUSIVE MODE;
    SET LOCAL enable_seqscan = on; SET LOCAL enable_hashjoin = on; SET LOCAL enable_mergejoin = on;
    SET LOCAL enable_sort = on; SET LOCAL synchronous_commit = on; SET LOCAL statement_timeout = 0
"""
_WORK = """
    SELECT (SELECT sum(last_position) FROM partitions)::bigint + (SELECT count(*) FROM log)
"""
# The pattern is `model.partition.tag_of`.
_NUMBER_TAGS = """
    WITH tagged AS (
        SELECT position, substring(stream_id FROM '^(?![$])[^{]*[{]([^}]+)[}]') AS tag
        FROM events WHERE partition_id = $1 AND strpos(stream_id, '{') > 0
    ), numbered AS (
        SELECT position, tag, row_number() OVER (PARTITION BY tag ORDER BY position) AS number
        FROM tagged WHERE tag IS NOT NULL
    )
    UPDATE events e SET tag = n.tag, tag_number = n.number
    FROM numbered n WHERE e.partition_id = $1 AND e.position = n.position
"""
_RECORDS = f"""
    SELECT record FROM (
        SELECT log_index, record, sum(octet_length(record)) OVER (ORDER BY log_index) AS total
        FROM format1_log WHERE partition_id = $1 AND log_index > $2
        ORDER BY log_index LIMIT {BATCH_ROWS}
    ) AS found WHERE total - octet_length(record) < $3
    ORDER BY log_index
"""
# Longest first: a stream leaves its name before another one takes it.
_RESERVED = """
    SELECT stream_id FROM event_streams WHERE starts_with(stream_id, '$') ORDER BY length(stream_id) DESC
"""
_RENAME = """
    WITH events AS (UPDATE events SET stream_id = $2 WHERE stream_id = $1)
    UPDATE event_streams SET stream_id = $2 WHERE stream_id = $1
"""


class NewLog(Protocol):
    """What the migration needs of the PostgreSQL backend: today's log tables (`log_tables.Loader`)."""

    async def append(self, partition: int, hard: HardState | None, entries: Sequence[Entry]) -> None:
        """Append to a log, build its indexes, and store its hard state."""

    async def put_meta(self, values: Mapping[str, bytes]) -> None:
        """Store values of `Storage.get_meta`."""


async def alter_schema(connection: Any, description: str) -> Progress:
    """Lock out other processes and change the tables. `description` names the schema in the log."""
    progress = Progress(description, await connection.fetchval(_WORK), "rows")
    await connection.execute(_BEGIN)
    script = resources.files("allsource.storage.migration") / "format1_schema.sql"
    await connection.execute(script.read_text(encoding="utf-8"))
    return progress


async def convert_data(connection: Any, progress: Progress, log: NewLog | None) -> None:
    """Fill the new columns, and a node's `log`; a repository has none. Raises `Corrupt`."""
    ends = await connection.fetch("SELECT partition_id, last_position FROM partitions ORDER BY 1")
    for partition, events in ends:
        await connection.execute(_NUMBER_TAGS, partition)
        progress.advance(events)
    if log is not None:
        hard_states = await connection.fetch("SELECT * FROM format1_hard_states")
        hard = {partition: HardState(*state) for partition, *state in hard_states}
        for partition, _ in ends:
            await _convert_log(connection, log, partition, hard.get(partition), progress)
        await log.put_meta(
            convert_meta(dict(await connection.fetch("SELECT name, value FROM format1_meta")))
        )
        await _rename_streams(connection)
    await connection.execute("DROP TABLE format1_log")


async def _convert_log(
    connection: Any, log: NewLog, partition: int, hard: HardState | None, progress: Progress
) -> None:
    converter = LogConverter(partition, for_cluster=True)
    while True:
        rows = await connection.fetch(_RECORDS, partition, converter.last_index, BATCH_BYTES)
        try:
            entries = [converter.convert(record) for (record,) in rows]
        except Corrupt as error:
            raise Corrupt(f"{error.message}. {CORRUPT_ADVICE}", partition=partition) from error
        await log.append(partition, hard, entries)
        progress.advance(len(rows))
        if not rows:
            progress.renamed(converter.renamed)
            return


async def _rename_streams(connection: Any) -> None:
    """Give the rows that users query the names that their streams now have in the log."""
    renamed = [
        (old, new) for (old,) in await connection.fetch(_RESERVED) if (new := name_in_cluster(old)) != old
    ]
    if renamed:
        await connection.execute("ALTER TABLE event_streams DISABLE TRIGGER event_streams_updated_at")
        await connection.executemany(_RENAME, renamed)
        await connection.execute("ALTER TABLE event_streams ENABLE TRIGGER event_streams_updated_at")
