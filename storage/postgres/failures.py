"""Loads asyncpg, and translates its errors and the server's.

asyncpg is an optional dependency, so this package imports it only through `driver()`.

A server error or a lost connection before COMMIT is a definite failure, because the transaction rolls back.
The outcome is unknown only if the connection breaks while COMMIT is in flight. `explain` cannot detect that
case; the code that sends COMMIT does (`pool`).
"""

import importlib
from types import ModuleType

from allsource.storage.model.errors import (
    AllsourceError,
    DiskFull,
    Overloaded,
    Rejected,
    StorageFault,
    Unavailable,
)
from allsource.storage.postgres.target import Target

MOVED = "AS001"
"""The SQLSTATE of the guard in `moving`."""
TABLES_REPLACED = "the tables were replaced"
"""In the error of `restores.SAME_TABLES`."""
_TRANSACTION_TIMEOUT = "25P04"
_POOLER_REFUSALS = ("unsupported startup parameter", "no such database", "password authentication failed")
"""PgBouncer gives all its errors the SQLSTATE of a broken connection."""
MISSING_DRIVER = "the PostgreSQL driver is not installed; run: pip install asyncpg"


def driver() -> ModuleType:
    """Import asyncpg. Raises `StorageFault` with the installation command if it is missing."""
    try:
        return importlib.import_module("asyncpg")
    except ImportError:
        raise StorageFault(MISSING_DRIVER) from None


def connection_errors() -> tuple[type[BaseException], ...]:
    """What asyncpg raises for a failure of the server, the connection or the statement."""
    asyncpg = driver()
    return (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError)


def all_errors() -> tuple[type[BaseException], ...]:
    """`connection_errors()` and `AllsourceError`."""
    return (*connection_errors(), AllsourceError)


def is_lost(error: BaseException) -> bool:
    """Whether the connection broke, or the server went away: what it was doing may or may not be done."""
    asyncpg = driver()
    lost = (
        asyncpg.PostgresConnectionError,
        asyncpg.OperatorInterventionError,  # 57: shut down, crashed, starting up ...
        asyncpg.IdleInTransactionSessionTimeoutError,
        asyncpg.InvalidSQLStatementNameError,  # a pooler has stopped tracking prepared statements
        asyncpg.DuplicatePreparedStatementError,
        asyncpg.InterfaceError,
        asyncpg.InternalClientError,  # the server's last message arrived between two statements
        OSError,  # includes TimeoutError
    )
    # A cancelled statement leaves the connection intact, and an unencodable value was never sent.
    if isinstance(error, (asyncpg.QueryCanceledError, ValueError)):
        return False
    has_timed_out = getattr(error, "sqlstate", "") == _TRANSACTION_TIMEOUT
    return isinstance(error, lost) or has_timed_out or has_other_tables(error)


def has_other_tables(error: BaseException) -> bool:
    """Whether a statement failed, without effect, because its session has outlasted a restore."""
    return isinstance(error, driver().InvalidTextRepresentationError) and TABLES_REPLACED in str(error)


def is_read_only(error: BaseException) -> bool:
    """Whether the server refused a write because it is a standby or read-only (SQLSTATE 25006)."""
    return isinstance(error, driver().ReadOnlySQLTransactionError)


def is_transient(error: BaseException) -> bool:
    """Whether an immediate retry may succeed: true for deadlocks and serialization failures."""
    asyncpg = driver()
    return isinstance(error, (asyncpg.SerializationError, asyncpg.DeadlockDetectedError))


def is_full(error: BaseException) -> bool:
    """Whether the server's disk is full (SQLSTATE 53100)."""
    full: type[BaseException] = driver().DiskFullError
    return isinstance(error, full)


def _reason_of(error: BaseException) -> str:
    if has_other_tables(error):
        return TABLES_REPLACED
    return str(error) or (
        "no response in time" if isinstance(error, TimeoutError) else type(error).__name__
    )


def explain(error: BaseException, target: Target) -> AllsourceError:  # noqa: C901
    """Translate the error of an operation that definitely had no effect."""
    asyncpg = driver()
    where, reason = target.description, _reason_of(error)
    if getattr(error, "sqlstate", "") == MOVED:
        return Rejected(f"{where}: {reason}", reason="moved")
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
    if isinstance(error, asyncpg.InsufficientResourcesError):
        return Overloaded(f"{where}: the server lacks resources ({reason}); try again")
    if is_read_only(error):
        return Unavailable(f"{where}: the server is a standby or read-only ({reason}); nothing happened")
    if isinstance(error, asyncpg.ObjectNotInPrerequisiteStateError):  # such as ALLOW_CONNECTIONS false
        return Unavailable(f"{where}: {reason}; nothing happened")
    if is_transient(error):
        return Overloaded(f"{where}: the transaction was rolled back repeatedly ({reason}); try again")
    misconfigured = (asyncpg.InvalidAuthorizationSpecificationError, asyncpg.InvalidCatalogNameError)
    if isinstance(error, misconfigured) or reason.startswith(_POOLER_REFUSALS):
        return StorageFault(f"{where}: {reason}; correct the connection string")
    if isinstance(error, asyncpg.InsufficientPrivilegeError):
        return StorageFault(f"{where}: {reason}; grant this user CREATE on the database, or on its schema")
    if is_lost(error):
        return Unavailable(
            f"{where}: the server cannot be reached, or went away ({reason}); nothing happened"
        )
    return StorageFault(f"{where}: {reason}")
