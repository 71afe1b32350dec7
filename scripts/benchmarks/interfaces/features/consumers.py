"""Consumer groups, live readers and read models."""

import asyncio
import sqlite3
from contextlib import closing
from inspect import iscoroutinefunction
from itertools import batched
from typing import Any

import asyncpg

from allsource import Event, PostgresTable, SqliteTable
from scripts.benchmarks.interfaces.meter import Cost, meter
from scripts.benchmarks.interfaces.rows import expect, row
from scripts.benchmarks.interfaces.samples import PREFIXES, Sample
from scripts.benchmarks.interfaces.setup import Kind, Setup, expect_events, unique

FEW = (30, 300)
TOTALS = "CREATE TABLE totals (stream text PRIMARY KEY, bytes bigint)"
UPSERT = "INSERT INTO totals VALUES ($1, $2) ON CONFLICT (stream) DO UPDATE SET bytes = totals.bytes + $2"
SUM = "SELECT sum(bytes) FROM totals"


class Backlog:
    """Counts the events that a handler gets, in any thread."""

    def __init__(self, events: int) -> None:
        self._left, self._loop, self._consumer = events, asyncio.get_running_loop(), None

    def handled(self, events: int = 1) -> None:
        self._left -= events
        if self._left <= 0 and self._consumer:
            self._loop.call_soon_threadsafe(self._consumer.stop)

    async def drain(self, consumer: Any) -> None:
        self._consumer = consumer
        await (consumer.run() if iscoroutinefunction(consumer.run) else asyncio.to_thread(consumer.run))
        expect(self._left, 0)


@row("group.catch_up", "client.scan")
@row("group.catch_up_batch", "client.scan", batch=500)
@row("group.catch_up_concurrent", "client.scan", concurrency=16)
@row("group.catch_up_ordered", "client.scan", ordered=True)
@row("pg.group_catch_up", "pg.scan", kind="database")
@row("directory.group_catch_up", "directory.scan", kind="directory")
async def catch_up(setup: Setup, n: int, kind: Kind = "node", **options: object) -> Cost:
    """A new group with an empty handler handles the whole store."""
    store, backlog, has_batches = await setup.loaded(n, kind), Backlog(n), "batch" in options

    async def handle(events: Any, context: object) -> None:
        backlog.handled(len(events) if has_batches else 1)

    async with store.client() as client:
        with meter(n, store.pids) as cost:
            await backlog.drain(client.consumer(unique(), prefix=PREFIXES, **options)(handle))
    return cost


@row("blocking.group_catch_up", "group.catch_up", batch=0)
@row("blocking.group_catch_up_batch", "group.catch_up_batch", batch=500)
async def blocking_catch_up(setup: Setup, n: int, batch: int) -> Cost:
    """A new group of a `BlockingClient` handles the whole store."""
    node, backlog = await setup.loaded(n), Backlog(n)

    def handle(events: Any, context: object) -> None:
        backlog.handled(len(events) if batch else 1)

    with node.blocking_client() as client, meter(n, node.pids) as cost:
        await backlog.drain(client.consumer(unique(), prefix=PREFIXES, batch=batch)(handle))
    return cost


@row("live.append", "", FEW, reader="")
@row("live.subscribe", "live.append", FEW, reader="subscription")
@row("live.subscribe_ordered", "live.subscribe", FEW, reader="subscription", ordered=True)
@row("live.group", "live.subscribe", FEW, reader="group")
@row("live.group_ordered", "live.subscribe", FEW, reader="group", ordered=True)
@row("pg.live_group", "live.group", FEW, reader="group", kind="database")
async def live(setup: Setup, n: int, reader: str, kind: Kind = "node", ordered: bool = False) -> Cost:
    """A reader follows 50 appends a second. The cost includes the appends."""
    store, prefix, arrived = await setup.writable(kind), unique(), asyncio.Queue[Event]()
    first, samples = setup.samples(200), setup.samples(n)

    async def handle(event: Event, context: object) -> None:
        arrived.put_nowait(event)

    async def subscribe() -> None:
        async with client.subscribe(prefix=prefix, ordered=ordered) as events:
            async for event in events:
                arrived.put_nowait(event)

    async def send(samples: list[Sample], pause_s: float) -> None:
        for sample in samples:
            await client.append(prefix + sample.stream, sample.event(), labels=sample.labels)
            await asyncio.sleep(pause_s)
        for _ in samples if reader else ():
            await arrived.get()

    async with store.client() as client, asyncio.TaskGroup() as tasks:
        group = client.consumer(unique(), prefix=prefix, ordered=ordered)(handle)
        task = tasks.create_task(
            {"group": group.run, "subscription": subscribe, "": asyncio.Event().wait}[reader]()
        )
        await send(first, 0)  # until the reader follows every partition
        await asyncio.sleep(0.5)
        with meter(n, store.pids) as cost:
            await send(samples, 0.02)
        (group.stop if reader == "group" else task.cancel)()
    await expect_events(store, prefix, len(first) + n)
    return cost


@row("plain.sqlite_model", plain=True)
@row("read_model.sqlite", "plain.sqlite_model", plain=False)
async def sqlite_model(setup: Setup, n: int, plain: bool) -> Cost:
    """Rebuilds a table in SQLite, with an upsert for each event. The baseline scans, and commits once."""
    node, backlog, upsert = await setup.loaded(n), Backlog(n), UPSERT.replace("$", "?")

    async def handle(event: Event, connection: sqlite3.Connection) -> None:
        connection.execute(upsert, (event.stream, len(event.data)))
        backlog.handled()

    async with node.client() as client:
        with closing(sqlite3.connect(setup.new_path())) as connection:
            connection.executescript(f"PRAGMA journal_mode = WAL; {TOTALS}")
            with meter(n, node.pids) as cost:
                if plain:
                    async for event in client.scan(prefix=PREFIXES):
                        await handle(event, connection)
                    connection.commit()
                else:
                    model = client.read_model(unique(), table=SqliteTable(connection), prefix=PREFIXES)
                    await backlog.drain(model(handle))
            expect(connection.execute(SUM).fetchone()[0], sum(len(s.data) for s in setup.samples(n)))
    return cost


@row("plain.pg_model", plain=True)
@row("read_model.postgres", "plain.pg_model", plain=False)
async def postgres_model(setup: Setup, n: int, plain: bool) -> Cost:
    """Rebuilds a table in PostgreSQL. The baseline scans, and commits after each 500 upserts."""
    node, backlog, database = await setup.loaded(n), Backlog(n), await setup.empty("database")

    async def handle(event: Event, connection: asyncpg.Connection) -> None:
        await connection.execute(UPSERT, event.stream, len(event.data))
        backlog.handled()

    async with (
        node.client() as client,
        asyncpg.create_pool(database.address, min_size=2, max_size=2) as pool,
    ):
        await pool.execute(TOTALS)
        table = await PostgresTable(pool).open()
        with meter(n, node.pids + database.pids) as cost:
            if plain:
                for part in batched(
                    [event async for event in client.scan(prefix=PREFIXES)], 500, strict=False
                ):
                    async with pool.acquire() as connection, connection.transaction():
                        for event in part:
                            await handle(event, connection)
            else:
                await backlog.drain(client.read_model(unique(), table=table, prefix=PREFIXES)(handle))
        expect(await pool.fetchval(SUM), sum(len(s.data) for s in setup.samples(n)))
    return cost
