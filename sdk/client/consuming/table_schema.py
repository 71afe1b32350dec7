"""Creates the table of positions, and adds its columns, while other workers do the same.

A statement that loses such a race fails, as does one of a role that may only use the table. Both are
harmless if the table or the column exists afterwards.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from allsource.client.consuming.errors import HandlerFailed
from allsource.storage.model.errors import StorageFault

if TYPE_CHECKING:
    import sqlite3

Run = Callable[..., Awaitable[Any]]
"""Calls the named method of an asyncpg connection with a query and its arguments."""

_EXISTS_NOW = ("23505", "42P07", "42710")
"""The SQLSTATEs of a lost race: a duplicate key in the catalog, a duplicate table, a duplicate type."""
_NOT_PERMITTED = ("42501", "3F000")
"""The SQLSTATEs of a missing privilege, and of a search path without a usable schema."""


async def create_in_postgres(run: Run, table: str, create: str) -> None:
    """Run `create` unless `table` exists. Raises `StorageFault`, with the SQL, if the role may not."""
    if await run("fetchval", "SELECT to_regclass(quote_ident(current_schema()) || '.' || $1)", table):
        return
    try:
        await run("execute", create)
    except Exception as error:  # asyncpg is optional, so its classes are not imported
        state = getattr(error, "sqlstate", None)
        if state not in _EXISTS_NOW + _NOT_PERMITTED:
            raise
        # Reading pg_class also discards the session's cached answer from before the race.
        if await run("fetchval", "SELECT true FROM pg_class WHERE oid = to_regclass($1)", table):
            return
        if state in _EXISTS_NOW:
            raise
        role = await run("fetchval", "SELECT quote_ident(current_user)")
        sql = f"{' '.join(create.split())}; GRANT SELECT, INSERT, UPDATE ON {table} TO {role};"
        raise StorageFault(
            f"the table {table} is not in the search path of role {role}, which may not create it"
            f" ({error}). Have an administrator run, in a schema that the role can use: {sql}",
            sql=sql,
        ) from error


async def add_column_in_postgres(run: Run, table: str, column: str) -> None:
    """Add a column, given by its definition. Raises `HandlerFailed`, with the SQL to run, if the role may
    not."""
    sql = f"ALTER TABLE {table} ADD COLUMN IF NOT EXISTS {column};"
    try:
        await run("execute", sql)
    except Exception as error:
        if getattr(error, "sqlstate", None) not in _NOT_PERMITTED:
            raise
        raise HandlerFailed(
            f"the table {table} needs a new column, which this role may not add ({error}). Have the table's"
            f" owner run: {sql}",
            sql=sql,
        ) from error


def add_column_in_sqlite(connection: sqlite3.Connection, table: str, column: str) -> None:
    """Add a column, given by its definition, unless another connection has just added it."""
    try:
        connection.execute(f"ALTER TABLE {table} ADD COLUMN {column}")
    except connection.OperationalError as error:
        if "duplicate column" not in str(error):
            raise
