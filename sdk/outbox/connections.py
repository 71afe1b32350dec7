"""Runs statements on an application's connection, in the transaction that it has open.

Libraries are recognized by the names of their classes, so that none of them has to be installed. A tracer's
proxy is recognized by what it wraps, and the statements go through the proxy.
"""

import inspect
from collections.abc import Callable, Sequence
from contextlib import closing
from importlib import import_module
from typing import Any

from allsource.outbox.schema import Dialect, numbered
from allsource.storage.model.errors import InvalidRequest

Statements = Callable[[Dialect], Sequence[str]]

_BLOCKING = "a connection of psycopg or sqlite3, or a Connection or Session of SQLAlchemy"
_ASYNC = (
    "a connection of asyncpg, psycopg or aiosqlite, or an AsyncConnection or AsyncSession of SQLAlchemy"
)


def execute(connection: Any, statements: Statements, values: Sequence[object] = ()) -> None:
    """Run the statements of the connection's dialect. Raises `InvalidRequest` for an unknown connection."""
    kinds = _kinds(connection)
    if "sqlalchemy.scoped_session" in kinds:
        execute(connection(), statements, values)
    elif "sqlalchemy.Session" in kinds:
        # An append follows the changes before it, whose row locks put transactions in order.
        is_due = values and (connection.autoflush or connection.dirty or connection.deleted)
        if is_due and not connection._flushing:  # a flush's hook may append
            connection.flush()
        execute(connection.connection(), statements, values)
    elif "sqlalchemy.Connection" in kinds:
        named = {f"p{number}": value for number, value in enumerate(values, 1)}
        for statement in statements(_dialect(connection.dialect.name)):
            connection.execute(import_module("sqlalchemy").text(numbered(statement, ":p")), named)
    elif "sqlite3.Connection" in kinds:
        _on_cursor(connection, statements("sqlite"), "?", values)
    elif kinds & {"psycopg.Connection", "psycopg2.connection"}:
        _on_cursor(connection, statements("postgresql"), "%s", values)
    elif kinds & {"django.BaseDatabaseWrapper", "django.ConnectionProxy"}:
        _on_cursor(connection, statements(_dialect(connection.vendor)), "%s", values)
    else:
        raise _unknown(connection, _BLOCKING, "`append_async` and `create_async` take asynchronous ones")


async def execute_async(connection: Any, statements: Statements, values: Sequence[object] = ()) -> None:
    """`execute` for an asynchronous connection."""
    kinds = _kinds(connection)
    if kinds & {"asyncpg.Connection", "asyncpg.PoolConnectionProxy"}:
        for statement in statements("postgresql"):
            await connection.execute(numbered(statement, "$"), *values)
    elif "psycopg.AsyncConnection" in kinds:
        for statement in statements("postgresql"):
            await connection.execute(statement.replace("?", "%s"), values)
    elif "aiosqlite.Connection" in kinds:
        for statement in statements("sqlite"):
            await (await connection.execute(statement, values)).close()
    elif "sqlalchemy.async_scoped_session" in kinds:
        await execute_async(connection(), statements, values)
    elif kinds & {"sqlalchemy.AsyncConnection", "sqlalchemy.AsyncSession"}:
        await connection.run_sync(execute, statements, values)
    else:
        raise _unknown(connection, _ASYNC, "`append` and `create` take blocking ones")


def _on_cursor(connection: Any, statements: Sequence[str], marker: str, values: Sequence[object]) -> None:
    with closing(connection.cursor()) as cursor:
        for statement in statements:
            cursor.execute(statement.replace("?", marker), values)


def _kinds(connection: Any) -> set[str]:
    classes = type(connection), connection.__class__, inspect.unwrap(connection).__class__
    return {f"{k.__module__.partition('.')[0]}.{k.__name__}" for each in classes for k in each.__mro__}


def _dialect(name: str) -> Dialect:
    if name not in ("postgresql", "sqlite"):
        raise InvalidRequest(f"the outbox needs PostgreSQL or SQLite, not {name}")
    return "postgresql" if name == "postgresql" else "sqlite"


def _unknown(connection: object, wanted: str, advice: str) -> InvalidRequest:
    kind = type(connection)  # not the value, which may be a URL with a password
    return InvalidRequest(
        f"connection must be {wanted}, not {kind.__module__}.{kind.__name__}. A pool or an engine has no"
        f" transaction to join, and {advice}"
    )
