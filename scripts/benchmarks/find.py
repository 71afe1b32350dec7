"""Measures `find` of ten events in a small and in a large store, each on three nodes.

The appends have 50 events. Every second one has three labels: a correlation id of its own, one of many
customers, and one of four regions. Between them, evenly over the whole load, go the single events that are
searched for: ten for each search, in different streams. No label is searched twice, and the two stores take
turns. The second row adds a region to the search, which an eighth of all events have.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from statistics import median

from allsource.cli.bench.events import Events
from allsource.cli.output import echo_table, note
from allsource.client import Client
from scripts.benchmarks.shared import THREE_NODES, temporary

APPEND_EVENTS = 50
FOUND_EVENTS = 10
WRITERS = 64
REGIONS = 4
VARIANTS = {"one label": (), "with a common label": ("region:0",)}


async def fill(client: Client, count: int, searches: int) -> None:
    """Append about `count` events, among them those of the labels `wanted:0` to `wanted:searches - 1`."""
    events, wanted = Events(), searches * FOUND_EVENTS
    appends = max(1, (count - wanted) // APPEND_EVENTS)
    numbers = iter(range(appends))

    async def write() -> None:
        for number in numbers:
            half = number // 2
            labels = [f"correlation:{half}", f"customer:{half % 50_000}", f"region:{half % REGIONS}"]
            await client.append(
                f"order-{number % 100_000}",
                events.batch(APPEND_EVENTS),
                labels=labels if number % 2 else (),
            )
            for single in range(number * wanted // appends, (number + 1) * wanted // appends):
                labels = [f"wanted:{single % searches}", "region:0"]
                await client.append(f"payment-{single}", events.next(), labels=labels)

    await asyncio.gather(*(write() for _ in range(WRITERS)))


async def milliseconds_of(client: Client, labels: list[str]) -> float:
    """The time of one search."""
    begin = time.perf_counter()
    found = [event async for event in client.find(labels)]
    elapsed = time.perf_counter() - begin
    if len(found) != FOUND_EVENTS:
        raise RuntimeError(f"{len(found)} events have the labels {labels}, not {FOUND_EVENTS}")
    return 1000 * elapsed


async def run(
    small: int = 100_000, large: int = 10_000_000, searches: int = 100, config: Path = THREE_NODES
) -> None:
    async with temporary(config) as (first, few), temporary(config) as (second, many):
        for cluster, client, count in ((second, many, large), (first, few, small)):
            note(f"appending {count:,} events")
            await cluster.settled()
            await fill(client, count, searches * len(VARIANTS))
        rows = []
        for at, (name, common) in enumerate(VARIANTS.items()):
            times = [
                [await milliseconds_of(client, [*common, f"wanted:{number}"]) for client in (few, many)]
                for number in range(at * searches, (at + 1) * searches)
            ]
            in_small, in_large = map(median, zip(*times, strict=True))
            rows.append((name, f"{in_small:.2f}", f"{in_large:.2f}", f"{in_large / in_small:.2f}"))
    echo_table("", ("find of ten events", f"median ms, {small:,}", f"median ms, {large:,}", "ratio"), rows)
