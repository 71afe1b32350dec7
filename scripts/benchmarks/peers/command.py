"""Compares allsource with Redis, PostgreSQL, NATS JetStream and etcd, each as three servers on loopback.

Each round starts the systems one after another with empty data, in an order that rotates, and runs the
workloads from this process. The medians go into `--page`, between its markers, and a chart goes beside it.
`--print-only` writes neither. `--seconds` is the duration of each workload after its warm-up. The data is
in the temporary directory ($TMPDIR), which must be on the disk that you want to measure.

A system whose server or client library is missing is skipped, and so is a NATS before 2.10, which cannot
fsync each append. Servers are found on the PATH.

As root, PostgreSQL runs as `nobody`, who must be able to reach its programs and $TMPDIR. The status is 1 if
a system fails or returns a wrong result, and the page then says so. The command needs Linux.
"""

from __future__ import annotations

import asyncio
import gc
import os
import resource
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from allsource.cli.bench.events import Events
from allsource.cli.output import echo, note
from scripts.benchmarks.manual.page import PAGE, Page, facts
from scripts.benchmarks.manual.tables import shown
from scripts.benchmarks.peers.etcd import Etcd
from scripts.benchmarks.peers.jetstream import JetStream
from scripts.benchmarks.peers.postgres import Postgres
from scripts.benchmarks.peers.product import Allsource
from scripts.benchmarks.peers.redis import MultiplexedRedis, Redis
from scripts.benchmarks.peers.report import BLOCK, CHART, Results, chart, section, tables
from scripts.benchmarks.peers.system import System, Unavailable
from scripts.benchmarks.peers.workloads import WORKLOADS, Round

SYSTEMS: dict[str, type[System]] = {
    "allsource": Allsource,
    "etcd": Etcd,
    "postgres": Postgres,
    "nats": JetStream,
    "redis": Redis,
    "redis-multiplexed": MultiplexedRedis,
}
_GRACE_S = 120
"""How long a workload may take beyond its duration, before it counts as failed."""


def available(names: Sequence[str]) -> list[System]:
    systems = []
    for name in dict.fromkeys(names):
        try:
            systems.append(SYSTEMS[name]())
        except Unavailable as error:
            note(f"skipping {name}: {error}")
    return systems


async def measure(system: System, keys: Sequence[str], events: Events, seconds: float) -> dict[str, float]:
    """Start a system, run the workloads, and remove it."""
    figures = {}
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="allsource-peers-"))
        await system.start(Path(directory), stack)
        os.sync()  # otherwise the first fsyncs would pay for the setup's writes
        one = Round(system, events, seconds)
        await one.check_versions()
        for key in keys:
            if key not in system.unsupported:
                gc.collect()
                async with asyncio.timeout(seconds * system.batch_periods + _GRACE_S):
                    figures[key] = await WORKLOADS[key].run(one)
    return figures


async def compare(
    systems: Sequence[System], keys: Sequence[str], rounds: int, seconds: float
) -> list[Results]:
    """Run all rounds. A round in which a system fails gives no figures for that system."""
    events = Events()
    results = {
        one: Results(one.name, one.description, syncs_on_majority=one.syncs_on_majority) for one in systems
    }
    for number in range(rounds):
        first = number % len(systems)
        for system in [*systems[first:], *systems[:first]]:
            try:
                figures = await measure(system, keys, events, seconds)
            except Exception as error:
                failure = f"round {number + 1}: {type(error).__name__}: {error}"
                note(f"{system.name} failed in {failure}")
                results[system].failures.append(failure.splitlines()[0])
                continue
            listed = ", ".join(f"{key} {shown(figure)}" for key, figure in figures.items())
            note(f"round {number + 1}, {system.name}: {listed}")
            for key, figure in figures.items():
                results[system].figures.setdefault(key, []).append(figure)
    return list(results.values())


def publish(page: Page, results: Sequence[Results], rounds: int, seconds: float) -> None:
    text = section(results, f"scripts/bench_peers.py --rounds {rounds} --seconds {seconds:g}")
    page.path.with_name(CHART).write_text(chart(results))
    page.write(BLOCK, "\n\n".join([text, *page.differences(facts())]))
    note(f"wrote {page.path} and {page.path.with_name(CHART)}")


async def run(
    rounds: int = 3,
    seconds: float = 2.0,
    only: Sequence[str] = tuple(SYSTEMS),
    workload: Sequence[str] = tuple(WORKLOADS),
    page: Path = PAGE,
    print_only: bool = False,
) -> int:
    if not print_only:
        Page(page).check(BLOCK)
    if not (systems := available(only)):
        raise SystemExit("there is no system to measure")
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # Redis gets 1024 connections
    results = await compare(systems, [key for key in WORKLOADS if key in workload], rounds, seconds)
    echo(tables(results))
    if not print_only and any(one.figures for one in results):
        publish(Page(page), results, rounds, seconds)
    return int(any(one.failures for one in results))
