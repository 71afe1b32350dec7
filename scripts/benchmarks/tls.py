"""Measures the cost of TLS and authentication, with the same work on otherwise identical clusters.

It compares three temporary clusters: plain, with TLS (also between nodes), and with TLS and an access
token. Each round runs all three, so that noise affects them equally. It prints medians, and in brackets
the ratio to the plain cluster.
"""

import os
import time
from contextlib import ExitStack, redirect_stdout
from pathlib import Path
from statistics import median

from allsource.cli import app
from allsource.cli.bench.events import Events
from allsource.cli.bench.measure import Operation, WorkloadResult, closed_loop
from allsource.cli.certs.places import proposed_places
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.scratch import Scratch
from allsource.cli.output import echo_table, note
from allsource.cli.web import trust_of
from allsource.client import Client
from scripts.benchmarks.shared import THREE_NODES, add_users, configure, running

AT_ONCE = 32
CONNECTIONS = 50

Figures = dict[str, float]


async def measure(cluster: ClusterProcess, client: Client, secret: str, seconds: float) -> Figures:
    """All figures of one cluster."""
    events, nodes = Events(), list(cluster.nodes.values())

    async def append(number: int) -> int:
        await client.append(f"many-{number}", events.some(100))
        return 100

    async def append_one(_: int) -> int:
        await client.append("one", events.some(1))
        return 1

    async def read_one(_: int) -> int:
        await client.read_stream("one", limit=1)
        return 1

    async def loop(operation: Operation, workers: int) -> WorkloadResult:
        return await closed_loop(
            "", "", operation, workers=workers, seconds=seconds, warm_up_s=0.5, nodes=nodes
        )

    many, singles, reads = await loop(append, AT_ONCE), await loop(append_one, 1), await loop(read_one, 1)
    settings, tls, begun = cluster.settings, trust_of(cluster.settings), time.perf_counter()
    for _ in range(CONNECTIONS):
        async with Client(cluster.addresses, secret=secret or settings.client_secret, tls=tls):
            pass
    connected = (time.perf_counter() - begun) / CONNECTIONS
    return {
        "events/s, appended by 100": many.per_second,
        "us of CPU an event, at the nodes": (many.server_cpu or 0) / many.units * 1e6,
        "us of CPU an event, at the client": many.client_cpu / many.units * 1e6,
        "ms, one append, p50": singles.latency(50) * 1e3,
        "ms, one read, p50": reads.latency(50) * 1e3,
        "ms, one read, p99": reads.latency(99) * 1e3,
        "ms, one client connects": connected * 1e3,
    }


def encrypt(config: Path) -> None:
    """Create certificates for the cluster in a config file."""
    missing = proposed_places(config).unwritten
    with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere):
        assert app.run(["certs", "init", str(config)]) == 0
    configure(config, tls=dict(missing))


async def run(rounds: int = 5, seconds: float = 3.0, config: Path = THREE_NODES) -> None:
    with ExitStack() as stack:
        plain, encrypted, known = [
            stack.enter_context(Scratch(config, name)).config for name in ("plain", "tls", "users")
        ]
        encrypt(encrypted)
        encrypt(known)
        secrets = {plain: "", encrypted: "", known: add_users(known, "bench")[0]}
        found: dict[Path, list[Figures]] = {one: [] for one in secrets}
        for number in range(1, rounds + 1):
            for one, secret in secrets.items():
                note(f"round {number} of {rounds}: {one.parent.name}")
                async with running(one, secret) as (cluster, client):
                    found[one].append(await measure(cluster, client, secret, seconds))
    echo_table("", ("", "plain TCP", "with TLS", "with TLS and a token"), table(list(found.values())))


def table(variants: list[list[Figures]]) -> list[tuple[str, ...]]:
    """A row for each figure: medians, with their ratio to the first variant's."""
    rows = []
    for name in variants[0][0]:
        first, *others = [median(figures[name] for figures in rounds) for rounds in variants]
        rows.append((name, f"{first:,.3g}", *[f"{one:,.3g} ({one / first:.2f})" for one in others]))
    return rows
