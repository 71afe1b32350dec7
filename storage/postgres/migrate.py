"""Creates or upgrades a schema, and rejects one that belongs to another owner.

Migrations are SQL files, `migrations/NNNN_name.sql`. They are applied in order and recorded in one
transaction, so a schema is never between versions. An advisory lock makes a second process wait for the
first. Never change a released file; add a new one. A schema of log format 1 is migrated in the same
transaction (`migration.format1_schema`).

A process refuses a schema with a migration that it does not know, so a new migration prevents a rollback.
Three changes are applied in other ways:

* `revision.sql` only makes version `REVISED_VERSION` faster. It is optional, and is recorded under a
  negative number, which does not count as a version.
* Migration `DELETION_VERSION` waits for the schema's first deletion (`allow_deletions`). It applies the
  revision first if that is missing.
* `labels.sql` is not recorded at all. The first label raises `store.log_format`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib import resources
from typing import Any
from uuid import uuid4

from allsource.storage.migration import format1_schema
from allsource.storage.model.entry import FORMAT, FORMAT_WITH_DELETIONS, FORMAT_WITH_LABELS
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
from allsource.storage.postgres.deleting import HAS_TYPES
from allsource.storage.postgres.driver import IS_WRITABLE, is_subscribed, quoted
from allsource.storage.postgres.failures import driver, explain
from allsource.storage.postgres.log_tables import RAISE_FORMAT, STORED_FORMAT_MAX, Loader
from allsource.storage.postgres.target import Target

REPOSITORY, NODE = "repository", "node"
SERVER_VERSION_MIN = 14
LOCK_TIMEOUT_S = 10.0
"""How long a start waits until the connection of a process that was just killed is gone."""
REVISED_VERSION = 5
REVISION = 1
"""Raise it with every change of `revision.sql`."""
DELETION_VERSION = 6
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
_ADD_TYPES = "ALTER TABLE deleted_parts ADD COLUMN event_types text[]"
"""The column is optional, and no migration records it."""
HAS_LABEL_TABLES = """EXISTS (
    SELECT FROM pg_attribute WHERE attrelid = 'events'::regclass AND attname = 'labels')"""
"""Whether `labels.sql` was applied. If not, another process may apply it at any time."""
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

    Concurrent calls are safe. Raises `FormatTooNew`, `ForeignDirectory`, `Corrupt` or `DirectoryInUse` (a
    node of log format 1 is running) without changing anything, or `StorageFault` if the server is unusable.
    With `only_reads`, and on a replica, it leaves out the optional changes.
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
        log_format = await _log_format(connection, target)
        if log_format == 1:
            owner = await connection.fetchrow("SELECT kind, partitions, cluster_id, node_id FROM store")
            _check_owner(owner, target, wanted)
            if wanted.kind == NODE:
                await take_schema(connection, target, lock_timeout_s)
            progress = await format1_schema.alter_schema(connection, target.description)
        await connection.execute(f"SET LOCAL allsource.partitions = {wanted.partitions:d}")
        await _migrate(connection, DELETION_VERSION - 1)
        if progress is not None:
            log = Loader(connection, await connection.fetchval("SELECT incarnation FROM store"))
            await format1_schema.convert_data(connection, progress, log if wanted.kind == NODE else None)
        identity = await _owner(connection, target, wanted)
        if not only_reads and await connection.fetchval(
            f"SELECT {IS_WRITABLE} AND NOT {is_subscribed(target)}"
        ):
            await _revise(connection, target)
            await _stop_statistics(connection, target)
            await _prepare_for_labels(connection, target)
            if log_format in (FORMAT_WITH_DELETIONS, FORMAT_WITH_LABELS + 1, STORED_FORMAT_MAX):
                await update_views(connection, target)
                await _keep_deleted_types(connection, target)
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
    """The newest migration that was applied; 0 if none was."""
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


async def _log_format(connection: Any, target: Target) -> int:
    """The schema's log format. Rejects a schema of a newer version, before anything is changed."""
    applied, known = await schema_version(connection), migrations()[-1].version
    if applied > known:
        raise FormatTooNew(
            f"{target.description} is at version {applied}, this version of allsource reads up to"
            f" {known}; start the newer version that made it",
            found=applied,
            supported=known,
        )
    if applied == 0:
        return FORMAT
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


async def allow_deletions(connection: Any, target: Target) -> None:
    """Apply migration `DELETION_VERSION` in the open transaction, before it takes any other lock."""
    if await connection.fetchval(_VERSION) >= DELETION_VERSION:
        return
    await connection.execute(_LOCK, target.schema)
    if await connection.fetchval(_VERSION) >= DELETION_VERSION:
        return
    if not await connection.fetchval(_IS_OWNER):
        raise StorageFault(
            f"{target.description}: the first deletion migrates the schema, which only the owner of its"
            " tables can do; nothing was removed. Delete once as that role"
        )
    # Appends wait for this lock, and this transaction must not keep them waiting for a long query.
    with _without_retry(target):
        await connection.execute("SET LOCAL lock_timeout = '2s'; LOCK TABLE partitions IN EXCLUSIVE MODE")
        if await connection.fetchval("SELECT min(version) FROM allsource_migrations") > -REVISION:
            await _apply_revision(connection)
        await _migrate(connection, DELETION_VERSION)
        await connection.execute(_ADD_TYPES)
        await connection.execute(RAISE_FORMAT)


@contextmanager
def _without_retry(target: Target) -> Iterator[None]:
    """Raise `Overloaded` for a lock timeout, after which the pool would otherwise wait again."""
    try:
        yield
    except driver().LockNotAvailableError as error:
        raise explain(error, target) from error


async def allow_labels(connection: Any, target: Target) -> None:
    """Apply `labels.sql` in the open transaction if it is missing, before that takes any other lock."""
    if await connection.fetchval(f"SELECT {HAS_LABEL_TABLES}"):
        return
    if not await connection.fetchval(_IS_OWNER):
        raise StorageFault(
            f"{target.description}: the schema has no tables for labels yet, and only the owner of its"
            " tables can add them; nothing was written. Open it once as that role"
        )
    await connection.execute(_LOCK, target.schema)
    if not await connection.fetchval(f"SELECT {HAS_LABEL_TABLES}"):
        script = resources.files("allsource.storage.postgres") / "labels.sql"
        # Appends wait for this transaction, which must not keep them waiting for a long query.
        await connection.execute("SET LOCAL lock_timeout = '1s'")
        with _without_retry(target):
            await connection.execute(script.read_text(encoding="utf-8"))
        await connection.execute("SET LOCAL lock_timeout = 0")


async def _prepare_for_labels(connection: Any, target: Target) -> None:
    try:
        async with connection.transaction():  # a savepoint
            await allow_labels(connection, target)
    except _postponing(StorageFault) as error:
        _log.warning(
            "%s works, but cannot store labels until the owner of its tables opens it (%s)",
            target.description,
            "this role is not the owner" if isinstance(error, StorageFault) else error,
        )


async def _keep_deleted_types(connection: Any, target: Target) -> None:
    """Add the optional column to a schema that has deletions, but lacks it."""
    if await connection.fetchval(HAS_TYPES) is not False:
        return
    try:
        async with connection.transaction():  # a savepoint
            await connection.execute(f"SET LOCAL lock_timeout = '1s'; {_ADD_TYPES}")
    except _postponing() as error:
        _log.warning(
            "%s works, but does not compare the types in a retry of deleted events until the owner of its"
            " tables opens it (%s)",
            target.description,
            error,
        )


async def update_views(connection: Any, target: Target) -> bool:
    """`allow_deletions` for a node, whose log and rows do not need it. Returns whether it succeeded."""
    try:
        async with connection.transaction():
            await allow_deletions(connection, target)
    except _postponing(StorageFault) as error:
        _log.warning(
            "the views of %s count deleted events as missing until the owner of its tables can migrate"
            " it (%s)",
            target.description,
            "this role is not the owner" if isinstance(error, StorageFault) else error,
        )
        return False
    return True


def _postponing(*more: type[Exception]) -> tuple[type[Exception], ...]:
    """The errors that postpone an optional change."""
    asyncpg = driver()
    return (
        asyncpg.InsufficientPrivilegeError,
        asyncpg.ReadOnlySQLTransactionError,
        asyncpg.LockNotAvailableError,
        asyncpg.DeadlockDetectedError,
        Overloaded,
        *more,
    )


async def _migrate(connection: Any, last: int) -> None:
    applied = await schema_version(connection)
    if applied == 0:
        await connection.execute(_TABLE)
    for migration in migrations()[applied:last]:
        await connection.execute(migration.sql)
        await connection.execute(
            "INSERT INTO allsource_migrations (version, name) VALUES ($1, $2)",
            migration.version,
            migration.name,
        )


async def _revise(connection: Any, target: Target) -> None:
    """Apply `revision.sql` if it is due, unless this session may not, or a table is in use for long."""
    lowest, highest = await connection.fetchrow(
        "SELECT min(version), max(version) FROM allsource_migrations"
    )
    if highest != REVISED_VERSION or lowest <= -REVISION:
        return
    try:
        async with connection.transaction():  # a savepoint
            await connection.execute("SET LOCAL lock_timeout = '1s'")
            await _apply_revision(connection)
    except _postponing() as error:
        _log.warning(
            "%s works, but keeps slower lookups until the owner of its tables opens it (%s)",
            target.description,
            error,
        )


async def _stop_statistics(connection: Any, target: Target) -> None:
    """Keep content out of the planner's statistics. If that is postponed, a purge has to replace them."""
    try:
        async with connection.transaction():  # a savepoint
            await connection.execute("SET LOCAL lock_timeout = '1s'")
            for table in ("events", "log"):
                await planner_statistics.stop_collecting(connection, table)
            await connection.execute("SET LOCAL lock_timeout = 0")
    except _postponing() as error:
        _log.info("%s keeps collecting statistics of its events' content (%s)", target.description, error)


async def _apply_revision(connection: Any) -> None:
    script = resources.files("allsource.storage.postgres") / "revision.sql"
    await connection.execute(script.read_text(encoding="utf-8"))
    await connection.execute("INSERT INTO allsource_migrations VALUES ($1, 'revision')", -REVISION)


async def _owner(connection: Any, target: Target, wanted: SchemaOwner) -> Identity:
    row = await connection.fetchrow("SELECT * FROM store")
    if row is None:
        row = await connection.fetchrow(
            "INSERT INTO store (log_format, kind, partitions, cluster_id, node_id, replica_id)"
            " VALUES ($1, $2, $3, $4, $5, $6) RETURNING *",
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
    _check_owner(row, target, wanted)
    return Identity(row["cluster_id"], row["node_id"], row["replica_id"], row["incarnation"])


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
