"""Measures append latency while two nodes join three that hold a million events.

64 writers append single events to a temporary cluster like config/three-nodes.yaml. For comparison, one
node is first killed and restarted. It prints the append latency of each phase in milliseconds, as medians
of all rounds. A failed append ends the benchmark.

Writers that never pause saturate the cores of a small machine, so any other work adds to their latency.
`--pause` makes each writer sleep after an append. Progress is polled as often as `allsource cluster apply`
polls it.
"""

import asyncio
import sys
import time
from pathlib import Path
from statistics import median

import yaml

from allsource.cli.bench.events import Events, fill
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.ports import LOOPBACK, free_ports
from allsource.cli.control.processes import NodeProcess, node_command
from allsource.cli.control.scratch import Scratch
from allsource.cli.members.command import POLL_INTERVAL_S
from allsource.cli.numbers import percentile, show_ms
from allsource.cli.output import echo_table, note
from allsource.client import Client
from scripts.benchmarks.shared import THREE_NODES

NEWCOMERS = ("n4", "n5")
WRITERS = 64
STREAMS = 50
"""The number of streams per writer."""
QUIET_S = 4.0
PHASES = ("usual", "a node is killed", "it comes back", "two are started", "partitions move", "afterwards")


class Waits:
    """The latencies of the appends that started in the current phase."""

    def __init__(self) -> None:
        self.of: dict[str, list[float]] = {phase: [] for phase in PHASES}
        self.now = PHASES[0]
        self._events = Events()

    async def write(self, client: Client, writer: int, pause_s: float) -> None:
        """Append events sequentially."""
        events, number = self._events, 0
        while True:
            waits, began, number = self.of[self.now], time.perf_counter(), number + 1
            await client.append(f"writer-{writer}-{number % STREAMS}", events.next())
            waits.append(time.perf_counter() - began)
            if pause_s:
                await asyncio.sleep(pause_s)


def with_newcomers(founders: Path) -> Path:
    """Write a config file with two more nodes, next to the original."""
    settings = yaml.safe_load(founders.read_text())
    ports = iter(free_ports(2 * len(NEWCOMERS)))
    for node_id in NEWCOMERS:
        place = {"port": next(ports), "http_port": next(ports), "data_dir": str(founders.parent / node_id)}
        settings["nodes"].append({"id": node_id, "host": LOOPBACK, **place})
    path = founders.with_name("more-nodes.yaml")
    path.touch(mode=0o600)
    path.write_text(yaml.safe_dump(settings, sort_keys=False))
    return path


async def apply(file: Path) -> None:
    """`allsource cluster apply`."""
    command = (sys.executable, "-m", "allsource", "cluster", "apply", str(file), "--yes", "--no-wait")
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.DEVNULL)
    if await process.wait():
        raise SystemExit("`allsource cluster apply` failed")


async def one_round(config: Path, events: int, pause_s: float) -> Waits:
    """Fill the cluster, kill and restart a node, then add two nodes."""
    waits = Waits()
    with Scratch(config, "joining") as scratch:
        async with ClusterProcess(with_newcomers(scratch.config), poll_s=POLL_INTERVAL_S) as cluster:
            founders = [node_id for node_id in cluster.ids if node_id not in NEWCOMERS]
            for node_id in founders:
                log = scratch.directory / f"{node_id}.log"
                cluster.nodes[node_id] = NodeProcess(
                    node_id, node_command(scratch.config, node_id), output=log
                )
            cluster.lose(*NEWCOMERS)
            cluster.start(*founders)
            await cluster.settled()
            settings = cluster.settings
            async with Client(
                cluster.addresses[: len(founders)], secret=settings.client_secret, timeout_s=30
            ) as client:
                await fill(client.append, events)
                async with asyncio.TaskGroup() as group:
                    writers = [group.create_task(waits.write(client, n, pause_s)) for n in range(WRITERS)]
                    await asyncio.sleep(QUIET_S)
                    waits.now = "a node is killed"
                    cluster.kill(founders[1])
                    await asyncio.sleep(QUIET_S / 2)
                    waits.now = "it comes back"
                    cluster.start(founders[1])
                    await cluster.settled()
                    waits.now = "two are started"
                    await apply(cluster.config)
                    cluster.found(*NEWCOMERS)
                    cluster.start(*NEWCOMERS)
                    await cluster.ready(*NEWCOMERS)
                    waits.now = "partitions move"
                    await cluster.settled()
                    waits.now = "afterwards"
                    await asyncio.sleep(QUIET_S)
                    for writer in writers:
                        writer.cancel()
            await cluster.stop()
    return waits


async def run(
    rounds: int = 3, events: int = 1_000_000, config: Path = THREE_NODES, pause: float = 0.0
) -> None:
    found = []
    for number in range(1, rounds + 1):
        found.append(await one_round(config, events, pause))
        note(f"round {number}: longest wait {show_ms(max(found[-1].of['partitions move']))} ms")
    rows = []
    for phase in PHASES:
        every = [waits.of[phase] for waits in found]
        shown = [median([percentile(one, percent) for one in every]) for percent in (50, 99, 100)]
        rows.append((phase, f"{median(map(len, every)):,.0f}", *map(show_ms, shown)))
    echo_table("", ("while", "appends", "p50", "p99", "longest"), rows)
