"""A schema of release 0.3 gets the tables of labels when its owner opens it, and works until then."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from allsource.storage.model.errors import StorageFault
from allsource.storage.model.events import NewEvent
from allsource.storage.repository import open_repository
from tests.releases.builds import FORMAT_3, build_of
from tests.storage.postgres_server import PostgresServer
from tests.support.postgres import open_postgres, sql

pytestmark = pytest.mark.long

APPEND = """
import asyncio, sys
from allsource.storage.model.events import NewEvent
from allsource.storage.repository import open_repository

async def main():
    async with open_repository(sys.argv[1]) as events:
        await events.append("s", NewEvent.json("T"))

asyncio.run(main())
"""
OPEN_AS_NODE = """
import sys
from allsource.storage.postgres.storage import PostgresStorage
from allsource.storage.postgres.target import parse_target

PostgresStorage(parse_target(sys.argv[1]), cluster_id="c", node_id="n", partition_count=2).close()
"""


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    with PostgresServer() as server:
        yield server


@pytest.mark.postgres
def test_a_node_reports_format_3_until_its_schema_has_the_tables_of_labels(server: PostgresServer) -> None:
    owner = f"{server.dsn}&schema=node"
    build_of(FORMAT_3).run("-c", OPEN_AS_NODE, owner)
    server.psql(
        "CREATE ROLE runner LOGIN; GRANT USAGE ON SCHEMA node TO runner;"
        " GRANT ALL ON ALL TABLES IN SCHEMA node TO runner;"
    )
    for url, log_format in ((owner.replace("postgres@", "runner@"), 3), (owner, 5)):
        with closing(open_postgres(url, cluster_id="c", node_id="n", partition_count=2)) as storage:
            assert (storage.log_format_max, list(storage.verify(0))) == (log_format, [])


@pytest.mark.postgres
async def test_a_role_that_cannot_add_the_tables_of_labels_keeps_working(server: PostgresServer) -> None:
    owner = f"{server.dsn}&schema=old"
    build_of(FORMAT_3).run("-c", APPEND, owner)
    server.psql(
        "CREATE ROLE guest LOGIN; GRANT USAGE ON SCHEMA old TO guest;"
        " GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA old TO guest;"
    )
    async with open_repository(owner.replace("postgres@", "guest@")) as guest:
        event = NewEvent.json("T")
        await guest.append("s", event)
        assert (await guest.append("s", event)).duplicate
        with pytest.raises(StorageFault, match="owner"):
            await guest.append("s", NewEvent.json("T"), labels=["x"])
        assert len(await guest.read_stream("s")) == 2
        async with open_repository(owner) as events:
            await events.append("s", NewEvent.json("T"), labels=["x"])
        assert (await guest.read_stream("s"))[-1].labels == ("x",)
        await guest.append("s", NewEvent.json("T"), labels=["y"])
    assert sql(owner, "SELECT count(*) FROM event_labels") == 2
