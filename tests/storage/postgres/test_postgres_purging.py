"""After a purge, no file of the PostgreSQL server holds erased data, or the purge says why one may."""

import asyncio
import re
from contextlib import asynccontextmanager, closing, suppress
from itertools import count
from pathlib import Path
from secrets import token_hex

import asyncpg
import pytest

from allsource import PostgresEventStreamRepository as Repository
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.deletion import deletions
from allsource.storage.model.entry import EVENTS, make_entry
from allsource.storage.model.errors import Overloaded, StorageFault
from allsource.storage.model.events import NewEvent
from allsource.storage.model.index_rows import label_digest
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.postgres import planner_statistics, purging
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.target import parse_target
from tests.storage.contract import P
from tests.storage.postgres_proxies import pgbouncer
from tests.storage.postgres_server import PostgresServer
from tests.storage.scavenge_contract import NEVER, A, B, Writer, check_lookups
from tests.support.postgres import files_with, marked, open_postgres, sql, wait_for

pytestmark = pytest.mark.postgres

MANUAL = Path(__file__).resolve().parents[3] / "docs/operating/postgresql.md"
CONTENT_STATISTICS = """SELECT count(*) FROM pg_stats WHERE schemaname = current_schema
    AND attname IN ('data', 'payload', 'metadata', 'metadata_bytes', 'tenant_id', 'record')"""
SEGMENT = re.compile("[0-9A-F]{24}")
_SCHEMAS = count()


@pytest.fixture(scope="module")
def server():
    """A server whose files are few, and which no other test keeps busy. The role `owner` owns the database
    and `guest` may only create schemas, as on a managed service."""
    with PostgresServer(autovacuum="off", max_prepared_transactions="1", wal_level="logical") as server:
        server.psql(
            "CREATE ROLE owner LOGIN; CREATE ROLE guest LOGIN; ALTER DATABASE postgres OWNER TO owner;"
            " GRANT CREATE ON DATABASE postgres TO guest;"
        )
        yield server


def new_schema(server, role="owner"):
    return f"{server.dsn}&schema=purged_{next(_SCHEMAS)}".replace("postgres@", f"{role}@")


def registered(marker):
    """Small and repeated, so that ANALYZE keeps the value, and stores it uncompressed."""
    return [NewEvent.json("Registered", {"email": marker}, {"tenant_id": marker}) for _ in range(3)]


@asynccontextmanager
async def session(url):
    connection = await asyncpg.connect(url)
    try:
        yield connection
    finally:
        await connection.close()


async def test_scavenging_leaves_a_repositorys_erased_data_in_no_file(server, monkeypatch):
    url, erased, deleted, kept = f"{server.dsn}&schema=repository", *(token_hex(12) for _ in range(3))
    async with Repository(url) as events:
        for _ in range(3):
            for stream, marker in (("erased", erased), ("deleted", deleted), ("kept", kept)):
                await events.append(stream, marked(marker))
        sql(url, "ANALYZE events")
        holders = files_with(server, erased)
        assert {"events", "events_by_tenant", "pg_toast_"} <= {
            name.rstrip("0123456789") for name in holders
        }
        reader = await connect(parse_target(url))
        try:
            await reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            await events.erase("erased")
            await events.delete("deleted")
            with monkeypatch.context() as patch:
                patch.setattr(purging, "WAIT_TIMEOUT_S", 0.1)
                with pytest.raises(Overloaded, match=r"process \d+"):
                    await events.scavenge()
        finally:
            await reader.close()
        assert (await events.scavenge()).removed_bytes > 0
        assert (await events.scavenge()).removed_bytes == 0
    assert files_with(server, erased) == files_with(server, deleted) == set()
    assert "events" in files_with(server, kept)


async def test_scavenging_leaves_a_repositorys_removed_labels_in_no_file(server):
    url, erased, deleted, kept = new_schema(server), *(token_hex(12) for _ in range(3))
    async with Repository(url) as events:
        for stream, label in (("erased{t}", erased), ("deleted", deleted), ("kept", kept)):
            await events.append(stream, registered("x"), labels=[label, kept])
        sql(url, "ANALYZE events, event_labels")
        assert {"events", "event_labels", "event_labels_by_tag"} <= files_with(server, erased)
        await events.erase("erased{t}")
        await events.delete("deleted")
        assert sql(url, "SELECT count(*) FROM event_labels") == 3
        await events.scavenge()
    assert files_with(server, erased) == files_with(server, deleted) == set()
    assert {"events", "event_labels"} <= files_with(server, kept)


def test_a_purge_leaves_a_nodes_removed_labels_in_no_file(server):
    url, gone, kept = new_schema(server), token_hex(12), token_hex(12)
    writer = Writer(open_postgres(url))
    try:
        for _ in range(3):
            writer.write(writer.request(A, 2, labels=(gone,)), writer.request(B, labels=(kept,)))
        writer.storage.sync()
        wait_for(url, "SELECT count(*) FROM event_labels", 9)
        sql(url, "ANALYZE events, event_labels, log, log_labels")
        assert {"events", "event_labels", "log"} <= files_with(server, gone)
        assert "log_labels" in files_with(server, label_digest(gone, ""))
        writer.remove(deletions.truncation(A, 4))
        writer.remove(deletions.erasure(A))
        writer.scavenge(NEVER)
        writer.storage.purge()
        assert files_with(server, gone) == files_with(server, label_digest(gone, "")) == set()
        assert {"events", "event_labels", "log"} <= files_with(server, kept)
        check_lookups(writer.storage)
    finally:
        writer.storage.close()


async def test_a_repository_deletes_and_purges_behind_a_pooler(server):
    marker = token_hex(12)
    with pgbouncer(server, "transaction") as url:
        async with Repository(f"{url}&schema=pooled") as events:
            await events.append("a", marked(marker))
            assert "events" in files_with(server, marker)
            await events.delete("a")
            await events.append("a", NewEvent.json("T"))
            await events.scavenge()
            assert [one.version for one in await events.read_stream("a")] == [4]
    assert files_with(server, marker) == set()


def test_a_purge_leaves_a_nodes_erased_data_in_no_file(server):
    url, gone, kept = f"{server.dsn}&schema=node", token_hex(12), token_hex(12)
    writer = Writer(open_postgres(url))
    try:
        for stream, marker in ((A, gone), (B, kept)):
            for compress in (False, True):
                for one in marked(marker):
                    writer.write(AppendRequest((append_part(stream, [one], "any", compress=compress),)))
        writer.storage.sync()
        wait_for(url, f"SELECT log_index FROM partitions WHERE partition_id = {P}", writer.last)
        sql(url, "ANALYZE events, log")
        assert sql(url, CONTENT_STATISTICS) == 0
        assert {"events", "log"} <= files_with(server, gone)
        writer.remove(deletions.truncation(A, 4))
        writer.remove(deletions.erasure(A))
        writer.scavenge(NEVER)
        writer.storage.purge()
        assert files_with(server, gone) == set()
        assert {"events", "log"} <= files_with(server, kept)
        sql(url, "ANALYZE log")
        assert sql(url, CONTENT_STATISTICS) == 0
        check_lookups(writer.storage)
    finally:
        writer.storage.close()


@pytest.mark.parametrize("removal", ["drop", "truncation"])
def test_a_purge_removes_the_bytes_of_entries_that_were_never_rewritten(server, removal):
    """Their events may be erased on other nodes, without a deletion record in this store."""
    url, marker = f"{server.dsn}&schema={removal}", token_hex(12)
    storage = open_postgres(url)
    try:
        writer = Writer(storage)
        append = writer.decide(AppendRequest((append_part(A, marked(marker), "any", compress=False),)))
        entry = make_entry(
            partition=P, index=1, term=1, kind=EVENTS, first_position=1, timestamp_us=1, appends=[append]
        )
        storage.write([PartitionWrite(P, HardState(1, "", 0), None, [entry])])
        storage.sync()
        assert files_with(server, marker)
        if removal == "drop":
            storage.drop(P)
            storage.close()
            storage = open_postgres(url)
        else:
            storage.write([PartitionWrite(P, truncate_from=1)])
        storage.purge()
        assert files_with(server, marker) == set()
    finally:
        storage.close()


# -- what holds the horizon back


async def refusal_to_scavenge(events):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(purging, "WAIT_TIMEOUT_S", 0)
        with pytest.raises(Overloaded) as refused:
            await events.scavenge()
    return refused.value.message


@asynccontextmanager
async def a_hidden_vacuum(server):
    """Like autovacuum on a large table. It reports no progress, and belongs to another role."""
    async with session(server.dsn) as admin, session(server.dsn) as worker:
        await admin.execute("CREATE TABLE shop WITH (fillfactor = 10) AS SELECT generate_series(1, 50000)")
        await worker.execute(
            "SET track_activities = off; SET vacuum_cost_delay = 100; SET vacuum_cost_limit = 1"
        )
        vacuum = asyncio.create_task(worker.execute("VACUUM shop"))
        is_scanning = f"""SELECT backend_xmin IS NOT NULL AND wait_event = 'VacuumDelay'
            FROM pg_stat_activity WHERE pid = {worker.get_server_pid()}"""
        await asyncio.to_thread(wait_for, server.dsn, is_scanning, True)
        yield
        assert not vacuum.done()
        vacuum.cancel()
        await admin.execute("DROP TABLE shop")


@asynccontextmanager
async def a_transaction(server, statements, database="template1"):
    async with session(server.dsn.replace("/postgres?", f"/{database}?")) as other:
        await other.execute(f"BEGIN ISOLATION LEVEL REPEATABLE READ; {statements}")
        yield f"process {other.get_server_pid()}"


@asynccontextmanager
async def a_prepared_transaction(server):
    async with session(server.dsn.replace("/postgres?", "/template1?")) as other:
        await other.execute("BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'forgotten'")
        yield "forgotten"
        await other.execute("ROLLBACK PREPARED 'forgotten'")


@asynccontextmanager
async def a_logical_slot(server):
    sql(server.dsn, "SELECT pg_create_logical_replication_slot('changes', 'pgoutput')")
    yield
    sql(server.dsn, "SELECT pg_drop_replication_slot('changes')")


@pytest.mark.parametrize(
    "bystander",
    [a_hidden_vacuum, a_logical_slot, lambda server: a_transaction(server, "SELECT 1")],
    ids=["a vacuum", "a logical slot", "a reader of another database"],
)
async def test_a_purge_does_not_wait_for_what_cannot_see_deleted_rows(server, bystander):
    marker = token_hex(12)
    async with Repository(new_schema(server)) as events:
        await events.append("a", registered(marker))
        async with bystander(server):
            await events.erase("a")
            await events.scavenge()
            assert files_with(server, marker) == set()


@pytest.mark.parametrize(
    "holder",
    [
        lambda server: a_transaction(server, "SELECT 1", "postgres"),
        lambda server: a_transaction(server, "SELECT pg_current_xact_id()"),
        a_prepared_transaction,
    ],
    ids=["a reader of another role", "a writer of another database", "a prepared transaction"],
)
async def test_a_purge_names_what_keeps_deleted_rows(server, holder):
    marker = token_hex(12)
    async with Repository(new_schema(server)) as events:
        await events.append("a", registered(marker))
        async with holder(server) as name:
            await events.erase("a")
            assert name in await refusal_to_scavenge(events)
        await events.scavenge()
    assert files_with(server, marker) == set()


async def test_a_purge_names_a_standby_and_its_slot(server):
    marker, url = token_hex(12), new_schema(server)
    sql(server.dsn, "SELECT pg_create_physical_replication_slot('standby_1')")
    async with Repository(url) as events:
        await events.append("a", registered(marker))
        with server.standby(hot_standby_feedback="on", primary_slot_name="standby_1"):
            wait_for(server.dsn, "SELECT xmin IS NOT NULL FROM pg_replication_slots", True)
        await events.erase("a")
        assert "slot standby_1" in await refusal_to_scavenge(events)
        wait_for(server.dsn, "SELECT active FROM pg_replication_slots", False)
        sql(server.dsn, "SELECT pg_drop_replication_slot('standby_1')")
        await events.scavenge()
    assert files_with(server, marker) == set()


async def test_a_rewrite_that_kept_deleted_rows_is_not_a_success(server, monkeypatch):
    """The horizon can move back after the wait."""

    async def no_wait(purge):
        pass

    monkeypatch.setattr(purging._Purge, "_wait_for_horizon", no_wait)
    marker = token_hex(12)
    async with Repository(new_schema(server)) as events:
        await events.append("a", registered(marker))
        async with a_transaction(server, "SELECT 1", "postgres"):
            await events.erase("a")
            with pytest.raises(Overloaded):
                await events.scavenge()
            assert "events" in files_with(server, marker)


# -- the planner's statistics

USERS_OBJECTS = """
    CREATE INDEX by_email ON events ((payload ->> 'email'));
    CREATE INDEX by_new_email ON events (version, (payload ->> 'email')) WHERE event_type = 'Registered';
    COMMENT ON INDEX by_new_email IS 'it''s ours';
    ALTER INDEX by_new_email ALTER COLUMN 2 SET STATISTICS 7;
    CREATE INDEX frozen_email ON events (lower(payload ->> 'email'));
    CREATE STATISTICS emails ON (payload ->> 'email') FROM events;
    CREATE STATISTICS frozen_emails ON (payload ->> 'email'), event_type FROM events;
    ANALYZE events;
    ALTER TABLE events ALTER COLUMN payload SET STATISTICS 0;
    ALTER INDEX frozen_email ALTER COLUMN 1 SET STATISTICS 0;
    ALTER STATISTICS frozen_emails SET STATISTICS 0
"""
DEFINITIONS = """SELECT (
    ARRAY(SELECT (pg_get_indexdef(indexrelid), obj_description(indexrelid), attstattarget)::text
          FROM pg_index JOIN pg_attribute ON attrelid = indexrelid
          WHERE indrelid = 'events'::regclass ORDER BY 1),
    ARRAY(SELECT (pg_get_statisticsobjdef(oid), stxowner, stxstattarget)::text FROM pg_statistic_ext
          WHERE stxrelid = 'events'::regclass ORDER BY 1))"""


@pytest.fixture
def as_released(monkeypatch):
    """A context in which a schema collects statistics of everything, as those of 0.3 do."""

    async def nothing(connection, table):
        pass

    @asynccontextmanager
    async def context():
        with monkeypatch.context() as patch:
            patch.setattr(planner_statistics, "stop_collecting", nothing)
            yield

    return context


async def test_content_never_reaches_the_statistics(server, caplog):
    """So a role that cannot rewrite the catalogs leaves nothing in them."""
    marker, url = token_hex(12), new_schema(server, "guest")
    async with Repository(url) as events:
        await events.append("a", registered(marker))
        sql(url, "ANALYZE events")
        await events.erase("a")
        await events.scavenge()
    assert files_with(server, marker) == set()
    assert not caplog.records


@pytest.mark.parametrize("role", ["owner", "postgres"])
async def test_a_purge_replaces_all_statistics_and_keeps_the_users_objects(server, role, as_released):
    marker, url = token_hex(12), new_schema(server, role)
    async with as_released(), Repository(url) as events:
        await events.append("other", NewEvent.json("Noted"))
        await events.append("a", registered(marker))
    sql(url, USERS_OBJECTS)
    assert {"pg_statistic", "pg_statistic_ext_data"} <= files_with(server, marker)
    before = sql(url, DEFINITIONS)
    async with Repository(url) as events:
        await events.delete("a")
        await events.scavenge()
    assert files_with(server, marker) == set()
    assert sql(url, DEFINITIONS) == before
    assert bool(sql(url, CONTENT_STATISTICS)) == (role == "owner")


async def test_a_purge_warns_of_dead_statistics_that_it_cannot_remove(server, as_released, caplog):
    url = new_schema(server, "guest")
    async with as_released(), Repository(url) as events:
        await events.append("a", registered("anyone"))
        sql(url, "ANALYZE events")
        await events.erase("a")
        await events.scavenge()
    assert "pg_statistic" in caplog.text


async def test_the_statistics_of_a_table_that_became_empty_need_a_superuser(server, as_released):
    marker, url = token_hex(12), new_schema(server)
    async with as_released():
        with closing(open_postgres(url)) as storage:
            writer = Writer(storage)
            writer.write(AppendRequest((append_part(A, registered(marker), "any", compress=False),)))
    sql(url, "ANALYZE events, log")
    assert "pg_statistic" in files_with(server, marker)
    with closing(open_postgres(url)) as storage:
        storage.drop(P)
        with pytest.raises(StorageFault, match="superuser"):
            storage.purge()
    with closing(open_postgres(url.replace("owner@", "postgres@"))) as storage:
        storage.purge()
    assert files_with(server, marker) == set()


# -- the write-ahead log


def segments_with(server, marker):
    found = set()
    for file in (server.directory / "data" / "pg_wal").iterdir():
        with suppress(IsADirectoryError, FileNotFoundError):
            if marker.encode() in file.read_bytes():
                found.add(file.name)
    return found


async def test_the_manuals_recipe_removes_erased_data_from_the_write_ahead_log(server):
    section = MANUAL.read_text().partition("### The write-ahead log")[2]
    recipe, reset = re.findall(r"```sql\n(.*?)```", section, re.DOTALL)[:2]
    marker = token_hex(12)
    async with Repository(new_schema(server)) as events:
        for _ in range(4):
            await events.append("a", registered(marker))
            sql(server.dsn, "SELECT pg_switch_wal()")
        sql(server.dsn, "CHECKPOINT")
        await events.erase("a")
        await events.scavenge()
    current = sql(server.dsn, "SELECT pg_walfile_name(pg_current_wal_insert_lsn())")
    assert max(segments_with(server, marker)) > current, "a recycled file holds it"
    assert not SEGMENT.search(server.psql(recipe))
    assert segments_with(server, marker) == files_with(server, marker) == set()
    sql(server.dsn, "SELECT pg_create_physical_replication_slot('delayed', true)")
    assert SEGMENT.search(server.psql(recipe)), "it lists the files that a slot keeps"
    sql(server.dsn, "SELECT pg_drop_replication_slot('delayed')")
    assert not SEGMENT.search(server.psql(recipe))
    server.psql(reset)
