"""Notices that a handler changes a setting of PostgreSQL, such as the search path of a tenant.

A setting lasts until the transaction ends, so no other event may follow there. The server lists neither
custom settings nor changes, and asking it would cost each event a round trip. So each library shows the
handler's statements to `note`.

A handler that reads through another connection can need a transaction of its own too (`other_connections`).
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache
from typing import Any

from allsource.client.read_models.open_transaction import CannotShare

_SET = re.compile(r"(?:\s|--.*\n|/\*(?s:.*?)\*/)*+(?:re)?set\s")
_METHODS = "execute", "executemany", "fetch", "fetchmany", "fetchrow", "fetchval", "prepare", "cursor"
"""Those of asyncpg's connection that take a statement. psycopg's cursor has the first two."""


@dataclass(slots=True)
class Watch:
    """What the handler's calls in one transaction have done."""

    must_end: bool = False
    """Whether no further event may follow, as after a statement that may have changed a setting."""
    has_earlier_events: bool = False
    must_repeat: bool = False
    """Whether the call has got `CannotShare`, which the handler may have caught."""

    def __enter__(self) -> None:
        """Surrounds a call."""

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if self.must_repeat and isinstance(error, Exception | None):
            raise CannotShare


_CURRENT: ContextVar[Watch | None] = ContextVar("allsource_settings_watch", default=None)


@contextmanager
def watching() -> Iterator[Watch]:
    """Collect what `note` finds in this context."""
    token = _CURRENT.set(watch := Watch())
    try:
        yield watch
    finally:
        _CURRENT.reset(token)


def changes_settings(sql: str) -> bool:
    """Whether the text has `SET`, `RESET` or `set_config`. A false alarm only ends a transaction early."""
    sql = sql.lower()
    return "set" in sql and (
        "set_config" in sql or "set local " in sql or any(map(_SET.match, sql.split(";")))
    )


def note(statement: Any, connection: Any = None) -> None:
    """Look at a statement. One that psycopg composes needs its connection or cursor."""
    if (watch := _CURRENT.get()) is not None and changes_settings(_text_of(statement, connection)):
        watch.must_end = True


def share_no_transaction() -> None:
    """Make the current event the only one of its transaction. Raises `CannotShare` after an earlier one."""
    if (watch := _CURRENT.get()) is not None:
        watch.must_end = True
        if watch.has_earlier_events:
            repeat_call()


def repeat_call() -> None:
    """Raise `CannotShare` in the handler, so that the next transaction repeats the call."""
    if (watch := _CURRENT.get()) is not None:
        watch.must_repeat = True
        raise CannotShare


def _text_of(statement: Any, connection: Any) -> str:
    if isinstance(statement, str):
        return statement
    if isinstance(statement, bytes):
        return statement.decode("latin-1")
    if hasattr(statement, "as_string"):
        return str(statement.as_string(connection))
    return " ".join(getattr(statement, "strings", ()))  # a template string


@contextmanager
def noting_asyncpg(connection: Any) -> Iterator[None]:
    """Show the connection's statements to `note`. asyncpg's query loggers are called too late for that."""
    own = getattr(connection, "_con", connection)  # behind the pool's proxy
    base = own.__class__
    own.__class__ = _noting(base, _METHODS)
    try:
        yield
    finally:
        own.__class__ = base


@contextmanager
def noting_psycopg(connection: Any) -> Iterator[None]:
    """Show the statements of the connection's cursors to `note`."""

    def cursor(*arguments: Any, **options: Any) -> Any:
        made = factory(*arguments, **options)
        made.__class__ = _noting(made.__class__, _METHODS[:2])
        return made

    factory, connection.cursor_factory = connection.cursor_factory, cursor
    try:
        yield
    finally:
        connection.cursor_factory = factory


@cache
def _noting(base: type, methods: tuple[str, ...]) -> type:
    """A subclass whose methods first pass their statement to `note`."""

    def noting(name: str) -> Callable[..., Any]:
        def call(self: Any, query: Any, *arguments: Any, **options: Any) -> Any:
            note(query, self)
            return getattr(base, name)(self, query, *arguments, **options)

        return call

    members = {name: noting(name) for name in methods if hasattr(base, name)}
    return type(base.__name__, (base,), {"__slots__": (), **members})
