"""`allsource move`, from a database or a directory to a node in this process."""

import asyncio
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import psycopg
import pytest

from allsource import (
    BlockingClient,
    HandlerFailed,
    Mark,
    NewEvent,
    Park,
    RetentionPolicy,
    SqliteTable,
    Timer,
    open_repository,
)
from allsource.cli.app import run
from allsource.cli.transfer.exporter import export
from allsource.cli.transfer.importer.storing import Storing
from allsource.cli.transfer.move import moving
from allsource.cli.transfer.move.groups import MovedGroup
from allsource.client.consuming.consumer import handled_position
from allsource.outbox import Outbox, Relay
from allsource.outbox.schema import CREATE
from allsource.outbox.term import _is_rejection
from allsource.storage.embedded.log_engine import LogEngine
from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.model.errors import HistoryChanged, Rejected
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import scope_mark, scope_of
from allsource.storage.model.stream_names.import_marks import stream_digest
from allsource.storage.postgres.target import parse_target
from allsource.typed import Aggregate, EventTypes, Typed
from tests.node.users import grant
from tests.outbox.shop import Shop
from tests.support.postgres import sql
from tests.support.stores import new_directory
from tests.support.transfers import in_database
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.postgres

PASSWORD = "not-to-be-printed"
PARTITIONS = 4

from_both = pytest.mark.parametrize("source", ["database", "directory"], indirect=True)


@pytest.fixture
def source(request, tmp_path, capsys):
    if getattr(request, "param", "database") == "directory":
        url = new_directory(tmp_path / "store", PARTITIONS)
    else:
        url = f"{request.getfixturevalue('own_url')}&password={PASSWORD}"
    with in_database(url, tmp_path, capsys, PARTITIONS) as source:
        for number in range(8):
            source.add(f"s-{number}", number)
        yield source


@pytest.fixture
def model():
    with closing(sqlite3.connect(":memory:")) as connection:
        yield ReadModel(connection)


def move(source, cluster, *options, status=0):
    actual, printed = cluster.run("move", source.node.address, *options)
    assert actual == status, printed
    assert PASSWORD not in printed
    return printed


def work(store, group, handle, meanwhile=None, **options):
    """Run a member until its group has caught up, or has only parked events left."""

    async def has_caught_up(client, consumer):
        """The lag may be from before the claims, which move the marks back to a table's positions."""
        state = await client.group(group).state()
        ends = [(handled_position(consumer, partition), end) for partition, _, _, end in state.partitions]
        return not state.lag and all(position is not None and position >= end for position, end in ends)

    async def catch_up(client, consumer):
        while not await has_caught_up(client, consumer):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        if meanwhile is not None:
            await asyncio.to_thread(meanwhile)

    async def main():
        async with store.node.client(timeout_s=60) as client, asyncio.timeout(DEADLINE_S):
            consumer = client.consumer(group, **options)(handle)
            tasks = asyncio.create_task(consumer.run()), asyncio.create_task(catch_up(client, consumer))
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            tasks[1].cancel()
            consumer.stop()
            await asyncio.gather(tasks[0], *done)

    asyncio.run(main())
    until(lambda: not store.db.group(group).state().members)


def collect(store, group, **options):
    seen = []

    async def handle(event, context):
        seen.append(event.json())

    work(store, group, handle, **options)
    return seen


class ReadModel:
    """A row for each event, except for negative numbers, at which the handler does not call `advance`."""

    def __init__(self, connection):
        self.connection, self.table, self.poison = connection, SqliteTable(connection), None
        connection.execute("CREATE TABLE seen (number)")

    async def handle(self, event, context):
        if event.json() == self.poison:
            raise Park("poison")
        if event.json() >= 0:
            with self.connection:
                self.connection.execute("INSERT INTO seen VALUES (?)", [event.json()])
                self.table.advance(context)

    def follow(self, store, meanwhile=None, **options):
        work(store, "model", self.handle, meanwhile, table=self.table, poison="park", **options)
        return sorted(number for (number,) in self.connection.execute("SELECT * FROM seen"))


def until(condition):
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def timer(name, days, number):
    return Timer(name, datetime.now(UTC) + timedelta(days=days), NewEvent.json("T", number))


def interrupted(source, cluster, owner, name, call=1):
    """Run a move that ends after this call of a function."""
    real, calls = getattr(owner, name), []

    async def failing(*given, **named):
        calls.append(result := await real(*given, **named))
        if len(calls) == call:
            raise OSError("interrupted here")
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, failing)
        assert "interrupted here" in move(source, cluster, status=1)


@pytest.mark.parametrize(
    ("source", "partitions"), [("database", 3), ("database", 5), ("directory", 5)], indirect=["source"]
)
def test_everything_arrives_and_groups_continue(source, start, model, partitions, monkeypatch):
    cluster, streams, is_ordered = start(partitions), [f"s-{n}" for n in range(8)], partitions == 5
    source.add("s-1", 8, -1)
    model.follow(source, ordered=is_ordered)
    source.db.truncate("s-1", before=2)
    source.db.delete("s-2", forever=True)
    source.db.erase("s-3")
    assert "group 'model'" in move(source, cluster, status=1), "it has yet to learn of the erasure"
    model.follow(source, ordered=is_ordered, on_erased="keep")
    source.db.append("s-4", [], timers=[timer("overdue", -1, 9), timer("later", 1, 99)])
    source.db.set_retention([RetentionPolicy("s-", max_count=5)])
    collect(source, "audit", prefix="s-", notices=True)
    source.db.group("audit").pause()

    move(source, cluster)
    monkeypatch.setattr("allsource.storage.postgres.freshness.check_not_moved", AsyncMock())
    monkeypatch.setattr(LogEngine, "check_not_moved", AsyncMock())

    until(lambda: cluster.data("s-4") == {1: 4, 2: 9})
    assert source.data("s-4") == {1: 4}
    assert [each.name for each in cluster.db.scan_timers()] == ["later"]
    streams.remove("s-4")
    assert list(map(cluster.state, streams)) == list(map(source.state, streams))
    assert next(cluster.db.stream("s-0")).timestamp == next(source.db.stream("s-0")).timestamp
    assert cluster.db.retention() == source.db.retention()
    for name in ("audit", "model"):
        old, new = source.db.group(name).state(), cluster.db.group(name).state()
        assert (new.paused, new.filter, new.ordered, new.lag) == (old.paused, old.filter, old.ordered, 1)
    assert cluster.db.group("model").has_table()
    assert cluster.db.read_mark(2, scope_mark("audit")).position == scope_of("s-")
    for number in range(10, 20):
        cluster.add(f"s-{number}", number)
    cluster.db.group("audit").resume()
    assert sorted(collect(cluster, "audit", prefix="s-", notices=True)) == list(range(9, 20))
    assert model.follow(cluster, ordered=is_ordered, on_empty_table="raise") == list(range(20))
    assert cluster.verify() == []


@from_both
def test_a_move_keeps_the_ids_that_an_import_has_kept(source, start):
    source.write([{"stream": "rows", "type": "T", "data": 1, "id": "00000000-0000-0000-0000-000000000001"}])
    source.load()
    source.db.delete("rows")
    cluster = start()
    assert "--keep-ids" not in move(source, cluster)
    assert cluster.load("--skip-deleted").startswith("0 events imported")
    cluster.file.unlink()
    assert "--keep-ids" in cluster.export()


@from_both
def test_erased_data_stays_away_after_a_move(source, start, tmp_path):
    """Each stream loses its data in another way, and has an export from before that."""
    other, db, private = start(), source.db, partial(NewEvent.json, "T", "private")
    streams = ["by-label", "truncated-twice", "erased-first", "deleted-first", "by-import", "timed"]
    for stream in streams[:4]:
        db.append(stream, private(), labels=["customer:7"] if stream in streams[:2] else [])
    db.append("timed", [], timers=[Timer("t", timedelta(days=1), private(), ["customer:7"])])
    source.add("by-import", 0)
    other.db.append("by-import", private())
    other.export()
    source.load("--behind")
    for stream in streams:
        assert source.run("export", tmp_path / stream, "--prefix", stream)[0] == 0
    db.erase("erased-first")
    for stream in ("by-label", "erased-first", "deleted-first", "by-import"):
        db.delete(stream)
    db.truncate("truncated-twice", before=2)
    db.erase("deleted-first")
    other.db.erase("by-import")
    other.export()
    source.load("--behind", "--skip-deleted")
    db.erase_by_label(["customer:7"])
    for stream in ("truncated-twice", *(f"s-{n}" for n in range(8))):
        source.add(stream, 9)
    db.truncate("truncated-twice", before=3)
    cluster = start(3)

    interrupted(source, cluster, moving, "copy_events")
    move(source, cluster, "--marks", "drop")

    printed = {stream: cluster.run("import", tmp_path / stream, "--undelete")[1] for stream in streams}
    assert [event.stream for event in cluster.db.scan() if b"private" in event.data] == []
    assert list(cluster.db.scan_timers()) == []
    stopped = [stream for stream in streams if "--undelete-unverified" in printed[stream]]
    assert stopped == ["by-label", "truncated-twice", "by-import"]


async def test_a_repository_in_a_database_records_an_erasure_by_label(own_url):
    async with open_repository(own_url) as events:
        for dry_run in (True, False):
            await events.erase_by_label(["customer:7"], dry_run=dry_run)
            assert bool((await events.read_mark(0, LABEL_ERASURE_MARK)).position) != dry_run


@from_both
def test_the_marks_of_imports_follow_their_streams(source, start):
    cluster, marks = start(3), []
    source.db.delete("s-1")
    for stream in ("s-0", "s-1", "s-2", "absent"):
        for form in ("kept/{}", "spared/{}", "erased/{}", "erased/{}/last", "erased/{}/0"):
            mark = Mark("import:" + form.format(stream_digest(stream)), len(marks) + 1, 1)
            source.db.move_marks(partition_of(stream, PARTITIONS), [mark])
            marks.append((partition_of(stream, 3), mark))
    move(source, cluster)
    for partition, mark in marks:
        assert cluster.db.read_mark(partition, mark.name).position == mark.position


@from_both
def test_a_repeat_finishes_a_move_that_ends_at_each_step(source, start, model):
    cluster, stop_after = start(PARTITIONS), partial(interrupted, source)
    source.db.append("s-0", [], timers=[timer("overdue", -1, 8), timer("later", 1, 99)])
    model.follow(source)
    source.db.delete("s-7")

    stop_after(cluster, moving, "_record")
    stop_after(cluster, moving, "_record")
    stop_after(cluster, MovedGroup, "_set_positions")
    stop_after(cluster, MovedGroup, "create_paused")
    stop_after(cluster, Storing, "_store_events")
    stop_after(cluster, moving, "copy_events")
    assert cluster.db.group("model").state().paused
    cluster.add("s-1", 9)  # the application has started too early
    stop_after(cluster, moving, "_record")
    stop_after(cluster, moving, "copy_timers")
    until(lambda: 2 in cluster.data("s-0"))
    cluster.db.append("s-0", [], cancel_timers=["later"])
    stop_after(cluster, MovedGroup, "_set_positions")
    stop_after(cluster, MovedGroup, "start")
    assert model.follow(cluster) == list(range(10))
    cluster.db.delete("s-2")
    cluster.db.group("model").pause()
    cluster.add("s-3", 10)
    stop_after(cluster, moving._Moving, "_copy_policies")
    move(source, cluster)
    move(source, cluster)

    assert cluster.db.group("model").state().paused
    cluster.db.group("model").resume()
    assert model.follow(cluster) == list(range(11))
    assert (cluster.data("s-0"), cluster.state("s-2")) == ({1: 0, 2: 8}, 1)
    assert list(cluster.db.scan_timers()) == []


def test_each_refusal_leaves_the_database_usable(source, start, model, postgres_server):
    cluster, used, other = start(PARTITIONS, app=[grant("read", "append")]), start(), start(3)

    def refused(reason, *options, target=cluster):
        assert reason in move(source, target, *options, status=1)
        source.db.move_marks(0, [Mark("import:probe", time.time_ns(), 0)])

    cluster.user = "app"
    refused("access_denied")
    cluster.user = ""
    used.add("other", 1)
    refused("not empty: it has", target=used)
    with ThreadPoolExecutor(1) as thread, ExitStack() as ending:
        ending.callback((ended := threading.Event()).set)
        thread.submit(collect, source, "audit", meanwhile=ended.wait)
        until(lambda: (state := source.db.group("audit").state()).members and not state.lag)
        refused("running member")
        assert "before the move: group 'audit'" in move(source, cluster, "--dry-run")
    source.db.group("audit").delete()
    model.follow(source)
    source.add("s-0", 13)
    refused("1 unhandled event")
    model.poison = 13
    model.follow(source)
    refused("1 parked event")
    refused("1 parked event", "--dry-run")
    source.db.group("model").discard("s-0")

    own = SimpleNamespace(claim=model.table.claim, begin=model.table.begin)
    collect(source, "own", table=own)
    refused("own class of table")
    source.db.group("own").delete()

    with psycopg.connect(postgres_server.dsn) as connection:
        connection.execute(f"CREATE SCHEMA shop; SET search_path = shop; {CREATE['postgresql'][0]}")
        Outbox().append(connection, "s-0", NewEvent.json("T", 0))
    try:
        refused("shop.allsource_outbox has 1 row")
    finally:
        postgres_server.psql("DROP SCHEMA shop CASCADE")

    source.db.move_marks(1, [Mark("offset", 7, 2), Mark("outbox:elsewhere:0", 5, 1)])
    refused("--marks copy")
    refused("--marks drop", "--marks", "copy", target=other)
    assert "1 discarded event" in move(source, cluster, "--marks", "copy")
    assert [cluster.db.read_mark(1, name).position for name in ("offset", "outbox:elsewhere:0")] == [7, 5]
    cluster.add("s-0", 8)
    assert model.follow(cluster) == list(range(9))


@pytest.mark.parametrize("partitions", [PARTITIONS, 2])
def test_the_outboxes_of_the_database_belong_to_the_cluster(source, start, own_url, tmp_path, partitions):
    async def relay(store, stream):
        for shop in shops:
            shop.append(stream, "Placed")
            async with store.node.client(timeout_s=60) as client:
                await Relay(client, shop.url, once=True).run()

    shops = [Shop(own_url.partition("&schema=")[0]), Shop(f"sqlite:///{tmp_path}/shop.db")]
    try:
        asyncio.run(relay(source, "order-1"))
        move(source, cluster := start(partitions=partitions), "--marks", "drop")
        asyncio.run(relay(cluster, "order-2"))
    finally:
        shops[0].sql("DROP TABLE allsource_outbox, allsource_outbox_relay")
    assert len(cluster.db.read_stream("order-2").events) == 2


def test_suspended_policies_do_not_take_effect_by_a_move(source, start, own_url, postgres_server):
    source.db.set_retention([RetentionPolicy("s-", max_count=1)])
    postgres_server.psql(postgres_server.dump(parse_target(own_url).schema))
    assert "retention resume" in move(source, cluster := start(), status=1)
    source.db.resume_retention()
    assert "1 retention policy moved" in move(source, cluster)


def test_an_append_just_before_the_guard_refuses_the_move(source, start, monkeypatch):
    collect(source, "audit")
    record = moving._record

    async def late(store, old, new):
        if old is None:
            await asyncio.to_thread(source.add, "s-0", 8)
        await record(store, old, new)

    monkeypatch.setattr(moving, "_record", late)
    assert "1 unhandled event" in move(source, start(), status=1)
    assert collect(source, "audit") == [8]


def test_the_guard_holds_until_the_move_is_abandoned(source, start):
    first, second, third = start(), start(), start()
    abandon = ["move", source.node.address, "--abandon"]

    async def through_a_repository():
        async with open_repository(source.node.address) as events:
            await events.append_to_stream("s-0", [NewEvent.json("T", 0)])

    interrupted(source, first, moving._Moving, "_copy_marks")
    first.add("s-0", 99)
    assert "has refused the copy" in move(source, first, status=1)
    for write in (
        lambda: source.add("s-0", 8),
        lambda: source.db.append("s-0", [], timers=[timer("new", 1, 0)]),
        lambda: source.db.move_marks(0, [Mark("offset", 1, 1)]),
        lambda: source.db.delete("s-0"),
        lambda: asyncio.run(through_a_repository()),
    ):
        with pytest.raises(Rejected, match=first.node.address) as raised:
            write()
        assert raised.value.details["reason"] == "moved"
        assert not _is_rejection(raised.value), "a relay would hold its row"
    assert first.node.address in move(source, second, status=1)
    assert run(abandon) == 0
    source.add("s-0", 8)
    assert "not empty" in move(source, first, status=1)

    interrupted(source, second, moving._Moving, "_copy_marks")
    # `pg_restore --clean` of an earlier dump leaves the guard's function behind.
    sql(source.node.address, "DROP TRIGGER moved ON partitions; DELETE FROM meta WHERE name = 'move'")
    interrupted(source, second, moving, "copy_timers")
    assert (run(abandon), run([*abandon, "--force"])) == (1, 0)
    source.db.move_marks(0, [Mark("offset", 1, 1)])
    assert "1 mark dropped" in move(source, third, "--marks", "drop")
    assert third.data("s-0") == {1: 0, 2: 8}
    assert run([*abandon, "--force"]) == 1


def test_a_move_is_abandoned_and_begun_again_during_a_dump(source, start, own_url, postgres_server):
    with psycopg.connect(postgres_server.dsn) as dump:
        dump.execute(f'LOCK "{parse_target(own_url).schema}".partitions IN ACCESS SHARE MODE')
        interrupted(source, start(), moving._Moving, "_copy_marks")
        assert run(["move", own_url, "--abandon"]) == 0
        source.add("s-0", 8)
        move(source, second := start())
    with pytest.raises(Rejected, match=second.node.address):
        source.add("s-0", 9)


def test_subscribers_and_health_checks_fail_once_the_move_is_complete(source, start, own_url, monkeypatch):
    cluster = start()
    with ThreadPoolExecutor(1) as thread, BlockingClient(own_url, timeout_s=60) as client:

        def follow():
            with client.subscribe(start="end") as events:
                next(iter(events))

        waiting = thread.submit(follow)
        interrupted(source, cluster, moving, "copy_timers")
        client.cluster()
        client.list_streams()
        assert not waiting.done()
        move(source, cluster)
        for call in (partial(waiting.result, DEADLINE_S), client.cluster, client.list_streams):
            with pytest.raises(Rejected, match=cluster.node.address):
                call()
        assert client.list_streams(consistency="local")
    failing = "streams", "groups list", "tail", "status --check", "groups list --check", "tail --follow"
    statuses = {"status": 0, **dict.fromkeys(failing, 1)}
    for words, expected in statuses.items():
        status, printed = source.run(*words.split())
        assert (status, cluster.node.address in printed) == (expected, True), printed
    assert source.run("streams", "--local")[0] == 0
    source.export()

    async def through_a_repository():
        async with open_repository(own_url) as store, store.subscribe(start="end") as events:
            with pytest.raises(Rejected, match=cluster.node.address):
                await store.read_stream("missing")
            await asyncio.wait_for(anext(aiter(events)), DEADLINE_S)

    monkeypatch.setattr("allsource.storage.embedded.feed.WAIT_S", 0)
    with pytest.raises(Rejected, match=cluster.node.address):
        asyncio.run(through_a_repository())


def test_a_dry_run_writes_nothing_and_finds_what_the_cluster_would_refuse(source, start, own_url):
    cluster = start()
    versions = " UNION ALL ".join(
        f"SELECT xmin, xmax FROM {each}" for each in ("meta", "partitions", "marks")
    )
    every_row = f"SELECT array_agg(row::text) FROM ({versions}) AS row"
    before = sql(own_url, every_row)
    assert "copying 8 events" in move(source, cluster, "--dry-run")
    assert (sql(own_url, every_row), cluster.db.list_streams()) == (before, [])
    move(source, cluster, "--dry-run", "--abandon", status=2)

    sql(own_url, "UPDATE events SET timestamp = timestamp + interval '1 day'")
    assert "in the future" in move(source, cluster, "--dry-run", status=1)
    assert "nothing was moved" in move(source, cluster, status=1)


def test_an_older_copy_of_a_table_is_refused_until_it_is_rebuilt(source, start, model):
    cluster, copies, model.poison = start(), {}, 8
    model.follow(source)
    copies["had committed"] = model.connection.serialize()
    source.add("s-0", 8)
    model.follow(source)
    copies["lacks the replay"], model.poison = model.connection.serialize(), None
    source.db.group("model").replay()
    model.follow(source, partial(until, lambda: not source.db.group("model").parked()))
    move(source, cluster)
    cluster.add("s-0", 9)

    for reason, copy in copies.items():
        model.connection.deserialize(copy)
        with pytest.raises(HandlerFailed, match=reason):
            model.follow(cluster)

    async def rebuild():
        async with cluster.node.client(timeout_s=60) as client:
            consumer = client.consumer("model", table=model.table)(model.handle)
            await consumer.rebuild(lambda connection: connection.execute("DELETE FROM seen"))

    asyncio.run(rebuild())
    assert model.follow(cluster) == list(range(10))


@dataclass
class Added:
    amount: int


@dataclass
class Total:
    amount: int = 0


def test_keys_and_snapshots_stay_valid_and_cursors_do_not(source, start):
    cluster, types, folded = start(PARTITIONS), EventTypes(), []
    types.register("Added")(Added)

    def after(total, added):
        folded.append(added)
        return Total(total.amount + added.amount)

    async def add(store):
        async with store.node.client(timeout_s=60) as client:
            totals = Aggregate(Typed(client, types), Total, after, schema_version=1, every=2)
            for key in "abcde":
                await totals.update("total", lambda _: [Added(1), Added(2)], key=key, fingerprint="same")
            return await totals.load("total")

    before = asyncio.run(add(source))
    with source.db.subscribe(start="end") as events:
        cursor = events.cursor
    move(source, cluster)

    folded.clear()
    assert asyncio.run(add(cluster)) == before == (Total(15), 10)
    assert len(folded) < 10
    with pytest.raises(HistoryChanged), cluster.db.subscribe(after=cursor) as events:
        next(iter(events))


def test_an_export_ends_while_the_application_keeps_changing_timers(source, start, monkeypatch):
    pending_at, rounds = export.pending_at, []

    async def after_a_write(*arguments):
        rounds.append(source.db.append("s-0", NewEvent.json("T", 9), timers=[timer("t", 1, 9)]))
        assert len(rounds) < 3
        return await pending_at(*arguments)

    source.db.append("s-0", NewEvent.json("T", 8), timers=[timer("t", 1, 8)])
    monkeypatch.setattr(export, "pending_at", after_a_write)
    source.export()
    copy = start()
    copy.load()
    assert (copy.data("s-0"), [each.event.data for each in copy.db.timers("s-0")]) == ({1: 0, 2: 8}, [b"8"])


def test_the_copy_of_timers_shows_its_progress(source, start, monkeypatch):
    monkeypatch.setattr("allsource.cli.transfer.progress._ELSEWHERE_S", 0)
    source.db.append("s-0", [], timers=[timer("t", 1, 0)])
    assert "the timers of 1 stream" in move(source, start())


@pytest.mark.parametrize("source", ["directory"], indirect=True)
def test_a_directory_moves_to_a_database_and_from_there_to_a_cluster(
    source, start, model, own_url, tmp_path, capsys
):
    model.follow(source)
    source.db.append("s-4", [], timers=[timer("later", 1, 99)])
    with in_database(own_url, tmp_path, capsys, PARTITIONS) as database:
        assert "copying 9 events" in move(source, database, "--dry-run")
        interrupted(source, database, moving, "_record")
        with pytest.raises(Rejected, match="takes it to"):
            source.add("s-0", 8)
        assert run(["move", source.node.address, "--abandon"]) == 0
        source.add("s-0", 8)
        model.follow(source)
        move(source, database)

        cluster = start()
        assert "has not run since it was moved here" in move(database, cluster, status=1)
        database.add("s-1", 9)
        assert model.follow(database, on_empty_table="raise") == list(range(10))
        move(database, cluster)
    cluster.add("s-2", 10)
    assert model.follow(cluster, on_empty_table="raise") == list(range(11))
    assert [each.name for each in cluster.db.scan_timers()] == ["later"]


def test_wrong_addresses_are_refused(source, start, own_url):
    cluster = start()
    assert cluster.run("move", "127.0.0.1:1")[0] == 2
    assert run(["move", own_url, "--node", own_url]) == 2
    assert cluster.run("move", "memory://")[0] == 2
    assert cluster.run("move", f"{own_url}_misspelled")[0] != 0
