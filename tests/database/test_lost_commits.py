"""A client's readers through two failovers of its database: one that loses nothing, and one that does."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing

import asyncpg
import pytest

from allsource import Client, HandlerFailed, HistoryChanged, NewEvent, PostgresTable, SqliteTable
from tests.storage.postgres_server import DEADLINE_S, PostgresServer

pytestmark = [pytest.mark.postgres, pytest.mark.usefixtures("few_partitions")]

STREAM = "order-{t}"
KINDS = {
    "stream": {"stream": STREAM},
    "tag": {"tag": "t"},
    "prefix": {"prefix": "order-"},
    "ordered": {"prefix": "order-", "ordered": True},
}


class Readers:
    """A reader of each kind. `seen` has the event types that each has handled."""

    def __init__(self, client: Client, pool: asyncpg.Pool, db: sqlite3.Connection) -> None:
        self.seen: dict[str, list[str]] = {name: [] for name in (*KINDS, "group", "postgres", "sqlite")}
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self._client, self._pool, self._db = client, pool, db

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Readers]:
        await self._pool.execute("CREATE TABLE handled (number serial, type text)")
        postgres, sqlite = await PostgresTable(self._pool).open(), SqliteTable(self._db)

        @self._client.consumer("group", prefix="order-")
        async def group(event, context):
            self.seen["group"].append(event.type)

        @self._client.consumer("postgres", prefix="order-", table=postgres)
        async def beside(event, context):
            async with self._pool.acquire() as connection, connection.transaction():
                await postgres.advance(connection, context)
                await connection.execute("INSERT INTO handled (type) VALUES ($1)", event.type)
            self.seen["postgres"].append(event.type)

        @self._client.consumer("sqlite", prefix="order-", table=sqlite)
        async def elsewhere(event, context):
            with self._db:
                sqlite.advance(context)
            self.seen["sqlite"].append(event.type)

        runs = {name: self._follow(name) for name in KINDS}
        runs |= {"group": group.run(), "postgres": beside.run(), "sqlite": elsewhere.run()}
        self.tasks = {name: asyncio.create_task(run) for name, run in runs.items()}
        try:
            yield self
        finally:
            for task in self.tasks.values():
                task.cancel()
            await asyncio.gather(*self.tasks.values(), return_exceptions=True)

    async def _follow(self, name: str) -> None:
        async with self._client.subscribe(**KINDS[name]) as subscription:
            async for event in subscription:
                self.seen[name].append(event.type)

    async def append(self, *types: str) -> dict[str, BaseException | None]:
        """Append, and wait until each reader has the last event or has failed. Returns the failures."""
        await self._client.append(STREAM, [NewEvent.json(each) for each in types])
        async with asyncio.timeout(DEADLINE_S):
            for name, task in self.tasks.items():
                while types[-1] not in self.seen[name] and not task.done():
                    await asyncio.wait([task], timeout=0.02)
        return {name: task.exception() for name, task in self.tasks.items() if task.done()}


async def promote(server: PostgresServer) -> None:
    await asyncio.to_thread(server.psql, "SELECT pg_promote()")


async def test_a_failover_stops_only_the_readers_that_keep_lost_events():
    async with AsyncExitStack() as stack:
        server = stack.enter_context(PostgresServer(primary_conninfo=""))
        db = stack.enter_context(closing(sqlite3.connect(":memory:")))
        pool = await stack.enter_async_context(asyncpg.create_pool(server.dsn, min_size=0, max_size=3))
        client = await stack.enter_async_context(Client(server.dsn, timeout_s=DEADLINE_S))
        readers = await stack.enter_async_context(Readers(client, pool, db).running())
        assert await readers.append("First") == {}

        server.stop()  # as its own standby, it has every commit
        (server.directory / "data" / "standby.signal").touch()
        server.start()
        await promote(server)
        assert await readers.append("Kept") == {}

        standby = await asyncio.to_thread(server.standby)
        assert await readers.append("Lost") == {}
        server.take_data_of(standby)
        await promote(server)
        failures = await readers.append("New", "Last")

        assert {name: type(error) for name, error in failures.items()} == {
            **dict.fromkeys(KINDS, HistoryChanged),
            "sqlite": HandlerFailed,
        }
        assert failures["sqlite"].details["reason"] == "history_changed"
        for name in failures:
            assert readers.seen[name] == ["First", "Kept", "Lost"]
        assert list(dict.fromkeys(readers.seen["group"])) == ["First", "Kept", "Lost", "New", "Last"]
        assert server.psql("SELECT type FROM handled ORDER BY number").split() == [
            "First",
            "Kept",
            "New",
            "Last",
        ]
