"""What an exception says about the application's database. This module is pure.

The libraries are optional, so their errors are recognized by SQLSTATE, or by module and name. A handler or
a framework may wrap an error, so the whole chain counts. `outages` decides what each cause costs.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, auto

LOCK_NOT_AVAILABLE = "55P03"
_CONFLICT_STATES = ("40001", "40P01", LOCK_NOT_AVAILABLE)
"""The SQLSTATEs of a serialization failure, a deadlock and a lock timeout."""
_LOST_STATES = ("08", "57P")
"""The SQLSTATE classes of a broken connection, and of a server that shuts down or starts."""
_READ_ONLY = "25006"
_SQLITE_BUSY = 5
_DRIVERS = ("asyncpg", "psycopg", "psycopg2")
_LIBRARIES = (*_DRIVERS, "psycopg_pool", "pg8000", "sqlite3")
_POOL_TIMEOUTS = (("psycopg_pool", "PoolTimeout"), ("sqlalchemy", "TimeoutError"))
_MISUSES = ("ProgrammingError", "ClientConfigurationError")


class RestoreInProgress(ConnectionError):
    """A probe has found that the table is being restored, so the application's tables may be incomplete."""


class Cause(Enum):
    """Why a call has failed. If the errors of a chain differ, the first member here counts."""

    CONFLICT = auto()
    """Another transaction was in the way: a serialization failure, a deadlock, or a lock."""
    LOST_CONNECTION = auto()
    """A connection to PostgreSQL has ended, or could not be made."""
    POOL_TIMEOUT = auto()
    """A pool had no connection in time."""
    READ_ONLY = auto()
    """PostgreSQL has refused a write, as a standby does."""
    UNKNOWN = auto()
    """Another error of a database or of the network. Only a probe tells whether it is an outage."""
    CODE = auto()
    """No database has reported anything, so the error is the application's own."""


def cause_of(error: BaseException) -> Cause:
    """Classify an error."""
    return min(map(_own_cause, error_chain(error)), key=lambda cause: cause.value)


def _own_cause(error: BaseException) -> Cause:
    state, library, name = _own_state(error), type(error).__module__.partition(".")[0], type(error).__name__
    if state in _CONFLICT_STATES or (getattr(error, "sqlite_errorcode", 0) or 0) & 0xFF == _SQLITE_BUSY:
        return Cause.CONFLICT
    if library in _DRIVERS and (
        state.startswith(_LOST_STATES) or (not state and name == "OperationalError")
    ):
        return Cause.LOST_CONNECTION
    if library in _DRIVERS and name == "InterfaceError":
        return Cause.LOST_CONNECTION if "closed" in str(error) else Cause.CODE
    if (library, name) in _POOL_TIMEOUTS:
        return Cause.POOL_TIMEOUT
    if state == _READ_ONLY:
        return Cause.READ_ONLY
    if state or isinstance(error, OSError | EOFError) or (library in _LIBRARIES and name not in _MISUSES):
        return Cause.UNKNOWN
    return Cause.CODE


def error_chain(error: BaseException | None) -> Iterator[BaseException]:
    """An exception, and those that it wraps or that led to it."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _own_state(error: BaseException) -> str:
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


def sqlstate_of(error: BaseException) -> str:
    """PostgreSQL's code of an error, which SQLAlchemy or Django may have wrapped; empty if it has none."""
    return next(filter(None, map(_own_state, error_chain(error))), "")


def is_timeout(error: BaseException) -> bool:
    """Whether a probe's error may only mean that slow handlers hold all connections."""
    return isinstance(error, TimeoutError) or cause_of(error) is Cause.POOL_TIMEOUT


def is_missing_table(error: BaseException) -> bool:
    """Whether a statement names a table that does not exist."""
    return sqlstate_of(error) == "42P01" or "no such table" in str(error)


def kind_of(error: BaseException) -> str:
    """An error as the cluster may store it for good. Its text can quote a password, or any event."""
    state = sqlstate_of(error)
    return f"{type(error).__name__} (SQLSTATE {state})" if state else type(error).__name__
