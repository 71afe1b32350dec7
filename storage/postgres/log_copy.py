"""Replaces a node's `log` table with a copy of its live rows, while the node reads and writes.

The copy has new files, so it holds no bytes of the rows that scavenging replaced (`purging`). The node is
the table's only writer, and reports the index ranges that each sync changes. Those are copied again, the
last of them under an exclusive lock, in the transaction that exchanges the tables.

`log_labels` is replaced in the same way. The statements have `{0}` in place of the table's name.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from allsource.storage.interface import INDEX_MAX
from allsource.storage.model.errors import Overloaded
from allsource.storage.postgres import planner_statistics, purging
from allsource.storage.postgres.failures import connection_errors, driver
from allsource.storage.postgres.overlay import Layer

_Range = tuple[int, int, int]
"""A log id, and a first and a last index."""

_SHORT_S = 0.1
"""The exchange begins after a round of catching up that took at most this long."""
_ROUNDS_MAX = 50
_DROP = "DROP TABLE IF EXISTS log_copy"
_CREATE = "CREATE TABLE log_copy (LIKE {0} INCLUDING ALL)"
_COPY = "INSERT INTO log_copy SELECT * FROM {0}"
_RANGES = """
    FROM unnest($1::integer[], $2::bigint[], $3::bigint[]) AS r (id, first, last), LATERAL (
        SELECT {} WHERE partition_id = r.id AND log_index BETWEEN r.first AND r.last
        ORDER BY log_index) AS found
"""
_COPIED = _RANGES.format("ctid FROM log_copy")
_CATCH_UP = (
    f"DELETE FROM log_copy WHERE ctid = ANY (ARRAY(SELECT found.ctid {_COPIED}))",
    f"INSERT INTO log_copy SELECT found.* {_RANGES.format('* FROM {0}')} ON CONFLICT DO NOTHING",
)
# The first lock ends an autovacuum without blocking the node. The node queues behind the second.
_LOCK = f"""
    SET LOCAL lock_timeout = '{purging.LOCK_TIMEOUT}';
    LOCK TABLE {{0}}, log_copy IN SHARE UPDATE EXCLUSIVE MODE;
    SET LOCAL lock_timeout = '100ms';
    LOCK TABLE {{0}}, log_copy IN ACCESS EXCLUSIVE MODE
"""
_EXCHANGE = """
    DO $$
    DECLARE
        statement text;
        statements text[] := ARRAY(
            SELECT format('ALTER TABLE log_copy OWNER TO %s', relowner::regrole)
            FROM pg_class WHERE oid = '{0}'::regclass
        ) || ARRAY(
            SELECT format('GRANT %s ON log_copy TO %s', privilege_type,
                          CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
            FROM pg_class, aclexplode(relacl) WHERE oid = '{0}'::regclass
        ) || ARRAY['DROP TABLE {0}', 'ALTER TABLE log_copy RENAME TO {0}'] || ARRAY(
            WITH indexes AS (
                SELECT indrelid, indexrelid::regclass AS name, definition,
                       row_number() OVER (PARTITION BY indrelid, definition) AS number
                FROM pg_index, substring(pg_get_indexdef(indexrelid) FROM ' USING .*') AS definition
                WHERE indrelid IN ('{0}'::regclass, 'log_copy'::regclass))
            SELECT format('ALTER INDEX %s RENAME TO %s', new.name, old.name)
            FROM indexes old JOIN indexes new USING (definition, number)
            WHERE old.indrelid = '{0}'::regclass AND new.indrelid = 'log_copy'::regclass);
    BEGIN
        FOREACH statement IN ARRAY statements LOOP
            EXECUTE statement;
        END LOOP;
    END
    $$
"""


class LogCopy:
    """It runs on the session's event loop."""

    def __init__(self, log_ids: Mapping[int, int]) -> None:
        """`log_ids` holds the current log id of each partition (`erasing`)."""
        self._log_ids = log_ids
        self._syncing: Layer | None = None
        self._changed: list[_Range] | None = None
        """What finished syncs have changed since it was copied. None while no copy is made."""
        self._is_obsolete = False

    @contextmanager
    def syncing(self, layer: Layer) -> Iterator[None]:
        """Enclose every sync in this."""
        self._syncing = layer
        try:
            yield
        finally:
            self._syncing = None
            if self._changed is not None:
                self._changed += self._ranges(layer)

    def _ranges(self, layer: Layer) -> Iterator[_Range]:
        for partition, share in layer.partitions.items():
            log_id = self._log_ids[partition]
            self._is_obsolete |= share.drops
            if share.floor < INDEX_MAX:
                yield log_id, share.floor, INDEX_MAX
            for entry, _ in share.rewritten:
                yield log_id, entry.first_index, entry.index

    async def replace(self, connection: Any, table: str) -> None:
        """Replace the table. Raises `Overloaded`, or the driver's errors, and then leaves it as it is."""
        loop = asyncio.get_running_loop()
        self._changed, self._is_obsolete = [], False
        try:
            await connection.execute(_DROP)  # a crash may have left it
            async with connection.transaction():
                await connection.execute(_CREATE.format(table))
                await planner_statistics.stop_collecting(connection, "log_copy")
                await connection.execute(_COPY.format(table))
            deadline = loop.time() + purging.WAIT_TIMEOUT_S
            while not await self._exchange(connection, table):
                if loop.time() > deadline:
                    raise Overloaded(
                        f"other sessions keep using the table `{table}`, so deleted bytes stay in its"
                        " files; scavenge again when their queries have ended"
                    )
                await asyncio.sleep(10 * purging.POLL_S)
        except Exception:
            with suppress(*connection_errors()):
                await connection.execute(_DROP)
            raise
        finally:
            self._changed = None

    async def _exchange(self, connection: Any, table: str) -> bool:
        """Returns False if the table cannot be locked now."""
        loop, asyncpg = asyncio.get_running_loop(), driver()
        for _ in range(_ROUNDS_MAX):
            began = loop.time()
            await self._catch_up(connection, table)
            if loop.time() - began <= _SHORT_S:
                break
        async with connection.transaction():
            try:
                async with connection.transaction():  # a savepoint
                    await connection.execute(_LOCK.format(table))
            except asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError:
                return False
            await self._catch_up(connection, table)
            await connection.execute(_EXCHANGE.format(table))
        return True

    async def _catch_up(self, connection: Any, table: str) -> None:
        ranges, self._changed = self._changed or [], []
        if self._syncing is not None:  # it may be committed already
            ranges += self._ranges(self._syncing)
        if self._is_obsolete:
            raise Overloaded("a partition was dropped during the purge, which must be repeated")
        ends: dict[int, int] = {}
        for log_id, first, last in ranges:
            if last == INDEX_MAX:
                ends[log_id] = min(first, ends.get(log_id, first))
        ranges = [span for span in ranges if span[2] < INDEX_MAX] + [
            (*end, INDEX_MAX) for end in ends.items()
        ]
        for statement in _CATCH_UP if ranges else ():
            await connection.execute(statement.format(table), *zip(*ranges, strict=True))
