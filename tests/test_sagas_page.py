"""The guide to sagas: its code is that of examples/warehouse, its command runs, and the tests pass."""

import os
import shlex
import subprocess
import sys
import time
from datetime import timedelta

import pytest

from allsource import NewEvent, Timer
from allsource.testing.node import MemoryNode
from tests.examples import README, fenced, page, replaced, run
from tests.waiting import DEADLINE_S

WAREHOUSE = README.parent / "examples" / "warehouse"
GUIDE = page("guides/sagas")


def test_the_code_is_that_of_the_example():
    decisions, process, _ = fenced(GUIDE, "python")
    assert " ".join(decisions.split()) in " ".join((WAREHOUSE / "aggregates.py").read_text().split())
    assert (WAREHOUSE / "process.py").read_text().endswith(process.removeprefix("# process.py\n"))


async def test_the_list_of_unfinished_orders():
    with MemoryNode(partitions=2) as node:
        async with node.client(timeout_s=DEADLINE_S) as client:
            for stream in ("order-1", "other-1"):
                await client.append(
                    stream, [], timers=[Timer("t", timedelta(days=1), NewEvent.json("Due"))]
                )
            await run(fenced(GUIDE, "python")[-1], names := {"client": client})
    assert names["pending"] == ["order-1"]


@pytest.mark.process
def test_the_tests_of_the_example_pass(monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    command = [sys.executable, "-m", "pytest", "-p", "pytest_asyncio.plugin", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=WAREHOUSE, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.process
def test_the_command_starts_a_worker():
    with MemoryNode(partitions=2) as node, node.blocking_client(timeout_s=DEADLINE_S) as client:
        here = {
            "127.0.0.1:7101,127.0.0.1:7102": node.address,
            "change-me-clients-of-three-nodes": node.secret,
        }
        export, command = map(shlex.split, replaced(fenced(GUIDE, "sh")[0], here).splitlines())
        environment = os.environ | dict(each.split("=") for each in export[1:])
        client.append("order-1", NewEvent.json("OrderPlaced", {"lines": {"stock-apples": 1}}))
        with subprocess.Popen([sys.executable, "-m", *command], cwd=WAREHOUSE, env=environment) as worker:
            try:
                deadline = time.monotonic() + DEADLINE_S
                while list(client.stream("order-1"))[-1].type != "OrderRejected":
                    assert worker.poll() is None
                    assert time.monotonic() < deadline
                    time.sleep(0.2)
            finally:
                worker.kill()
