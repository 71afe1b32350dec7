"""What an exception says about the store or the application's database. This module is pure.

The libraries are optional, so their errors are recognized by SQLSTATE, or by module and name. A handler or
a framework may wrap an error, so the whole chain counts, with the members of exception groups. `outages`
decides what each cause costs.
"""

import re
from collections.abc import Iterator
from enum import Enum, auto

from allsource.client.errors import ClientClosed, WaitTimeout
from allsource.storage.model.errors import (
    AllsourceError,
    OutcomeUnknown,
    Overloaded,
    QueueFull,
    QuotaExceeded,
    Unavailable,
)

LOCK_NOT_AVAILABLE = "55P03"
_CONFLICT_STATES = ("40001", "40P01", LOCK_NOT_AVAILABLE)
"""The SQLSTATEs of a serialization failure, a deadlock and a lock timeout."""
_ROW_WAIT = re.compile(r'while .* in relation "(.+)"')
_LOST_STATES = ("08", "57P")
"""The SQLSTATE classes of a broken connection, and of a server that shuts down or starts."""
_READ_ONLY, _DISK_FULL = "25006", "53100"
OWN_READ_ONLY = "_allsource_own_read_only"
"""An attribute of an error whose connection is known to have chosen read-only mode itself."""
_LASTING = (ClientClosed.code, "timeout")
"""The `reason`s of a store's errors that recur however long the caller waits: its client is closed, or its
own timeout is too short for a long read."""
_TEMPORARY = (Unavailable, OutcomeUnknown, QuotaExceeded)
_SQLITE_BUSY = 5
_DRIVERS = ("asyncpg", "psycopg", "psycopg2", "pg8000")
_LIBRARIES = (*_DRIVERS, "psycopg_pool", "sqlite3")
_POOL_TIMEOUTS = (("psycopg_pool", "PoolTimeout"), ("sqlalchemy", "TimeoutError"))
_MISUSES = ("ProgrammingError", "ClientConfigurationError")


class RestoreInProgress(ConnectionError):
    """A probe has found that the table is being restored, so the application's tables may be incomplete."""


class ReadOnlyDatabase(ConnectionError):
    """A probe has found a server that accepts no writes. The group's state shows this class's name."""


class Cause(Enum):
    """Why a call has failed. If the errors of a chain differ, the first member here counts."""

    CONFLICT = auto()
    """Another transaction was in the way: a serialization failure, a deadlock, or a lock."""
    DISK_FULL = auto()
    """PostgreSQL has no space left. A probe would not notice, because it needs none."""
    LOST_CONNECTION = auto()
    """A connection to PostgreSQL has ended, or could not be made."""
    POOL_TIMEOUT = auto()
    """A pool had no connection in time."""
    READ_ONLY = auto()
    """PostgreSQL has refused a write, as a standby or a read-only primary does."""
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
    if state == _DISK_FULL:
        return Cause.DISK_FULL
    if getattr(error, "connection_invalidated", False):  # SQLAlchemy knows this for each of its drivers
        return Cause.LOST_CONNECTION
    if library in _DRIVERS and (
        state.startswith(_LOST_STATES) or (not state and name == "OperationalError")
    ):
        return Cause.LOST_CONNECTION
    if library in _DRIVERS and name == "InterfaceError":
        is_lost = library == "pg8000" or "closed" in str(error)  # pg8000 has no other class for the network
        return Cause.LOST_CONNECTION if is_lost else Cause.CODE
    if (library, name) in _POOL_TIMEOUTS:
        return Cause.POOL_TIMEOUT
    if state == _READ_ONLY and not hasattr(error, OWN_READ_ONLY):
        return Cause.READ_ONLY
    if state or isinstance(error, OSError | EOFError) or (library in _LIBRARIES and name not in _MISUSES):
        return Cause.UNKNOWN
    return Cause.CODE


def store_outage_in(error: BaseException, outer: BaseException | None = None) -> AllsourceError | None:
    """The error, within this one, with which the store has said that a later call may succeed. Of a chain
    of the store's errors, only the last that was raised counts.

    `outer` is an exception in whose `except` block the event loop runs. It is the context of every error.
    """
    earlier = [] if outer is None else list(error_chain(outer))
    chain = (each for each in error_chain(error, ends_at=AllsourceError) if each not in earlier)
    return next((each for each in chain if isinstance(each, AllsourceError) and _is_temporary(each)), None)


def _is_temporary(error: AllsourceError) -> bool:
    reason = error.details.get("reason") or error.details.get("cause")
    if reason in _LASTING or isinstance(error, ClientClosed):
        return False
    if isinstance(error, WaitTimeout):  # otherwise a group is slow or paused, and the store is available
        return reason == Unavailable.code
    if isinstance(error, OutcomeUnknown) and reason:  # the code of the error that has ended the retries
        return isinstance(AllsourceError.from_wire([reason, "", {}]), _TEMPORARY)
    return isinstance(error, _TEMPORARY)


def may_be_overload(error: AllsourceError) -> bool:
    """Whether a healthy store can give this temporary error to a caller that sends too much."""
    reason = error.details.get("reason") or error.details.get("cause")
    if isinstance(error, OutcomeUnknown):
        return reason in (None, OutcomeUnknown.code, Overloaded.code, QueueFull.code)
    return isinstance(error, Overloaded | QueueFull) or reason == "no_response"


def error_chain(
    error: BaseException, *, ends_at: type[BaseException] | tuple[()] = ()
) -> Iterator[BaseException]:
    """An exception, and those that it wraps, groups or that led to it. The causes of an `ends_at` are left
    out."""
    seen, todo = set(), [error]
    while todo:
        if id(error := todo.pop()) in seen:
            continue
        seen.add(id(error))
        yield error
        if (cause := error.__cause__ or error.__context__) is not None and not isinstance(error, ends_at):
            todo.append(cause)
        if isinstance(error, BaseExceptionGroup):
            todo += reversed(error.exceptions)


def _own_state(error: BaseException) -> str:
    if type(error).__module__.startswith("pg8000.") and error.args and isinstance(error.args[0], dict):
        return str(error.args[0].get("C", ""))  # the fields of the server's message
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


def sqlstate_of(error: BaseException) -> str:
    """PostgreSQL's code of an error, which SQLAlchemy or Django may have wrapped; empty if it has none."""
    return next(filter(None, map(_own_state, error_chain(error))), "")


def locked_relation_of(error: BaseException) -> str:
    """The table or index in which a failed statement waited for a row. It is empty for other kinds of
    locks, and if the server's messages are not in English."""
    matches = (_ROW_WAIT.match(_own_context(each)) for each in error_chain(error) if _own_state(each))
    return next((match[1] for match in matches if match), "")


def _own_context(error: BaseException) -> str:
    if error.args and isinstance(error.args[0], dict):  # pg8000
        return str(error.args[0].get("W", ""))
    return str(getattr(getattr(error, "diag", error), "context", None) or "")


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
