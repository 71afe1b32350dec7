"""Tables for libraries without `await`: their drivers' base, psycopg, and an application's own class.

Their statements run in threads, so that they do not delay the member's heartbeats. The SQL is that of
`tables.SqlTable`. No library is imported before a table of its kind is made.
"""

import asyncio
import threading
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from functools import partial
from typing import Any, Protocol

from allsource.client.consuming.options import Context
from allsource.client.consuming.outages import take_replacement
from allsource.client.consuming.results import check_has_run
from allsource.client.read_models.driver import Driver, Outcome, Statement, commits_each, with_placeholders
from allsource.client.read_models.open_transaction import OpenTransaction
from allsource.client.read_models.settings_watch import noting_psycopg
from allsource.client.read_models.tables import SqlTable, rows_of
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
]


class BlockingDriver(Driver):
    """A subclass says how its library opens a transaction and runs a statement."""

    threads: Threads

    def __init__(self, dialect: str, threads: Threads | None = None, *, is_awaited: bool = False) -> None:
        super().__init__(dialect, is_awaited=is_awaited)
        self.threads = threads or Threads(threads_max=THREADS_MAX)
        self._writer = threading.RLock()

    @abstractmethod
    def _transaction(self) -> AbstractContextManager[Any]:
        """A connection in a new transaction."""

    @abstractmethod
    def send(self, connection: Any, statement: Statement) -> Outcome:
        """Run one statement."""

    async def transact(
        self, statements: Sequence[Statement], then: Callable[[Any], Any] | None = None
    ) -> Outcome:
        def transact() -> Outcome:
            with self._transaction() as connection:
                outcomes = [self.send(connection, statement) for statement in statements]
                if then is not None:
                    then(connection)
            return outcomes[-1]

        return await self.threads.call(transact)

    @asynccontextmanager
    async def open(self) -> AsyncIterator[OpenTransaction]:
        async def send(statement: Statement) -> Outcome:
            return self.send(connection, statement)

        with self._transaction() as connection:
            yield OpenTransaction(connection, connection, send)

    def read_model_obstacle(self, *, in_threads: bool) -> str:
        return "" if in_threads or self.is_awaited else "blocks, so its read model needs a BlockingClient"

    def share_between_threads(self) -> AbstractContextManager[object]:
        """SQLite fails one of two transactions that read and then write."""
        return self._writer if self.is_sqlite else nullcontext()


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


class _PsycopgDriver(BlockingDriver):
    def __init__(self, connections: Any) -> None:
        super().__init__("postgresql")
        self._connections = connections
        self._connect = connections if callable(connections) else getattr(connections, "connection", None)
        is_async_pool = is_async(getattr(connections, "getconn", None))
        if not callable(self._connect) or is_async(self._connect) or is_async_pool:
            raise InvalidRequest(
                "a PsycopgTable needs a ConnectionPool, or a function that returns a new connection, not "
                f"{describe_value(connections)}"
            )

    async def replace_connections(self) -> None:
        pool = getattr(self._connect, "__self__", None)
        if hasattr(pool, "getconn"):
            await self.threads.call(partial(drain_pool, pool))

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        if getattr(self._connections, "closed", False):
            raise InvalidRequest("the table's pool is closed")
        connect: Any = self._connect
        with connect() as connection, connection.transaction():
            yield connection

    @asynccontextmanager
    async def open(self) -> AsyncIterator[OpenTransaction]:
        async with super().open() as opened:
            with noting_psycopg(opened.connection):
                yield opened

    def send(self, connection: Any, statement: Statement) -> Outcome:
        with connection.cursor(row_factory=lambda _: tuple) as cursor:
            return send_to_cursor(cursor, statement)


class PsycopgTable(SqlTable):
    """A table in PostgreSQL, for psycopg 3. It is created at its first use."""

    _sql_driver: BlockingDriver

    def __init__(self, connections: Any) -> None:
        """`connections` is a `psycopg_pool.ConnectionPool`, or a function that returns a new connection."""
        super().__init__(_PsycopgDriver(connections), creates_at_first_use=True)
        self._connections = connections

    def advance(self, connection: Any, context: Context) -> None:
        """As `SqliteTable.advance`, within the transaction that `connection` is in."""
        if getattr(getattr(connection, "info", None), "pipeline_status", 0):
            with connection.pipeline():  # waits for the queued statements, which hide the transaction
                pass
        self._sql_rows.advance(
            context, partial(self._sql_driver.send, connection), in_transaction=not commits_each(connection)
        )


class OwnTable:
    """An application's table with plain methods, as one with `async def` methods. It has only those that
    the application's has."""

    def __init__(self, table: object) -> None:
        for name in (*_METHODS, "release_thread"):
            if (method := getattr(table, name, None)) is not None and (
                is_async(method) or not callable(method)
            ):
                raise InvalidRequest(f"the `{name}` of a blocking consumer's table must be a plain method")
        self.threads = Threads(getattr(table, "release_thread", lambda: None), THREADS_MAX)
        for name in _METHODS:
            if (method := getattr(table, name, None)) is not None:
                setattr(self, name, partial(self._call, method))

    async def _call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        result = await self.threads.call(partial(method, *arguments))
        check_has_run(result, "a method of the table")
        return result


class HandlerConnections(Protocol):
    """The connections that a framework opens in the handlers' threads."""

    def after_call(self) -> None:
        """See `Threads`."""

    def release_thread(self) -> None:
        """Close the calling thread's connections."""

    def probe_database(self) -> None:
        """Raise unless each database that has failed is available again."""

    def replace_connections(self) -> None:
        """See `Driver`."""


class _ProbedInThreads:
    """`HandlerConnections` as `outages.ProbedConnections`."""

    is_sqlite = False

    def __init__(self, connections: HandlerConnections) -> None:
        self._connections = connections
        self.threads = Threads(connections.release_thread, THREADS_MAX)

    async def probe_database(self) -> None:
        await self.threads.call(self._connections.probe_database)

    async def replace_connections(self) -> None:
        await self.threads.call(self._connections.replace_connections)


class TableThreads:
    """The threads of a blocking consumer and of its table, which may be None."""

    def __init__(self, table: object, connections: HandlerConnections | None = None) -> None:
        """Raises `InvalidRequest` if the table cannot be used from threads."""
        self._guard: AbstractContextManager[object] = nullcontext()
        self._of_table: Threads | None = None
        if isinstance(table, SqlTable) and (rows := rows_of(table)):
            if rows.driver.is_awaited:
                raise _not_blocking(
                    f"a {type(table).__name__} on an asynchronous driver, which needs a `Client`"
                )
            self._guard = rows.driver.share_between_threads()
            self._of_table = rows.driver.threads
        elif table is not None:
            claim = getattr(table, "claim", None)
            if not callable(claim) or is_async(claim):
                raise _not_blocking(describe_value(table))
            table = OwnTable(table)
            self._of_table = table.threads
        self.table: object = table
        """The table, as a `Consumer` takes it."""
        self.probed = _ProbedInThreads(connections) if table is None and connections is not None else None
        """What a consumer without a table probes."""
        self._connections = connections
        self._handlers = Threads(self._release, after_call=self._after_call)

    def _after_call(self) -> None:
        if self._of_table is not None:
            self._of_table.after_call()
        if self._connections is not None:
            self._connections.after_call()

    def _release(self) -> None:
        try:
            if self._of_table is not None:
                self._of_table.release()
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
        if (threads := self.probed.threads if self.probed else self._of_table) is not None:
            threads.close()


def _not_blocking(table: str) -> InvalidRequest:
    return InvalidRequest(
        "a blocking consumer needs a SqliteTable, a PsycopgTable, a SqlAlchemyTable on an Engine, a"
        f" DjangoTable or a table with plain methods, not {table}"
    )
