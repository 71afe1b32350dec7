"""Sessions that end or go silent, servers that fail over, and poolers: for a node's storage and the
repository."""

import asyncio
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from time import monotonic, sleep

import asyncpg
import pytest

from allsource import PostgresEventStreamRepository, open_repository
from allsource.client.read_models.tables import PostgresTable
from allsource.node.replica.exit import is_temporary
from allsource.storage.model.errors import (
    DirectoryInUse,
    ForeignDirectory,
    NotFound,
    OutcomeUnknown,
    StorageFault,
    StreamDeleted,
    Unavailable,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.postgres.storage import PostgresStorage
from allsource.storage.postgres.target import parse_target
from tests.storage.contract import check_equal
from tests.storage.logs import LogModel
from tests.storage.postgres_proxies import Relay, pgbouncer
from tests.storage.postgres_server import DEADLINE_S, PostgresServer
from tests.storage.repository_contract import new
from tests.support.postgres import drop, open_postgres, sql, wait_for

pytestmark = pytest.mark.postgres

END_SESSIONS = """SELECT count(pg_terminate_backend(pid, 60000)) FROM pg_stat_activity
    WHERE application_name = 'allsource' AND pid <> pg_backend_pid()"""


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("allsource.storage.postgres.writer.CHECK_EVERY_S", 0.02)
    monkeypatch.setattr("allsource.storage.postgres.writer.RETRY_AFTER_S", 0.02)


@pytest.fixture
def database(postgres_server: PostgresServer, own_url: str) -> Iterator[tuple[str, Callable[[str], None]]]:
    """The URL of a new database, and a function that alters that database."""
    name = own_url.rpartition("=")[2]
    sql(own_url, f"CREATE DATABASE {name}")
    yield (
        own_url.replace("/postgres?", f"/{name}?"),
        lambda how: sql(own_url, f"ALTER DATABASE {name} {how}"),
    )
    sql(own_url, f"DROP DATABASE {name} WITH (FORCE)")


def until(condition: Callable[[], object]) -> None:
    deadline = monotonic() + DEADLINE_S
    while not condition():
        assert monotonic() < deadline
        sleep(0.01)


def append(storage: PostgresStorage, log: LogModel) -> None:
    storage.write([log.write(log.events(("a", 1)))])
    storage.sync()


# -- a node's storage


@pytest.mark.parametrize("durability", ["fsync", "os"])
def test_a_node_reconnects_and_holds_its_lock_again(own_url: str, durability: str) -> None:
    log = LogModel(0)
    with closing(open_postgres(own_url, durability=durability)) as storage:
        for number in range(3):
            assert sql(own_url, END_SESSIONS)
            storage.put_meta({"round": b"%d" % number})
            append(storage, log)
            check_equal(storage, [log])
        with pytest.raises(DirectoryInUse) as caught:
            open_postgres(own_url, lock_timeout_s=0.1)
        assert not is_temporary(caught.value)


@pytest.fixture
def impatient_url(database: tuple, own_url: str) -> str:
    """The URL of a database in which each timeout that the server has is half a second. The server
    in CI has them all; `transaction_timeout` is new in PostgreSQL 17."""
    url, alter = database
    for name in ("statement", "lock", "transaction", "idle_in_transaction_session", "idle_session"):
        if sql(own_url, f"SELECT current_setting('{name}_timeout', true)") is not None:
            alter(f"SET {name}_timeout = '500ms'")
    return url


LOCK_UNTIL_A_WRITE_WAITS = """
    DO $$ BEGIN
        LOCK log;
        FOR attempt IN 1..6000 LOOP
            EXIT WHEN EXISTS (
                SELECT FROM pg_locks WHERE relation = 'log'::regclass AND mode = 'RowExclusiveLock'
                    AND NOT granted
            );
            PERFORM pg_sleep(0.01);
        END LOOP;
        PERFORM pg_sleep(0.8);
    END $$
"""


def test_the_timeouts_of_the_database_do_not_apply_to_a_node(impatient_url: str, own_url: str) -> None:
    log = LogModel(0)
    with closing(open_postgres(impatient_url)) as storage, ThreadPoolExecutor(1) as thread:
        append(storage, log)
        writer = storage._session.writer.connection
        locking = thread.submit(sql, impatient_url, LOCK_UNTIL_A_WRITE_WAITS)
        wait_for(own_url, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'", 1)
        append(storage, log)
        locking.result()
        assert storage._session.writer.connection is writer


@pytest.mark.parametrize(
    ("begin", "end"),
    [
        ("SET default_transaction_read_only = on", "RESET default_transaction_read_only"),
        ("ALLOW_CONNECTIONS false", "ALLOW_CONNECTIONS true"),
    ],
)
def test_a_sync_waits_for_a_cause_that_passes(database: tuple, own_url: str, begin: str, end: str) -> None:
    url, alter = database
    log = LogModel(0)
    with closing(open_postgres(url)) as storage, ThreadPoolExecutor(1) as thread:
        append(storage, log)
        alter(begin)
        sql(own_url, END_SESSIONS)
        until(lambda: storage.outage)  # without any write
        assert storage.pressure().error is Unavailable
        with pytest.raises(Unavailable):
            open_postgres(url)
        storage.write([log.write(log.events(("a", 1)))])
        syncing = thread.submit(storage.sync)
        alter(end)
        syncing.result()
        assert storage.outage is None
        check_equal(storage, [log])


@pytest.mark.parametrize("call", ["put_meta", "drop", "rewrite"])
def test_the_event_loop_does_not_wait_for_the_server(
    database: tuple, own_url: str, call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.storage.postgres.storage.REWRITTEN_BYTES_MAX", -1)
    url, alter = database
    with closing(open_postgres(url)) as storage:
        storage.load(0)
        change = {
            "put_meta": storage.put_meta,
            "drop": lambda meta: storage.drop(0, meta=meta),
            "rewrite": lambda meta: storage.rewrite(0, (), meta),
        }[call]
        alter("ALLOW_CONNECTIONS false")
        sql(own_url, END_SESSIONS)
        for value in (b"1", b"2", b"3"):
            with pytest.raises(Unavailable):
                change({"map": value})
        alter("ALLOW_CONNECTIONS true")
        wait_for(url, "SELECT value FROM meta WHERE name = 'map'", b"3")
        change({"map": b"4"})
        assert sql(url, "SELECT value FROM meta WHERE name = 'map'") == b"4"


def test_a_sync_that_nobody_waits_for_reports_its_failure(
    postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.storage.postgres.writer.STALLED_S", 0.05)
    monkeypatch.setattr("allsource.storage.postgres.session.STOP_TIMEOUT_S", 0)
    failures: list[BaseException] = []
    with Relay(postgres_server) as relay, closing(open_postgres(f"{relay.url}&schema=unheard")) as storage:
        storage.report_failed_syncs(failures.append)
        relay.go_silent()
        with pytest.raises(Unavailable):
            storage.put_meta({"map": b"1"})
        storage.stop_waiting()
        until(lambda: failures)
        assert is_temporary(failures[0])


def test_a_node_that_gets_no_connection_for_reads_reports_an_outage(
    database: tuple, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.storage.postgres.session.READ_GRACE_S", 0.05)
    url, alter = database
    with closing(open_postgres(url)) as storage:
        alter("ALLOW_CONNECTIONS false")
        with pytest.raises(Unavailable):
            storage.streams(0)
        assert storage.outage is not None
        alter("ALLOW_CONNECTIONS true")
        until(lambda: storage.outage is None)
        assert storage.streams(0) == []


def test_a_node_replaces_its_own_session_after_the_network_was_silent(
    postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.storage.postgres.writer.STALLED_S", 0.1)
    monkeypatch.setattr("allsource.storage.postgres.writer.CHECK_TIMEOUT_S", 1)
    monkeypatch.setattr("allsource.storage.postgres.writer.WRITE_TIMEOUT_S", 1)
    log = LogModel(0)
    with Relay(postgres_server) as relay, closing(open_postgres(f"{relay.url}&schema=silent")) as storage:
        append(storage, log)
        relay.go_silent()
        relay.server = postgres_server
        until(lambda: storage.outage)
        append(storage, log)  # the old session is still open, and has the lock
        check_equal(storage, [log])


def test_the_server_releases_the_lock_of_a_process_that_went_silent(
    postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.storage.postgres.writer.SILENCE_S", 1)
    with Relay(postgres_server) as relay:
        storage = open_postgres(f"{relay.url}&schema=dead_host")
        relay.go_silent()
        drop(storage)
        open_postgres(f"{postgres_server.dsn}&schema=dead_host", lock_timeout_s=DEADLINE_S).close()


def test_a_server_that_lost_acknowledged_writes_is_refused() -> None:
    log = LogModel(0)
    with PostgresServer() as server:
        data, standby = server.directory / "data", server.directory / "standby"
        storage = open_postgres(server.dsn)
        append(storage, log)
        server.stop()
        shutil.copytree(data, standby)
        server.start()
        append(storage, log)
        server.stop()
        shutil.rmtree(data)
        standby.rename(data)
        if server._identity:
            for path in (data, *data.rglob("*")):
                shutil.chown(path, server._identity["user"], server._identity["group"])
        server.start()
        with pytest.raises(StorageFault, match="1 of this process's 2 syncs") as caught:
            append(storage, log)
        assert isinstance(caught.value.__cause__, ForeignDirectory)
        assert not is_temporary(caught.value)
        with pytest.raises(ForeignDirectory):
            storage.streams(0)
        assert storage.outage is not None
        storage.close()
        assert sql(server.dsn, "SELECT count(*) FROM log") == 1


def test_a_stopping_node_does_not_wait_for_the_server(
    postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.storage.postgres.session.STOP_TIMEOUT_S", 0.1)
    monkeypatch.setattr("allsource.storage.postgres.session.OUTAGE_TIMEOUT_S", None)
    with Relay(postgres_server) as relay, ThreadPoolExecutor(1) as thread:
        storage, log = open_postgres(f"{relay.url}&schema=stopping"), LogModel(0)
        storage.write([log.write(log.noop())])
        relay.go_silent()
        syncing = thread.submit(storage.sync)
        until(lambda: storage._session._flush_limit)
        storage.stop_waiting()
        assert is_temporary(syncing.exception(DEADLINE_S))
        storage.close()


# -- the repository


SLOW_INDEX = """
    CREATE FUNCTION slowly(event_type text) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
    BEGIN
        IF current_query() ~ '^(VACUUM|CLUSTER)' OR event_type = 'Slow' THEN
            PERFORM pg_sleep(0.6);
        END IF;
        RETURN 1;
    END $$;
    CREATE INDEX ON events (slowly(event_type)) WHERE stream_id = 'slow'
"""


@pytest.mark.parametrize("pooling", [None, "transaction"])
async def test_the_timeouts_of_the_database_do_not_apply_to_a_repository(
    postgres_server: PostgresServer, impatient_url: str, pooling: str | None
) -> None:
    with ExitStack() as stack:
        url = impatient_url
        if pooling:
            stack.enter_context(pgbouncer(postgres_server, pooling))
            url += "&port=6432"
        async with open_repository(url) as events:
            sql(impatient_url, SLOW_INDEX)
            await events.append("slow", NewEvent.json("Slow"))
            await events.append("gone", new())
            await events.delete("gone")
            await events.scavenge()
    assert sql(impatient_url, "SELECT count(*) FROM pg_index WHERE indisclustered") == 0


async def test_other_settings_of_the_database_do_not_apply(database: tuple) -> None:
    url, alter = database
    for setting in (
        "standard_conforming_strings = off",
        "exit_on_error = on",
        "session_replication_role = replica",
        "datestyle = 'SQL, DMY'",
    ):
        alter(f"SET {setting}")
    async with open_repository(url) as events:
        await events.append("a", new())
        await events.delete("a", forever=True)
        with pytest.raises(StreamDeleted):
            await events.append("a", new())
        await events.scavenge()
    role = parse_target(url).schema
    sql(url, f"CREATE ROLE {role} LOGIN")
    with pytest.raises(StorageFault, match="session_replication_role"):
        await open_repository(url.replace("postgres@", f"{role}@")).__aenter__()


async def test_calls_end_when_the_server_goes_silent(
    postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.storage.postgres.pool.RESPONSE_S", 0.1)
    with Relay(postgres_server) as relay:
        url = f"{relay.url}&schema=silent_repository"
        async with (
            asyncio.timeout(DEADLINE_S),
            PostgresEventStreamRepository(url, statement_timeout_s=0.7, pool_size=1) as events,
        ):

            async def silenced(connection: object) -> None:
                relay.go_silent()

            with pytest.raises(OutcomeUnknown):
                await events._engine._pool.transaction(silenced)
            for call in (lambda: events.append_to_stream("a", new()), lambda: events.read_stream("a")):
                relay.server = postgres_server
                await events.append_to_stream("a", new())
                relay.go_silent()
                with pytest.raises(Unavailable):
                    await call()
            relay.server = postgres_server
            assert await events.get_watermark("a") == 2
            relay.go_silent()  # closing ends too


async def test_opening_ends_when_the_server_goes_silent(
    postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.storage.postgres.driver.WATCH_EVERY_S", 0.01)
    with Relay(postgres_server) as relay:

        async def migrate(connection: asyncpg.Connection) -> None:
            relay.go_silent()
            await connection.execute("SELECT")

        events = PostgresEventStreamRepository(f"{relay.url}&connect_timeout=1")
        with pytest.raises(Unavailable):
            await asyncio.wait_for(events._engine._pool.open(migrate), DEADLINE_S)


async def test_an_append_replaces_a_session_that_just_ended(own_url: str) -> None:
    async with open_repository(own_url) as events:
        for version in range(3):
            await events.append_to_stream("a", new(), version)
            assert sql(own_url, END_SESSIONS)  # it blocks the loop, so the pool has not noticed


async def test_a_read_only_server_rejects_appends_until_it_is_writable(
    database: tuple, own_url: str
) -> None:
    url, alter = database
    async with open_repository(url) as events:
        await events.append_to_stream("a", new())
        alter("SET default_transaction_read_only = on")
        sql(own_url, END_SESSIONS)
        assert len(await events.read_stream("a")) == 1
        with pytest.raises(Unavailable, match="read-only"):
            await events.append_to_stream("a", new())
        alter("RESET ALL")
        await events.append_to_stream("a", new(), 1)


async def test_a_consumers_table_gives_up_on_a_silent_server(
    postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Relay(postgres_server) as relay:
        async with asyncpg.create_pool(relay.url, min_size=1, max_size=1) as pool:
            table = await PostgresTable(pool).open()
            relay.go_silent()
            relay.server = postgres_server
            with monkeypatch.context() as patch:
                patch.setattr("allsource.client.read_models.asyncpg_driver.STATEMENT_TIMEOUT_S", 0.1)
                with pytest.raises(TimeoutError):
                    await table.claim("silent", 0, 1)
            assert await table.claim("silent", 0, 1) is None


# -- PgBouncer


@pytest.mark.parametrize(
    ("mode", "more"),
    [("session", ""), ("transaction", "default_pool_size = 2\nignore_startup_parameters = search_path")],
    ids=["session", "transaction"],
)
async def test_repositories_stay_apart_behind_a_pooler(
    postgres_server: PostgresServer, mode: str, more: str
) -> None:
    with pgbouncer(postgres_server, mode, more) as url:
        async with (
            open_repository(f"{url}&schema={mode}_a") as a,
            open_repository(f"{url}&schema={mode}_b") as b,
        ):
            await a.append_to_stream("only-a", new())
            await asyncio.gather(*[one.append_to_stream("s{t}", new()) for one in (a, b, a) * 4])
            assert [len(await one.read_stream("s{t}")) for one in (a, b)] == [8, 4]
            with pytest.raises(NotFound):
                await b.read_stream("only-a")
        other = await asyncpg.connect(url, statement_cache_size=0)
        assert await other.fetchval("SHOW enable_seqscan") == "on"
        await other.close()
    assert sql(postgres_server.dsn, f"SELECT count(*) FROM {mode}_b.events") == 4


def test_a_node_works_behind_a_pooler_in_session_mode(postgres_server: PostgresServer) -> None:
    log, direct = LogModel(0), f"{postgres_server.dsn}&schema=pooled_node"
    with (
        pgbouncer(postgres_server, "session") as url,
        closing(open_postgres(f"{url}&schema=pooled_node")) as storage,
    ):
        append(storage, log)
        assert sql(direct, END_SESSIONS)
        append(storage, log)
        check_equal(storage, [log])
        with pytest.raises(DirectoryInUse):
            open_postgres(f"{url}&schema=pooled_node", lock_timeout_s=0.1)
    assert sql(direct, "SELECT count(*) FROM log") == 2


@pytest.mark.parametrize(
    ("mode", "more"), [("transaction", ""), ("transaction", "server_round_robin = 1"), ("statement", "")]
)
def test_a_node_refuses_a_pooler_that_shares_sessions(
    postgres_server: PostgresServer, mode: str, more: str
) -> None:
    with (
        pgbouncer(postgres_server, mode, more) as url,
        pytest.raises(StorageFault, match="pool_mode = session"),
    ):
        open_postgres(f"{url}&schema=refused")
    assert sql(postgres_server.dsn, "SELECT to_regnamespace('refused')") is None
