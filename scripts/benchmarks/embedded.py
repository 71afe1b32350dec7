"""Measures the embedded store beside another checkout, plain SQLite and `eventsourcing`'s SQLite recorder.

Each system has a process of its own, and each round a new store. The order of the systems reverses from
round to round. The figures are medians, and a ratio is the median of the rounds' ratios. The time includes
creating the events, which are those of `allsource bench`; only the embedded store validates their JSON.

SQLite uses WAL and `synchronous=full`, one transaction for each append, and a thread for each writer. The
embedded store has a task for each writer, on asyncio's loop unless `--uvloop` is given. In the rows with
queries, another task reads ten events at random times, a millisecond apart on average. The peers run only
with fsync.

`--against` names the other checkout, which needs its own `.venv`.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

from allsource.cli.output import echo, markdown_table, note
from scripts.benchmarks import embedded_side
from scripts.benchmarks.embedded_side import DURABLE, PEERS, WORKLOADS

THIS, OTHER = "this checkout", "other checkout"

Figures = list[float]
"""Events per second, and the p99 of the queries in seconds."""


@contextmanager
def side(python: Path | str, system: str, seconds: float) -> Iterator[Callable[[str], Figures]]:
    """The process of one system. The context's value measures one round of a workload."""
    command = [python, "-P", embedded_side.__file__, system, str(seconds)]  # -P: `queue.py` is beside it
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def answer() -> str:
            return process.stdout.readline() or sys.exit(f"{system} has failed in {python}: see above")

        def measure(workload: str) -> Figures:
            print(workload, file=process.stdin, flush=True)
            return json.loads(answer())

        answer()
        yield measure


def cell(rounds: list[Figures] | None, ours: list[Figures]) -> str:
    if rounds is None:
        return "-"
    rate, p99 = map(median, zip(*rounds, strict=True))
    text = f"{rate:,.0f}" + (f" at p99 {1e3 * p99:.2f} ms" if p99 else "")
    ratios = [our[0] / their[0] for our, their in zip(ours, rounds, strict=True) if their[0]]
    return text if rounds is ours or not ratios else f"{text} ({median(ratios):.2f})"


async def run(
    against: str = "",
    rounds: int = 8,
    seconds: float = 0.8,
    workload: Sequence[str] = tuple(WORKLOADS),
    no_peers: bool = False,
    uvloop: bool = False,
) -> None:
    loop = "uvloop" if uvloop else "asyncio"
    systems = {THIS: (sys.executable, loop)}
    if against:
        systems[OTHER] = f"{against}/.venv/bin/python", loop
        if not Path(systems[OTHER][0]).exists():  # noqa: ASYNC240 - nothing else runs
            sys.exit(f"{against} has no .venv/bin/python; run scripts/test in that checkout first")
    if not no_peers:
        systems.update({name: (sys.executable, name) for name in PEERS})
    rows = []
    with ExitStack() as stack:
        sides = {name: stack.enter_context(side(*system, seconds)) for name, system in systems.items()}
        for key in workload:
            note(WORKLOADS[key].title)
            names = [name for name in sides if name not in PEERS or WORKLOADS[key].address == DURABLE]
            figures: dict[str, list[Figures]] = {name: [] for name in names}
            for number in range(rounds):
                for name in reversed(names) if number % 2 else names:
                    figures[name].append(sides[name](key))
            rows.append([WORKLOADS[key].title, *(cell(figures.get(name), figures[THIS]) for name in sides)])
    echo(markdown_table(("events/s (this checkout's ratio to it)", *sides), rows))
