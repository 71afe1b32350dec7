"""After a failed fsync, a node does not serve again until an operator has removed its marker."""

import asyncio
import os
import subprocess
import sys
import threading
import uuid
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from pathlib import Path

import aiohttp
import pytest
import structlog

from allsource.cli.control.ports import free_ports
from allsource.node import sync_marker
from allsource.node.replica.exit import (
    EXIT_SYNC_FAILED,
    end_for_broken_state,
    end_for_failed_sync,
    recording_failed_syncs,
)
from allsource.node.sync_marker import MEMORY, NAME, SyncMarker
from tests.support.nodes import settings_in
from tests.waiting import DEADLINE_S, until

CONFIG = """
cluster_name: {name}
secret: a-secret-for-this-test
insecure: true
partitions: 1
nodes: [{{id: n1, host: 127.0.0.1, port: {port}, http_port: {http_port}, data_dir: data}}]
"""
NODE_ON_A_FAULTY_DISK = """
import errno, os
from allsource.cli import main
from allsource.node import sync_marker
from allsource.storage.rocksdb.storage import RocksStorage

def failing_while(name, call):
    def fail_or_call(*arguments):
        if os.path.exists(name):
            raise OSError(errno.EIO, "Input/output error")
        return call(*arguments)
    return fail_or_call

RocksStorage._sync = failing_while("syncs-fail", RocksStorage._sync)
sync_marker.write_durably = failing_while("writes-fail", sync_marker.write_durably)
main()
"""


class Machine:
    """Runs a node whose disk fails while certain files exist in `directory`."""

    def __init__(self, directory: Path, http: aiohttp.ClientSession, stack: ExitStack) -> None:
        self.directory, self._http, self._stack = directory, http, stack
        name, (port, http_port) = f"test-{uuid.uuid4().hex}", free_ports(2)
        (directory / "allsource.yaml").write_text(CONFIG.format(name=name, port=port, http_port=http_port))
        self._url = f"http://127.0.0.1:{http_port}/v1/streams/s/events"
        self.on_disk, self.in_memory = directory / "data" / NAME, MEMORY / f"{NAME}-{name}-n1"
        stack.callback(self.in_memory.unlink, missing_ok=True)

    def start(self, *options: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-c", NODE_ON_A_FAULTY_DISK, "node", "--id", "n1", *options]
        with (self.directory / "log").open("w") as log:
            node = self._stack.enter_context(subprocess.Popen(command, cwd=self.directory, stderr=log))
        self._stack.callback(node.kill)
        return node

    def names(self, marker: Path) -> bool:
        """Whether the node's log has the command that removes the marker."""
        return f"rm {marker}" in (self.directory / "log").read_text()

    async def appends(self) -> bool:
        with suppress(aiohttp.ClientError):
            async with self._http.post(self._url, json={"events": [{"type": "T", "data": 1}]}) as response:
                return response.status == 201
        return False

    async def until_it_appends(self) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while not await self.appends():  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def fail_once(self, *faults: str) -> None:
        """Let the disk fail during one append, and recover."""
        await self.until_it_appends()
        for fault in faults:
            (self.directory / fault).touch()
        assert not await self.appends()
        for fault in faults:
            (self.directory / fault).unlink()


@pytest.fixture
async def machine(tmp_path: Path) -> AsyncIterator[Machine]:
    async with aiohttp.ClientSession() as http:
        with ExitStack() as stack:
            yield Machine(tmp_path, http, stack)


@pytest.mark.process
async def test_a_node_stays_down_until_its_marker_is_removed(machine: Machine) -> None:
    node = machine.start()
    await machine.fail_once("syncs-fail")
    assert node.wait(DEADLINE_S) == EXIT_SYNC_FAILED
    assert machine.start().wait(DEADLINE_S) == EXIT_SYNC_FAILED
    assert machine.names(machine.on_disk)

    machine.start("--wait-for-disk-check")
    await until(lambda: machine.names(machine.on_disk))
    assert not await machine.appends()
    machine.on_disk.unlink()
    await machine.until_it_appends()


@pytest.mark.process
@pytest.mark.skipif(not MEMORY.is_dir(), reason=f"needs {MEMORY}")
async def test_a_node_that_waits_does_so_even_if_the_disk_refuses_the_marker(machine: Machine) -> None:
    node = machine.start("--wait-for-disk-check")
    await machine.fail_once("writes-fail", "syncs-fail")
    await until(lambda: machine.names(machine.in_memory))
    assert (node.poll(), machine.on_disk.exists(), await machine.appends()) == (None, False, False)

    node.terminate()  # as after a failed liveness probe
    assert node.wait(DEADLINE_S) == 0
    machine.start("--wait-for-disk-check")
    await until(lambda: machine.names(machine.in_memory))
    machine.in_memory.unlink()
    await machine.until_it_appends()


def test_the_exit_of_another_thread_waits_for_the_marker(monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[str] = []
    monkeypatch.setattr(os, "_exit", lambda status: steps.append("exit"))
    log = structlog.wrap_logger(None, processors=[structlog.testing.LogCapture()])
    other = threading.Thread(target=end_for_broken_state, args=(log, OSError()))

    def record(error: BaseException) -> None:
        other.start()
        other.join(0.1)
        steps.append("marker")

    with recording_failed_syncs(record):
        end_for_failed_sync(log, OSError())
    other.join()
    assert steps == ["marker", "exit", "exit"]


def test_a_disk_that_hangs_does_not_hold_up_the_exit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_returned, heard = threading.Event(), structlog.testing.LogCapture()
    monkeypatch.setattr(sync_marker, "WRITE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(sync_marker, "write_durably", lambda *_: has_returned.wait(DEADLINE_S))
    log = structlog.wrap_logger(None, processors=[heard])
    SyncMarker(settings_in(tmp_path, 1), "n1", log, waits=False).record(OSError())
    has_returned.set()
    assert [entry["path"] for entry in heard.entries] == [str(tmp_path / "n1" / NAME)]
