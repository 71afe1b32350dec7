"""Where the nodes and commands of a lifecycle run execute: in this process, or in processes of their own.

Both have real sockets and stores, and the same adjustable wall clocks. Only `InProcess` shortens the
product's timers, and only `Processes` kills with SIGKILL. As a program, this module is `allsource` on those
clocks: `python -m tests.lifecycle.machines CLOCKS NODE ARGUMENTS...`.
"""

import asyncio
import io
import mmap
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from datetime import datetime
from pathlib import Path
from typing import NamedTuple, Protocol
from unittest.mock import patch

import structlog

from allsource.cli import app
from allsource.cli.control.processes import NodeProcess, kill_all
from allsource.config.load import load_settings
from allsource.node import assembly
from allsource.node.running import start_node

SHORT_TIMERS = {
    "cli.backup.copying.PAUSE_S": 0.02,
    "cli.members.command.POLL_INTERVAL_S": 0.02,
    "cli.deletion.scavenge.POLL_S": 0.02,
    "client.consuming.consumer.BEAT_S": 0.04,
    "client.consuming.outages.PROBE_EVERY_S": 0.5,
    "client.consuming.partition_worker.MARK_EVERY_S": 0.01,
    "cluster.membership.clocks.FRESH_US": 500_000,
    "database.long_polls.PASSED_OVER_S": 0.05,
    "cluster.consumer_groups.coordinator.SETTLING_US": 200_000,
    "node.reconcile.controller.STEP_EVERY_S": 0.05,
    "node.reconcile.joining.PAUSE_S": 0.05,
    "node.replica.scavenger.REQUESTED_LIMIT_US": 0,
    "node.replica.scavenger.ROUND_S": 0.5,
    "node.replica.scavenger._POLL_S": 0.02,
    "node.requests.read.long_polls.TICK_US": 50_000,
    "node.requests.read.long_polls.PASSED_OVER_US": 50_000,
    "node.retention.rounds.PAUSE_US": 150_000,
    "node.retention.service.IDLE_PAUSE_US": 200_000,
    "node.retention.service.ROUND_INTERVAL_US": 20_000,
    "node.retention.service.PAUSE_US": 150_000,
}
"""Pauses between rounds of background work. Timeouts keep their values, so a busy machine is harmless."""

Kill = Callable[[], Awaitable[None]]
_real_time_ns = time.time_ns


def _machine_number(node: str) -> int:
    return int(node[1:].partition("-")[0])


class Clocks:
    """Wall clocks in a file that processes share: the true time, and the error of each machine."""

    def __init__(self, path: Path) -> None:
        self.path = path
        if not path.exists():
            path.write_bytes(bytes(mmap.PAGESIZE))
        with path.open("r+b") as file:
            self._offsets_s = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")

    def advance(self, seconds: int) -> None:
        self._offsets_s[0] += seconds

    def set_error(self, node: str, seconds: int) -> None:
        self._offsets_s[_machine_number(node)] = seconds

    def now_us(self, node: str = "") -> int:
        """The time on a node's clock, or the true time."""
        error_s = self._offsets_s[_machine_number(node)] if node else 0
        return _real_time_ns() // 1000 + (self._offsets_s[0] + error_s) * 1_000_000

    @contextmanager
    def installed(self, node: str = "") -> Iterator[None]:
        """Make one of the clocks the wall clock of this process."""

        class Shifted(datetime):
            @classmethod
            def now(cls, tz=None):
                return datetime.fromtimestamp(self.now_us(node) / 1e6, tz)

        with (
            patch("time.time_ns", lambda: self.now_us(node) * 1000),
            patch("allsource.storage.files.format.datetime", Shifted),
        ):
            yield


class Output(NamedTuple):
    """The result of a command."""

    status: int
    stdout: str
    stderr: str

    @property
    def text(self) -> str:
        return self.stdout + self.stderr


class Machines(Protocol):
    """Runs nodes and commands. Each node logs to `NODE.log`, beside its config file."""

    clocks: Clocks
    heartbeat_s: float
    """The nodes' heartbeat interval, and the unit of every wait."""

    async def start(self, config: Path, node: str) -> Kill:
        """Start a node. The result stops it without a handover."""

    async def command(self, *arguments: str) -> Output: ...


class InProcess:
    """Nodes on the running event loop, and commands in a thread."""

    heartbeat_s = 0.04

    def __init__(self, clocks: Clocks, stack: ExitStack) -> None:
        self.clocks = clocks
        self._stack = stack
        stack.enter_context(clocks.installed())
        for name, value in SHORT_TIMERS.items():
            stack.enter_context(patch(f"allsource.{name}", value))
        # Only the main thread can handle signals.
        stack.enter_context(patch("allsource.cli.loop._until_signal", lambda main, received: main))
        stack.enter_context(patch("allsource.node.http.about.document"))  # half of a node's start
        stack.callback(sys.setswitchinterval, sys.getswitchinterval())
        sys.setswitchinterval(0.0005)

    def log_to(self, path: Path) -> structlog.typing.FilteringBoundLogger:
        file = self._stack.enter_context(path.open("a"))
        return structlog.wrap_logger(
            structlog.WriteLogger(file),
            [structlog.processors.format_exc_info, structlog.processors.KeyValueRenderer()],
            structlog.make_filtering_bound_logger("info"),
        )

    async def start(self, config: Path, node: str) -> Kill:
        log = self.log_to(config.with_name(f"{node}.log"))
        with patch.object(assembly, "wall_us", lambda: self.clocks.now_us(node)):
            return (await start_node(load_settings(config), node, log)).stop

    async def command(self, *arguments: str) -> Output:
        with redirect_stdout(io.StringIO()) as stdout, redirect_stderr(io.StringIO()) as stderr:
            status = await asyncio.to_thread(app.run, arguments)
        return Output(status, stdout.getvalue(), stderr.getvalue())


class Processes:
    """A process for each node and each command, with the product's own timers."""

    heartbeat_s = 0.1

    def __init__(self, clocks: Clocks, stack: ExitStack) -> None:
        self.clocks = clocks
        self._program = sys.executable, "-m", __name__, str(clocks.path)

    async def start(self, config: Path, node: str) -> Kill:
        command = [*self._program, node, "node", str(config), "--id", node, "--single"]
        process = NodeProcess(node, command, output=config.with_name(f"{node}.log"))
        process.start()
        return lambda: asyncio.to_thread(kill_all, [process])

    async def command(self, *arguments: str) -> Output:
        pipes = {"stdin": asyncio.subprocess.DEVNULL, "stdout": asyncio.subprocess.PIPE}
        process = await asyncio.create_subprocess_exec(
            *self._program, "", *arguments, stderr=asyncio.subprocess.PIPE, **pipes
        )
        try:
            stdout, stderr = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
        return Output(await process.wait(), stdout.decode(), stderr.decode())


if __name__ == "__main__":
    with Clocks(Path(sys.argv[1])).installed(sys.argv[2]):
        sys.exit(app.run(sys.argv[3:]))
