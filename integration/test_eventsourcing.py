"""Runs the `eventsourcing` library's recorder tests against a cluster while leaders are killed."""

import asyncio
import os
import sys

import pytest

from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters
from tests.examples import README
from tests.pyeventsourcing.stores import SHARED_VARIABLE

TESTS = "tests/pyeventsourcing/test_library_recorders.py"


@pytest.mark.slow
async def test_recorders_work_while_leaders_are_killed(clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    address = f"allsource://{','.join(cluster.addresses)}?secret={CLIENT_SECRET}&timeout_s=60"
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", "not slow"]
    process = await asyncio.create_subprocess_exec(
        *command,
        *("-k", "InCluster", TESTS),
        cwd=README.parent,
        env={**os.environ, SHARED_VARIABLE: address},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    said = asyncio.create_task(process.communicate())
    kills = 0
    while not said.done():
        victim = cluster.ids[kills % 3]
        cluster.kill(victim)
        kills += 1
        cluster.start(victim)
        await cluster.ready(victim)
        await cluster.caught_up(victim, PATIENCE_S)
    output, _ = await said
    assert process.returncode == 0, output.decode()
    assert kills >= 3
