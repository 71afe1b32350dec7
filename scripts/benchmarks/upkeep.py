"""Measures what the maintenance of a large store costs: CPU time, bytes written and elapsed time (Linux).

One node holds `--events` labelled JSON events. Each stream has five appends of `--batch` events, and each
customer ten streams. Every append has a log entry of its own, as on a node that is not saturated. The
script writes these entries into the stopped node's files, which is far quicker. The scrub is off.

A row counts all processes: the nodes, the command and its workers. The disk must hold the store four times.

--filled   Keep the filled store in this directory, and reuse it. It must be on the file system of $TMPDIR.
--idle     How many seconds to watch a retention policy that has nothing to delete.
"""

import asyncio
import os
import resource
import shutil
import sys
import time
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path

import yaml

from allsource.cli.bench.events import Events
from allsource.cli.control.cluster import ClusterProcess, write_config
from allsource.cli.control.scratch import Scratch, copy_config
from allsource.cli.output import echo, markdown_table, note
from allsource.storage.files.directory import claim_existing
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.entry import EVENTS, Append, LabelledPart, NewAppend, chunk_heads, make_entry
from allsource.storage.model.log import PartitionWrite
from allsource.storage.model.partition import partition_of
from allsource.storage.rocksdb.storage import RocksStorage
from scripts.benchmarks.shared import ONE_NODE, client_of, configure, running
from scripts.benchmarks.sizing import table_bytes

STREAM_APPENDS = 5
CUSTOMER_STREAMS = 10
_OPEN_STREAMS = 500
"""So many streams take turns to append."""
WAIT_S = 3600


def rounds_of_appends(streams: int, batch: int) -> Iterator[list[NewAppend]]:
    """A customer's streams are spread over the whole history, and their names over the whole index."""
    source, customers = Events(), max(1, streams // CUSTOMER_STREAMS)

    def append(number: int, version: int) -> NewAppend:
        events, labels = source.some(batch), (f"customer:{number % customers}",)
        chunks, types = pack_events(events), tuple({event.type: None for event in events})
        stream = f"order-{f'{number:010}'[::-1]}"
        part = LabelledPart(stream, version, batch, events[0].id, 0, types, chunk_heads(chunks), labels)
        return NewAppend(Append((part,)), tuple(chunk.data for chunk in chunks))

    for first in range(0, streams, _OPEN_STREAMS):
        for version in range(1, STREAM_APPENDS * batch + 1, batch):
            yield [append(number, version) for number in range(first, min(streams, first + _OPEN_STREAMS))]


def write_logs(data: Path, streams: int, batch: int) -> None:
    with closing(RocksStorage(claim_existing(data))) as storage:
        logs = [storage.load(partition) for partition in range(storage.partition_count)]
        for appends in rounds_of_appends(streams, batch):
            entries, now_us = defaultdict(list), time.time_ns() // 1000
            for append in appends:
                log = logs[partition_of(append.append.parts[0].stream, len(logs))]
                entry = make_entry(
                    partition=log.partition,
                    index=log.last_index + 1,
                    term=log.last_term,
                    kind=EVENTS,
                    first_position=log.next_position,
                    timestamp_us=now_us,
                    appends=[append],
                )
                log.append(entry)
                entries[log.partition].append(entry)
            storage.write(
                [
                    PartitionWrite(number, logs[number].hard._replace(commit=new[-1].index), entries=new)
                    for number, new in entries.items()
                ]
            )
        storage.sync()


async def fill(config: Path, streams: int, batch: int) -> None:
    async with running(config) as (cluster, client):
        await client.append("first", Events().next(), labels=["first"])  # enables labels in the store
        await cluster.stop()
        write_logs(config.with_name("n1"), streams, batch)
        await cluster.start_all()
        await compacted(cluster)
        await cluster.stop()


def link_or_copy(source: str, target: str) -> None:
    """RocksDB never changes a table or a blob file."""
    (os.link if source.endswith((".sst", ".blob")) else shutil.copy2)(source, target)


async def compacted(cluster: ClusterProcess) -> None:
    async def is_idle() -> bool:
        lines = []
        for node_id in cluster.ids:
            if cluster.nodes[node_id].running:
                async with cluster.http.get(cluster.url(node_id, "/metrics")) as response:
                    lines += (await response.text()).splitlines()
        return not any(float(line.split()[-1]) for line in lines if "_running_" in line and line[0] != "#")

    await cluster.until(is_idle, "the compactions to end", WAIT_S)


async def command(cluster: ClusterProcess, line: str) -> None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "allsource", *line.split()),
        cwd=cluster.config.parent,
        env={**os.environ, "ALLSOURCE_CONFIG": str(cluster.config)},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    if process.returncode:
        raise RuntimeError(f"`allsource {line}` failed:\n{output.decode()[-2000:]}")


async def add_nodes(cluster: ClusterProcess, *node_ids: str) -> None:
    """Make these nodes members that hold every partition. The caller starts them."""
    (added := cluster.config.with_name("added")).mkdir()
    files = cluster.config, write_config(added, list(node_ids))
    nodes = [node for file in files for node in yaml.safe_load(file.read_text())["nodes"]]
    configure(cluster.config, nodes=nodes, replication_factor=len(nodes))
    cluster.read_again()
    await command(cluster, "cluster apply --yes --no-wait")


def cpu_with_workers(pid: int | str) -> float:
    """The CPU seconds of a process and of its children, running or ended."""
    try:
        ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except OSError:  # it has just ended
        return 0.0
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK") + sum(map(cpu_with_workers, children))


class Upkeep:
    """The operations on one store, and the rows of their costs."""

    def __init__(self, cluster: ClusterProcess, idle_s: float) -> None:
        self.rows: list[list[str]] = []
        self._cluster, self._idle_s = cluster, idle_s
        self._directory = cluster.config.parent

    def _used(self) -> tuple[float, float, float]:
        """CPU seconds, MB written to disk, and the time."""
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        cpu_s, written = ended.ru_utime + ended.ru_stime, 512 * ended.ru_oublock
        for node in self._cluster.nodes.values():
            if node.running:
                cpu_s += cpu_with_workers(node.pid)
                written += yaml.safe_load(Path(f"/proc/{node.pid}/io").read_text())["write_bytes"]
        return cpu_s, written / 1e6, time.monotonic()

    @asynccontextmanager
    async def measuring(self, name: str) -> AsyncIterator[None]:
        before = self._used()
        yield
        await compacted(self._cluster)
        costs = [after - earlier for earlier, after in zip(before, self._used(), strict=True)]
        self.rows.append([name, *(f"{cost:,.{int(cost < 10)}f}" for cost in costs)])
        note(" | ".join(self.rows[-1]))

    async def erase(self) -> None:
        async with client_of(self._cluster) as client:
            for customer, name in enumerate(("first erasure and scavenge", "another erasure and scavenge")):
                async with self.measuring(name):
                    if not (await client.erase_by_label([f"customer:{customer}"])).events:
                        raise RuntimeError("the store has too few customers: raise --events")
                    await command(self._cluster, "scavenge --wait")

    async def retention(self) -> None:
        async with self.measuring("set a `max_age`"):
            await command(self._cluster, "retention set order- --max-age 3650d --yes")
        async with self.measuring(f"the next {self._idle_s:g} s"):
            await asyncio.sleep(self._idle_s)

    async def backup(self) -> None:
        async with self.measuring("full backup"):
            await command(self._cluster, "backup saved")
        async with client_of(self._cluster) as client:
            await client.append("first", Events().next())
        async with self.measuring("incremental backup"):
            await command(self._cluster, "backup saved")
        (restored := self._directory / "restored").mkdir()
        configure(copy_config(ONE_NODE, restored), cluster_id=str(uuid.uuid4()))
        async with self.measuring("restore"):
            await command(self._cluster, "restore saved --into restored/cluster.yaml")
        shutil.rmtree(restored)
        shutil.rmtree(self._directory / "saved")

    async def replica(self) -> None:
        cluster = self._cluster
        await add_nodes(cluster, "n2")
        async with self.measuring("new replica"):
            cluster.start("n2")
            await command(cluster, "cluster apply --yes")
        receiver = cluster.nodes["n2"]
        note(f"the receiver's share: {cpu_with_workers(receiver.pid):.0f} CPU s")
        for node_id, node in cluster.nodes.items():
            note(f"{node_id} since its start, without workers: {node.cpu_seconds():.1f} CPU s")


async def run(
    events: int = 1_000_000,
    batch: int = 1,
    only: Sequence[str] = ("erase", "retention", "backup", "replica"),
    filled: str = "",
    idle: float = 60.0,
) -> None:
    streams = events // (STREAM_APPENDS * batch)
    with Scratch(ONE_NODE, "upkeep") as scratch:
        configure(scratch.config, storage={"scrub_bytes_per_s": 0})
        data, kept = scratch.directory / "n1", Path(filled) / f"{events}-by-{batch}"
        if filled and kept.exists():
            shutil.copytree(kept, data, copy_function=link_or_copy)
        else:
            await fill(scratch.config, streams, batch)
            if filled:
                shutil.copytree(data, kept, copy_function=link_or_copy)
        echo(f"{streams:,} streams, {table_bytes(data) / 1e6:,.0f} MB\n")
        async with ClusterProcess(scratch.config, poll_s=0.2) as cluster:
            upkeep = Upkeep(cluster, idle)
            async with upkeep.measuring("start"):
                await cluster.start_all()
            for name in only:
                await getattr(upkeep, name)()
    echo(markdown_table(["operation", "CPU s", "MB written", "elapsed s"], upkeep.rows))
