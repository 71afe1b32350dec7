#!/usr/bin/env python3
"""Measures the cost of TLS and authentication, with the same work on otherwise identical clusters.

    scripts/bench_tls.py [--rounds N] [--config FILE]

It compares three temporary clusters: plain, with TLS (also between nodes), and with TLS and an access
token. Each round runs all three, so that noise affects them equally. It prints medians, and in brackets
the ratio to the plain cluster.
"""

from __future__ import annotations

import argparse
import os
import time
from contextlib import ExitStack, redirect_stdout
from pathlib import Path
from statistics import median

import yaml

from allsource.cli.app import run
from allsource.cli.bench.events import Events
from allsource.cli.bench.measure import Operation, WorkloadResult, closed_loop
from allsource.cli.certs.places import proposed_places
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.scratch import Scratch
from allsource.cli.loop import run_loop
from allsource.cli.output import echo_table, note
from allsource.cli.trust import trust_of
from allsource.client import Client
from allsource.cluster.protocol.access_token import AccessToken

THREE_NODES = Path(__file__).resolve().parent.parent / "config" / "three-nodes.yaml"
AT_ONCE = 32
LASTS_S = 3.0
CONNECTIONS = 50

Figures = dict[str, float]


async def measure(cluster: ClusterProcess, secret: str) -> Figures:
    """All figures of one cluster."""
    events, tls, nodes = Events(), trust_of(cluster.settings), list(cluster.nodes.values())

    def connection() -> Client:
        return Client(cluster.addresses, secret=secret, tls=tls, timeout_s=60)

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
            "", "", operation, workers=workers, seconds=LASTS_S, warm_up_s=0.5, nodes=nodes
        )

    async with connection() as client:
        many, singles, reads = (
            await loop(append, AT_ONCE),
            await loop(append_one, 1),
            await loop(read_one, 1),
        )
    begun = time.perf_counter()
    for _ in range(CONNECTIONS):
        async with connection() as client:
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
        assert run(["certs", "init", str(config)]) == 0
    with config.open("a") as file:
        file.write("\n" + yaml.safe_dump({"tls": dict(missing)}))


def add_user(config: Path) -> str:
    """Add a user that may read and append everything to a config file, and return its token."""
    token = AccessToken("bench", os.urandom(32))
    user = {
        "name": "bench",
        "tokens": [f"sha256:{token.digest}"],
        "grants": [{"roles": ["read", "append"]}],
    }
    users = config.with_name("users.yaml")
    users.touch(mode=0o600)
    users.write_text(yaml.safe_dump([user]))
    with config.open("a") as file:
        file.write("\n" + yaml.safe_dump({"auth": {"users_file": users.name}}))
    return token.text


async def main(config: Path, rounds: int) -> None:
    with ExitStack() as stack:
        plain, encrypted, known = [
            stack.enter_context(Scratch(config, name)).config for name in ("plain", "tls", "users")
        ]
        encrypt(encrypted)
        encrypt(known)
        secrets = {plain: "", encrypted: "", known: add_user(known)}
        found: dict[Path, list[Figures]] = {one: [] for one in secrets}
        for number in range(1, rounds + 1):
            for one, secret in secrets.items():
                note(f"round {number} of {rounds}: {one.parent.name}")
                async with ClusterProcess(one) as cluster:
                    await cluster.start_all()
                    found[one].append(await measure(cluster, secret or cluster.settings.client_secret))
                    await cluster.stop()
    echo_table("", ("", "as it is", "with TLS", "with TLS and a token"), table(list(found.values())))


def table(variants: list[list[Figures]]) -> list[tuple[str, ...]]:
    """A row for each figure: medians, with their ratio to the first variant's."""
    rows = []
    for name in variants[0][0]:
        first, *others = [median(figures[name] for figures in rounds) for rounds in variants]
        rows.append((name, f"{first:,.3g}", *[f"{one:,.3g} ({one / first:.2f})" for one in others]))
    return rows


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--config", type=Path, default=THREE_NODES)
    given = parser.parse_args()
    run_loop(main(given.config, given.rounds))
