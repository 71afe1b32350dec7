"""Measures `allsource import` of CSV files into temporary clusters of three nodes, in about a minute.

A file has `--rows` orders of 1,000 customers. It is imported twice without ids, and into another cluster
twice with `--id`. History is `--history` rows of one stream that keep their times. The CPU time is the
command's, without its start. `--python` names another interpreter for the command, such as the previous
release's.
"""

from __future__ import annotations

import asyncio
import resource
import sys
import tempfile
import time
from datetime import datetime, timedelta
from pathlib import Path

from allsource.cli.control.scratch import Scratch
from allsource.cli.output import echo_table
from scripts.benchmarks.shared import THREE_NODES, running

CUSTOMERS = ("--stream", "customer", "--type", "status")
HISTORY = ("--stream-name", "orders", "--type", "status", "--time", "at")


def write_orders(path: Path, rows: int) -> Path:
    lines = ["order_no,customer,status,at,amount,currency,city,note"]
    for number in range(rows):
        at = (datetime(2024, 1, 1) + timedelta(seconds=number)).isoformat()
        lines.append(f"{number},customer-{number % 1000},Paid,{at},{number % 997}.50,EUR,Lisbon,by card")
    path.write_text("\n".join(lines) + "\n")
    return path


async def timed(*command: str | Path) -> tuple[float, float]:
    """The seconds and the CPU seconds of a command that must succeed."""
    began, before = time.monotonic(), resource.getrusage(resource.RUSAGE_CHILDREN)
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.DEVNULL)
    if await process.wait():
        raise SystemExit("the import has failed: see above")
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.monotonic() - began, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


async def run(rows: int = 100_000, history: int = 10_000, python: str = "") -> None:
    workloads = {
        ("rows without ids", "the same again"): (rows, CUSTOMERS),
        ("rows with --id", "the same again"): (rows, (*CUSTOMERS, "--id", "order_no")),
        ("history of one stream",): (history, HISTORY),
    }
    table = []
    for names, (count, options) in workloads.items():
        with Scratch(THREE_NODES, "bench") as scratch, tempfile.TemporaryDirectory() as directory:
            file = Path(directory, "orders.csv")
            command = (python or sys.executable, "-m", "allsource", "import", file, *options)
            async with running(scratch.config) as (cluster, _):
                await cluster.settled()
                write_orders(file, 0)
                _, start_s = await timed(*command, "--partial", "--config", scratch.config)
                write_orders(file, count)
                for name in names:
                    seconds, cpu_s = await timed(*command, "--config", scratch.config)
                    table.append(
                        (name, f"{count / seconds:,.0f}", f"{(cpu_s - start_s) / count * 1e6:.0f}")
                    )
    echo_table("", ("input", "rows/s", "CPU µs a row"), table)
