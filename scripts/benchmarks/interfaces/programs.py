"""The cost of a program from its start to its end, and of the node that it uses."""

import asyncio
import os
import sys
from contextlib import suppress
from pathlib import Path

from scripts.benchmarks.interfaces.meter import Cost, meter
from scripts.benchmarks.interfaces.setup import Setup, Store

_LAUNCHER = (sys.executable, "-I", "-S", Path(__file__).with_name("launcher.py"))
_NO_INPUT = Path(os.devnull)


async def program(
    setup: Setup, units: int, *words: object, node: Store | None = None, stdin: Path = _NO_INPUT
) -> tuple[Cost, bytes]:
    """The cost and the output of a program that must succeed."""
    usage, output = setup.directory / "usage", setup.directory / "output"
    with (
        stdin.open() as source,
        output.open("w") as sink,
        meter(units, node.pids if node else (), client=False) as cost,
    ):
        process = await asyncio.create_subprocess_exec(
            *map(str, (*_LAUNCHER, usage, *words)),
            stdin=source,
            stdout=sink,
            stderr=asyncio.subprocess.PIPE,
            cwd=setup.directory,
            env=os.environ | ({"ALLSOURCE_CONFIG": str(node.config)} if node else {}),
        )
        try:
            _, errors = await process.communicate()
        finally:
            with suppress(ProcessLookupError):
                process.kill()
    printed = output.read_bytes()
    if process.returncode:
        last_lines = (printed[-800:] + errors[-800:]).decode(errors="replace")
        raise RuntimeError(f"the program ended with status {process.returncode}: {last_lines}")
    cost.client_s, cost.client_mib = map(float, usage.read_text().split())
    return cost, printed


async def short_program(setup: Setup, *words: object, node: Store | None = None) -> tuple[Cost, bytes]:
    """The cheapest of three runs, or one run in a trial at a small scale."""
    runs = [await program(setup, 1, *words, node=node) for _ in range(3 if setup.scale >= 1 else 1)]
    return min(runs, key=lambda run: run[0].us)
