"""Runs the installed `allsource` command, and clusters that it launches."""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from allsource.cli.control.processes import until
from integration.harness import PATIENCE_S

ALLSOURCE = [sys.executable, "-m", "allsource"]


def allsource(
    *arguments: str | Path, stdin: bytes = b"", **environment: str
) -> subprocess.CompletedProcess[str]:
    """Run a command to completion."""
    done = subprocess.run(
        [*ALLSOURCE, *map(str, arguments)],
        input=stdin,
        capture_output=True,
        timeout=280,
        env={**os.environ, **environment},
        check=False,
    )
    out, err = done.stdout.decode(), done.stderr.decode()
    assert "Traceback" not in out + err, out + err
    return subprocess.CompletedProcess(done.args, done.returncode, out, err)


class Launch:
    """A running `allsource launch --json` and its output."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.happened: list[dict[str, Any]] = []
        self._reading = asyncio.create_task(self._read())

    async def _read(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            self.happened.append(json.loads(line))

    def told(self, happened: str, node: str | None = None) -> list[dict[str, Any]]:
        """The output records of this kind for this node."""
        return [
            one for one in self.happened if one["happened"] == happened and node in (None, one.get("node"))
        ]

    async def until(self, condition: Callable[[], bool], what: str) -> None:
        """Wait for a condition on its output or behaviour."""
        await until(condition, PATIENCE_S, f"{what}; it said {self.happened[-3:]}")

    async def ended(self) -> int:
        """Its exit status, once all its output has been read."""
        async with asyncio.timeout(PATIENCE_S):
            await self._reading
            return await self.process.wait()

    def pids(self) -> list[int]:
        """The pids of every child that was ever started."""
        return [one["pid"] for one in self.told("started")]


@contextlib.asynccontextmanager
async def launched(config: Path, *options: str) -> AsyncIterator[Launch]:
    process = await asyncio.create_subprocess_exec(
        *ALLSOURCE,
        "launch",
        str(config),
        "--json",
        *options,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    launch = Launch(process)
    try:
        yield launch
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await launch.ended()
        await launch.until(lambda: not any(map(exists, launch.pids())), "all children to be gone")


def exists(pid: int) -> bool:
    """Whether a process is alive. A zombie is not, unless only its main thread has ended: the other threads
    still hold its locks and ports."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    fields = stat[stat.rindex(")") + 2 :].split()
    state, threads = fields[0], int(fields[17])
    return state not in "ZX" or threads > 1
