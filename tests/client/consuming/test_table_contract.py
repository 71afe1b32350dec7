"""Every kind of table has the same abilities, and waits out an outage of its database."""

import asyncio
import sqlite3
import threading
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from functools import partial
from types import SimpleNamespace

import asyncpg
import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker

from allsource.client import (
    Backoff,
    Context,
    EventNotHandled,
    HandlerFailed,
    InvalidRequest,
    NewEvent,
    PartitionLost,
    PostgresTable,
    PsycopgTable,
    SqlAlchemyTable,
    SqliteTable,
)
from allsource.client.consuming import attempts, consumer, outages, retry_reports
from allsource.client.consuming.database_errors import sqlstate_of
from allsource.client.read_models import retrying_table, row_locks, tables
from allsource.client.read_models.blocking_tables import TableThreads
from allsource.client.read_models.tables import _CREATE
from allsource.storage.model.partition import partition_of
from tests.client.consuming.members import until_state
from tests.support.consumers import until_parked
from tests.support.databases import EVERY_KIND, ON_POSTGRES, ON_SQLITE, SQLITE3, InThread, projection
from tests.waiting import DEADLINE_S, until

on_postgres = pytest.mark.parametrize(
    "view", [pytest.param(kind, marks=pytest.mark.postgres) for kind in ON_POSTGRES], indirect=True
)
on_every_kind = pytest.mark.parametrize("view", EVERY_KIND, indirect=True)


@pytest.fixture
async def view(request, tmp_path):
    server = request.getfixturevalue("server") if request.param in ON_POSTGRES else None
    async with projection(request.param, tmp_path / "view.db", server) as view:
        yield view


@pytest.fixture
async def clients(new_store, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(outages, "MOST_S", 0.05)
    monkeypatch.setattr(retrying_table, "WATCH_S", 0.05)
    monkeypatch.setattr(retry_reports, "QUIET_S", 0.05)
    with new_store(partitions=2) as node, node.blocking_client(timeout_s=60) as blocking:
        async with node.client(timeout_s=60) as client:
            yield client, blocking


async def append(clients, numbers, stream=None):
    for number in numbers:
        await clients[0].append(stream or f"s-{number}", NewEvent.json("T", number))


@asynccontextmanager
async def running(member):
    task = asyncio.create_task(member.run())
    try:
        yield task
    finally:
        member.stop()
        await task


async def until_applied(view, task, numbers):
    await until(lambda: task.done() or len(view.applied) >= len(numbers), pause_s=0.03)
    assert view.applied == list(numbers)


def failing_at(number):
    def fail(numbers, execute):
        if number in numbers:
            raise ConnectionError("another server is down")

    return fail


def does_nothing(numbers, execute):
    pass


@on_every_kind
async def test_rows_are_fenced_by_the_newest_claim(view):
    table = view.table
    view.query("DROP TABLE IF EXISTS allsource_marks")
    view.query(_CREATE.replace("lineage text,", ""))  # as an earlier release has made it
    assert await table.claim("g%", 0, 7) is None
    await table.begin("g%", 0, 7, 1 << 40)
    with pytest.raises(PartitionLost) as lost:
        await table.claim("g%", 0, 7)
    assert lost.value.details["generation"] == 7
    assert await table.claim("g%", 0, 1 << 50) == await table.position("g%", 0) == 1 << 40
    assert await table.generation("g%") == 1 << 50
    for stale in (table.begin("g%", 0, 7, 1), table.put_row("g%", 0, 7, "g%/parked/1/a", 1)):
        with pytest.raises(PartitionLost):
            await stale
    for name, position in (("g%/parked/1/:a", 1), ("g%/parked/1/:a", 0), ("g2/parked/2/a", 1)):
        await table.put_row("g%", 0, 1 << 50, name, position)
    assert await table.rows("g%/parked", 0) == {"g%/parked/1/:a": 0}
    assert await table.lineage("g%", 0) is None
    await table.set_lineage("g%", 0, 1 << 50, "[]")
    await table.set_lineage("g%", 0, 7, "of a former member")
    assert await table.lineage("g%", 0) == "[]"
    if not isinstance(table, PostgresTable | SqliteTable):
        table._sql_driver.close()


@on_every_kind
@pytest.mark.parametrize("options", [{}, {"ordered": True, "batch": 10}], ids=["single", "ordered"])
async def test_events_take_effect_once_through_parking_replay_and_rebuild(view, clients, options):
    await append(clients, range(6))
    await append(clients, [6], "s-3")
    view.inside = failing_at(3)
    member = view.member(*clients, poison="park", **options)
    async with running(member) as task:
        await until_parked(clients[0], 1, 2)
        await until_applied(view, task, [0, 1, 2, 4, 5])
        view.inside = does_nothing
        await clients[0].group("g").replay()
        await until_parked(clients[0])
        assert view.applied == list(range(7))
        await asyncio.to_thread(view.query, "INSERT INTO applied VALUES (99)")
        await member.rebuild(view.clear)
        await until_applied(view, task, range(7))


@on_postgres
async def test_a_restart_of_the_database_parks_nothing(view, clients, server, caplog):
    await append(clients, range(4))
    async with running(view.member(*clients, poison="park")) as task:
        await until_applied(view, task, range(4))
        server.stop()
        try:
            await append(clients, range(4, 8))
            async with asyncio.timeout(DEADLINE_S):
                while not (retries := (await clients[0].group("g").state()).retries):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            assert "waits for its database" in retries[0].error
            assert "waiting for the database" in caplog.text
        finally:
            server.start()
        await until_applied(view, task, range(8))
        server.restart(gently=True)  # unnoticed, and it leaves dead connections
        await append(clients, range(8, 12))
        await until_applied(view, task, range(12))
    assert await clients[0].group("g").parked() == []
    assert set(view.attempts) == {1}


@on_postgres
@pytest.mark.regression
async def test_a_read_only_primary_parks_nothing(view, clients):
    def set_read_only(value):
        view.query(f"ALTER SYSTEM SET default_transaction_read_only = {value}")
        view.query("SELECT pg_reload_conf()")
        return until(lambda: view.query("SHOW transaction_read_only") == [(value,)])

    await append(clients, range(2))
    async with running(view.member(*clients, poison="park")) as task:
        await until_applied(view, task, range(2))
        try:
            await set_read_only("on")
            await append(clients, range(2, 4))
            await until_state(clients[0], lambda state: any("ReadOnly" in r.error for r in state.retries))
        finally:
            await set_read_only("off")
        await until_applied(view, task, range(4))
    assert set(view.attempts) == {1}


@on_postgres
async def test_sessions_that_stay_read_only_are_replaced(view, clients):
    await append(clients, range(2))
    async with running(view.member(*clients, poison="park")) as task:
        await until_applied(view, task, range(2))
        with closing(view.admin()) as admin:
            admin.execute("ALTER DATABASE postgres SET default_transaction_read_only = on")
            try:
                admin.execute(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                    " WHERE datname = 'postgres' AND pid <> pg_backend_pid()"
                )
                await append(clients, range(2, 6))
                await until_state(
                    clients[0], lambda state: any("ReadOnly" in r.error for r in state.retries)
                )
            finally:
                admin.execute("ALTER DATABASE postgres RESET default_transaction_read_only")
        await until_applied(view, task, range(6))
    assert set(view.attempts) == {1}


@pytest.mark.postgres
@pytest.mark.parametrize("view", ["psycopg"], indirect=True)
@pytest.mark.parametrize("has_drain", [True, False])
async def test_read_only_sessions_that_no_probe_meets_are_replaced(view, clients, monkeypatch, has_drain):
    async def probe():
        return "writable"

    def make_sessions_read_only(numbers, execute):
        view.before = does_nothing
        with ExitStack() as held:
            for _ in range(pool.max_size):
                held.enter_context(pool.connection(DEADLINE_S)).execute(
                    "SET default_transaction_read_only = on"
                )

    pool, view.table.probe_database, view.before = view.table._connections, probe, make_sessions_read_only
    if not has_drain:
        monkeypatch.delattr(type(pool), "drain", raising=False)
    await append(clients, range(3), "s")
    async with running(view.member(*clients, poison="park")) as task:
        await until_applied(view, task, range(3))
    assert len(view.attempts) > 3
    assert set(view.attempts) == {1}


@on_postgres
async def test_a_read_only_mode_that_the_connection_has_chosen_is_not_an_outage(view, monkeypatch):
    transact = view.table._sql_driver.transact

    def in_read_only_session(*statement):
        modes = "SET LOCAL default_transaction_read_only = on", "SET TRANSACTION READ ONLY"
        return transact([*((mode,) for mode in modes), statement])

    started = await view.table.probe_database()
    monkeypatch.setattr(view.table._sql_driver, "execute", in_read_only_session)
    assert await view.table.probe_database() == started
    view.table._sql_driver.close()


@pytest.mark.postgres
async def test_a_table_whose_options_are_read_only_fails_its_member(server, clients, monkeypatch):
    monkeypatch.setattr(outages, "FREE_ATTEMPTS", 2)
    table = PsycopgTable(
        partial(psycopg.connect, server.dsn, options="-c default_transaction_read_only=on")
    )
    member = InThread(clients[1].consumer("g", table=table, retry=Backoff(1))(lambda event, context: None))
    try:
        with pytest.raises(HandlerFailed, match="read-only"):
            await asyncio.wait_for(member.run(), DEADLINE_S)
    finally:
        member.stop()


async def test_the_tables_of_a_pool_share_a_backoff_for_its_replacement(monkeypatch):
    class Pool:
        async def expire_connections(self):
            replaced.append(now)

        acquire = fetch = execute = fetchval = transaction = None

    pool, replaced = Pool(), []
    monkeypatch.setattr(outages, "_replacements", {})
    monkeypatch.setattr(outages, "time", SimpleNamespace(monotonic=lambda: now))
    for now in (*range(40), *range(200, 203)):  # noqa: B007
        for _ in range(3):
            await PostgresTable(pool)._sql_driver.replace_connections()
    assert replaced == [0, 2, 6, 14, 24, 34, 200, 202]


@on_postgres
@pytest.mark.regression
async def test_a_lock_timeout_does_not_count_as_an_attempt(view, clients, server, monkeypatch):
    monkeypatch.setattr(tables, "BOUNDS_WAITS", row_locks.YIELDS_TO_CLAIMS)
    view.query("INSERT INTO applied VALUES (0)")

    def update(numbers, execute):
        return execute("UPDATE applied SET number = 0 WHERE number = 0")

    view.inside = update
    async with running(view.member(*clients, poison="park")) as task:
        with psycopg.connect(server.dsn) as report:
            report.execute("SELECT * FROM applied FOR UPDATE")
            await append(clients, [1])
            await until_state(clients[0], lambda state: any("55P03" in r.error for r in state.retries))
        await until_applied(view, task, range(2))
    assert set(view.attempts) == {1}


@on_postgres
async def test_a_member_starts_and_stops_during_an_outage(view, clients, server, caplog):
    await append(clients, range(2))
    member = view.member(*clients)
    server.stop()
    try:
        async with running(member) as task:
            await until(lambda: task.done() or "waiting for the database" in caplog.text)
        caplog.clear()
        task = asyncio.create_task(member.run())
        await until(lambda: task.done() or "waiting for the database" in caplog.text)
    finally:
        server.start()
    await until_applied(view, task, range(2))
    member.stop()
    await task


def lose_commits(view):
    view.query("DELETE FROM applied")
    view.query("UPDATE allsource_marks SET position = 0 WHERE name = 'g'")


async def handled(clients, number, stream=None):
    result = await clients[0].append(stream or f"s-{number}", NewEvent.json("T", number))
    await clients[0].group("g").wait_for(result, timeout_s=DEADLINE_S)


on_sqlite3 = pytest.mark.parametrize("view", ["sqlite3"], indirect=True)


@on_every_kind
@pytest.mark.parametrize("options", [{}, {"ordered": True, "batch": 10}], ids=["single", "ordered"])
async def test_commits_that_were_lost_without_an_error_are_repeated(view, clients, options, caplog):
    await append(clients, range(6))
    async with running(view.member(*clients, **options)) as task:
        await until_applied(view, task, range(6))
        await handled(clients, 6, "s-0")
        await asyncio.to_thread(lose_commits, view)
        await append(clients, [7], "s-0")
        await until_applied(view, task, range(8))
    assert "has lost commits" in caplog.text


@on_sqlite3
@pytest.mark.parametrize("step", ["park", "replay", "swallow"])
async def test_nothing_hides_lost_commits(view, clients, step):
    @clients[1].consumer("g", table=view.table, poison="park", retry=Backoff(1))
    def handle(event, context):
        with suppress(PartitionLost if step == "swallow" else ()):
            view.handle(event, context)

    view.before = failing_at(1)
    async with running(InThread(handle)) as task:
        await handled(clients, 0, "s")
        if step == "swallow":
            view.before = does_nothing
        if step != "replay":
            lose_commits(view)
        position = (await clients[0].append("s", NewEvent.json("T", 1))).last_position
        if step == "replay":
            passed = f"SELECT 1 FROM allsource_marks WHERE name = 'g' AND position = {position}"
            await until(lambda: view.query(passed))
            lose_commits(view)
            view.before = does_nothing
            await clients[0].group("g").replay()
        await until_applied(view, task, [0] if step == "park" else [0, 1])


@on_sqlite3
async def test_a_swallowed_rollback_is_a_failure_also_in_a_replay(view, clients):
    @clients[1].consumer("g", table=view.table, poison="park", retry=Backoff(attempts=1))
    def handle(event, context):
        with suppress(ConnectionError):
            view.inside = failing_at(2)
            view.handle(event, context)

    await append(clients, range(3), "s")
    group = clients[0].group("g")
    async with running(InThread(handle)) as task:
        await until_applied(view, task, range(2))
        for _ in range(2):
            with pytest.raises(EventNotHandled):
                await group.caught_up(timeout_s=DEADLINE_S)
            await group.replay()


@on_sqlite3
@pytest.mark.parametrize("sign", ["outage", "restart"])
async def test_an_idle_member_repeats_lost_commits(view, clients, monkeypatch, caplog, sign):
    async def probe():
        if server is None:
            raise OSError("down")
        return server

    monkeypatch.setattr(outages, "PROBE_EVERY_S", 0.02)
    server, view.table.probe_database = "first", probe
    await append(clients, range(6))
    async with running(view.member(*clients)) as task:
        await until_applied(view, task, range(6))
        lose_commits(view)
        if sign == "outage":
            server = None
            await until(lambda: "waiting for the database" in caplog.text)
        server = "first" if sign == "outage" else "second"
        await until_applied(view, task, range(6))


@on_sqlite3
async def test_a_pool_that_blocks_is_reported_and_cancels_no_handler(view, clients, monkeypatch):
    async def probe():
        nonlocal timeouts
        if is_busy:
            timeouts += 1
            raise TimeoutError

    @clients[0].consumer("g", table=view.table)
    async def member(event, context):
        nonlocal is_busy
        is_busy = True
        await may_end.wait()
        view.handle(event, context)

    monkeypatch.setattr(outages, "PROBE_EVERY_S", 0.05)
    is_busy, timeouts, may_end, view.table.probe_database = False, 0, asyncio.Event(), probe
    await append(clients, [0])
    async with asyncio.timeout(DEADLINE_S), running(member):
        await until_state(clients[0], lambda state: state.retries)
        await until(lambda: consumer.waits_for(member) == "its database")
        member.stop()
        timeouts = 0
        await until(lambda: timeouts > 6)
        may_end.set()
    assert view.applied == [0]


async def test_commits_end_the_wait_for_a_busy_pool_and_attempts_count(monkeypatch):
    class Busy:
        async def probe_database(self):
            await asyncio.Event().wait()

    async def commit():
        while True:
            database.note_commit()
            await asyncio.sleep(0)

    monkeypatch.setattr(outages, "SLOW_S", 0.01)
    monkeypatch.setattr(outages, "FREE_ATTEMPTS", 0)
    database = outages.Database(Busy(), "g")
    commits = asyncio.create_task(commit())
    try:
        async with asyncio.timeout(DEADLINE_S):
            assert not await database.wait_if_at_fault(
                ValueError(), outages.Allowance(), print, asyncio.Event()
            )
    finally:
        commits.cancel()
    assert database.error is None


def pool_timeout():
    raise sqlalchemy.exc.TimeoutError("QueuePool limit reached")


def busy():
    error = sqlite3.OperationalError("database is locked")
    error.sqlite_errorcode = sqlite3.SQLITE_BUSY
    raise RuntimeError("wrapped") from error


def other_server():
    raise psycopg.OperationalError("connection failed")


@on_sqlite3
@pytest.mark.parametrize(("fail", "counts"), [(pool_timeout, False), (busy, False), (other_server, True)])
async def test_only_errors_of_the_tables_database_are_free(view, clients, fail, counts):
    view.before = lambda *_: len(view.attempts) > 1 or fail()
    await append(clients, [0])
    async with running(view.member(*clients, retry=Backoff(2, 0.01))) as task:
        await until_applied(view, task, [0])
    assert view.attempts == [1, 1 + counts]


@pytest.mark.parametrize("view", ON_SQLITE, indirect=True)
async def test_handlers_on_sqlite_run_one_at_a_time(view):
    threads, together = TableThreads(view.table), threading.Barrier(2)
    calls = [threads.call_handler(lambda: together.wait(0.1)) for _ in range(2)]
    errors = await asyncio.gather(*calls, return_exceptions=True)
    threads.close()
    assert [type(error) for error in errors] == [threading.BrokenBarrierError] * 2


@on_sqlite3
@pytest.mark.parametrize("method", ["probe_database", "claim"])
async def test_the_cluster_stores_no_text_of_a_tables_error(view, clients, caplog, method):
    async def fail(*arguments):
        raise psycopg.ProgrammingError("invalid URL postgres://shop:made-up-password@db")

    setattr(view.table, method, fail)
    with suppress(HandlerFailed):
        async with running(view.member(*clients)):
            state = await until_state(clients[0], lambda state: state.retries or state.failures)
    error = (state.retries or state.failures)[0].error
    assert "ProgrammingError" in error
    assert "made-up" not in error
    assert "made-up" in caplog.text


@on_sqlite3
async def test_losing_the_partition_again_and_again_is_reported(view, clients, monkeypatch):
    def lose(numbers, execute):
        raise PartitionLost("always")

    monkeypatch.setattr(attempts, "LOSSES_MAX", 2)
    view.before = lose
    await append(clients, [0])
    async with running(view.member(*clients)):
        state = await until_state(clients[0], lambda state: state.retries)
    assert (state.retries[0].stream, "PartitionLost" in state.retries[0].error) == ("s-0", True)


@on_postgres
async def test_a_commit_with_an_unknown_outcome_takes_effect_once(view, clients):
    def lose_the_answer(numbers, execute):
        raise psycopg.OperationalError("server closed the connection unexpectedly")

    view.after = lose_the_answer
    await append(clients, range(3), "s")
    async with running(view.member(*clients)) as task:
        await until_applied(view, task, range(3))
    assert view.attempts == [1, 1, 1]


@on_postgres
async def test_an_event_that_ends_its_own_connection_is_not_an_outage(view, clients, monkeypatch):
    monkeypatch.setattr(outages, "FREE_ATTEMPTS", 3)
    view.inside = lambda numbers, execute: execute("SELECT pg_terminate_backend(pg_backend_pid())")
    await append(clients, [0])
    with pytest.raises(HandlerFailed, match="stream 's-0'"):
        await view.member(*clients).run()
    assert view.applied == []


@pytest.mark.postgres
@pytest.mark.parametrize("view", ["psycopg"], indirect=True)
async def test_an_error_that_hides_its_cause_does_not_count_as_an_attempt_after_a_restart(
    view, clients, server
):
    loop = asyncio.get_running_loop()

    async def restart_server():  # a server ends with the thread that has started it
        server.restart(gently=True)

    def restart(numbers, execute):
        view.before = does_nothing
        asyncio.run_coroutine_threadsafe(restart_server(), loop).result()
        view.table._connections.check()
        raise RuntimeError("could not save")

    view.before = restart
    await append(clients, [0], "s")
    async with running(view.member(*clients, ordered=True)) as task:
        await until(lambda: task.done() or len(view.attempts) > 1)
        await until_applied(view, task, [0])


@pytest.mark.postgres
@pytest.mark.parametrize("view", ["django-postgres"], indirect=True)
async def test_djangos_connections_are_closed_at_the_end(view, clients):
    await append(clients, range(4))
    async with running(view.member(*clients)) as task:
        await until_applied(view, task, range(4))
    count = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'"
    await until(lambda: view.query(count) == [(1,)])
    with pytest.raises(InvalidRequest, match="transaction"):
        view.table.advance(Context("g", 0, 9, 1, 1))


@pytest.mark.postgres
async def test_a_closed_pool_is_not_waited_for(clients, server, tmp_path):
    async with projection("asyncpg", tmp_path, server) as view:
        pass
    with pytest.raises(HandlerFailed, match="closed"):
        await view.member(*clients).run()


@pytest.mark.postgres
def test_advance_needs_a_transaction(server):
    context = Context("g", 0, 1, 1, 1)
    with psycopg.connect(server.dsn, autocommit=True) as connection:
        with pytest.raises(InvalidRequest, match="transaction"):
            PsycopgTable(lambda: connection).advance(connection, context)
        with connection.pipeline(), pytest.raises(InvalidRequest, match="transaction"):  # noqa: PT012
            connection.execute("SELECT 1")
            PsycopgTable(lambda: connection).advance(connection, context)
        with pytest.raises(InvalidRequest, match="ConnectionPool"):
            PsycopgTable(connection)
    engine = sqlalchemy.create_engine(server.dsn.replace("postgresql:", "postgresql+psycopg:"))
    with engine.connect() as connection:
        connection.execution_options(isolation_level="AUTOCOMMIT")
        with pytest.raises(InvalidRequest, match="transaction"):
            SqlAlchemyTable(engine).advance(connection, context)
    engine.dispose()


async def test_a_blocking_consumer_rejects_a_table_that_threads_cannot_use(clients):
    with closing(sqlite3.connect(":memory:")) as db:
        for table, hint in ((SqliteTable(db), "check_same_thread"), (PostgresTable(None), "PsycopgTable")):
            with pytest.raises(InvalidRequest, match=hint):
                clients[1].consumer("g", table=table)
    with pytest.raises(InvalidRequest, match="SQLite file"):
        SqlAlchemyTable(sqlalchemy.create_engine("sqlite://"))


async def test_an_own_table_with_plain_methods_runs_in_threads(clients):
    class Own:
        def __init__(self):
            self.positions, self.threads, self.released, self.down = {}, set(), set(), 2

        def claim(self, group, partition, generation):
            self.threads.add(threading.current_thread())
            return self.positions.get(partition)

        def begin(self, group, partition, generation, position):
            self.positions[partition] = position

        def probe_database(self):
            if self.down > 0:
                self.down -= 1
                raise OSError("down")

        def release_thread(self):
            self.released.add(threading.current_thread())

    table = Own()
    await append(clients, [0])

    @clients[1].consumer("g", table=table, retry=Backoff(1))
    def handle(event, context):
        table.threads.add(threading.current_thread())
        handle.stop()

    await asyncio.to_thread(handle.run)
    await until(lambda: table.threads <= table.released)
    assert {thread.name for thread in table.threads} == {"consumer"}
    with pytest.raises(InvalidRequest, match="`rebuild`"):
        await asyncio.to_thread(handle.rebuild, print)


@pytest.fixture
def isolation(request, server):
    """The default level of new sessions. Request it before `view`."""
    with psycopg.connect(server.dsn, autocommit=True) as admin:
        admin.execute(f"ALTER DATABASE postgres SET default_transaction_isolation = '{request.param}'")
        yield request.param
        admin.execute("ALTER DATABASE postgres RESET ALL")


LEVELS = ["read committed", "repeatable read", "serializable"]


def meeting(view, then=None):
    """A step inside two transactions, in which each waits for the other at its first attempt."""
    barrier, met = threading.Barrier(2, timeout=DEADLINE_S), set()

    def meet(numbers):
        if numbers[0] not in met:
            met.add(numbers[0])
            barrier.wait()

    def step(numbers, execute):
        meet(numbers)
        then is None or execute(then)

    async def step_async(numbers, execute):
        await asyncio.to_thread(meet, numbers)
        then is None or await execute(then)

    return step_async if view.table._sql_driver.is_awaited else step


IN_BOTH_PARTITIONS = [next(f"s-{n}" for n in range(9) if partition_of(f"s-{n}", 2) == p) for p in (0, 1)]


@on_postgres
@pytest.mark.parametrize("isolation", LEVELS, indirect=True)
async def test_partitions_do_not_conflict_and_conflicts_do_not_count_as_attempts(isolation, view, clients):
    async def handle_together(first, then=None):
        view.inside, view.attempts = meeting(view, then), []
        await asyncio.gather(*(handled(clients, first + n, IN_BOTH_PARTITIONS[n]) for n in (0, 1)))
        return view.attempts

    async with running(view.member(*clients)):
        for number, stream in enumerate(IN_BOTH_PARTITIONS):
            await handled(clients, number, stream)
        view.query("ANALYZE")  # the planner then scans the small table
        assert await handle_together(2) == [1, 1]
        attempts = await handle_together(4, "UPDATE applied SET number = number WHERE number = 0")
    assert (set(attempts), len(attempts) > 2) == ({1}, isolation != "read committed")
    assert view.applied == list(range(6))


@pytest.mark.parametrize("error", [psycopg.errors.DeadlockDetected, psycopg.errors.SerializationFailure])
async def test_a_conflict_does_not_count_as_an_attempt_without_a_table_either(clients, error):
    attempts = []

    @clients[0].consumer("g", retry=Backoff(1))
    async def member(event, context):
        attempts.append(context.attempt)
        if len(attempts) < 3:
            raise error

    async with running(member):
        await handled(clients, 0)
    assert attempts == [1, 1, 1]


@on_postgres
async def test_a_claim_ends_the_transaction_of_a_frozen_member_and_no_other(
    view, server, monkeypatch, caplog
):
    monkeypatch.setattr(row_locks, "POLL_S", 0.01)
    monkeypatch.setattr(row_locks, "POLLS_MAX", 1)
    table, former = view.table, PsycopgTable(lambda: None)
    for partition in range(8):
        await table.claim("g", partition, 5)
    with ExitStack() as stack:
        operator, *frozen = [stack.enter_context(closing(psycopg.connect(server.dsn))) for _ in range(7)]
        operator.execute("UPDATE allsource_marks SET position = 1 WHERE partition = 6")
        for partition, connection in enumerate(frozen):
            former.advance(connection, Context("g", partition, 1, 5, 1))

        async def is_blocked(partition, generation):
            (outcome,) = await asyncio.gather(
                table.claim("g", partition, generation), return_exceptions=True
            )
            return outcome is not None and sqlstate_of(outcome) == "55P03"

        monkeypatch.setattr(row_locks, "FROZEN_S", 3600)
        blocked = await asyncio.gather(*(is_blocked(partition, 6) for partition in range(8)))
        assert blocked == [True] * 7 + [False], "the transactions are young, and hold no thread"
        monkeypatch.setattr(row_locks, "FROZEN_S", 0)
        assert await is_blocked(0, 4), "an outdated member must not end its successor's transaction"
        assert await is_blocked(6, 6)
        monkeypatch.setattr(row_locks, "POLLS_MAX", 1000)
        assert await table.claim("g", 0, 6) is None
        assert f"process {frozen[0].info.backend_pid}" in caplog.text
        with pytest.raises(psycopg.OperationalError):
            frozen[0].commit()
        for connection in (operator, *frozen[1:]):
            connection.commit()
    table._sql_driver.close()


@on_every_kind
async def test_an_idle_member_notices_that_its_table_was_restored(view, clients, monkeypatch, caplog):
    monkeypatch.setattr(outages, "PROBE_EVERY_S", 0.05)
    async with running(view.member(*clients)):
        await handled(clients, 0)
        dump = view.query("SELECT name, partition, position, generation FROM allsource_marks")
        await handled(clients, 1)
    async with running(view.member(*clients, on_empty_table="raise")) as task:  # a deployment
        await handled(clients, 2)
        assert "older positions" not in caplog.text
        await asyncio.to_thread(view.query, "DELETE FROM applied WHERE number > 0")
        rows = "position = {2}, generation = {3} WHERE name = '{0}' AND partition = {1}"
        for row in dump:
            await asyncio.to_thread(view.query, f"UPDATE allsource_marks SET {rows.format(*row)}")
        await until_applied(view, task, range(3))
    assert "older positions" in caplog.text


@pytest.mark.postgres
@pytest.mark.parametrize("view", ["psycopg"], indirect=True)
async def test_a_member_waits_for_a_restore_of_its_table_and_for_no_other(view, clients, server, caplog):
    async def error_of_probe():
        (outcome,) = await asyncio.gather(view.table.probe_database(), return_exceptions=True)
        return str(outcome) if isinstance(outcome, Exception) else ""

    view.query(_CREATE.replace(", PRIMARY KEY (name, partition)", ""))
    await append(clients, [0])
    async with running(view.member(*clients)) as task:
        await until(lambda: task.done() or "ADD PRIMARY KEY" in caplog.text)
        with psycopg.connect(server.dsn, application_name="pg_restore", autocommit=True) as restore:
            restore.execute("ALTER TABLE allsource_marks ADD PRIMARY KEY (name, partition)")
            assert "pg_restore" in await error_of_probe(), "the application's keys come later"
            assert view.applied == []
        await until_applied(view, task, [0])
    with psycopg.connect(server.dsn, application_name="pg_restore", autocommit=True) as restore:
        assert await error_of_probe() == ""
        restore.execute("DROP TABLE allsource_marks")
        assert "pg_restore" in await error_of_probe()


@pytest.mark.postgres
@pytest.mark.parametrize("view", ["asyncpg"], indirect=True)
async def test_handlers_that_wait_for_a_frozen_member_leave_their_connections_to_the_claim(
    view, clients, server, monkeypatch
):
    monkeypatch.setattr(row_locks, "FROZEN_S", 1)
    view.query("CREATE TABLE IF NOT EXISTS shared AS SELECT 0 AS total")
    await view.table.claim("g", 1, 1)
    for number, stream in enumerate(IN_BOTH_PARTITIONS):
        await append(clients, [number], stream)
    with closing(psycopg.connect(server.dsn)) as frozen:
        PsycopgTable(lambda: None).advance(frozen, Context("g", 1, 1, 1, 1))
        frozen.execute("UPDATE shared SET total = 1")
        async with asyncpg.create_pool(server.dsn, min_size=1, max_size=1) as pool:
            table = PostgresTable(pool)

            @clients[0].consumer("g", table=table, retry=Backoff(1))
            async def member(event, context):
                async with pool.acquire() as connection, connection.transaction():
                    await table.advance(connection, context)
                    await connection.execute("UPDATE shared SET total = total + 1")
                    await connection.execute("INSERT INTO applied VALUES ($1)", event.json())

            async with running(member) as task:
                await until_applied(view, task, [0, 1])


@pytest.mark.postgres
@pytest.mark.parametrize("view", ["psycopg"], indirect=True)
async def test_handlers_wait_only_briefly_for_locks_while_a_claim_is_in_progress(view, clients):
    claim, is_claiming, may_claim, timeouts = view.table.claim, threading.Event(), threading.Event(), []

    async def slow_claim(group, partition, generation):
        if partition:
            is_claiming.set()
            await asyncio.to_thread(may_claim.wait, DEADLINE_S)
        return await claim(group, partition, generation)

    view.table.claim = slow_claim
    view.inside = lambda _, execute: timeouts.extend(execute("SHOW lock_timeout").fetchone().values())
    async with running(view.member(*clients)):
        await until(is_claiming.is_set)
        await handled(clients, 0, IN_BOTH_PARTITIONS[0])
        may_claim.set()
        await handled(clients, 1, IN_BOTH_PARTITIONS[1])
    assert timeouts == ["100ms", "3s"]


@on_sqlite3
@pytest.mark.parametrize("ordered", [False, True])
async def test_a_lost_table_stops_the_group_unless_it_may_replay(view, clients, ordered):
    strict = view.member(*clients, ordered=ordered)
    async with running(strict):
        await handled(clients, 0)
    view.query("DELETE FROM allsource_marks")
    for _ in range(2):  # a supervisor restarts it
        with pytest.raises(HandlerFailed, match="rebuild") as failed:
            await strict.run()
    assert (failed.value.details["reason"], view.applied) == ("empty_table", [0])

    async with running(view.member(*clients, ordered=ordered, on_empty_table="replay")) as task:
        await until_applied(view, task, [0, 0])

    for repair in (partial(strict.rebuild, view.clear), clients[0].group("g").delete):
        view.query("DELETE FROM allsource_marks")
        view.query("DELETE FROM applied")
        await repair()
        async with running(strict) as task:
            await until_applied(view, task, [0])
    with pytest.raises(InvalidRequest, match="on_empty_table"):
        view.member(*clients, on_empty_table="stop")


@pytest.mark.parametrize("view", SQLITE3, indirect=True)
@pytest.mark.regression
async def test_an_idle_member_keeps_no_lock_on_sqlite(view, clients):
    for number in (0, None):  # the second run only reads
        member = view.member(*clients)
        async with running(member):
            await until_state(clients[0], lambda state: all(each.member for each in state.partitions))
            number is None or await handled(clients, number)
    await view.table.position("g", 0)
    with closing(view.admin()) as other:
        other.execute("PRAGMA busy_timeout = 0")
        other.execute("DELETE FROM applied")
    assert view.applied == []


@pytest.mark.parametrize("error", [KeyError("DATABASE_URL"), RuntimeError("not configured")])
async def test_an_error_in_the_applications_code_is_not_an_outage(clients, caplog, error):
    def connect():
        raise error

    member = clients[1].consumer("g", table=PsycopgTable(connect), retry=Backoff(1))(print)
    with pytest.raises(HandlerFailed, match=error.args[0]):
        await asyncio.to_thread(member.run)
    assert "waiting for the database" not in caplog.text


@pytest.mark.parametrize("view", ["async-aiosqlite"], indirect=True)
async def test_an_async_engine_needs_its_client_and_its_sessions(view, clients):
    engine, context = view.table._engine, Context("g", 0, 1, 1, 1)
    with pytest.raises(InvalidRequest, match="`Client`"):
        clients[1].consumer("g", table=view.table)
    with pytest.raises(InvalidRequest, match="AsyncEngine itself"):
        SqlAlchemyTable(engine.sync_engine)
    with pytest.raises(InvalidRequest, match="async def"):
        await view.member(*clients).rebuild(print)
    await view.table.claim("g", 0, 1)
    scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
    await view.table.advance(scoped, context)
    await scoped.commit()
    await scoped.remove()
    assert await view.table.position("g", 0) == 1


@pytest.mark.parametrize("view", [kind for kind in EVERY_KIND if "async-" in str(kind)], indirect=True)
async def test_an_async_engine_needs_a_transaction(view):
    async with view.table._engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        with pytest.raises(InvalidRequest, match="transaction"):
            await view.table.advance(connection, Context("g", 0, 1, 1, 1))


async def test_a_failure_is_logged_with_its_traceback(clients, caplog):
    @clients[0].consumer("g", poison="park", retry=Backoff(3, 0.001))
    async def member(event, context):
        raise ValueError

    await append(clients, [0])
    async with running(member):
        await until_parked(clients[0], 1)
    assert [bool(each.exc_info) for each in caplog.records if "attempt" in each.message] == [
        True,
        False,
        True,
    ]
