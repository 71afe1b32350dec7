"""A table on an engine of SQLAlchemy, which is imported only when such a table is made.

An `AsyncEngine` runs the statements of the blocking one through `run_sync`, on the member's event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from allsource.client.consuming.options import Context
from allsource.client.consuming.outages import take_replacement
from allsource.client.read_models.blocking_tables import BlockingDriver
from allsource.client.read_models.driver import STATEMENT_TIMEOUT_S, Outcome, Statement, commits_each
from allsource.client.read_models.open_transaction import Handler, OpenTransaction
from allsource.client.read_models.settings_watch import note
from allsource.client.read_models.tables import SqlTable
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event

if TYPE_CHECKING:
    from allsource.client.read_models.sqlalchemy_sessions import Sessions


class SqlAlchemyTable(SqlTable):
    """A table in PostgreSQL or SQLite, on a SQLAlchemy `Engine` or `AsyncEngine`. An `AsyncEngine` needs a
    `Client`. The table is created at its first use.

    The handler of a read model gets a `Connection` or an `AsyncConnection`. With `session`, it gets a new
    session in that transaction for each event: pass `True`, or your `sessionmaker` of this engine.
    """

    _sql_driver: BlockingDriver

    def __init__(self, engine: Any, *, session: bool | Callable[..., Any] = False) -> None:
        super().__init__(_SqlAlchemyDriver(engine, session), creates_at_first_use=True)
        self._engine = engine

    def advance(self, connection: Any, context: Context) -> Any:
        """As `SqliteTable.advance`, within the transaction of a `Connection` or a `Session`. With an
        `AsyncEngine`, pass an `AsyncConnection` or an `AsyncSession`, and `await` the result."""
        if self._sql_driver.is_awaited and callable(connection):  # a scoped session
            connection = connection()
        if not hasattr(connection, "run_sync"):
            return self.__advance_on(connection, context)
        if not self._sql_driver.is_awaited:
            raise InvalidRequest(
                "`advance` needs a Connection or a Session. For their asyncio forms, give the table the"
                " AsyncEngine"
            )
        return connection.run_sync(self.__advance_on, context)

    def __advance_on(self, connection: Any, context: Context) -> None:
        if callable(connection.connection):  # a session
            connection = connection.connection()
        send = partial(self._sql_driver.send, connection)
        self._sql_rows.advance(context, send, in_transaction=not _commits_each(connection))


class _SqlAlchemyDriver(BlockingDriver):
    def __init__(self, engine: Any, session: object) -> None:
        import sqlalchemy

        from allsource.client.read_models.sqlalchemy_sessions import SessionFactory

        blocking = getattr(engine, "sync_engine", engine)
        if not isinstance(blocking, sqlalchemy.Engine) or hasattr(engine, "run_sync"):
            raise InvalidRequest(
                f"a SqlAlchemyTable needs an Engine or an AsyncEngine, not {describe_value(engine)}"
            )
        is_awaited = blocking is not engine
        if blocking.dialect.is_async and not is_awaited:
            raise InvalidRequest(
                f"the driver {blocking.driver} is asynchronous: pass the AsyncEngine itself, not its"
                " `sync_engine`"
            )
        super().__init__(blocking.dialect.name, is_awaited=is_awaited)
        if isinstance(blocking.pool, sqlalchemy.StaticPool | sqlalchemy.SingletonThreadPool):
            raise InvalidRequest(
                "the handlers of a consumer need connections of their own to one database: use a SQLite"
                " file instead of a database in memory, and the default pool"
            )
        self._engine, self._text, self._listen = engine, sqlalchemy.text, sqlalchemy.event.listen
        self._session = None if session is False else SessionFactory(session, engine, is_awaited=is_awaited)

    async def transact(
        self, statements: Sequence[Statement], then: Callable[[Any], Any] | None = None
    ) -> Outcome:
        if not self.is_awaited:
            return await super().transact(statements, then)
        timeout_s = STATEMENT_TIMEOUT_S if then is None else None
        async with asyncio.timeout(timeout_s), self._engine.begin() as connection:
            await connection.run_sync(_check_transaction)
            outcomes: list[Outcome] = [await connection.run_sync(self.send, each) for each in statements]
            if then is not None:
                await then(connection)
        return outcomes[-1]

    @asynccontextmanager
    async def open(self) -> AsyncIterator[OpenTransaction]:
        async with AsyncExitStack() as stack:
            if self.is_awaited:
                connection = await stack.enter_async_context(self._engine.connect())
                blocking, run = connection.sync_connection, connection.run_sync
            else:
                connection = blocking = stack.enter_context(self._engine.connect())
                run = partial(_run_directly, connection)
            sessions = self._session.sessions_on(blocking) if self._session else None
            if not (self.is_sqlite or sessions):  # their `Binds` note the statements
                self._listen(blocking, "before_cursor_execute", _note)
            is_committed = False
            if sessions:
                stack.push_async_callback(run, lambda _: sessions.end(is_committed=is_committed))
            async with connection.begin() if self.is_awaited else _begin(connection):
                await run(_check_transaction)
                transaction = blocking.get_transaction()
                try:
                    yield OpenTransaction(
                        connection,
                        blocking.connection.driver_connection,
                        partial(run, self.send),
                        is_usable=lambda: transaction.is_active,
                        invoke=partial(_call, blocking, sessions),
                    )
                except BaseException:
                    if sessions:  # SQLAlchemy warns if a session rolls back after its connection
                        await run(lambda _: sessions.end_failed())
                    raise
            is_committed = True

    async def replace_connections(self) -> None:
        """As SQLAlchemy does after a disconnect. `dispose` would never close those that are in use."""
        if take_replacement(self._engine.pool):
            self._engine.pool._invalidate(None)

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        with self._engine.begin() as connection:
            _check_transaction(connection)
            yield connection

    def send(self, connection: Any, statement: Statement) -> Outcome:
        sql, *arguments = statement
        named = {f"p{number}": value for number, value in enumerate(arguments, 1)}
        result = connection.execute(self._text(sql.replace("$", ":p")), named)
        return Outcome(result.rowcount, result.all() if result.returns_rows else [])


def _note(_connection: object, _cursor: object, sql: str, *_: object) -> None:
    note(sql)


async def _run_directly(connection: Any, function: Callable[..., Any], *arguments: Any) -> Any:
    """`run_sync` for a blocking connection."""
    return function(connection, *arguments)


@asynccontextmanager
async def _begin(connection: Any) -> AsyncIterator[None]:
    with connection.begin():
        yield


async def _call(
    blocking: Any, sessions: Sessions | None, handler: Handler, event: Event, connection: Any
) -> None:
    """The options that a handler sets for its tenant must not apply to the next event."""
    options = blocking.get_execution_options()
    await (sessions.call(handler, event, connection) if sessions else handler(event, connection))
    blocking._execution_options = options  # no public method removes one


def _commits_each(connection: Any) -> bool:
    """The adapter of asyncpg has the mode, and for the other drivers their own connection has it."""
    pooled = connection.connection
    return commits_each(pooled.dbapi_connection) or commits_each(pooled.driver_connection)


def _check_transaction(connection: Any) -> None:
    if _commits_each(connection):
        raise InvalidRequest("a SqlAlchemyTable needs an engine that is not in AUTOCOMMIT mode")
