"""A projection on every kind of table, behind one interface. It inserts events' numbers in `applied`."""

import asyncio
import sqlite3
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from functools import partial

import asyncpg
import psycopg
import pytest
import sqlalchemy
from asgiref.local import Local
from django.apps import apps
from django.conf import UserSettingsHolder, global_settings, settings
from django.db import connections, transaction
from sqlalchemy.orm import Session

from allsource.client import Backoff, PostgresTable, PsycopgTable, SqlAlchemyTable, SqliteTable
from allsource.client.consuming.tables import _CREATE
from allsource.django import DjangoTable

ON_SQLITE = ("sqlite3", "sqlalchemy-sqlite", "django-sqlite")
ON_POSTGRES = ("asyncpg", "psycopg", "psycopg-function", "sqlalchemy-postgres", "django-postgres")
EVERY_KIND = (*ON_SQLITE, *(pytest.param(kind, marks=pytest.mark.postgres) for kind in ON_POSTGRES))


class Projection:
    """`begin()` opens a transaction, and gives the functions `execute(sql)` and `advance(context)`. `admin`
    opens a connection that commits each statement."""

    def __init__(self, table, begin, admin, clear):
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
        async with self.begin() as connection, connection.transaction():
            await connection.execute(insert)
            await self.table.advance(connection, context)
            if (pending := self.inside(numbers, connection.execute)) is not None:
                await pending
        self.after(numbers, None)

    def member(self, client, blocking, **options):
        """A consumer with `await`, whichever client the table needs."""
        options = {"table": self.table, "retry": Backoff(1), **options}
        if isinstance(self.table, PostgresTable):
            return client.consumer("g", **options)(self.handle_async)
        return InThread(blocking.consumer("g", **options)(self.handle))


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
    if kind == "asyncpg":

        async def clear(connection):
            await connection.execute("DELETE FROM applied")

        async with asyncpg.create_pool(server.dsn, min_size=1, max_size=4) as pool:
            yield Projection(await PostgresTable(pool).open(), pool.acquire, admin, clear)
        return
    make = {"sqlite3": _sqlite3, "psycopg": _psycopg, "sqlalchemy": _sqlalchemy, "django": _django}
    make["psycopg-function"] = _psycopg_function
    with make.get(kind, make[kind.partition("-")[0]])(path, server if kind in ON_POSTGRES else None) as (
        table,
        begin,
        run,
    ):
        yield Projection(table, begin, admin, lambda connection: run(connection, "DELETE FROM applied"))


def _execute(connection, sql):
    connection.execute(sql)


@contextmanager
def _sqlite3(path, server):
    with closing(sqlite3.connect(path, check_same_thread=False, timeout=60)) as db:
        db.execute("PRAGMA synchronous = OFF")
        table = SqliteTable(db)

        @contextmanager
        def begin():
            with db:
                yield db.execute, table.advance

        yield table, begin, _execute


class Pool:
    """Like psycopg's pool, it hands out its oldest connection unchecked, and drops one that has broken."""

    def __init__(self, dsn, size=0):
        self._connect = partial(psycopg.connect, dsn, row_factory=psycopg.rows.dict_row)
        self.idle = [self._connect() for _ in range(size)]

    @contextmanager
    def connection(self):
        try:
            connection = self.idle.pop(0)
        except IndexError:
            connection = self._connect()
        try:
            with connection.transaction():
                yield connection
        finally:
            if not connection.closed:
                self.idle.append(connection)

    def close(self):
        for connection in self.idle:
            connection.close()


@contextmanager
def _psycopg(path, server):
    with closing(Pool(server.dsn, 3)) as pool:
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


@contextmanager
def _sqlalchemy(path, server):
    """A session on PostgreSQL, and a connection on SQLite."""
    if server is None:
        engine = sqlalchemy.create_engine(f"sqlite:///{path}", connect_args={"timeout": 60})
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
