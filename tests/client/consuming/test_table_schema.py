"""Workers open their table together, and with a role that may not create it."""

import asyncio
import sqlite3
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import asyncpg
import pytest

from allsource.client import HandlerFailed, PostgresTable, SqliteTable
from allsource.storage.model.errors import StorageFault
from tests.storage.postgres_server import PostgresServer

pytestmark = pytest.mark.postgres

WITHOUT_LINEAGE = """
    CREATE TABLE allsource_marks (name text, partition integer, position bigint, generation bigint,
                                  PRIMARY KEY (name, partition))
"""


@pytest.fixture
async def admin(server: PostgresServer) -> AsyncIterator[Any]:
    async with asyncpg.create_pool(server.dsn, min_size=4, max_size=4) as pool:
        await pool.execute("DROP TABLE IF EXISTS allsource_marks")
        yield pool


@pytest.fixture
async def worker(server: PostgresServer, admin: Any) -> AsyncIterator[Any]:
    """A pool of a role that may create nothing."""
    await admin.execute(
        "DROP ROLE IF EXISTS worker; CREATE ROLE worker LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC"
    )
    async with asyncpg.create_pool(server.dsn, user="worker", min_size=1, max_size=1) as pool:
        yield pool


async def test_a_worker_that_loses_the_race_to_create_the_table_opens_it(admin: Any) -> None:
    async with admin.acquire() as winner, winner.transaction():
        await PostgresTable(winner).open()
        losers = [asyncio.create_task(PostgresTable(admin).open()) for _ in range(2)]
        while await admin.fetchval("SELECT count(*) FROM pg_locks WHERE NOT granted") < 2:
            assert not any(loser.done() for loser in losers)
    for partition, table in enumerate(await asyncio.gather(*losers)):
        assert await table.claim("totals", partition, 1) is None


async def test_a_role_without_create_is_told_the_sql_and_then_opens(admin: Any, worker: Any) -> None:
    with pytest.raises(StorageFault) as refused:
        await PostgresTable(worker).open()
    assert refused.value.details["sql"] in refused.value.message
    await admin.execute(refused.value.details["sql"])
    table = await PostgresTable(worker).open()
    assert await table.claim("totals", 0, 1) is None
    await table.set_lineage("totals", 0, 1, "[]")


async def test_a_role_that_may_not_add_a_column_is_told_the_sql(admin: Any, worker: Any) -> None:
    await admin.execute(f"{WITHOUT_LINEAGE}; GRANT SELECT, INSERT, UPDATE ON allsource_marks TO worker")
    table = await PostgresTable(worker).open()
    await table.claim("totals", 0, 1)
    with pytest.raises(HandlerFailed) as refused:
        await table.set_lineage("totals", 0, 1, "[]")
    await admin.execute(refused.value.details["sql"])
    await table.set_lineage("totals", 0, 1, "[]")
    assert await table.lineage("totals", 0) == "[]"


async def test_a_table_later_in_the_search_path_is_not_shared(server: PostgresServer, admin: Any) -> None:
    await (await PostgresTable(admin).open()).claim("totals", 0, 5)
    await admin.execute("CREATE SCHEMA own")
    settings = {"search_path": "own, public"}
    async with asyncpg.create_pool(server.dsn, min_size=1, max_size=1, server_settings=settings) as pool:
        assert await (await PostgresTable(pool).open()).claim("totals", 0, 1) is None


def test_sqlite_workers_create_the_table_and_add_a_column_together(tmp_path: Path) -> None:
    together = threading.Barrier(4, timeout=60)

    class Racing(sqlite3.Connection):
        def execute(self, sql: str, *arguments: Any) -> Any:
            if sql.lstrip().startswith("CREATE"):
                together.wait()
            return super().execute(sql, *arguments)

    async def racing(value: Any, *statement: Any) -> Any:
        if statement[0].lstrip().startswith("ALTER"):  # before the table takes the file's lock
            together.wait()
        return await value(*statement)

    async def work(path: Path, partition: int) -> str | None:
        with closing(sqlite3.connect(path, timeout=60, factory=Racing)) as db:
            table = SqliteTable(db)
            vars(table._sql_driver)["value"] = partial(racing, table._sql_driver.value)
            await table.claim("totals", partition, 1)
            await table.set_lineage("totals", partition, 1, "[]")
            return await table.lineage("totals", partition)

    with closing(sqlite3.connect(tmp_path / "old.db")) as db:
        db.execute(WITHOUT_LINEAGE)
    for path in (tmp_path / "new.db", tmp_path / "old.db"):
        with ThreadPoolExecutor(4) as threads:
            assert list(threads.map(asyncio.run, [work(path, n) for n in range(4)])) == ["[]"] * 4
