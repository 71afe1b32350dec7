"""Loads the driver, parses connection URLs, and translates the server's errors.

asyncpg is an optional dependency (`pip install 'allsource[postgres]'`), so this package imports it only
through `driver()`.

A server error or a lost connection before COMMIT is a definite failure, because the transaction rolls back.
The outcome is unknown only if the connection breaks while COMMIT is in flight. `explain` cannot detect that
case; the code that sends COMMIT does (`pool`).
"""

from __future__ import annotations

import importlib
from dataclasses import dataclass
from types import ModuleType
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit, urlunsplit

from allsource.storage.model.errors import AllsourceError, DiskFull, Overloaded, StorageFault, Unavailable

SCHEMA = "allsource"
SCHEMA_BYTES_MAX = 63
NO_CHECKPOINTS = "use pg_dump, or copy the server's data directory as PostgreSQL's manual says"
CONNECT_TIMEOUT_S = 10.0
MISSING_DRIVER = "the PostgreSQL driver is not installed; run: pip install 'allsource[postgres]'"


def driver() -> ModuleType:
    """Import asyncpg. Raises `StorageFault` with the installation command if it is missing."""
    try:
        return importlib.import_module("asyncpg")
    except ImportError:
        raise StorageFault(MISSING_DRIVER) from None


@dataclass(frozen=True, slots=True)
class Target:
    """A schema in a database."""

    dsn: str
    """The connection string in libpq's format. It can contain a password, so never print it."""
    schema: str

    @property
    def shown(self) -> str:
        """A description for messages, without the password."""
        parts = urlsplit(self.dsn)
        host = parts.hostname or dict(parse_qsl(parts.query)).get("host") or "the local server"
        return f"schema {self.schema!r} of {parts.path.strip('/') or 'the default database'} at {host}"


def parse_target(url: str, schema: str = SCHEMA) -> Target:
    """Parse `postgresql://user:password@host/database?schema=NAME`. `schema` is the default.

    Raises `StorageFault`, whose message omits the password.
    """
    try:
        parts = urlsplit(url)
        query = parse_qsl(parts.query, keep_blank_values=True)
    except ValueError as error:
        raise StorageFault(f"the PostgreSQL URL cannot be read: {error}") from None
    if parts.scheme not in ("postgresql", "postgres"):
        raise StorageFault("a PostgreSQL URL looks like postgresql://user:password@host/database")
    if parts.fragment:
        raise StorageFault("the PostgreSQL URL has a #; in a name or a password it is written %23")
    for name, value in query:
        if name == "schema":
            schema = value
    _check_schema(schema)
    rest = urlencode([(name, value) for name, value in query if name != "schema"])
    return Target(urlunsplit(parts._replace(query=rest)), schema)


def with_schema(url: str, schema: str) -> str:
    """The same URL with another schema."""
    parts = urlsplit(parse_target(url).dsn)
    return urlunsplit(parts._replace(query=urlencode([*parse_qsl(parts.query), ("schema", schema)])))


def node_target(url: str, node_id: str) -> Target:
    """The schema of a node's log. All nodes share the configured URL, and each has its own schema."""
    shared = parse_target(url)
    _check_schema(schema := f"{shared.schema}_{node_id}")
    return Target(shared.dsn, schema)


def _check_schema(schema: str) -> None:
    if not schema or "\0" in schema or len(schema.encode()) > SCHEMA_BYTES_MAX or schema.startswith("pg_"):
        raise StorageFault(
            f"{schema!r} cannot be a schema: 1 to {SCHEMA_BYTES_MAX} bytes, not beginning with pg_"
        )


def quoted(name: str) -> str:
    """An identifier as SQL writes it."""
    return '"' + name.replace('"', '""') + '"'


def session_settings(target: Target, **more: str) -> dict[str, str]:
    """The settings of every session.

    The isolation level is fixed: under a stricter default, an append would read a snapshot from before it
    got its lock. All statements are key lookups, so they use generic plans (planning an append takes as
    long as running it), and never a scan that was chosen while a table was empty. A join planned after
    ANALYZE found only a few streams may still scan them all, until autovacuum analyzes the table again.
    """
    return {
        "search_path": quoted(target.schema),
        "application_name": "allsource",
        "default_transaction_isolation": "read committed",
        "jit": "off",
        "plan_cache_mode": "force_generic_plan",
        "enable_seqscan": "off",
        "enable_hashjoin": "off",
        "enable_mergejoin": "off",
        "timezone": "UTC",
        **more,
    }


async def connect(target: Target, **settings: str) -> Any:
    """A connection with our session settings; raises `Unavailable` or `StorageFault`."""
    asyncpg = driver()
    try:
        return await asyncpg.connect(
            target.dsn, timeout=CONNECT_TIMEOUT_S, server_settings=session_settings(target, **settings)
        )
    except ValueError as error:  # a malformed port, an unknown option
        raise StorageFault(f"the connection string of {target.shown} cannot be used: {error}") from None
    except connection_errors() as error:
        raise explain(error, target) from error


def connection_errors() -> tuple[type[BaseException], ...]:
    """What asyncpg raises for trouble with the server, the connection or the statement."""
    asyncpg = driver()
    return (asyncpg.PostgresError, asyncpg.InterfaceError, OSError, TimeoutError)


def all_errors() -> tuple[type[BaseException], ...]:
    """`connection_errors()` and `AllsourceError`."""
    return (*connection_errors(), AllsourceError)


def is_lost(error: BaseException) -> bool:
    """Whether the connection broke, or the server went away: what it was doing may or may not be done."""
    asyncpg = driver()
    lost = (
        asyncpg.PostgresConnectionError,
        asyncpg.OperatorInterventionError,  # 57: shut down, crashed, starting up ...
        asyncpg.InterfaceError,
        OSError,
        TimeoutError,
    )
    # A cancelled statement leaves the connection intact, and an unencodable value was never sent.
    return isinstance(error, lost) and not isinstance(error, (asyncpg.QueryCanceledError, ValueError))


def is_transient(error: BaseException) -> bool:
    """Whether an immediate retry may succeed: true for deadlocks and serialization failures."""
    asyncpg = driver()
    return isinstance(error, (asyncpg.SerializationError, asyncpg.DeadlockDetectedError))


def is_full(error: BaseException) -> bool:
    """Whether the server's disk is full (SQLSTATE 53100)."""
    full: type[BaseException] = driver().DiskFullError
    return isinstance(error, full)


def explain(error: BaseException, target: Target) -> AllsourceError:
    """Translate the error of an operation that definitely had no effect."""
    asyncpg = driver()
    where, reason = target.shown, str(error) or type(error).__name__
    if is_full(error):
        return DiskFull(f"the disk of the PostgreSQL server is full ({reason}); reads still work")
    if isinstance(error, asyncpg.QueryCanceledError):
        return Overloaded(f"{where}: a statement took too long and was rolled back ({reason})")
    if isinstance(error, asyncpg.LockNotAvailableError):
        return Overloaded(f"{where}: other sessions have held its locks for too long ({reason}); try again")
    if isinstance(error, asyncpg.TooManyConnectionsError):
        return Overloaded(
            f"{where}: the server accepts no more connections ({reason}); raise max_connections"
        )
    if is_transient(error):
        return Overloaded(f"{where}: the transaction was rolled back repeatedly ({reason}); try again")
    if isinstance(error, (asyncpg.InvalidAuthorizationSpecificationError, asyncpg.InvalidCatalogNameError)):
        return StorageFault(f"{where}: {reason}; correct the connection string")
    if isinstance(error, asyncpg.InsufficientPrivilegeError):
        return StorageFault(f"{where}: {reason}; grant this user CREATE on the database, or on its schema")
    if is_lost(error):
        return Unavailable(
            f"{where}: the server cannot be reached, or went away ({reason}); nothing happened"
        )
    return StorageFault(f"{where}: {reason}")
