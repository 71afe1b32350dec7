"""Compares allsource with Redis, PostgreSQL, NATS, etcd and Kafka, each as three servers on loopback.

Each round starts the systems one after another with empty data, in an order that rotates, and runs the
workloads from this process. The medians go into `--page`, between its markers, and a chart goes beside it.
`--print-only` writes neither. `--seconds` is the duration of each workload after its warm-up. The data is
in the temporary directory ($TMPDIR), which must be on the disk that you want to measure.

Kafka runs last. Its servers start once and get `--warm-up` seconds of load for their JIT compilers. Each
round has a new topic. Its failover is measured once at the end, because a restarted server would be cold.

A system whose server or client library is missing is skipped, and so is a NATS before 2.10, which cannot
fsync each append. Servers are found on the PATH, and Kafka in $KAFKA_HOME. `scripts/peer-tools` installs
Kafka and a current etcd.

As root, PostgreSQL runs as `nobody`, who must be able to reach its programs and $TMPDIR. The status is 1 if
a system fails or returns a wrong result, and the page then says so. The command needs Linux.
"""

import asyncio
import gc
import os
import resource
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from allsource.cli.bench.events import Events
from allsource.cli.output import echo, note
from scripts.benchmarks.manual.page import PAGE, Page, facts
from scripts.benchmarks.manual.tables import shown
from scripts.benchmarks.peers.etcd import Etcd
from scripts.benchmarks.peers.jetstream import JetStream
from scripts.benchmarks.peers.kafka import Kafka, KafkaWithoutFsync
from scripts.benchmarks.peers.postgres import Postgres
from scripts.benchmarks.peers.product import Allsource
from scripts.benchmarks.peers.redis import MultiplexedRedis, Redis
from scripts.benchmarks.peers.report import BLOCK, CHART, Results, chart, section, tables
from scripts.benchmarks.peers.system import System, Unavailable, WarmSystem
from scripts.benchmarks.peers.workloads import WORKLOADS, Round

SYSTEMS: dict[str, type[System]] = {
    "allsource": Allsource,
    "etcd": Etcd,
    "postgres": Postgres,
    "nats": JetStream,
    "kafka": Kafka,
    "kafka-no-fsync": KafkaWithoutFsync,
    "redis": Redis,
    "redis-multiplexed": MultiplexedRedis,
}
WARM_UP_S = 150.0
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
    """The figure of each workload that the system supports."""
    groups = [[key] for key in keys if WORKLOADS[key].is_alone]
    groups.append([key for key in keys if not WORKLOADS[key].is_alone])
    figures: dict[str, float] = {}
    for group in filter(None, groups):
        figures |= await _measure_together(system, group, events, seconds)
    return figures


async def _measure_together(
    system: System, keys: Sequence[str], events: Events, seconds: float
) -> dict[str, float]:
    """Start a system, run the workloads, and remove it."""
    figures = {}
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="allsource-peers-"))
        async with asyncio.timeout(_GRACE_S):
            await system.start(Path(directory), stack)
        os.sync()  # otherwise the first fsyncs would pay for the setup's writes
        one = Round(system, events, seconds)
        if system.checks_versions:
            await one.check_versions()
        for key in keys:
            if key not in system.unsupported:
                gc.collect()
                async with asyncio.timeout(seconds * system.batch_periods + _GRACE_S):
                    figures[key] = await WORKLOADS[key].run(one)
    return figures


def _turns(systems: Sequence[System], rounds: int) -> Iterator[tuple[str, System]]:
    for number in range(rounds):
        for place in range(len(systems)):
            yield f"round {number + 1}", systems[(number + place) % len(systems)]


def _record_failure(results: Results, when: str, error: Exception) -> None:
    failure = f"{when}: {type(error).__name__}: {error}"
    note(f"{results.name} failed in {failure}")
    results.failures.append(failure.splitlines()[0])


class Comparison:
    """Runs rounds and collects their results. A round in which a system fails gives it no figures."""

    def __init__(self, systems: Sequence[System], rounds: int, seconds: float) -> None:
        self._events, self._rounds, self._seconds = Events(), rounds, seconds
        self.results = {
            one: Results(
                one.name, one.description, syncs_on_majority=one.syncs_on_majority, caveat=one.caveat
            )
            for one in systems
        }

    async def run(self, systems: Sequence[System], keys: Sequence[str]) -> None:
        for when, system in _turns(systems, self._rounds):
            await self._measure(when, system, keys)

    async def run_warm(self, systems: Sequence[WarmSystem], keys: Sequence[str], warm_up_s: float) -> None:
        """Run the variants of one system on the same servers. Only the first gets a failover."""
        async with AsyncExitStack() as stack:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="allsource-peers-"))
            try:
                async with asyncio.timeout(warm_up_s + 3 * _GRACE_S):
                    await systems[0].warm_up(systems, Path(directory), stack, warm_up_s)
            except Exception as error:
                for system in systems:
                    _record_failure(self.results[system], "the warm-up", error)
                return
            for system in systems:
                self.results[system].description = system.description  # it may describe the warm-up
            await self.run(systems, [key for key in keys if key != "failover"])
            if "failover" in keys:
                await self._measure("the failover", systems[0], ["failover"])

    async def _measure(self, when: str, system: System, keys: Sequence[str]) -> None:
        try:
            figures = await measure(system, keys, self._events, self._seconds)
        except Exception as error:
            _record_failure(self.results[system], when, error)
            return
        listed = ", ".join(f"{key} {shown(figure)}" for key, figure in figures.items())
        note(f"{when}, {system.name}: {listed}")
        for key, figure in figures.items():
            self.results[system].figures.setdefault(key, []).append(figure)


async def compare(
    systems: Sequence[System],
    keys: Sequence[str],
    rounds: int,
    seconds: float,
    warm_up_s: float = WARM_UP_S,
) -> list[Results]:
    """Run all rounds. Servers that stay warm start last, because they would disturb the others."""
    comparison = Comparison(systems, rounds, seconds)
    warm = [one for one in systems if isinstance(one, WarmSystem)]
    await comparison.run([one for one in systems if one not in warm], keys)
    if warm:
        await comparison.run_warm(warm, keys, warm_up_s)
    return list(comparison.results.values())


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
    warm_up: float = WARM_UP_S,
) -> int:
    if not print_only:
        Page(page).check(BLOCK)
    if not (systems := available(only)):
        raise SystemExit("there is no system to measure")
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # Redis gets 1024 connections
    results = await compare(
        systems, [key for key in WORKLOADS if key in workload], rounds, seconds, warm_up
    )
    echo(tables(results))
    if not print_only and any(one.figures for one in results):
        publish(Page(page), results, rounds, seconds)
    return int(any(one.failures for one in results))
