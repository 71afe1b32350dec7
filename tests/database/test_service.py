"""The contract "One database" in docs/guarantees.md, and the bounds of a client on a database.

Rule 2 is in `test_client_contracts` and `test_like_a_node`, rule 7 in `test_lost_commits`, and rules 4 and
9 in integration/test_billing.py. tests/storage/postgres has retention and a frozen writer.
"""

import asyncio
import threading
from contextlib import ExitStack, asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import get_args

import asyncpg
import pytest
import sqlalchemy as sa
import time_machine
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from opentelemetry.sdk.trace import TracerProvider

from allsource.client import (
    BlockingClient,
    Client,
    ConnectionRefused,
    InvalidRequest,
    NewEvent,
    OutcomeUnknown,
    Timer,
    Unavailable,
)
from allsource.client.arguments import database_of
from allsource.client.client import without_maintenance
from allsource.client.paging import abandon
from allsource.cluster.protocol import requests
from allsource.database import long_polls, service
from allsource.database.store import Store
from allsource.outbox import include_name
from allsource.repository import open_repository
from allsource.storage.model.errors import Overloaded, StorageFault
from allsource.storage.model.partition import partition_of
from allsource.storage.postgres import engine, listings, pages
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.migrate import take_turn
from allsource.storage.postgres.pool import Pool
from allsource.storage.postgres.searching import PAGE_BYTES
from allsource.storage.postgres.target import parse_target
from tests.client.consuming.members import running
from tests.outbox.shop import Shop, types_of
from tests.storage.postgres_proxies import pgbouncer
from tests.storage.postgres_server import LossyProxy
from tests.support.postgres import sql, wait_for
from tests.waiting import DEADLINE_S, until


@pytest.fixture
async def client(own_url):
    async with Client(own_url, timeout_s=60) as client:
        yield client


@asynccontextmanager
async def locked(url, stream):
    """Hold the lock of a stream's partition, as another process's append does."""
    connection = await connect(parse_target(url))
    try:
        await connection.execute(
            f"BEGIN; SELECT FROM partitions WHERE partition_id = {partition_of(stream)} FOR UPDATE"
        )
        yield
    finally:
        await connection.close()


@pytest.mark.completeness
def test_every_kind_of_read_is_served():
    own_paths = {
        *get_args(requests.PageRead),
        requests.ReadMark,
        requests.ListStreams,
        requests.GroupHeartbeat,
    }
    assert {*engine._READS, *service.STORE_READS, *own_paths} >= {
        *get_args(requests.ReadRequest),
        requests.DescribeCluster,
    }


@pytest.mark.parametrize(
    "url", ["postgresql://a:1,b:2/shop", "postgres+psycopg:///shop", "host=a,b dbname=x"]
)
def test_a_connection_string_may_have_been_split_at_its_commas(url):
    assert database_of(url) == database_of(url.split(",")) == url


def test_a_node_may_be_named_postgres():
    assert Client(["postgres:7101", "postgresql:7101"], secret="s")._seeds[0] == ("postgres", 7101)


async def test_a_wrong_address_is_an_error_without_the_password(postgres_server):
    with pytest.raises(InvalidRequest, match="pool_size") as invalid:
        Client("postgresql://app:hunter2@127.0.0.1/shop?pool_size=many")
    before = set(threading.enumerate())
    with pytest.raises(ConnectionRefused, match="missing") as refused:
        await Client(postgres_server.dsn.replace("@/postgres", ":hunter2@/missing"), timeout_s=60).open()
    assert "hunter2" not in f"{invalid.value} {refused.value}"
    await until(lambda: set(threading.enumerate()) <= before)


def test_the_password_of_another_kind_of_url_is_not_shown():
    with pytest.raises(InvalidRequest) as invalid:
        Client("postgis://app:hunter2@127.0.0.1/shop")
    assert "hunter2" not in str(invalid.value)


async def test_the_store_and_the_applications_tables_stay_apart(postgres_server):
    postgres_server.psql("CREATE ROLE allsource LOGIN; CREATE DATABASE apart OWNER allsource")
    url = postgres_server.dsn.replace("postgres@/postgres", "allsource@/apart")
    with pytest.raises(ConnectionRefused, match="search path") as refused:
        await Client(url, timeout_s=60).open()
    sql(url, "CREATE SCHEMA allsource")
    with pytest.raises(ConnectionRefused, match="search path"):
        await Client(url, timeout_s=60).open()
    sql(url, refused.value.message.partition("run: ")[2])
    engine = sa.create_engine(url.replace(":", "+psycopg:", 1), poolclass=sa.NullPool)
    async with Client(url, timeout_s=60):
        with engine.connect() as connection:
            options = {"include_schemas": True, "include_name": include_name}
            assert (
                compare_metadata(MigrationContext.configure(connection, opts=options), sa.MetaData()) == []
            )


async def test_an_event_ends_only_the_long_polls_that_select_it(client, monkeypatch):
    reads, page_of = [], pages.page_of
    monkeypatch.setattr(
        pages,
        "page_of",
        lambda store, read, **options: reads.append(read) or page_of(store, read, **options),
    )
    monkeypatch.setattr(long_polls, "PASSED_OVER_S", 600)
    waits = {"local": True, "waits": True}
    wanted, *others = [
        *[requests.ReadPartition(partition_of("{t}"), 1, types=(kind,), **waits) for kind in "TU"],
        *[requests.ReadStream(f"{{t}}{number}", 1, **waits) for number in range(20)],
    ]
    calls = [await client._start(read, 600) for read in (wanted, *others)]
    await until(lambda: len(client._dispatcher._service._polls._waiters) == len(calls))
    await client.append("{t}s", NewEvent.json("T"))
    assert len((await calls[0].future).events()) == 1
    assert not reads
    assert not any(call.future.done() for call in calls[1:])
    abandon(calls)


async def test_a_dump_from_before_the_first_deletion_is_restored_in_place(postgres_server, own_url):
    async with Client(own_url, timeout_s=60) as client:
        await client.append("s", NewEvent.json("T"))
        dump = postgres_server._run(
            "pg_dump", "-c", "-n", parse_target(own_url).schema, postgres_server.dsn
        )
        await client.delete("s")
    postgres_server.psql(dump)
    async with Client(own_url, timeout_s=60) as client:
        assert await types_of(client, "s") == ["T"]


async def test_a_process_that_freezes_while_it_opens_does_not_block_others(own_url, monkeypatch):
    monkeypatch.setattr(Store, "_frozen_s", 1)
    frozen = await connect(target := parse_target(own_url))
    await frozen.execute("BEGIN")
    await take_turn(frozen, target, 1)
    await frozen.prepare("SELECT", name="")  # no timeout of the server covers the wait for Bind
    async with asyncio.timeout(DEADLINE_S), Client(own_url, timeout_s=60):
        await until(frozen.is_closed)


async def test_one_pass_lists_the_timers_of_all_partitions(client, monkeypatch):
    for stream in "abc":
        await client.append(stream, [], timers=[Timer("t", timedelta(days=1), NewEvent.json("Due"))])
    reads, send = [], client._send
    monkeypatch.setattr(listings, "PAGE_BYTES", 1)
    monkeypatch.setattr(client, "_send", lambda read: reads.append(read.after) or send(read))
    assert [timer.stream async for timer in client.scan_timers()] == ["a", "b", "c"]
    assert reads == ["", "a", "b", "c"]


async def test_an_instrumented_driver_starts_no_trace_for_a_statement(client, monkeypatch):
    tracer, fetch, are_recorded = TracerProvider().get_tracer("driver"), asyncpg.Connection.fetch, set()

    async def instrumented(*arguments, **options):
        with tracer.start_as_current_span("SELECT") as span:
            are_recorded.add(span.is_recording())
            return await fetch(*arguments, **options)

    monkeypatch.setattr(
        asyncpg.pool.PoolConnectionProxy, "fetch", lambda self, *given: instrumented(self._con, *given)
    )
    await client.read_mark(0, "m")
    assert are_recorded == {False}


async def test_a_repository_shares_the_events_of_a_client(own_url, client):
    await client.append("order-1", NewEvent.json("OrderPlaced"), "no_stream")
    async with open_repository(own_url) as repository:
        await repository.append("order-1", NewEvent.json("OrderPaid"), 1)
    assert await types_of(client, "order-1") == ["OrderPlaced", "OrderPaid"]


async def test_timers_fire_while_an_application_has_a_client_open(own_url):
    async with without_maintenance(Client(own_url, timeout_s=60)) as command:
        await command.append("s", [], timers=[Timer("t", timedelta(0), NewEvent.json("Due"))])
        assert [timer.name async for timer in command.scan_timers()] == ["t"]
        async with command.subscribe(stream="s") as events, Client(own_url), asyncio.timeout(DEADLINE_S):
            assert (await anext(aiter(events))).type == "Due"


async def test_the_writers_clock_dates_an_event(client):
    with time_machine.travel(datetime(2001, 2, 3, tzinfo=UTC)):
        await client.append("s", NewEvent.json("T"))
    assert (await client.read_stream("s")).events[0].timestamp.year == 2001


async def test_calls_wait_out_a_crash_of_the_server(client, postgres_server):
    await client.append("s", NewEvent.json("Before"))
    postgres_server.stop(gently=False)
    try:
        with pytest.raises(Unavailable):
            await client.read_stream("s", timeout_s=0.1)
        appending = asyncio.create_task(client.append("s", NewEvent.json("After"), 1))
        await asyncio.sleep(0)
    finally:
        postgres_server.start()
    await appending
    assert await types_of(client, "s") == ["Before", "After"]


async def test_an_append_whose_commit_gets_no_response_is_stored_once(own_url):
    async with LossyProxy(own_url) as proxy, without_maintenance(Client(proxy.url, timeout_s=60)) as client:
        await client.append("s", NewEvent.json("A"))
        proxy.swallow_answer_to(b"swallowed")
        assert not (await client.append("s", NewEvent.json("B", "swallowed"))).duplicate
        assert await types_of(client, "s") == ["A", "B"]


@pytest.mark.parametrize("is_pooled", [False, True])
async def test_a_small_server_is_enough(postgres_server, own_url, is_pooled):
    """The owner of an empty schema, with two connections, or a pooler in transaction mode."""
    name, handled = parse_target(own_url).schema, []
    postgres_server.psql(f"CREATE ROLE {name} LOGIN; CREATE SCHEMA AUTHORIZATION {name}")
    postgres_server.psql(f"ALTER ROLE {name} SET search_path = public")
    with ExitStack() as stack:
        url = own_url.replace("postgres@", f"{name}@")
        if is_pooled:
            url = f"{stack.enter_context(pgbouncer(postgres_server, 'transaction'))}&schema={name}"
        async with Client(f"{url}&pool_size=2", timeout_s=60) as client:

            @client.consumer("g")
            async def handle(event, context):
                handled.append(event.json())

            async with running(handle):
                await asyncio.gather(*[client.append(f"s{n}", NewEvent.json("T", n)) for n in range(40)])
                await until(lambda: len(handled) >= 40)
            assert sorted(handled) == list(range(40))
            await client.erase("s0")
            if not is_pooled:
                assert sql(own_url, f"SELECT count(*) FROM pg_stat_activity WHERE usename = '{name}'") == 2
                sql(own_url, f"REVOKE INSERT ON events FROM {name}")
                with pytest.raises(StorageFault, match="permission denied"):
                    await client.append("s0", NewEvent.json("T"))


async def test_a_blocked_event_loop_holds_no_lock(client, own_url, monkeypatch):
    has_lock, is_blocked, commit = threading.Event(), threading.Event(), Pool._commit

    async def commit_late(pool, connection):
        has_lock.set()
        await until(is_blocked.is_set)
        await commit(pool, connection)

    with BlockingClient(own_url, timeout_s=60) as other:
        await client.append("s", NewEvent.json("First"))
        monkeypatch.setattr(Pool, "_commit", commit_late)
        in_transaction = client.append("s", NewEvent.json("Second"), cancel_timers=["t"])
        appending = asyncio.create_task(in_transaction)
        await until(has_lock.is_set)
        is_blocked.set()
        wait_for(own_url, "SELECT count(*) FROM events", 2)  # which blocks this loop
        other.append("s", NewEvent.json("Third"), 2)
    await appending


async def test_a_page_is_bounded_in_bytes(client):
    size = PAGE_BYTES // 5 + 1
    for _ in range(7):
        await client.append("{t}s", NewEvent.json("T", "x" * size), labels=["large"])
    search = requests.FindEvents(partition_of("{t}s"), ("large",))
    for read in (requests.ReadStream("{t}s"), requests.ReadTag("t"), search):
        first = await client._fetch(read, object)
        assert (len(first.slices), first.next_from) == (5, 6)
    assert len([event async for event in client.find(["large"])]) == 7


async def test_a_locked_partition_delays_only_its_own_appends(client, own_url):
    async with locked(own_url, "a"):
        first = asyncio.create_task(client.append("a", NewEvent.json("First")))
        await asyncio.to_thread(
            wait_for, own_url, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted", True
        )
        queued = [asyncio.create_task(client.append("a", NewEvent.json("T"))) for _ in range(20)]
        with pytest.raises(Overloaded):
            await client.append("a", NewEvent.json("Late"), timeout_s=0.05)
        await client.append("b", NewEvent.json("T"))
        await client.close()
    errors = await asyncio.gather(first, *queued, return_exceptions=True)
    assert [error.code for error in errors] == [OutcomeUnknown.code] + ["client_closed"] * 20


async def test_the_outbox_drains_while_appends_queue(client, tmp_path, monkeypatch):
    shop, may_continue = Shop(f"sqlite:///{tmp_path}/shop.db"), threading.Event()
    append_all = Store.append_all

    async def slowly(store, appends, *, waits):
        await until(lambda: bool(appends[0].request.marks) or may_continue.is_set())
        return await append_all(store, appends, waits=waits)

    monkeypatch.setattr(Store, "append_all", slowly)
    flood = asyncio.gather(*[client.append(f"s{n % 50}", NewEvent.json("Queued")) for n in range(100)])
    shop.append("s0", "Relayed")
    await shop.drain(client)
    may_continue.set()
    await flood
    assert await types_of(client, "s0") == ["Relayed", "Queued", "Queued"]


async def test_the_row_of_heartbeats_stays_small(client, own_url):
    async with Client(own_url, timeout_s=60) as other:
        held = {"a": (), "b": ()}
        for _ in range(20):
            for name, each in (("a", client), ("b", other)):
                held[name] = (await each._beat("g", name, held[name])).partitions
    assert (len(held["a"]), sorted(held["a"] + held["b"])) == (16, list(range(32)))
    assert sql(own_url, "SELECT value FROM meta WHERE name = 'heartbeats/g'").count(b"\n") <= 4
