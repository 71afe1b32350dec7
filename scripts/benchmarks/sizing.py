"""Measures the bytes that an event takes on a node's disk, for several event sizes and append sizes.

Each figure comes from a new one-node cluster. The script appends `--events` to streams of 100, stops the
node, and starts it again, which moves the write-ahead log into tables. It then adds up RocksDB's table and
blob files. Each append waits for the previous one in its partition, so no two share a log entry.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from random import Random

from allsource.cli.bench.events import Events
from allsource.cli.output import echo, markdown_table
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.model.partition import PARTITION_COUNT, partition_of
from scripts.benchmarks.shared import ONE_NODE, temporary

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
    async with temporary(ONE_NODE) as (cluster, client):

        async def fill(names: list[str]) -> None:
            for _ in range(STREAM_EVENTS // append_events):
                for name in names:
                    await client.append(name, source(append_events))

        await asyncio.gather(*map(fill, by_partition.values()))
        await cluster.stop()
        await cluster.start_all()
        await cluster.stop()
        return table_bytes(cluster.config.parent) / (streams * STREAM_EVENTS)


def table_bytes(directory: Path) -> int:
    """Each table counts once, although the checkpoint of a copy has a hard link to it."""
    tables = (file.stat() for file in directory.rglob("*") if file.suffix in (".sst", ".blob"))
    return sum({table.st_ino: table.st_size for table in tables}.values())


async def run(events: int = 10_000) -> None:
    streams = max(1, events // STREAM_EVENTS)
    json_events = Events(bodies=streams * STREAM_EVENTS)
    sources = {f"JSON, {json_events.average_bytes} bytes": json_events.some}
    sources |= {f"random, {size:,} bytes": random_bytes(size) for size in (100, 1000, 10_000)}
    rows = [
        [name, *[f"{await bytes_per_event(source, streams, count):,.0f}" for count in APPENDS]]
        for name, source in sources.items()
    ]
    echo(markdown_table(["event data", *(f"appends of {count}" for count in APPENDS)], rows))
