"""A repository's limits on its connections, and on the locks of a frozen process."""

import asyncio
from contextlib import ExitStack, suppress
from unittest import mock

import pytest

from allsource import PostgresEventStreamRepository
from allsource.storage.model.errors import OutcomeUnknown, StorageFault, Unavailable
from allsource.storage.postgres import pool
from allsource.storage.postgres.engine import PostgresEngine
from allsource.storage.postgres.failures import connection_errors
from tests.storage.postgres_proxies import pgbouncer
from tests.storage.postgres_server import DEADLINE_S
from tests.storage.repository_contract import new

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize("size", ["0", "-1", "many", "2.5", "10001"])
def test_an_invalid_pool_size_is_refused(size):
    with pytest.raises(StorageFault, match="pool_size"):
        PostgresEventStreamRepository(f"postgresql://127.0.0.1/shop?pool_size={size}")


async def test_pool_size_in_the_address_limits_all_connections(own_url, monkeypatch):
    dial, opened, counts = pool.driver().connect, [], []

    async def counted(*arguments, **options):
        opened.append(connection := await dial(*arguments, **options))
        counts.append(sum(not each.is_closed() for each in opened))
        return connection

    monkeypatch.setattr("asyncpg.connect", counted)
    monkeypatch.setattr("allsource.storage.postgres.driver.WATCH_EVERY_S", 0.05)
    url = f"{own_url}&pool_size=1"
    async with PostgresEventStreamRepository(url, pool_size=8, acquire_timeout_s=DEADLINE_S) as events:
        await asyncio.gather(*[events.append(f"s-{number}", new()) for number in range(8)])
        await events.delete("s-0")
        await events.scavenge()
    assert max(counts) == 1


class Impatient(PostgresEventStreamRepository):
    def __init__(self, url, **options):
        with mock.patch.object(PostgresEngine, "_frozen_s", 1.5):
            super().__init__(url, **options)


async def append(events, version):
    """It retries once, because a busy machine can freeze this writer too."""
    event = new()
    with suppress(Unavailable, OutcomeUnknown):
        return await events.append("a", event, version)
    return await events.append("a", event, version)


@pytest.mark.parametrize(
    ("state", "is_pooled"), [("idle", False), ("parsed", False), ("parsed", True), ("receiving", False)]
)
async def test_a_frozen_writer_loses_its_lock(postgres_server, own_url, state, is_pooled):
    has_lock, thawed = asyncio.Event(), asyncio.Event()

    async def freeze(connection):
        if state == "receiving":
            large = await connection.prepare("SELECT repeat('x', 4 << 20)")
        await connection.execute("SELECT FROM partitions FOR NO KEY UPDATE")
        if state == "parsed":
            await connection.prepare("SELECT", name="")
        has_lock.set()
        if state == "receiving":
            transport = connection._transport
            transport.pause_reading()
            receiving = asyncio.create_task(large.fetch())
            await thawed.wait()
            transport.resume_reading()
            await receiving
        await thawed.wait()
        await connection.execute("SELECT")

    with ExitStack() as stack:
        if is_pooled:
            stack.enter_context(pgbouncer(postgres_server, "transaction"))
            own_url += "&port=6432"
        async with Impatient(own_url) as frozen, Impatient(own_url, statement_timeout_s=20) as other:
            writing = asyncio.create_task(frozen._engine._pool.transaction(freeze))
            try:
                await asyncio.wait_for(has_lock.wait(), DEADLINE_S)
                await append(other, 0)
            finally:
                thawed.set()
            with pytest.raises(connection_errors()):
                await writing
            await append(frozen, 1)
