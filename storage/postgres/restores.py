"""The facts by which a schema is told from its copies, and what a repository stores about a restore.

`model.recovery.restores` decides from the facts (rule 132). The row `restore` of `meta` records the newest
restore, in the transaction of its fork (`histories`). The repository then appends the suspension to the
stream of policies.

A session outlasts the restore of a dump. So it notes its tables when it opens, and the statements that
append or read events fail on any others. That failure counts as a lost connection (`failures.is_lost`).
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import msgspec

from allsource.storage.model.deletion.retention import StoredPolicies
from allsource.storage.model.partition import POLICY_STREAM, partition_of
from allsource.storage.model.recovery.copies import SITE
from allsource.storage.model.recovery.restores import (
    WAITS_SINCE,
    Facts,
    Server,
    Site,
    retention_waits,
)
from allsource.storage.postgres.driver import Fetch
from allsource.storage.postgres.failures import TABLES_REPLACED, driver
from allsource.storage.upkeep.suspension import must_suspend

STARTED = "extract(epoch FROM pg_postmaster_start_time())::text"
DATABASE = "(SELECT oid FROM pg_database WHERE datname = current_database())::text"
_SYSTEM = "(pg_control_system()).system_identifier::text"
_CATALOG = "(pg_control_system()).catalog_version_no::text"
_TABLES = "'meta'::regclass::oid::text"

NOTE_TABLES = "SELECT set_config('allsource.tables', coalesce(to_regclass('meta')::oid, 0)::text, false)"
SAME_TABLES = f"""(CASE WHEN current_setting('allsource.tables', true) NOT IN ('', {_TABLES})
    THEN '{TABLES_REPLACED}' ELSE 'true' END)::boolean"""
"""An SQL condition that is true, or fails if the session has run `NOTE_TABLES` on other tables."""

_NOW_S = "date_part('epoch', now())"
_BEGIN_WAIT = f"""
    INSERT INTO meta SELECT '{WAITS_SINCE}', convert_to({_NOW_S}::text, 'UTF8')
    FROM event_streams WHERE stream_id = '{POLICY_STREAM}'
    ON CONFLICT (name) DO UPDATE SET value = excluded.value WHERE meta.value = ''
"""
_WAIT = f"SELECT value, {_NOW_S} FROM meta WHERE name = '{WAITS_SINCE}' AND value <> ''"
_END_WAIT = f"UPDATE meta SET value = '' WHERE name = '{WAITS_SINCE}' AND value = $1"
_MAY_READ = "SELECT coalesce(has_table_privilege(to_regclass($1), 'SELECT'), false)"
_HAS_TIMERS = "SELECT EXISTS (SELECT FROM timers WHERE queued_us IS NOT NULL)"
_RECORD = """
    INSERT INTO meta VALUES ('restore', $1) ON CONFLICT (name) DO UPDATE SET value = excluded.value
"""
_KIND_AND_ENDS = "SELECT kind, ARRAY(SELECT last_position FROM partitions ORDER BY partition_id) FROM store"
_FORGET_TABLES = f"""
    UPDATE meta
    SET value = convert_to(jsonb_set(convert_from(value, 'UTF8')::jsonb, '{{site,0}}', '""')::text, 'UTF8')
    WHERE name = '{SITE}'
"""


@lru_cache(maxsize=1024)
def on_same_tables(query: str) -> str:
    """The query with the condition `SAME_TABLES`."""
    return f"SELECT * FROM ({query}) AS checked WHERE {SAME_TABLES}"


async def facts_of(connection: Any) -> Facts:
    """Where the schema is. It needs an open transaction."""
    tables, database = await connection.fetchrow(f"SELECT {_TABLES}, {DATABASE}")
    started, system, catalog = [await if_revealed(connection, sql) for sql in (STARTED, _SYSTEM, _CATALOG)]
    return Facts(Site(tables, started), Server(database, system, catalog))


async def if_revealed(connection: Any, expression: str) -> str:
    """The value of an expression; empty if a managed server lacks or forbids its function."""
    asyncpg = driver()
    await connection.execute("SAVEPOINT probe")
    try:
        return await connection.fetchval(f"SELECT {expression}") or ""
    except (
        asyncpg.SyntaxOrAccessError,
        asyncpg.FeatureNotSupportedError,
        asyncpg.ObjectNotInPrerequisiteStateError,
        asyncpg.InternalServerError,
    ):
        await connection.execute("ROLLBACK TO probe")
        return ""


class Restore(msgspec.Struct, frozen=True):
    """What a restore has brought back."""

    position: int
    """The last position in the partition of the policies."""
    has_timers: bool

    def suspends(self, stored: StoredPolicies, position: int) -> bool:
        """Whether the newest policies, whose event has this position or 0, have yet to be suspended."""
        return position <= self.position and must_suspend(stored, has_timers=self.has_timers)


async def restore_at(connection: Any, ends: Sequence[int]) -> Restore:
    """The restore that has left the partitions at these positions."""
    has_timers = await connection.fetchval(_MAY_READ, "timers") and await connection.fetchval(_HAS_TIMERS)
    partition = partition_of(POLICY_STREAM, await connection.fetchval("SELECT partitions FROM store"))
    return Restore(ends[partition], has_timers)


async def record_restore(connection: Any, ends: Sequence[int]) -> None:
    """Store `restore_at`."""
    await connection.execute(_RECORD, msgspec.json.encode(await restore_at(connection, ends)))


async def recorded_restore(connection: Any) -> Restore | None:
    """The newest restore, if there was one."""
    stored = await connection.fetchval("SELECT value FROM meta WHERE name = 'restore'")
    return msgspec.json.decode(stored, type=Restore) if stored else None


async def declare_restored(connection: Any) -> str:
    """Record a restore that has left no proof, and return the kind of the schema. A node learns of it at
    its next start, from a record that names no tables."""
    kind, ends = await connection.fetchrow(_KIND_AND_ENDS)
    if kind == "node":
        await connection.execute(_FORGET_TABLES)
    else:
        await record_restore(connection, ends)
    return str(kind)


async def record_interruption(connection: Any) -> None:
    """Begin the wait of retention, if the store has ever had policies."""
    if await connection.fetchval(_MAY_READ, "event_streams"):
        await connection.execute(_BEGIN_WAIT)


async def is_retention_waiting(fetch: Fetch) -> bool:
    """Whether that wait still lasts. Ends it otherwise."""
    for since, now_s in await fetch(_WAIT):
        if retention_waits(since, now_s):
            return True
        await fetch(_END_WAIT, since)
    return False
