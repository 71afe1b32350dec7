"""One system of `bench.py embedded`, in a process of its own.

It reads the name of a workload from each input line, and prints the events per second and the p99 of the
queries. Another checkout's Python runs this file too, so it uses only what the previous release has.
"""

import asyncio
import json
import sqlite3
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from importlib import import_module
from itertools import count
from random import Random
from statistics import quantiles
from threading import Lock
from typing import Any, NamedTuple

from allsource import open_repository
from allsource.cli.bench.events import Events
from allsource.storage.model.events import new_event_id

STREAMS = 50
"""Each writer appends to this many streams in turn, with exact expected versions."""
QUERIED_STREAMS, QUERY_EVENTS, PAUSE_S = 500, 10, 0.001
WARM_UP_S = 0.1


class Workload(NamedTuple):
    title: str
    address: str
    writers: int
    batch: int
    has_queries: bool = False


DURABLE = "rocksdb://{}/events"
WORKLOADS = {
    "writer": Workload("fsync, one writer", DURABLE, 1, 1),
    "writers": Workload("fsync, 64 writers", DURABLE, 64, 1),
    "batches": Workload("fsync, batches of 1000", DURABLE, 1, 1000),
    "memory": Workload("memory, one writer", "memory://", 1, 1),
    "queries-400": Workload("memory, batches of 400, queries", "memory://", 1, 400, True),
    "queries-1000": Workload("memory, batches of 1000, queries", "memory://", 1, 1000, True),
}


class Period:
    """Counts the events that are stored between the warm-up and the end."""

    def __init__(self, workload: Workload, seconds: float) -> None:
        self._batch = workload.batch
        self.start = time.monotonic() + WARM_UP_S
        self.end = self.start + seconds
        self._stored: list[int] = []

    def appends(self, writer: int) -> Iterator[tuple[str, int]]:
        """The stream and the expected version of each append of one writer."""
        stored = 0
        for number in count():
            yield f"ingested-{writer}-{number % STREAMS}", number // STREAMS * self._batch
            now = time.monotonic()
            if now > self.end:
                break
            stored += self._batch if now > self.start else 0
        self._stored.append(stored)

    def rate(self) -> float:
        return sum(self._stored) / (self.end - self.start)


async def repository(workload: Workload, seconds: float, directory: str, events: Events) -> list[float]:
    async def write(writer: int) -> None:
        for stream, version in period.appends(writer):
            made = events.next() if workload.batch == 1 else events.batch(workload.batch)
            await store.append_to_stream(stream, made, version)

    async def query() -> None:
        """The latency includes the time for which a query waits for the loop."""
        random = Random(1)
        while (begun := time.monotonic() + random.expovariate(1 / PAUSE_S)) < period.end:
            while time.monotonic() < begun:  # noqa: ASYNC110 - a timer of the loop is 1 ms late
                await asyncio.sleep(0)
            read = await store.read_stream(f"queried-{random.randrange(QUERIED_STREAMS)}")
            latencies.append(time.monotonic() - begun)
            assert len(read) == QUERY_EVENTS

    latencies: list[float] = []
    async with open_repository(workload.address.format(directory)) as store:
        for number in range(QUERIED_STREAMS if workload.has_queries else 0):
            await store.append_to_stream(f"queried-{number}", events.some(QUERY_EVENTS))
        period = Period(workload, seconds)
        async with asyncio.TaskGroup() as group:
            for writer in range(1, workload.writers):
                group.create_task(write(writer))
            if workload.has_queries:
                group.create_task(query())
            await write(0)
    return [period.rate(), quantiles(latencies, n=100)[-1] if len(latencies) > 1 else 0.0]


Rows = Iterator[tuple[int, tuple[str, bytes]]]
"""The version, the type and the data of each event of an append."""
Insert = Callable[[str, Rows], object]


@contextmanager
def sqlite(path: str) -> Iterator[Insert]:
    """One transaction for each append. The unique key rejects a version that is taken."""

    def insert(stream: str, rows: Rows) -> None:
        values = [(stream, version, new_event_id(), *body) for version, body in rows]
        with lock, connection:
            connection.executemany("INSERT INTO events VALUES (?, ?, ?, ?, ?)", values)

    lock = Lock()  # quicker than SQLite's own lock, for which a connection sleeps
    with closing(sqlite3.connect(path, check_same_thread=False)) as connection:
        connection.executescript(
            "PRAGMA journal_mode = wal; PRAGMA synchronous = full;"
            " CREATE TABLE events (stream TEXT, version INTEGER, id BLOB, type TEXT, data BLOB,"
            " UNIQUE (stream, version))"
        )
        yield insert


@contextmanager
def eventsourcing(path: str) -> Iterator[Insert]:
    """The library's application recorder. It uses WAL, and SQLite's default of `synchronous=full`."""
    from eventsourcing.persistence import StoredEvent
    from eventsourcing.sqlite import SQLiteApplicationRecorder, SQLiteDatastore

    datastore = SQLiteDatastore(path, pool_timeout=60, lock_timeout=60, originator_id_type="text")
    with closing(datastore):
        recorder = SQLiteApplicationRecorder(datastore)
        recorder.create_table()
        yield lambda stream, rows: recorder.insert_events(
            [StoredEvent(stream, version, *body) for version, body in rows]
        )


PEERS: dict[str, Any] = {"sqlite": sqlite, "eventsourcing": eventsourcing}


def peer(name: str, workload: Workload, seconds: float, directory: str, events: Events) -> list[float]:
    """The peers block, so each writer is a thread."""

    def write(writer: int) -> None:
        for stream, version in period.appends(writer):
            insert(stream, enumerate(zip(*events.columns(workload.batch), strict=True), version + 1))

    with PEERS[name](f"{directory}/events.db") as insert, ThreadPoolExecutor(workload.writers) as threads:
        period = Period(workload, seconds)
        list(threads.map(write, range(workload.writers)))
    return [period.rate(), 0.0]


def serve(system: str, seconds: float) -> None:
    events = Events()
    print(flush=True)
    for line in sys.stdin:
        with tempfile.TemporaryDirectory(prefix="allsource-bench-") as directory:
            arguments = WORKLOADS[line.strip()], seconds, directory, events
            if system in PEERS:
                figures = peer(system, *arguments)
            else:
                loop = import_module("uvloop").new_event_loop if system == "uvloop" else None
                with asyncio.Runner(loop_factory=loop) as runner:
                    figures = runner.run(repository(*arguments))
        print(json.dumps(figures), flush=True)


if __name__ == "__main__":
    serve(sys.argv[1], float(sys.argv[2]))
