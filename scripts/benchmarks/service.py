"""Compares a client on a directory with the `eventsourcing` library on SQLite, at the same durability.

Both sync each commit: SQLite has WAL and `synchronous=full`. A command loads a stream of up to 20 events
and appends one. Ours has a key, for which the library has no counterpart. The client has a task for each
writer, and the library a thread.

A read model catches up with a store of 20 events in each stream, and adds each to a row in SQLite, exactly
once. The library's has a tracking recorder, and commits each event, as its projections do.

Each round has new stores, and the order of the systems reverses each time. The figures are medians.

--seconds  The length of each load of commands.
--events   The number of events with which a read model catches up.
"""

import asyncio
import sqlite3
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any
from uuid import UUID, uuid4

from eventsourcing.application import Application
from eventsourcing.persistence import Tracking
from eventsourcing.sqlite import SQLiteDatastore, SQLiteTrackingRecorder

from allsource import Client, Event, NewEvent, SqliteTable, typed
from allsource.cli.output import echo, markdown_table, note
from allsource.worker import running
from scripts.benchmarks.database_sides import SHORT_EVENTS, Account, Balance, book_until, types

WRITERS = (1, 64)
CREATE = "CREATE TABLE totals (stream TEXT PRIMARY KEY, total INTEGER)"
ADD = "INSERT INTO totals VALUES (?, ?) ON CONFLICT DO UPDATE SET total = total + excluded.total"

Figures = tuple[float, float]
"""The operations per second, and the microseconds of CPU time for each."""


async def measured(work: Callable[[], Awaitable[int]]) -> Figures:
    began, cpu = time.monotonic(), time.process_time()
    count = await work()
    return count / (time.monotonic() - began), 1e6 * (time.process_time() - cpu) / count


def application(directory: Path) -> Application[UUID]:
    options = {"SQLITE_DBNAME": str(directory / "events.db"), "SQLITE_LOCK_TIMEOUT": "600"}
    return Application({"PERSISTENCE_MODULE": "eventsourcing.sqlite", **options})


async def our_commands(writers: int, seconds: float, directory: Path) -> Figures:
    async def write(end: float) -> int:
        name, count = uuid4(), 0
        while time.monotonic() < end:
            await balances.update(f"{name}-{count // SHORT_EVENTS}", Balance.book, key=count)
            count += 1
        return count

    async def load(seconds: float) -> int:
        return sum(await asyncio.gather(*map(write, [time.monotonic() + seconds] * writers)))

    async with Client(f"rocksdb://{directory}/events", timeout_s=60) as client:
        balances = typed.Aggregate(typed.Typed(client, types), Balance, Balance.after)
        await load(seconds / 10)
        return await measured(partial(load, seconds))


async def library_commands(writers: int, seconds: float, directory: Path) -> Figures:
    async def load(seconds: float) -> int:
        end, loop = time.monotonic() + seconds, asyncio.get_running_loop()
        calls = [loop.run_in_executor(threads, book_until, source, end) for _ in range(writers)]
        return sum(map(len, await asyncio.gather(*calls)))

    with closing(application(directory)) as source, ThreadPoolExecutor(writers) as threads:
        await load(seconds / 10)
        return await measured(partial(load, seconds))


async def our_catch_up(streams: int, directory: Path) -> Figures:
    async def add(event: Event, connection: sqlite3.Connection) -> None:
        nonlocal left
        connection.execute(ADD, (event.stream, event.json()["amount"]))
        if not (left := left - 1):
            has_all.set()

    async def catch_up() -> int:
        async with running(client.read_model("totals", table=SqliteTable(database))(add)):
            await has_all.wait()
        return database.execute("SELECT sum(total) FROM totals").fetchone()[0]

    left, has_all = streams * SHORT_EVENTS, asyncio.Event()
    with closing(sqlite3.connect(directory / "totals.db")) as database:
        database.executescript(f"PRAGMA journal_mode = wal; PRAGMA synchronous = full; {CREATE}")
        async with Client(f"rocksdb://{directory}/events", timeout_s=60) as client:
            for _ in range(SHORT_EVENTS):
                appends = [(f"a-{n}", NewEvent.json("Booked", {"amount": 1})) for n in range(streams)]
                await asyncio.gather(*[client.append(*each) for each in appends])
            return await measured(catch_up)


async def library_catch_up(streams: int, directory: Path) -> Figures:
    def catch_up() -> int:
        start = 1
        while notifications := source.recorder.select_notifications(start, 500):
            for each in notifications:
                event: Any = source.mapper.to_domain_event(each)
                with datastore.transaction(commit=True) as cursor:
                    view._insert_tracking(cursor, Tracking(source.name, each.id))
                    cursor.execute(ADD, (str(event.originator_id), getattr(event, "amount", 1)))
            start = notifications[-1].id + 1
        return start - 1

    with (
        closing(application(directory)) as source,
        closing(SQLiteDatastore(str(directory / "totals.db"))) as datastore,
    ):
        for _ in range(streams):
            account = Account()
            for _ in range(SHORT_EVENTS - 1):
                account.book(1)
            source.save(account)
        (view := SQLiteTrackingRecorder(datastore)).create_table()
        with datastore.transaction(commit=True) as cursor:
            cursor.execute(CREATE)
        return await measured(partial(asyncio.to_thread, catch_up))


async def run(rounds: int = 5, seconds: float = 2.0, events: int = 20_000) -> None:
    workloads = {
        f"commands, {writers} at a time": [
            partial(side, writers, seconds) for side in (our_commands, library_commands)
        ]
        for writers in WRITERS
    }
    streams = max(1, events // SHORT_EVENTS)
    workloads["catch-up"] = [partial(side, streams) for side in (our_catch_up, library_catch_up)]
    rows = []
    for title, sides in workloads.items():
        note(title)
        figures: dict[object, list[Figures]] = {side: [] for side in sides}
        for number in range(rounds):
            for side in reversed(sides) if number % 2 else sides:
                with TemporaryDirectory(prefix="allsource-bench-") as directory:
                    figures[side].append(await side(Path(directory)))
        (rate, cpu), (their_rate, their_cpu) = (map(median, zip(*figures[s], strict=True)) for s in sides)
        cells = f"{rate:,.0f}", f"{their_rate:,.0f}", f"{rate / their_rate:.2f}"
        rows.append([title, *cells, f"{cpu:,.0f}", f"{their_cpu:,.0f}"])
    echo(markdown_table(("per second", "client", "library", "ratio", "client's CPU us", "library's"), rows))
