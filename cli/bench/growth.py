"""Measures appends, reads, failover, restart and memory as a cluster fills.

Costs should not grow with the amount of data. The cluster is filled with many small streams, as in real
applications: `_STREAM_EVENTS` events each, `_STREAMS_AT_ONCE` streams per append. At each size, once the
nodes are idle, the benchmark measures appends to new streams, reads of the thousand oldest streams (which
stay cached), reads of random streams (fewer and fewer of which do), the longest write latency when a leader
is killed, and that node's restart time.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import click

from allsource.cli.bench.measure import Meter, WorkloadResult
from allsource.cli.bench.workloads import Bench, Killed, kill_owner
from allsource.cli.numbers import show_ms, show_rate
from allsource.cli.output import note
from allsource.storage.model.printable import pluralize

_STREAM_EVENTS = 10
_STREAMS_AT_ONCE = 10
_APPEND_EVENTS = _STREAM_EVENTS * _STREAMS_AT_ONCE
_WORKERS = 64
_APPENDS_REREAD = 100
_IDLE_CORES = 0.1
"""A node that uses less CPU than this has finished its compactions."""
_IDLE_WAIT_S_MAX = 60
_UNITS = {"k": 1_000, "m": 1_000_000}

COLUMNS = (
    "events",
    "appends/s",
    "server CPU s per 1000",
    "p99 ms",
    "rereads/s",
    "server CPU s per 1000",
    "p99 ms",
    "reads/s",
    "server CPU s per 1000",
    "p99 ms",
    "failover ms",
    "restart ms",
    "memory MiB",
    "disk MiB",
)


def sizes(context: click.Context, option: click.Parameter, value: str | None) -> list[int]:
    """Parse increasing event counts such as `100k,1M,10M`."""
    counts = []
    for word in (value or "").lower().split(",") if value is not None else ():
        digits, unit = (word[:-1], _UNITS[word[-1]]) if word[-1:] in _UNITS else (word, 1)
        counts.append(int(digits) * unit if digits.isdecimal() else 0)
    if 0 in counts or counts != sorted(set(counts)):
        raise click.BadParameter(f"{value!r} is not a list of increasing sizes such as 100k,1M,10M")
    return counts


@dataclass(frozen=True, slots=True)
class GrowthResult:
    """The results at one size. `memory_mib` is for the largest node, and `disk_mib` is the total."""

    events: int
    appends: WorkloadResult
    rereads: WorkloadResult
    reads: WorkloadResult
    memory_mib: int
    disk_mib: int
    killed: Killed

    def row(self) -> list[str]:
        """Its line of `COLUMNS`."""
        return [
            show_rate(self.events),
            *_shown(self.appends),
            *_shown(self.rereads),
            *_shown(self.reads),
            show_ms(self.killed.longest_wait_s),
            show_ms(self.killed.restart_s),
            str(self.memory_mib),
            str(self.disk_mib),
        ]

    def as_json(self) -> dict[str, Any]:
        """The results as JSON."""
        return {
            "events": self.events,
            **{f"append_{name}": value for name, value in _figures(self.appends).items()},
            **{f"reread_{name}": value for name, value in _figures(self.rereads).items()},
            **{f"read_{name}": value for name, value in _figures(self.reads).items()},
            "failover_ms": round(self.killed.longest_wait_s * 1000, 1),
            "restart_ms": round(self.killed.restart_s * 1000, 1),
            "memory_mib": self.memory_mib,
            "disk_mib": self.disk_mib,
        }


def _shown(measured: WorkloadResult) -> list[str]:
    cpu = measured.cpu_per_1000(measured.server_cpu)
    return [
        show_rate(measured.per_second),
        "-" if cpu is None else f"{cpu:.3f}",
        show_ms(measured.latency(99)),
    ]


def _figures(measured: WorkloadResult) -> dict[str, float | None]:
    cpu = measured.cpu_per_1000(measured.server_cpu)
    return {
        "per_second": round(measured.per_second, 1),
        "server_cpu_s_per_1000": None if cpu is None else round(cpu, 5),
        "p99_ms": round(measured.latency(99) * 1000, 3),
    }


async def grow(bench: Bench, wanted: Sequence[int], minutes: float) -> list[GrowthResult]:
    """Fill the cluster to each size and measure. After `minutes`, the size reached is the last one."""
    growth, end = Growth(bench), time.monotonic() + 60 * minutes
    results = []
    for size in wanted:
        note(f"filling up to {pluralize(size, 'event')}")
        await growth.fill(size, end)
        results.append(await growth.measure())
        if results[-1].events < size:
            note(f"time is up: {show_rate(results[-1].events)} of {pluralize(size, 'event')} stored")
            break
    return results


async def _wait_until_idle(bench: Bench) -> None:
    """Wait for the background work from filling, so that it does not count against the next appends."""
    for _ in range(_IDLE_WAIT_S_MAX):
        meter = Meter(bench.nodes)
        await asyncio.sleep(1)
        if (meter.read()[0] or 0) <= _IDLE_CORES * len(bench.nodes):
            return
    note(f"the nodes are still busy after {_IDLE_WAIT_S_MAX} s; measuring anyway")


class Growth:
    """A cluster that is being filled."""

    def __init__(self, bench: Bench) -> None:
        self._bench = bench
        self._appends = 0
        self._random = Random(1)

    async def fill(self, size: int, end: float) -> None:
        """Append until `size` events are stored or until `end`, then wait for the nodes to become idle."""
        await asyncio.gather(*[self._fill(size, end) for _ in range(_WORKERS)])
        await _wait_until_idle(self._bench)

    async def _fill(self, size: int, end: float) -> None:
        bench = self._bench
        while self._appends * _APPEND_EVENTS < size and time.monotonic() < end:
            streams = self._streams(self._appends)
            self._appends += 1
            await bench.client.append_many(
                [(stream, bench.events.some(_STREAM_EVENTS), "no_stream") for stream in streams]
            )

    def _streams(self, append: int) -> list[str]:
        """The streams that one append creates, all in one partition."""
        return [f"grow-{self._bench.run}-{{{append}}}-{number}" for number in range(_STREAMS_AT_ONCE)]

    async def measure(self) -> GrowthResult:
        """Run all measurements at the current size."""
        bench = self._bench
        return GrowthResult(
            self._appends * _APPEND_EVENTS,
            await self.appends(),
            await self.rereads(),
            await self.reads(),
            _memory_mib(bench),
            _disk_mib(bench),
            await kill_owner(bench, bench.cluster.ids[0]),
        )

    async def appends(self) -> WorkloadResult:
        """Measure single-event appends to new streams."""
        bench = self._bench

        async def append(worker: int) -> int:
            stream = f"grow-{bench.run}-new-{self._random.getrandbits(60)}"
            await bench.client.append(stream, [bench.events.next()])
            return 1

        return await bench.loop("append", "append", _WORKERS, append)

    async def rereads(self) -> WorkloadResult:
        """Measure reads of the thousand oldest streams."""
        return await self._reads("reread", min(_APPENDS_REREAD, self._appends))

    async def reads(self) -> WorkloadResult:
        """Measure reads of random streams."""
        return await self._reads("read", self._appends)

    async def _reads(self, name: str, appends: int) -> WorkloadResult:
        bench, random = self._bench, self._random

        async def read(worker: int) -> int:
            stream = random.choice(self._streams(random.randrange(appends)))
            page = await bench.client.read_stream(stream, limit=_STREAM_EVENTS)
            assert len(page.events) == _STREAM_EVENTS
            return 1

        return await bench.loop(name, "read", _WORKERS, read)


def _memory_mib(bench: Bench) -> int:
    """Resident memory of the largest node (Linux)."""
    sizes = [0]
    for node in bench.nodes:
        with suppress(OSError):
            status = Path(f"/proc/{node.pid}/status").read_text()
            sizes += [
                int(line.split()[1]) >> 10 for line in status.splitlines() if line.startswith("VmRSS")
            ]
    return max(sizes)


def _disk_mib(bench: Bench) -> int:
    """The total size of the data directories. Files that are deleted during the scan are skipped."""
    size = 0
    for node in bench.cluster.settings.nodes:
        for path in node.data_dir.rglob("*"):
            with suppress(OSError):
                size += path.stat().st_blocks * 512
    return size >> 20
