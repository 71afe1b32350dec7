"""Monitors a node during the abuse: memory, file descriptors, log size, terms and response time."""

import asyncio
import time
from dataclasses import dataclass, field
from pathlib import Path

from allsource.cli.control.cluster import ClusterProcess
from tests.soak.judge import NodeUsage

PROBE_S = 0.05
"""The interval between liveness probes of each node."""


@dataclass
class Probes:
    """How long a node took to answer `GET /health/live`, in seconds, and how often it did not."""

    took: list[float] = field(default_factory=list)
    failed: int = 0

    @property
    def longest(self) -> float:
        return max(self.took, default=0.0)


def resource_usage(cluster: ClusterProcess, node_id: str) -> NodeUsage:
    """The resource use of a running node, from proc(5)."""
    proc = Path(f"/proc/{cluster.nodes[node_id].pid}")
    status = dict(line.split(":", 1) for line in (proc / "status").read_text().splitlines())
    return NodeUsage(
        rss=int(status["VmRSS"].split()[0]) * 1024,
        descriptors=len(list((proc / "fd").iterdir())),
        log_bytes=len(cluster.log(node_id).encode()),
    )


def loop_seconds(cluster: ClusterProcess) -> tuple[float, float]:
    """How long the nodes' event loops have run, and how long they have waited for a core, in total."""
    stats = [Path(f"/proc/{node.pid}/schedstat").read_text().split() for node in cluster.nodes.values()]
    return sum(int(stat[0]) for stat in stats) / 1e9, sum(int(stat[1]) for stat in stats) / 1e9


async def terms(cluster: ClusterProcess) -> list[int]:
    """The term of each partition, as its leader reports it."""
    found: dict[int, int] = {}
    for node_id in cluster.ids:
        answer = await cluster.get(node_id, "/v1/cluster")
        if answer is not None:
            for partition in answer[1]["partitions"]:
                number = int(partition["partition"])
                found[number] = max(found.get(number, 0), int(partition["term"]))
    return [found[number] for number in sorted(found)]


class NodeMonitor:
    """Probes each node's liveness continuously, and samples its process."""

    def __init__(self, cluster: ClusterProcess) -> None:
        self._cluster = cluster
        self.probes = {node_id: Probes() for node_id in cluster.ids}
        self.highest = {node_id: resource_usage(cluster, node_id) for node_id in cluster.ids}
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._look(node_id)) for node_id in self._cluster.ids]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _look(self, node_id: str) -> None:
        probes = self.probes[node_id]
        while True:
            began = time.monotonic()
            answer = await self._cluster.get(node_id, "/health/live")
            if answer is None:
                probes.failed += 1
            else:
                probes.took.append(time.monotonic() - began)
            now, highest = resource_usage(self._cluster, node_id), self.highest[node_id]
            highest.rss = max(highest.rss, now.rss)
            highest.descriptors = max(highest.descriptors, now.descriptors)
            await asyncio.sleep(PROBE_S)
