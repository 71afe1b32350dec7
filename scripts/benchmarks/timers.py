"""Measures what pending timers cost: memory on each node, and time in a failover.

One of two clusters of three nodes gets timers that are due in a year, and the other stays empty. Memory is
the resident size of the largest node, right after the appends and after the failovers, which restart the
nodes. A failover is the time from the SIGKILL of a node until every partition has acknowledged an append.
The clusters take turns, and the table has the medians.
"""

import asyncio
import time
from datetime import timedelta
from pathlib import Path
from statistics import median

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.output import echo_table, note
from allsource.client import Client, NewEvent, StreamAppend, Timer, Unavailable
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.partition import partition_of
from scripts.benchmarks.shared import THREE_NODES, resident_bytes, temporary

TIMERS_PER_APPEND = 100


def streams_by_partition(cluster: ClusterProcess, count: int) -> list[list[str]]:
    streams: list[list[str]] = [[] for _ in cluster.replicas()]
    for number in range(count):
        stream = f"order-{number}"
        streams[partition_of(stream, len(streams))].append(stream)
    return [names for names in streams if names]


async def fill(
    cluster: ClusterProcess, client: Client, partitions: list[list[str]], timers_each: int
) -> None:
    def part(stream: str) -> StreamAppend:
        due = timedelta(days=365)
        timers = [Timer(f"t{n}", due, NewEvent.json("TimedOut", {"n": n})) for n in range(timers_each)]
        return StreamAppend(stream, [], timers=timers)

    async def fill_partition(streams: list[str]) -> None:
        step = max(1, TIMERS_PER_APPEND // timers_each)
        for start in range(0, len(streams), step):
            parts = [part(stream) for stream in streams[start : start + step]]
            try:
                await client.append_many(parts)
            except Unavailable:  # on an overloaded machine, the nodes may briefly suspect each other
                await cluster.ready()
                await client.append_many(parts)

    await for_each(partitions, fill_partition)


async def failover_ms(cluster: ClusterProcess, client: Client, victim: str, streams: list[str]) -> float:
    """Kill a node, append to one stream of each partition, and start the node again."""
    began = time.perf_counter()
    cluster.kill(victim)
    await asyncio.gather(*[client.append(stream, NewEvent.json("Noted", {})) for stream in streams])
    seconds = time.perf_counter() - began
    await cluster.ended(victim)
    cluster.start(victim)
    await cluster.settled()
    return 1000 * seconds


async def await_pending(cluster: ClusterProcess, count: int) -> None:
    async def are_counted() -> bool:
        statuses = [await cluster.status(node) for node in cluster.ids]
        return all(status and status.timers and status.timers.pending == count for status in statuses)

    await cluster.until(are_counted, f"each node to report {count:,} pending timers")


async def run(
    timers: int = 1_000_000, per_stream: int = 1, failovers: int = 6, config: Path = THREE_NODES
) -> None:
    async with temporary(config) as plain, temporary(config) as timed:
        partitions = streams_by_partition(plain[0], timers // per_stream)
        count = timers - timers % per_stream
        await asyncio.gather(plain[0].settled(), timed[0].settled())
        note(f"setting {count:,} timers, {per_stream:,} on each stream")
        await fill(*timed, partitions, per_stream)
        await await_pending(timed[0], count)
        filled = [max(resident_bytes(cluster)) / 2**20 for cluster, _ in (plain, timed)]
        probes, nodes, times = [streams[0] for streams in partitions], plain[0].ids, []
        for number in range(failovers):
            note(f"failover {number + 1} of {failovers}")
            victim = nodes[number % len(nodes)]
            times.append([await failover_ms(*each, victim, probes) for each in (plain, timed)])
        await await_pending(timed[0], count)
        restarted = [max(resident_bytes(cluster)) / 2**20 for cluster, _ in (plain, timed)]
    measures = {
        "MiB after the appends": filled,
        "MiB after the failovers": restarted,
        "ms for a failover": [median(column) for column in zip(*times, strict=True)],
    }
    rows = [(name, f"{a:.0f}", f"{b:.0f}", f"{b - a:+.0f}") for name, (a, b) in measures.items()]
    echo_table("", ("", "without timers", f"with {count:,}", "difference"), rows)
