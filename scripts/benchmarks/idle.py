"""Measures what a node costs while no client uses it, in clusters of several sizes.

Every node is a real process on this machine, with RocksDB. A cluster has four partitions per node, and at
least 32. The figures are the means of the nodes' CPU time and resident memory.

A cluster's heartbeats grow with the square of its size. Where they would exceed `--heartbeats-per-core` per
second, the heartbeat interval is multiplied by a whole number, and the suspicion timeout is 30 s, because
dozens of processes share a core. The last column multiplies the CPU time by that number. It is a rough
calculation: it also multiplies work that is independent of the interval, and it lacks most of the echoes
that test idle connections. `elections` must be 0, or the cluster was not idle.
"""

import asyncio
import os
import secrets
import tempfile
import time
from math import ceil
from pathlib import Path
from statistics import mean

from allsource.cli.control.cluster import ClusterProcess, write_config
from allsource.cli.output import echo, markdown_table, note
from allsource.config.schema import NODES_MAX, Settings
from scripts.benchmarks.shared import resident_bytes

START_TIMEOUT_S = 600.0
CROWDED_SUSPICION_MS = 30_000
DEFAULTS = Settings.__dataclass_fields__
HEARTBEAT_MS: int = DEFAULTS["heartbeat_interval_ms"].default
SUSPICION_MS: int = DEFAULTS["suspicion_timeout_ms"].default


def slowdown(nodes: int, heartbeats_per_core: int) -> int:
    """By how much the heartbeats must be slowed down for this machine."""
    per_second = nodes * (nodes - 1) * 1000 / HEARTBEAT_MS
    return max(1, ceil(per_second / (heartbeats_per_core * len(os.sched_getaffinity(0)))))


async def sum_of_terms(cluster: ClusterProcess) -> int:
    status = await cluster.status(cluster.ids[0])
    assert status is not None, f"{cluster.ids[0]} does not respond"
    return sum(partition.term for partition in status.partitions)


def cpu_seconds(cluster: ClusterProcess) -> float:
    return mean(node.cpu_seconds() for node in cluster.nodes.values())


async def measure(directory: Path, nodes: int, factor: int, seconds: float) -> list[str]:
    partitions = max(32, 4 * nodes)
    config = write_config(
        directory,
        [f"n{number}" for number in range(1, nodes + 1)],
        cluster_name="idle",
        secret=secrets.token_hex(16),
        partitions=partitions,
        limits={"request_timeout": "60s"},
        heartbeat_interval=f"{factor * HEARTBEAT_MS}ms",
        suspicion_timeout=f"{SUSPICION_MS if factor == 1 else CROWDED_SUSPICION_MS}ms",
    )
    async with ClusterProcess(config) as cluster:
        cluster.start()
        await cluster.settled(START_TIMEOUT_S)
        await asyncio.sleep(seconds / 3)  # the nodes store the first cluster map
        terms = await sum_of_terms(cluster)
        began, used = time.monotonic(), cpu_seconds(cluster)
        await asyncio.sleep(seconds)
        share = (cpu_seconds(cluster) - used) / (time.monotonic() - began)
        memory = mean(resident_bytes(cluster)) / 2**20
        elections = await sum_of_terms(cluster) - terms
    counts = (nodes, partitions, factor * HEARTBEAT_MS, elections)
    return [*map(str, counts), f"{memory:.0f}", f"{share:.1%}", f"{share * factor:.1%}"]


async def run(
    nodes: tuple[int, ...] = (3, 24, NODES_MAX), seconds: float = 10.0, heartbeats_per_core: int = 1000
) -> None:
    rows = []
    for size in nodes:
        note(f"starting {size} nodes")
        with tempfile.TemporaryDirectory(prefix="allsource-bench-") as directory:
            rows.append(await measure(Path(directory), size, slowdown(size, heartbeats_per_core), seconds))
    head = ["nodes", "partitions", "heartbeat, ms", "elections", "MiB per node", "of a core per node"]
    echo(markdown_table([*head, f"at {HEARTBEAT_MS} ms, calculated"], rows))
