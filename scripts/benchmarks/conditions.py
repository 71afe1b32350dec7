"""Compares conditional appends with plain ones, on three nodes and under one tag.

Each writer appends single events to a stream of its own. In a conditional append, the event has the
writer's label, and the condition is that label after the writer's previous event. So every check spans the
events of the other writers, and none fails. Each round runs all variants, and the table has the medians.

If UmaDB is installed (`pip install umadb`), it does the same work with its default settings. It is one
server without replication. Its client blocks, so each writer has a thread and a connection.
"""

import asyncio
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from importlib import import_module, metadata
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import NamedTuple
from uuid import uuid4

from allsource.cli.bench.events import Events
from allsource.cli.bench.measure import Meter, closed_loop
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.ports import free_ports
from allsource.cli.output import echo_table, note
from allsource.client import Client, Condition, Match
from scripts.benchmarks.peers.system import Servers
from scripts.benchmarks.shared import THREE_NODES, temporary

PLAIN, LABELLED, CONDITIONAL = "plain", "with a label", "with a label and a condition"
WARM_UP_SHARE = 0.2


class Rate(NamedTuple):
    """Appends per second, and the microseconds of CPU time for each."""

    per_second: float
    server_us: float
    client_us: float

    @classmethod
    def of(cls, appends: int, seconds: float, server_s: float | None, client_s: float) -> Rate:
        return cls(
            appends / seconds, 1e6 * (server_s or 0) / max(appends, 1), 1e6 * client_s / max(appends, 1)
        )


async def measure(
    cluster: ClusterProcess, client: Client, variant: str, writers: int, seconds: float
) -> Rate:
    """One variant under a new tag."""
    events, last_numbers, tag = Events(), [0] * writers, uuid4().hex[:8]

    async def append(writer: int) -> int:
        labels = () if variant == PLAIN else [f"writer:{writer}"]
        condition = Condition([Match(labels)], last_numbers[writer]) if variant == CONDITIONAL else None
        result = await client.append(f"{writer}{{{tag}}}", events.next(), labels=labels, fail_if=condition)
        last_numbers[writer] = result.tag_number
        return 1

    nodes, warm_up_s = list(cluster.nodes.values()), WARM_UP_SHARE * seconds
    result = await closed_loop(
        "", "", append, workers=writers, seconds=seconds, warm_up_s=warm_up_s, nodes=nodes
    )
    return Rate.of(result.units, result.seconds, result.server_cpu, result.client_cpu)


async def measure_umadb(variant: str, writers: int, seconds: float) -> Rate:
    """One variant on a new UmaDB server."""
    umadb, events, address = import_module("umadb"), Events(), f"127.0.0.1:{free_ports(1)[0]}"

    def write(writer: int, begin: float) -> int:
        appends, position = 0, None
        with umadb.Client(f"http://{address}") as client:
            while time.perf_counter() < begin + seconds:
                tags, condition = [] if variant == PLAIN else [f"writer:{writer}"], None
                if variant == CONDITIONAL:
                    condition = umadb.AppendCondition(umadb.Query([umadb.QueryItem(tags=tags)]), position)
                position = client.append([umadb.Event(*events.body(), tags)], condition)
                appends += begin < time.perf_counter() <= begin + seconds
        return appends

    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="allsource-umadb-")))
        threads, servers = stack.enter_context(ThreadPoolExecutor(writers)), Servers(directory, stack)
        program = "from umadb.umadb_server_cli import main; main()"
        server = servers.start(
            "umadb", sys.executable, "-c", program, "--listen", address, "--db-path", directory
        )
        await servers.until(lambda: asyncio.to_thread(umadb.Client, f"http://{address}"), "UmaDB")
        begin = time.perf_counter() + WARM_UP_SHARE * seconds
        counts = [asyncio.wrap_future(threads.submit(write, writer, begin)) for writer in range(writers)]
        await asyncio.sleep(begin - time.perf_counter())
        meter = Meter([server])
        return Rate.of(sum(await asyncio.gather(*counts)), seconds, *meter.read())


async def run(rounds: int = 5, seconds: float = 4.0, writers: int = 64, config: Path = THREE_NODES) -> None:
    peer = f"UmaDB {metadata.version('umadb')}, one server" if find_spec("umadb") else ""
    if not peer:
        note("UmaDB is not measured: pip install umadb")
    rates: dict[tuple[str, str], list[Rate]] = {}
    async with temporary(config) as (cluster, client):
        await cluster.settled()
        for number in range(1, rounds + 1):
            note(f"round {number} of {rounds}")
            for variant in (PLAIN, LABELLED, CONDITIONAL):
                rate = await measure(cluster, client, variant, writers, seconds)
                rates.setdefault(("allsource", variant), []).append(rate)
            for variant in (PLAIN, CONDITIONAL) if peer else ():
                rates.setdefault((peer, variant), []).append(await measure_umadb(variant, writers, seconds))
    rows = []
    for (store, variant), measured in rates.items():
        pairs = zip(measured, rates[store, PLAIN], strict=True)
        ratio = median(rate.per_second / (plain.per_second or 1) for rate, plain in pairs)
        per_second, server_us, client_us = map(median, zip(*measured, strict=True))
        rows.append(
            (store, variant, f"{per_second:,.0f}", f"{ratio:.2f}", f"{server_us:.0f}", f"{client_us:.0f}")
        )
    headings = ("store", "appends", "per second", "of plain", "us of CPU, servers", "us of CPU, client")
    echo_table("", headings, rows)
