"""Measures how one user's flood of requests affects the latency of a light user.

It starts a temporary cluster with two users. The light user appends an event and reads it back, one request
at a time. The other user runs one kind of flood in a separate process:

  appends        as many single appends in flight as a client allows
  batches        appends of 500 events
  reads          pages of 1000 events
  subscriptions  100 subscriptions that replay all stored events, repeatedly
  connections    100 connections that append and read

With `--http`, the light user sends everything to the first node, which forwards most of it if there are
several nodes (`--config config/three-nodes.yaml`).

It prints the medians of all rounds in milliseconds, and the median ratios to the idle rounds before and
after each flood.

Real users have their own machines. To approximate that, the nodes' event loops get the first core, if there
are several, and the users share the others. There, the light user and the nodes' sync threads have priority
over the flood (SCHED_FIFO, as root), because Linux lets even an idle-class process keep a core until the
next 4 ms tick. RocksDB's threads get no priority. Most of the remaining p99 appears to come from the
hypervisor, which pauses a busy core now and then.

`--cpu` prints the nodes' CPU time while the light user waited, instead of the latencies. That overstates
the interference, because the nodes also serve others while a request waits for the disk.
"""

import asyncio
import json
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import count, pairwise
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import aiohttp

from allsource.cli.bench.events import Events, fill
from allsource.cli.control.scratch import Scratch
from allsource.cli.numbers import percentile, show_ms
from allsource.cli.output import echo_table, note
from allsource.cli.web import web_of
from allsource.client import AllsourceError, Client
from allsource.storage.model.events import NewEvent
from scripts.benchmarks.shared import ONE_NODE, add_users, child, running, until_stopped

STORED = 100_000
STREAMS = 500
IN_FLIGHT = 4096
CONNECTIONS = 100
WARM_UP_S = 1.0
_PROCESS_CLOCK = 2
"""clock_getcpuclockid(3) combines this constant with a process id to form a clock id."""

# -- the flood, in a process of its own


class Flood:
    """A user that sends as many requests as it can."""

    def __init__(self, clients: Sequence[Client]) -> None:
        self._clients = clients
        self._events = Events()
        self.responses = 0

    async def _repeat(self, workers: int, operation: Callable[[int], Awaitable[object]]) -> None:
        """Each worker repeats the operation. A flood expects rejections."""

        async def work(worker: int) -> None:
            while True:
                try:
                    await operation(worker)
                    self.responses += 1
                except AllsourceError:
                    await asyncio.sleep(0.01)

        await asyncio.gather(*map(work, range(workers)))

    async def appends(self) -> None:
        client, events = self._clients[0], self._events
        await self._repeat(IN_FLIGHT, lambda n: client.append(f"flood-{n % STREAMS}", events.next()))

    async def batches(self) -> None:
        client, events = self._clients[0], self._events
        await self._repeat(32, lambda n: client.append(f"flood-{n}", events.some(500)))

    async def reads(self) -> None:
        await self._repeat(64, lambda n: self._clients[0].read_partition(n % 32, limit=1000))

    async def subscriptions(self) -> None:
        async def follow(worker: int) -> None:
            seen = 0
            async with self._clients[0].subscribe() as subscription:
                async for batch in subscription.batches():
                    self.responses += 1
                    seen += len(batch.events)
                    if seen >= STORED:
                        return

        await self._repeat(100, follow)

    async def connections(self) -> None:
        async def both(worker: int) -> None:
            client, stream = self._clients[worker % len(self._clients)], f"flood-{worker % STREAMS}"
            await client.append(stream, self._events.next())
            self.responses += 1
            await client.read_stream(stream, limit=10)

        await self._repeat(16 * CONNECTIONS, both)


KINDS = ("appends", "batches", "reads", "subscriptions", "connections")


async def flood(kind: str, addresses: list[str], secret: str) -> float:
    """Send as many requests of this kind as possible until stopped. Returns the responses per second.

    A real flood comes from another machine, so this process yields the CPU to the nodes and the light
    user.
    """
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    clients = [
        Client(addresses, secret=secret, timeout_s=30)
        for _ in range(CONNECTIONS if kind == "connections" else 1)
    ]
    await asyncio.gather(*[client.__aenter__() for client in clients])
    begun, doing = time.perf_counter(), Flood(clients)
    flooding = asyncio.create_task(getattr(doing, kind)())
    await until_stopped()
    flooding.cancel()
    return doing.responses / (time.perf_counter() - begun)


# -- the light user


class Latencies(NamedTuple):
    """The latency of each request of a round, in seconds."""

    appends: list[float]
    reads: list[float]


class Clock:
    """Wall-clock seconds, or the CPU seconds of the nodes, which exclude other load on the machine."""

    def __init__(self, pids: Sequence[int] = ()) -> None:
        self._clocks = [(~pid << 3) | _PROCESS_CLOCK for pid in pids]

    def __call__(self) -> float:
        if not self._clocks:
            return time.perf_counter()
        return sum([time.clock_gettime_ns(clock) for clock in self._clocks]) / 1e9


class OverHttp:
    """The light user as a client of one node's HTTP API."""

    def __init__(self, streams: str, http: aiohttp.ClientSession) -> None:
        """`streams` is the base URL of the streams."""
        self._streams = streams
        self._http = http

    async def append(self, stream: str, event: NewEvent) -> None:
        """Append an event."""
        body = {"events": [{"type": event.type, "data": json.loads(event.data)}]}
        await self._ask("POST", f"{stream}/events", json=body)

    async def read_stream(self, stream: str, *, limit: int) -> None:
        """Read a page."""
        await self._ask("GET", f"{stream}/events?limit={limit}")

    async def _ask(self, method: str, path: str, **more: Any) -> None:
        async with self._http.request(method, f"{self._streams}/{path}", **more) as answer:
            said = await answer.text()
            if answer.status >= 400:
                raise RuntimeError(said)


async def light_user(client: Client | OverHttp, seconds: float, clock: Clock) -> Latencies:
    """Send sequential requests for the given time."""
    events, found = Events(2), Latencies([], [])
    begin = time.perf_counter() + WARM_UP_S
    for number in count():
        stream = f"light-{number % 50}"
        started = clock()
        await client.append(stream, events.next())
        appended = clock()
        await client.read_stream(stream, limit=10)
        ended = clock()
        now = time.perf_counter()
        if now > begin:
            found.appends.append(appended - started)
            found.reads.append(ended - appended)
        if now > begin + seconds:
            return found
        await asyncio.sleep(0.002)
    raise AssertionError


def put_first(thread: int) -> None:
    """Give it scheduling priority over all ordinary threads. Raises `PermissionError`."""
    os.sched_setscheduler(thread, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(1))


class Cores:
    """CPU affinity: the nodes' event loops get the first core, and everything else gets the others. The
    light user never waits for a core, as if it had its own machine. Has no effect with a single core."""

    def __init__(self, pids: Sequence[int]) -> None:
        self._pids = pids
        self._first, *self._others = sorted(os.sched_getaffinity(0))
        if self._others:
            try:
                put_first(0)
            except OSError as error:
                note(f"only root may put the light user first, so it may wait for a core ({error})")

    def assign(self) -> None:
        """Call before each round, because a new thread inherits the affinity of its creator."""
        if not self._others:
            return
        os.sched_setaffinity(0, self._others)
        for pid in self._pids:
            for thread in map(int, os.listdir(f"/proc/{pid}/task")):
                with suppress(ProcessLookupError, FileNotFoundError, PermissionError):
                    os.sched_setaffinity(thread, {self._first} if thread == pid else self._others)
                    if thread != pid and "rocksdb" not in Path(f"/proc/{thread}/comm").read_text():
                        put_first(thread)


def rows_of(kind: str, alone: list[Latencies], flooded: list[Latencies]) -> list[tuple[str, ...]]:
    """The table rows: medians of the rounds' latencies and of their ratios."""
    rows = []
    for what in Latencies._fields:
        cells = []
        for percent in (50, 99):
            quiet = [percentile(getattr(one, what), percent) for one in alone]
            loud = [percentile(getattr(one, what), percent) for one in flooded]
            usual = [(before + after) / 2 for before, after in pairwise(quiet)]
            ratio = median([beside / one for beside, one in zip(loud, usual, strict=True)])
            cells += [show_ms(median(quiet)), show_ms(median(loud)), f"{ratio:.1f}"]
        rows.append((kind, what, *cells))
    return rows


async def run(
    rounds: int = 5,
    seconds: float = 4.0,
    config: Path = ONE_NODE,
    cpu: bool = False,
    http: bool = False,
    only: Sequence[str] = KINDS,
) -> None:
    with Scratch(config, "fairness") as scratch:
        light, greedy = add_users(scratch.config, "light", "greedy")
        async with (
            running(scratch.config, light) as (cluster, native),
            web_of(cluster.settings).with_credential(light).session() as session,
        ):
            pids = [node.pid for node in cluster.nodes.values()]
            clock, cores, rows = Clock(pids if cpu else ()), Cores(pids), []
            await fill(native.append, STORED)
            client = OverHttp(cluster.url(cluster.ids[0], "/v1/streams"), session) if http else native

            async def one_round() -> Latencies:
                cores.assign()
                return await light_user(client, seconds, clock)

            for kind in only:
                alone, flooded = [await one_round()], []
                for _ in range(rounds):
                    async with child(flood, kind, cluster.addresses, greedy) as stop:
                        flooded.append(await one_round())
                        note(f"{kind}: {await stop():,.0f} responses a second for the flood")
                    await asyncio.sleep(1)  # let the nodes work off the flood's backlog
                    alone.append(await one_round())
                rows += rows_of(kind, alone, flooded)
    head = ("p50 alone", "beside", "ratio", "p99 alone", "beside", "ratio")
    echo_table("", ("flood of", "light user's", *head), rows)
