"""Measures the CPU time of each feature through each interface, at two sizes, beside a baseline (Linux).

A row is a name or a pattern, such as `cli.export` or 'http.*'. All rows take about ten minutes. Some need
PostgreSQL or Node.js. A row that fails does not stop the others, and makes the exit status 1.

us            CPU time of the client and the servers for each further unit, so without start-up
ratio         `us` relative to that of the baseline, which runs once, when a row first needs it
small, large  the client's + the servers' us for each unit at each size, with start-up
growth        large / small. Above 1, the cost grows faster than the job
MiB           the large run's peak memory: its rise in a running process, and all of it in a command

The events have 50 bytes to 20 KB of JSON (median 0.25 KB, mean 1.9 KB), with text that is not ASCII,
metadata and two labels. Four in five go to streams of about four events, and the others to three long ones.
A node is single, with 32 partitions and fsync. PostgreSQL runs without fsync.

--against  Another checkout, with its own `.venv`. The two take turns in each of `--rounds` rounds, and the
           ratio is the median of this checkout's `us` relative to the other's.
--seed     Varies the events.
--scale    Multiplies the sizes.
--json     Print an object for each row.
--list     Describe the rows, and measure nothing.
"""

import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from allsource.cli.output import echo_json, echo_table, note
from scripts.benchmarks.interfaces.meter import Cost
from scripts.benchmarks.interfaces.report import Figures, cells, comparison_of, cost_us, figures_of
from scripts.benchmarks.interfaces.rows import all_rows, select
from scripts.benchmarks.interfaces.side import RowFailed, Side
from scripts.benchmarks.shared import ROOT


async def costs_of(side: Side, name: str, scale: float, *, is_first: bool = True) -> list[Cost]:
    """The row's cost at each of its sizes."""
    row = all_rows()[name]
    sizes = row.scaled(scale)
    if row.warms_up and is_first:
        await side.measure(name, sizes[0])
    return [await side.measure(name, size) for size in sizes]


async def beside_baseline(side: Side, scale: float, known: dict[str, list[Cost]], name: str) -> Figures:
    baseline = all_rows()[name].baseline
    for needed in filter(None, (name, baseline)):
        known[needed] = known.get(needed) or await costs_of(side, needed, scale)
    figures = figures_of(known[name])
    if baseline:
        base_us = cost_us(known[baseline])
        figures |= {"baseline": baseline, "baseline_us": base_us, "ratio": figures["cost_us"] / base_us}
    return figures


async def beside_checkout(own: Side, other: Side, scale: float, rounds: int, name: str) -> Figures:
    costs: dict[Side, list[list[Cost]]] = {own: [], other: []}
    for number in range(rounds):
        for side in (other, own) if number % 2 else (own, other):
            costs[side].append(await costs_of(side, name, scale, is_first=not number))
    return comparison_of(costs[own], costs[other])


async def report(names: Sequence[str], measure: Callable[[str], Awaitable[Figures]], as_json: bool) -> int:
    lines, failed = [], []
    for name in names:
        try:
            figures = {"row": name, "unit": all_rows()[name].unit, **await measure(name)}
        except RowFailed as error:
            note(str(error))
            failed.append(name)
            continue
        if as_json:
            echo_json(figures)
        else:
            lines.append(cells(figures))
            note("{row}: {us} us per {per}".format_map(lines[-1]))
    if lines:
        echo_table("", list(lines[0]), [list(line.values()) for line in lines])
    if failed:
        note(f"{len(failed)} of {len(names)} rows failed: {' '.join(failed)}")
    return int(bool(failed))


async def run(
    *rows: str,
    against: str = "",
    rounds: int = 3,
    seed: int = 1,
    scale: float = 1.0,
    json: bool = False,
    list: bool = False,
) -> int:
    names = select(rows or ["*"])
    if list:
        lines = [(name, all_rows()[name].baseline, all_rows()[name].about) for name in names]
        echo_table("", ("row", "baseline", "method"), lines)
        return 0
    async with AsyncExitStack() as stack:
        own = await stack.enter_async_context(Side(ROOT, Path(sys.executable), seed, scale))
        if not against:
            return await report(names, partial(beside_baseline, own, scale, {}), json)
        other = await stack.enter_async_context(other_side(Path(against), seed, scale))
        return await report(names, partial(beside_checkout, own, other, scale, rounds), json)


def other_side(checkout: Path, seed: int, scale: float) -> Side:
    if not (python := checkout.resolve() / ".venv/bin/python").exists():
        raise SystemExit(f"{checkout} has no .venv: run scripts/test there")
    return Side(checkout.resolve(), python, seed, scale)
