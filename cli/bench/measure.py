"""Measures the latency and CPU time of closed loops, and describes the machine that they run on."""

import asyncio
import os
import platform
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from allsource.cli.bench.events import Events
from allsource.cli.control.cluster import ControlledNode
from allsource.cli.numbers import percentile, show_ms
from allsource.config.durability import guarantee_of
from allsource.config.schema import Settings
from allsource.node.compiled import loading
from allsource.storage.files.durable import fsync
from allsource.storage.model.printable import pluralize

Operation = Callable[[int], Awaitable[int]]
"""Makes one request for the given worker number, and returns how many units (events, reads) it handled."""

_SYNCS = 50
_BLOCK = b"\0" * 4096


@dataclass(frozen=True, slots=True)
class WorkloadResult:
    """The result of a workload. Times are in seconds; `server_cpu` is the sum over all servers."""

    workload: str
    unit: str
    units: int
    seconds: float
    latencies: Sequence[float]
    """The latency of each request."""
    server_cpu: float | None
    """None if the servers are not on this machine."""
    client_cpu: float
    """The sum over all client processes."""
    clients: int = 1
    """The number of client processes."""
    events_per_unit: int = 1
    """The events that one unit appends or reads; 0 if the workload does not count them."""

    @property
    def per_second(self) -> float:
        """Units per second."""
        return self.units / self.seconds if self.seconds else 0.0

    @property
    def events_per_second(self) -> float | None:
        """Events appended or read per second."""
        return self.per_second * self.events_per_unit if self.events_per_unit else None

    def cpu_per_1000(self, cpu: float | None) -> float | None:
        """CPU seconds for 1000 units."""
        return None if cpu is None or not self.units else 1000 * cpu / self.units

    def cores(self, cpu: float | None) -> float | None:
        """How many cores this CPU time kept busy, on average."""
        return None if cpu is None or not self.seconds else cpu / self.seconds

    def events_per_core(self, cpu: float | None) -> float | None:
        """Events per second and busy core, which equals events per CPU second."""
        return self.units * self.events_per_unit / cpu if cpu and self.events_per_unit else None

    def latency(self, percent: float) -> float:
        """A percentile of the latencies."""
        return percentile(self.latencies, percent)


def merge(parts: Sequence[WorkloadResult]) -> WorkloadResult:
    """The result of client processes that counted the same window. The first one measured the servers."""
    return replace(
        parts[0],
        units=sum(part.units for part in parts),
        latencies=[latency for part in parts for latency in part.latencies],
        client_cpu=sum(part.client_cpu for part in parts),
        clients=sum(part.clients for part in parts),
    )


def median_round(rounds: Sequence[WorkloadResult]) -> WorkloadResult:
    """The round with the median rate; the slower one if there are two."""
    return sorted(rounds, key=lambda measured: measured.per_second)[(len(rounds) - 1) // 2]


class Meter:
    """CPU time of servers and client between two moments."""

    def __init__(self, nodes: Sequence[ControlledNode]) -> None:
        self._nodes = nodes
        self._servers = self._server_cpu()
        self._client = time.process_time()

    def read(self) -> tuple[float | None, float]:
        """CPU seconds since the meter was made: servers, client."""
        now = self._server_cpu()
        servers = None if now is None or self._servers is None else now - self._servers
        return servers, time.process_time() - self._client

    def _server_cpu(self) -> float | None:
        return sum(node.cpu_seconds() for node in self._nodes) if self._nodes else None


async def closed_loop(
    workload: str,
    unit: str,
    operation: Operation,
    *,
    workers: int,
    seconds: float,
    warm_up_s: float,
    nodes: Sequence[ControlledNode],
    clock: Callable[[], float] = time.perf_counter,
    start: float | None = None,
) -> WorkloadResult:
    """Run `workers` loops that each repeat the operation as soon as it returns. `clock` gives seconds.

    An operation counts if it ends within `seconds` after the warm-up, whenever it began. Otherwise a short
    run would lose one latency of its time, which would penalize a slow store more than a fast one.
    Operations in flight at the end are awaited but not counted.

    The warm-up is timed from `start`, by default now. Processes that share it count the same window.
    """
    latencies: list[float] = []
    units = 0
    begin = (clock() if start is None else start) + warm_up_s
    end = begin + seconds

    async def work(worker: int) -> None:
        nonlocal units
        while (started := clock()) < end:
            done = await operation(worker)
            ended = clock()
            if begin < ended <= end:
                latencies.append(ended - started)
                units += done

    async def measure() -> tuple[float | None, float]:
        await asyncio.sleep(max(0.0, begin - clock()))
        meter = Meter(nodes)
        await asyncio.sleep(max(0.0, end - clock()))
        return meter.read()

    measuring = asyncio.create_task(measure())
    await asyncio.gather(measuring, *map(work, range(workers)))
    server_cpu, client_cpu = measuring.result()
    return WorkloadResult(workload, unit, units, seconds, latencies, server_cpu, client_cpu)


# -- the machine


def machine_facts(settings: Settings, directory: Path, seconds: float) -> dict[str, str]:
    """Machine and settings, by name."""
    durability = guarantee_of(settings).durability
    return {
        "processor": f"{_processor()}, {pluralize(os.cpu_count() or 1, 'core')},"
        " shared by servers and client",
        "system": f"{platform.system()} {platform.release()}",
        "python": f"{platform.python_implementation()} {platform.python_version()}; nodes started from here"
        f" are {'compiled' if loading.usable() else 'pure Python (allsource compile makes them faster)'}",
        "disk": f"{_filesystem(directory)}; fdatasync of 4 KiB {show_ms(_sync_s(directory))} ms (median)",
        "cluster": f"{pluralize(len(settings.nodes), 'node')},"
        f" {pluralize(settings.partitions, 'partition')}, each on"
        f" {pluralize(settings.replication_factor, 'node')}; storage {settings.storage.backend},"
        f" durability {durability}",
        "workload": f"events of {Events().average_bytes} bytes of JSON on average, of five kinds;"
        f" {seconds:g} s each after a warm-up",
    }


def _processor() -> str:
    """The processor's model (Linux), else what Python knows."""
    path = Path("/proc/cpuinfo")
    for line in path.read_text().splitlines() if path.exists() else ():
        key, _, value = line.partition(":")
        if key.strip() == "model name":
            return value.strip()
    return platform.machine()


def _filesystem(directory: Path) -> str:
    """The type of the file system that holds the directory: the longest mount point above it."""
    mounts = Path("/proc/mounts")
    best, kind = "", "unknown file system"
    for line in mounts.read_text().splitlines() if mounts.exists() else ():
        _, point, type_, *_ = line.split()
        if directory.resolve().is_relative_to(point) and len(point) >= len(best):
            best, kind = point, type_
    return kind


def _sync_s(directory: Path) -> float:
    """Median time of a small write and `fdatasync`, in seconds."""
    sync = getattr(os, "fdatasync", fsync)  # macOS has no fdatasync
    times = []
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(_SYNCS):
            begun = time.perf_counter()
            file.write(_BLOCK)
            file.flush()
            sync(file.fileno())
            times.append(time.perf_counter() - begun)
    return percentile(times, 50)
