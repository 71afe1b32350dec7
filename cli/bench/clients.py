"""Runs a workload in several client processes, because one Python process cannot saturate many nodes.

The command's own process is the `Coordinator`, and each other one is a `Worker`. Every process runs the
whole workload with its own connections and streams, so N processes offer N times the load. A workload with
one request in flight measures latency, and stays in the coordinator.

The processes exchange lines of JSON. The coordinator prepares the data, and sends a `Task`. Once every
worker is ready, it sends the time of the start, on a clock that all processes of a machine share, so all
of them count the same window. Each worker returns all its latencies: percentiles cannot be averaged.
"""

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import click
import msgspec

from allsource.cli.bench.events import Events
from allsource.cli.bench.measure import Operation, WorkloadResult, merge
from allsource.cli.bench.workloads import WORKLOADS, Bench
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.processes import PARENT_VARIABLE, die_with_parent
from allsource.cli.loop import run_loop
from allsource.cli.targets import connect
from allsource.config.document import ConfigFault
from allsource.storage.model.errors import AllsourceError

_LINE_BYTES_MAX = 1 << 32
_SILENCE_S_MAX = 120.0
"""How long a worker may take to start, or to report after the window. Its requests time out far sooner."""


class WorkerFailed(click.ClickException):
    """A client process failed, so the workload has no result."""


class Task(msgspec.Struct):
    """The workload that a worker runs next."""

    workload: str
    seconds: float
    warm_up_s: float
    readable: list[str]
    singles: list[str]


class Report(msgspec.Struct):
    """A worker's message. Without a result or an error, it says that the worker is ready."""

    result: WorkloadResult | None = None
    error: str | None = None


# -- in the command's process


class WorkerProcess:
    """The coordinator's end of one worker."""

    def __init__(self, number: int, process: asyncio.subprocess.Process) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._name = f"client process {number} (pid {process.pid})"
        self._process, self._input, self._output = process, process.stdin, process.stdout

    def send(self, message: Task | float) -> None:
        """Send a task or a start time. If the worker has exited, the next `receive` reports that."""
        if not self._input.is_closing():
            self._input.write(msgspec.json.encode(message) + b"\n")

    async def receive(self, due_s: float = 0.0) -> Report:
        """The next report, which is due in `due_s` seconds. Raises `WorkerFailed`."""
        try:
            async with asyncio.timeout(due_s + _SILENCE_S_MAX):
                line = await self._output.readline()
        except TimeoutError:
            raise WorkerFailed(f"{self._name} has not responded for {_SILENCE_S_MAX:g} s") from None
        if not line.endswith(b"\n"):
            status = await self._process.wait()
            how = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
            raise WorkerFailed(f"{self._name} {how}, so the benchmark has no result")
        report = msgspec.json.decode(line, type=Report)
        if report.error is not None:
            raise WorkerFailed(f"{self._name} failed: {report.error}")
        return report

    async def result(self, due_s: float) -> WorkloadResult:
        """The result of the current task. Raises `WorkerFailed`."""
        report = await self.receive(due_s)
        assert report.result is not None
        return report.result

    async def kill(self) -> None:
        """End the process and wait for it. A worker has no state to save."""
        with suppress(ProcessLookupError):
            self._process.kill()
        await self._process.wait()


@asynccontextmanager
async def worker_processes(config: Path, clients: int) -> AsyncIterator[list[WorkerProcess]]:
    """The workers that make `clients` processes together with this one, once they have connected."""
    workers = []
    async with AsyncExitStack() as stack:
        for number in range(2, clients + 1):
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", __name__, str(config), str(number)),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                env={**os.environ, PARENT_VARIABLE: str(os.getpid())},
                limit=_LINE_BYTES_MAX,
                start_new_session=True,  # Ctrl-C reaches only the coordinator
            )
            workers.append(WorkerProcess(number, process))
            stack.push_async_callback(workers[-1].kill)
        for worker in workers:
            await worker.receive()
        yield workers


@dataclass
class Coordinator(Bench):
    """A bench whose concurrent workloads also run in the `others`."""

    others: Sequence[WorkerProcess] = ()

    async def loop(self, name: str, unit: str, workers: int, operation: Operation) -> WorkloadResult:
        """Run the workload `name` in all processes, and merge their results."""
        if workers == 1 or not self.others:
            return await super().loop(name, unit, workers, operation)
        for other in self.others:
            other.send(Task(name, self.seconds, self.warm_up_s, self.readable, self.singles))
        for other in self.others:
            await other.receive()
        start = time.perf_counter()
        for other in self.others:
            other.send(start)
        own = self.loop_from(start, name, unit, workers, operation)
        results = [other.result(self.warm_up_s + self.seconds) for other in self.others]
        tasks = [asyncio.create_task(part) for part in (own, *results)]
        try:
            return merge(await asyncio.gather(*tasks))
        finally:
            for task in tasks:  # a failure ends the window at once
                task.cancel()


# -- in a worker's process


class Worker(Bench):
    """A bench that starts each loop when the coordinator says so."""

    async def loop(self, name: str, unit: str, workers: int, operation: Operation) -> WorkloadResult:
        """Report that the workload is ready, and run it from the coordinator's start time."""
        _send(Report())
        start = msgspec.json.decode(await _receive(), type=float)
        return await self.loop_from(start, name, unit, workers, operation)


def _send(report: Report) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(report) + b"\n")
    sys.stdout.buffer.flush()


async def _receive() -> bytes:
    """The coordinator's next line. The loop keeps running meanwhile, and serves the connections."""
    line: bytes = await asyncio.to_thread(sys.stdin.buffer.readline)
    if not line:
        raise EOFError
    return line


async def _serve(config: Path, number: int) -> None:
    cluster = ClusterProcess(config, nodes={})
    async with connect(cluster.settings) as client:
        bench = Worker(client, cluster, nodes=(), seconds=0.0, seed=number, events=Events(number))
        _send(Report())
        while True:
            task = msgspec.json.decode(await _receive(), type=Task)
            bench.seconds, bench.warm_up_s = task.seconds, task.warm_up_s
            bench.readable, bench.singles = task.readable, task.singles
            _send(Report(await WORKLOADS[task.workload](bench)))


def _main(config: str, number: str) -> None:
    die_with_parent()
    try:
        run_loop(_serve(Path(config), int(number)))
    except EOFError, BrokenPipeError:
        pass  # the coordinator has exited
    except KeyboardInterrupt:
        _send(Report(error="a signal interrupted it"))
    except AllsourceError as error:
        _send(Report(error=f"{error.message} [{error.code}]"))
    except (ConfigFault, OSError, click.ClickException) as error:
        _send(Report(error=str(error)))


if __name__ == "__main__":
    _main(*sys.argv[1:])
