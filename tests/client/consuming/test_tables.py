"""A group's position, stored in the same transaction as its effects, in SQLite and in PostgreSQL."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import asyncpg
import pytest

from allsource.client import (
    Backoff,
    Context,
    Event,
    HandlerFailed,
    InvalidRequest,
    MarkRefused,
    NewEvent,
    PartitionLost,
    PostgresTable,
    SqliteTable,
)
from allsource.client.consuming.claim import claim
from allsource.client.consuming.outages import Database
from allsource.client.consuming.release import Release
from allsource.client.consuming.retry_reports import RetryReports
from allsource.client.read_models.last_commit import LastCommit
from allsource.client.read_models.retrying_table import RetryingTable
from allsource.client.read_models.shared_claims import SharedClaims
from allsource.storage.model.history import Fork
from allsource.storage.model.stream_names.groups import mark_of_group
from allsource.testing.node import MemoryNode
from tests.storage.postgres_server import PostgresServer
from tests.waiting import until

Advance = Callable[[Context], Awaitable[None]]


def at(position: int, generation: int, partition: int = 3) -> Context:
    return Context("totals", partition, position, generation, 1)


class Sqlite:
    """A SQLite table that makes each change in a separate transaction."""

    def __init__(self, path: Path) -> None:
        self.connection = sqlite3.connect(path)
        self.table = SqliteTable(self.connection)

    async def advance(self, context: Context) -> None:
        with self.connection:
            self.table.advance(context)


class Postgres:
    """A PostgreSQL table that makes each change in a separate transaction."""

    def __init__(self, pool: Any, table: PostgresTable) -> None:
        self._pool = pool
        self.table = table

    async def advance(self, context: Context) -> None:
        async with self._pool.acquire() as connection, connection.transaction():
            await self.table.advance(connection, context)


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
async def kept(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Sqlite | Postgres]:
    if request.param == "sqlite":
        sqlite = Sqlite(tmp_path / "totals.db")
        yield sqlite
        sqlite.connection.close()
        return
    server = request.getfixturevalue("server")
    async with asyncpg.create_pool(server.dsn, min_size=1, max_size=4) as pool:
        await pool.execute("DROP TABLE IF EXISTS allsource_marks")
        yield Postgres(pool, await PostgresTable(pool).open())


async def test_a_position_only_advances_and_only_for_the_newest_claim(kept: Sqlite | Postgres) -> None:
    table = kept.table
    assert await table.claim("totals", 3, 5) is None
    with pytest.raises(PartitionLost, match="partition 3"):
        await table.claim("totals", 3, 5)
    await kept.advance(at(10, 5))
    for again in (at(10, 5), at(9, 5), at(11, 4), at(11, 6), at(11, 5, partition=4)):
        with pytest.raises(PartitionLost):
            await kept.advance(again)
    assert await table.claim("totals", 3, 6) == 10
    with pytest.raises(PartitionLost, match="handled already"):
        await kept.advance(at(11, 5))
    await kept.advance(at(11, 6))
    assert await table.claim("another", 3, 1) is None
    with pytest.raises(PartitionLost, match="partition 3"):
        await table.begin("another", 3, 0, 7)
    await table.begin("another", 3, 1, 7)
    assert await table.claim("another", 3, 2) == 7
    assert await table.claim("totals", 4, 1) is None


@pytest.mark.postgres
async def test_a_table_does_not_advance_outside_a_transaction(server: PostgresServer) -> None:
    """Otherwise the effects could be stored without the position, or twice."""
    db = sqlite3.connect(":memory:", isolation_level=None)
    sqlite = SqliteTable(db)
    await sqlite.claim("totals", 3, 1)
    with pytest.raises(InvalidRequest, match="transaction"), db:
        sqlite.advance(at(1, 1))
    with db:
        db.execute("BEGIN")
        sqlite.advance(at(1, 1))
    db.close()
    async with (
        asyncpg.create_pool(server.dsn, min_size=1, max_size=1) as pool,
        pool.acquire() as connection,
    ):
        with pytest.raises(InvalidRequest, match="transaction"):
            await PostgresTable(pool).advance(connection, at(1, 1))


@pytest.mark.postgres
async def test_effects_in_postgres_are_applied_exactly_once(server: PostgresServer) -> None:
    """Handlers fail after their transaction commits, so every event is redelivered."""
    with MemoryNode(partitions=4) as node:
        async with node.client() as client, asyncpg.create_pool(server.dsn, min_size=1, max_size=8) as pool:
            await pool.execute("DROP TABLE IF EXISTS allsource_marks")
            await pool.execute("CREATE TABLE seen (number integer)")
            table = await PostgresTable(pool).open()

            @client.consumer("totals", table=table, retry=Backoff(3, 0.001, 0.001))
            async def total(event: Event, context: Context) -> None:
                async with pool.acquire() as connection, connection.transaction():
                    await connection.execute("INSERT INTO seen VALUES ($1)", event.json())
                    await table.advance(connection, context)
                if event.json() % 3 == 0:
                    raise ValueError("after the transaction")

            running = asyncio.create_task(total.run())
            for number in range(30):
                await client.append(f"s{number}", NewEvent.json("T", number))
            seen: list[int] = []

            async def look() -> None:
                while len(seen) < 30:
                    seen[:] = [
                        row[0] for row in await pool.fetch("SELECT number FROM seen ORDER BY number")
                    ]

            looking = asyncio.create_task(look())
            await until(lambda: len(seen) >= 30)
            await looking
            total.stop()
            await running
    assert seen == list(range(30))


class BusyTable(SqliteTable):
    """A table whose database is locked for the next `left` calls."""

    left = 0

    async def claim(self, group: str, partition: int, generation: int) -> int | None:
        if self.left:
            self.left -= 1
            raise sqlite3.OperationalError("database is locked")
        return await super().claim(group, partition, generation)


async def test_a_claim_retries_database_errors_as_often_as_a_handler() -> None:
    db = sqlite3.connect(":memory:")
    table = BusyTable(db)
    handled = asyncio.Event()
    with MemoryNode(partitions=1) as node:
        async with node.client(timeout_s=60) as client:

            @client.consumer("totals", table=table, retry=Backoff(3, 0.001, 0.001))
            async def total(event: Event, context: Context) -> None:
                handled.set()
                total.stop()

            await client.append("s", NewEvent.json("T"))
            table.left = 3
            with pytest.raises(HandlerFailed, match="partition 0: OperationalError"):
                await total.run()
            table.left = 2
            await total.run()
    db.close()
    assert handled.is_set()


async def test_a_table_that_is_ahead_of_the_store_skips_nothing() -> None:
    """The store was re-created, and the database was kept."""
    db = sqlite3.connect(":memory:")
    table = SqliteTable(db)
    await table.claim("totals", 0, 1)
    await table.begin("totals", 0, 1, 9)
    with MemoryNode(partitions=1) as node:
        async with node.client(timeout_s=60) as client:

            @client.consumer("totals", table=table)
            async def total(event: Event, context: Context) -> None: ...

            await client.append("s", NewEvent.json("T"))
            with pytest.raises(HandlerFailed, match="up to position 9, and its events end at"):
                async with asyncio.timeout(60):
                    await total.run()
    db.close()


class Killed(Exception):
    """Simulates the death of a process."""


@pytest.mark.parametrize("last_word", ["the marks", "the table"])
async def test_a_group_starting_at_the_end_skips_nothing_if_its_first_member_dies(
    last_word: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The member dies during its claim, when only the table or only the marks hold the start position."""
    db = sqlite3.connect(":memory:")
    table = SqliteTable(db)
    with MemoryNode(partitions=1) as node:
        async with node.client(timeout_s=60) as client:

            async def end() -> int:
                return (await client.read_partition(0)).last_position

            async def then_killed(*arguments: Any) -> None:
                await act(*arguments)
                if last_word == "the table" or (await client.read_mark(0, mark_of_group("g"))).position:
                    raise Killed

            await client.append("s", NewEvent.json("T"))
            place, name = (client, "move_marks") if last_word == "the marks" else (table, "begin")
            act = getattr(place, name)
            monkeypatch.setattr(place, name, then_killed)
            with pytest.raises(Killed):
                await claim(client, "g", 0, table, end)
            monkeypatch.undo()
            await client.append("s", NewEvent.json("T"))
            assert (await claim(client, "g", 0, table, end)).position == 1
    db.close()


async def test_a_handler_that_advances_twice_gets_an_error() -> None:
    """Guards against endless redelivery of the event."""
    db = sqlite3.connect(":memory:")
    table = SqliteTable(db)
    with MemoryNode(partitions=1) as node:
        async with node.client(timeout_s=60) as client:

            @client.consumer("totals", table=table, retry=Backoff(2, 0.001, 0.001))
            async def total(event: Event, context: Context) -> None:
                with db:
                    table.advance(context)
                    table.advance(context)

            await client.append("s", NewEvent.json("T"))
            with pytest.raises(HandlerFailed, match="has called `advance` before"):
                async with asyncio.timeout(60):
                    await total.run()
    db.close()


async def test_advancing_twice_is_an_error_in_both_databases(kept: Sqlite | Postgres) -> None:
    await kept.table.claim("totals", 3, 1)
    first = at(10, 1)
    await kept.advance(first)
    with pytest.raises(InvalidRequest, match="before"):
        await kept.advance(first)
    with pytest.raises(PartitionLost):
        await kept.advance(first._replace(attempt=2))


async def test_a_table_of_an_earlier_version_gets_its_lineage_column(kept):
    drop = "ALTER TABLE allsource_marks DROP COLUMN lineage"
    kept.connection.execute(drop) if isinstance(kept, Sqlite) else await kept._pool.execute(drop)
    await kept.table.claim("totals", 3, 5)
    assert await kept.table.lineage("totals", 3) is None
    await kept.table.set_lineage("totals", 3, 5, "[[4, 7]]")
    await kept.table.set_lineage("totals", 3, 4, "of a former member")
    assert await kept.table.lineage("totals", 3) == "[[4, 7]]"


async def test_two_members_that_read_different_positions_cannot_claim_one_generation():
    class Delayed:
        """A member whose first write waits."""

        def __init__(self, client):
            self.read_mark, self._move_marks = client.read_mark, client.move_marks
            self.has_read, self.may_write = asyncio.Event(), asyncio.Event()

        async def move_marks(self, partition, marks):
            self.has_read.set()
            await self.may_write.wait()
            return await self._move_marks(partition, marks)

    async def begin():
        return 0

    with MemoryNode() as node:
        async with node.client() as client:
            for partition in range(20):  # repeated: the claim's random number alone rejects half the rivals
                former = await claim(client, "g", partition, None, begin)
                one, other = Delayed(client), Delayed(client)
                first = asyncio.create_task(claim(one, "g", partition, None, begin))
                await one.has_read.wait()
                await client.move_marks(partition, [(mark_of_group("g"), 5, former.generation)])
                second = asyncio.create_task(claim(other, "g", partition, None, begin))
                await other.has_read.wait()
                one.may_write.set()
                await first
                other.may_write.set()
                with pytest.raises(MarkRefused):
                    await second


async def test_a_role_that_may_not_add_the_lineage_column_needs_it_only_for_a_log_with_forks():
    class Unalterable(SqliteTable):
        async def set_lineage(self, group, partition, generation, lineage):
            raise HandlerFailed("the table needs a new column")

    with closing(sqlite3.connect(":memory:")) as connection:
        table = Unalterable(connection)
        reports = RetryReports(None, "totals", 0, 1, None)
        shared = {
            "database": Database(table, "totals"),
            "last": LastCommit(),
            "claims": SharedClaims(table),
        }
        assert (
            await RetryingTable(table, Backoff(), Release("totals"), (), reports, **shared).claim(
                "totals", 0, 1
            )
            is None
        )
        with pytest.raises(HandlerFailed):
            await RetryingTable(
                table, Backoff(), Release("totals"), (Fork(4, 7),), reports, **shared
            ).claim("totals", 0, 2)
