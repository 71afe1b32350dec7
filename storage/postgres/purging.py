"""Removes deleted data from the files of a schema's tables.

A plain VACUUM only marks space as free, and the bytes stay until a new row overwrites them. It takes three
steps until no table file holds them:

1. ANALYZE replaces the planner's statistics, which hold sample values.
2. Every transaction that could still see the old rows ends. Until then, a rewrite would copy them.
3. VACUUM FULL writes new files for the table, its TOAST table and its indexes, and for `pg_statistic`.

VACUUM FULL locks its table, which a node cannot allow for `log`. `log_copy` replaces that table instead.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from allsource.storage.model.errors import Overloaded, StorageFault
from allsource.storage.postgres.driver import quoted
from allsource.storage.postgres.failures import driver
from allsource.storage.postgres.target import Target

PATIENCE_S = 15.0
"""How long a purge waits for other transactions."""
POLL_S = 0.05
LOCK_TIMEOUT = "2s"
"""Other sessions queue behind a waiting VACUUM FULL. Autovacuum gives way after a second."""

_OWNS = """
    SELECT pg_has_role(relowner, 'USAGE') OR pg_has_role(datdba, 'USAGE') FROM pg_class, pg_database
    WHERE pg_class.oid = $1::text::regclass AND datname = current_database()
"""
_NEXT_XID = "SELECT xid(pg_snapshot_xmax(pg_current_snapshot()))::text"
# A transaction that writes holds back the snapshots of all databases. A standby's process has no database.
_OLDER = """
    WITH since AS (SELECT age($1::text::xid) AS age)
    SELECT 'a transaction of server process ' || pid FROM pg_stat_activity, since
    WHERE pid <> pg_backend_pid() AND (age(backend_xid) > since.age
        OR (age(backend_xmin) > since.age AND coalesce(datname = current_database(), true)))
    UNION ALL
    SELECT 'replication slot ' || slot_name FROM pg_replication_slots, since WHERE age(xmin) > since.age
    UNION ALL
    SELECT 'prepared transaction ' || gid FROM pg_prepared_xacts, since WHERE age(transaction) > since.age
"""
_FILE = "SELECT pg_relation_filenode($1::text::regclass)"
_STATISTICS = "pg_catalog.pg_statistic"


async def check_may_purge(connection: Any, target: Target) -> None:
    """Raise `StorageFault` unless this role may rewrite the tables. VACUUM would only skip them."""
    if not await connection.fetchval(_OWNS, _events(target)):
        raise StorageFault(
            f"{target.description}: the deleted rows are gone, but only the owner of the tables can remove"
            " their bytes from the files; scavenge as that role"
        )


async def purge_events(connection: Any, target: Target, *, is_pooled: bool = False) -> None:
    """Remove what was deleted from `events` before this call. Raises `Overloaded` if other transactions
    prevent it. Behind a pooler, no setting lasts, so it does not queue for a lock."""
    if not is_pooled:
        await connection.execute(f"SET lock_timeout = '{LOCK_TIMEOUT}'")
    await connection.execute(f"ANALYZE {_events(target)}")
    await _outlast_transactions(connection, target)
    await _rewrite(connection, target, _events(target), is_pooled)
    if await connection.fetchval(_OWNS, _STATISTICS):
        await _rewrite(connection, target, _STATISTICS, is_pooled)


def _events(target: Target) -> str:
    return f"{quoted(target.schema)}.events"


async def _outlast_transactions(connection: Any, target: Target) -> None:
    loop = asyncio.get_running_loop()
    deadline, xid = loop.time() + PATIENCE_S, await connection.fetchval(_NEXT_XID)
    # Twice, because a snapshot can inherit the age of a transaction that ends during the first query.
    while holder := await connection.fetchval(_OLDER, xid) or await connection.fetchval(_OLDER, xid):
        if loop.time() > deadline:
            raise Overloaded(
                f"{target.description}: {holder} can still see deleted rows, so their bytes stay in the"
                " files; scavenge again when it has ended"
            )
        await asyncio.sleep(POLL_S)


async def _rewrite(connection: Any, target: Target, table: str, skips_locked: bool) -> None:
    loop, asyncpg = asyncio.get_running_loop(), driver()
    deadline, before = loop.time() + PATIENCE_S, await connection.fetchval(_FILE, table)
    while True:
        began = loop.time()
        with suppress(asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError):
            await connection.execute(f"VACUUM (FULL, SKIP_LOCKED {skips_locked}) {table}")
            if await connection.fetchval(_FILE, table) != before:
                return
        if loop.time() > deadline:
            raise Overloaded(
                f"{target.description}: other sessions keep using {table}, so deleted bytes stay in its"
                " files; scavenge again when their queries have ended"
            )
        await asyncio.sleep(max(POLL_S, loop.time() - began))  # let the sessions that queued catch up
