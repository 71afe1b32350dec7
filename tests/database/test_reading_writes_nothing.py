"""Reading commands and calls leave a database as it is, and so do idle clients on a logical replica."""

import asyncio
import re
import shlex
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import asyncpg
import pytest

from allsource import (
    Client,
    Match,
    NewEvent,
    PostgresTable,
    RetentionPolicy,
    StorageFault,
    Timer,
    Unavailable,
    open_repository,
)
from allsource.cli.app import run
from allsource.cli.database_rules import ONLY_READ
from allsource.client.calls import RetryAction
from allsource.client.client import without_maintenance
from allsource.client.reads import ClientReads
from allsource.outbox import Outbox
from allsource.outbox.schema import CREATE
from allsource.typed import Aggregate, EventTypes, Typed
from tests.storage.postgres_server import DEADLINE_S, PostgresServer
from tests.support.cursors import cursor_after
from tests.support.store_repository import StoreRepository

pytestmark = pytest.mark.postgres

STREAM = "order-{t}"
COMMANDS = [
    *("status", "streams", "timers", "tail", "export -", "find --label ada", "retention list"),
    *(f"read {STREAM}", f"why {STREAM} 1", f"groups stream {STREAM}", "groups list"),
    *(f"groups {verb} model" for verb in ("show", "parked", "discarded", "wait")),
    *(f"{line} --dry-run" for line in ("scavenge", "erase --label ada", "retention set a --max-count 1")),
    *(f"{line} --dry-run" for line in ("delete --prefix order-", f"truncate {STREAM} --before 2")),
    *(f"groups {line} --dry-run" for line in ("reset model --to start", "delete model")),
]
CALLS = {
    **dict.fromkeys(["read_stream", "stream_info", "stream", "timers"], (STREAM,)),
    **dict.fromkeys(["scan", "scan_pages", "scan_timers", "list_streams"], ()),
    **dict.fromkeys(["retention", "is_retention_suspended", "cluster"], ()),
    **dict.fromkeys(["read_partition", "partition_stats"], (0,)),
    "read_tag": ("t",),
    "find": (["ada"],),
    "read_mark": (0, "m"),
    "lookup": (STREAM, [bytes(range(16))]),
}
MANUAL = Path(__file__).parents[2] / "docs/operating/postgresql-outages.md"
types = EventTypes()


@types.register("Placed")
@dataclass
class Placed:
    pass


@dataclass
class Order:
    events: int = 0


async def until(server, condition, database="postgres"):
    async with asyncio.timeout(DEADLINE_S):
        while server.psql(f"\\c {database}\nSELECT {condition}").strip() != "t":  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@asynccontextmanager
async def read_model(client, url):
    async with asyncpg.create_pool(url, min_size=0, max_size=2) as pool:
        table = await PostgresTable(pool).open()

        @client.consumer("model", prefix="order-", table=table)
        async def model(event, context):
            async with pool.acquire() as connection, connection.transaction():
                await table.advance(connection, context)
                await connection.execute("INSERT INTO handled VALUES ($1)", event.version)

        running = asyncio.create_task(model.run())
        try:
            yield
        finally:
            model.stop()
            await running


@pytest.fixture
async def server(few_partitions):
    """Its store has a read model, an expired event and an overdue timer."""
    with PostgresServer(wal_level="logical", autovacuum="off", wal_retrieve_retry_interval="100") as server:
        server.psql("CREATE TABLE handled (version integer PRIMARY KEY)")
        async with command_client(server.dsn) as client, read_model(client, server.dsn):
            await client.append(STREAM, [types.to_event(Placed()) for _ in range(2)], labels=["ada"])
            timer = Timer("reminder", datetime(2020, 1, 1, tzinfo=UTC), NewEvent.json("Reminded"))
            await client.append("cart-1", [], timers=[timer])
            await client.set_retention([RetentionPolicy("order-", max_count=1)])
            await until(server, "count(*) = 2 FROM handled")
        yield server


ANY_SERVER = "&target_session_attrs=prefer-standby"


def command_client(url):
    return without_maintenance(Client(url, timeout_s=DEADLINE_S))


def next_transaction(server):
    """Every write takes a transaction id, even one that is rolled back."""
    return server.psql("SELECT pg_snapshot_xmax(pg_current_snapshot())")


async def call_one(store, name, arguments):
    result = getattr(store, name)(*arguments)
    _ = [each async for each in result] if hasattr(result, "__aiter__") else await result


async def call_everything(client):
    for name, arguments in CALLS.items():
        await call_one(client, name, arguments)
    await client.group("model").state()
    await client.erase_by_label(["ada"], dry_run=True)
    async with client.subscribe(stream=STREAM) as subscription:
        await anext(aiter(subscription))


async def load_with_a_snapshot_due(client):
    orders = Aggregate(
        Typed(client, types), Order, lambda order, _: Order(order.events + 1), schema_version=1, every=1
    )
    async with asyncio.timeout(DEADLINE_S / 2):  # retries would last until the client's deadline
        assert (await orders.load(STREAM)).state == Order(events=2)


async def add_to_outbox(url, stream):
    async with asyncpg.create_pool(url, min_size=0) as pool, pool.acquire() as connection:
        await Outbox().create_async(connection)
        await Outbox().append_async(connection, stream, NewEvent.json("Noted"))


@pytest.mark.completeness
def test_the_lists_are_complete():
    assert all(any(line.startswith(name) for line in COMMANDS) for name in ONLY_READ)
    assert {name for name in vars(ClientReads) if name[0] != "_"} <= {*CALLS, "subscribe"}


def test_no_reading_command_or_call_writes_even_after_a_restore(server, capsys):
    server.psql(
        f"{server.dump('allsource')}\nCREATE ROLE reader LOGIN IN ROLE pg_read_all_data;"
        " ALTER ROLE reader SET default_transaction_read_only = on"
    )
    server.psql(";".join(CREATE["postgresql"]))
    reader, before = server.dsn.replace("postgres@", "reader@"), next_transaction(server)
    for url in (server.dsn, reader):
        assert run(["outbox", "list", url]) == 0
        for line in COMMANDS:
            status = run([*shlex.split(line), "--node", url, "--timeout", "60"])
            printed = "".join(capsys.readouterr())
            assert (status, next_transaction(server)) == (0, before), f"{line}: {printed}"
            assert "suspended" in printed or line not in ("status", "retention list")

    async def call(client):
        async with client:
            opened = next_transaction(server)
            await call_everything(client)
            assert await client.is_retention_suspended()
        assert next_transaction(server) == opened

    asyncio.run(call(Client(reader, timeout_s=DEADLINE_S)))
    asyncio.run(call(command_client(server.dsn)))


def test_the_dry_run_of_a_rebuild_writes_nothing_after_a_restore(server, monkeypatch):
    async def unused(*_):
        raise AssertionError

    async def model():
        async with asyncpg.create_pool(server.dsn, min_size=0) as pool:
            client = Client(server.dsn, timeout_s=DEADLINE_S)
            yield client.consumer("model", prefix="order-", table=PostgresTable(pool))(unused)

    monkeypatch.setitem(sys.modules, "dry_shop", SimpleNamespace(model=model, clear=unused))
    monkeypatch.setattr(sys, "path", [*sys.path])
    server.psql(server.dump("allsource"))
    before = next_transaction(server)
    assert run(["rebuild", "dry_shop:model", "--clear", "dry_shop:clear", "--dry-run"]) == 0
    assert next_transaction(server) == before


async def test_an_erasure_without_the_privilege_fails_definitely(server):
    server.psql("CREATE ROLE reader LOGIN IN ROLE pg_read_all_data")
    async with Client(server.dsn.replace("postgres@", "reader@"), timeout_s=DEADLINE_S) as client:
        with pytest.raises(StorageFault, match="permission denied"):
            await client.erase_by_label(["ada"])


async def test_a_client_reads_a_physical_standby(server, caplog):
    with server.standby() as standby:
        async with Client(standby.dsn + ANY_SERVER, timeout_s=DEADLINE_S) as client:
            await call_everything(client)
            await load_with_a_snapshot_due(client)
        assert "scavenging failed" not in caplog.text
        async with StoreRepository(standby.dsn, maintains=False, only_reads=True) as store:
            assert "standby" in await store.why_read_only()


def test_a_command_reads_a_standby_only_if_it_may_be_stale(server, capsys, monkeypatch, tmp_path):
    monkeypatch.setattr("allsource.database.serving.judge", lambda *_: RetryAction.SETTLE)
    with server.standby() as standby:
        for line in ("status", f"read {STREAM} --local"):
            assert run([*line.split(), "--node", standby.dsn, "--timeout", "60s"]) == 0
        for line in ("export -", f"export {tmp_path}/out --format parquet", "read --prefix o"):
            assert run([*line.split(), "--node", standby.dsn, "--timeout", "60s"]) != 0
            assert "is on a standby" in capsys.readouterr().err
            assert run([*line.split(), "--node", standby.dsn + ANY_SERVER, "--timeout", "60s"]) == 0


async def test_only_a_local_read_is_stale_on_a_standby(server, monkeypatch):
    monkeypatch.setattr("allsource.database.serving.judge", lambda *_: RetryAction.SETTLE)
    with server.standby() as standby:
        async with (
            Client(standby.dsn, timeout_s=DEADLINE_S) as client,
            open_repository(standby.dsn) as plain,
        ):
            for store in (client, plain):
                for name, arguments in {**CALLS, "read_stream": ["missing"]}.items():
                    if name != "cluster" and hasattr(store, name):
                        with pytest.raises(Unavailable, match=r"standby.*local"):
                            await call_one(store, name, arguments)
                assert (await store.stream_info(STREAM, consistency="local")).current_version == 2
                await store.read_stream(STREAM, consistency="local", timeout_s=DEADLINE_S)
                await store.read_tag("t", query=Match(), consistency="local")
                async with store.subscribe(stream=STREAM) as subscription:
                    await anext(aiter(subscription))
            standby.psql("SELECT pg_promote()")
            for store in (client, plain):
                assert (await store.stream_info(STREAM)).current_version == 2


async def test_an_upgrade_by_logical_replication_keeps_read_models_and_cursors(server):
    green = server.dsn.replace("/postgres?", "/green?")
    await add_to_outbox(server.dsn, "earlier")
    server.psql(f"CREATE DATABASE green;\n\\c green\n{server._run('pg_dump', '--schema-only', server.dsn)}")
    server.psql(
        "CREATE PUBLICATION blue FOR ALL TABLES;"
        " SELECT pg_create_logical_replication_slot('up', 'pgoutput');"
        f"\n\\c green\nCREATE SUBSCRIPTION up CONNECTION '{server.dsn}' PUBLICATION blue"
        " WITH (create_slot = false)"
    )
    await until(server, "bool_and(srsubstate IN ('r', 's')) FROM pg_subscription_rel", "green")
    async with Client(green + ANY_SERVER, timeout_s=DEADLINE_S) as client:
        await call_everything(client)
        await load_with_a_snapshot_due(client)
        async with StoreRepository(green, maintains=False) as store:
            assert await store.why_read_only() == "it is a logical replica"
            with pytest.raises(Unavailable):
                await store.move_marks(0, [("claim", 1, 1)])
            with pytest.raises(Unavailable, match="ALTER SUBSCRIPTION"):
                await store.append(STREAM, NewEvent.json("Early"))
        for table in ("meta", "events", "timers"):
            rows = f"SELECT t::text FROM allsource.{table} t ORDER BY 1"
            assert server.psql(f"\\c green\n{rows}") == server.psql(rows)

        async with command_client(server.dsn) as blue, read_model(blue, server.dsn):
            await blue.append(STREAM, NewEvent.json("Paid"))
            async with blue.subscribe(stream=STREAM) as subscription:
                await anext(event async for event in subscription if event.type == "Paid")
            await until(server, "count(*) = 3 FROM handled")
        server.psql("INSERT INTO handled VALUES (0)")  # the last commit
        await until(server, "count(*) = 4 FROM handled", "green")

        has_fired = "count(*) = 1 FROM allsource.events WHERE event_type = 'Reminded'"
        server.psql("\\c green\nALTER SUBSCRIPTION up DISABLE")
        await client.append(STREAM, NewEvent.json("Shipped"))
        async with (
            read_model(client, green),
            client.subscribe(stream=STREAM, after=cursor_after(subscription)) as rest,
        ):
            assert (await anext(aiter(rest))).type == "Shipped"
            await until(server, "count(*) = 5 FROM handled", "green")
        await client.resume_retention()
        await until(server, has_fired, "green")

    (advance_sequence,) = re.findall(r"`(SELECT setval.*)`", MANUAL.read_text())
    server.psql(f"\\c green\n{advance_sequence}")
    await add_to_outbox(green, "later")
    waiting = server.psql("\\c green\nSELECT stream FROM allsource_outbox ORDER BY id")
    assert waiting.split() == ["earlier", "later"]


async def test_a_crash_that_loses_nothing_logs_one_line(server, caplog):
    caplog.set_level("INFO")
    async with command_client(server.dsn) as client, read_model(client, server.dsn):
        await client.append(STREAM, NewEvent.json("Paid"))
        await until(server, "count(*) = 3 FROM handled")
        await asyncio.to_thread(server.restart)
        await client.append(STREAM, NewEvent.json("Shipped"))
        await until(server, "count(*) = 4 FROM handled")
    words = "restore", "history", "force", "cluster"
    (line,) = [message for message in caplog.messages if any(word in message for word in words)]
    assert "crash" in line
