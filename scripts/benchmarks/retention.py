"""Measures a temporary RocksDB cluster under retention, in about three minutes.

level  Appends incompressible events at a steady rate under `max_age`. After each turnover, it prints the
       live data, and the disk use and memory of the largest node. After the second and the last turnover,
       it kills that node and measures its restart. The deduplication window is a quarter of `max_age`.
cost   Writers append as fast as they can, in alternating rounds: without a policy, and while retention
       deletes and scavenging removes what they have written. It prints their rates.

Deleted data stays on disk for some seconds, whatever `max_age` is, so a short `--age` overstates the ratio
of disk use to live data. The write buffer is small, because the write-ahead log grows to twice its size.

`--size` is the bytes in an event, and `--buffer` the write buffer in MiB. For level, `--age` is `max_age`
in seconds and `--rate` the events per second. For cost, `--rounds` counts pairs of rounds of `--seconds`
each.
"""

import asyncio
import os
import secrets
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from statistics import median
from types import SimpleNamespace

from allsource.cli.control.cluster import ClusterProcess, write_config
from allsource.cli.output import echo_table, note, say
from allsource.client import Client, NewEvent, RetentionPolicy
from allsource.storage.model.events import BINARY
from scripts.benchmarks.shared import resident_bytes, running

PREFIX = "metrics-"
STREAMS = 128
WRITERS = 64
BATCH = 10
"""Events in each of the steady appends."""
MIB = 1 << 20


@asynccontextmanager
async def new_cluster(options: SimpleNamespace) -> AsyncIterator[tuple[ClusterProcess, Client]]:
    """A new cluster, and a client of it."""
    with tempfile.TemporaryDirectory(prefix="allsource-retention-") as directory:
        config = write_config(
            Path(directory),
            [f"n{number + 1}" for number in range(options.nodes)],
            cluster_name="retention",
            secret=secrets.token_hex(16),
            client_secret=secrets.token_hex(16),
            replication_factor=min(3, options.nodes),
            storage={"backend": "rocksdb", "write_buffer_bytes": f"{options.buffer}MiB"},
            scavenge={"deduplication_window": f"{options.age * 250}ms"},
        )
        async with running(config) as started:
            yield started


def events(count: int, size: int) -> list[NewEvent]:
    return [NewEvent("Measured", os.urandom(size), encoding=BINARY) for _ in range(count)]


def disk_bytes(directory: Path, pattern: str = "*") -> int:
    size = 0
    for path in directory.rglob(pattern):
        with suppress(FileNotFoundError):
            size += path.stat().st_blocks * 512
    return size


async def write_steadily(client: Client, options: SimpleNamespace, writer: int) -> None:
    interval_s = BATCH * STREAMS / options.rate
    due = time.monotonic() + interval_s * writer / STREAMS
    while True:
        await asyncio.sleep(due - time.monotonic())
        await client.append(f"{PREFIX}{writer}", events(BATCH, options.size))
        due = max(due + interval_s, time.monotonic() - 1)


async def restart_s(cluster: ClusterProcess, node: str) -> float:
    cluster.kill(node)
    cluster.start(node)
    return await cluster.until(lambda: cluster.is_ready(node), f"{node} to be ready")


async def level(options: SimpleNamespace) -> None:
    """Disk use, memory and restart time over the turnovers."""
    rows, ratios = [], []
    async with new_cluster(options) as (cluster, client), asyncio.TaskGroup() as group:
        await client.set_retention([RetentionPolicy(PREFIX, max_age=f"{options.age}s")])
        writers = [group.create_task(write_steadily(client, options, one)) for one in range(STREAMS)]
        for turnover in range(1, options.turnovers + 1):
            disks = []
            for _ in range(options.age):
                await asyncio.sleep(1)
                disks.append(max((disk_bytes(one.data_dir), one.id) for one in cluster.settings.nodes))
            (peak, _), (disk, node) = max(disks), disks[-1]
            streams = await client.list_streams(prefix=PREFIX, limit=None)
            live = options.size * sum(one.current_version - one.first_version + 1 for one in streams)
            written = options.size * sum(one.current_version for one in streams)
            log = disk_bytes(cluster.settings.node(node).data_dir, "*.log")
            report = await cluster.get(node, "/v1/scavenge")
            pending = str(report[1]["pending_deletions"]) if report else "-"
            memory = max(resident_bytes(cluster))
            restarts = turnover in (2, options.turnovers)
            restart = f"{await restart_s(cluster, node):.2f}" if restarts else "-"
            ratios.append(peak / max(1, live))
            sizes = [f"{size / MIB:.0f}" for size in (written, live, disk, log, peak)]
            rows.append(
                [str(turnover), *sizes, f"{ratios[-1]:.2f}", pending, f"{memory / MIB:.0f}", restart]
            )
            note(f"turnover {turnover}: {disk / MIB:.0f} MiB on disk, {live / MIB:.0f} MiB live")
        for writer in writers:
            writer.cancel()
    sizes = [f"{name} MiB" for name in ("written", "live", "disk", "of which WAL", "peak")]
    echo_table("", ("turnover", *sizes, "peak / live", "pending", "memory MiB", "restart s"), rows)
    say(f"highest disk use in the second half: {max(ratios[len(ratios) // 2 :]):.2f} times the live data")


async def append_rate(client: Client, options: SimpleNamespace) -> float:
    """Appends per second of writers that never pause."""
    began = time.monotonic()

    async def write(writer: int) -> int:
        count = 0
        while time.monotonic() < began + options.seconds:
            await client.append(f"{PREFIX}{writer}", events(1, options.size))
            count += 1
        return count

    return sum(await asyncio.gather(*map(write, range(WRITERS)))) / (time.monotonic() - began)


async def cost(options: SimpleNamespace) -> None:
    """The writers' rate with and without scavenging."""
    rows, shares = [], []
    async with new_cluster(options) as (cluster, client):

        async def reports() -> list[dict[str, int | str]]:
            return [found[1] for node in cluster.ids if (found := await cluster.get(node, "/v1/scavenge"))]

        async def removed() -> int:
            return max(int(report["removed_bytes"]) for report in await reports())

        async def drain() -> None:
            """Wait until scavenging has nothing left, including the ids inside the window."""
            await asyncio.sleep(options.age / 4)
            seen = None
            while (now := await reports()) != seen or any(one["state"] != "idle" for one in now):
                seen = now
                await asyncio.sleep(2.5)

        for number in range(1, options.rounds + 1):
            if number > 1:
                await drain()
            without, before = await append_rate(client, options), await removed()
            await client.set_retention([RetentionPolicy(PREFIX, max_age="1s")])
            while await removed() == before:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            before = await removed()
            during, size = await append_rate(client, options), await removed() - before
            await client.set_retention([], replacing=await client.retention())
            shares.append(1 - during / without)
            rates = [f"{rate:,.0f}" for rate in (without, during)]
            rows.append([str(number), *rates, f"{shares[-1]:.1%}", f"{size / MIB:.1f}"])
            note(f"round {number}: {' and '.join(rates)} appends/s")
    echo_table("", ("round", "appends/s", "while scavenging", "cost", "scavenged MiB"), rows)
    say(f"median cost: {median(shares):.1%} of the writers' rate")


async def run(  # noqa: PLR0917
    only: Sequence[str] = ("level", "cost"),
    nodes: int = 1,
    size: int = 1024,
    buffer: int = 8,
    age: int = 12,
    turnovers: int = 10,
    rate: int = 3000,
    rounds: int = 3,
    seconds: float = 5.0,
) -> None:
    options = SimpleNamespace(**locals())
    for measure in (level, cost):
        if measure.__name__ in only:
            await measure(options)
