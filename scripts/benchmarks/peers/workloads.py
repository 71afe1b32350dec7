"""The workloads, and the checks that a system did the work that it was timed for."""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import cycle, islice
from random import Random
from typing import Any, NamedTuple

from allsource.cli.bench.events import Events
from allsource.cli.bench.measure import Operation, closed_loop
from scripts.benchmarks.peers.system import WORKERS_MAX, Conflict, System

STREAMS = 5000
BATCH = 1000
READ_STREAMS = 200
READ_EVENTS = 10
WRITERS = 64
LABELLED_PER_S = 10_000
"""The scan of labelled appends reads this many events for each second of a workload's duration."""
CUSTOMER_STREAMS = 10
ATTEMPT_S = 1.0
"""How long a writer waits for a response during a failover, before it asks for the version and retries."""
CATCH_UP_S = 5.0
"""How long a read may lag behind an acknowledgement, in a system whose replicas serve reads."""


class WrongResult(Exception):
    """The system lost, invented or accepted something that it must not."""


def missing(acknowledged: Iterable[bytes], stored: Iterable[bytes]) -> int:
    """The number of acknowledged events that are not stored."""
    return (Counter(acknowledged) - Counter(stored)).total()


class Round:
    """The workloads on one newly started system. Each method returns its figure."""

    def __init__(self, system: System, events: Events, seconds: float) -> None:
        self._system, self._events, self._seconds = system, events, seconds
        self._warm_up_s = min(0.5, seconds)
        self._versions: dict[str, int] = {}
        self._acknowledged = 0

    async def _rate(self, workers: int, operation: Operation, periods: int = 1) -> float:
        seconds = periods * self._seconds
        result = await closed_loop(
            "", "", operation, workers=workers, seconds=seconds, warm_up_s=self._warm_up_s, nodes=()
        )
        return result.per_second

    async def _append(self, worker: int, stream: str) -> bytes:
        kind, data = self._events.body()
        version = self._versions.get(stream, 0)
        self._versions[stream] = await self._system.append(worker, stream, version, kind, data)
        self._acknowledged += 1
        return data

    async def _verify(self, worker: int, stream: str, acknowledged: list[bytes], limit: int) -> None:
        """Raise `WrongResult` unless the first `limit` events of the stream include the given ones."""
        deadline = time.monotonic() + CATCH_UP_S
        while lost := missing(
            acknowledged, map(self._system.data_of, await self._system.read(worker, stream, limit))
        ):
            if time.monotonic() > deadline:
                raise WrongResult(f"{stream} lacks {lost} of {len(acknowledged)} acknowledged events")
            await asyncio.sleep(0.1)

    async def check_versions(self) -> None:
        """Raise `WrongResult` unless the system rejects a stale version and a future one."""
        await self._append(0, "checked")
        for version in (0, self._versions["checked"] + 1):
            with suppress(Conflict):
                await self._system.append(0, "checked", version, *self._events.body())
                raise WrongResult(f"an append with the wrong version {version} was accepted")

    async def appends(self, workers: int) -> float:
        """Single appends with exact versions. Each writer uses its own streams in turn."""
        owned = [[f"order-{number}" for number in range(one, STREAMS, workers)] for one in range(workers)]
        counts = [0] * workers
        self._system.prepare_for(workers)

        async def append(worker: int) -> int:
            counts[worker] += 1
            await self._append(worker, owned[worker][counts[worker] % len(owned[worker])])
            return 1

        return await self._rate(workers, append)

    async def batches(self) -> float:
        """Eight appends in flight, each to a new stream."""
        started = 0

        async def append(worker: int) -> int:
            nonlocal started
            started += 1
            await self._system.append_batch(worker, f"bulk-{started}", 0, *self._events.columns(BATCH))
            self._acknowledged += BATCH
            return BATCH

        return await self._rate(8, append, self._system.batch_periods)

    async def reads(self) -> float:
        return await self._reads("read", self._system.read)

    async def local_reads(self) -> float:
        return await self._reads("local", self._system.read_without_quorum)

    async def _reads(
        self, name: str, read_with: Callable[[int, str, int], Awaitable[Sequence[Any]]]
    ) -> float:
        """Reads of streams that ten single appends have written."""
        streams, random = [f"{name}-{number}" for number in range(READ_STREAMS)], Random(1)

        async def prepare(worker: int) -> None:
            for stream in streams[worker::WRITERS]:
                written = [await self._append(worker, stream) for _ in range(READ_EVENTS)]
                await self._verify(worker, stream, written, READ_EVENTS)

        async def read(worker: int) -> int:
            events = await read_with(worker, stream := random.choice(streams), READ_EVENTS)
            if len(events) != READ_EVENTS:
                raise WrongResult(f"a read of {stream} returned {len(events)} of {READ_EVENTS} events")
            return 1

        await asyncio.gather(*map(prepare, range(WRITERS)))
        await asyncio.sleep(self._warm_up_s)  # for all replicas to catch up
        return await self._rate(WRITERS, read)

    async def _scan(self) -> int:
        found = sum([count async for count in self._system.scan()])
        if found != self._acknowledged:
            raise WrongResult(
                f"a scan found {found:,} events, and {self._acknowledged:,} were acknowledged"
            )
        return found

    async def scan(self) -> float:
        """One pass over everything that the earlier workloads wrote."""
        began = time.perf_counter()
        return await self._scan() / (time.perf_counter() - began)

    async def labelled_scans(self) -> float:
        """Repeated passes over single appends with one label each. Every system stores the same number."""
        self._system.prepare_for(WRITERS)

        async def write(worker: int) -> None:
            owned = cycle(range(worker, STREAMS, WRITERS))
            for number in islice(owned, math.ceil(LABELLED_PER_S * self._seconds / WRITERS)):
                stream, label = f"order-{number}", f"customer:{number // CUSTOMER_STREAMS}"
                self._versions[stream] = await self._system.append_labelled(
                    worker, stream, self._versions.get(stream, 0), *self._events.body(), label
                )
                self._acknowledged += 1

        await asyncio.gather(*map(write, range(WRITERS)))
        await asyncio.sleep(self._warm_up_s)  # for all replicas to catch up
        await self._scan()  # the warm-up
        began, found = time.perf_counter(), 0
        while not found or time.perf_counter() - began < self._seconds:
            found += await self._scan()
        return found / (time.perf_counter() - began)

    async def failover(self) -> float:
        """Kill a leader under load. Returns the longest time between two acknowledgements of one writer,
        in milliseconds."""
        streams = [f"failover-{number}" for number in range(WRITERS)]
        written = [[await self._append(worker, stream)] for worker, stream in enumerate(streams)]
        failures, recovered = [0] * WRITERS, set[int]()
        killed, longest = False, 0.0

        async def write(worker: int) -> None:
            nonlocal longest
            stream, last, in_doubt = streams[worker], time.perf_counter(), False
            while len(recovered) < WRITERS:
                began_after_kill = killed
                try:
                    async with asyncio.timeout(ATTEMPT_S):
                        if in_doubt:
                            self._versions[stream] = await self._system.version(stream)
                        written[worker].append(await self._append(worker, stream))
                except Exception:
                    failures[worker], in_doubt = failures[worker] + 1, True
                    await asyncio.sleep(0.01)
                    continue
                now = time.perf_counter()
                if killed:
                    longest = max(longest, now - last)
                if began_after_kill:
                    recovered.add(worker)
                last, in_doubt = now, False

        async with asyncio.TaskGroup() as group:
            for worker in range(WRITERS):
                group.create_task(write(worker))
            await asyncio.sleep(self._warm_up_s)
            await self._system.kill_leader()
            killed = True
        limits = [len(events) + failed for events, failed in zip(written, failures, strict=True)]
        await asyncio.gather(*map(self._verify, range(WRITERS), streams, written, limits, strict=False))
        return longest * 1e3


class Workload(NamedTuple):
    title: str
    unit: str
    run: Callable[[Round], Awaitable[float]]
    is_alone: bool = False
    """Whether it gets a system with empty data to itself."""


WORKLOADS = {
    "scan-labelled": Workload(
        "scan of single labelled appends", "events/s", Round.labelled_scans, is_alone=True
    ),
    "writers": Workload("64 writers", "appends/s", lambda one: one.appends(WRITERS)),
    "writer": Workload("one writer", "appends/s", lambda one: one.appends(1)),
    "in-flight": Workload("1024 in flight", "appends/s", lambda one: one.appends(WORKERS_MAX)),
    "scan-singles": Workload("scan of single appends", "events/s", Round.scan),
    "batches": Workload("batches of 1000", "events/s", Round.batches),
    "readers": Workload("64 readers of ten events", "reads/s", Round.reads),
    "local-readers": Workload("64 readers, without a quorum", "reads/s", Round.local_reads),
    "scan": Workload("scan, with the batches", "events/s", Round.scan),
    "failover": Workload("failover", "ms, lower is better", Round.failover),
}
"""In execution order: a scan reads what the earlier ones wrote, and the failover leaves two servers."""
