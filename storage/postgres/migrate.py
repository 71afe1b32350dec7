"""Creates or upgrades a schema, and rejects one that belongs to another owner.

Migrations are SQL files, `migrations/NNNN_name.sql`. An open applies all that the schema lacks, in order
and in one transaction, or it fails. So all other code can rely on the whole schema. An advisory lock makes
a second process wait for the first. Never change a released file; add a new one. A schema of log format 1
is migrated in the same transaction (`migration.format1_schema`).

A process refuses a schema that records a migration that it does not know, so a new one prevents a rollback.
"""

import asyncio
import logging
from dataclasses import dataclass
from importlib import resources
from typing import Any
from uuid import uuid4

from allsource.storage.migration import format1_schema
from allsource.storage.migration.progress import Progress
from allsource.storage.model.entry import FORMAT
from allsource.storage.model.errors import (
    DirectoryInUse,
    ForeignDirectory,
    FormatTooNew,
    Overloaded,
    StorageFault,
)
from allsource.storage.model.history import FOUNDED, Fork, Lineage, history_id
from allsource.storage.model.identity import Identity
from allsource.storage.postgres import planner_statistics
from allsource.storage.postgres.driver import IS_WRITABLE, is_subscribed, quoted
from allsource.storage.postgres.failures import driver
from allsource.storage.postgres.log_tables import STORED_FORMAT_MAX, Loader
from allsource.storage.postgres.target import Target

REPOSITORY, NODE = "repository", "node"
SERVER_VERSION_MIN = 14
LOCK_TIMEOUT_S = 10.0
"""How long an open waits for a migration's locks, or for the connection of a killed process to end."""
_PAUSE_S = 1.5
"""How long appends run between two attempts to lock the tables."""
_COLUMNS = {6: "deleted_parts.position", 7: "events.labels", 8: "deleted_parts.event_types"}
"""These migrations count as applied if their column exists. A logical replica gets a record without its
migration, and the previous release applies the `_UNRECORDED` ones without a record."""
_UNRECORDED = (7, 8)
"""The previous release would refuse a schema that records them."""
_HISTORY = "history"
"""The row of `meta` that holds a repository's history id, in decimal. A node has its forks in its logs."""

_log = logging.getLogger("allsource.migration")

_LOCK = "SELECT pg_advisory_xact_lock(hashtextextended('allsource migrations ' || $1, 0))"
_NODE_LOCK = "SELECT pg_try_advisory_lock(hashtextextended('allsource node ' || $1, 0))"
LOCK_HOLDER = """
    FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE locktype = 'advisory' AND granted AND objsubid = 1 AND datname = current_database()
      AND (classid::bigint << 32 | objid::bigint) = hashtextextended('allsource node ' || $1, 0)
"""
_HOLDER_IS_ACTIVE = f"SELECT clock_timestamp() - state_change < interval '5 s' {LOCK_HOLDER}"
"""A running node uses its connection every second (`writer`)."""
_TRY_LOCK = _LOCK.replace("pg_advisory", "pg_try_advisory")
_END_FROZEN = f"""
    SELECT pg_terminate_backend(pid) {LOCK_HOLDER.replace("allsource node", "allsource migrations")}
      AND usename = current_user AND wait_event = 'ClientRead'
      AND state_change < clock_timestamp() - make_interval(secs => $2)
"""
_TABLE = """
    CREATE TABLE IF NOT EXISTS allsource_migrations (
        version integer PRIMARY KEY, name text NOT NULL, applied_at timestamptz NOT NULL DEFAULT now())
"""
# A cached lookup such as to_regnamespace can miss what was created during the wait for the lock.
_SCHEMA = """
    SELECT has_schema_privilege(n.oid, 'USAGE') AS usable,
           (SELECT min(relname::text) FROM pg_class WHERE relnamespace = n.oid) AS relation
    FROM pg_namespace n WHERE nspname = $1
"""
_VERSION = "SELECT coalesce(max(version), 0) FROM allsource_migrations"
_IS_OWNER = "SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = 'events'::regclass"
_RECORD = "INSERT INTO allsource_migrations (version, name) VALUES ($1, $2) ON CONFLICT DO NOTHING"
_SETTINGS = "SELECT set_config('allsource.kind', $1, true), set_config('allsource.partitions', $2, true)"
_STORED_COLUMNS = """
    SELECT ARRAY(SELECT relname || '.' || attname FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
                 WHERE c.oid IN (to_regclass('events'), to_regclass('deleted_parts')))
"""
# The first lock delays no append, and its timeout leaves an autovacuum time to yield. Appends queue behind
# the second lock, and behind those that a migration takes.
_LOCK_TABLES = """
    SET LOCAL lock_timeout = '2s'; LOCK TABLE events, event_streams, store IN SHARE UPDATE EXCLUSIVE MODE;
    SET LOCAL lock_timeout = '500ms'; LOCK TABLE partitions IN EXCLUSIVE MODE
"""
_HAS_FORMAT_COLUMN = """
    SELECT count(*) FROM pg_attribute WHERE attrelid = to_regclass('store') AND attname = 'log_format'
"""


@dataclass(frozen=True, slots=True)
class Migration:
    """One migration file."""

    version: int
    name: str
    sql: str


@dataclass(frozen=True, slots=True)
class SchemaOwner:
    """The expected owner of a schema."""

    kind: str
    partitions: int
    cluster_id: str = ""
    node_id: str = ""


def migrations() -> list[Migration]:
    """All migrations of this version of allsource, oldest first."""
    folder = resources.files("allsource.storage.postgres") / "migrations"
    steps = []
    for file in folder.iterdir():
        number, _, name = file.name.removesuffix(".sql").partition("_")
        if file.name.endswith(".sql"):
            steps.append(Migration(int(number), name, file.read_text(encoding="utf-8")))
    return sorted(steps, key=lambda migration: migration.version)


async def prepare(
    connection: Any,
    target: Target,
    wanted: SchemaOwner,
    *,
    lock_timeout_s: float = LOCK_TIMEOUT_S,
    only_reads: bool = False,
) -> Identity:
    """Create or upgrade the schema, check its owner, and return its identity.

    Concurrent calls are safe. Raises `FormatTooNew`, `ForeignDirectory`, `Corrupt`, `DirectoryInUse` (a
    node of log format 1 is running) or `Overloaded` (other sessions hold the tables) without changing
    anything, or `StorageFault` if the server is unusable or this session may not apply a missing migration.
    With `only_reads`, and on a replica, it leaves the planner's statistics as they are.
    """
    await _check_server(connection, target)
    try:
        return await _prepare(connection, target, wanted, lock_timeout_s, only_reads)
    except driver().InsufficientPrivilegeError as error:
        raise await _not_permitted(connection, target, str(error)) from error


async def _prepare(
    connection: Any, target: Target, wanted: SchemaOwner, lock_timeout_s: float, only_reads: bool
) -> Identity:
    progress = None
    async with connection.transaction():
        await connection.execute(_LOCK, target.schema)
        await _make_schema(connection, target)
        await connection.execute(_SETTINGS, wanted.kind, str(wanted.partitions))
        if (log_format := await _log_format(connection, target)) is None:
            await _create(connection, wanted)
        owner = await connection.fetchrow("SELECT kind, partitions, cluster_id, node_id FROM store")
        _check_owner(owner, target, wanted)
        if missing := await _missing(connection):
            await _check_may_migrate(connection, target, missing)
            if log_format == 1:
                progress = await _convert_format_1(connection, target, wanted, lock_timeout_s)
            else:
                await _upgrade(connection, target, missing, lock_timeout_s)
        if not only_reads and await connection.fetchval(
            f"SELECT {IS_WRITABLE} AND NOT {is_subscribed(target)}"
        ):
            await _stop_statistics(connection, target)
        identity = Identity(
            *await connection.fetchrow("SELECT cluster_id, node_id, replica_id, incarnation FROM store")
        )
    if progress is not None:
        progress.finish()
    return identity


async def take_turn(connection: Any, target: Target, frozen_s: float) -> None:
    """Take the lock of `prepare` for the open transaction. It waits for a migration of any length, but ends
    the session of a holder that has sent nothing for `frozen_s`."""
    while not await connection.fetchval(_TRY_LOCK, target.schema):
        await asyncio.sleep(0.05)
        await connection.execute("SELECT pg_stat_clear_snapshot()")
        await connection.execute(_END_FROZEN, target.schema, frozen_s)


async def take_schema(connection: Any, target: Target, timeout_s: float) -> None:
    """Become the one node process that writes here, for as long as the connection lives."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while not await connection.fetchval(_NODE_LOCK, target.schema):
        if loop.time() > deadline:
            if not await connection.fetchval(_HOLDER_IS_ACTIVE, target.schema):
                raise DirectoryInUse(
                    f"{target.description} is in use by another process, which is silent. If it is gone,"
                    " the server soon releases its lock; start this node again",
                    schema=target.schema,
                    temporary=True,
                )
            raise DirectoryInUse(
                f"{target.description} is in use by another process; stop it, or give this node another"
                " id or schema (?schema=NAME)",
                schema=target.schema,
            )
        await asyncio.sleep(0.02)


async def schema_version(connection: Any) -> int:
    """The newest migration that is recorded; 0 if none is."""
    if await connection.fetchval("SELECT to_regclass('allsource_migrations')") is None:
        return 0
    return int(await connection.fetchval(_VERSION))


async def _check_server(connection: Any, target: Target) -> None:
    major = connection.get_server_version().major
    if major < SERVER_VERSION_MIN:
        raise StorageFault(
            f"{target.description}: PostgreSQL {major} is too old; use {SERVER_VERSION_MIN} or later"
        )
    if await connection.fetchval("SHOW session_replication_role") == "replica":
        raise StorageFault(
            f"{target.description}: session_replication_role is `replica`, which turns off the triggers and"
            " foreign keys of the tables; reset that setting for this role and database"
        )
    encoding = await connection.fetchval("SHOW server_encoding")
    if encoding != "UTF8":
        raise StorageFault(
            f"{target.description}: the database is encoded in {encoding}; it must be UTF8. Create one"
            " with: CREATE DATABASE name ENCODING 'UTF8' LOCALE 'C' TEMPLATE template0"
        )


async def _make_schema(connection: Any, target: Target) -> None:
    schema_row = await connection.fetchrow(_SCHEMA, target.schema)
    if schema_row is None:
        await connection.execute(f"CREATE SCHEMA {quoted(target.schema)}")
    elif not schema_row["usable"]:
        raise await _not_permitted(connection, target, "permission denied for the schema")
    elif schema_row["relation"] is not None and await schema_version(connection) == 0:
        if await connection.fetchval("SELECT to_regclass('allsource_migrations')") is not None:
            raise _without_rows(target)
        raise ForeignDirectory(
            f"{target.description} is not empty and not allsource's (it holds {schema_row['relation']!r});"
            " name another schema in the URL: ?schema=NAME",
            schema=target.schema,
        )


def _without_rows(target: Target) -> ForeignDirectory:
    return ForeignDirectory(
        f"{target.description} has the tables of a store without their rows, like a schema-only copy."
        " If a restore or replication is filling them, wait for it. Otherwise drop the schema, or leave it"
        " out of the copy (pg_dump --exclude-schema); a client then creates a new store",
        schema=target.schema,
    )


async def _not_permitted(connection: Any, target: Target, reason: str) -> StorageFault:
    """The error for a missing privilege, with the SQL that grants it."""
    schema_row = await connection.fetchrow(_SCHEMA, target.schema)
    schema, role = quoted(target.schema), quoted(await connection.fetchval("SELECT current_user"))
    advice = "Have an administrator run"
    if schema_row is None:
        sql = f"CREATE SCHEMA {schema} AUTHORIZATION {role};"
    elif schema_row["relation"] is None:
        sql = f"GRANT USAGE, CREATE ON SCHEMA {schema} TO {role};"
    else:
        advice = "Only the owner of the tables can migrate them. To use them, have the owner run"
        sql = (
            f"GRANT USAGE ON SCHEMA {schema} TO {role};"
            f" GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO {role};"
        )
    return StorageFault(f"{target.description}: {reason}. {advice}: {sql}", sql=sql)


async def _log_format(connection: Any, target: Target) -> int | None:
    """The schema's log format, or None if it is empty. Rejects a schema of a newer version."""
    applied, known = await schema_version(connection), migrations()[-1].version
    if applied > known:
        raise FormatTooNew(
            f"{target.description} is at version {applied}, this version of allsource reads up to"
            f" {known}; start the newer version that made it",
            found=applied,
            supported=known,
        )
    if applied == 0:
        return None
    has_column = await connection.fetchval(_HAS_FORMAT_COLUMN)
    log_format: int | None = await connection.fetchval("SELECT log_format FROM store") if has_column else 1
    if log_format is None:
        raise _without_rows(target)
    if log_format > STORED_FORMAT_MAX:
        raise FormatTooNew(
            f"{target.description} has log format {log_format}, this version of allsource reads up to"
            f" {STORED_FORMAT_MAX}; start the newer version that made it",
            found=log_format,
            supported=STORED_FORMAT_MAX,
        )
    return log_format


async def _missing(connection: Any) -> list[Migration]:
    version, columns = await schema_version(connection), await connection.fetchval(_STORED_COLUMNS)
    return [
        each
        for each in migrations()
        if (_COLUMNS[each.version] not in columns if each.version in _COLUMNS else each.version > version)
    ]


def _recorded(steps: list[Migration]) -> list[tuple[int, str]]:
    return [(each.version, each.name) for each in steps if each.version not in _UNRECORDED]


async def _apply(connection: Any, steps: list[Migration]) -> None:
    for migration in steps:
        await connection.execute(migration.sql)
    await connection.executemany(_RECORD, _recorded(steps))


async def _create(connection: Any, wanted: SchemaOwner) -> None:
    await connection.execute(_TABLE)
    await _apply(connection, migrations())
    await connection.execute(
        "INSERT INTO store (log_format, kind, partitions, cluster_id, node_id, replica_id)"
        " VALUES ($1, $2, $3, $4, $5, $6)",
        FORMAT,
        wanted.kind,
        wanted.partitions,
        wanted.cluster_id,
        wanted.node_id,
        uuid4().hex,
    )
    if wanted.kind == REPOSITORY:
        history = b"%d" % history_id(uuid4().bytes)
        await connection.execute("INSERT INTO meta VALUES ($1, $2)", _HISTORY, history)


async def _check_may_migrate(connection: Any, target: Target, missing: list[Migration]) -> None:
    version = await schema_version(connection)
    if not await connection.fetchval(f"SELECT {IS_WRITABLE}"):
        raise _needs_migration(target, "this session is read-only, or its server is a standby")
    if not await connection.fetchval(_IS_OWNER):
        raise _needs_migration(target, "this role does not own its tables")
    # A record of its own would collide with the one that arrives, and stop the replication.
    adds_record = any(number > version for number, _ in _recorded(missing))
    if adds_record and await connection.fetchval(f"SELECT {is_subscribed(target)}"):
        raise _needs_migration(target, "it is a logical replica, whose publisher must be migrated first")


def _needs_migration(target: Target, obstacle: str) -> StorageFault:
    return StorageFault(
        f"{target.description} needs a migration, but {obstacle}; nothing was changed. Open it once as the"
        " owner of its tables, on the primary server"
    )


async def _upgrade(connection: Any, target: Target, missing: list[Migration], timeout_s: float) -> None:
    """Apply migrations to a schema that is in use. An attempt that meets a long transaction releases its
    locks, so that the calls that have queued behind it go on."""
    asyncpg, loop = driver(), asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while True:
        try:
            async with connection.transaction():  # a savepoint
                await connection.execute(_LOCK_TABLES)
                await _apply(connection, missing)
                await connection.execute("SET LOCAL lock_timeout = 0")
            return
        except asyncpg.InsufficientPrivilegeError as error:
            raise _needs_migration(target, f"this role lacks a privilege ({error})") from error
        except (asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError) as error:
            if loop.time() > deadline:
                raise Overloaded(
                    f"{target.description} needs a migration, but a long transaction or a VACUUM holds its"
                    " tables; nothing was changed. Try again when that has ended"
                ) from error
        await asyncio.sleep(_PAUSE_S)


async def _convert_format_1(
    connection: Any, target: Target, wanted: SchemaOwner, lock_timeout_s: float
) -> Progress:
    if wanted.kind == NODE:
        await take_schema(connection, target, lock_timeout_s)
    progress = await format1_schema.alter_schema(connection, target.description)
    await _apply(connection, await _missing(connection))
    log = Loader(connection, await connection.fetchval("SELECT incarnation FROM store"))
    await format1_schema.convert_data(connection, progress, log if wanted.kind == NODE else None)
    return progress


async def _stop_statistics(connection: Any, target: Target) -> None:
    """Keep content out of the planner's statistics. If that is postponed, a purge has to replace them."""
    asyncpg = driver()
    try:
        async with connection.transaction():  # a savepoint
            await connection.execute("SET LOCAL lock_timeout = '1s'")
            for table in ("events", "log"):
                await planner_statistics.stop_collecting(connection, table)
            await connection.execute("SET LOCAL lock_timeout = 0")
    except (
        asyncpg.InsufficientPrivilegeError,
        asyncpg.LockNotAvailableError,
        asyncpg.DeadlockDetectedError,
    ) as error:
        _log.info("%s keeps collecting statistics of its events' content (%s)", target.description, error)


async def repository_lineage(connection: Any) -> Lineage:
    """The fork with which a repository begins. It is empty if the schema records no history id."""
    history = await connection.fetchval("SELECT value FROM meta WHERE name = $1", _HISTORY)
    return () if history is None else (Fork(0, int(history), FOUNDED),)


def _check_owner(row: Any, target: Target, wanted: SchemaOwner) -> None:
    for column, what in (
        ("kind", "kind of use"),
        ("partitions", "partition count"),
        ("cluster_id", "cluster"),
        ("node_id", "node"),
    ):
        stored, ours = row[column], getattr(wanted, column)
        if stored != ours:
            raise ForeignDirectory(
                f"{target.description} belongs to {what} {stored!r}, not {ours!r};"
                " name another schema (?schema=NAME), or correct the configuration",
                found=stored,
                expected=ours,
            )
