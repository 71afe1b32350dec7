"""`allsource bench --clients`: several processes make one result, and none outlives the command."""

import asyncio
import json
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from allsource.cli.app import FAILED, INTERRUPTED
from allsource.cli.bench.clients import Task, WorkerFailed, worker_processes
from allsource.cli.control.processes import until
from integration.harness import PATIENCE_S, Clusters
from tests.support.command_line import ALLSOURCE, allsource, exists

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmark reads /proc")


async def test_concurrent_workloads_run_in_every_process(clusters: Clusters) -> None:
    done = await asyncio.to_thread(
        allsource,
        *("bench", "--config", clusters.config(1), "--seconds", "3", "--clients", "3", "--json"),
        *("--workload", "1-writer", "--workload", "64-writers-exact", "--workload", "read-64"),
    )
    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout)["results"]
    assert [result["clients"] for result in results] == [1, 3, 3]
    for result, events in zip(results, (1, 1, 10), strict=True):
        assert result["per_second"] > 0
        # Each rate is rounded to a tenth.
        assert result["events_per_second"] == pytest.approx(
            events * result["per_second"], abs=events / 10 + 0.01
        )
        per_core = result["events_per_second"] / result["server_cores"]
        assert result["events_per_second_per_server_core"] == pytest.approx(per_core, rel=0.1)


async def test_a_worker_reports_the_error_of_a_request(clusters: Clusters) -> None:
    cluster = await clusters.start(1)
    async with worker_processes(cluster.config, 2) as (worker,):
        worker.send(Task("read-64", 1.0, 0.0, readable=["never-written"], singles=[]))
        await worker.receive()
        worker.send(0.0)  # a window that has passed
        assert (await worker.result(0)).units == 0
        worker.send(Task("read-64", 1e12, 0.0, readable=["never-written"], singles=[]))
        await worker.receive()
        worker.send(0.0)
        with pytest.raises(WorkerFailed, match="not_found"):
            await worker.result(0)


def children(parent: int) -> dict[int, bytes]:
    """The command lines of a process's children, by pid."""
    commands = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"\nPPid:\t{parent}\n" in (process / "status").read_text():
                commands[int(process.name)] = (process / "cmdline").read_bytes()
    return commands


@pytest.mark.parametrize(
    ("victim", "number", "status"),
    [
        ("worker", signal.SIGKILL, FAILED),
        ("command", signal.SIGTERM, INTERRUPTED),
        ("command", signal.SIGKILL, -signal.SIGKILL),
    ],
)
async def test_no_process_outlives_a_failure(
    clusters: Clusters, tmp_path: Path, victim: str, number: signal.Signals, status: int
) -> None:
    command = await asyncio.create_subprocess_exec(
        *(*ALLSOURCE, "bench", "--config", clusters.config(1), "--directory", tmp_path),
        *("--seconds", "600", "--clients", "3", "--workload", "64-writers"),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(PATIENCE_S):
            while not (line := await command.stderr.readline()).startswith(b"64-writers"):
                assert line, "the command ended before its workload"
            started = children(command.pid)
            workers = [pid for pid, words in started.items() if b"bench.clients" in words]
            assert len(workers) == 2
            os.kill(workers[0] if victim == "worker" else command.pid, number)
            output, errors = await command.communicate()
    finally:
        with suppress(ProcessLookupError):
            command.kill()
        await command.wait()
    assert (command.returncode, output) == (status, b"")
    assert b"Traceback" not in errors
    assert (f"pid {workers[0]}".encode() in errors) == (victim == "worker")
    await until(lambda: not any(map(exists, started)), PATIENCE_S, "all children to be gone")
