"""Tables for libraries without `await`: their base class, psycopg, and an application's own class.

Their statements run in threads, so that they do not delay the member's heartbeats. The SQL is that of
`tables.SqlTable`. No library is imported before a table of its kind is made.
"""

from __future__ import annotations

import asyncio
import threading
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from functools import partial
from typing import Any

from allsource.client.consuming.options import Context
from allsource.client.consuming.outages import take_replacement
from allsource.client.read_models.open_transaction import OpenTransaction
from allsource.client.read_models.tables import (
    Outcome,
    SqliteTable,
    SqlTable,
    Statement,
    commits_each,
    with_placeholders,
)
from allsource.client.read_models.threads import Threads
from allsource.storage.model.arguments import describe_value, is_async
from allsource.storage.model.errors import InvalidRequest

THREADS_MAX = 4
"""The statements of one table that run at a time. Each needs a connection."""

_METHODS = [
    "claim",
    "begin",
    "position",
    "lineage",
    "set_lineage",
    "rows",
    "put_row",
    "generation",
    "rebuild",
    "probe_database",
    "_sql_replace_connections",
]


class BlockingTable(SqlTable):
    """A table on a blocking library. A subclass says how to open a transaction and run a statement."""

    def __init__(
        self, release: Callable[[], object] = lambda: None, after_call: Callable[[], object] = lambda: None
    ) -> None:
        """The arguments are those of `Threads`."""
        super().__init__()
        self._release, self._after_call = release, after_call
        self._sql_threads = Threads(release, THREADS_MAX, after_call)
        self._exists = False
        self._writer = threading.RLock()
        """Held by a handler on SQLite, which fails one of two transactions that read and then write."""

    @abstractmethod
    def _transaction(self) -> AbstractContextManager[Any]:
        """A connection in a new transaction."""

    @abstractmethod
    def _sql_send(self, connection: Any, statement: Statement) -> Outcome:
        """Run one statement."""

    async def _sql_transact(
        self, statements: Sequence[Statement], then: Callable[[Any], Any] | None = None
    ) -> Outcome:
        def transact() -> Outcome:
            with self._transaction() as connection:
                outcomes = [self._sql_send(connection, statement) for statement in statements]
                if then is not None:
                    then(connection)
            return outcomes[-1]

        return await self._sql_threads.call(transact)

    @asynccontextmanager
    async def _sql_open(self) -> AsyncIterator[OpenTransaction]:
        async def send(statement: Statement) -> Outcome:
            return self._sql_send(connection, statement)

        with self._transaction() as connection:
            yield OpenTransaction(connection, connection, send)

    async def _sql_prepare(self) -> None:
        if not self._exists:
            await self._sql_create()
            self._exists = True


def send_to_cursor(cursor: Any, statement: Statement) -> Outcome:
    """Run a statement on a DB-API cursor whose placeholder is `%s`."""
    cursor.execute(*with_placeholders(statement, "%s"))
    has_rows = cursor.description or "RETURNING" in statement[0]  # a pipeline has no description yet
    return Outcome(cursor.rowcount, cursor.fetchall() if has_rows else [])


def drain_pool(pool: Any) -> None:
    """Replace the connections of a psycopg pool, unless that was done recently."""
    if not take_replacement(pool):
        return
    if hasattr(pool, "drain"):
        pool.drain()
        return
    for _ in range(pool.get_stats()["pool_size"]):  # before psycopg_pool 3.3
        connection = pool.getconn()
        connection.close()
        pool.putconn(connection)


class PsycopgTable(BlockingTable):
    """A table in PostgreSQL, for psycopg 3. It is created at its first use."""

    def __init__(self, connections: Any) -> None:
        """`connections` is a `psycopg_pool.ConnectionPool`, or a function that returns a new connection."""
        super().__init__()
        self._connections = connections
        self._connect = connections if callable(connections) else getattr(connections, "connection", None)
        is_async_pool = is_async(getattr(connections, "getconn", None))
        if not callable(self._connect) or is_async(self._connect) or is_async_pool:
            raise InvalidRequest(
                "a PsycopgTable needs a ConnectionPool, or a function that returns a new connection, not "
                f"{describe_value(connections)}"
            )

    def advance(self, connection: Any, context: Context) -> None:
        """As `SqliteTable.advance`, within the transaction that `connection` is in."""
        if getattr(getattr(connection, "info", None), "pipeline_status", 0):
            with connection.pipeline():  # waits for the queued statements, which hide the transaction
                pass
        self._sql_advance(
            context, partial(self._sql_send, connection), in_transaction=not commits_each(connection)
        )

    async def _sql_replace_connections(self) -> None:
        pool = getattr(self._connect, "__self__", None)
        if hasattr(pool, "getconn"):
            await self._sql_threads.call(partial(drain_pool, pool))

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        if getattr(self._connections, "closed", False):
            raise InvalidRequest("the table's pool is closed")
        connect: Any = self._connect
        with connect() as connection, connection.transaction():
            yield connection

    def _sql_send(self, connection: Any, statement: Statement) -> Outcome:
        with connection.cursor(row_factory=lambda _: tuple) as cursor:
            return send_to_cursor(cursor, statement)


class OwnTable:
    """An application's table with plain methods, as one with `async def` methods. It has only those that
    the application's has."""

    def __init__(self, table: object) -> None:
        for name in (*_METHODS, "release_thread"):
            if (method := getattr(table, name, None)) is not None and (
                is_async(method) or not callable(method)
            ):
                raise InvalidRequest(f"the `{name}` of a blocking consumer's table must be a plain method")
        self._release = getattr(table, "release_thread", lambda: None)
        self._sql_threads = Threads(self._release, THREADS_MAX)
        for name in _METHODS:
            if (method := getattr(table, name, None)) is not None:
                setattr(self, name, partial(self._call, method))

    async def _call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        return await self._sql_threads.call(partial(method, *arguments))


class TableThreads:
    """The threads of a blocking consumer and of its table, which may be None."""

    def __init__(self, table: Any, connections: Any = None) -> None:
        """`connections` has `release_thread`, `after_call` and `probe_database` for what a framework opens
        in the handlers' threads. Raises `InvalidRequest` if the table cannot be used from threads."""
        self._guard: AbstractContextManager[object] = nullcontext()
        if isinstance(table, SqlTable) and table._sql_is_awaited:
            raise _not_blocking(
                f"a {type(table).__name__} on an asynchronous driver, which needs a `Client`"
            )
        if isinstance(table, SqliteTable):
            self._guard = table._share_between_threads()
        elif isinstance(table, BlockingTable):
            self._guard = table._writer if table._sql_is_sqlite else self._guard
        elif table is not None:
            claim = getattr(table, "claim", None)
            if not callable(claim) or is_async(claim):
                raise _not_blocking(describe_value(table))
            table = OwnTable(table)
        self.table = table
        """The table, as a `Consumer` takes it."""
        self.probed = OwnTable(connections) if table is None and connections is not None else None
        """What a consumer without a table probes."""
        self._connections = connections
        self._handlers = Threads(self._release, after_call=self._after_call)

    def _after_call(self) -> None:
        if isinstance(self.table, BlockingTable):
            self.table._after_call()
        if self._connections is not None:
            self._connections.after_call()

    def _release(self) -> None:
        try:
            if isinstance(self.table, BlockingTable | OwnTable):
                self.table._release()
        finally:
            if self._connections is not None:
                self._connections.release_thread()

    def call_handler(self, handler: Callable[[], None]) -> asyncio.Future[None]:
        """Run a handler in a thread."""

        def guarded() -> None:
            with self._guard:
                handler()

        return self._handlers.call(guarded)

    def close(self) -> None:
        """End the threads, which closes the connections that they hold."""
        self._handlers.close()
        if (threads := getattr(self.probed or self.table, "_sql_threads", None)) is not None:
            threads.close()


def _not_blocking(table: str) -> InvalidRequest:
    return InvalidRequest(
        "a blocking consumer needs a SqliteTable, a PsycopgTable, a SqlAlchemyTable on an Engine, a"
        f" DjangoTable or a table with plain methods, not {table}"
    )
