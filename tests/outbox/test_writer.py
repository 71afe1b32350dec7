"""An append joins the transaction of each kind of connection."""

import inspect
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from typing import Any

import asyncpg
import psycopg
import psycopg_pool
import pytest
import sqlalchemy
import wrapt
from sqlalchemy import orm

from allsource.client import Client, InvalidRequest, NewEvent, Timer, TooLarge
from allsource.outbox import Outbox, Relay
from tests.outbox.connections import EVERY_KIND, NEED_BEGIN, connected
from tests.outbox.shop import OUTBOX, Shop, types_of

LEVELS = ("read committed", "repeatable read", "serializable")


async def test_only_committed_appends_are_stored(shop: Shop, client: Client) -> None:
    with closing(shop.connect()) as connection:
        OUTBOX.create(connection)
        OUTBOX.append(connection, "order-1", NewEvent.json("Lost"))
        connection.rollback()
        OUTBOX.append(connection, "order-1", [NewEvent.json("Placed"), NewEvent.json("Paid")], "no_stream")
        OUTBOX.append(connection, "order-1", NewEvent.json("Sent"), 2)
        connection.commit()
    await shop.drain(client)
    assert await types_of(client, "order-1") == ["Placed", "Paid", "Sent"]
    assert shop.rows() == 0


def test_autocommit(shop: Shop) -> None:
    with closing(shop.connect()) as connection:
        if isinstance(connection, psycopg.Connection):
            connection.autocommit = True
        else:
            connection.isolation_level = None
        OUTBOX.append(connection, "order-1", NewEvent.json("Placed"))
    assert shop.rows() == 1


class Traced:
    """A tracer's proxy that does not pretend to have the connection's class."""

    def __init__(self, connection: Any) -> None:
        self.__wrapped__ = connection

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __call__(self) -> Any:
        return self.__wrapped__()


async def finished(result: Any) -> None:
    if inspect.isawaitable(result):
        await result


@pytest.mark.parametrize(("database", "kind"), EVERY_KIND)
async def test_every_connection(
    database: str, kind: str, request: pytest.FixtureRequest, client: Client
) -> None:
    shop: Shop = request.getfixturevalue(database)
    shop.sql("DROP TABLE allsource_outbox")
    create, append, wrong = OUTBOX.create, OUTBOX.append, OUTBOX.append_async
    if kind.startswith(("async", "aio")):
        create, append, wrong = OUTBOX.create_async, OUTBOX.append_async, OUTBOX.append
    urls = [shop.url_at(level) for level in LEVELS] if database == "postgres" else [shop.url]

    async def transact(connection: Any, end: str, call: Any, *arguments: Any) -> None:
        if kind in NEED_BEGIN:
            await finished(connection.execute("BEGIN"))
        await finished(call(connection, *arguments))
        await finished(connection.execute(end) if kind in NEED_BEGIN else getattr(connection, end)())

    for url in urls:
        async with connected(kind, url) as plain:
            for connection in (plain, wrapt.CallableObjectProxy(plain), Traced(plain)):
                await transact(connection, "commit", create)
                await transact(connection, "rollback", append, "order-1", NewEvent.json("Lost"))
                await transact(connection, "commit", append, "order-1", NewEvent.json("Kept"))
                with pytest.raises(InvalidRequest):
                    await finished(wrong(connection, "order-1", NewEvent.json("Lost")))
    await shop.drain(client)
    assert await types_of(client, "order-1") == ["Kept"] * 3 * len(urls)


class Price(orm.declarative_base()):
    __tablename__ = "prices"
    id = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)


@pytest.mark.parametrize("kind", ["sa-session", "sa-scoped", "asyncsa-session", "asyncsa-scoped"])
@pytest.mark.parametrize("autoflush", [True, False])
async def test_an_append_follows_the_changes_of_its_session(
    sqlite: Shop, kind: str, autoflush: bool
) -> None:
    sqlite.sql("CREATE TABLE prices (id int)")
    append = OUTBOX.append_async if kind.startswith("async") else OUTBOX.append
    async with connected(kind, sqlite.url) as session:
        session.autoflush = autoflush
        session.add(price := Price(id=1))
        await finished(append(session, "price-1", NewEvent.json("Set")))
        assert sqlalchemy.inspect(price).persistent == autoflush
        await finished(session.flush())
        price.id = 2
        await finished(append(session, "price-1", NewEvent.json("Changed")))
        assert not session.dirty


@pytest.mark.parametrize("hook", ["before_flush", "after_flush"])
async def test_the_hook_of_a_flush_can_append(sqlite: Shop, hook: str) -> None:
    sqlite.sql("CREATE TABLE prices (id int)")
    async with connected("sa-session", sqlite.url) as session:
        sqlalchemy.event.listen(session, hook, lambda *_: OUTBOX.append(session, "s", NewEvent.json("Set")))
        session.add(Price(id=1))
        session.commit()
    assert sqlite.rows() == 1


async def test_a_pool_or_an_engine_is_rejected(postgres: Shop) -> None:
    for each in (sqlalchemy.create_engine("sqlite://"), psycopg_pool.ConnectionPool(open=False)):
        with pytest.raises(InvalidRequest, match="no transaction to join"):
            OUTBOX.append(each, "order-1", NewEvent.json("Lost"))
    async with asyncpg.create_pool(postgres.url, min_size=0) as pool:
        with pytest.raises(InvalidRequest, match="no transaction to join"):
            await OUTBOX.append_async(pool, "order-1", NewEvent.json("Lost"))


async def test_the_outbox_causes_no_serialization_failure(postgres: Shop, client: Client) -> None:
    """Both transactions have read a price that then changes. That is harmless, unless a third serializable
    transaction reads what they write."""
    postgres.url = postgres.url_at("serializable")
    postgres.sql("CREATE TABLE prices AS SELECT 1 AS cents")
    with postgres.connect() as first, postgres.connect() as second:
        for connection in (first, second):
            connection.execute("SELECT * FROM prices")
        postgres.sql("UPDATE prices SET cents = 2")
        await Relay(client, postgres.url, once=True).run()
        for connection in (first, second, first, second):
            OUTBOX.append(connection, "order-1", NewEvent.json("Placed"))
    await postgres.drain(client)
    assert await types_of(client, "order-1") == ["Placed"] * 4


def test_processes_may_create_the_tables_together(postgres: Shop) -> None:
    postgres.sql("DROP TABLE allsource_outbox, allsource_outbox_relay")
    with ThreadPoolExecutor(4) as threads:
        assert len(list(threads.map(Shop, [postgres.url] * 4))) == 4


def binary(size: int) -> NewEvent:
    return NewEvent("Big", bytes(size), encoding=1)


@pytest.mark.parametrize(
    ("stream", "events", "options", "error"),
    [
        ("", lambda: binary(1), {}, InvalidRequest),
        ("$system", lambda: binary(1), {}, InvalidRequest),
        ("order-1", list, {}, InvalidRequest),
        ("order-1", lambda: {"total": 1}, {}, InvalidRequest),
        ("order-1", lambda: binary(1), {"labels": [""]}, InvalidRequest),
        ("order-1", lambda: binary((1 << 20) + 1), {}, TooLarge),
        ("order-1", lambda: [binary(1 << 20) for _ in range(9)], {}, TooLarge),
        ("order-1", lambda: [binary(1) for _ in range(10_001)], {}, TooLarge),
        ("order-1", list, {"timers": [Timer("t", timedelta(1), binary(300 << 10))]}, TooLarge),
    ],
)
def test_an_invalid_append_fails_in_its_transaction(
    sqlite: Shop, stream: str, events: Any, options: dict[str, Any], error: type[Exception]
) -> None:
    with pytest.raises(error):
        sqlite.append(stream, events(), **options)
    assert sqlite.rows() == 0


def test_the_limits_can_be_those_of_the_cluster(sqlite: Shop) -> None:
    with closing(sqlite.connect()) as connection:
        Outbox(event_bytes_max=2 << 20).append(connection, "order-1", binary(2 << 20))
        with pytest.raises(TooLarge):
            Outbox(append_events_max=1).append(connection, "order-1", [binary(1), binary(1)])
