"""Release 0.3 opens a store of this version until it gets its first label. Released clients read on."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from allsource.storage.model.errors import StorageFault
from allsource.storage.model.events import NewEvent
from allsource.storage.repository import open_repository
from allsource.testing.node import MemoryNode
from tests.releases.builds import FORMAT_2, FORMAT_3, build_of
from tests.storage.postgres_server import PostgresServer
from tests.support.postgres import open_postgres, sql

pytestmark = pytest.mark.long

APPEND = """
import asyncio, sys
from allsource.storage.model.errors import FormatTooNew
from allsource.storage.model.events import NewEvent
from allsource.storage.repository import open_repository

async def main():
    try:
        async with open_repository(sys.argv[1]) as events:
            await events.append("s", NewEvent.json("T"))
            print(len(await events.read_stream("s")))
    except FormatTooNew as error:
        print(error.code)

asyncio.run(main())
"""
OPEN_AS_NODE = """
import sys
from allsource.storage.postgres.storage import PostgresStorage
from allsource.storage.postgres.target import parse_target

PostgresStorage(parse_target(sys.argv[1]), cluster_id="c", node_id="n", partition_count=2).close()
"""


def released_appends(address: str) -> str:
    return build_of(FORMAT_3).run("-c", APPEND, address).strip()


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    with PostgresServer() as server:
        yield server


@pytest.fixture(params=["rocksdb", pytest.param("postgres", marks=pytest.mark.postgres)])
def address(request: pytest.FixtureRequest, tmp_path) -> str:
    return f"rocksdb://{tmp_path}" if request.param == "rocksdb" else request.getfixturevalue("server").dsn


async def test_the_first_label_excludes_release_0_3(address: str) -> None:
    assert released_appends(address) == "1"
    async with open_repository(address) as events:
        await events.append("s", NewEvent.json("T"))
    assert released_appends(address) == "3"
    async with open_repository(address) as events:
        await events.append("s", NewEvent.json("T"), labels=["x"])
    assert released_appends(address) == "format_too_new"
    async with open_repository(address) as events:
        await events.truncate("s", 3)
    async with open_repository(address) as events:
        assert [event.labels for event in await events.read_stream("s")] == [(), ("x",)]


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
    assert released_appends(owner) == "1"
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


READ = """
import asyncio, sys
from allsource.client import Client

async def main():
    async with Client(sys.argv[1], secret=sys.argv[2], timeout_s=60) as client:
        stream, tag = await client.read_stream("s{t}"), await client.read_tag("t")
        scanned = [event async for event in client.scan()]
        async with client.subscribe() as subscription:
            delivered = await anext(aiter(subscription))
        print(*[event.json() for event in (*stream.events, *tag.events, *scanned, delivered)])

asyncio.run(main())
"""


@pytest.mark.parametrize("release", [FORMAT_2, FORMAT_3])
def test_a_released_client_reads_labelled_events(release: str) -> None:
    with MemoryNode() as node, node.blocking_client() as client:
        client.append("s{t}", NewEvent.json("T", 7), labels=["x"])
        assert build_of(release).run("-c", READ, node.address, node.secret).split() == ["7"] * 4
