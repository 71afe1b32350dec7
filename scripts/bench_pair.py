#!/usr/bin/env python3
"""Compares two clusters in alternating rounds: of two checkouts, amounts of data or users files.

    scripts/bench_pair.py --against CHECKOUT [--rounds N] [--seconds S] [--workload NAME ...]
    scripts/bench_pair.py --stored 100000 10000000 [--rounds N] [--seconds S]
    scripts/bench_pair.py --namespaces 8 [--rounds N] [--seconds S] [--workload NAME ...]

On a shared machine, two runs of `allsource bench` differ by a third, which hides the effect of most
changes. Here both clusters stay up and alternate many times. It prints the medians of each, and in brackets
the median of each round's ratio of the second cluster to the first. The idle cluster uses 0.07 cores.

`--against`: the first cluster and its client come from another checkout, which needs its own `.venv` and
this script. `--stored`: both come from this checkout, filled as by `allsource bench --grow`. The last row
is then the mean of all append rounds, because a median would omit the compactions that they cause.
`--namespaces`: the second cluster has that many, with quotas, and all streams belong to one of them.
"""

import argparse
import asyncio
import json
import math
import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import mean, median

from allsource.cli.bench.growth import Growth
from allsource.cli.bench.measure import WorkloadResult
from allsource.cli.bench.workloads import WORKLOADS, Bench
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.scratch import Scratch
from allsource.cli.loop import run_loop
from allsource.cli.output import echo_table, note
from allsource.cli.targets import connect

HERE = Path(__file__).resolve().parent.parent
WARM_UP_S = 0.3
COLUMNS = ("a second", "p50 ms", "p99 ms", "nodes' CPU us", "client's CPU us")

Figures = list[float]
"""The figures of one round, in the order of `COLUMNS`."""
Side = Callable[[str], Figures]
"""Measures one round of a workload."""


def figures_of(measured: WorkloadResult) -> Figures:
    units = max(1, measured.units)  # a stall may outlast a round
    cpu_us = [1e6 * (cpu or 0) / units for cpu in (measured.server_cpu, measured.client_cpu)]
    return [measured.per_second, 1e3 * measured.latency(50), 1e3 * measured.latency(99), *cpu_us]


async def serve(config: Path, seconds: float, stored: int) -> None:
    """The process of one side. It prints an empty line when ready, then a line of figures for each input
    line that names a workload."""
    async with ClusterProcess(config) as cluster:
        await cluster.start_all()
        async with connect(cluster.settings) as client:
            bench = Bench(client, cluster, list(cluster.nodes.values()), seconds, WARM_UP_S)
            workloads = {name: partial(run, bench) for name, run in WORKLOADS.items()}
            if stored:
                growth = Growth(bench)
                await growth.fill(stored, math.inf)
                workloads = {"reread": growth.rereads, "read": growth.reads, "append": growth.appends}
            print(flush=True)
            while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
                if not stored:
                    bench.run = secrets.token_hex(4)  # each round has streams of its own
                print(json.dumps(figures_of(await workloads[name]())), flush=True)
        await cluster.stop()


@contextmanager
def side(checkout: Path, seconds: float, stored: int, users: Path | None) -> Iterator[Side]:
    """A cluster of that checkout, and its client."""
    script = checkout / "scripts/bench_pair.py"  # its own, because modules move between commits
    command = [checkout / ".venv/bin/python", script, "--serve", checkout, str(seconds), str(stored)]
    env = os.environ | ({"ALLSOURCE__AUTH__USERS_FILE": str(users)} if users else {})
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env
    ) as process:

        def answer() -> str:
            return process.stdout.readline() or sys.exit(f"the cluster of {checkout} has failed: see above")

        def measure(workload: str) -> Figures:
            print(workload, file=process.stdin, flush=True)
            return json.loads(answer())

        answer()
        yield measure


def in_turn(first: Side, second: Side, workload: str, rounds: int) -> tuple[list[Figures], list[Figures]]:
    """Run the rounds of both sides. The order alternates, so a machine that slows down favours neither."""
    found: dict[Side, list[Figures]] = {first: [], second: []}
    for number in range(rounds):
        for one in (second, first) if number % 2 else (first, second):
            found[one].append(one(workload))
    return found[first], found[second]


def medians(first: list[Figures], second: list[Figures]) -> Iterator[str]:
    for before, after in columns(first, second):
        ratios = [b / a for a, b in zip(before, after, strict=True) if a]
        yield cell(median(before), median(after), median(ratios)) if ratios else "-"


def means(first: list[Figures], second: list[Figures]) -> Iterator[str]:
    for before, after in columns(first, second):
        yield cell(mean(before), mean(after), mean(after) / mean(before))


def columns(first: list[Figures], second: list[Figures]) -> Iterable[tuple[Sequence[float], ...]]:
    return zip(zip(*first, strict=True), zip(*second, strict=True), strict=True)


def cell(before: float, after: float, ratio: float) -> str:
    shown = [f"{value:,.0f}" if value >= 100 else f"{value:.3g}" for value in (before, after)]
    return f"{shown[0]} > {shown[1]} ({ratio:.2f})"


def users_file(directory: Path, namespaces: int) -> Path:
    names = ["bench", *[f"team{'s' * number}" for number in range(namespaces)]][:namespaces]
    path = directory / f"users-{namespaces}.yaml"
    path.touch(0o600)
    path.write_text(
        json.dumps([{"namespace": name, "prefixes": [f"{name}-"], "bytes": "1TiB"} for name in names])
    )
    return path


def main(options: argparse.Namespace) -> None:
    checkouts = (options.against or HERE).resolve(), HERE
    rows = []
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        files = [
            users_file(directory, count) if options.namespaces else None
            for count in (0, options.namespaces)
        ]
        first, second = [
            stack.enter_context(side(checkout, options.seconds, stored, users))
            for checkout, stored, users in zip(checkouts, options.stored or (0, 0), files, strict=True)
        ]
        for workload in ("reread", "read", "append") if options.stored else options.workload:
            note(workload)
            found = in_turn(first, second, workload, options.rounds)
            rows.append([workload, *medians(*found)])
        if options.stored:
            rows.append(["append, mean", *means(*found)])
    echo_table("", ("", *COLUMNS), rows)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve"]:
        with Scratch(Path(sys.argv[2], "config/three-nodes.yaml"), "pair") as scratch:
            run_loop(serve(scratch.config, float(sys.argv[3]), int(sys.argv[4])))
    else:
        parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
        which = parser.add_mutually_exclusive_group(required=True)
        which.add_argument("--against", type=Path, metavar="CHECKOUT")
        which.add_argument("--stored", type=int, nargs=2, metavar="EVENTS")
        which.add_argument("--namespaces", type=int, metavar="N")
        parser.add_argument("--rounds", type=int, default=20)
        parser.add_argument("--seconds", type=float, default=1.0)
        parser.add_argument(
            "--workload",
            nargs="+",
            choices=WORKLOADS,
            metavar="NAME",
            default=["1-writer", "64-writers", "64-writers-exact", "1024-in-flight"],
            help="as for `allsource bench`; default: the single-append workloads",
        )
        main(parser.parse_args())
