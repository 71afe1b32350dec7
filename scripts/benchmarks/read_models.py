"""Measures read models in PostgreSQL: `read_model`, beside a consumer whose handler opens each transaction.

Each event is one upsert, on a private server that syncs its commits. The store is in that server, or on one
node with RocksDB. The worker is another process. A run takes about four minutes.

--backlog     The events of a rebuild.
--groups      The number of read models in the worker that starts, and then gets the loads.
--per-second  The rates at which events are offered, at random times.
--seconds     The length of each load.
--only        The styles of read model.
"""

import asyncio
import math
import time
from collections.abc import Sequence
from itertools import product
from random import Random
from statistics import median
from typing import Any
from uuid import uuid4

import asyncpg

from allsource.cli.numbers import show_ms, show_rate
from allsource.cli.output import note
from allsource.client import Client, Consumer, Context, Event, NewEvent, PostgresTable
from allsource.client.client import partition_count
from allsource.storage.model.partition import partition_of
from scripts.benchmarks.database import DEFAULTS, offer, show
from scripts.benchmarks.database_sides import DRAIN_S, until
from scripts.benchmarks.shared import ONE_NODE, child, temporary, until_stopped
from tests.storage.postgres_server import PostgresServer

STYLES = ("consumer", "read_model")
SCHEMA = "CREATE TABLE totals (name text, stream text, events bigint, PRIMARY KEY (name, stream))"
COUNT = """
INSERT INTO totals VALUES ($1, $2, 1) ON CONFLICT (name, stream) DO UPDATE SET events = totals.events + 1"""
COUNTED = "SELECT coalesce(sum(events), 0) FROM totals WHERE starts_with(name, $1)"
STREAM_EVENTS = 10
BOOKED = "Booked"


def member(
    client: Client, pool: Any, table: PostgresTable, style: str, name: str, seen: Any
) -> Consumer[Any]:
    """A read model of the streams that begin as its name does. `seen` gets each stream and the time."""

    async def count(event: Event, connection: Any) -> None:
        await connection.execute(COUNT, name, event.stream)
        seen.append((event.stream, time.monotonic()))

    async def transact(event: Event, context: Context) -> None:
        async with pool.acquire() as connection, connection.transaction():
            await table.advance(connection, context)
            await count(event, connection)

    prefix = name.partition("-")[0]
    if style == "read_model":
        return client.read_model(name, table=table, prefix=prefix)(count)
    return client.consumer(name, table=table, prefix=prefix, total_concurrency=6)(transact)


async def worker(
    login: tuple[str, str | None], url: str, style: str, names: list[str], backlog: int
) -> tuple[float, list[tuple[str, float]]]:
    """Returns the seconds from its start until it had handled the backlog, and the later deliveries."""
    seen: list[tuple[str, float]] = []
    async with asyncpg.create_pool(url) as pool, Client(login[0], secret=login[1], timeout_s=60) as client:
        table = await PostgresTable(pool).open()
        members = [member(client, pool, table, style, name, seen) for name in names]
        async with asyncio.TaskGroup() as tasks:
            began = time.monotonic()
            for each in members:
                tasks.create_task(each.run())
            await until(lambda: len(seen) >= backlog * len(names))
            seconds = time.monotonic() - began
            seen.clear()
            await until_stopped()
            for each in members:
                each.stop()
    return seconds, seen


class Run:
    """The streams and the read models of one worker."""

    def __init__(self, client: Client, login: tuple[str, str | None], url: str, style: str) -> None:
        self._client, self._url, self._arguments = client, url, (login, url, style)
        self._prefix, self._events, self._groups = uuid4().hex, 0, 0

    async def append(self, stream: str = "", events: int = 1) -> tuple[str, float]:
        """As `ClientSide.append`."""
        stream, began = stream or f"{self._prefix}-{uuid4()}", time.monotonic()
        self._events += events
        await self._client.append(stream, [NewEvent.json(BOOKED, {"amount": 1}) for _ in range(events)])
        return stream, began

    def _worker(self, groups: int) -> Any:
        self._groups, names = groups, [f"{self._prefix}-{number}" for number in range(groups)]
        return child(worker, *self._arguments, names, self._events)

    async def _until_counted(self) -> None:
        """Wait until each read model has counted each event, and check that none has counted more."""
        server, expected = await asyncpg.connect(self._url), self._events * self._groups
        try:
            async with asyncio.timeout(DRAIN_S):
                while (counted := await server.fetchval(COUNTED, self._prefix)) < expected:  # noqa: ASYNC110
                    await asyncio.sleep(0.2)
        finally:
            await server.close()
        if counted != expected:
            raise RuntimeError(f"{counted} events were counted, not {expected}")

    async def rebuild(self, backlog: int) -> str:
        """The events that one read model handles in a second, including its start."""
        for _ in range(math.ceil(backlog / STREAM_EVENTS / 50)):
            await asyncio.gather(*[self.append(events=STREAM_EVENTS) for _ in range(50)])
        async with self._worker(1) as stop:
            await self._until_counted()
            return show_rate(self._events / (await stop())[0])

    async def loads(self, groups: int, rates: Sequence[int], seconds: float) -> list[str]:
        """The seconds of the start, and for each load the events handled in a second and their p50."""
        count, streams, phases = partition_count(self._client), dict[int, str](), []
        while len(streams) < count:
            stream = f"{self._prefix}-{uuid4()}"
            streams[partition_of(stream, count)] = stream
        await asyncio.gather(*map(self.append, streams.values()))
        async with self._worker(groups) as stop:
            for rate in rates:
                random = Random(rate)
                times = sorted(random.uniform(0, seconds) for _ in range(math.ceil(rate * seconds)))
                phases.append(await offer(self, times))
                await self._until_counted()
            start_s, seen = await stop()
        cells = [f"{start_s:.1f}"]
        for began in phases:
            own = [(began[stream], at) for stream, at in seen if stream in began]
            elapsed = max(seconds, own[-1][1] - min(began.values()))
            cells += [show_rate(len(began) / elapsed), show_ms(median(at - sent for sent, at in own))]
        return cells


async def run(
    backlog: int = 20_000,
    groups: int = 12,
    per_second: Sequence[int] = (50, 150, 400),
    seconds: float = 3.0,
    only: Sequence[str] = STYLES,
) -> None:
    rows = []
    with PostgresServer(**DEFAULTS) as server:
        async with asyncpg.create_pool(server.dsn, min_size=1) as pool:
            await pool.execute(SCHEMA)
        async with temporary(ONE_NODE, "rocksdb") as (cluster, _):
            on_node = cluster.addresses[0], cluster.settings.client_secret
            for store, style in product(("database", "one node"), only):
                note(f"{store}, {style}")
                cells = []
                for is_rebuild in (True, False):
                    login = (
                        (f"{server.dsn}&schema=s{uuid4().hex}", None) if store == "database" else on_node
                    )
                    async with Client(login[0], secret=login[1], timeout_s=60) as client:
                        each = Run(client, login, server.dsn, style)
                        if is_rebuild:
                            cells.append(await each.rebuild(backlog))
                        else:
                            cells += await each.loads(groups, per_second, seconds)
                rows.append((store, f"`{style}`", *cells))
    loads = [f"{what} at {rate}/s" for rate in per_second for what in ("handled/s", "p50 ms")]
    show(("store", "read model", "rebuild, events/s", f"start of {groups}, s", *loads), rows)
