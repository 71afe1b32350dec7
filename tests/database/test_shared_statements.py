"""Concurrent calls share statements, and one call's trouble does not affect the others."""

import asyncio
import threading
from contextlib import ExitStack
from datetime import timedelta

import psycopg
import pytest

from allsource.client import Client, Mark, NewEvent, OutcomeUnknown, Timer, WrongExpectedVersion
from allsource.client.client import without_maintenance
from allsource.database.batches import STALLED_S, Batches
from allsource.database.queues import Tasks
from allsource.database.store import Store
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.errors import StorageFault, Unavailable
from allsource.storage.model.partition import partition_of
from allsource.storage.postgres import timers
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.group_commit import ROWS_MAX, Deferred, store_all
from allsource.storage.postgres.target import parse_target
from tests.storage.postgres_proxies import Relay, pgbouncer
from tests.support.postgres import sql, wait_for
from tests.support.store_repository import StoreRepository
from tests.waiting import DEADLINE_S, until


def small(store, stream, expected="any"):
    request = AppendRequest((append_part(stream, [NewEvent.json("T")], expected),))
    return store.as_small(request, partition_of(stream))


async def test_a_batch_is_bounded_and_omits_cancelled_calls():
    seen = []

    async def double(numbers):
        seen.append(numbers)
        return [2 * number for number in numbers]

    batches = Batches(Tasks(), double, size=3, width=1)
    calls = [asyncio.create_task(batches.get(number)) for number in range(5)]
    await asyncio.sleep(0)
    calls.pop(1).cancel()
    assert await asyncio.gather(*calls) == [0, 4, 6, 8]
    assert seen == [[0, 2], [3, 4]]


async def test_a_call_that_waits_for_its_predecessor_joins_the_next_batch():
    seen, turn = [], asyncio.Lock()

    async def record(names):
        seen.append(names)
        return names

    async def in_turn(name):
        async with turn:
            await batches.get(name)

    batches = Batches(Tasks(), record, size=2, width=1)
    await asyncio.gather(in_turn("a1"), in_turn("a2"), batches.get("b"), batches.get("c"))
    assert seen == [["a1", "b"], ["c", "a2"]]


@pytest.mark.parametrize("is_pooled", [False, True])
async def test_one_commit_passes_over_a_conflict_and_a_lock(postgres_server, own_url, is_pooled):
    with ExitStack() as stack:
        url = own_url
        if is_pooled:
            stack.enter_context(pgbouncer(postgres_server, "transaction"))
            url += "&port=6432"
        async with StoreRepository(url, maintains=False) as store:
            other = await connect(parse_target(own_url))
            stack.callback(other.terminate)
            await other.execute(
                f"BEGIN; SELECT FROM partitions WHERE partition_id = {partition_of('c')} FOR UPDATE"
            )
            appends = [small(store, "a"), small(store, "b", 7), small(store, "c"), small(store, "d")]
            _, conflict, locked, _ = await store.append_all(appends, waits=False)
    assert (type(conflict), locked) == (WrongExpectedVersion, Deferred.LOCKED)
    stored = "SELECT (array_agg(stream_id ORDER BY stream_id), count(DISTINCT xmin::text)) FROM events"
    assert sql(own_url, stored) == (["a", "d"], 1)


async def test_a_statement_that_has_waited_sees_the_previous_writer(own_url):
    async with (
        StoreRepository(own_url, maintains=False) as one,
        StoreRepository(own_url, maintains=False) as two,
    ):
        other = await connect(parse_target(own_url))
        for expected, outcome in (("no_stream", "WrongExpectedVersion"), ("any", "AppendResult")):
            async with other.transaction():
                await other.execute("SELECT FROM partitions FOR UPDATE")
                both = asyncio.gather(
                    *[each.append_all([small(each, "{t}s", expected)], waits=True) for each in (one, two)]
                )
                await asyncio.to_thread(
                    wait_for, own_url, "SELECT count(*) FROM pg_locks WHERE NOT granted", 2
                )
            assert sorted(type(verdict).__name__ for (verdict,) in await both) == ["AppendResult", outcome]
        await other.close()
        numbers = [(each.version, each.position, each.tag_number) for each in await one.read_stream("{t}s")]
    assert numbers == [(1, 1, 1), (2, 2, 2), (3, 3, 3)]


def timer(name):
    return Timer(name, timedelta(days=1), NewEvent.json("Due"))


async def test_changes_of_timers_need_no_transaction(own_url, monkeypatch):
    async with Client(own_url, timeout_s=60) as client:
        await client.append("first", NewEvent.json("T"), timers=[timer("raises the format")])
        monkeypatch.setattr(Store, "appended", None)
        await client.append("s", NewEvent.json("T"), timers=[timer("a")])
        await client.append("s", NewEvent.json("T"), timers=[timer("b")], cancel_timers=["a"])
        with pytest.raises(WrongExpectedVersion):
            await client.append("s", NewEvent.json("T"), 1, timers=[timer("c")])
        assert [each.name for each in await client.timers("s")] == ["b"]


@pytest.mark.parametrize("first_stream", ["s", "another"])
@pytest.mark.parametrize("is_in_snapshot", [False, True])
async def test_a_timer_that_is_set_after_the_lookup_stays(
    own_url, monkeypatch, first_stream, is_in_snapshot
):
    """The rival commits before the statement begins, or while the statement waits for the partition."""
    has_written, may_commit, store = threading.Event(), threading.Event(), timers.store

    async def store_and_wait(*arguments):
        await store(*arguments)
        has_written.set()
        await asyncio.to_thread(may_commit.wait, DEADLINE_S)

    async def after_the_rival(*arguments, wait_s):
        may_commit.set()
        await until(rival.done)
        return await store_all(*arguments, wait_s=wait_s)

    async with Client(own_url, timeout_s=60) as one, Client(own_url, timeout_s=60) as two:
        await one.append(first_stream, NewEvent.json("T"), timers=[timer("first")])
        monkeypatch.setattr(timers, "store", store_and_wait)
        if is_in_snapshot:
            monkeypatch.setattr("allsource.database.store.store_all", after_the_rival)
        rival = asyncio.create_task(two.append("s", [], timers=[timer("rival")]))
        await until(has_written.is_set)
        late = asyncio.create_task(one.append("s", NewEvent.json("T"), timers=[timer("late")]))
        if not is_in_snapshot:
            await asyncio.to_thread(wait_for, own_url, "SELECT count(*) FROM pg_locks WHERE NOT granted", 1)
            may_commit.set()
        await asyncio.gather(rival, late)
        assert {each.name for each in await one.timers("s")} - {"first"} == {"rival", "late"}


async def test_a_delay_counts_from_an_event_whose_partition_is_ahead(own_url):
    async with Client(own_url, timeout_s=60) as client:
        first = await client.append("s", NewEvent.json("T"), timers=[timer("a")])
        ahead_us = first.timestamp_us + 3600 * 10**6
        sql(own_url, f"UPDATE partitions SET last_timestamp_us = {ahead_us}")
        await client.append("s", NewEvent.json("T"), timers=[timer("a")])
        assert [each.due_us for each in await client.timers("s")] == [ahead_us + 86400 * 10**6]


async def test_only_the_caller_whose_event_the_server_refuses_gets_the_error(own_url):
    async with Client(own_url, timeout_s=60) as client:
        sql(own_url, "ALTER TABLE events ADD CHECK (stream_id <> 'e')")
        appends = [client.append(stream, NewEvent.json("T")) for stream in "abcdef"]
        outcomes = await asyncio.gather(*appends, return_exceptions=True)
    assert isinstance(outcomes.pop(4), StorageFault)
    assert [each.streams[0].last_version for each in outcomes] == [1] * 5


async def test_many_groups_store_their_positions_without_a_transaction_each(own_url):
    async with Client(own_url, timeout_s=60) as client:
        await asyncio.gather(*[client.move_marks(0, [Mark(f"reader-{n}", 1, 1)]) for n in range(100)])
    marks, commits = sql(own_url, "SELECT (count(*), count(DISTINCT xmin::text)) FROM marks")
    assert commits < marks == 100


async def test_later_appends_do_not_wait_for_a_hung_connection(postgres_server, own_url, monkeypatch):
    """Even if nothing finds out that the connection is dead."""
    monkeypatch.setattr("allsource.storage.postgres.pool.RESPONSE_S", 10 * DEADLINE_S)
    monkeypatch.setattr("allsource.storage.postgres.liveness.SILENT_S", 10 * DEADLINE_S)
    with Relay(postgres_server) as relay:
        url = f"{relay.url}&schema={parse_target(own_url).schema}"
        async with without_maintenance(Client(url, timeout_s=DEADLINE_S)) as client:
            relay.forgets_at = b"hung-stream"
            hung = asyncio.create_task(client.append("hung-stream", NewEvent.json("T")))
            await until(lambda: relay.forgets_at is None)
            await client.append("b", NewEvent.json("T"))
            assert not hung.done()
        with pytest.raises(OutcomeUnknown):
            await hung


@pytest.mark.parametrize("is_tracked", [False, True])
async def test_statements_stay_prepared_if_the_pooler_tracks_them(postgres_server, own_url, is_tracked):
    with pgbouncer(postgres_server, "transaction", "admin_users = postgres\ndefault_pool_size = 1") as url:

        def track(count):
            with psycopg.connect(url, dbname="pgbouncer", autocommit=True) as console:
                try:
                    console.execute(f"SET max_prepared_statements = {count}")
                except psycopg.OperationalError:
                    if count:
                        pytest.skip("needs PgBouncer 1.21")

        track(100 * is_tracked)
        async with Client(f"{own_url}&port=6432", timeout_s=60) as client:
            await client.append("s", NewEvent.json("T"), 0)
            with psycopg.connect(url) as session:
                prepared = session.execute("SELECT statement FROM pg_prepared_statements").fetchall()
            assert "INSERT INTO events" in str(prepared) if is_tracked else not prepared
            track(0)
            await client.append("s", NewEvent.json("T"), 1)


@pytest.mark.parametrize("is_stored", [False, True])
async def test_appends_keep_their_order_if_the_connection_is_lost(own_url, monkeypatch, is_stored):
    failures = [ConnectionResetError()]

    async def lose_first(*arguments, wait_s):
        verdicts = await store_all(*arguments, wait_s=wait_s) if is_stored or not failures else None
        if failures:
            raise failures.pop()
        return verdicts

    monkeypatch.setattr("allsource.database.store.store_all", lose_first)
    async with Client(own_url, timeout_s=DEADLINE_S) as client:
        results = await asyncio.gather(*[client.append("s", NewEvent.json("T"), n) for n in range(3)])
    assert not failures
    assert [each.streams[0].last_version for each in results] == [1, 2, 3]
    assert not any(each.duplicate for each in results)


@pytest.mark.parametrize(("method", "count"), [("append_all", 1), ("appended", ROWS_MAX + 1)])
async def test_an_append_does_not_overtake_a_cancelled_one(own_url, monkeypatch, method, count):
    begun, send = [], getattr(Store, method)

    async def delay_first(*arguments, **options):
        if not begun:
            begun.append(True)
            await asyncio.sleep(4 * STALLED_S)
        return await send(*arguments, **options)

    monkeypatch.setattr(Store, method, delay_first)
    async with Client(own_url, timeout_s=DEADLINE_S) as client:
        events = [NewEvent.json("T") for _ in range(count)]
        abandoned = asyncio.create_task(client.append("s", events))
        await until(lambda: begun)
        abandoned.cancel()
        second = await client.append("s", NewEvent.json("T"))
    assert abandoned.cancelled()
    assert second.streams[0].last_version == count + 1


async def test_an_append_is_not_sent_while_a_lock_delays_a_cancelled_one(own_url):
    async with without_maintenance(Client(own_url, timeout_s=DEADLINE_S)) as client:
        with ExitStack() as stack:
            other = await connect(parse_target(own_url))
            stack.callback(other.terminate)
            await other.execute("BEGIN; SELECT FROM partitions FOR UPDATE")
            abandoned = asyncio.create_task(client.append("s", NewEvent.json("First")))
            blocked = "SELECT count(*) FROM pg_locks WHERE NOT granted"
            await asyncio.to_thread(wait_for, own_url, blocked, 1)
            abandoned.cancel()
            with pytest.raises(Unavailable):
                await client.append("s", NewEvent.json("Unsent"), timeout_s=2)
        await client.append("s", NewEvent.json("Last"))
        assert [event.type for event in (await client.read_stream("s")).events] == ["First", "Last"]
