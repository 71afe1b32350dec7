"""A repository's bounded connection pool, with transactions that report an unknown outcome as such.

Behind a connection pooler, no session can be relied on. Every call is then a transaction that brings its
own settings, and statements are prepared by name only if the pooler tracks them.

Every result belongs to the current history (`histories`). A connection that turns out to be in another one
is replaced, like one that was closed.

A call that meets a lock leaves the pool to the others (`lock_waits`), and one whose connection has died
silently continues on another within seconds (`liveness`).
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from functools import cache, partial
from itertools import chain, repeat
from math import inf
from time import monotonic
from typing import Any

from allsource.storage.model.errors import InvalidRequest, OutcomeUnknown, Overloaded, StorageFault
from allsource.storage.postgres.driver import (
    SILENCE_S,
    begin_statement,
    dial,
    holds,
    session_settings,
    set_statement,
    tracks_statements,
    watched,
)
from allsource.storage.postgres.failures import (
    connection_errors,
    driver,
    explain,
    has_other_tables,
    is_lost,
    is_read_only,
)
from allsource.storage.postgres.histories import Histories, Intent, load_histories
from allsource.storage.postgres.liveness import Liveness, Replaced, connection_class, repeating
from allsource.storage.postgres.lock_waits import LockWaits
from allsource.storage.postgres.restores import NOTE_TABLES
from allsource.storage.postgres.target import Target

IDLE_S = 300.0
"""The maximum idle time of a connection. It occupies a server slot, and a firewall may drop it."""
RESPONSE_S = 5.0
"""How long an unresponsive server is waited for, beyond the statement timeout or when closing."""
DRAIN_S = 1.0
"""How long `drain` waits for the statements in flight."""
_NO_TIMEOUT_S = 1e8

_REPLICA = (
    "%s is a logical replica, so appends, consumer groups, timers and retention wait until its"
    " subscription is disabled"
)
_NEW_HISTORY = (
    "%s continues after a crash, a failover or a restore. Readers continue too, and raise an error only if"
    " the database has lost an event that they have passed"
)
_log = logging.getLogger("allsource.storage")

_waiting: ContextVar[asyncio.Timeout] = ContextVar("waiting")
"""The limit on the current task's wait for a free connection."""


class Pool:
    """The connections to one schema, between `open` and `close`."""

    _session_setup = ""
    """SQL for each new session that is not a pooler's."""

    def __init__(
        self,
        target: Target,
        *,
        size: int,
        acquire_timeout_s: float,
        statement_timeout_s: float,
        durability: str,
        frozen_s: float = SILENCE_S,
        only_reads: bool = False,
    ) -> None:
        self._intent: Intent = "read" if only_reads else "write"
        self._target = target
        self._size = size
        self._acquire_timeout_s = acquire_timeout_s
        self._statement_timeout_s = statement_timeout_s
        self._new_lock_waits = partial(LockWaits, target.schema, size, frozen_s, statement_timeout_s)
        self._lock_waits, self._liveness = self._new_lock_waits(), Liveness(target)
        self._settings = session_settings(
            target,
            statement_timeout=str(int(statement_timeout_s * 1000)),
            lock_timeout=str(int(self._lock_waits.brief_s * 1000)),
            idle_in_transaction_session_timeout=str(int(frozen_s * 1000)),
            synchronous_commit="on" if durability == "fsync" else "off",
        )
        self._is_pooled = False
        """Whether any connection has led through a pooler."""
        self._names_statements = True
        """False once a connection has led through a pooler that does not track them."""
        self.histories = Histories()
        """Up to date with every call that has returned, and with a transaction whose work has begun."""
        self._opened_in = 0
        """The id of the process that owns the connections."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._idle: asyncio.Event | None = None
        """While closing: set when the last caller leaves."""
        self._draining: _Draining | None = None
        self._pool: Any = None
        self._callers = 0
        """The number of callers that hold or wait for a connection, and of those that wait for a lock."""
        self._kept: Any = None
        """The last caller's connection, kept while the pool is idle. Releasing and reacquiring it would
        cost a task, two timers and three loop iterations."""
        self._timer: asyncio.TimerHandle | None = None

    async def set_up(self, prepare: Callable[[Any], Awaitable[object]]) -> None:
        """Run `prepare` in a transaction without a time limit. The pool need not be open."""
        settings = session_settings(self._target)
        connection, _ = await dial(
            self._target, {}, writable=self._target.wants_primary, statement_cache_size=0
        )

        async def run() -> None:
            async with connection.transaction(isolation="read_committed"):
                await connection.execute(set_statement(settings, local=True))
                await prepare(connection)
                self._adopt(await load_histories(connection, self._target, self._intent))

        try:
            await watched(self._target, connection, run())
        except connection_errors() as error:
            raise explain(error, self._target) from error
        finally:
            connection.terminate()

    async def open(self, prepare: Callable[[Any], Awaitable[object]]) -> None:
        """Call `set_up`, and create the pool. Its connections are opened on demand."""
        await self.set_up(prepare)
        self._opened_in, self._loop = os.getpid(), asyncio.get_running_loop()
        # A pool may be opened again, in another event loop.
        self._lock_waits, self._liveness = self._new_lock_waits(), Liveness(self._target)
        self._pool = await driver().create_pool(
            min_size=0,
            max_size=self._size,
            connect=self._connect,
            max_inactive_connection_lifetime=IDLE_S,
            reset=_leave_as_it_is,
        )

    async def _connect(self, *_: Any, **__: Any) -> Any:
        if (waiting := _waiting.get(None)) is not None and not waiting.expired():
            waiting.reschedule(None)  # the caller has its place, and `connect_timeout` applies from here
        connection, histories = await self._dial(), self.histories
        try:
            if not await holds(connection, histories.condition):
                histories = await self._load_histories(connection)
            settings = self._settings
            if histories.is_replica or self._intent == "read":
                settings = {**settings, "transaction_read_only": "on"}
                if not self._is_pooled:
                    await connection.execute("SET default_transaction_read_only = on")
        except BaseException as error:
            connection.terminate()
            if isinstance(error, TimeoutError):  # `_acquire` would take it for its own
                raise explain(error, self._target) from error
            raise
        connection.is_checked = self._is_pooled or not histories.is_final
        connection.histories = histories
        connection.begin = cache(partial(_begin, settings, histories if connection.is_checked else None))
        return connection

    async def _load_histories(self, connection: Any) -> Histories:
        await connection.execute(begin_statement({**self._settings, "lock_timeout": "0"}))
        histories = await load_histories(connection, self._target, self._intent)
        await connection.execute("COMMIT")
        self._adopt(histories)
        return histories

    def _adopt(self, histories: Histories) -> None:
        before, self.histories = self.histories, histories
        is_restart = any(fork.is_restart for fork in histories.forks[-1:])
        if histories.is_replica and not before.is_replica and self._intent != "read":
            _log.warning(_REPLICA, self._target.description)
        elif self._pool is not None and histories.current != before.current and not is_restart:
            _log.warning(_NEW_HISTORY, self._target.description)

    async def _dial(self) -> Any:
        while True:
            names = self._names_statements
            connection, is_pooled = await dial(
                self._target,
                self._settings,
                writable=self._target.wants_primary,
                setup=f"{NOTE_TABLES}; {self._session_setup}",
                connection_class=connection_class(),
                # The server enforces the statement timeout. This one covers an unresponsive server.
                command_timeout=self._statement_timeout_s + RESPONSE_S,
                **({} if names else {"statement_cache_size": 0}),
            )
            self._is_pooled |= is_pooled
            try:
                if not (is_pooled and names) or await tracks_statements(connection):
                    self._liveness.watch(connection, is_pooled=is_pooled)
                    return connection
            except BaseException as error:
                if not isinstance(error, connection_errors()):  # a pooler may refuse the probe
                    connection.terminate()
                    raise
            connection.terminate()
            self._names_statements = False

    async def drain(self) -> None:
        """Let the statements in flight finish, and hold back new ones, for at most `DRAIN_S`. Tasks can
        then be cancelled without aborting a connection, which the server would log as a FATAL error."""
        if self._draining or self._opened_in != os.getpid() or self._loop is not asyncio.get_running_loop():
            return
        self._draining = _Draining()
        with suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_S):
                await self._until_idle()

    async def _until_idle(self) -> None:
        while self._callers:
            self._idle = asyncio.Event()
            await self._idle.wait()

    async def close(self) -> None:
        """Wait for operations in flight, then close every connection. A forked child leaves its parent's
        connections alone."""
        pool, draining, self._pool, self._draining = self._pool, self._draining, None, None
        if draining is not None:
            draining.end()
        if pool is None or self._opened_in != os.getpid():
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        try:
            await self._until_idle()
            await self._liveness.stop()
            with suppress(*connection_errors()):
                async with asyncio.timeout(RESPONSE_S):
                    if (kept := self._take_kept()) is not None:
                        await pool.release(kept)
                    await pool.close()
        finally:
            pool.terminate()

    def terminate(self) -> None:
        """Abort every connection immediately."""
        self._pool.terminate()

    @asynccontextmanager
    async def connection(self, pool: Any = None) -> AsyncIterator[Any]:
        """A connection; raises `Overloaded` if none becomes free in time. An operation in flight passes the
        driver's `pool`, because `close` clears that attribute before it waits."""
        if pool is None and self._draining is not None:
            await self._draining.hold_back()
        pool = pool or self._pool
        if pool is None:
            raise StorageFault("this repository is not open; use it in `async with`")
        if self._opened_in != os.getpid():
            raise StorageFault(
                "this repository was opened before the process forked, and works only in the parent"
            )
        if self._loop is not asyncio.get_running_loop():
            raise InvalidRequest(
                "this repository was opened in another event loop; open one in each loop, or use"
                " BlockingRepository"
            )
        connection = self._take_kept()
        self._callers += 1
        try:
            connection = connection or await self._acquire(pool)
            yield connection
            if self._callers == 1 and self._pool is pool:
                self._kept, connection = connection, None
                self._timer = self._timer or asyncio.get_running_loop().call_later(IDLE_S, self._drop_kept)
        except BaseException as error:
            is_stale = is_lost(error) or is_read_only(error) or isinstance(error, OutcomeUnknown)
            if connection is not None and (is_stale or not isinstance(error, Exception)):
                _drop(connection)  # it may wait for a response that never comes
            if is_stale:  # so are the others, probably, and new ones may reach another server
                await pool.expire_connections()
            raise
        finally:
            try:
                if connection is not None:
                    with suppress(*connection_errors()):  # it must not hide the caller's outcome
                        await pool.release(connection, timeout=RESPONSE_S)
            finally:
                self._leave()

    def _leave(self) -> None:
        self._callers -= 1
        if self._idle is not None and not self._callers:
            self._idle.set()

    def _take_kept(self) -> Any:
        """The connection that was kept; None if there is none, or it broke."""
        kept, self._kept = self._kept, None
        if kept is not None:
            with suppress(driver().InterfaceError):  # it broke, and the pool has it back
                if not kept.is_closed():
                    return kept
            _drop(kept)
        return None

    def _drop_kept(self) -> None:
        self._timer = None
        if (kept := self._take_kept()) is not None:
            _drop(kept)

    async def _acquire(self, pool: Any) -> Any:
        try:
            async with asyncio.timeout(self._acquire_timeout_s) as waiting:
                token = _waiting.set(waiting)
                try:
                    return await pool.acquire()
                finally:
                    _waiting.reset(token)
        except TimeoutError as error:
            raise Overloaded(
                f"{self._target.description}: no connection became free within {self._acquire_timeout_s:g}"
                f" s; the pool has {self._size}"
            ) from error
        except Replaced:
            raise
        except connection_errors() as error:
            raise explain(error, self._target) from error

    async def fetch(self, query: str, *arguments: Any) -> list[Any]:
        """Run a query and return its rows. Retries once on another connection if the first is lost."""

        async def read(connection: Any, lock_timeout_s: float | None) -> tuple[list[Any], int]:
            histories = _opened(connection).histories
            if in_transaction := self._is_pooled or lock_timeout_s is not None:
                async with self._begun(connection, lock_timeout_s):
                    rows = await connection.fetch(query, *arguments)
            else:
                rows = await connection.fetch(query, *arguments)
            if not histories.is_final and not await holds(connection, histories.condition):
                raise _OtherHistory
            if in_transaction:
                await connection.execute("COMMIT")
            self._require_current(histories.current)
            return rows, histories.current

        for left in (1, 0):
            try:
                rows, history = await self._waiting_for_locks(read, queues=False)
                self._require_current(history)  # releasing the connection has let other calls run
                return rows
            except connection_errors() as error:
                if left == 0 or not _was_closed(error):
                    raise explain(error, self._target) from error
        raise AssertionError("the last attempt returns or raises")

    async def transaction[T](
        self, work: Callable[[Any], Awaitable[T]], *, is_idempotent: bool = False
    ) -> T:
        """Run `work` in one transaction. Every error except `OutcomeUnknown` means that it had no
        effect. If the first connection turns out to be closed, it tries another. After a lock timeout,
        or the replacement of a silent connection, it runs `work` again.

        A silent COMMIT waits for its timeout, unless the work `is_idempotent`. Its caller must then repeat
        it after an `OutcomeUnknown` whose cause is `Replaced`."""
        has_begun = False

        async def attempt(connection: Any, lock_timeout_s: float | None) -> T:
            nonlocal has_begun
            has_begun = False
            async with self._begun(connection, lock_timeout_s):
                has_begun = True
                done = await work(connection)
            with _opened(connection).traffic.expecting(0.0 if is_idempotent else inf):
                await self._commit(connection)
            return done

        for left in (1, 0):
            try:
                return await self._waiting_for_locks(attempt, queues=True)
            except connection_errors() as error:
                if left == 0 or has_begun or not _was_closed(error):
                    raise
        raise AssertionError("the last attempt returns or raises")

    async def autocommit[T](self, work: Callable[[Any, float | None], Awaitable[T]], *, waits: bool) -> T:
        """Like `transaction`, for idempotent work that runs one statement. It omits BEGIN and COMMIT,
        unless the connection needs them for its settings or to check its history. If it `waits`, `work`
        gets a lock timeout, which its statement must set. Otherwise it gets None, and the call raises the
        driver's error after a brief wait for a lock."""
        has_met_lock = False  # a table's lock comes before the statement can set its timeout

        async def attempt(connection: Any, lock_timeout_s: float | None) -> T:
            nonlocal has_met_lock
            self._require_current(_opened(connection).histories.current)
            if connection.is_checked or has_met_lock:
                async with self._begun(connection, lock_timeout_s):
                    done = await work(connection, lock_timeout_s)
                await self._commit(connection)
                return done
            try:
                return await work(connection, lock_timeout_s)
            except connection_errors() as error:
                if is_lost(error) and not has_other_tables(error):
                    raise self._unknown_outcome(error) from error
                has_met_lock = isinstance(error, driver().LockNotAvailableError)
                raise

        if waits:
            return await self._waiting_for_locks(attempt, queues=True)
        return await self.run(partial(attempt, lock_timeout_s=None))

    def run[T](self, work: Callable[[Any], Awaitable[T]], pool: Any = None) -> Awaitable[T]:
        """Call `work` with a connection, and with another if that is replaced. See `connection`."""
        pools = chain([pool], repeat(pool or self._pool))  # a repetition is in flight

        async def attempt() -> T:
            async with self.connection(next(pools)) as connection:
                return await work(connection)

        return repeating(attempt)

    def _unknown_outcome(self, error: BaseException) -> OutcomeUnknown:
        return OutcomeUnknown(
            f"the connection to {self._target.description} was lost during a commit ({error!r});"
            " repeat the call, with the same event ids if it is an append"
        )

    async def without_time_limit[T](self, work: Callable[[Any, bool], Awaitable[T]]) -> T:
        """Call `work` with a connection that has no timeouts, and with whether that leads through a pooler.
        It may change the session, which ends afterwards."""
        async with self.connection() as connection:
            try:
                if not self._is_pooled:
                    await connection.execute(set_statement(session_settings(self._target)))
                _opened(connection).traffic.expected_s = inf
                return await watched(
                    self._target, connection, work(_Unlimited(connection), self._is_pooled)
                )
            finally:
                _drop(connection)

    async def _waiting_for_locks[T](
        self, attempt: Callable[[Any, float | None], Awaitable[T]], *, queues: bool
    ) -> T:
        """Call `attempt` with a connection and a lock timeout, which is None for the session's. Repeat it
        after each lock timeout, until the statement timeout has passed. A call `queues` if it normally
        waits behind other writers."""
        pool, waits, deadline = self._pool, self._lock_waits, inf

        async def first(connection: Any) -> T:
            nonlocal deadline
            deadline = monotonic() + self._statement_timeout_s
            if not queues:
                return await attempt(connection, None)
            async with waits.first_attempt() as lock_timeout_s:
                return await attempt(connection, lock_timeout_s)

        try:
            return await self.run(first)
        except driver().LockNotAvailableError:
            self._callers += 1  # also between its attempts
        try:
            return await self._attempts_in_turns(attempt, pool, deadline)
        finally:
            self._leave()

    async def _attempts_in_turns[T](
        self, attempt: Callable[[Any, float], Awaitable[T]], pool: Any, deadline: float
    ) -> T:
        waits = self._lock_waits

        async def again(connection: Any) -> T:
            lock_timeout_s = waits.attempt_s(has_other_callers=self._callers > 2)  # it counts twice
            with _opened(connection).traffic.expecting(lock_timeout_s):
                try:
                    return await attempt(connection, lock_timeout_s)
                except driver().LockNotAvailableError:
                    await waits.end_frozen(connection)
                    raise

        while True:
            try:
                async with waits.turn():
                    return await self.run(again, pool)
            except driver().LockNotAvailableError:
                if monotonic() >= deadline:
                    raise

    def _require_current(self, history: int) -> None:
        if history != self.histories.current:
            raise _OtherHistory

    @asynccontextmanager
    async def _begun(self, connection: Any, lock_timeout_s: float | None) -> AsyncIterator[None]:
        """Begin a transaction, and roll it back if the block fails. `connection` drops a connection that is
        lost, or whose caller is cancelled."""
        try:
            history = _opened(connection).histories.current
            if await connection.execute(connection.begin(lock_timeout_s)) == "SELECT 0":
                raise _OtherHistory
            self._require_current(history)
            yield
        except Exception as error:
            if not is_lost(error):
                await _roll_back(connection)
            raise

    async def _commit(self, connection: Any) -> None:
        try:
            await connection.execute("COMMIT")
        except connection_errors() as error:
            if is_lost(error):
                _drop(connection)  # it may still be in the transaction, and the pool does not check
                raise self._unknown_outcome(error) from error
            await _roll_back(connection)
            raise
        except BaseException:
            _drop(connection)
            raise


class _Draining:
    """The time between `drain` and `close`."""

    def __init__(self) -> None:
        self._closer, self._has_ended = asyncio.current_task(), asyncio.Event()
        self._timer = asyncio.get_running_loop().call_later(DRAIN_S, self.end)

    def end(self) -> None:
        self._timer.cancel()
        self._has_ended.set()

    async def hold_back(self) -> None:
        """Wait for the end, unless the current task closes the pool, or cleans up after a cancellation."""
        task = asyncio.current_task()
        if task is not None and task is not self._closer and not task.cancelling():
            await self._has_ended.wait()


class _OtherHistory(ConnectionError):
    """The connection may not be in the current history. A new one finds out which that is."""

    def __str__(self) -> str:
        return "it was restarted, restored or replaced"


class _Unlimited:
    """A connection whose statements are exempt from the driver's timeout."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._connection, name)
        return partial(found, timeout=_NO_TIMEOUT_S) if name.startswith(("execute", "fetch")) else found


def _begin(settings: dict[str, str], histories: Histories | None, lock_timeout_s: float | None) -> str:
    """SQL that begins a transaction. With `histories`, it also checks them, and applies the settings."""
    own = {} if lock_timeout_s is None else {"lock_timeout": str(int(lock_timeout_s * 1000))}
    if histories is not None:
        return begin_statement(settings | own, histories.condition)
    return f"BEGIN; SET LOCAL lock_timeout = {own['lock_timeout']}" if own else "BEGIN"


def _opened(connection: Any) -> Any:
    """The connection, unless it has broken. The driver's pool then takes it back, with its attributes."""
    if not hasattr(connection, "histories"):
        raise ConnectionResetError("the connection is closed")
    return connection


def _was_closed(error: BaseException) -> bool:
    """Whether another connection may succeed. After a timeout, the caller has waited long enough."""
    return is_lost(error) and not isinstance(error, TimeoutError)


async def _leave_as_it_is(connection: Any) -> None:
    """Skip the session reset, which would cost a round trip: no session state is changed."""


async def _roll_back(connection: Any) -> None:
    try:
        await connection.execute("ROLLBACK")
    except connection_errors():
        _drop(connection)
    except BaseException:
        _drop(connection)
        raise


def _drop(connection: Any) -> None:
    """Abort the connection. The server rolls back its transaction."""
    with suppress(driver().InterfaceError):  # it already broke and returned to the pool
        connection.terminate()
