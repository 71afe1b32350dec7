"""A node on PostgreSQL notices that its schema is a copy (rule 132)."""

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import timedelta

import pytest

from allsource import AllsourceError, NewEvent, Timer
from allsource.cli.database import suspend
from allsource.config.schema import StorageSettings
from allsource.storage.model.errors import DirectoryInUse
from allsource.storage.postgres.storage import PostgresStorage
from allsource.storage.postgres.target import parse_target
from tests.storage.postgres_server import DEADLINE_S
from tests.support.cursors import check_cursors, cursors, write
from tests.support.nodes import Nodes, settings_in

pytestmark = pytest.mark.postgres

TIMEOUT = Timer("timeout", timedelta(hours=1), NewEvent.json("TimedOut"))


@pytest.fixture
def dsn(server):
    server.psql("DROP DATABASE IF EXISTS shop WITH (FORCE); CREATE DATABASE shop")
    return server.dsn.replace("/postgres?", "/shop?")


@pytest.fixture
def nodes(tmp_path, dsn):
    storage = StorageSettings(backend="postgres", dsn=dsn)
    return Nodes(replace(settings_in(tmp_path, 1, partitions=1), storage=storage))


@asynccontextmanager
async def started(nodes):
    await nodes.start()
    try:
        await nodes.ready()
        async with nodes.client() as client:
            yield client
    finally:
        await nodes.stop()


async def until_suspended(client):
    async with asyncio.timeout(DEADLINE_S):
        while not await client.is_retention_suspended():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_a_database_that_is_put_back_from_a_template_is_a_restore(server, nodes):
    async with started(nodes) as client:
        await client.append("order-1", [], timers=[TIMEOUT])
        await write(client.append, "old", 2)
        kept = await cursors(client)
    server.psql("CREATE DATABASE saved TEMPLATE shop")
    async with started(nodes) as client:
        await write(client.append, "lost", 2)
        lost = await cursors(client)
    server.psql("DROP DATABASE shop WITH (FORCE); CREATE DATABASE shop TEMPLATE saved")
    async with started(nodes) as client:
        await write(client.append, "new", 3)
        await until_suspended(client)  # its record moves the partition's end
        await check_cursors(client, kept, lost)


async def test_the_command_suspends_only_a_stopped_node(nodes, dsn):
    url = f"{dsn}&schema=allsource_n1"
    async with started(nodes) as client:
        await client.append("order-1", [], timers=[TIMEOUT])
        with pytest.raises(DirectoryInUse):
            await suspend(url)
    await suspend(url)
    async with started(nodes) as client:
        await until_suspended(client)


def test_a_running_node_writes_nothing_to_a_restored_dump(server):
    storage = PostgresStorage(
        parse_target(server.dsn, "allsource_n1"), cluster_id="c", node_id="n1", partition_count=1
    )
    try:
        storage.put_meta({"before": b"1"})
        server.psql(f"BEGIN; {server.dump('allsource_n1')}\nCOMMIT")
        with pytest.raises(AllsourceError, match="replaced with a copy"):
            storage.put_meta({"after": b"1"})
    finally:
        with suppress(AllsourceError):
            storage.close()
    assert server.psql("SELECT name FROM allsource_n1.meta WHERE name IN ('before', 'after')") == "before\n"
