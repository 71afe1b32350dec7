"""Keeps the content of events out of the planner's statistics, which store sample values.

The columns that hold content collect no statistics (`stop_collecting`). That happens at every open, and is
not a migration. It skips a column that already has statistics, because they would then never
be replaced, and only a superuser can delete them.

Such columns, expression indexes and extended statistics are sampled again before a purge (`replace`).
ANALYZE keeps the old values if it has no new ones: for an empty table, for a partial index without a
sampled row, and where the statistics target is 0. Those statistics are removed first, or get a target
for that one ANALYZE.
"""

from typing import Any

from allsource.storage.model.errors import StorageFault
from allsource.storage.postgres.failures import driver
from allsource.storage.postgres.target import Target

CATALOGS = ("pg_catalog.pg_statistic", "pg_catalog.pg_statistic_ext_data")

_CONTENT = """attname IN (
    'data', 'payload', 'metadata', 'metadata_bytes', 'tenant_id', 'labels', 'record', 'digest')"""
_HAS_STATISTICS = """EXISTS (
    SELECT FROM pg_stats s JOIN pg_class c ON s.tablename = c.relname
    WHERE c.oid = a.attrelid AND s.schemaname = current_schema AND s.attname = a.attname)"""
# The default target is -1, and NULL from PostgreSQL 17 on. Row security hides a table from `pg_stats`.
_COLLECTING = f"""
    SELECT string_agg(format('ALTER COLUMN %I SET STATISTICS 0', attname), ', ')
    FROM pg_attribute a JOIN pg_class ON pg_class.oid = attrelid
    WHERE attrelid = to_regclass($1) AND {_CONTENT} AND coalesce(attstattarget, -1) = -1
      AND pg_has_role(relowner, 'USAGE') AND NOT row_security_active(attrelid) AND NOT {_HAS_STATISTICS}
"""
_INDEXES = "SELECT indexrelid FROM pg_index WHERE indrelid = 'events'::regclass"
_EXTENDED = "SELECT oid FROM pg_statistic_ext WHERE stxrelid = 'events'::regclass"
_HOLD_CONTENT = f"""
    SELECT EXISTS ({_EXTENDED}) OR EXISTS (
        SELECT FROM pg_attribute a
        WHERE (attrelid = 'events'::regclass AND {_CONTENT} OR attrelid IN ({_INDEXES}))
          AND {_HAS_STATISTICS})
"""
_MAY_DELETE = """
    SELECT has_table_privilege('pg_statistic', 'DELETE')
       AND has_table_privilege('pg_statistic_ext_data', 'UPDATE')
"""
_DELETE = f"""
    DELETE FROM pg_statistic WHERE starelid = 'events'::regclass OR starelid IN ({_INDEXES});
    UPDATE pg_statistic_ext_data SET stxdmcv = NULL, stxdexpr = NULL WHERE stxoid IN ({_EXTENDED})
"""
_IS_EMPTY = "NOT EXISTS (SELECT FROM events)"
_SAMPLED_COLUMNS = f"""
    SELECT attname FROM pg_attribute a WHERE attrelid = 'events'::regclass AND {_CONTENT}
      AND {_HAS_STATISTICS}"""
_COLUMNS_OF_EMPTY_TABLE = f"SELECT string_agg(attname, ', ') FROM ({_SAMPLED_COLUMNS}) c WHERE {_IS_EMPTY}"
_FROZEN_COLUMNS = f"{_SAMPLED_COLUMNS} AND attstattarget = 0"
_STALE_INDEXES = f"""
    SELECT format('index %s', indexrelid::regclass), concat_ws('; ',
        format('DROP INDEX %s', indexrelid::regclass),
        format('SET LOCAL default_tablespace = %L',
               coalesce((SELECT spcname FROM pg_tablespace WHERE oid = reltablespace), '')),
        pg_get_indexdef(indexrelid),
        format('COMMENT ON INDEX %s IS %L', indexrelid::regclass, obj_description(indexrelid, 'pg_class')),
        (SELECT string_agg(format('ALTER INDEX %s ALTER COLUMN %s SET STATISTICS %s',
                                  indexrelid::regclass, attnum, attstattarget), '; ')
         FROM pg_attribute WHERE attrelid = indexrelid AND attstattarget >= 0 AND indkey[attnum - 1] = 0))
    FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
    WHERE indrelid = 'events'::regclass AND EXISTS (
        SELECT FROM pg_attribute a WHERE attrelid = indexrelid AND {_HAS_STATISTICS}
          AND (indpred IS NOT NULL OR attstattarget = 0 OR {_IS_EMPTY}))
"""
_STALE_EXTENDED = f"""
    SELECT format('statistics object %s', name), concat_ws('; ',
        format('DROP STATISTICS %s', name),
        pg_get_statisticsobjdef(oid),
        format('COMMENT ON STATISTICS %s IS %L', name, obj_description(oid, 'pg_statistic_ext')),
        format('ALTER STATISTICS %s SET STATISTICS %s', name, coalesce(stxstattarget, -1)),
        format('ALTER STATISTICS %s OWNER TO %s', name, stxowner::regrole))
    FROM pg_statistic_ext, format('%s.%I', stxnamespace::regnamespace, stxname) AS name
    WHERE stxrelid = 'events'::regclass AND (stxstattarget = 0 OR {_IS_EMPTY} OR EXISTS (
        SELECT FROM pg_attribute
        WHERE attrelid = stxrelid AND attnum = ANY (stxkeys) AND attstattarget = 0))
"""


async def stop_collecting(connection: Any, table: str) -> None:
    """Turn statistics off for the table's content, if this role owns it. Call it in a transaction. A target
    that a user has set stays."""
    if await connection.fetchval(_COLLECTING, table):
        await _exclude_analyze(connection, table)
        if changes := await connection.fetchval(_COLLECTING, table):
            await connection.execute(f"ALTER TABLE {table} {changes}")


async def _exclude_analyze(connection: Any, table: str) -> None:
    await connection.execute(f"LOCK TABLE {table} IN SHARE UPDATE EXCLUSIVE MODE")


async def replace(connection: Any, target: Target) -> bool:
    """Replace the statistics of `events`, in the open transaction. Returns whether the old ones may have
    held content, which then stays in dead rows of `CATALOGS`. Raises `StorageFault` if this role cannot."""
    await _exclude_analyze(connection, "events")
    held_content: bool = await connection.fetchval(_HOLD_CONTENT)
    if await connection.fetchval(_MAY_DELETE):
        await connection.execute(_DELETE)
    else:
        await _recreate_stale(connection, target)
    await stop_collecting(connection, "events")
    frozen = [name for (name,) in await connection.fetch(_FROZEN_COLUMNS)]
    await _set_targets(connection, frozen, 1)
    await connection.execute("ANALYZE events")
    await _set_targets(connection, frozen, 0)
    return held_content


async def _set_targets(connection: Any, columns: list[str], target: int) -> None:
    for column in columns:
        await connection.execute(f"ALTER TABLE events ALTER COLUMN {column} SET STATISTICS {target}")


async def _recreate_stale(connection: Any, target: Target) -> None:
    """An owner can remove statistics only together with their object."""
    asyncpg = driver()
    if columns := await connection.fetchval(_COLUMNS_OF_EMPTY_TABLE):
        raise _irremovable(target, f"the columns {columns}", "the table is empty")
    for query in (_STALE_INDEXES, _STALE_EXTENDED):
        for name, statements in await connection.fetch(query):
            try:
                await connection.execute(statements)
            except (asyncpg.InsufficientPrivilegeError, asyncpg.DependentObjectsStillExistError) as error:
                raise _irremovable(target, name, error.message) from error


def _irremovable(target: Target, what: str, why: str) -> StorageFault:
    return StorageFault(
        f"{target.description}: the planner's statistics of {what} of `events` may hold deleted values, and"
        f" this role cannot replace them ({why}); change that, or scavenge once as a superuser"
    )
