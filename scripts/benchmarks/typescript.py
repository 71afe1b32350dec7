"""Compares the TypeScript client (HTTP) with the Python client (the native protocol), on three nodes.

It needs Node.js, and installs the package that `npm pack` builds. The TypeScript client runs with Node's
global `fetch` and with `nodeFetch`. All three encode and decode the JSON of every event.

read, subscription, group   `--events` stored events. A group's time includes joining, but not leaving.
writer, writers, batches    appends for `--seconds`

The clients take turns in each round, after one round of warm-up. Every figure is the median of the rounds.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import cycle
from pathlib import Path
from statistics import median
from typing import Any
from uuid import uuid4

from allsource.cli.bench.events import BODIES, STREAM_EVENTS, Events, fill
from allsource.cli.bench.measure import Meter
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.output import echo_table, note
from allsource.client import Client, Context, Event, NewEvent
from scripts.benchmarks.shared import THREE_NODES, temporary
from tests.support.toolchains import node
from tests.support.typescript import install_package

WORKLOADS: dict[str, tuple[str, dict[str, Any]]] = {
    "read": (f"streams of {STREAM_EVENTS} events, one reader", {"kind": "read"}),
    "subscription": ("a subscription's replay", {"kind": "subscribe"}),
    "group": ("a group of one worker, batches of up to 500", {"kind": "consume", "batch": 500}),
    "writer": ("single appends, one writer", {"kind": "append", "writers": 1, "batch": 1}),
    "writers": ("single appends, 64 writers", {"kind": "append", "writers": 64, "batch": 1}),
    "batches": ("appends of 100 events, 8 writers", {"kind": "append", "writers": 8, "batch": 100}),
}
"""The reads come first, so that the store has only the events that they deliver."""

Job = dict[str, Any]
Side = Callable[[Job], Awaitable[list[float]]]
"""Runs a job, and returns its number of events, its seconds, and the client's CPU seconds."""


class PythonSide:
    """The workloads, as in `typescript_side.js`. Each returns its number of events."""

    def __init__(self, client: Client, bodies: list[tuple[str, Any]]) -> None:
        self._client = client
        self._bodies = cycle(bodies)
        self._ended: float | None = None

    async def __call__(self, job: Job) -> list[float]:
        begun, cpu = time.perf_counter(), time.process_time()
        self._ended = None
        count = await getattr(self, job["kind"])(job)
        return [count, (self._ended or time.perf_counter()) - begun, time.process_time() - cpu]

    async def append(self, job: Job) -> int:
        count, end = 0, time.perf_counter() + job["seconds"]

        async def write(stream: str) -> None:
            nonlocal count
            while not count or time.perf_counter() < end:
                events = [NewEvent.json(*next(self._bodies)) for _ in range(job["batch"])]
                await self._client.append(stream, events)
                count += len(events)

        await asyncio.gather(*[write(f"{job['name']}-{number}") for number in range(job["writers"])])
        return count

    async def read(self, job: Job) -> int:
        count = 0
        for number in range(job["streams"]):
            async for event in self._client.stream(f"stored-{number}"):
                count += bool(event.json())
        return count

    async def subscribe(self, job: Job) -> int:
        count = 0
        async with self._client.subscribe(prefix="stored-") as subscription:
            async for event in subscription:
                count += bool(event.json())
                if count == job["events"]:
                    break
        return count

    async def consume(self, job: Job) -> int:
        count = 0

        @self._client.consumer(job["name"], prefix="stored-", batch=job["batch"])
        async def handle(events: list[Event], context: Context) -> None:
            nonlocal count
            count += sum(bool(event.json()) for event in events)
            self._ended = time.perf_counter()
            if count >= job["events"]:
                handle.stop()

        await handle.run()
        return count


@asynccontextmanager
async def typescript_side(project: Path, fetch: str, urls: list[str]) -> AsyncIterator[Side]:
    """One process for all jobs, so that its code stays optimized. It ends with its standard input."""
    program = shutil.copy(Path(__file__).with_name("typescript_side.js"), project)
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        node(), program, fetch, *urls, cwd=project, stdin=pipe, stdout=pipe, start_new_session=True
    )

    async def side(job: Job) -> list[float]:
        process.stdin.write(f"{json.dumps(job)}\n".encode())
        if not (line := await process.stdout.readline()):
            raise RuntimeError("the TypeScript client has failed: see above")
        return json.loads(line)

    try:
        yield side
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def compare(
    sides: dict[str, Side], cluster: ClusterProcess, job: Job, rounds: int
) -> list[tuple[str, ...]]:
    """A row for each side. The first side is the base of the ratios."""
    names, measured = list(sides), {name: [] for name in sides}
    for number in range(rounds + 1):
        shift = number % len(names)
        for name in names[shift:] + names[:shift]:
            meter = Meter(list(cluster.nodes.values()))
            count, seconds, cpu = await sides[name]({**job, "name": f"run-{uuid4().hex}"})
            assert job["kind"] == "append" or count == job["events"], f"{name} got {count} events"
            if number:
                measured[name].append((count / seconds, 1e6 * cpu / count, 1e6 * meter.read()[0] / count))
    rows = []
    for name, runs in measured.items():
        rate, own, nodes = map(median, zip(*runs, strict=True))
        ratio = median(run[0] / base[0] for run, base in zip(runs, measured[names[0]], strict=True))
        rows.append((name, f"{rate:,.0f}", f"{ratio:.2f}", f"{own:,.1f}", f"{nodes:,.1f}"))
    return rows


async def run(
    workload: tuple[str, ...] = tuple(WORKLOADS),
    events: int = 50_000,
    seconds: float = 1.0,
    rounds: int = 5,
    config: Path = THREE_NODES,
) -> None:
    streams, source = max(1, events // STREAM_EVENTS), Events()
    sizes = {"streams": streams, "events": streams * STREAM_EVENTS, "seconds": seconds}
    bodies = [(kind, json.loads(data)) for kind, data in (source.body() for _ in range(BODIES))]
    rows = []
    with tempfile.TemporaryDirectory() as directory:
        project = install_package(Path(directory))
        (project / "bodies.json").write_text(json.dumps(bodies))
        async with temporary(config) as (cluster, client):
            await cluster.settled()
            await fill(client.append, sizes["events"])
            urls = [cluster.url(node_id) for node_id in cluster.ids]
            async with (
                typescript_side(project, "nodeFetch", urls) as over_http,
                typescript_side(project, "fetch", urls) as over_fetch,
            ):
                sides = {"Python": PythonSide(client, bodies), "nodeFetch": over_http, "fetch": over_fetch}
                for title, job in (WORKLOADS[key] for key in WORKLOADS if key in workload):
                    note(title)
                    rows += [(title, *row) for row in await compare(sides, cluster, job | sizes, rounds)]
    columns = ("workload", "client", "events/s", "of Python", "client's us/event", "nodes' us/event")
    echo_table("", columns, rows)
