"""Read models in PostgreSQL with several schemas and roles, through each library."""

import asyncio
from contextlib import AsyncExitStack, closing
from functools import partial

import asyncpg
import psycopg
import pytest
import sqlalchemy

from allsource.client import (
    Backoff,
    Context,
    HandlerFailed,
    NewEvent,
    PostgresTable,
    PsycopgTable,
    SqlAlchemyTable,
)
from allsource.client.consuming import consumer
from allsource.client.consuming.database_errors import Cause, cause_of
from allsource.client.read_models import row_locks
from allsource.cluster.consumer_groups import coordinator
from allsource.testing.node import MemoryNode
from tests.client.consuming.members import running
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.postgres


@pytest.fixture
def sql(server):
    with psycopg.connect(server.dsn, autocommit=True) as admin:
        admin.execute("""
            CREATE ROLE owner; CREATE ROLE worker LOGIN IN ROLE owner;
            CREATE ROLE other LOGIN IN ROLE owner;
            GRANT CREATE ON SCHEMA public TO owner; CREATE SCHEMA app AUTHORIZATION worker""")
        yield admin.execute
        admin.execute("DROP OWNED BY owner, worker, other CASCADE; DROP ROLE owner, worker, other")


@pytest.fixture(params=["asyncpg", "psycopg", "sqlalchemy"])
async def table_of(request, server, sql):
    """Opens a table, as a worker that starts does."""

    async def table_of(user="worker", **settings):
        if request.param == "asyncpg":
            pool = asyncpg.create_pool(server.dsn, user=user, min_size=1, server_settings=settings)
            return await PostgresTable(await stack.enter_async_context(pool)).open()
        options = " ".join(f"-c{name}={value}" for name, value in settings.items())
        connect = partial(psycopg.connect, server.dsn, user=user, options=options)
        if request.param == "psycopg":
            table = PsycopgTable(connect)
        else:
            engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=connect)
            stack.callback(engine.dispose)
            table = SqlAlchemyTable(engine)
        stack.callback(table._sql_driver.close)
        return table

    async with AsyncExitStack() as stack:
        yield table_of


def schemas(sql):
    return {name for (name,) in sql("SELECT schemaname FROM pg_tables WHERE tablename = 'allsource_marks'")}


async def start_at_7(table):
    await table.claim("g", 0, 1)
    await table.begin("g", 0, 1, 7)


@pytest.mark.parametrize(
    ("change", "settings"),
    [
        ("CREATE SCHEMA AUTHORIZATION worker", {}),
        ("CREATE SCHEMA AUTHORIZATION worker", {"search_path": '"$user",public'}),
        ("ALTER ROLE worker SET search_path = app, public", {}),
    ],
)
async def test_a_new_first_schema_does_not_hide_the_positions(table_of, sql, change, settings):
    await start_at_7(await table_of(**settings))
    sql(change)
    assert await (await table_of(**settings)).claim("g", 0, 2) == 7
    assert schemas(sql) == {"public"}


async def test_tenants_have_tables_of_their_own(table_of, sql):
    await start_at_7(await table_of())
    assert await (await table_of(search_path="app,public")).claim("g", 0, 1) is None
    sql("CREATE SCHEMA AUTHORIZATION other")
    assert await (await table_of("other")).claim("g", 0, 1) is None
    assert schemas(sql) == {"public", "app", "other"}


async def test_of_two_tables_the_first_stays_in_use(table_of, sql):
    await (await table_of()).claim("g", 0, 1)
    await start_at_7(await table_of(search_path="app"))
    sql("ALTER ROLE worker SET search_path = app, public")
    assert await (await table_of()).claim("g", 0, 2) == 7


async def test_a_group_whose_positions_are_hidden_stops_and_gives_the_sql(server, sql, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.02)
    monkeypatch.setattr(coordinator, "SETTLING_US", 50_000)
    sql("CREATE TABLE seen (number integer); ALTER TABLE seen OWNER TO worker")

    async def work(path, number):
        settings = {"search_path": path}
        async with asyncpg.create_pool(
            server.dsn, user="worker", min_size=1, server_settings=settings
        ) as pool:
            table = await PostgresTable(pool).open()

            @client.consumer("g", table=table, retry=Backoff(1))
            async def member(event, context):
                async with pool.acquire() as connection, connection.transaction():
                    await table.advance(connection, context)
                    await connection.execute("INSERT INTO seen VALUES ($1)", event.json())

            if number is None:
                await asyncio.wait_for(member.run(), DEADLINE_S)
            await client.append("order-1", NewEvent.json("Paid", number))
            async with running(member):
                await client.group("g").caught_up(timeout_s=DEADLINE_S)

    with MemoryNode(partitions=2) as node:
        async with node.client(timeout_s=60) as client:
            await work("public", 1)
            for _ in range(2):  # a supervisor restarts it
                with pytest.raises(HandlerFailed) as failed:
                    await work("app,public", None)
                assert failed.value.details["reason"] == "hidden_table"
            sql(failed.value.details["sql"])
            await work("app,public", 2)
    assert sql("SELECT number FROM seen ORDER BY 1").fetchall() == [(1,), (2,)]


@pytest.fixture
async def frozen(server, table_of, monkeypatch):
    """The connection of a worker that has assumed a role, and has stopped after `advance`."""
    monkeypatch.setattr(row_locks, "FROZEN_S", 0.2)
    monkeypatch.setattr(row_locks, "POLL_S", 0.05)
    await start_at_7(await table_of(role="owner"))
    with closing(psycopg.connect(server.dsn, user="worker", options="-crole=owner")) as connection:
        PsycopgTable(lambda: None).advance(connection, Context("g", 0, 8, 1, 1))
        yield connection


@pytest.mark.parametrize(
    ("user", "change"),
    [("worker", "ALTER ROLE worker NOINHERIT"), ("other", "GRANT pg_signal_backend TO owner")],
)
async def test_a_frozen_worker_with_an_assumed_role_is_ended(table_of, sql, frozen, user, change):
    sql(change)
    table = await table_of(user, role="owner")
    assert await table.claim("g", 0, 2) == 7
    assert await table._sql_driver.value("SELECT current_user") == "owner"
    with pytest.raises(psycopg.OperationalError):
        frozen.commit()


async def test_a_successor_says_why_it_cannot_end_a_frozen_worker(table_of, frozen, monkeypatch, caplog):
    monkeypatch.setattr(row_locks, "POLLS_MAX", 5)
    with pytest.raises(row_locks.NotPermittedToEndFrozenWorker) as refused:
        await (await table_of("other", role="owner")).claim("g", 0, 2)
    assert cause_of(refused.value) is Cause.CONFLICT
    assert caplog.text.count(f"pg_terminate_backend({frozen.info.backend_pid})") == 1


async def test_a_young_transaction_is_not_ended(table_of, frozen, monkeypatch):
    monkeypatch.setattr(row_locks, "FROZEN_S", 3600)
    monkeypatch.setattr(row_locks, "POLLS_MAX", 1)
    with pytest.raises(Exception, match="lock timeout"):
        await (await table_of(role="owner")).claim("g", 0, 2)
    frozen.commit()
