"""Removes deleted data from the files of a schema's tables.

A plain VACUUM only marks space as free, and the bytes stay until a new row overwrites them. It takes three
steps until no table file holds them:

1. The planner's statistics are replaced (`planner_statistics`).
2. The server's *horizon* passes the deletions: no transaction can see the old rows any more. Until then, a
   rewrite would copy them.
3. VACUUM FULL writes new files for the table, its TOAST table and its indexes, and for the statistics.

The system views do not show the horizon. They list sessions that do not hold it back, such as vacuum
workers, and hide their kind from other roles. But a vacuum that freezes stores the horizon that it used as
the table's `relfrozenxid`. So a small table serves as a probe, each rewrite is checked in the same way, and
the views only name the probable cause of a failure.

VACUUM FULL locks its table, which a node cannot allow for `log`. `log_copy` replaces that table instead.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from allsource.storage.model.errors import Overloaded, StorageFault
from allsource.storage.postgres import planner_statistics
from allsource.storage.postgres.driver import begin_statement, quoted, session_settings
from allsource.storage.postgres.failures import driver, is_lost
from allsource.storage.postgres.log_tables import HAS_LABELS
from allsource.storage.postgres.target import Target

WAIT_TIMEOUT_S = 15.0
"""How long a purge waits for other transactions."""
POLL_S = 0.05
LOCK_TIMEOUT = "2s"
"""Other sessions queue behind a waiting VACUUM FULL. Autovacuum gives way after a second."""

_PROBE = "allsource_migrations"
_OWNS = """
    SELECT pg_has_role(relowner, 'USAGE') OR pg_has_role(datdba, 'USAGE') FROM pg_class, pg_database
    WHERE pg_class.oid = $1::text::regclass AND datname = current_database()
"""
_NEXT_XID = "SELECT xid(pg_snapshot_xmax(pg_current_snapshot()))::text"
# A rewrite has a snapshot, which a transaction that writes in any database holds back. The probe has none.
_WRITERS_HAVE_ENDED = "SELECT age(xid(pg_snapshot_xmin(pg_current_snapshot()))) <= age($1::text::xid)"
_IS_FROZEN = "SELECT age(relfrozenxid) <= age($1::text::xid) FROM pg_class WHERE oid = $2::text::regclass"
# A standby's process has no database. The setting was removed in PostgreSQL 16.
_HOLDERS = """
    WITH since AS (SELECT age($1::text::xid) AS age)
    SELECT string_agg(holder, ' or ') FROM (
        SELECT CASE WHEN datname IS NULL THEN 'the standby of' ELSE 'a transaction of' END
               || ' server process ' || pid
        FROM pg_stat_activity, since
        WHERE pid <> pg_backend_pid() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
          AND (age(backend_xid) > since.age
               OR (age(backend_xmin) > since.age AND coalesce(datname = current_database(), true)))
        UNION ALL
        SELECT 'replication slot ' || slot_name FROM pg_replication_slots, since WHERE age(xmin) > since.age
        UNION ALL
        SELECT 'prepared transaction ' || gid FROM pg_prepared_xacts, since
        WHERE age(transaction) > since.age
        UNION ALL
        SELECT 'the setting vacuum_defer_cleanup_age'
        WHERE current_setting('vacuum_defer_cleanup_age', true) <> '0'
        LIMIT 5) AS holders (holder)
"""
_FILE = "SELECT pg_relation_filenode($1::text::regclass)"
_CLUSTER = """
    SELECT 'CLUSTER events USING ' || indexrelid::regclass
           || CASE WHEN indisclustered THEN '' ELSE '; ALTER TABLE events SET WITHOUT CLUSTER' END
    FROM pg_index WHERE indrelid = 'events'::regclass AND (indisclustered OR indisprimary)
    ORDER BY indisclustered DESC LIMIT 1
"""

_log = logging.getLogger("allsource.storage")


async def check_may_purge(connection: Any, target: Target) -> None:
    """Raise `StorageFault` unless this role may rewrite the tables. VACUUM would only skip them."""
    for table in ("events", _PROBE):
        if not await connection.fetchval(_OWNS, _qualified(target, table)):
            raise StorageFault(
                f"{target.description}: the deleted rows are gone, but only the owner of the tables can"
                " remove their bytes from the files; scavenge as that role"
            )


async def purge_events(connection: Any, target: Target, *, is_pooled: bool = False) -> None:
    """Remove what was deleted from `events` before this call. Raises `Overloaded` if other transactions
    prevent it."""
    await _Purge(connection, target, is_pooled).run()


def _qualified(target: Target, table: str) -> str:
    return f"{quoted(target.schema)}.{table}"


class _Purge:
    """One purge. Behind a pooler, our settings last only for a transaction, in which VACUUM cannot run. So
    CLUSTER rewrites `events` there, and the server's timeouts apply only to the vacuums of small tables."""

    def __init__(self, connection: Any, target: Target, is_pooled: bool) -> None:
        self._connection = connection
        self._target = target
        self._is_pooled = is_pooled
        self._events = _qualified(target, "events")
        self._held_content = False
        """Whether the replaced statistics may have held content of events."""
        self._xid = ""
        """Every transaction that deleted something is older than this one."""

    async def run(self) -> None:
        connection = self._connection
        if not self._is_pooled:
            await connection.execute(f"SET lock_timeout = '{LOCK_TIMEOUT}'")
        await self._with_lock(self._events, self._replace_statistics)
        self._xid = await connection.fetchval(_NEXT_XID)
        await self._wait_for_horizon()
        if not await self._rewrite(self._events):  # a standby that connects can move the horizon back
            raise await self._held_back()
        if await connection.fetchval(f"SELECT {HAS_LABELS} FROM {_qualified(self._target, 'store')}"):
            for table in ("event_labels", "timers"):
                if not await self._rewrite(_qualified(self._target, table)):
                    raise await self._held_back()
        for catalog in planner_statistics.CATALOGS:
            is_purged = await connection.fetchval(_OWNS, catalog) and await self._rewrite(catalog)
            if self._held_content and not is_purged:
                _log.warning(
                    "%s: dead rows of %s may hold samples of deleted values, because this role does not own"
                    " the database, or a logical replication slot keeps them. Have the database's owner run"
                    " VACUUM FULL on it once every slot has advanced",
                    self._target.description,
                    catalog,
                )

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[None]:
        settings = session_settings(
            self._target, lock_timeout=LOCK_TIMEOUT, enable_seqscan="on", enable_sort="on"
        )
        await self._connection.execute(begin_statement(settings))
        try:
            yield
        except Exception as error:
            if not is_lost(error):
                await self._connection.execute("ROLLBACK")
            raise
        await self._connection.execute("COMMIT")

    async def _replace_statistics(self) -> bool:
        async with self._transaction():
            self._held_content = await planner_statistics.replace(self._connection, self._target)
        return True

    async def _wait_for_horizon(self) -> None:
        loop, probe = asyncio.get_running_loop(), _qualified(self._target, _PROBE)
        deadline = loop.time() + WAIT_TIMEOUT_S
        while True:
            if await self._connection.fetchval(_WRITERS_HAVE_ENDED, self._xid):
                await self._connection.execute(f"VACUUM (FREEZE, SKIP_LOCKED) {probe}")
                if await self._connection.fetchval(_IS_FROZEN, self._xid, probe):
                    return
            if loop.time() > deadline:
                raise await self._held_back()
            await asyncio.sleep(POLL_S)

    async def _held_back(self) -> Overloaded:
        holders = await self._connection.fetchval(_HOLDERS, self._xid) or "another session"
        return Overloaded(
            f"{self._target.description}: {holders} keeps deleted rows visible, so their bytes stay in the"
            " files; scavenge again when it no longer does"
        )

    async def _rewrite(self, table: str) -> bool:
        """Write new files for a table. Returns False if they may still hold deleted rows."""
        connection = self._connection
        before = await connection.fetchval(_FILE, table)

        async def attempt() -> bool:
            if self._is_pooled and table == self._events:
                async with self._transaction():
                    await connection.execute(await connection.fetchval(_CLUSTER))
            else:  # without our lock timeout, it must not queue
                await connection.execute(f"VACUUM (FULL, SKIP_LOCKED {self._is_pooled}) {table}")
            return bool(await connection.fetchval(_FILE, table) != before)

        await self._with_lock(table, attempt)
        return bool(await connection.fetchval(_IS_FROZEN, self._xid, table))

    async def _with_lock(self, table: str, attempt: Callable[[], Awaitable[bool]]) -> None:
        """Repeat work that locks the table until it returns True."""
        loop, asyncpg = asyncio.get_running_loop(), driver()
        deadline = loop.time() + WAIT_TIMEOUT_S
        while True:
            began = loop.time()
            with suppress(asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError):
                if await attempt():
                    return
            if loop.time() > deadline:
                raise Overloaded(
                    f"{self._target.description}: other sessions keep using {table}, so deleted bytes stay"
                    " in its files; scavenge again when their queries have ended"
                )
            await asyncio.sleep(max(POLL_S, loop.time() - began))  # let the sessions that queued catch up
