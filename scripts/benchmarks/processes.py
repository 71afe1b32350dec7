"""Measures what more processes on a machine gain, and what they cost, in bulk appends.

  gain  one machine with one replica: the rate of two processes against one
  cost  three machines with three replicas: the nodes' CPU time per event of 12 processes against 3

All nodes run on this machine, on RocksDB with fsync. The client is cheap: it appends batches that were made
in advance, with new ids, to streams in all partitions. It needs a core too, so the gain is bounded unless
there are three cores for the event loops and the client, and more for the nodes' threads.

Both clusters of a comparison get the same load, and take turns in alternating order. Only the measured
cluster's CPU time counts, but the other one idles beside it. The table has the medians of the rounds, and
of their ratios. The CPU time includes what the nodes use when idle, which the last column shows.
"""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from secrets import token_hex
from statistics import median

from allsource.cli.bench.events import Events
from allsource.cli.bench.measure import Meter, WorkloadResult, closed_loop
from allsource.cli.control.cluster import ClusterProcess, write_config
from allsource.cli.output import echo_table, note
from allsource.client import Client
from scripts.benchmarks.shared import running

COMPARISONS = {"gain": (1, 2), "cost": (3, 4)}
"""The number of machines, and the processes on each that are compared with one."""
BATCHES = 8
STREAMS = 512
WARM_UP_SHARE = 0.2
HEADINGS = (
    "machines",
    "processes",
    "events/s",
    "ratio",
    "nodes' us/event",
    "ratio",
    "nodes' cores",
    "client's cores",
    "idle cores",
)


class Setup:
    """A running cluster, and the results of its rounds."""

    def __init__(self, cluster: ClusterProcess, client: Client) -> None:
        self.nodes = list(cluster.nodes.values())
        self.rounds: list[WorkloadResult] = []
        self._client = client

    async def measure(self, seconds: float, batch: int, writers: int) -> WorkloadResult:
        events, turns = Events(), count()
        batches = [events.batch(batch) for _ in range(BATCHES)]

        async def append(writer: int) -> int:
            turn = next(turns)
            await self._client.append(f"bulk-{turn % STREAMS}", batches[turn % BATCHES].with_new_ids())
            return batch

        warm_up_s = WARM_UP_SHARE * seconds
        return await closed_loop(
            "", "event", append, workers=writers, seconds=seconds, warm_up_s=warm_up_s, nodes=self.nodes
        )

    async def idle_cores(self, seconds: float) -> float:
        meter = Meter(self.nodes)
        await asyncio.sleep(seconds)
        return (meter.read()[0] or 0) / seconds

    def cells(self, base: Setup, figure: Callable[[WorkloadResult], float], form: str) -> tuple[str, str]:
        """The median of a figure, and the median of its ratios to the same rounds of `base`."""
        own, others = list(map(figure, self.rounds)), list(map(figure, base.rounds))
        ratios = [value / other for value, other in zip(own, others, strict=True) if value and other]
        return format(median(own), form), f"{median(ratios):.2f}" if ratios else "-"


@asynccontextmanager
async def started(machines: int, processes: int, partitions: int) -> AsyncIterator[Setup]:
    with tempfile.TemporaryDirectory(prefix="allsource-bench-") as directory:
        config = write_config(
            Path(directory),
            [f"m{number}" for number in range(1, machines + 1)],
            processes=processes,
            cluster_name="bench",
            secret=token_hex(16),
            partitions=partitions,
            replication_factor=machines,
            suspicion_timeout="3s",  # a node that waits for a core has not failed
        )
        async with running(config) as (cluster, client):
            yield Setup(cluster, client)


def microseconds_per_event(result: WorkloadResult) -> float:
    return 1000 * (result.cpu_per_1000(result.server_cpu) or 0)


async def run(
    rounds: int = 8,
    seconds: float = 2.0,
    batch: int = 1000,
    writers: int = 16,
    partitions: int = 48,
    only: Sequence[str] = tuple(COMPARISONS),
) -> None:
    rows = []
    for name in only:
        machines, processes = COMPARISONS[name]
        async with (
            started(machines, 1, partitions) as few,
            started(machines, processes, partitions) as many,
        ):
            idle = await asyncio.gather(few.idle_cores(seconds), many.idle_cores(seconds))
            for number in range(rounds):
                note(f"{name}: round {number + 1} of {rounds}")
                for setup in (many, few) if number % 2 else (few, many):
                    setup.rounds.append(await setup.measure(seconds, batch, writers))
        for setup, idle_cores in zip((few, many), idle, strict=True):
            rows.append(
                (
                    str(machines),
                    str(len(setup.nodes)),
                    *setup.cells(few, lambda result: result.per_second, ",.0f"),
                    *setup.cells(few, microseconds_per_event, ".2f"),
                    f"{median(result.server_cpu or 0 for result in setup.rounds) / seconds:.2f}",
                    f"{median(result.client_cpu for result in setup.rounds) / seconds:.2f}",
                    f"{idle_cores:.2f}",
                )
            )
    echo_table("", HEADINGS, rows)
