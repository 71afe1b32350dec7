"""The releases since 0.2 and today's code work together: their nodes in one cluster with today's, and
their client libraries and commands against both. The releases are built from git history."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.client import Client
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, end, faults, written_to
from tests.releases.builds import (
    FORMAT_2,
    FORMAT_3,
    FORMAT_5,
    RELEASE_0_7,
    RELEASE_0_10,
    RELEASES,
    ROOT,
    Build,
    build_of,
    upgrade,
)
from tests.support.samples import slow_after

pytestmark = pytest.mark.tooling

LOAD = ROOT / "tests" / "releases" / "programs" / "load_103af6a.py"


@pytest.fixture(
    params=slow_after(2, [FORMAT_2, RELEASES[-1], FORMAT_3, FORMAT_5, RELEASE_0_7, RELEASE_0_10])
)
def release(request: pytest.FixtureRequest) -> Build:
    return build_of(request.param)


@asynccontextmanager
async def old_application(
    release: Build, cluster: ClusterProcess
) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Run an application on the release's client library. The context's value waits for further
    acknowledgements. At the end, each of the application's readers must have every acknowledged event."""
    command = [*release.python, str(LOAD), CLIENT_SECRET, *cluster.addresses]
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)

    async def progress() -> None:
        process.stdin.write(b"\n")
        assert await asyncio.wait_for(process.stdout.readline(), PATIENCE_S + 10) == b"progress\n"

    try:
        await progress()
        yield progress
        process.stdin.close()
        output = await asyncio.wait_for(process.stdout.read(), 2 * PATIENCE_S)
        assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    report = json.loads(output)
    assert all(report["acknowledged"].values())
    for reader, ids in report["readers"].items():
        assert ids == report["acknowledged"], reader


async def test_a_cluster_of_the_release_is_upgraded_node_by_node_under_load(
    clusters: Clusters, release: Build
) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=8))
    release.put_into(cluster)
    await cluster.start_all()
    async with written_to(cluster) as writers, old_application(release, cluster) as progress:

        async def start(node_id: str) -> None:
            cluster.start(node_id)
            await cluster.settled()  # each node leads its share of the partitions again
            assert await writers.all_accept(writers.now(), PATIENCE_S) == []
            await progress()

        for node_id in cluster.ids:
            assert await end(cluster, node_id) == 0
            upgrade(cluster, node_id)
            await start(node_id)
            is_known = {
                node.id: node.compiled is not None for node in (await cluster.status(node_id)).nodes
            }
            if release.commit == FORMAT_2:
                assert is_known == {one: one <= node_id for one in cluster.ids}, "only new nodes report it"
            async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
                state = await client.group("old-workers").state()  # old nodes cannot count a lag
            assert len(state.partitions) == 8
            assert (state.filter is None) == (release.commit in (FORMAT_2, FORMAT_3)), (
                "they store no filter"
            )
            if node_id == "n2":  # the last old node crashes, then reopens data sent by new leaders
                cluster.kill("n3")
                await progress()
                await start("n3")
    assert await faults(cluster, writers.history) == []


async def test_the_releases_client_and_command_work_with_a_cluster_founded_today(
    clusters: Clusters, release: Build
) -> None:
    cluster = await clusters.start(3, partitions=8)
    async with old_application(release, cluster) as progress:
        cluster.kill("n2")
        await progress()

    async def old_command(*arguments: str) -> str:
        return await asyncio.to_thread(release.allsource, *arguments, "--config", cluster.config)

    await old_command("append", "by-command", "--type", "Typed", '{"by": "hand"}')
    assert "Typed" in await old_command("read", "by-command")
    cluster.start("n2")
    await cluster.settled()
    assert len(json.loads(await old_command("status", "--json"))["nodes"]) == 3
