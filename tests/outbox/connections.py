"""Every kind of connection that the outbox takes, each opened with its real library."""

import sqlite3
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from typing import Any

import aiosqlite
import asyncpg
import psycopg
import psycopg_pool
import pytest
import sqlalchemy
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as sqlalchemy_async

_SQLITE3_MODES: dict[str, dict[str, Any]] = {
    "sqlite3": {},
    "sqlite3-manual": {"isolation_level": None},
    "sqlite3-autocommit-true": {"autocommit": True},
    "sqlite3-autocommit-false": {"autocommit": False},
}
_OF_SQLALCHEMY = [f"{api}-{kind}" for api in ("sa", "asyncsa") for kind in ("core", "session", "scoped")]
_ON_POSTGRES = [
    f"{library}{pool}" for library in ("psycopg", "asyncpsycopg", "asyncpg") for pool in ("", "-pool")
]

EVERY_KIND = [
    *(pytest.param("postgres", kind, marks=pytest.mark.postgres) for kind in _ON_POSTGRES + _OF_SQLALCHEMY),
    *(pytest.param("sqlite", kind) for kind in (*_SQLITE3_MODES, "aiosqlite", *_OF_SQLALCHEMY)),
]
"""The fixture of a database, and a kind."""
NEED_BEGIN = ("sqlite3-manual", "sqlite3-autocommit-true", "asyncpg", "asyncpg-pool")
"""The kinds whose transactions begin and end with SQL."""


@asynccontextmanager
async def connected(kind: str, url: str) -> AsyncIterator[Any]:
    async with AsyncExitStack() as stack:
        yield await (_sqlalchemy if kind in _OF_SQLALCHEMY else _driver)(kind, url, stack)


async def _driver(kind: str, url: str, stack: AsyncExitStack) -> Any:
    enter, enter_async = stack.enter_context, stack.enter_async_context
    path = url.removeprefix("sqlite:///")
    match kind:
        case "psycopg":
            return enter(psycopg.connect(url))
        case "psycopg-pool":
            return enter(enter(psycopg_pool.ConnectionPool(url, min_size=1, open=False)).connection())
        case "asyncpsycopg":
            return await enter_async(await psycopg.AsyncConnection.connect(url))
        case "asyncpsycopg-pool":
            pool = await enter_async(psycopg_pool.AsyncConnectionPool(url, min_size=1, open=False))
            return await enter_async(pool.connection())
        case "asyncpg":
            connection = await asyncpg.connect(url)
            stack.push_async_callback(connection.close)
            return connection
        case "asyncpg-pool":
            return await enter_async((await enter_async(asyncpg.create_pool(url, min_size=1))).acquire())
        case "aiosqlite":
            return await enter_async(aiosqlite.connect(path))
    return enter(closing(sqlite3.connect(path, **_SQLITE3_MODES[kind])))


async def _sqlalchemy(kind: str, url: str, stack: AsyncExitStack) -> Any:
    api, _, form = kind.partition("-")
    if api == "sa":
        engine = sqlalchemy.create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
        stack.callback(engine.dispose)
        make = orm.sessionmaker(engine)
        forms = {"core": engine.connect, "session": make, "scoped": lambda: orm.scoped_session(make)}
        return stack.enter_context(closing(forms[form]()))
    if url.startswith("sqlite:"):
        engine = sqlalchemy_async.create_async_engine(url.replace("sqlite:", "sqlite+aiosqlite:"))
    else:
        engine = sqlalchemy_async.create_async_engine(
            "postgresql+asyncpg://", async_creator=lambda: asyncpg.connect(url)
        )
    stack.push_async_callback(engine.dispose)
    if form == "core":
        return await stack.enter_async_context(engine.connect())
    make = sqlalchemy_async.async_sessionmaker(engine)
    session = make() if form == "session" else sqlalchemy_async.async_scoped_session(make, lambda: 1)
    stack.push_async_callback(session.close)
    return session
