"""Measures the relay of an outbox on PostgreSQL: its rate, and its delay from commit to append.

Writers commit one append of one event in each transaction, to a private server that syncs its commits. For
the rate, a relay drains the rows that they have left. For the delay, they commit `per_second` transactions
together while a relay runs. A delay lasts from the start of the COMMIT until a subscriber has the event.
The writers, the relay and the subscriber share one process, and the cluster has three nodes.
"""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from random import Random

import asyncpg

from allsource.cli.output import echo_table, note
from allsource.client import Client, NewEvent
from allsource.outbox import Outbox, Relay
from scripts.benchmarks.shared import THREE_NODES, temporary
from tests.storage.postgres_server import PostgresServer

OUTBOX = Outbox()


async def write(url: str, prefix: str, writers: int, count: int, per_second: float = 0) -> dict[str, float]:
    """Commit `count` transactions, and return for each stream when its COMMIT began."""
    numbers, committed = iter(range(count)), {}

    async def writer(connection: asyncpg.Connection, random: Random) -> None:
        due = time.perf_counter()
        for number in numbers:
            if per_second:
                due += random.expovariate(per_second / writers)
                await asyncio.sleep(due - time.perf_counter())
            stream = f"{prefix}{number}"
            async with connection.transaction():
                await OUTBOX.append_async(
                    connection, stream, NewEvent.json("OrderPlaced", {"total": number})
                )
                committed[stream] = time.perf_counter()

    connections = [await asyncpg.connect(url) for _ in range(writers)]
    await asyncio.gather(*[writer(each, Random(seed)) for seed, each in enumerate(connections)])
    for connection in connections:
        await connection.close()
    return committed


async def rate(client: Client, url: str, writers: int, rows: int) -> float:
    await write(url, f"backlog-{writers}-", writers, rows)
    began = time.perf_counter()
    await Relay(client, url, once=True).run()
    return rows / (time.perf_counter() - began)


async def delays_ms(client: Client, url: str, writers: int, count: int, per_second: int) -> list[float]:
    prefix, relay, arrived = f"live-{writers}-", Relay(client, url), {}
    async with asyncio.TaskGroup() as tasks, client.subscribe(prefix=prefix) as events:
        tasks.create_task(relay.run())
        while not relay.is_active:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        writing = tasks.create_task(write(url, prefix, writers, count, per_second))
        async for event in events:
            arrived[event.stream] = time.perf_counter()
            if len(arrived) == count:
                break
        relay.stop()
    return sorted(1000 * (arrived[stream] - began) for stream, began in writing.result().items())


async def run(
    rows: int = 10_000,
    seconds: float = 10.0,
    per_second: int = 200,
    writers: Sequence[int] = (1, 8, 32),
    config: Path = THREE_NODES,
) -> None:
    table = []
    with PostgresServer(fsync="on", full_page_writes="on") as server:
        connection = await asyncpg.connect(server.dsn)
        await OUTBOX.create_async(connection)
        await connection.close()
        async with temporary(config) as (cluster, client):
            await cluster.settled()
            for count in writers:
                note(f"writers: {count}")
                relayed = await rate(client, server.dsn, count, rows)
                delays = await delays_ms(
                    client, server.dsn, count, max(1, int(seconds * per_second)), per_second
                )
                p50, p99 = (f"{delays[int(share * len(delays))]:.0f}" for share in (0.5, 0.99))
                table.append((str(count), f"{relayed:,.0f}", p50, p99))
    echo_table("", ("writers", "rows/s", "p50 delay, ms", "p99 delay, ms"), table)
