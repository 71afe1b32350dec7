"""The guarantees of `handler_timeout_s`, and the warning about a long call."""

import asyncio
import os
import signal
import sqlite3
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress

import psycopg
import pytest

from allsource import (
    Backoff,
    BlockingClient,
    Client,
    HandlerFailed,
    NewEvent,
    SqliteTable,
    handler_time_left_s,
)
from allsource.client.consuming import consumer, outages, retry_reports, running_calls, shared_state
from allsource.cluster.consumer_groups import coordinator
from allsource.common.groups.stuck import stuck_in
from tests.client.consuming.members import caught_up, running, until_state
from tests.support.databases import InThread, projection
from tests.support.stores import Database, on_a_node, on_a_server
from tests.waiting import DEADLINE_S, until

TIMEOUT_S = 0.05
TWICE = Backoff(2, 0.01, 0.01)


def on_tables(*kinds):
    marked = [
        kind if "sqlite" in kind else pytest.param(kind, marks=pytest.mark.postgres) for kind in kinds
    ]
    return pytest.mark.parametrize("view", marked, indirect=True)


@pytest.fixture
def store(new_store, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.1)
    monkeypatch.setattr(coordinator, "SETTLING_US", 50_000)
    monkeypatch.setattr(retry_reports, "QUIET_S", 0.02)
    monkeypatch.setattr(running_calls, "POLL_S", 0.02)
    with new_store(partitions=2) as store:
        yield store


@pytest.fixture
async def client(store):
    async with store.client(timeout_s=60) as client:
        await client.append("s", [NewEvent.json("T", number) for number in (1, 2)])
        yield client


@pytest.fixture
def blocking(store):
    with store.blocking_client(timeout_s=60) as blocking:
        yield blocking


@pytest.fixture
async def view(request, tmp_path):
    server = None if "sqlite" in request.param else request.getfixturevalue("postgres_server")
    async with projection(request.param, tmp_path / "view.db", server) as view:
        yield view
    for table in ("applied", "allsource_marks"):
        view.query(f"DROP TABLE {table}")


async def hang():
    await asyncio.Event().wait()


@contextmanager
def set_afterwards(event):
    try:
        yield
    finally:
        event.set()


@pytest.mark.parametrize("kind", [Client, BlockingClient])
@pytest.mark.parametrize("name", ["handler_timeout", "clear", "is_read_model"])
def test_an_unknown_keyword_is_a_type_error(kind, name):
    with pytest.raises(TypeError, match=name):
        kind("127.0.0.1:1", secret="s" * 32).consumer("g", **{name: 1})


# 1. An async call is cancelled, and counts as a failed attempt.


@pytest.mark.parametrize(
    "caught",
    [(), pytest.param(asyncio.CancelledError, marks=pytest.mark.slow)],
    ids=["cancelled", "returns"],
)
async def test_a_long_call_is_a_failed_attempt(client, caught):
    attempts = set()

    @client.consumer("g", retry=TWICE, handler_timeout_s=TIMEOUT_S)
    async def handle(event, context):
        attempts.add((event.version, context.attempt))
        with suppress(caught):
            await hang()

    with pytest.raises(HandlerFailed, match=r"py:\d+ in handle > .* in hang") as raised:
        await asyncio.wait_for(handle.run(), DEADLINE_S)
    assert isinstance(raised.value.__cause__, TimeoutError)
    assert attempts == {(1, 1), (1, 2)}


@on_a_node
@pytest.mark.parametrize("ordered", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_a_batch_is_divided_and_only_the_slow_event_is_parked(client, ordered):
    @client.consumer("g", batch=5, ordered=ordered, retry=TWICE, poison="park", handler_timeout_s=TIMEOUT_S)
    async def handle(events, context):
        while events[-1].version == 2:  # requests to a healthy store do not excuse it
            await client.read_stream("s")

    async with running(handle):
        await until_state(client, lambda state: state.parked)
    assert [each.version for each in await client.group("g").parked()] == [2]


@on_tables("asyncpg", "async-asyncpg", "async-psycopg", "async-aiosqlite")
async def test_a_read_models_transaction_is_rolled_back(client, view):
    async def then(number, connection):
        if number == 2:
            if view.table._sql_driver.is_sqlite:
                driver = connection.sync_connection.connection.driver_connection
                await driver.create_function("pg_sleep", 1, lambda _: time.sleep(2))
            while True:
                await view.run(connection, "SELECT pg_sleep(60)")

    async with running(view.read_model(client, None, then, poison="park", handler_timeout_s=1.5)):
        await until_state(client, lambda state: state.parked)
    (parked,) = await client.group("g").parked()
    assert (view.applied, parked.version) == ([1], 2)
    assert "HandlerTimeout" in parked.error


@on_a_node
@on_tables("async-aiosqlite")
async def test_a_cancelled_query_leaves_no_lock_with_an_older_sqlalchemy(
    client, view, tmp_path, monkeypatch
):
    closes = "sqlalchemy.dialects.sqlite.aiosqlite._close_interrupted_cursor"
    monkeypatch.setattr(closes, lambda *_: None, raising=False)

    @client.read_model("g", table=view.table, retry=Backoff(1), poison="stop", handler_timeout_s=0.5)
    async def handle(event, connection):
        driver = connection.sync_connection.connection.driver_connection
        await driver.create_function("slow", 0, lambda: time.sleep(1))
        await view.run(connection, "SELECT slow() FROM allsource_marks LIMIT 1")

    with pytest.raises(HandlerFailed) as raised:
        await asyncio.wait_for(handle.run(), DEADLINE_S)
    with closing(sqlite3.connect(tmp_path / "view.db")) as other:
        other.execute("BEGIN EXCLUSIVE")
    assert isinstance(raised.value.__cause__, TimeoutError)


@on_a_node
@on_tables("sqlite3")
async def test_a_stop_waits_only_until_the_timeout_and_commits_nothing(client, view):
    @client.read_model("g", table=view.table, retry=Backoff(1), poison="park", handler_timeout_s=TIMEOUT_S)
    async def handle(event, connection):
        connection.execute("INSERT INTO applied VALUES (1)")
        handle.stop()
        with suppress(asyncio.CancelledError):
            await hang()

    await asyncio.wait_for(handle.run(), DEADLINE_S)
    state = await client.group("g").state()
    assert (view.applied, state.parked, state.lag) == ([], 0, 2)


@on_a_node
@on_tables("asyncpg")
async def test_a_read_models_wait_for_its_transaction_is_not_timed(client, view):
    versions = []

    @client.read_model("g", table=view.table, retry=Backoff(1), poison="stop", handler_timeout_s=TIMEOUT_S)
    async def handle(event, connection):
        versions.append(event.version)

    async with running(handle):
        await caught_up(client)
        async with view.begin() as (execute, _):
            await execute("LOCK allsource_marks IN EXCLUSIVE MODE")
            await client.append("s", NewEvent.json("T"))
            await until(
                lambda: view.query("SELECT 1 FROM pg_locks WHERE waitstart < now() - interval '0.3 s'")
            )
        await caught_up(client)
    assert versions == [1, 2, 3]


@pytest.fixture
def db():
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE applied (version)")
        yield db


@on_a_node
async def test_a_handlers_own_sqlite_transaction_is_rolled_back(client, db):
    table = SqliteTable(db)

    @client.consumer("g", table=table, retry=TWICE, handler_timeout_s=TIMEOUT_S)
    async def handle(event, context):
        try:
            db.execute("INSERT INTO applied VALUES (?)", [event.version])
            if context.attempt == 1:
                await hang()
            table.advance(context)
            db.commit()
        except Exception:
            db.rollback()
            raise

    async with running(handle):
        await caught_up(client)
    assert db.execute("SELECT * FROM applied").fetchall() == [(1,), (2,)]


@on_a_node
async def test_the_timeout_pauses_while_another_sqlite_transaction_holds_the_call(client, db):
    table, steps, others = SqliteTable(db), [], []

    async def other_call():
        with db:
            db.execute("INSERT INTO applied VALUES (0)")
            await asyncio.sleep(1.2)
        steps.append("committed")

    @client.consumer("g", table=table, retry=Backoff(1), poison="stop", handler_timeout_s=1)
    async def handle(event, context):
        if not others:
            others.append(asyncio.create_task(table._sql_driver.in_turn(other_call(), writes=False)))
            await asyncio.sleep(0)
            steps.append("continued" if handler_time_left_s() else "expired")
        await hang()

    with pytest.raises(HandlerFailed, match="HandlerTimeout"):
        await asyncio.wait_for(handle.run(), DEADLINE_S)
    assert steps == ["committed", "continued"]


# 2. A call that cannot be cancelled makes its group stuck, and is not repeated while it runs.


async def until_stuck(client):
    state = await until_state(client, lambda state: state.failures and state.retries[0].version == 2)
    assert (state.status, [each.kind for each in stuck_in([state])]) == ("failing", ["failed"])
    assert __file__ in state.last_error
    assert not state.failures[0].position  # a skip would pass over uncommitted events


@pytest.mark.parametrize("overdue", ["consumer", "read_model", "catches"])
async def test_a_call_that_continues_is_stuck_until_it_returns(client, blocking, tmp_path, overdue):
    calls, may_end = [], threading.Event()

    def block(number, connection=None):
        calls.append(number)
        assert number == 1 or may_end.wait(DEADLINE_S)

    async def catch(event, context):
        calls.append(event.json())
        while event.json() == 2 and not may_end.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)

    options = {"handler_timeout_s": TIMEOUT_S, "retry": TWICE}
    async with projection("sqlite3", tmp_path / "view.db", None) as view:
        member = {
            "consumer": InThread(blocking.consumer("g", **options)(lambda event, _: block(event.json()))),
            "read_model": view.read_model(client, blocking, block, **options),
            "catches": client.consumer("g", **options)(catch),
        }[overdue]
        async with running(member):
            with set_afterwards(may_end):
                await until_stuck(client)
                assert calls == [1, 2]
            await until_state(client, lambda state: not (state.lag or state.failures or state.retries))
    assert calls == ([1, 2, 2] if overdue == "catches" else [1, 2])


@on_a_node
async def test_a_new_claim_waits_for_the_thread_of_the_old_one(client, blocking):
    calls, may_end = [], threading.Event()

    @blocking.consumer("g", handler_timeout_s=TIMEOUT_S)
    def handle(event, context):
        calls.append(event.version)
        assert event.version == 1 or may_end.wait(DEADLINE_S)

    async with running(InThread(handle)):
        with set_afterwards(may_end):
            await until_stuck(client)
            await client.group("g").reset()
            await until(lambda: len(calls) > 2)
            await until_stuck(client)
            assert calls == [1, 2, 1]
        await caught_up(client)
    assert calls == [1, 2, 1, 2]


# 3. An outage counts no attempt.


@contextmanager
def hung(store):
    """Appends get no response."""
    if not isinstance(store, Database):
        with store.away():
            yield
        return
    url, _, schema = store.address.rpartition("schema=")
    with psycopg.connect(url[:-1]) as connection:
        connection.execute(f"LOCK {schema}.partitions, {schema}.marks IN EXCLUSIVE MODE")
        yield


@pytest.mark.parametrize("probe", ["is late", "fails"])
@on_a_server
async def test_an_outage_of_the_store_counts_no_attempt(store, client, monkeypatch, caplog, probe):
    attempts, is_over = [], asyncio.Event()

    @client.consumer("g", prefix="s", retry=Backoff(1), handler_timeout_s=TIMEOUT_S)
    async def handle(event, context):
        if not attempts:
            outage.enter_context(hung(store))
            if probe == "fails":
                monkeypatch.setattr(outages, "FREE_TIMEOUTS", 0)
                outage.enter_context(monkeypatch.context()).setattr(client, "_timeout_s", 0.3)
        try:
            if not is_over.is_set():
                await client.append("out", NewEvent.json("T"), timeout_s=60)
        finally:
            attempts.append(context.attempt)

    async with running(handle):
        with ExitStack() as outage:
            await until(lambda: attempts)
            is_over.set()
            if probe == "fails":
                await until(lambda: any("waits for the store" in line for line in caplog.messages))
            else:
                await asyncio.sleep(1.5 * outages.LATE_S)  # the length of the outage
        await caught_up(client)
    assert set(attempts) == {1}


@on_a_node
async def test_a_request_that_is_always_late_gets_few_free_attempts(client):
    attempts = []

    @client.consumer("g", prefix="s", retry=Backoff(1), handler_timeout_s=TIMEOUT_S)
    async def handle(event, context):
        attempts.append(context.attempt)
        asyncio.get_running_loop().call_soon(time.sleep, TIMEOUT_S)  # delays the response
        await client.append("out", NewEvent.json("T"))
        await hang()

    with pytest.raises(HandlerFailed):
        await asyncio.wait_for(handle.run(), DEADLINE_S)
    assert attempts == [1] * (outages.FREE_TIMEOUTS + 1)


@on_tables("asyncpg")
async def test_a_database_that_hangs_until_the_rollback_counts_no_attempt(client, view):
    frozen, is_cancelled = [], asyncio.Event()

    @client.read_model("g", table=view.table, retry=Backoff(1), poison="stop", handler_timeout_s=TIMEOUT_S)
    async def handle(event, connection):
        if not frozen:
            frozen.extend(sessions)
            for pid in frozen:
                os.kill(pid, signal.SIGSTOP)
            with set_afterwards(is_cancelled):
                await connection.execute("INSERT INTO applied VALUES (1)")

    pool = view.table._pool
    connections = [await pool.acquire() for _ in range(pool.get_max_size())]
    sessions = [each.get_server_pid() for each in connections]
    await asyncio.gather(*map(pool.release, connections))
    async with running(handle):
        try:
            await until(is_cancelled.is_set)
            await asyncio.sleep(1.5 * outages.LATE_S)  # the length of the outage
        finally:
            for pid in frozen:
                os.kill(pid, signal.SIGCONT)
        await caught_up(client)
    assert view.applied == []


@on_a_node
async def test_the_place_ends_at_the_applications_innermost_line(client):
    library = {"__name__": "library"}
    exec(compile("async def call(work): await work()", "site-packages/library.py", "exec"), library)

    async def innermost():
        await library["call"](asyncio.Event().wait)

    async def descend(depth):
        await (descend(depth - 1) if depth else library["call"](innermost))

    @client.consumer("g", retry=Backoff(1), handler_timeout_s=TIMEOUT_S)
    async def handle(event, context):
        await descend(20)

    with pytest.raises(HandlerFailed) as raised:
        await asyncio.wait_for(handle.run(), DEADLINE_S)
    names = [line.split()[-1] for line in str(raised.value.__cause__).split(" > ")]
    assert names == ["handle", "descend", "...", "descend", "descend", "innermost"]


# The warning needs no timeout.


@on_a_node
@on_tables("sqlite3")
@pytest.mark.parametrize(("method", "blocks"), [("consumer", True), ("read_model", False)])
async def test_the_warning_names_the_event_and_the_line(
    client, blocking, view, caplog, monkeypatch, method, blocks
):
    monkeypatch.setattr(shared_state, "TICK_S", 0.02)
    monkeypatch.setattr(shared_state, "REMINDER_TICKS", 4)
    may_end = threading.Event() if blocks else asyncio.Event()

    def block(event, _):
        assert event.version == 1 or may_end.wait(DEADLINE_S)

    async def wait(event, _):
        assert event.version == 1 or await may_end.wait()

    handler = block if blocks else wait
    member = getattr(blocking if blocks else client, method)("g", table=view.table)(handler)
    parts = "group g", "version 2 of stream 's'", f"{__file__}:{handler.__code__.co_firstlineno + 1} "
    async with running(InThread(member) if blocks else member):
        with set_afterwards(may_end):
            await until(lambda: any(all(part in line for part in parts) for line in caplog.messages))


# 5. A thread of a cancelled call continues.


@on_a_node
async def test_a_thread_overlaps_the_next_attempt_and_has_no_time_left(client):
    left, has_begun, is_retried = [], threading.Event(), threading.Event()

    def send():
        has_begun.set()
        assert is_retried.wait(DEADLINE_S)
        left.append(handler_time_left_s())

    @client.consumer("g", retry=Backoff(100, 0.01, 0.01), handler_timeout_s=TIMEOUT_S)
    async def handle(event, context):
        if has_begun.is_set():
            is_retried.set()
        else:
            await asyncio.to_thread(send)

    async with running(handle):
        await until(lambda: left)
    assert set(left) == {0.0}


# 6. A handler can ask how much of its time is left.


@on_a_node
@pytest.mark.parametrize("timeout_s", [None, 600])
@pytest.mark.parametrize("kind", ["consumer", "read_model"])
@pytest.mark.parametrize("blocks", [False, True], ids=["async", "blocking"])
async def test_each_call_knows_its_time_left(client, blocking, blocks, kind, timeout_s):
    def note(*_):
        before, end = handler_time_left_s(), time.monotonic() + DEADLINE_S
        while before and handler_time_left_s() == before and time.monotonic() < end:
            time.sleep(0.01)  # the clock of the tests' event loop stands still during a wait
        left.extend((before, handler_time_left_s()))

    async def note_in_thread(*_):
        await asyncio.to_thread(note)

    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as db:
        left, table = [], SqliteTable(db) if kind == "read_model" else None
        declare = getattr(blocking if blocks else client, kind)(
            "g", table=table, handler_timeout_s=timeout_s
        )
        async with running(InThread(declare(note)) if blocks else declare(note_in_thread)):
            await caught_up(client)
    assert (len(left), handler_time_left_s()) == (4, None)
    for before, after in (left[:2], left[2:]):
        assert (
            timeout_s - DEADLINE_S < after < before <= timeout_s if timeout_s else before is after is None
        )
