"""Measures the ingest rate of one store, and the latency of concurrent queries of ten events.

The target is 1,000,000 events/s with a query p99 under 0.5 ms. Each row has a new store, and counts only
the queries that start while the writers run. The time includes creating, validating, packing and storing
the events; `--made N` creates N events in advance and ends the row when they are stored.

`memory`, `rocksdb-os` and `rocksdb` (with fsync) are repositories in this process, so a query waits while
the event loop stores a batch. `node-memory` and `node-rocksdb` (with fsync) are one node in its own
process, with the writers in this process and the reader in a third. `--writers` is the number of appends in
flight: by default 1 for a repository and 4 for a node. `--batch` is the number of events in an append.
"""

import asyncio
import gc
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence, Sized
from contextlib import asynccontextmanager
from functools import partial
from itertools import count, product
from random import Random
from typing import Any, NamedTuple

from allsource import open_repository
from allsource.cli.bench.events import Events
from allsource.cli.numbers import percentile, show_ms, show_rate
from allsource.cli.output import echo, markdown_table, note
from allsource.client import Client
from scripts.benchmarks.shared import ONE_NODE, child, temporary, until_stopped

QUERIED_STREAMS = 500
QUERY_EVENTS = 10
PAUSE_S = 0.001
"""The mean pause between two queries. A fixed one would fall into step with the appends, and hide waits."""
TARGET_PER_S, TARGET_P99_S = 1_000_000, 500e-6
REPOSITORIES = {
    "memory": "memory://",
    "rocksdb-os": "rocksdb://{}/events?durability=os",
    "rocksdb": "rocksdb://{}/events",
}
FORMS = {"EventBatch": Events.batch, "NewEvent": Events.some}

Append = Callable[[str, Any], Awaitable[object]]
Query = tuple[float, float]
"""When a query started, on the monotonic clock that all processes share, and its latency."""


class Store(NamedTuple):
    """A store that is being queried."""

    append: Append
    stop_queries: Callable[[], Awaitable[list[Query]]]
    writers: int


async def queries(
    read: Callable[[str], Awaitable[Sized]], stopped: asyncio.Future[Any], *, shares_loop: bool
) -> list[Query]:
    """Query random streams. If the writers share the event loop, the latency includes the time that a query
    waits for the loop."""
    random, found = Random(1), []
    while not stopped.done():
        pause_s = random.expovariate(1 / PAUSE_S)
        if shares_loop:
            begun = time.monotonic() + pause_s
            while time.monotonic() < begun:  # noqa: ASYNC110 - a timer of the loop is 1 ms late
                await asyncio.sleep(0)
        else:
            await asyncio.sleep(pause_s)
            begun = time.monotonic()
        events = await read(f"queried-{random.randrange(QUERIED_STREAMS)}")
        found.append((begun, time.monotonic() - begun))
        assert len(events) == QUERY_EVENTS
    return found


async def prepare(append: Append, events: Events) -> None:
    for number in range(QUERIED_STREAMS):
        await append(f"queried-{number}", events.some(QUERY_EVENTS))


@asynccontextmanager
async def repository(name: str, events: Events) -> AsyncIterator[Store]:
    with tempfile.TemporaryDirectory(prefix="allsource-bench-") as directory:
        async with (
            open_repository(REPOSITORIES[name].format(directory)) as store,
            asyncio.TaskGroup() as group,
        ):
            await prepare(store.append_to_stream, events)
            stopped = asyncio.get_running_loop().create_future()
            querying = group.create_task(
                queries(
                    lambda stream: store.read_stream(stream, limit=QUERY_EVENTS), stopped, shares_loop=True
                )
            )

            def stop() -> Awaitable[list[Query]]:
                stopped.set_result(None)
                return querying

            yield Store(store.append_to_stream, stop, 1)


@asynccontextmanager
async def node(name: str, events: Events) -> AsyncIterator[Store]:
    async with temporary(ONE_NODE, name.removeprefix("node-")) as (cluster, client):
        await prepare(client.append, events)
        async with child(reader, cluster.addresses, cluster.settings.client_secret) as stop:
            yield Store(client.append, stop, 4)


async def reader(addresses: list[str], secret: str) -> list[Query]:
    """The reader's process."""
    async with Client(addresses, secret=secret) as client:

        async def read(stream: str) -> Sized:
            return (await client.read_stream(stream, limit=QUERY_EVENTS)).events

        return await queries(read, until_stopped(), shares_loop=False)


async def ingest(
    store: Store, make: Callable[[], Sized], ready: list[Sized], writers: int, seconds: float
) -> tuple[float, list[float]]:
    """Append what is `ready`, or else what `make` returns. Returns the events per second, and the latencies
    of the concurrent queries."""
    stored, in_advance = 0, bool(ready)

    async def write(writer: int) -> None:
        nonlocal stored
        for number in count():
            if time.monotonic() > begun + seconds or (in_advance and not ready):
                return
            events = ready.pop() if in_advance else make()
            await store.append(f"ingested-{writer}-{number % 50}", events)
            stored += len(events)

    await asyncio.sleep(0.2)  # the reader warms up
    begun = time.monotonic()
    await asyncio.gather(*map(write, range(writers)))
    ended = time.monotonic()
    found = await store.stop_queries()
    return stored / (ended - begun), [latency for start, latency in found if begun <= start < ended]


def verdict(rate: float, latencies: Sequence[float]) -> str:
    """Which halves of the target a row reaches."""
    halves = rate >= TARGET_PER_S, bool(latencies) and percentile(latencies, 99) < TARGET_P99_S
    return {(True, True): "both", (True, False): "rate", (False, True): "p99"}.get(halves, "neither")


async def run(
    seconds: float = 3.0,
    store: Sequence[str] = (*REPOSITORIES, "node-memory", "node-rocksdb"),
    form: Sequence[str] = tuple(FORMS),
    batch: Sequence[int] = (100, 400, 1000),
    writers: int = 0,
    made: int = 0,
) -> None:
    events, rows = Events(), []
    for name, kind, size in product(store, form, batch):
        note(f"{name}, {kind}, appends of {size}")
        make = partial(FORMS[kind], events, size)
        ready = [make() for _ in range(0, made, size)]
        gc.collect()
        gc.freeze()  # otherwise each collection would scan millions of prepared events
        async with (repository if name in REPOSITORIES else node)(name, events) as opened:
            rate, latencies = await ingest(opened, make, ready, writers or opened.writers, seconds)
        times = [show_ms(percentile(latencies, percent)) for percent in (50, 99)]
        figures = [show_rate(rate), f"{len(latencies):,}", *times, verdict(rate, latencies)]
        rows.append([name, f"`{kind}`", str(size), *figures])
    columns = (
        "store",
        "events as",
        "per append",
        "events/s",
        "queries",
        "p50 ms",
        "p99 ms",
        "target reached",
    )
    echo(markdown_table(columns, rows))
