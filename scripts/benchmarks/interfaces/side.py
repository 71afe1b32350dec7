"""The process that measures one checkout. It runs these files with the checkout's Python and product.

It reads a row's name and a size from each input line, and prints the cost. It ends after a failure, so
that no task or damaged store affects the next row. Its event loop is asyncio's, as in most applications.
"""

import asyncio
import json
import logging
import os
import signal
import sys
import tempfile
import traceback
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import astuple
from pathlib import Path

from allsource.cli.control.processes import PARENT_VARIABLE, die_with_parent
from allsource.config.version import VERSION
from allsource.node.compiled import loading
from scripts.benchmarks.interfaces.meter import Cost
from scripts.benchmarks.interfaces.rows import all_rows
from scripts.benchmarks.interfaces.setup import Setup
from scripts.benchmarks.shared import ROOT

_RUN_S, _CLEAN_UP_S = 600, 15


class RowFailed(Exception):
    """The process has ended, after printing the reason if it knows one."""


class Side(AbstractAsyncContextManager["Side"]):
    """Starts the process when it is needed."""

    def __init__(self, checkout: Path, python: Path, seed: int, scale: float) -> None:
        self._command = (python, "-m", __name__, checkout, seed, scale)
        self._process: asyncio.subprocess.Process | None = None

    async def _start(self) -> asyncio.subprocess.Process:
        self._directory = tempfile.TemporaryDirectory(prefix="allsource-bench-", ignore_cleanup_errors=True)
        os.chmod(self._directory.name, 0o711)  # PostgreSQL may run as another user
        variables = {
            PARENT_VARIABLE: str(os.getpid()),
            "TMPDIR": self._directory.name,
            "PYTHONDONTWRITEBYTECODE": "",  # an installed package has its bytecode
            "ALLSOURCE_BACKGROUND_BUILD": "0",
        }
        return await asyncio.create_subprocess_exec(
            *map(str, self._command),
            cwd=ROOT,
            env=os.environ | variables,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            start_new_session=True,  # Ctrl-C reaches only the parent
        )

    async def measure(self, name: str, size: int) -> Cost:
        self._process = self._process or await self._start()
        self._process.stdin.write(f"{name} {size}\n".encode())
        problem = f"took more than {_RUN_S} s"
        with suppress(TimeoutError):
            if line := await asyncio.wait_for(self._process.stdout.readline(), _RUN_S):
                return Cost(*json.loads(line))
            problem = "failed"
        await self.__aexit__()
        raise RowFailed(f"{name} {problem} at the size {size:,}")

    async def __aexit__(self, *_: object) -> None:
        process, self._process = self._process, None
        if process is None:
            return
        for stop in (process.terminate, process.kill):
            with suppress(ProcessLookupError, TimeoutError):
                stop()
                await asyncio.wait_for(process.wait(), _CLEAN_UP_S)
        process.stdin.close()
        self._directory.cleanup()


async def _serve(checkout: str, seed: str, scale: str) -> None:
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    logging.getLogger("allsource").setLevel(logging.ERROR)
    print(f"{checkout}: {VERSION}, {'compiled' if loading.usable() else 'pure'} nodes", file=sys.stderr)
    try:
        async with Setup(Path(checkout), Path(tempfile.gettempdir()), int(seed), float(scale)) as setup:
            while line := await asyncio.to_thread(sys.stdin.readline):
                name, size = line.split()
                print(json.dumps(astuple(await rows[name].measure(setup, int(size)))), flush=True)
    except asyncio.CancelledError:
        pass
    except BaseException:  # the tests' helpers report a missing program with pytest's `Skipped`
        traceback.print_exc()
    os._exit(0)  # a thread may wait for input, or in a row


if __name__ == "__main__":
    die_with_parent()
    rows = all_rows()
    asyncio.run(_serve(*sys.argv[1:]))
