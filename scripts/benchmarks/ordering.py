"""Compares ordered reading with unordered reading, on three nodes.

replay   a scan of `--events` events that were appended in bulk, and of `--singles` that were appended one
         by one. Each round runs both variants, and the ratio is the median of the rounds.
memory   the most that the client has allocated during an ordered scan, for two values of `prefetch_bytes`
live     the delay to the delivery, while another process appends `--rate` events a second
idle     the CPU time of one subscription to all partitions that receives nothing
"""

from __future__ import annotations

import asyncio
import time
import tracemalloc
from pathlib import Path
from statistics import median
from typing import Any

from allsource.cli.bench.events import STREAM_EVENTS, Events, fill
from allsource.cli.bench.measure import Meter
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.numbers import percentile, show_ms
from allsource.cli.output import echo_table, note
from allsource.client import Client
from scripts.benchmarks.shared import THREE_NODES, child, temporary, until_stopped

WRITERS = 256
NAMES = {False: "unordered", True: "ordered"}

Row = tuple[str, str, str]


async def fill_one_by_one(client: Client, count: int) -> None:
    events, numbers = Events(), iter(range(count))

    async def work() -> None:
        for number in numbers:
            await client.append(f"single-{number % 5000}", events.next())

    await asyncio.gather(*[work() for _ in range(WRITERS)])


async def scanned(client: Client, **options: Any) -> int:
    count = 0
    async for _ in client.scan(**options):
        count += 1
    return count


async def replay(client: Client, cluster: ClusterProcess, what: str, stored: int, rounds: int) -> list[Row]:
    """Scan the whole store, in order and not."""
    measured: dict[bool, list[tuple[float, float, float]]] = {False: [], True: []}
    for number in range(2 * rounds):
        ordered = number % 4 in (1, 2)
        meter, begun = Meter(list(cluster.nodes.values())), time.perf_counter()
        assert await scanned(client, ordered=ordered) == stored
        taken, (servers, own) = time.perf_counter() - begun, meter.read()
        measured[ordered].append((stored / taken, 1e6 * (servers or 0) / stored, 1e6 * own / stored))
    ratio = median(run[0] / plain[0] for run, plain in zip(measured[True], measured[False], strict=True))
    rows = []
    for ordered, runs in measured.items():
        rate, servers, own = map(median, zip(*runs, strict=True))
        speed = f"{rate:,.0f} events/s" + (f", {ratio:.2f} of unordered" if ordered else "")
        cost = f"{servers:.2f} us an event at the nodes, {own:.2f} us at the client"
        rows.append((f"replay, {what}, {NAMES[ordered]}", speed, cost))
    return rows


async def memory(client: Client, mebibytes: int) -> Row:
    tracemalloc.start()
    await scanned(client, ordered=True, prefetch_bytes=mebibytes << 20)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return f"memory, prefetch_bytes of {mebibytes} MiB", f"{peak / 2**20:.1f} MiB at most", ""


async def write_steadily(
    addresses: list[str], secret: str, rate: int, count: int
) -> dict[str, list[float]]:
    """In a child: append `count` events at this rate. Returns when each was sent and acknowledged."""
    events, times = Events(), {}
    async with Client(addresses, secret=secret, timeout_s=60) as client:

        async def append(number: int) -> None:
            event, sent = events.next(), time.time()
            await client.append(f"live-{number % 500}", event)
            times[event.id.hex()] = [sent, time.time()]

        stopped, begun = until_stopped(), time.perf_counter()
        async with asyncio.TaskGroup() as appends:
            for number in range(count):
                await asyncio.sleep(begun + number / rate - time.perf_counter())
                appends.create_task(append(number))
        await stopped
    return times


async def live(
    client: Client, cluster: ClusterProcess, ordered: bool, rate: int, seconds: float
) -> list[Row]:
    """Follow a steady writer."""
    count, delivered = max(1, int(rate * seconds)), {}
    arguments = cluster.addresses, cluster.settings.client_secret, rate, count
    async with (
        client.subscribe(start="end", ordered=ordered) as events,
        child(write_steadily, *arguments) as stop,
    ):
        meter, begun = Meter(list(cluster.nodes.values())), time.perf_counter()
        async for event in events:
            delivered[event.id.hex()] = time.time()
            if len(delivered) == count:
                break
        taken, (servers, own) = time.perf_counter() - begun, meter.read()
        times = await stop()
    cost = f"{100 * (servers or 0) / taken:.0f} % of a core at the nodes,"
    cost += f" {100 * own / taken:.0f} % at the client"
    rows = []
    for at, since in enumerate(("the start of the append", "the acknowledgement")):
        delays = [max(0.0, moment - times[id_][at]) for id_, moment in delivered.items()]
        shown = f"p50 {show_ms(percentile(delays, 50))} ms, p99 {show_ms(percentile(delays, 99))} ms"
        rows.append((f"live, {NAMES[ordered]}, after {since}", shown, "" if at else cost))
    return rows


async def idle(cluster: ClusterProcess, seconds: float, rounds: int) -> Row:
    """The nodes' time is the difference from their time without a subscription."""

    async def cpu() -> tuple[float, float]:
        meter = Meter(list(cluster.nodes.values()))
        await asyncio.sleep(seconds)
        servers, own = meter.read()
        return 100 * (servers or 0) / seconds, 100 * own / seconds

    shares = []
    for _ in range(rounds):
        usual, _ = await cpu()
        async with Client(cluster.addresses, secret=cluster.settings.client_secret) as reader:
            async with reader.subscribe(start="end", ordered=True) as events:
                waiting = asyncio.ensure_future(anext(aiter(events), None))
                await asyncio.sleep(seconds / 10)
                servers, own = await cpu()
            await waiting
        shares.append((servers - usual, own))
    servers, own = map(median, zip(*shares, strict=True))
    return (
        "idle, ordered",
        f"{own:.1f} % of a core at the client",
        f"{servers:.1f} % more at all nodes together",
    )


async def run(
    events: int = 1_000_000,
    singles: int = 200_000,
    rounds: int = 5,
    rate: int = 1000,
    seconds: float = 20.0,
    config: Path = THREE_NODES,
) -> None:
    events = max(1, events // STREAM_EVENTS) * STREAM_EVENTS
    async with temporary(config) as (cluster, client):
        await cluster.settled()
        note(f"storing {events:,} events")
        await fill(client.append, events)
        rows = await replay(client, cluster, "bulk appends", events, rounds)
        rows += [await memory(client, 4), await memory(client, 16)]
    async with temporary(config) as (cluster, client):
        await cluster.settled()
        note(f"appending {singles:,} events")
        await fill_one_by_one(client, singles)
        rows += await replay(client, cluster, "single appends", singles, rounds)
        rows.append(await idle(cluster, seconds / 4, min(rounds, 3)))
        for ordered in NAMES:
            rows += await live(client, cluster, ordered, rate, seconds)
    echo_table("", ("ordered reading", "measured", "cost"), rows)
