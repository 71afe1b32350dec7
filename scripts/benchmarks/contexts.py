"""Measures the client's CPU time for an append with a context or a cause, in about ten seconds.

64 writers append single events to one node. Each round runs all variants, in alternating order, and the
table has the medians. `--python` names the interpreter of another release, whose plain appends then run in
the same rounds.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from subprocess import PIPE

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.output import echo_table
from scripts.benchmarks.contexts_side import PLAIN, VARIANTS
from scripts.benchmarks.shared import ONE_NODE, temporary

SIDE = Path(__file__).with_name("contexts_side.py")


@asynccontextmanager
async def side(python: str, cluster: ClusterProcess) -> AsyncIterator[asyncio.subprocess.Process]:
    environment = {**os.environ, "ALLSOURCE_SECRET": cluster.settings.client_secret}
    # Without -P, queue.py in this folder would hide the standard module.
    process = await asyncio.create_subprocess_exec(
        python, "-P", SIDE, *cluster.addresses, stdin=PIPE, stdout=PIPE, env=environment
    )
    try:
        yield process
    finally:
        await process.communicate(b"\n")


async def measure(process: asyncio.subprocess.Process, variant: str, appends: int) -> float:
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(f"{appends} {variant}\n".encode())
    if not (line := await process.stdout.readline()):
        raise SystemExit("the client has failed: see above")
    return float(line)


async def run(rounds: int = 7, appends: int = 1280, python: str = "") -> None:
    async with temporary(ONE_NODE) as (cluster, _), AsyncExitStack() as stack:
        await cluster.settled()
        own = await stack.enter_async_context(side(sys.executable, cluster))
        cases = [(variant, own, variant) for variant in VARIANTS]
        if python:
            other = await stack.enter_async_context(side(python, cluster))
            cases.insert(0, (f"{PLAIN}, other release", other, PLAIN))
        costs: dict[str, list[float]] = {name: [] for name, _, _ in cases}
        for number in range(rounds + 1):
            for name, process, variant in cases[:: -1 if number % 2 else 1]:
                cost = await measure(process, variant, appends)
                if number:  # the first round warms up
                    costs[name].append(cost)
    rows = []
    for name, measured in costs.items():
        added = median(cost - plain for cost, plain in zip(measured, costs[PLAIN], strict=True))
        rows.append((name, f"{median(measured):.1f}", f"{added:.1f}"))
    echo_table("", ("append", "client's CPU µs", "more than plain"), rows)
