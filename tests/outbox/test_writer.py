"""An append joins the transaction of each kind of connection."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from typing import Any

import asyncpg
import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from allsource.client import Client, InvalidRequest, NewEvent, Timer, TooLarge
from allsource.outbox import Outbox
from tests.outbox.shop import OUTBOX, Shop, types_of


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


async def test_sqlalchemy(shop: Shop, client: Client) -> None:
    shop.sql("DROP TABLE allsource_outbox")
    shop.url, plain = shop.url.replace("postgresql:", "postgresql+psycopg:"), shop.url
    engine = sqlalchemy.create_engine(shop.url, poolclass=sqlalchemy.NullPool)
    async_relay = shop.relaying(client)
    with engine.begin() as connection:
        OUTBOX.create(connection)
    for kind in (engine.connect, lambda: Session(engine)):
        with kind() as connection:
            OUTBOX.append(connection, "order-1", NewEvent.json("Lost"))
            connection.rollback()
            OUTBOX.append(connection, "order-1", NewEvent.json(type(connection).__name__))
            connection.commit()
    with pytest.raises(InvalidRequest, match="no transaction to join"):
        OUTBOX.append(engine, "order-1", NewEvent.json("Lost"))
    async with async_relay:
        shop.url = plain
    assert await types_of(client, "order-1") == ["Connection", "Session"]


async def test_asynchronous_connections(postgres: Shop, client: Client) -> None:
    async with asyncpg.create_pool(postgres.url, min_size=1) as pool:
        async with pool.acquire() as pooled, await psycopg.AsyncConnection.connect(postgres.url) as other:
            for connection in (pooled, other):
                async with connection.transaction():
                    await OUTBOX.create_async(connection)
                    await OUTBOX.append_async(connection, "order-1", NewEvent.json("Kept"))
                with pytest.raises(ZeroDivisionError):  # noqa: PT012
                    async with connection.transaction():
                        await OUTBOX.append_async(connection, "order-1", NewEvent.json("Lost"))
                        raise ZeroDivisionError
                with pytest.raises(InvalidRequest, match="append_async"):
                    OUTBOX.append(connection, "order-1", NewEvent.json("Lost"))
        with pytest.raises(InvalidRequest):
            await OUTBOX.append_async(pool, "order-1", NewEvent.json("Lost"))
    await postgres.drain(client)
    assert await types_of(client, "order-1") == ["Kept", "Kept"]


async def test_sqlalchemy_with_asyncpg(postgres: Shop) -> None:
    engine = create_async_engine(
        "postgresql+asyncpg://",
        async_creator=lambda: asyncpg.connect(postgres.url),
        poolclass=sqlalchemy.NullPool,
    )
    for kind in (engine.connect, lambda: AsyncSession(engine)):
        async with kind() as connection:
            await OUTBOX.create_async(connection)
            await OUTBOX.append_async(connection, "lost", NewEvent.json("Placed"))
            await connection.rollback()
            await OUTBOX.append_async(connection, "kept", NewEvent.json("Placed"))
            await connection.commit()
    assert postgres.sql("SELECT stream FROM allsource_outbox") == [("kept",), ("kept",)]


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
