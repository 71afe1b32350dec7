"""A projection on every kind of table, behind one interface. It inserts events' numbers in `applied`."""

import asyncio
import inspect
import sqlite3
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager, suppress
from functools import partial

import asyncpg
import pg8000
import psycopg
import pytest
import sqlalchemy
from asgiref.local import Local
from django.apps import apps
from django.conf import UserSettingsHolder, global_settings, settings
from django.db import connections, transaction
from psycopg_pool import ConnectionPool
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from allsource.client import Backoff, PostgresTable, PsycopgTable, SqlAlchemyTable, SqliteTable
from allsource.client.read_models.driver import commits_each
from allsource.client.read_models.tables import _CREATE
from allsource.django import DjangoTable

SQLITE_MODES = {
    "sqlite3": {},
    "sqlite3-manual": {"isolation_level": None},
    "sqlite3-autocommit": {"autocommit": True},
    "sqlite3-pep249": {"autocommit": False},
}
"""The transaction modes of the standard library."""
ASYNC_DRIVERS = {
    "async-aiosqlite": "sqlite+aiosqlite",
    "async-asyncpg": "postgresql+asyncpg",
    "async-psycopg": "postgresql+psycopg",
}
"""For an `AsyncEngine` of SQLAlchemy."""
SQLITE3 = list(SQLITE_MODES)
ON_SQLITE = (*SQLITE3, "sqlalchemy-sqlite", "django-sqlite")
ON_POSTGRES = (
    *("asyncpg", "psycopg", "psycopg-function", "sqlalchemy-postgres", "django-postgres"),
    *("async-asyncpg", "async-psycopg", "sqlalchemy-pg8000"),
)
EVERY_KIND = (
    *ON_SQLITE,
    "async-aiosqlite",
    *(pytest.param(kind, marks=pytest.mark.postgres) for kind in ON_POSTGRES),
)


class Projection:
    """`begin()` opens a transaction, and gives the functions `execute(sql)` and `advance(context)`. `admin`
    opens a connection that commits each statement."""

    def __init__(self, table, begin, admin, clear, run=None):
        self.run = run
        """Runs SQL on the connection that a read model's handler gets."""
        self.table, self.begin, self.admin, self.clear = table, begin, admin, clear
        self.before = self.inside = self.after = lambda numbers, execute: None
        """Called before the transaction, at its end, and after its commit."""
        self.attempts = []

    def query(self, sql):
        with closing(self.admin()) as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else None

    @property
    def applied(self):
        return [number for (number,) in self.query("SELECT number FROM applied ORDER BY number")]

    def _numbers(self, events, context):
        self.attempts.append(context.attempt)
        numbers = [event.json() for event in (events if isinstance(events, list) else [events])]
        self.before(numbers, None)
        return numbers, "INSERT INTO applied VALUES " + ", ".join(f"({number})" for number in numbers)

    def handle(self, events, context):
        numbers, insert = self._numbers(events, context)
        with self.begin() as (execute, advance):
            execute(insert)
            advance(context)
            self.inside(numbers, execute)
        self.after(numbers, None)

    async def handle_async(self, events, context):
        numbers, insert = self._numbers(events, context)
        async with self.begin() as (execute, advance):
            await execute(insert)
            await advance(context)
            if (pending := self.inside(numbers, execute)) is not None:
                await pending
        self.after(numbers, None)

    def member(self, client, blocking, **options):
        """A consumer with `await`, whichever client the table needs."""
        options = {"table": self.table, "retry": Backoff(1), **options}
        if self.table._sql_driver.is_awaited:
            return client.consumer("g", **options)(self.handle_async)
        return InThread(blocking.consumer("g", **options)(self.handle))

    def read_model(self, client, blocking, then=lambda number, connection: None, **options):
        """As `member`. `then` is called after each insert, and can return an awaitable."""

        def handle(event, connection):
            self.run(connection, f"INSERT INTO applied VALUES ({event.json()})")
            then(event.json(), connection)

        async def handle_async(event, connection):
            await self.run(connection, f"INSERT INTO applied VALUES ({event.json()})")
            if inspect.isawaitable(pending := then(event.json(), connection)):
                await pending

        options = {"table": self.table, "retry": Backoff(1), **options}
        if self.table._sql_driver.is_awaited:
            return client.read_model("g", **options)(handle_async)
        return InThread(blocking.read_model("g", **options)(handle))


class InThread:
    def __init__(self, consumer):
        self.stop = consumer.stop
        self.run = partial(asyncio.to_thread, consumer.run)
        self.rebuild = partial(asyncio.to_thread, consumer.rebuild)


@asynccontextmanager
async def projection(kind, path, server):
    """`server` is a `PostgresServer` for the kinds that need one."""
    if kind in ON_POSTGRES:
        admin = partial(psycopg.connect, server.dsn, autocommit=True)
    else:
        admin = partial(sqlite3.connect, path, isolation_level=None, timeout=60)
    with closing(admin()) as connection:
        for table in ("applied", "allsource_marks"):
            connection.execute(f"DROP TABLE IF EXISTS {table}")
        connection.execute("CREATE TABLE applied (number integer)")
        if kind.startswith("django"):
            connection.execute(_CREATE)
    server = server if kind in ON_POSTGRES else None
    make = {
        **{name: partial(_sqlite3, mode) for name, mode in SQLITE_MODES.items()},
        **{name: partial(_sqlalchemy_async, driver) for name, driver in ASYNC_DRIVERS.items()},
        **dict.fromkeys(("sqlalchemy-sqlite", "sqlalchemy-postgres"), _sqlalchemy),
        **dict.fromkeys(("django-sqlite", "django-postgres"), _django),
        "sqlalchemy-pg8000": partial(_sqlalchemy, driver="pg8000"),
        "asyncpg": _asyncpg,
        "psycopg": _psycopg,
        "psycopg-function": _psycopg_function,
    }
    async with AsyncExitStack() as stack:
        made = make[kind](path, server)
        is_async = hasattr(made, "__aenter__")
        table, begin, run = await stack.enter_async_context(made) if is_async else stack.enter_context(made)

        def clear(connection):
            return run(connection, "DELETE FROM applied")

        async def clear_async(connection):
            await clear(connection)

        yield Projection(table, begin, admin, clear_async if is_async else clear, run)


@asynccontextmanager
async def _asyncpg(path, server):
    async with asyncpg.create_pool(server.dsn, min_size=1, max_size=4) as pool:
        table = await PostgresTable(pool).open()

        @asynccontextmanager
        async def begin():
            async with pool.acquire() as connection, connection.transaction():
                yield connection.execute, partial(table.advance, connection)

        yield table, begin, asyncpg.pool.PoolConnectionProxy.execute


@asynccontextmanager
async def _sqlalchemy_async(driver, path, server):
    """A session on PostgreSQL, and a connection on SQLite."""
    url = f"{driver}:///{path}" if server is None else server.dsn.replace("postgresql:", f"{driver}:")
    if server is None:  # a test's queries block the event loop, so they must not wait for the member
        with closing(sqlite3.connect(path)) as db:
            db.execute("PRAGMA journal_mode = WAL")
    engine = create_async_engine(url)
    table = SqlAlchemyTable(engine)

    def run(connection, sql):
        return connection.execute(sqlalchemy.text(sql))

    @asynccontextmanager
    async def begin():
        async with AsyncSession(engine) if server else engine.connect() as connection, connection.begin():
            yield partial(run, connection), partial(table.advance, connection)

    try:
        yield table, begin, run
    finally:
        await engine.dispose()


def _execute(connection, sql):
    connection.execute(sql)


@contextmanager
def _sqlite3(mode, path, server):
    with closing(sqlite3.connect(path, check_same_thread=False, timeout=60)) as db:
        db.execute("PRAGMA synchronous = OFF")
        for name, value in mode.items():
            setattr(db, name, value)
        table = SqliteTable(db)

        @contextmanager
        def begin():
            with db:
                yield db.execute, table.advance

        @contextmanager
        def begin_explicitly():
            db.execute("BEGIN")
            try:
                yield db.execute, table.advance
            except BaseException:
                db.execute("ROLLBACK")
                raise
            db.execute("COMMIT")

        yield table, begin_explicitly if commits_each(db) else begin, _execute


@contextmanager
def _psycopg(path, server):
    options = {"row_factory": psycopg.rows.dict_row}
    with ConnectionPool(server.dsn, kwargs=options, min_size=3, timeout=1, open=False) as pool:
        table = PsycopgTable(pool)

        @contextmanager
        def begin():
            with pool.connection() as connection:
                yield connection.execute, partial(table.advance, connection)

        yield table, begin, _execute


@contextmanager
def _psycopg_function(path, server):
    """A new connection each time, in pipeline mode for the handler."""
    connect = partial(psycopg.connect, server.dsn)
    table = PsycopgTable(connect)

    @contextmanager
    def begin():
        with connect() as connection, connection.pipeline():
            yield connection.execute, partial(table.advance, connection)

    yield table, begin, _execute


class _Pg8000Connection(pg8000.Connection):
    def close(self):
        """pg8000 leaves its socket's file open. If the server is gone, the garbage collector cannot flush
        that file, and reports the error in whichever test is running."""
        file = self._sock
        try:
            super().close()
        finally:
            with suppress(OSError):
                if file is not None:
                    file.close()


@contextmanager
def _sqlalchemy(path, server, driver="psycopg"):
    """A session on PostgreSQL, and a connection on SQLite."""
    if server is None:
        engine = sqlalchemy.create_engine(f"sqlite:///{path}", connect_args={"timeout": 60})
    elif driver == "pg8000":
        socket = str(next(server.directory.glob(".s.PGSQL.*[0-9]")))
        connect = partial(_Pg8000Connection, "postgres", database="postgres", unix_sock=socket)
        engine = sqlalchemy.create_engine("postgresql+pg8000://", creator=connect)
    else:
        engine = sqlalchemy.create_engine(server.dsn.replace("postgresql:", "postgresql+psycopg:"))
    table = SqlAlchemyTable(engine)

    def run(connection, sql):
        connection.execute(sqlalchemy.text(sql))

    @contextmanager
    def begin():
        with Session(engine) if server else engine.connect() as connection, connection.begin():
            yield partial(run, connection), partial(table.advance, connection)

    try:
        yield table, begin, run
    finally:
        engine.dispose()


@contextmanager
def _django(path, server):
    """Django's settings are global, so they are replaced only for the test."""
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": path, "OPTIONS": {"timeout": 60}}
    if server is not None:
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
        database["HOST"] = str(server.directory)

    def run(connection, sql):
        with connection.cursor() as cursor:
            cursor.execute(sql)

    @contextmanager
    def begin():
        with transaction.atomic("view"):
            yield partial(run, connections["view"]), table.advance

    with pytest.MonkeyPatch.context() as patch, ExitStack() as undo:
        undo.callback(setattr, settings, "_wrapped", settings._wrapped)
        settings._wrapped = UserSettingsHolder(global_settings)
        patch.setattr(apps, "ready", True)
        databases = connections.configure_settings({"default": {}, "view": database})
        patch.setitem(vars(connections), "settings", databases)
        patch.setattr(connections, "_connections", Local(thread_critical=True))
        table = DjangoTable("view")
        yield table, begin, run
