"""A repository's bounded connection pool, with transactions that report an unknown outcome as such."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeVar

from allsource.storage.model.errors import OutcomeUnknown, Overloaded, StorageFault
from allsource.storage.postgres.driver import (
    CONNECT_TIMEOUT_S,
    Target,
    connection_errors,
    driver,
    explain,
    is_lost,
    session_settings,
)

T = TypeVar("T")

IDLE_S = 300.0
"""The maximum idle time of a connection. It occupies a server slot, and a firewall may drop it."""


class Pool:
    """The connections to one schema, between `open` and `close`."""

    def __init__(
        self,
        target: Target,
        *,
        size: int,
        acquire_timeout_s: float,
        statement_timeout_s: float,
        durability: str,
    ) -> None:
        self._target = target
        self._size = size
        self._acquire_timeout_s = acquire_timeout_s
        self._statement_timeout_s = statement_timeout_s
        self._durability = durability
        self._pool: Any = None
        self._callers = 0
        """The number of callers that hold or wait for a connection."""
        self._kept: Any = None
        """The last caller's connection, kept while the pool is idle. Releasing and reacquiring it would
        cost a task, two timers and three loop iterations."""
        self._timer: asyncio.TimerHandle | None = None

    async def open(self) -> None:
        """Create the pool. Connections are opened on demand."""
        milliseconds = str(int(self._statement_timeout_s * 1000))
        settings = {
            "statement_timeout": milliseconds,
            "lock_timeout": milliseconds,
            "synchronous_commit": "on" if self._durability == "fsync" else "off",
        }
        self._pool = await driver().create_pool(
            self._target.dsn,
            min_size=0,
            max_size=self._size,
            timeout=CONNECT_TIMEOUT_S,
            # The server enforces the statement timeout. This one covers an unresponsive server.
            command_timeout=self._statement_timeout_s + 5,
            max_inactive_connection_lifetime=IDLE_S,
            reset=_leave_as_it_is,
            server_settings=session_settings(self._target, **settings),
        )

    async def close(self) -> None:
        """Wait for operations in flight, then close every connection."""
        pool, self._pool = self._pool, None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if pool is not None:
            if (kept := self._take_kept()) is not None:
                await pool.release(kept)
            await pool.close()

    def terminate(self) -> None:
        """Abort every connection immediately."""
        self._pool.terminate()

    @asynccontextmanager
    async def connection(self) -> AsyncIterator[Any]:
        """A connection; raises `Overloaded` if none becomes free in time."""
        pool = self._pool  # `close` clears the attribute, then waits for operations in flight
        if pool is None:
            raise StorageFault("this repository is not open; use it in `async with`")
        connection = self._take_kept()
        self._callers += 1
        try:
            connection = connection or await self._acquire(pool)
            yield connection
            if self._callers == 1 and self._pool is pool:
                self._kept, connection = connection, None
                self._timer = self._timer or asyncio.get_running_loop().call_later(IDLE_S, self._drop_kept)
        finally:
            self._callers -= 1
            if connection is not None:
                await pool.release(connection)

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
            # Before Python 3.12, acquire's own timeout creates a task, which costs a tenth of a small read.
            async with asyncio.timeout(self._acquire_timeout_s):
                return await pool.acquire()
        except TimeoutError as error:
            raise Overloaded(
                f"{self._target.shown}: no connection became free within {self._acquire_timeout_s:g} s;"
                f" the pool has {self._size}"
            ) from error
        except connection_errors() as error:
            raise explain(error, self._target) from error

    async def fetch(self, query: str, *arguments: Any) -> list[Any]:
        """Run a query and return its rows. Retries once on another connection if the first is lost."""
        for left in (1, 0):
            try:
                async with self.connection() as connection:
                    rows: list[Any] = await connection.fetch(query, *arguments)
                    return rows
            except connection_errors() as error:
                if left == 0 or not is_lost(error):
                    raise explain(error, self._target) from error
        raise AssertionError("the last attempt returns or raises")

    async def transaction(self, work: Callable[[Any], Awaitable[T]]) -> T:
        """Run `work` in one transaction. Every error except `OutcomeUnknown` means that it had no
        effect."""
        async with self.connection() as connection:
            try:
                await connection.execute("BEGIN")
                done = await work(connection)
            except Exception:
                await _roll_back(connection)
                raise
            except BaseException:  # cancelled: do not wait for a rollback
                _drop(connection)
                raise
            await self._commit(connection)
            return done

    async def _commit(self, connection: Any) -> None:
        try:
            await connection.execute("COMMIT")
        except connection_errors() as error:
            if is_lost(error):
                _drop(connection)  # it may still be in the transaction, and the pool does not check
                raise OutcomeUnknown(
                    f"the connection to {self._target.shown} was lost during a commit ({error}); retry"
                    " with the same event ids"
                ) from error
            await _roll_back(connection)
            raise
        except BaseException:
            _drop(connection)
            raise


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
