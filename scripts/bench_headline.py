#!/usr/bin/env python3
"""Measures ingest throughput on one node, and the latency of concurrent reads of ten events.

    scripts/bench_headline.py [--seconds S] [--batch N ...] [--store NAME ...] [--writers N] [--made N]

It prints one line for each store and append size. The measured time includes creating, packing, validating
and storing the events; `--made 2000000` creates that many events in advance. `memory` and `rocksdb` are
repositories in this process, so a read waits while the event loop stores a batch. `node-...` is one node in
its own process, with the writer in this process and the reader in a third.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from allsource.cli.bench.events import Events
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.scratch import Scratch
from allsource.cli.loop import run_loop
from allsource.cli.numbers import percentile, show_ms, show_rate
from allsource.cli.output import echo_table
from allsource.client import Client
from allsource.storage.repository import open_repository

ONE_NODE = Path(__file__).resolve().parent.parent / "config" / "one-node.yaml"
QUERIED = 500
"""The number of streams, of `QUERY_EVENTS` events each, that the reader queries."""
QUERY_EVENTS = 10
PAUSE_S = 0.001
"""The pause between two queries."""
WANTED_PER_S, WANTED_P99_S = 1_000_000, 500e-6

Append = Callable[[str, Any], Awaitable[object]]
Read = Callable[[str], Awaitable[object]]


class Store(NamedTuple):
    """The target of the appends, and a way to measure query latencies for a given time."""

    append: Append
    query: Callable[[float], Awaitable[list[float]]]


async def queries(read: Read, seconds: float, *, shares_loop: bool) -> list[float]:
    """Query random streams. If the writers share the event loop, the latency includes the time that a query
    waits for the loop."""
    random, latencies = Random(1), []
    end = time.perf_counter() + seconds
    while (begun := time.perf_counter()) < end:
        if shares_loop:
            begun += PAUSE_S
            while time.perf_counter() < begun:  # noqa: ASYNC110 - a timer of the loop is 1 ms late
                await asyncio.sleep(0)
        else:
            await asyncio.sleep(PAUSE_S)
            begun = time.perf_counter()
        await read(f"queried-{random.randrange(QUERIED)}")
        latencies.append(time.perf_counter() - begun)
    return latencies


@asynccontextmanager
async def embedded(address: str) -> AsyncIterator[Store]:
    """A repository in this process."""
    async with open_repository(address) as events:

        async def read(stream: str) -> None:
            assert len(await events.read_stream(stream, limit=QUERY_EVENTS)) == QUERY_EVENTS

        yield Store(events.append_to_stream, lambda seconds: queries(read, seconds, shares_loop=True))


@asynccontextmanager
async def one_node(config: Path) -> AsyncIterator[Store]:
    """A node in its own process, with the reader in another."""
    async with ClusterProcess(config) as cluster:
        await cluster.start_all()

        async def query(seconds: float) -> list[float]:
            target = [*cluster.addresses, cluster.settings.client_secret, str(seconds)]
            reader = await asyncio.create_subprocess_exec(
                sys.executable, __file__, "--reader", *target, stdout=asyncio.subprocess.PIPE
            )
            said, _ = await reader.communicate()
            found: list[float] = json.loads(said)
            return found

        async with Client(cluster.addresses, secret=cluster.settings.client_secret, timeout_s=60) as client:
            yield Store(client.append, query)
        await cluster.stop()


async def reader(address: str, secret: str, seconds: float) -> list[float]:
    """The reader's process."""
    async with Client([address], secret=secret) as client:

        async def read(stream: str) -> None:
            assert len((await client.read_stream(stream, limit=QUERY_EVENTS)).events) == QUERY_EVENTS

        await queries(read, 0.2, shares_loop=False)
        return await queries(read, seconds, shares_loop=False)


class Plan(NamedTuple):
    """How to measure."""

    seconds: float
    writers: int
    made: int
    """The number of events created before timing starts. With 0, creation is part of the measured time."""


async def measure(store: Store, batch: int, plan: Plan) -> tuple[float, list[float]]:
    """Return the events ingested per second, and the latencies of the concurrent queries."""
    events, stored, done, ended = Events(), 0, False, 0.0
    ready = [events.some(batch) for _ in range(plan.made // batch)]
    gc.collect()
    gc.freeze()  # otherwise each collection would scan millions of pre-built events

    async def write(writer: int) -> None:
        nonlocal stored, ended
        number = 0
        while not done and (ready or not plan.made):
            number += 1
            new = ready.pop() if plan.made else events.some(batch)
            await store.append(f"ingested-{batch}-{writer}-{number % 50}", new)
            stored += batch
            ended = time.perf_counter()

    begun = time.perf_counter()
    writers = [asyncio.create_task(write(writer)) for writer in range(plan.writers)]
    latencies = await store.query(plan.seconds)
    rate = stored / (ended - begun) if ended else 0.0
    done = True
    await asyncio.gather(*writers)
    return rate, latencies


async def lines(store: Store, name: str, batches: list[int], plan: Plan) -> list[list[str]]:
    """The table's lines for one store."""
    events = Events()
    for number in range(QUERIED):
        await store.append(f"queried-{number}", events.some(QUERY_EVENTS))
    found = []
    for batch in batches:
        rate, latencies = await measure(store, batch, plan)
        p99 = percentile(latencies, 99)
        reached = rate >= WANTED_PER_S, p99 <= WANTED_P99_S
        halves = {(True, True): "both", (True, False): "the rate", (False, True): "the queries"}
        found.append(
            [
                name,
                str(batch),
                show_rate(rate),
                show_ms(percentile(latencies, 50)),
                show_ms(p99),
                halves.get(reached, "neither"),
            ]
        )
    return found


STORES: dict[str, Callable[[Path], Any]] = {
    "memory": lambda place: embedded("memory://"),
    "rocksdb": lambda place: embedded(f"rocksdb://{place}/repository"),
    "rocksdb-os": lambda place: embedded(f"rocksdb://{place}/unsynced?durability=os"),
    "node-memory": lambda place: one_node(scratch("memory", place)),
    "node-rocksdb": lambda place: one_node(scratch("rocksdb", place)),
}


def scratch(backend: str, place: Path) -> Path:
    """A copy of the one-node cluster, with its data under `place`."""
    return Scratch(ONE_NODE, "headline", backend=backend, within=place).config


async def main(names: list[str], batches: list[int], plan: Plan) -> None:
    rows = []
    with tempfile.TemporaryDirectory() as place:
        for name in names:
            async with STORES[name](Path(place)) as store:
                rows += await lines(store, name, batches, plan)
    echo_table("", ("store", "events in an append", "events/s", "query p50 ms", "p99 ms", "reached"), rows)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--reader"]:
        print(json.dumps(run_loop(reader(sys.argv[2], sys.argv[3], float(sys.argv[4])))))
    else:
        parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
        parser.add_argument("--seconds", type=float, default=5.0)
        parser.add_argument("--writers", type=int, default=8, help="appends in flight")
        parser.add_argument("--made", type=int, default=0, help="events to create in advance")
        parser.add_argument("--batch", type=int, nargs="+", default=[100, 1000, 10_000])
        parser.add_argument("--store", nargs="+", choices=STORES, default=list(STORES))
        options = parser.parse_args()
        plan = Plan(options.seconds, options.writers, options.made)
        run_loop(main(options.store, options.batch, plan))
