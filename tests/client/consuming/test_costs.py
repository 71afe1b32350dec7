"""What a group costs at its start, while it is idle, and while its handler is frozen."""

import asyncio
import gc
import sqlite3
import tracemalloc
from collections import Counter
from contextlib import closing
from types import SimpleNamespace

import pytest

from allsource import Event, NewEvent, Park, SqliteTable
from allsource.client.client import partition_count
from allsource.client.consuming import consumer, partition_worker
from allsource.client.consuming.outages import Database
from allsource.client.consuming.prefetch import BoundedFeed
from allsource.client.consuming.retry import aligned
from allsource.client.feed import ClientFeed
from allsource.client.read_models import retrying_table
from allsource.storage.model.reads.subscriptions import EventSource, Selection, Span
from allsource.storage.model.stream_names.groups import mark_of_group, parked_stream, stream_of_group
from tests.client.consuming.members import caught_up, running
from tests.simulation.plan import SECOND
from tests.simulation.process import ProcessLoop
from tests.simulation.world import World
from tests.support.server_fixtures import node_or_database
from tests.support.stores import on_a_node
from tests.waiting import DEADLINE_S, until

node = node_or_database(partitions=2)


async def test_the_first_reads_of_a_new_group_name_the_history_of_its_store(client, monkeypatch):
    histories, follow = {}, ClientFeed.follow

    def record(feed, source, *given, waits, history):
        histories.setdefault((source, waits), history)
        return follow(feed, source, *given, waits=waits, history=history)

    @client.consumer("g")
    async def handle(event, context): ...

    monkeypatch.setattr(ClientFeed, "follow", record)
    async with running(handle):
        await until(lambda: sum(waits for _, waits in histories) == 2)
    assert all(history == histories[source, True] for (source, _), history in histories.items())


@pytest.mark.parametrize(("size", "reads_max"), [(10, 2), (2000, 5)])
async def test_a_backlog_is_read_once_and_in_few_pages(size, reads_max):
    stored = [Event("s", at, 0, at, 0, b"", "T", bytes(size), b"", 0) for at in range(1, 901)]
    counts = []

    async def follow(source, first, selection, limit, **more):
        events = stored[first - 1 :][:limit]
        counts.append(len(events))
        return Span(first, first + len(events), len(stored), events)

    feed = BoundedFeed(SimpleNamespace(follow=follow, newest=None, time_at=None), 512 << 10)
    source, first = EventSource("partition", 0), 1
    while first <= len(stored):
        first = (await feed.follow(source, first, Selection(), 1000, waits=False, history=0)).next
    assert sum(counts) == len(stored)
    assert len(counts) <= reads_max


async def test_a_first_claim_reads_nothing_that_only_an_earlier_claim_leaves(client, monkeypatch):
    names, read_mark, stream = [], client.read_mark, client.stream

    @client.consumer("g")
    async def handle(event, context): ...

    monkeypatch.setattr(client, "read_mark", lambda at, name: names.append(name) or read_mark(at, name))
    monkeypatch.setattr(client, "stream", lambda name, **more: names.append(name) or stream(name, **more))
    count = partition_count(client)
    async with running(handle):
        await until(lambda: sum(hasattr(worker, "attempts") for worker in handle._held.values()) == count)
    links = [parked_stream("g", partition, count) for partition in range(count)]
    read = Counter(name for name in names if name != stream_of_group("g"))
    assert read == {mark_of_group("g"): len(links)} | dict.fromkeys(links, 1)


async def test_a_partition_polls_for_replays_only_once_it_has_parked_an_event(client, monkeypatch):
    polled, follow, calls = set(), ClientFeed.follow, []

    def record(feed, source, *given, waits, history):
        if waits:
            polled.add((source.kind, source.partition))
        return follow(feed, source, *given, waits=waits, history=history)

    @client.consumer("g")
    async def handle(event, context):
        calls.append(event.stream)
        if len(calls) == 1:
            raise Park("not yet")

    monkeypatch.setattr(ClientFeed, "follow", record)
    events = {("partition", each) for each in range(partition_count(client))}
    async with running(handle):
        await until(lambda: polled >= events)
        await client.group("g").replay()  # an earlier request does not apply to the event
        stored = await client.append("s", NewEvent.json("T"))
        await until(lambda: ("stream", stored.partition) in polled)
        assert (polled - events, calls) == ({("stream", stored.partition)}, ["s"])
        await client.group("g").replay()
        await until(lambda: calls == ["s", "s"])


async def test_a_stop_does_not_wait_for_the_next_heartbeat(client, monkeypatch):
    """The workers end while the heartbeat that announces the stop is in flight."""

    @client.consumer("g")
    async def handle(event, context): ...

    async def beat_slowly(*given, **more):
        monkeypatch.setattr(consumer, "BEAT_S", 10 * DEADLINE_S)
        if more["leaves"]:
            await until(lambda: all(task.done() for task in handle._worker_tasks.values()))
        return await beat(*given, **more)

    beat = handle._access.beat
    async with asyncio.timeout(DEADLINE_S), running(handle):
        await until(lambda: handle.partitions)
        handle._access = handle._access._replace(beat=beat_slowly)


def test_claims_share_only_a_probe_that_begins_after_them():
    probes, may_end = [], asyncio.Event()

    class Table:
        async def probe_database(self):
            probes.append(self)
            await may_end.wait()

    def claims():
        return asyncio.gather(*[database.wait(print, asyncio.Event(), shares=True) for _ in range(8)])

    async def claim_before_and_during_a_probe():
        early = claims()
        await until(lambda: probes)
        late = claims()
        may_end.set()
        await asyncio.gather(early, late)

    database, world = Database(Table(), "g"), World(seed=0)
    loop = ProcessLoop(world, lambda context: pytest.fail(repr(context)))
    task = loop.create_task(claim_before_and_during_a_probe())
    world.run_until(SECOND)
    task.result()
    assert len(probes) == 2


@on_a_node
async def test_idle_partitions_do_not_wake_between_heartbeats(client, monkeypatch):
    calls = []

    def record(owner, name):
        method = getattr(owner, name)
        monkeypatch.setattr(
            owner, name, lambda *given, **named: calls.append(name) or method(*given, **named)
        )

    monkeypatch.setattr(consumer, "BEAT_S", 0.02)
    monkeypatch.setattr(partition_worker, "MARK_EVERY_S", 0.005)
    monkeypatch.setattr(retrying_table, "WATCH_S", 0.005)
    record(consumer.Consumer, "_beat")
    record(partition_worker.PartitionWorker, "_move_mark")
    record(retrying_table.RetryingTable, "release_if_doubtful")
    with closing(sqlite3.connect(":memory:")) as connection:

        @client.consumer("g", table=SqliteTable(connection), types=["Wanted"])
        async def handle(event, context): ...

        await client.append("s", NewEvent.json("Other"))
        async with running(handle):
            await caught_up(client)
            calls.clear()
            await until(lambda: calls[-10:] == ["_beat"] * 10)


@pytest.mark.parametrize(("now", "end"), [(7.01, 7.25), (7.2, 7.25), (7.2499, 7.5), (7.25, 7.5)])
async def test_aligned_periods_end_together_and_an_early_timer_does_not_repeat(now, end, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "get_running_loop", lambda: type("Loop", (), {"time": lambda: now}))
        assert now + aligned(0.25) == pytest.approx(end)


@pytest.mark.postgres
@pytest.mark.parametrize("new_store", ["database"], indirect=True)
async def test_memory_stays_bounded_beside_a_frozen_group(client):
    count, size, thawed, live, late = 40, 200_000, asyncio.Event(), asyncio.Queue(), []

    @client.consumer("frozen", prefetch_bytes=8 * size)
    async def frozen(event, context):
        late.append(event.version)
        await thawed.wait()

    @client.consumer("g")
    async def working(event, context):
        live.put_nowait(event.version)

    async def deliver(version):
        await client.append("s", NewEvent.json("T", "x" * size))
        assert await asyncio.wait_for(live.get(), DEADLINE_S) == version

    async with running(frozen), running(working):
        try:
            await deliver(1)
            await until(lambda: late)
            tracemalloc.start()
            for version in range(2, count + 1):
                await deliver(version)
            gc.collect()
            held, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
            thawed.set()
        await until(lambda: len(late) >= count)
    assert held < count * size / 2
    assert late == list(range(1, count + 1))
