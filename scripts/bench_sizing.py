#!/usr/bin/env python3
"""Measure the bytes that an event takes on a node's disk, for several event sizes and append sizes.

    scripts/bench_sizing.py [--events N]

Each figure comes from a new one-node cluster. The script appends the events to streams of 100, stops the
node, and starts it again, which moves the write-ahead log into tables. It then adds up RocksDB's table and
blob files. Each append waits for the previous one in its partition, so no two share a log entry.
"""

from __future__ import annotations

import argparse
import asyncio
import secrets
import tempfile
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from random import Random

from allsource.cli.bench.events import Events
from allsource.cli.control.cluster import ClusterProcess, write_config
from allsource.cli.targets import connect
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.model.partition import PARTITION_COUNT, partition_of

STREAM_EVENTS = 100
APPENDS = (1, 10, 100)

Source = Callable[[int], list[NewEvent]]
"""Returns that many new events."""


def random_bytes(size: int) -> Source:
    """Events that cannot be compressed."""
    random = Random(size)
    return lambda count: [
        NewEvent("Measured", random.randbytes(size), encoding=BINARY) for _ in range(count)
    ]


async def bytes_per_event(source: Source, streams: int, append_events: int) -> float:
    by_partition = defaultdict(list)
    for number in range(streams):
        stream = f"order-{number:08d}"
        by_partition[partition_of(stream, PARTITION_COUNT)].append(stream)
    with tempfile.TemporaryDirectory(prefix="allsource-sizing-") as directory:
        config = write_config(Path(directory), ["n1"], cluster_name="sizing", secret=secrets.token_hex(16))
        async with ClusterProcess(config) as cluster:
            await cluster.start_all()
            async with connect(cluster.settings) as client:

                async def fill(names: list[str]) -> None:
                    for _ in range(STREAM_EVENTS // append_events):
                        for name in names:
                            await client.append(name, source(append_events), timeout_s=60)

                await asyncio.gather(*map(fill, by_partition.values()))
            await cluster.stop()
            await cluster.start_all()
            await cluster.stop()
        return table_bytes(Path(directory)) / (streams * STREAM_EVENTS)


def table_bytes(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.rglob("*") if file.suffix in (".sst", ".blob"))


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--events", type=int, default=10_000, help="events for each figure")
    streams = max(1, parser.parse_args().events // STREAM_EVENTS)
    json_events = Events(bodies=streams * STREAM_EVENTS)
    sources = {f"JSON, {json_events.average_bytes} bytes": json_events.some}
    sources |= {f"random, {size:,} bytes": random_bytes(size) for size in (100, 1000, 10_000)}
    print("| event data |", *(f"appends of {count} |" for count in APPENDS))
    print("|---" * (1 + len(APPENDS)) + "|")
    for name, source in sources.items():
        figures = [await bytes_per_event(source, streams, count) for count in APPENDS]
        print(f"| {name} |", *(f"{figure:,.0f} |" for figure in figures), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
