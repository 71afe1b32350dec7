"""Compares a client on a database with one on a node, and with `eventsourcing` on the same database.

The PostgreSQL server is private, and syncs its commits. The node uses RocksDB with fsync. The order of the
systems reverses from round to round. A run takes about six minutes.

--seconds     The length of each delivery load. Commands run for half as long.
--per-second  The rates at which events are offered, at random times.
--idle        The seconds without events after which a worker is idle. It is then watched 8 times as long.
--groups      The number of groups in the worker whose costs are measured.
--statements  Also list the statements of the idle worker.
--only        `rates` of commands and deliveries, the costs of many `groups`, or an `idle` worker.
"""

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import closing
from itertools import accumulate, chain, product
from random import Random
from statistics import median
from typing import Protocol

import asyncpg

from allsource.cli.numbers import percentile, show_ms, show_rate
from allsource.cli.output import echo, markdown_table, note
from allsource.client import Client
from allsource.outbox import Outbox
from scripts.benchmarks.conditions import WARM_UP_SHARE
from scripts.benchmarks.database_sides import (
    CALLERS,
    COMMAND_CALLERS,
    DRAIN_S,
    ClientSide,
    LibrarySide,
    worker,
)
from scripts.benchmarks.shared import ONE_NODE, child, temporary
from tests.storage.postgres_server import PostgresServer

DEFAULTS = {
    "fsync": "on",
    "full_page_writes": "on",
    "shared_buffers": "128MB",
    "deadlock_timeout": "1s",
    "dynamic_shared_memory_type": "posix",
}
"""PostgreSQL's own values, which the server of the tests changes."""
GROUPS = 3
GROUP_RATES = (10, 100)
CONNECTIONS = "SELECT count(*) - 1 FROM pg_stat_activity WHERE backend_type = 'client backend'"
STATEMENTS = (
    "SELECT calls, query FROM pg_stat_statements WHERE query !~ 'pg_stat_statements' ORDER BY 1 DESC"
)

Side = ClientSide | LibrarySide


class Writer(Protocol):
    async def append(self) -> tuple[str, float]: ...


def show(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    echo(markdown_table(headings, rows) + "\n")


async def command_rate(side: Side, callers: int, seconds: float) -> float:
    begin = time.monotonic() + WARM_UP_SHARE * seconds
    ends = await asyncio.gather(*[side.commands(begin + seconds) for _ in range(callers)])
    return sum(begin < end <= begin + seconds for end in chain(*ends)) / seconds


async def offer(side: Writer, schedule: Sequence[float]) -> dict[str, float]:
    """Append an event at each of these times. Returns when the append to each stream began."""
    appends, waiting = [], iter(schedule)

    async def write(start: float) -> None:
        for due in waiting:
            await asyncio.sleep(start + due - time.monotonic())
            appends.append(await side.append())

    await asyncio.gather(*map(write, [time.monotonic()] * CALLERS))
    return dict(appends)


async def deliver(side: Side, schedule: Sequence[float]) -> list[tuple[float, float]]:
    """When each append of the schedule began, and when its handler first did."""
    async with side.handler(len(schedule)) as stop:
        appends = await offer(side, schedule)
        handled = {stream: at for stream, at, _ in reversed(await asyncio.wait_for(stop(), DRAIN_S))}
    return sorted((began, handled[stream]) for stream, began in appends.items())


async def steady_load(side: Side, per_second: int, seconds: float, seed: int) -> tuple[float, list[float]]:
    """The events handled in a second, and their latencies."""
    random, events = Random(seed), math.ceil(per_second * seconds)
    warm_up = [number / per_second for number in range(math.ceil(events / 3))]
    counted = sorted(seconds / 3 + random.uniform(0, seconds) for _ in range(events))
    times = (await deliver(side, warm_up + counted))[-events:]
    elapsed = max(handled for _, handled in times) - times[0][0]
    return events / max(seconds, elapsed), [handled - began for began, handled in times]


async def compare(sides: Mapping[str, Side], rounds: int, seconds: float, rates: Sequence[int]) -> None:
    commands, loads = defaultdict(list), defaultdict(list)
    for side in sides.values():  # opens the pools' connections
        await command_rate(side, CALLERS, seconds / 3)
    for number in range(rounds):
        note(f"round {number + 1} of {rounds}")
        names = list(sides)[:: -1 if number % 2 else 1]
        for callers, name in product(COMMAND_CALLERS, names):
            commands[name, callers].append(await command_rate(sides[name], callers, seconds / 2))
        for rate, name in product(rates, names):
            loads[name, rate].append(await steady_load(sides[name], rate, seconds, number))
    rows = [(name, *(show_rate(median(commands[name, n])) for n in COMMAND_CALLERS)) for name in sides]
    show(("commands/s", "1 caller", *(f"{n} callers" for n in COMMAND_CALLERS[1:])), rows)
    rows = []
    for (name, rate), measured in loads.items():
        achieved, latencies = zip(*measured, strict=True)
        p50, p99 = median(map(median, latencies)), percentile(list(chain(*latencies)), 99)
        rows.append((name, str(rate), show_rate(median(achieved)), show_ms(p50), show_ms(p99)))
    show(("delivery", "offered events/s", "handled events/s", "p50 ms", "p99 ms"), rows)


async def first_events(side: Side, events: int, idle_s: float) -> None:
    note("first events")
    pauses = [idle_s * (1 + number / events / 12) for number in range(events)]  # out of step with the polls
    latencies = [handled - began for began, handled in await deliver(side, list(accumulate(pauses)))]
    row = "database", str(events), show_ms(median(latencies)), show_ms(max(latencies))
    show((f"first event after {idle_s:g} s", "events", "p50 ms", "longest ms"), [row])


async def group_costs(side: ClientSide, groups: int, seconds: float, idle_s: float) -> list[str]:
    """A worker's share of a core between two distant events, and its CPU time and latency under loads."""
    schedules = [[idle_s, 3 * idle_s]]
    schedules += [[n / rate for n in range(math.ceil(rate * seconds) + 1)] for rate in GROUP_RATES]
    async with side.handler(sum(map(len, schedules)), groups) as stop:
        phases = [await offer(side, schedule) for schedule in schedules]
        handled = await asyncio.wait_for(stop(), DRAIN_S)
    cells: list[str] = []
    for began in phases:
        own = [delivery for delivery in handled if delivery[0] in began]
        (_, start, start_cpu), (_, end, end_cpu) = own[groups - 1], own[-1]
        if cells:
            cells.append(show_ms((end_cpu - start_cpu) / (len(began) - 1)))
            cells.append(show_ms(median(at - began[stream] for stream, at, _ in own)))
        else:
            cells.append(f"{100 * (end_cpu - start_cpu) / (end - start):.1f}")
    return cells


async def many_groups(sides: Mapping[str, Side], groups: int, seconds: float, idle_s: float) -> None:
    note(f"{groups} groups")
    rows = [
        (name, *await group_costs(side, groups, seconds, idle_s))
        for name, side in sides.items()
        if isinstance(side, ClientSide)
    ]
    loads = [f"{what} at {rate}/s" for rate in GROUP_RATES for what in ("CPU ms per event", "p50 ms")]
    show((f"{groups} groups", "idle, % of a core", *loads), rows)


async def idle_workers(url: str, idle_s: float, *, statements: bool) -> None:
    """No other client may be open, because the server counts for all of them."""
    rows, listed, server = [], [], await asyncpg.connect(url)
    await server.execute("CREATE EXTENSION pg_stat_statements")
    await Outbox().create_async(server)
    for name, relay in {f"{GROUPS} groups": False, f"{GROUPS} groups and a relay": True}.items():
        note(f"idle worker: {name}")
        async with child(worker, url, None, 0, GROUPS, relay) as stop:
            await asyncio.sleep(idle_s)
            connections = await server.fetchval(CONNECTIONS)
            await server.execute("SELECT pg_stat_statements_reset()")
            began = time.monotonic()
            await asyncio.sleep(8 * idle_s)  # by default, each long poll is renewed twice
            counts, seconds = await server.fetch(STATEMENTS), time.monotonic() - began
            if not await asyncio.wait_for(stop(), DRAIN_S):
                raise RuntimeError("the worker has failed: see above")
        rows.append((name, str(connections), f"{sum(calls for calls, _ in counts) / seconds:.1f}"))
        listed += [(name, f"{calls / seconds:.2f}", " ".join(text.split())[:160]) for calls, text in counts]
    await server.close()
    show(("idle worker", "connections", "statements/s"), rows)
    if statements:
        show(("idle worker", "per second", "statement"), listed)


async def run(
    rounds: int = 3,
    seconds: float = 3.0,
    per_second: Sequence[int] = (20, 100, 300),
    idle: float = 6.0,
    statements: bool = False,
    groups: int = 12,
    only: Sequence[str] = ("rates", "groups", "idle"),
) -> None:
    with PostgresServer(**DEFAULTS, shared_preload_libraries="pg_stat_statements") as server:
        async with (
            Client(server.dsn, timeout_s=60) as on_database,
            temporary(ONE_NODE, "rocksdb") as (cluster, on_node),
        ):
            with closing(LibrarySide(str(server.directory))) as library:
                sides = {
                    "database": ClientSide(on_database, server.dsn),
                    "one node": ClientSide(on_node, cluster.addresses[0], cluster.settings.client_secret),
                    "`eventsourcing`": library,
                }
                if "rates" in only:
                    await compare(sides, rounds, seconds, per_second)
            if "groups" in only:
                await many_groups(sides, groups, 2 * seconds, idle)
            if "idle" in only:
                await first_events(sides["database"], 2 * rounds - 1, idle)
        if "idle" in only:
            await idle_workers(server.dsn, idle, statements=statements)
