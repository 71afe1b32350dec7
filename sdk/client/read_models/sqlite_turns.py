"""Keeps the coroutines that share a SQLite database out of each other's transactions.

A commit or a rollback applies to the whole connection, and a statement on another connection would block
the event loop until the file's lock is free. So while a call is suspended inside its transaction, no other
call continues, and no table runs a statement. Calls that wait outside their transactions still overlap.
Only a call's own task is watched, and not the tasks that it starts.

A call that is held midway may have what the transaction waits for, such as a semaphore. So the wait has a
lock timeout: the transaction is cancelled, and fails with a conflict, which costs no attempt. Calls then
run one at a time for a while. Such a call holds no other midway, so it may take any time. If a
long call keeps the repetition from running alone, the timeout grows instead.
"""

import asyncio
import threading
import types
from collections.abc import Coroutine, Generator
from contextlib import closing, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from math import inf
from typing import Any
from weakref import WeakValueDictionary

from allsource.client.consuming.log import LOG
from allsource.client.consuming.running_calls import own_timer, untimed
from allsource.storage.model.backoff import backoff_s

with suppress(ModuleNotFoundError):  # Python may lack it, and then nobody has a connection
    import sqlite3

HOLD_S = 5.0
"""How long a transaction may hold calls midway, beyond twice the duration of the one before it."""
BRIEF_HOLD_S = 0.1
"""The same for the calls that were in progress at a timeout."""
SERIAL_FIRST_S, SERIAL_MOST_S = 10.0, 60.0
"""How long calls run one at a time after a timeout. It doubles while timeouts recur."""
_POLL_FIRST_S, _POLL_MOST_S = 0.001, 0.05
_BUSY = 5


@dataclass(eq=False, slots=True)
class _Call:
    """A handler's call, or a read model's transaction."""

    coroutine: Coroutine[Any, Any, None]
    connection: sqlite3.Connection
    timeout: asyncio.Timeout


_CALL: ContextVar[_Call | None] = ContextVar("allsource.sqlite_call", default=None)


class Turns:
    """The turns of one connection, among those that use its database in the running event loop."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        path = _pragma(connection, "database_list")[2]
        self._name: object = (path.encode() if isinstance(path, str) else path) or id(connection)
        self._database: _Database | None = None

    async def wait(self, *, writes: bool) -> None:
        """Return when no other call is inside a transaction. With `writes`, the connection is then in a
        transaction, which the caller must end before it awaits."""
        await self._wait(self._shared(), writes=writes, is_call=False)

    async def run(self, coroutine: Coroutine[Any, Any, None], *, writes: bool) -> None:
        """Await a call, which continues only in its turn. With `writes`, it starts in a transaction."""
        with closing(coroutine):
            database = self._shared()
            await self._wait(database, writes=writes, is_call=True)
            await database.run(_Call(coroutine, self._connection, asyncio.timeout(None)))

    def _shared(self) -> _Database:
        loop = asyncio.get_running_loop()
        if self._database is None or self._database.loop is not loop:
            self._database = _DATABASES.setdefault((self._name, id(loop)), _Database(loop))
        return self._database

    async def _wait(self, database: _Database, *, writes: bool, is_call: bool) -> None:
        """Another library or process can have the file's lock too, and only polling shows its end."""
        polls, waited_s = 0, 0.0
        while True:
            await database.wait(is_call=is_call)
            if not writes or self._connection.in_transaction or _begin(self._connection, waited_s):
                return
            polls += 1
            await asyncio.sleep(delay_s := backoff_s(polls, _POLL_FIRST_S, _POLL_MOST_S))
            waited_s += delay_s


class _Database:
    """The calls of one event loop on one database."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._calls = 0
        """How many have started, and not ended."""
        self._owner: _Call | None = None
        """The call that is suspended inside its transaction."""
        self._owned_at = self._last_duration_s = 0.0
        self._cancelled_after_s = 0.0
        """The longest transaction that has timed out since there were last no calls."""
        self._changed = asyncio.Event()
        self._serial_periods, self._serial_until = 0, -inf
        self._serial_queue = asyncio.Lock()

    async def wait(self, *, is_call: bool) -> None:
        """Return when a statement may run, or a call may start."""
        while not (is_call and self._is_serial()):
            if self._owner is None or (self._owner is _CALL.get() and not is_call):
                return
            await self._changed.wait()
        async with self._serial_queue:
            while self._owner is not None or (self._calls and self._is_serial()):
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(None if self._owner else self._serial_until):
                        await self._changed.wait()

    async def run(self, call: _Call) -> None:
        """After a timeout, raises a conflict whatever the call has made of its cancellation."""
        token = _CALL.set(call)
        self._calls += 1
        try:
            async with call.timeout:
                await self._steps(call)
        except Exception:
            if not call.timeout.expired():
                raise
        finally:
            self._calls -= 1
            self._release(call)
            if not self._calls:
                self._cancelled_after_s = 0.0
            self._notify()
            with suppress(ValueError):  # the garbage collector closes a coroutine in any context
                _CALL.reset(token)
        if call.timeout.expired():
            conflict = sqlite3.OperationalError("the transaction has held other handlers for too long")
            conflict.sqlite_errorcode = _BUSY
            raise conflict

    @types.coroutine
    def _steps(self, call: _Call) -> Generator[Any]:
        thrown: BaseException | None = None
        while True:
            while self._owner is not None and self._owner is not call:
                self._set_timeout(self._owner)
                try:
                    with untimed():
                        yield from self._changed.wait().__await__()
                except asyncio.CancelledError as error:  # the call may catch it and go on, so it waits too
                    thrown = error
            try:
                awaited = self._step(call, thrown)
            except StopIteration:
                return
            try:
                thrown = None
                yield awaited
            except (Exception, asyncio.CancelledError) as error:
                thrown = error

    def _step(self, call: _Call, thrown: BaseException | None) -> object:
        """Run a call up to its next suspension, and return what it awaits."""
        connection, was_inside = call.connection, self._owner is call
        before = _state_of(connection)
        timer = own_timer() if was_inside else None
        try:
            awaited = call.coroutine.send(None) if thrown is None else call.coroutine.throw(thrown)
        except BaseException as end:
            has_expired = call.timeout.expired() or (timer is not None and timer.limit.expired())
            if was_inside and (has_expired or isinstance(end, asyncio.CancelledError)):
                _roll_back(connection)  # a handler's `except Exception` misses a cancellation
            elif isinstance(end, StopIteration) and _is_inside(connection, before, was_inside=was_inside):
                _roll_back(connection)  # or its position would look committed
            raise
        if _is_inside(connection, before, was_inside=was_inside):
            if not was_inside:
                self._owner, self._owned_at = call, self.loop.time()
        elif was_inside:
            if not call.timeout.expired():
                call.timeout.reschedule(None)
            self._release(call)
            self._notify()
        return awaited

    def _set_timeout(self, owner: _Call) -> None:
        if owner.timeout.when() is None:
            expected_s = max(self._last_duration_s, self._cancelled_after_s)
            hold_s = BRIEF_HOLD_S if self._is_serial() else HOLD_S + 2 * expected_s
            owner.timeout.reschedule(self.loop.time() + hold_s)

    def _release(self, call: _Call) -> None:
        if self._owner is not call:
            return
        self._owner, now = None, self.loop.time()
        if not (call.timeout.expired() and self._is_serial()):
            self._last_duration_s = now - self._owned_at
        if call.timeout.expired():
            self._cancelled_after_s = max(self._cancelled_after_s, now - self._owned_at)
            self._run_serially(now)

    def _run_serially(self, now: float) -> None:
        if not self._is_serial():
            recurs = self._owned_at < self._serial_until + SERIAL_MOST_S
            self._serial_periods = self._serial_periods + 1 if recurs else 1
            LOG.get().warning(
                "a handler has awaited for %.1f s inside its SQLite transaction, and may need what another"
                " handler holds. Its call is cancelled and repeated, and handlers run one at a time for a"
                " while. Await before or after the transaction",
                now - self._owned_at,
            )
        self._serial_until = now + backoff_s(self._serial_periods, SERIAL_FIRST_S, SERIAL_MOST_S)

    def _is_serial(self) -> bool:
        return self.loop.time() < self._serial_until

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()


_DATABASES: WeakValueDictionary[tuple[object, int], _Database] = WeakValueDictionary()
"""By the file's path, or the connection if there is no file, and by the event loop."""


def _pragma(connection: sqlite3.Connection, text: str) -> Any:
    cursor = connection.execute(f"PRAGMA {text}")
    cursor.row_factory = None
    return cursor.fetchall()[0]


def _begin(connection: sqlite3.Connection, waited_s: float) -> bool:
    """Take the file's lock if it is free. Raises if the caller has waited for the connection's timeout."""
    (timeout_ms,) = _pragma(connection, "busy_timeout")
    _pragma(connection, "busy_timeout = 0")
    try:
        connection.execute("BEGIN IMMEDIATE")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode & 0xFF != _BUSY or waited_s * 1000 >= timeout_ms:
            raise
        return False
    finally:
        _pragma(connection, f"busy_timeout = {timeout_ms}")
    return True


class HandlerLock:
    """The lock of a blocking handler, which rolls back a transaction that the handler has left open."""

    def __init__(self, connection: sqlite3.Connection, lock: threading.RLock) -> None:
        self._connection, self._lock, self._before = connection, lock, (False, 0)

    def __enter__(self) -> None:
        self._lock.acquire()
        self._before = _state_of(self._connection)

    def __exit__(self, *_: object) -> None:
        try:
            if _is_inside(self._connection, self._before, was_inside=False):
                _roll_back(self._connection)
        finally:
            self._lock.release()


def _roll_back(connection: sqlite3.Connection) -> None:
    if _state_of(connection)[0]:
        if getattr(connection, "autocommit", None) is True:  # `rollback` would do nothing
            connection.execute("ROLLBACK")
        else:
            connection.rollback()


def _state_of(connection: sqlite3.Connection) -> tuple[bool, int]:
    try:
        return connection.in_transaction, connection.total_changes
    except sqlite3.ProgrammingError:  # it is closed, which the call finds out itself
        return False, 0


def _is_inside(connection: sqlite3.Connection, before: tuple[bool, int], *, was_inside: bool) -> bool:
    """Whether the step of a call has left its own transaction open."""
    now = _state_of(connection)
    if not now[0] or (now == before and not was_inside):
        return False
    return getattr(connection, "autocommit", None) is not False or _has_written(connection)


class _Probed(Exception):
    """Ends a backup after its first step, and has its status."""


def _has_written(connection: sqlite3.Connection) -> bool:
    """With autocommit=False, a transaction is always open. Only a backup tells whether it has written."""

    def end(status: int, remaining: int, total: int) -> None:
        raise _Probed(status)

    try:
        with closing(sqlite3.connect(":memory:")) as target:
            connection.backup(target, pages=1, progress=end)
    except _Probed as probed:
        return bool(probed.args[0] == _BUSY)
    return False
