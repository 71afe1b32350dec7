"""Release 103af6a and today's code work together: its nodes in one cluster with today's, and its client
library and command against both. The release is built from git history."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from allsource.cli.control.cluster import ClusterProcess
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, end, faults, written_to
from tests.releases.builds import FORMAT_2, ROOT, build_of, upgrade

LOAD = ROOT / "tests" / "releases" / "programs" / "load_103af6a.py"


@asynccontextmanager
async def old_application(cluster: ClusterProcess) -> AsyncIterator[Callable[[], Awaitable[None]]]:
    """Run an application on the release's client library. The context's value waits for further
    acknowledgements. At the end, each of the application's readers must have every acknowledged event."""
    command = [*build_of(FORMAT_2).python, str(LOAD), CLIENT_SECRET, *cluster.addresses]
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


async def test_a_cluster_of_the_release_is_upgraded_node_by_node_under_load(clusters: Clusters) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=8))
    build_of(FORMAT_2).put_into(cluster)
    await cluster.start_all()
    async with written_to(cluster) as writers, old_application(cluster) as progress:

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
            assert is_known == {one: one <= node_id for one in cluster.ids}, "only new nodes report it"
            if node_id == "n2":  # the last old node crashes, then reopens data sent by new leaders
                cluster.kill("n3")
                await progress()
                await start("n3")
    assert await faults(cluster, writers.history) == []


async def test_the_releases_client_and_command_work_with_a_cluster_founded_today(
    clusters: Clusters,
) -> None:
    cluster = await clusters.start(3, partitions=8)
    async with old_application(cluster) as progress:
        cluster.kill("n2")
        await progress()

    async def old_command(*arguments: str) -> str:
        return await asyncio.to_thread(build_of(FORMAT_2).allsource, *arguments, "--config", cluster.config)

    await old_command("append", "by-command", "--type", "Typed", '{"by": "hand"}')
    assert "Typed" in await old_command("read", "by-command")
    cluster.start("n2")
    await cluster.settled()
    assert len(json.loads(await old_command("status", "--json"))["nodes"]) == 3
