"""Deletion in PostgreSQL beyond the contracts: the SQL tables and the schema's format."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from random import Random

import pytest

from allsource import PostgresEventStreamRepository as Repository
from allsource.storage.model.deletion import deletions
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.entry import GAP, GAP_POSITIONS_MAX, NOOP, make_entry, make_gap
from allsource.storage.model.errors import (
    EventIdConflict,
    StorageFault,
    StreamDeleted,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.postgres.target import parse_target
from allsource.storage.upkeep import scheduler
from tests.storage.contract import P
from tests.storage.repository_backend import Clock
from tests.storage.scavenge_contract import ALWAYS, NEVER, A, B, Writer, check_lookups
from tests.support.postgres import InFlight, open_postgres, sql, wait_for
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.postgres

FORMAT = "SELECT log_format FROM store"


def event(data=1):
    return NewEvent.json("T", data)


@pytest.fixture
def storage(postgres_url):
    storage = open_postgres(postgres_url)
    yield storage
    storage.close()


def copied(url, writer):
    """Wait for the query tables."""
    writer.storage.sync()
    wait_for(url, f"SELECT log_index FROM partitions WHERE partition_id = {P}", writer.last)


def check_tables(url, writer):
    copied(url, writer)
    rows = sql(
        url,
        "SELECT array_agg((stream_id, version, position, data, payload IS NULL)) FROM events"
        " WHERE stream_id NOT LIKE '$%'",
    )
    assert set(rows or ()) == {
        (one.stream, one.version, one.position, one.data, one.erased) for one in writer.data.values()
    }
    assert sql(url, "SELECT count(*) FROM stream_health WHERE health_status = 'GAPS'") == 0
    assert sql(url, "SELECT coalesce(sum(total_events), 0) FROM partition_stats") == len(writer.data)
    records = "SELECT count(*) - count(DISTINCT payload ->> 'stream') FROM events WHERE stream_id LIKE '$%'"
    assert sql(url, records) == 0
    assert writer.storage.properties()["postgres_view_failures"] == 0


# -- a node


def test_the_query_tables_follow_archived_erasures_and_the_schema_keeps_its_format(postgres_url):
    writer = Writer(open_postgres(postgres_url))
    try:
        writer.write(writer.request(A, 4100))
        for versions in (range(1, 4000, 4), range(3, 4000, 4), [4100]):
            writer.remove(deletions.erasure(A, versions))
        copied(postgres_url, writer)
    finally:
        writer.storage.close()
    assert sql(postgres_url, "SELECT count(*) FROM events WHERE data = ''") == 2001
    with closing(open_postgres(postgres_url)) as storage:
        assert (storage.has_deletions, storage.has_format_4, storage.has_format_5) == (True, True, True)


@pytest.mark.parametrize("seed", range(3))
def test_rewrites_are_visible_in_every_layer_and_after_a_restart(postgres_url, seed):
    backend = InFlight(postgres_url, Random(seed))
    writer = Writer(backend.open(), seed)
    try:
        for _ in range(8):
            for _ in range(20):
                writer.act()
            before = writer.summary()
            for steps in (writer.random.randrange(30), None):
                if writer.random.random() < 0.7:
                    writer.storage.sync()
                writer.scavenge(writer.random.randint(0, writer.last), steps)
                assert writer.summary() == before
                check_lookups(writer.storage)
            assert writer.stored() == writer.live()
        entries = writer.entries()
        writer.storage.close()
        writer.storage = open_postgres(postgres_url)
        assert (writer.entries(), writer.summary()) == (entries, before)
        check_lookups(writer.storage)
    finally:
        writer.storage.close()


def test_a_gap_may_open_a_term_and_hold_more_positions_than_an_integer(postgres_url, storage):
    last = make_entry(
        partition=P, index=9, term=3, kind=NOOP, first_position=GAP_POSITIONS_MAX + 1, timestamp_us=1
    )
    storage.write([PartitionWrite(P, HardState(3, "", 9), None, [make_gap(last, 1, 1)])])
    before = storage.load(P)
    storage.close()
    again = open_postgres(postgres_url)
    try:
        assert again.load(P) == before
        check_lookups(again)
    finally:
        again.close()


@pytest.mark.parametrize("seed", range(2))
def test_the_tables_follow_deletions_and_are_rebuilt_from_a_scavenged_log(postgres_url, storage, seed):
    writer = Writer(storage, seed)
    for forget_until_us in (NEVER, ALWAYS, ALWAYS):
        for _ in range(50):
            writer.act()
        if writer.random.random() < 0.5:
            check_tables(postgres_url, writer)
        writer.scavenge(forget_until_us)
        check_tables(postgres_url, writer)
    entries = writer.entries()
    assert GAP in {entry.kind for entry in entries}
    storage.drop(P)
    wait_for(postgres_url, "SELECT count(*) FROM events", 0)
    for entry in entries:
        storage.write([PartitionWrite(P, HardState(writer.term, "", entry.index), None, [entry])])
        if writer.random.random() < 0.3:
            storage.sync()
    check_tables(postgres_url, writer)


def test_the_tables_take_an_id_that_is_used_again(postgres_url, storage):
    writer = Writer(storage)
    requests = [writer.request(A) for _ in range(4)]
    for request in requests:
        writer.write(request)
    writer.remove(deletions.deletion(A))
    unscavenged = writer.entries()
    writer.scavenge(ALWAYS)
    writer.write(requests[1])
    reuse = writer.entries()[-1]
    storage.drop(P)
    wait_for(postgres_url, "SELECT count(*) FROM events", 0)
    storage.write([PartitionWrite(P, HardState(1, "", reuse.index), None, [*unscavenged, reuse])])
    check_tables(postgres_url, writer)


def test_a_node_keeps_the_released_format_until_it_deletes(postgres_url, storage):
    writer = Writer(storage)
    writer.write(writer.request(A))
    writer.scavenge(ALWAYS)
    storage.purge()
    copied(postgres_url, writer)
    assert sql(postgres_url, FORMAT) == 2
    writer.remove(deletions.deletion(A))
    storage.sync()
    assert sql(postgres_url, FORMAT) == 3


def test_the_tables_of_a_node_follow_skipped_versions(postgres_url, storage):
    writer = Writer(storage)
    for last in (10**9, 10**12):
        writer.remove(deletions.Deletion("truncate", A, before=last + 1, skip_to=last))
        writer.write(writer.request(A))
        copied(postgres_url, writer)
        assert sql(postgres_url, f"SELECT sum(version) FROM events WHERE stream_id = '{A}'") == last + 1


def role_for(url):
    """The URL of the schema for a new role that may use its tables, but does not own them."""
    schema = parse_target(url).schema
    sql(
        url,
        f"CREATE ROLE {schema} LOGIN; GRANT USAGE ON SCHEMA {schema} TO {schema};"
        f" GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO {schema}",
    )
    return url.replace("postgres@", f"{schema}@")


def test_a_node_deletes_without_owning_its_tables(own_url):
    open_postgres(own_url).close()
    role_url = role_for(own_url)
    writer = Writer(open_postgres(role_url))
    try:
        writer.write(writer.request(A))
        writer.remove(deletions.deletion(A))
        writer.scavenge(ALWAYS)
        copied(own_url, writer)
        assert sql(own_url, f"SELECT count(*) FROM events WHERE stream_id = '{A}'") == 0
        with pytest.raises(StorageFault, match="owner"):
            writer.storage.purge()
    finally:
        writer.storage.close()
    owner = open_postgres(own_url)
    try:
        owner.purge()
    finally:
        owner.close()
    assert sql(role_url, "SELECT count(*) FROM stream_states, log WHERE deleted") > 0


def test_a_node_writes_and_rewrites_during_purges(postgres_url, storage):
    writer = Writer(storage)
    indexes = (
        "SELECT array_agg(indexdef ORDER BY indexdef) FROM pg_indexes WHERE schemaname = current_schema"
    )
    for _ in range(3):
        writer.write(writer.request(A))
    writer.remove(deletions.truncation(A, 2))
    copied(postgres_url, writer)
    before = sql(postgres_url, indexes)
    with ThreadPoolExecutor(1) as thread:
        for number in range(3):
            writer.write(writer.request(B))
            writer.remove(deletions.deletion(B))
            writer.scavenge(ALWAYS)
            purge = thread.submit(storage.purge)
            for step in range(150):
                writer.act()
                if step % 5 == number:
                    writer.scavenge(ALWAYS)
                storage.sync()
                if purge.done():
                    break
            purge.result()
    check_lookups(storage)
    check_tables(postgres_url, writer)
    assert sql(postgres_url, indexes) == before


# -- a repository


async def test_a_role_deletes_from_a_migrated_schema_without_owning_it(own_url):
    await Repository(own_url).migrate()
    async with Repository(role_for(own_url)) as events:
        await events.append("a", [event(), event(), event()])
        await events.erase("a", [1])
        await events.truncate("a", 3)
        await events.append("a", event())
        assert [one.version for one in await events.read_stream("a")] == [3, 4]
        with pytest.raises(StorageFault, match="owner"):
            await events.scavenge()


async def test_no_append_passes_a_tombstone_of_another_process(postgres_url):
    streams = ["a", "b", "c{t}"]

    async def append_until_deleted(events, stream):
        version = 0
        with suppress(StreamDeleted):
            while True:
                version = (await events.append(stream, event())).streams[0].last_version
        return version

    async with Repository(postgres_url) as one, Repository(postgres_url) as other:
        for stream in streams:
            await one.append(stream, event())
        async with asyncio.timeout(DEADLINE_S), asyncio.TaskGroup() as tasks:
            for stream in streams * 2:
                tasks.create_task(append_until_deleted(one, stream))
            for stream in streams:
                while (await other.stream_info(stream)).current_version < 5:
                    pass
                await other.delete(stream, forever=True)
    assert sql(postgres_url, "SELECT count(*) FROM events WHERE stream_id NOT LIKE '$%'") == 0
    assert sql(postgres_url, "SELECT count(*) FROM stream_states WHERE deleted AND forever") == 3


async def test_ids_and_superseded_records_stay_for_the_window(postgres_url):
    clock, sent = Clock(), [event(number) for number in range(4)]
    parts = [("a{t}", sent[:2], "any"), ("b{t}", sent[2:], "any")]
    async with Repository(postgres_url, clock_us=clock, deduplication_window_s=60) as events:
        first = await events.append_many(parts)
        await events.truncate("a{t}", 2)
        assert await events.append_many(parts) == first._replace(duplicate=True)
        await events.delete("a{t}")
        clock.now += timedelta(seconds=59)
        await events.scavenge()
        assert await events.append_many(parts) == first._replace(duplicate=True)
        with pytest.raises(EventIdConflict):
            await events.append("other{t}", sent[:2])
        assert sql(postgres_url, "SELECT count(*) FROM events WHERE stream_id LIKE '$%'") == 2
        clock.now += timedelta(seconds=1)
        await events.scavenge()
        assert sql(postgres_url, "SELECT count(*) FROM events WHERE stream_id LIKE '$%'") == 1
        assert await events.append_many(parts) == first._replace(duplicate=True)  # the other part exists
        await events.delete("b{t}")
        clock.now += timedelta(seconds=60)
        await events.scavenge()
        assert sql(postgres_url, "SELECT count(*) FROM deleted_parts") == 0
        assert (await events.append("a{t}", sent[:2])).streams[0].first_version == 3


async def test_a_retry_is_compared_with_the_types_of_deleted_events_if_they_are_known(postgres_url):
    old, new = NewEvent.json("Old"), NewEvent.json("New")
    async with Repository(postgres_url) as events:
        await events.append("s", old)
        await events.delete("s")
    sql(postgres_url, "ALTER TABLE deleted_parts DROP COLUMN event_types")  # as 74fe1e89 leaves it
    async with Repository(postgres_url) as events:
        await events.append("s", new)
        await events.delete("s")
        assert (await events.append("s", old)).duplicate
        with pytest.raises(EventIdConflict):
            await events.append("s", NewEvent.json("Other", id=new.id))


async def test_processes_apply_max_bytes_together_and_oldest_first(postgres_url):
    clock, streams = Clock(), ["m-1", "m-2", "m-keep", "other"]
    # Both need the clock: a deletion's time is the least that later events of its partition can have.
    async with (
        Repository(postgres_url, clock_us=clock) as one,
        Repository(postgres_url, clock_us=clock) as other,
    ):
        await one.set_retention(
            [RetentionPolicy("m-", max_bytes=5500), RetentionPolicy("m-k", max_count=99)]
        )
        for total in (20, 40):
            for _ in range(20):
                for stream in streams:
                    clock.now += timedelta(seconds=1)
                    await one.append(stream, event("x" * 1000))
            results = await asyncio.gather(one.scavenge(), other.scavenge())
            assert sum(result.expired_events for result in results) == (35 if total == 20 else 40)
            assert [len(await one.read_stream(stream)) for stream in streams] == [2, 3, total, total]


async def test_policies_apply_in_the_background_of_a_later_process(postgres_url, monkeypatch):
    async with Repository(postgres_url) as events:
        await events.append("a", [event() for _ in range(9)])
        await events.set_retention([RetentionPolicy("a", max_count=2)])
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.01)
    async with Repository(postgres_url) as events, asyncio.timeout(DEADLINE_S):
        while (await events.stream_info("a")).first_version != 8:
            pass
