"""A transaction that a table has opened for a read model, and that the handler cannot end.

A handler's commit would separate the effects from the positions, so the database itself refuses it.
PostgreSQL evaluates a cursor WITH HOLD at the commit, and the query of this one fails. A rollback removes
the cursor, so closing it also proves that the transaction is still the same. SQLite has an authorizer.
"""

import asyncio
import inspect
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

from allsource.client.consuming.database_errors import error_chain, sqlstate_of
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event

Handler = Callable[[Event, Any], Awaitable[object]]
Send = Callable[[tuple[Any, ...]], Awaitable[Any]]
"""Runs a `Statement`, and returns its `Outcome`."""

_REFUSAL = "a handler of read_model must not commit"
_DECLARE = f"""
DECLARE allsource_no_commit NO SCROLL CURSOR WITH HOLD
FOR SELECT CAST('{_REFUSAL}' || substr(CAST(random() AS text), 1, 0) AS integer)"""
"""`random` keeps the planner from evaluating it."""
_CLOSE = "CLOSE allsource_no_commit"
_NO_SUCH_CURSOR = "34000"
_SQLITE_DENY, _SQLITE_TRANSACTION, _SQLITE_AUTH = 1, 22, 23
_IDLE, _IN_ERROR = 0, 3
"""States of a transaction in libpq."""


def ended_by_handler() -> InvalidRequest:
    """The error of a handler that has ended its transaction, or has tried to."""
    return InvalidRequest(
        "the handler has tried to commit or roll back, has closed its session, or has caught an error that"
        " ended the transaction. `read_model` owns the transaction: return to commit, raise an error to"
        " roll back, and use a savepoint to recover from an error",
        reason="transaction_ended",
    )


class CannotShare(Exception):
    """The events of a transaction need one each. It does not count as an attempt."""


async def _call_directly(handler: Handler, event: Event, connection: Any) -> None:
    await handler(event, connection)


class OpenTransaction(NamedTuple):
    """For a blocking library, its coroutines block and never suspend."""

    connection: Any
    """What the handler gets."""
    driver: Any
    """The connection of the database's driver, which `connection` may wrap."""
    send: Send
    is_usable: Callable[[], bool] = lambda: True
    """Whether a library above the driver would still commit."""
    invoke: Callable[[Handler, Event, Any], Awaitable[None]] = _call_directly

    def guarded(self, *, is_sqlite: bool) -> AbstractAsyncContextManager[None]:
        """Surrounds the calls of the handler. Raises `ended_by_handler`."""
        return _with_authorizer(self.driver) if is_sqlite else _with_cursor(self.send)

    async def call(self, handler: Handler, event: Event) -> None:
        """Call the handler. Raises its error, and `ended_by_handler`."""
        try:
            await self.invoke(handler, event, self.connection)
        except Exception as error:
            if any(map(is_refusal, error_chain(error))):
                raise ended_by_handler() from error
            raise
        if not (self.is_usable() and _is_in_transaction(self.driver)):
            raise ended_by_handler()


@asynccontextmanager
async def _with_cursor(send: Send) -> AsyncIterator[None]:
    await send((_DECLARE,))
    yield
    try:
        await send((_CLOSE,))
    except Exception as error:  # whatever the database's library raises
        if sqlstate_of(error) == _NO_SUCH_CURSOR:
            raise ended_by_handler() from error
        raise


@asynccontextmanager
async def _with_authorizer(driver: Any) -> AsyncIterator[None]:
    if hasattr(driver, "set_authorizer"):
        authorize = driver.set_authorizer
    else:  # an older aiosqlite
        authorize = partial(driver._execute, driver._conn.set_authorizer)
    try:
        await _result_of(authorize(_deny_transactions))
        yield
    except BaseException as error:
        try:
            await _result_of(authorize(None))
            await _result_of(driver.rollback())  # after a refused commit, SQLAlchemy would leave it open
        except ValueError:  # SQLAlchemy closes an aiosqlite connection whose statement is cancelled
            _release_cursor(error)
        raise
    await _result_of(authorize(None))


def _release_cursor(error: BaseException) -> None:
    """A closed connection keeps the file's lock while the cursor of a cancelled query exists. Older
    versions of SQLAlchemy leave that cursor open, in the variables of the traceback."""
    for each in error_chain(error):
        if isinstance(each, asyncio.CancelledError):
            for frame, _ in traceback.walk_tb(each.__traceback__):
                if frame.f_globals.get("__name__", "").startswith(("sqlalchemy.", "aiosqlite.")):
                    with suppress(RuntimeError):  # it still runs
                        frame.clear()


async def _result_of(call: object) -> None:
    if inspect.isawaitable(call):
        await call


def _deny_transactions(action: int, *_: object) -> int:
    return _SQLITE_DENY if action == _SQLITE_TRANSACTION else 0


def is_refusal(error: BaseException) -> bool:
    """Whether this error of a driver says that the database has refused to end the transaction."""
    if getattr(error, "sqlite_errorcode", None) == _SQLITE_AUTH:
        return True
    return sqlstate_of(error) == "22P02" and _REFUSAL in str(error)


def _is_in_transaction(driver: Any) -> bool:
    """As far as the driver knows without a statement."""
    if hasattr(driver, "is_in_transaction"):  # asyncpg
        return bool(driver.is_in_transaction())
    if hasattr(driver, "in_transaction"):  # SQLite
        return bool(driver.in_transaction)
    if hasattr(driver, "_transaction_status"):  # pg8000
        return bool(driver._transaction_status == b"T")
    return getattr(getattr(driver, "info", None), "transaction_status", None) not in (_IDLE, _IN_ERROR)


def run_blocking(transaction: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends."""
    with suppress(StopIteration):
        transaction.send(None)
        raise AssertionError("the transaction of a blocking table has suspended")
