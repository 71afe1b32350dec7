"""`read_model` owns the transaction, on every kind of table."""

import asyncio
import sqlite3
from collections import Counter
from contextlib import asynccontextmanager, closing

import asyncpg
import psycopg
import pytest
import sqlalchemy
from django.db.transaction import on_commit
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import registry

from allsource.client import (
    Backoff,
    Client,
    InvalidRequest,
    NewEvent,
    PostgresTable,
    PsycopgTable,
    SqlAlchemyTable,
    SqliteTable,
)
from allsource.client.consuming import consumer, outages
from allsource.client.read_models import shared_transactions, transaction
from allsource.client.read_models.sqlite_driver import _sqlite_transaction
from allsource.cluster.consumer_groups import coordinator
from allsource.storage.model.partition import partition_of
from allsource.testing.node import MemoryNode
from tests.client.consuming.members import until_state
from tests.support.consumers import until_parked
from tests.support.databases import EVERY_KIND, ON_POSTGRES, SQLITE3, SQLITE_MODES, InThread, projection
from tests.support.server_fixtures import own_postgres
from tests.waiting import DEADLINE_S, until

on_every_kind = pytest.mark.parametrize("view", EVERY_KIND, indirect=True)
on_asyncpg = pytest.mark.parametrize(
    "view", [pytest.param("asyncpg", marks=pytest.mark.postgres)], indirect=True
)
in_both_orders = pytest.mark.parametrize("ordered", [False, True], ids=["partitions", "ordered"])


server = own_postgres(deadlock_timeout="1s")


@pytest.fixture
async def view(request, tmp_path):
    server = request.getfixturevalue("server") if request.param in ON_POSTGRES else None
    async with projection(request.param, tmp_path / "view.db", server) as view:
        yield view


@pytest.fixture
async def clients(request, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 50_000)
    monkeypatch.setattr(outages, "MOST_S", 0.05)
    with (
        MemoryNode(partitions=getattr(request, "param", 2)) as node,
        node.blocking_client(timeout_s=60) as blocking,
    ):
        async with node.client(timeout_s=60) as client:
            yield client, blocking


async def append(clients, numbers, stream=None):
    for number in numbers:
        await clients[0].append(stream or f"s-{number}", NewEvent.json("T", number))


@asynccontextmanager
async def running(*members):
    async with asyncio.TaskGroup() as tasks:
        for member in members:
            tasks.create_task(member.run())
        try:
            yield
        finally:
            for member in members:
                member.stop()


async def caught_up(clients):
    await clients[0].group("g").caught_up(timeout_s=DEADLINE_S)


def transactions_in(view):
    """The number of events that each transaction has committed."""
    return [count for (count,) in view.query("SELECT count(*) FROM applied GROUP BY xmin::text")]


def has_any_slow_writer(view):
    return view.query(transaction.HAS_SLOW_WRITER.replace("$1", "''"))[0][0]


@on_every_kind
async def test_events_take_effect_once_through_parking_replay_and_rebuild(view, clients):
    def fail(number, connection):
        if number in failing:
            raise ValueError

    failing = {3}
    await append(clients, range(6))
    await append(clients, [6], "s-3")
    member = view.read_model(*clients, fail, poison="park")
    async with running(member):
        await until_parked(clients[0], 1, 2)
        await until_state(clients[0], lambda state: not state.lag)
        assert view.applied == [0, 1, 2, 4, 5]
        failing.clear()
        await clients[0].group("g").replay()
        await caught_up(clients)
        assert view.applied == list(range(7))
        await member.rebuild(view.clear)
        await caught_up(clients)
    assert view.applied == list(range(7))


@on_every_kind
async def test_a_handler_cannot_end_the_transaction(view, clients):
    def end(number, connection):
        if number in (2, 4):
            return view.run(connection, "COMMIT" if number == 2 else "ROLLBACK")
        if number in (6, 8):
            if not hasattr(connection, "commit"):  # asyncpg
                return view.run(connection, "COMMIT AND CHAIN" if number == 6 else "ROLLBACK AND CHAIN")
            if isinstance(connection, sqlite3.Connection) and connection.autocommit is True:
                return end(number - 4, connection)  # its `commit` and `rollback` do nothing
            return connection.commit() if number == 6 else connection.rollback()
        return None

    await append(clients, range(7))
    async with running(view.read_model(*clients, end, poison="park")):
        # A commit after a ROLLBACK AND CHAIN is outside the contract, so the two share no transaction.
        await until_parked(clients[0], 1, 1, 1)
        await append(clients, range(7, 10))
        parked = await until_parked(clients[0], 1, 1, 1, 1)
        await until_state(clients[0], lambda state: not state.lag)
    assert view.applied == [0, 1, 3, 5, 7, 9]
    for event in parked:
        assert "commit or roll back" in event.error or "forbidden" in event.error


@pytest.mark.postgres
@pytest.mark.parametrize("view", ["psycopg"], indirect=True)
async def test_a_rollback_that_the_library_swallows_loses_no_event(view, clients):
    def roll_back(number, connection):
        if number == 2:
            raise psycopg.Rollback

    await clients[0].append("s", [NewEvent.json("T", number) for number in range(3)])
    async with running(view.read_model(*clients, roll_back, poison="park")):
        await until_parked(clients[0], 3)
    assert view.applied == [0, 1]


@on_asyncpg
@pytest.mark.parametrize("setting", ["search_path = tenant, public", "ROLE pg_read_all_data"])
async def test_a_handlers_role_and_search_path_do_not_apply_to_the_positions(view, clients, setting):
    async def enter_tenant(event, connection):
        await connection.execute(f"SET LOCAL {setting}")

    view.query("DROP SCHEMA IF EXISTS tenant CASCADE; CREATE SCHEMA tenant")
    view.query("CREATE TABLE tenant.allsource_marks (LIKE allsource_marks INCLUDING ALL)")
    await append(clients, range(4), "s")
    async with running(clients[0].read_model("g", table=view.table, poison="stop")(enter_tenant)):
        await caught_up(clients)
    assert view.query("SELECT * FROM tenant.allsource_marks") == []


@pytest.mark.postgres
@pytest.mark.parametrize(
    ("view", "statement"),
    [
        *((kind, "SET LOCAL app.tenant = 7") for kind in ON_POSTGRES),
        ("asyncpg", "SELECT set_config('app.tenant', '7', true)"),
        (
            "psycopg",
            psycopg.sql.SQL("/* a tenant */ SET {} = 7").format(psycopg.sql.Identifier("app.tenant")),
        ),
    ],
    indirect=["view"],
)
async def test_a_setting_applies_to_no_other_event(view, clients, statement, monkeypatch):
    monkeypatch.setattr(transaction, "CALLS_S", DEADLINE_S)
    await clients[0].append("s", [NewEvent.json("T", number) for number in range(6)])
    update = "UPDATE applied SET number = number WHERE false"
    member = view.read_model(*clients, lambda n, it: view.run(it, statement if n == 2 else update))
    async with running(member):
        await caught_up(clients)
    rows = "SELECT array_agg(number ORDER BY number) FROM applied GROUP BY xmin::text ORDER BY 1"
    assert view.query(rows) == [([0, 1, 2],), ([3, 4, 5],)]


@on_asyncpg
async def test_a_search_path_that_a_function_sets_applies_to_no_other_event(view, clients):
    view.query("DROP SCHEMA IF EXISTS tenant CASCADE; CREATE SCHEMA tenant")
    view.query("CREATE TABLE tenant.applied (number int)")
    view.query(
        "CREATE FUNCTION tenant.enter() RETURNS text RETURN set_config('search_path', 'tenant', true)"
    )
    await clients[0].append("s", [NewEvent.json("T", number) for number in range(4)])
    member = view.read_model(
        *clients, lambda n, it: it.execute("SELECT tenant.enter()") if n == 1 else None
    )
    async with running(member):
        await caught_up(clients)
    assert view.applied == [0, 1, 2, 3]


@pytest.mark.parametrize("view", ["django-sqlite"], indirect=True)
async def test_a_failing_on_commit_callback_drops_no_other(view, clients, caplog):
    def defer(number, connection):
        on_commit(lambda: called.append(6 // number), using="view")

    called = []
    await clients[0].append("s", [NewEvent.json("T", number) for number in range(3)])
    async with running(view.read_model(*clients, defer)):
        await caught_up(clients)
    assert (called, "ZeroDivisionError" in caplog.text) == ([6, 3], True)


@on_asyncpg
@pytest.mark.parametrize("own_timeout", ["0", "500ms"])
async def test_an_event_that_waits_for_a_lock_leaves_the_transactions_to_others(
    view, clients, server, monkeypatch, own_timeout
):
    monkeypatch.setattr(shared_transactions, "BLOCKED_S", DEADLINE_S)
    monkeypatch.setattr(transaction, "CALLS_S", DEADLINE_S)

    async def lock(number, connection):
        timeouts.append((number, await connection.fetchval("SHOW lock_timeout")))
        await connection.execute("SELECT pg_advisory_xact_lock($1)", number)

    timeouts = []
    blocked, free = (next(f"s-{n}" for n in range(99) if partition_of(f"s-{n}", 2) == p) for p in range(2))
    async with (
        asyncpg.create_pool(server.dsn, min_size=1, server_settings={"lock_timeout": own_timeout}) as pool,
        running(view.read_model(*clients, lock, table=PostgresTable(pool))),
    ):
        with closing(view.admin()) as other:
            other.execute("SELECT pg_advisory_lock(0)")
            await append(clients, [0], blocked)
            await until(lambda: len(timeouts) >= 2)
            appended = await clients[0].append(free, [NewEvent.json("T", number) for number in range(1, 4)])
            await clients[0].group("g").wait_for(appended, timeout_s=DEADLINE_S)
        await caught_up(clients)
    assert {timeout for _, timeout in timeouts[1:]} == {"100ms"}
    assert (view.applied, max(transactions_in(view)) > 1) == ([0, 1, 2, 3], True)


@on_asyncpg
@pytest.mark.parametrize(
    ("settings", "alone", "shared"),
    [
        ({}, "3s", "200ms"),
        ({"lock_timeout": "1min", "deadlock_timeout": "500ms"}, "1min", "100ms"),
        ({"lock_timeout": "150ms"}, "150ms", "150ms"),
    ],
)
async def test_a_shared_transaction_gives_way_to_the_application(
    view, clients, server, monkeypatch, settings, alone, shared
):
    monkeypatch.setattr(transaction, "CALLS_S", DEADLINE_S)
    monkeypatch.setattr(transaction, "YIELDS_TO_CLAIMS", transaction.BOUNDS_WAITS)
    monkeypatch.setattr(shared_transactions, "APART_FIRST_S", DEADLINE_S)

    async def lock(number, connection):
        timeouts.append((number, await connection.fetchval("SHOW lock_timeout")))
        await connection.execute("SELECT pg_advisory_xact_lock($1)", number)

    timeouts = []
    await clients[0].append("s", [NewEvent.json("T", number) for number in range(2)])
    async with (
        asyncpg.create_pool(server.dsn, min_size=1, server_settings=settings) as pool,
        pool.acquire() as application,
    ):
        await application.execute("BEGIN; SET LOCAL lock_timeout = 0; SELECT pg_advisory_xact_lock(1)")
        await application.execute("SET LOCAL deadlock_timeout = '1min'")  # for a busy machine
        async with running(view.read_model(*clients, lock, table=PostgresTable(pool))):
            await until(lambda: len(timeouts) >= 2)
            await application.execute("SELECT pg_advisory_xact_lock(0); COMMIT")
            await caught_up(clients)
    assert (timeouts[:3], view.applied) == ([(0, alone), (1, shared), (0, alone)], [0, 1])


@on_asyncpg
@in_both_orders
async def test_an_ordinary_wait_for_a_lock_does_not_end_the_sharing(view, clients, monkeypatch, ordered):
    monkeypatch.setattr(transaction, "CALLS_S", DEADLINE_S)
    monkeypatch.setattr(transaction, "YIELDS_TO_CLAIMS", transaction.BOUNDS_WAITS)
    monkeypatch.setattr(shared_transactions, "APART_FIRST_S", DEADLINE_S)

    async def lock(number, connection):
        if number == 4:
            timeouts.append(await connection.fetchval("SHOW lock_timeout"))
            if len(timeouts) == 2:
                application.execute("SELECT pg_advisory_unlock(0)")
            await connection.execute("SELECT pg_advisory_xact_lock(0)")

    timeouts = []
    await clients[0].append("s", [NewEvent.json("T", number) for number in range(10)])
    with closing(view.admin()) as application:
        application.execute("SELECT pg_advisory_lock(0)")
        async with running(view.read_model(*clients, lock, ordered=ordered)):
            await caught_up(clients)
    assert (timeouts, sorted(transactions_in(view))) == (["200ms", "3s"], [4, 6])
    assert view.applied == list(range(10))


@on_asyncpg
@pytest.mark.parametrize("has_slow_writer", [False, True])
async def test_a_member_that_keeps_giving_way_stops_sharing(view, clients, monkeypatch, has_slow_writer):
    monkeypatch.setattr(shared_transactions, "UNEXPLAINED_MAX", 1)
    monkeypatch.setattr(transaction, "CALLS_S", DEADLINE_S)
    monkeypatch.setattr(shared_transactions, "APART_FIRST_S", DEADLINE_S)

    async def time_out_if_shared(number, connection):
        if number > len(view.applied):
            timeouts.append(number)
            await connection.execute("DO $$ BEGIN RAISE lock_not_available; END $$")

    timeouts, credited = [], shared_transactions.CREDIT_MAX // shared_transactions.GIVE_WAY_COST
    await clients[0].append("s", [NewEvent.json("T", number) for number in range(2 * credited)])
    with closing(view.admin()) as application:
        if has_slow_writer:
            application.execute("BEGIN; SELECT txid_current()")
        await until(lambda: has_any_slow_writer(view) == has_slow_writer)
        async with running(view.read_model(*clients, time_out_if_shared)):
            await caught_up(clients)
    tolerated = credited if has_slow_writer else 1
    assert (len(timeouts), view.applied) == (tolerated + 1, list(range(2 * credited)))


@pytest.mark.postgres
@pytest.mark.parametrize(
    "view", ["asyncpg", "async-asyncpg", "django-postgres", "sqlalchemy-pg8000"], indirect=True
)
@pytest.mark.parametrize(("written", "sizes"), [("totals", [1, 3]), ("other", [1, 1, 1, 1])])
async def test_only_a_slow_writer_of_the_same_table_explains_a_wait(
    view, clients, monkeypatch, written, sizes
):
    monkeypatch.setattr(shared_transactions, "UNEXPLAINED_MAX", 0)
    monkeypatch.setattr(transaction, "CALLS_S", DEADLINE_S)
    monkeypatch.setattr(shared_transactions, "APART_FIRST_S", DEADLINE_S)
    look = shared_transactions.SharedTransactions._has_slow_writer

    def look_after_the_holder_has_continued(*arguments):
        holder.execute("COMMIT")
        return look(*arguments)

    def update(number, connection):
        return view.run(connection, f"UPDATE totals SET n = n WHERE n = {number}")

    monkeypatch.setattr(
        shared_transactions.SharedTransactions, "_has_slow_writer", look_after_the_holder_has_continued
    )
    view.query("DROP TABLE IF EXISTS totals, other")
    view.query("CREATE TABLE totals AS SELECT 1 AS n; CREATE TABLE other (n integer)")
    await clients[0].append("s", [NewEvent.json("T", number) for number in range(4)])
    with closing(view.admin()) as writer, closing(view.admin()) as holder:
        writer.execute(f"BEGIN; SELECT FROM totals; INSERT INTO {written} VALUES (9)")
        holder.execute("BEGIN; SELECT FROM totals FOR UPDATE")
        async with running(view.read_model(*clients, update)):
            await caught_up(clients)
    assert sorted(transactions_in(view)) == sizes


@on_asyncpg
@in_both_orders
async def test_only_the_failing_event_uses_up_attempts(view, clients, ordered):
    def fail(number, connection):
        calls[number] += 1
        if number == 7:
            raise ValueError

    calls, options = Counter(), {"poison": "park", "retry": Backoff(3, 0.001), "ordered": ordered}
    await append(clients, range(12))
    async with running(view.read_model(*clients, fail, **options)):
        (parked,) = await until_parked(clients[0], 1)
        await until_state(clients[0], lambda state: not state.lag)
    assert (parked.stream, parked.attempts, calls[7]) == ("s-7", 3, 3)
    assert view.applied == [number for number in range(12) if number != 7]


@on_asyncpg
@pytest.mark.parametrize("fault", ["at the commit", "caught"])
async def test_an_error_that_no_call_raises_counts_against_its_event(view, clients, fault):
    async def fail(number, connection):
        if number == 3 and fault == "caught":
            await asyncio.gather(connection.execute("SELECT 1 / 0"), return_exceptions=True)
        elif number == 3:
            await connection.execute("INSERT INTO applied VALUES (3)")

    view.query("ALTER TABLE applied ADD UNIQUE (number) DEFERRABLE INITIALLY DEFERRED")
    await append(clients, range(12))
    async with running(view.read_model(*clients, fail, poison="park")):
        await until_state(clients[0], lambda state: state.parked and not state.lag)
    assert [event.stream for event in await clients[0].group("g").parked()] == ["s-3"]
    assert view.applied == [number for number in range(12) if number != 3]


@on_asyncpg
@in_both_orders
@pytest.mark.parametrize(("events_max", "calls_s", "largest"), [(7, 60, 7), (500, 0, 1)])
async def test_transactions_are_shared_and_bounded(
    view, clients, monkeypatch, ordered, events_max, calls_s, largest
):
    monkeypatch.setattr(shared_transactions, "EVENTS_MAX", events_max)
    monkeypatch.setattr(transaction, "CALLS_S", calls_s)
    seen = []
    await append(clients, range(30))
    member = view.read_model(*clients, lambda number, _: seen.append(number), ordered=ordered)
    async with running(member):
        await caught_up(clients)
    assert max(transactions_in(view)) == largest
    assert view.applied == (seen if ordered else sorted(seen)) == list(range(30))


@on_asyncpg
async def test_by_default_a_failing_event_holds_back_its_partition_until_a_skip(view, clients):
    await append(clients, [1, 0, 2], "s")
    async with running(view.read_model(*clients, lambda number, _: 1 / number)):
        (failure,) = (await until_state(clients[0], lambda state: state.failures)).failures
        assert view.applied == [1]
        await clients[0].group("g").skip(failure.partition, failure.position)
        await caught_up(clients)
    assert view.applied == [1, 2]


@on_asyncpg
async def test_a_commit_without_a_response_is_not_repeated(view, clients, monkeypatch):
    open_transaction, lost = view.table._sql_driver.open, []

    @asynccontextmanager
    async def lose_the_first_response():
        async with open_transaction() as opened:
            yield opened
        if not lost:
            lost.append(True)
            raise ConnectionResetError

    monkeypatch.setattr(view.table._sql_driver, "open", lose_the_first_response)
    monkeypatch.setattr(shared_transactions, "EVENTS_MAX", 3)
    await append(clients, range(9), "s")
    async with running(view.read_model(*clients)):
        await caught_up(clients)
    assert (view.applied, lost) == (list(range(9)), [True])


@on_asyncpg
@in_both_orders
async def test_lost_commits_and_a_crash_of_the_database_lose_no_event(view, clients, server, ordered):
    def crash(number, connection):
        if number in crashes:
            crashes.remove(number)
            server.restart()

    crashes = {20}
    await append(clients, range(4), "s")
    async with running(view.read_model(*clients, crash, ordered=ordered, poison="stop")):
        await caught_up(clients)
        view.query("DELETE FROM applied; UPDATE allsource_marks SET position = 0")
        await append(clients, range(4, 8), "s")
        await caught_up(clients)
        assert view.applied == list(range(8))
        await append(clients, range(8, 40))
        await caught_up(clients)
    assert view.applied == list(range(40))


@on_asyncpg
async def test_a_skip_ends_a_call_that_hangs_and_no_other_event_is_lost(view, clients):
    def hang(number, connection):
        hanging.append(number)
        return asyncio.Event().wait() if number == 0 else None

    hanging, first = [], await clients[0].append("s", NewEvent.json("T", 0))
    async with running(view.read_model(*clients, hang)):
        await until(lambda: hanging)
        await append(clients, range(1, 8))
        await clients[0].group("g").skip(first.partition, first.first_position)
        await caught_up(clients)
    assert view.applied == list(range(1, 8))


@on_asyncpg
async def test_one_connection_is_enough(view, clients, server):
    await append(clients, range(12))
    async with (
        asyncpg.create_pool(server.dsn, min_size=1, max_size=1) as pool,
        running(view.read_model(*clients, table=PostgresTable(pool))),
    ):
        await caught_up(clients)
    assert view.applied == list(range(12))


@on_asyncpg
async def test_two_members_that_lock_the_same_rows_make_progress(view, clients):
    async def lock(number, connection):
        await connection.execute("SELECT pg_advisory_xact_lock($1)", number % 2)
        if len(began) < 2:  # each member now has one of the locks, and needs the other next
            began.add(number % 2)
            await until(lambda: len(began) == 2)

    began, members = set(), [view.read_model(*clients, lock) for _ in range(2)]
    async with running(*members):
        await until(lambda: all(len(member.partitions) == 1 for member in members))
        streams = [next(f"s-{n}" for n in range(99) if partition_of(f"s-{n}", 2) == p) for p in range(2)]
        for stream, numbers in zip(streams, ([0, 1, 2, 3], [5, 4, 7, 6]), strict=True):
            await clients[0].append(stream, [NewEvent.json("T", number) for number in numbers])
        await caught_up(clients)
    assert view.applied == list(range(8))


@on_asyncpg
async def test_a_group_changes_between_a_consumer_and_a_read_model_while_both_run(view, clients):
    members = [view.member(*clients), view.read_model(*clients)]
    for turn in range(3):
        async with running(members[turn % 2]):
            async with running(members[1 - turn % 2]):
                await until(lambda: all(member.partitions for member in members))
                await append(clients, range(20 * turn, 20 * turn + 10))
            await append(clients, range(20 * turn + 10, 20 * turn + 20))
            await caught_up(clients)
    assert view.applied == list(range(60))


@on_asyncpg
@pytest.mark.parametrize("clients", [32], indirect=True)
async def test_the_partitions_of_a_member_share_the_statements_of_their_claims(view, clients, monkeypatch):
    execute, statements = view.table._sql_driver.execute, []
    monkeypatch.setattr(
        view.table._sql_driver, "execute", lambda *sent: statements.append(sent) or execute(*sent)
    )
    await append(clients, range(64))
    async with running(view.read_model(*clients)):
        await caught_up(clients)
    assert len(statements) < 3 * 32  # a claim of its own takes ten


@pytest.mark.parametrize("driver", ["sqlite", "sqlite+aiosqlite"])
async def test_a_handler_can_get_a_session(clients, tmp_path, driver):
    class Row:
        def __init__(self, number):
            self.number = number

    def add(event, session):
        session.add(Row(event.json()))
        return session.commit() if event.json() == 2 else None

    async def add_async(event, session):
        await (add(event, session) or asyncio.sleep(0))

    column = sqlalchemy.Column("number", sqlalchemy.Integer, primary_key=True)
    registry().map_imperatively(Row, sqlalchemy.Table("applied", sqlalchemy.MetaData(), column))
    async with projection("sqlite3", tmp_path / "db", None) as view:
        view.query("PRAGMA journal_mode = WAL")
        is_async = driver != "sqlite"
        engine = (create_async_engine if is_async else sqlalchemy.create_engine)(
            f"{driver}:///{tmp_path}/db"
        )
        options = {"table": SqlAlchemyTable(engine, session=True), "poison": "park", "retry": Backoff(1)}
        member = clients[not is_async].read_model("g", **options)(add_async if is_async else add)
        await append(clients, range(4))
        async with running(member if is_async else InThread(member)):
            (parked,) = await until_parked(clients[0], 1)
            await until_state(clients[0], lambda state: not state.lag)
        await (engine.dispose() or asyncio.sleep(0))
        assert (view.applied, "commit or roll back" in parked.error) == ([0, 1, 3], True)


@pytest.mark.parametrize("mode", SQLITE3)
@pytest.mark.parametrize("kind", ["consumer", "read_model"])
async def test_an_await_in_a_sqlite_transaction_loses_no_rows(clients, mode, kind):
    async def insert(event, connection):
        connection.execute("INSERT INTO applied VALUES (?)", [event.json()])
        await asyncio.sleep(0.002)
        if event.json() % 3 == 0 and event.json() not in failed:
            failed.add(event.json())
            raise ValueError

    async def handle(event, context):
        with _sqlite_transaction(db):
            if not db.in_transaction:
                db.execute("BEGIN")
            table.advance(context)
            await insert(event, db)

    await append(clients, range(12))
    with closing(sqlite3.connect(":memory:", **SQLITE_MODES[mode])) as db:
        db.execute("CREATE TABLE applied (number)")
        table, failed = SqliteTable(db), set()
        declare = getattr(clients[0], kind)("g", table=table, retry=Backoff(2, 0.001))
        async with running(declare(handle if kind == "consumer" else insert)):
            await caught_up(clients)
        assert sorted(number for (number,) in db.execute("SELECT number FROM applied")) == list(range(12))


@pytest.mark.parametrize("mode", SQLITE3)
async def test_awaits_outside_sqlite_transactions_still_overlap(clients, mode):
    with closing(sqlite3.connect(":memory:", **SQLITE_MODES[mode])) as db:
        table, partitions = SqliteTable(db), set()

        @clients[0].consumer("g", table=table)
        async def member(event, context):
            with _sqlite_transaction(db):
                if not db.in_transaction:
                    db.execute("BEGIN")
                table.advance(context)
            partitions.add(event.partition)
            await until(lambda: len(partitions) == 2)

        await append(clients, range(6))
        async with running(member):
            await caught_up(clients)
    assert partitions == {0, 1}


@pytest.mark.parametrize("table", [None, object(), PsycopgTable(print)], ids=["none", "own", "blocking"])
async def test_a_table_without_transactions_for_this_client_is_refused(table):
    with pytest.raises(InvalidRequest, match=r"read.model"):
        Client("127.0.0.1:1", secret="s" * 32).read_model("g", table=table)(asyncio.sleep)


@on_every_kind
async def test_a_declared_clear_is_part_of_the_rebuilds_transaction(view, clients):
    def clear(connection):
        for sql in statements:
            view.run(connection, sql)

    async def clear_async(connection):
        for sql in statements:
            await view.run(connection, sql)

    right, wrong = (clear_async, clear) if view.table._sql_driver.is_awaited else (clear, clear_async)
    for bad in (wrong, "DELETE FROM applied"):
        with pytest.raises(InvalidRequest, match="clear"):
            view.read_model(*clients, clear=bad)
    with pytest.raises(InvalidRequest, match="clear"):
        await view.read_model(*clients).rebuild()
    view.query("INSERT INTO applied VALUES (7)")
    member, statements = view.read_model(*clients, clear=right), ["DELETE FROM applied", "COMMIT"]
    with pytest.raises(InvalidRequest, match="commit"):
        await member.rebuild()
    assert (view.applied, view.query("SELECT position FROM allsource_marks")) == ([7], [])
    statements.pop()
    await member.rebuild()
    assert (view.applied, view.query("SELECT position FROM allsource_marks")) == ([], [(0,), (0,)])


@pytest.mark.parametrize("view", ["sqlalchemy-sqlite", "async-aiosqlite"], indirect=True)
async def test_a_declared_clear_gets_a_session_if_the_handler_does(view, clients):
    @registry().mapped
    class Row:
        __tablename__ = "applied"
        number = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)

    def clear(session):
        session.add(Row(number=7))
        sqlalchemy.event.listen(session, "after_commit", lambda _: committed.extend(view.applied))

    async def clear_async(session):
        await session.run_sync(clear)

    view.table, committed = SqlAlchemyTable(view.table._engine, session=True), []
    await view.read_model(
        *clients, clear=clear_async if view.table._sql_driver.is_awaited else clear
    ).rebuild()
    assert committed == [7]
