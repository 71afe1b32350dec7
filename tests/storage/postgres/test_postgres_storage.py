"""The nodes' PostgreSQL backend against the contract, and under failures specific to a database server."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random
from time import monotonic
from typing import Any
from unittest import mock

import pytest

from allsource.storage.model.deletion.deletions import deletion, mark_name
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    AllsourceError,
    Corrupt,
    DirectoryInUse,
    DiskFull,
    ForeignDirectory,
    Overloaded,
    StorageFault,
)
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.model.partition import partition_of
from allsource.storage.model.reads.pages import ReadPartition
from allsource.storage.open import open_storage
from allsource.storage.postgres.key_filter import BloomFilter, KeyFilter
from allsource.storage.postgres.storage import PostgresStorage
from allsource.storage.postgres.target import parse_target
from tests.storage.contract import (
    PARTITIONS,
    Backend,
    P,
    RandomHistory,
    StorageContract,
    check_equal,
)
from tests.storage.logs import LogModel
from tests.storage.postgres_server import LossyProxy, PostgresServer
from tests.storage.scavenge_contract import ScavengeContract, Writer
from tests.support.pages import pages_of
from tests.support.postgres import InFlight, PostgresBackend, drop, open_postgres, sql, wait_for
from tests.support.samples import amount

pytestmark = pytest.mark.postgres


@pytest.fixture(autouse=True)
def short_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the projection's retry delay.

    The contract's histories truncate committed entries, which no cluster does and which makes the
    projection fail and retry.
    """
    monkeypatch.setattr("allsource.storage.postgres.projection.RETRY_AFTER_S", 0.01)


class TestPostgresContract(StorageContract, ScavengeContract):
    @pytest.fixture
    def backend(self, postgres_url: str) -> Backend:
        return PostgresBackend(postgres_url)


# -- a sync in flight


@pytest.mark.parametrize("seed", range(4))
def test_reads_are_right_while_a_sync_is_under_way(postgres_url: str, seed: int) -> None:
    """To replay one seed: `pytest -k 'in_flight and [SEED]'` with this file."""
    RandomHistory(InFlight(postgres_url, Random(seed)), seed).run(steps=amount(80, sampled=40))


def test_a_thread_may_sync_while_another_writes(postgres_url: str) -> None:
    storage = open_postgres(postgres_url)
    log = LogModel(0)
    done = threading.Event()

    def sync_for_ever() -> None:
        while not done.is_set():
            storage.sync()

    with ThreadPoolExecutor(1) as thread:
        syncing = thread.submit(sync_for_ever)
        try:
            i, deadline = 0, monotonic() + 20
            while i < 200 or storage.properties()["postgres_syncs"] < 20:
                i += 1
                assert monotonic() < deadline
                if i % 7 == 6:
                    log.cut(len(log.entries) - 1)
                    storage.write([log.write(truncate_from=len(log.entries) + 1)])
                storage.write([log.write(log.events((f"s{i % 5}", 1 + i % 3), term=1 + i, seed=i))])
                assert storage.head(0, f"s{i % 5}") == log.head(f"s{i % 5}")
        finally:
            done.set()
        syncing.result()
    check_equal(storage, [log])
    storage.close()
    again = open_postgres(postgres_url)
    check_equal(again, [log])
    again.close()


@pytest.mark.parametrize("grown", [False, True])
def test_the_projection_of_a_dropped_partition_is_removed_and_rebuilt(
    postgres_url: str, grown: bool
) -> None:
    """With `grown`, the new log is longer than the old one before the projection next runs."""
    storage, shown = open_postgres(postgres_url), "SELECT count(*) FROM events"
    log, other = LogModel(PARTITIONS), LogModel(1)
    log.events(("a", 3), marks=[Mark("m", 1, 0)])
    other.events(("b", 2))
    logs = [PartitionWrite(one.partition, HardState(1, "", 1), None, one.entries) for one in (log, other)]
    storage.write(logs)
    storage.sync()
    wait_for(postgres_url, shown, 5)
    if not grown:
        storage.drop(PARTITIONS)
        wait_for(postgres_url, shown, 2)
        assert sql(postgres_url, "SELECT count(*) FROM marks") == 0
    else:
        storage._session.projection.advance = lambda commits: None  # type: ignore[method-assign]
        storage.drop(PARTITIONS)
        del storage._session.projection.advance
    log.events(("a", 1), ("c", 1), term=2)
    storage.write([PartitionWrite(PARTITIONS, HardState(2, "", 2), None, log.entries)])
    storage.sync()
    wait_for(postgres_url, shown, 7)
    assert sql(postgres_url, "SELECT log_index FROM partitions ORDER BY 1 DESC LIMIT 1") == 2
    assert storage.properties()["postgres_view_lag_entries"] == 0
    storage.close()


def test_what_a_dropped_partition_held_is_deleted_afterwards(postgres_url: str) -> None:
    """The node waits for `drop`, so a slow one would make it look dead to its peers."""
    filled(postgres_url)
    sql(
        postgres_url,
        """
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN
            RAISE EXCEPTION 'nothing is deleted yet';
        END $$;
        CREATE TRIGGER refuse BEFORE DELETE ON log EXECUTE FUNCTION refuse();
        """,
    )
    storage, log = open_postgres(postgres_url), LogModel(0)
    for _ in range(2):
        storage.drop(0)
        log.cut(1)
        storage.write([log.write(log.events(("a", 1)))])
        storage.sync()
        check_equal(storage, [log])
    drop(storage)
    assert sql(postgres_url, "SELECT count(*) FROM log") == 5
    sql(postgres_url, "DROP TRIGGER refuse ON log")
    storage = open_postgres(postgres_url)
    check_equal(storage, [log])
    for table in ("log", "log_parts"):
        wait_for(postgres_url, f"SELECT count(*) FROM {table}", 1)
    check_equal(storage, [log])
    storage.close()


# -- one process at a time


def test_a_schema_that_is_in_use_is_rejected(postgres_url: str) -> None:
    storage = open_postgres(postgres_url)
    with pytest.raises(DirectoryInUse, match="in use by another process"):
        open_postgres(postgres_url, lock_timeout_s=0.1)
    drop(storage)
    open_postgres(postgres_url).close()


def test_a_process_whose_lock_was_taken_over_cannot_write_any_more(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.storage.postgres.writer.CHECK_EVERY_S", 3600)
    storage, log = open_postgres(postgres_url), LogModel(0)
    storage.write([log.write(log.noop())])
    pid = storage._session.writer.connection.get_server_pid()
    sql(postgres_url, f"SELECT pg_terminate_backend({pid})")
    successor = open_postgres(postgres_url)
    with pytest.raises(StorageFault, match="the process must exit"):
        storage.sync()
    successor.sync()
    assert successor.load(0).last_index == 0
    successor.close()
    drop(storage)


def test_a_process_that_was_replaced_is_fenced_off(postgres_url: str) -> None:
    """Even if a connection pooler merges the two sessions, so that they share the lock."""
    storage, log = open_postgres(postgres_url), LogModel(0)
    storage.write([log.write(log.noop())])
    sql(postgres_url, "UPDATE store SET incarnation = incarnation + 1")
    with pytest.raises(StorageFault, match="taken this schema over"):
        storage.sync()
    drop(storage)
    assert sql(postgres_url, "SELECT count(*) FROM log") == 0


@pytest.mark.parametrize("other", [{"cluster_id": "d"}, {"node_id": "n2"}, {"partition_count": 4}])
def test_a_schema_with_another_owner_is_rejected(postgres_url: str, other: dict[str, Any]) -> None:
    open_postgres(postgres_url).close()
    with pytest.raises(ForeignDirectory):
        open_postgres(postgres_url, **other)


# -- a server that misbehaves


def test_a_long_outage_fails_the_storage_and_a_restart_finds_what_was_synced(
    own_url: str, postgres_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage, log = open_postgres(own_url), LogModel(0)
    storage.write([log.write(log.events(("a", 2)))])
    storage.sync()
    synced = log.copy()
    storage.write([log.write(log.events(("a", 1)))])
    monkeypatch.setattr(storage._session, "_flush_timeout_s", 0.1)
    monkeypatch.setattr("allsource.storage.postgres.session.READ_GRACE_S", 60)
    postgres_server.stop(gently=False)
    try:
        with pytest.raises(StorageFault, match="the process must exit"):
            storage.sync()
    finally:
        postgres_server.start()
    with pytest.raises(StorageFault, match="the process must exit"):
        storage.sync()
    with pytest.raises(StorageFault, match="the process must exit"):
        storage.write([log.write(log.noop())])
    assert storage.head(0, "a") is not None
    assert storage.streams(0), "reads find a new connection"
    storage.close()
    again = open_postgres(own_url)
    check_equal(again, [synced])
    again.close()


async def test_a_sync_whose_response_is_lost_is_stored_once(own_url: str) -> None:
    async with LossyProxy(own_url) as proxy:
        storage = await asyncio.to_thread(open_postgres, proxy.url)
        log = LogModel(0)
        write = log.write(log.events(("a", 1), data=b"the one that is lost"))
        await asyncio.to_thread(storage.write, [write])
        proxy.swallow_answer_to(b"the one that is lost")
        connection = storage._session.writer.connection
        await asyncio.to_thread(storage.sync)
        assert storage._session.writer.connection is not connection
        await asyncio.to_thread(storage.close)
    again = open_postgres(own_url)
    check_equal(again, [log])
    again.close()


def fail_writes(url: str, sqlstate: str, times: int) -> None:
    """Make the first `times` writes of the log fail in the server."""
    sql(
        url,
        f"""
        CREATE SEQUENCE fails;
        CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN
            IF nextval('fails') <= {times} THEN
                RAISE EXCEPTION 'told to' USING ERRCODE = '{sqlstate}';
            END IF;
            RETURN NEW;
        END $$;
        CREATE TRIGGER fail BEFORE INSERT ON log FOR EACH STATEMENT EXECUTE FUNCTION fail();
        """,
    )


def test_while_the_disk_is_full_a_sync_retries_and_appends_are_rejected(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.storage.postgres.session.FULL_RETRY_S", 0.05)
    storage, log = open_postgres(postgres_url), LogModel(0)
    fail_writes(postgres_url, "53100", 1_000_000)
    storage.write([log.write(log.events(("a", 1)))])
    with ThreadPoolExecutor(1) as thread:
        syncing = thread.submit(storage.sync)
        wait_for(postgres_url, "SELECT last_value >= 4 FROM fails", True)
        refusal = storage.pressure()
        assert (refusal.error, "full" in refusal.reason) == (DiskFull, True)
        assert storage.head(0, "a") == log.head("a")
        sql(postgres_url, "SELECT setval('fails', 1000000)")
        syncing.result()
    assert storage.pressure() is None
    storage.close()
    again = open_postgres(postgres_url)
    check_equal(again, [log])
    again.close()


@pytest.mark.parametrize(("sqlstate", "times"), [("53100", 1_000_000), ("40001", 5), ("22012", 1)])
def test_a_sync_that_cannot_be_done_fails(
    postgres_url: str, sqlstate: str, times: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.storage.postgres.session.FULL_TIMEOUT_S", 0.1)
    monkeypatch.setattr("allsource.storage.postgres.session.FULL_RETRY_S", 0.02)
    storage, log = open_postgres(postgres_url), LogModel(0)
    fail_writes(postgres_url, sqlstate, times)
    storage.write([log.write(log.noop())])
    with pytest.raises(StorageFault, match="the process must exit"):
        storage.sync()
    drop(storage)


def test_a_deadlock_is_retried(postgres_url: str) -> None:
    storage, log = open_postgres(postgres_url), LogModel(0)
    fail_writes(postgres_url, "40P01", 4)
    storage.write([log.write(log.noop())])
    storage.sync()
    assert sql(postgres_url, "SELECT count(*) FROM log") == 1
    storage.close()


def test_too_much_unsynced_data_causes_backpressure(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.storage.postgres.storage.UNSYNCED_BYTES_MAX", 1 << 20)
    storage, log = open_postgres(postgres_url), LogModel(0)
    storage.write([log.write(log.events(("a", 1), data=Random(1).randbytes(2 << 20)))])
    error, reason, *_ = storage.pressure() or (None, "")
    assert (error, "falls behind" in reason) == (Overloaded, True)
    storage.sync()
    assert storage.pressure() is None
    storage.close()


# -- corruption


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        ("UPDATE log SET record = set_byte(record, 60, 0) WHERE log_index = 3", "CRC"),
        ("UPDATE log SET log_index = 9 WHERE log_index = 3", "found entry 0/3"),
    ],
)
def test_a_damaged_last_record_is_corrupt(postgres_url: str, damage: str, said: str) -> None:
    filled(postgres_url)
    sql(postgres_url, damage)
    storage = open_postgres(postgres_url)
    with pytest.raises(Corrupt, match=said):
        storage.load(0)
    assert said in next(iter(storage.verify(0)))
    drop(storage)


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        ("UPDATE log SET record = set_byte(record, 60, 0) WHERE log_index = 2", "CRC"),
        ("DELETE FROM log WHERE log_index = 2", "missing"),
        ("DELETE FROM log_parts WHERE log_index = 2", "versions holds nothing"),
        ("UPDATE log_parts SET first_id = '\\x00' WHERE log_index = 2", "event ids holds nothing"),
        ("INSERT INTO log_parts VALUES (0, 'more', 1, 1, 2, 0, 1, 5, '\\x00')", "the log says nothing"),
        ("UPDATE log SET opens_term = true WHERE log_index = 2", "term starts"),
    ],
)
def test_verify_finds_what_was_tampered_with(postgres_url: str, damage: str, said: str) -> None:
    filled(postgres_url)
    sql(postgres_url, damage)
    storage = open_postgres(postgres_url)
    assert said in " ".join(storage.verify(0))
    storage.close()


def test_a_hole_in_the_log_is_corrupt_wherever_it_is_read(postgres_url: str) -> None:
    filled(postgres_url)
    sql(postgres_url, "DELETE FROM log WHERE log_index = 2")
    storage = open_postgres(postgres_url)
    for ask in (lambda: storage.entries(0, 1, 3, 1 << 20), lambda: storage.entries_at(0, [1, 2])):
        with pytest.raises(Corrupt, match="no entry 2"):
            ask()
    storage.close()


def test_a_write_that_hits_corruption_changes_nothing_and_names_the_partition(postgres_url: str) -> None:
    """The write reads the entry before its truncation point. Its other partition must not be blamed."""
    log, other = filled(postgres_url), LogModel(1)
    sql(postgres_url, "UPDATE log SET record = set_byte(record, 60, 0) WHERE log_index = 1")
    storage = open_postgres(postgres_url)
    log.cut(2)
    cut = PartitionWrite(0, HardState(2, "", 2), 2, [log.events(("a", 1), term=2)])
    with pytest.raises(Corrupt, match="CRC") as caught:
        storage.write([other.write(other.events(("b", 1))), cut])
    assert caught.value.details["partition"] == 0
    storage.close()
    storage = open_postgres(postgres_url)
    assert [storage.load(partition).last_index for partition in (0, 1)] == [3, 0]
    assert storage.load(0).hard == HardState()
    storage.close()


def filled(url: str) -> LogModel:
    """A closed storage with three entries in partition 0."""
    storage, log = open_postgres(url), LogModel(0)
    storage.write([log.write(*[log.events(("a", 2)) for _ in range(3)])])
    storage.close()
    return log


# -- the projection


def test_only_committed_entries_are_projected(postgres_url: str) -> None:
    storage, log = open_postgres(postgres_url), LogModel(0)
    first, second, third = log.events(("a", 2), ("b", 1)), log.noop(), log.events(("a", 3), ("c", 1))
    storage.write([PartitionWrite(0, HardState(1, "n1", 1), None, [first, second, third])])
    storage.sync()
    shown = "SELECT array_agg(stream_id || version ORDER BY position) FROM events"
    wait_for(postgres_url, shown, ["a1", "a2", "b1"])
    # What was never committed is replaced by another leader's entries.
    log.cut(3)
    other = log.events(("d", 1), term=2)
    storage.write([PartitionWrite(0, HardState(2, "", 2), 3, [other])])
    storage.sync()
    wait_for(postgres_url, "SELECT log_index FROM partitions WHERE partition_id = 0", 2)
    assert sql(postgres_url, shown) == ["a1", "a2", "b1"]
    storage.write([PartitionWrite(0, HardState(2, "", 3))])
    storage.sync()
    wait_for(postgres_url, shown, ["a1", "a2", "b1", "d1"])
    streams = "SELECT array_agg(stream_id || current_version ORDER BY stream_id) FROM event_streams"
    assert sql(postgres_url, streams) == ["a2", "b1", "d1"]
    assert sql(postgres_url, "SELECT array_agg(DISTINCT health_status) FROM stream_health") == ["HEALTHY"]
    assert sql(postgres_url, "SELECT total_events FROM partition_stats") == 4
    times = (
        "SELECT (extract(epoch FROM updated_at) * 1000000)::bigint FROM event_streams WHERE stream_id = 'd'"
    )
    assert sql(postgres_url, times) == other.timestamp_us
    storage.close()


def test_each_append_of_an_entry_is_projected_with_its_tag_and_marks(postgres_url: str) -> None:
    storage, log = open_postgres(postgres_url), LogModel(0)
    log.appends(
        ([("a{t}", 2), ("b", 1)], [Mark("m", 1, 0)]),
        ([("a{t}", 1)], []),
        ([], [Mark("m", 2, 0), Mark("n", 1, 5)]),
        ([("b", 1), ("c{t}", 1)], []),
    )
    log.events(marks=[Mark("m", 3, 0)])
    log.events(marks=[Mark("m", 4, 0)])
    storage.write([PartitionWrite(0, HardState(1, "n1", 2), None, log.entries)])
    storage.sync()
    wait_for(postgres_url, "SELECT log_index FROM partitions WHERE partition_id = 0", 2)
    rows = sql(
        postgres_url,
        "SELECT array_agg(stream_id || version || ' ' || coalesce(tag || tag_number, '-') || ' '"
        " || append_position || ' ' || coalesce(part_count::text, '-') ORDER BY position) FROM events",
    )
    assert rows == [
        *("a{t}1 t1 1 2", "a{t}2 t2 1 -", "b1 - 1 1"),
        "a{t}3 t3 4 1",
        *("b2 - 5 1", "c{t}1 t4 5 1"),
    ]
    shown = "SELECT array_agg(name || ' ' || position || ' ' || generation ORDER BY name) FROM marks"
    assert sql(postgres_url, shown) == ["m 3 0", "n 1 5"]
    storage.write([PartitionWrite(0, HardState(1, "n1", 3))])
    storage.sync()
    wait_for(postgres_url, shown, ["m 4 0", "n 1 5"])
    assert storage.properties()["postgres_view_failures"] == 0
    assert sql(postgres_url, "SELECT last_position FROM partitions WHERE partition_id = 0") == 6
    storage.close()


def test_the_projection_catches_up_at_the_next_start(postgres_url: str) -> None:
    storage, log = open_postgres(postgres_url), LogModel(0)
    storage.write([log.write(*[log.events((f"s{i % 7}", 1)) for i in range(2500)])])
    storage.sync()
    sql(postgres_url, "INSERT INTO hard_states VALUES (0, 1, '', 2400)")
    drop(storage)
    assert sql(postgres_url, "SELECT count(*) FROM events") == 0
    storage = open_postgres(postgres_url)
    wait_for(postgres_url, "SELECT count(*) FROM events", 2400)
    assert storage.properties()["postgres_view_lag_entries"] == 0
    storage.close()
    assert sql(postgres_url, "SELECT bool_and(verify_stream_gapless(stream_id)) FROM event_streams")


def test_tables_that_were_changed_by_hand_do_not_stop_the_node(postgres_url: str) -> None:
    storage, log = open_postgres(postgres_url), LogModel(0)
    sql(
        postgres_url,
        "INSERT INTO event_streams (stream_id, partition_id, current_version) VALUES ('a', 0, 7)",
    )
    storage.write([PartitionWrite(0, HardState(1, "", 1), None, [log.events(("a", 1))])])
    storage.sync()
    deadline = monotonic() + 60
    while storage.properties()["postgres_view_failures"] < 2:
        assert monotonic() < deadline
    storage.write([log.write(log.events(("a", 1)))])
    storage.sync()
    assert storage.properties()["postgres_view_lag_entries"] == 1
    assert sql(postgres_url, "SELECT count(*) FROM events") == 0
    sql(postgres_url, "DELETE FROM event_streams")
    wait_for(postgres_url, "SELECT count(*) FROM events", 1)
    storage.close()


# -- avoided queries


def test_new_ids_and_new_streams_need_no_query(postgres_url: str) -> None:
    log = filled(postgres_url)
    storage = open_postgres(postgres_url)
    storage.load(0)
    deadline = monotonic() + 60
    while storage._session.seen.may_hold(0, b"certainly not"):
        assert monotonic() < deadline
    before = storage.properties()["postgres_reads"]
    for i in range(100):
        storage.write([log.write(log.events((f"new{i}", 1)))])
        assert storage.place_of_append(0, Random(i).randbytes(16)) is None
        assert storage.head(0, f"other{i}") is None
        assert storage.tag_head(0, f"other{i}") is None
    assert storage.properties()["postgres_reads"] - before < 10
    check_equal(storage, [log])
    storage.close()


def test_a_scan_after_a_deletion_does_not_list_the_deletion_marks(postgres_url: str) -> None:
    streams = [name for n in range(200 * PARTITIONS) if partition_of(name := f"o-{n}", PARTITIONS) == P]
    with closing(open_postgres(postgres_url)) as storage:
        writer, pages, deadline = Writer(storage), pages_of(storage), monotonic() + 60
        while not storage.lacks_deletion_mark(P, mark_name(streams[0])):
            assert monotonic() < deadline
        for stream in streams:
            writer.write(writer.request(stream))
        for stream in streams[-2:]:
            writer.remove(deletion(stream))
            with mock.patch.object(storage, "mark_names", wraps=storage.mark_names) as listing:
                page = pages.answer(ReadPartition(P, prefix="o-"), P, writer.last)
            assert page.events() == list(writer.data.values())
            listing.assert_not_called()


def test_a_bloom_filter_has_no_false_negatives_and_few_false_positives() -> None:
    seen = KeyFilter()
    random = Random(7)
    ids = [random.randbytes(16) for _ in range(200_000)]
    stored = BloomFilter(100_000)
    for one in ids[:100_000]:
        stored.add(hash((1, one)))
    assert seen.may_hold(1, ids[0])
    assert seen.may_hold(1, random.randbytes(16)), "not complete yet"
    seen.complete(stored)
    for one in ids[100_000:]:
        seen.add(1, one)
    assert all(seen.may_hold(1, one) for one in ids)
    wrong = sum(seen.may_hold(1, random.randbytes(16)) for _ in range(20_000))
    assert wrong < 20_000 * 0.03


# -- by name


def test_open_storage_supports_postgres(postgres_url: str) -> None:
    storage = open_storage(backend="postgres", dsn=postgres_url, partitions=4, node_id="n1", cluster_id="c")
    assert isinstance(storage, PostgresStorage)
    assert storage.target.schema == parse_target(postgres_url).schema + "_n1"
    storage.close()
    with pytest.raises(StorageFault, match=r"set storage\.dsn"):
        open_storage(backend="postgres")


def test_an_address_with_a_fragment_is_rejected_without_showing_the_password() -> None:
    """Ignoring the fragment would open a different database."""
    with pytest.raises(StorageFault, match="written %23") as caught:
        parse_target("postgresql://me:hunter2@localhost/shop#1")
    assert "hunter2" not in caught.value.message


def test_a_missing_driver_error_says_in_one_line_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "asyncpg", None)
    with pytest.raises(StorageFault, match=r"^[^\n]*pip install asyncpg$"):
        open_storage(backend="postgres", dsn="postgresql://me@localhost/x", node_id="n1")


def test_an_unreachable_server_is_reported_in_one_line_without_the_password(tmp_path: Path) -> None:
    with pytest.raises(AllsourceError, match="cannot be reached") as caught:
        open_storage(backend="postgres", dsn=f"postgresql://me:hunter2@/x?host={tmp_path}", node_id="n1")
    assert "hunter2" not in caught.value.message
    assert "\n" not in caught.value.message


def test_meta_values_are_durable_with_any_durability_setting(postgres_url: str) -> None:
    """Peers identify a node by these values, so a power loss must not lose one that the node has
    announced."""
    storage = open_postgres(postgres_url, durability="os")
    try:
        for number in range(20):
            before = sql(postgres_url, "SELECT pg_current_wal_insert_lsn()::text")
            storage.put_meta({f"start/{number}": b"nonce"})
            assert sql(postgres_url, f"SELECT pg_current_wal_flush_lsn() > '{before}'::pg_lsn")
    finally:
        storage.close()
