"""The previous release and today's code work together: its nodes in one cluster with today's, and its
client library and command against both. Older ones are refused. The releases are built from git history.
"""

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import httpx
import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.processes import until
from allsource.client import Client, NewEvent
from allsource.config.version import VERSION
from allsource.testing.node import MemoryNode
from integration.harness import (
    CLIENT_SECRET,
    PATIENCE_S,
    Clusters,
    append_body,
    ask,
    end,
    faults,
    written_to,
)
from tests.releases.builds import FORMAT_3, PREVIOUS, PROGRAMS, RELEASE_0_12, Build, build_of, upgrade
from tests.support.checkpoint_commands import allsource

pytestmark = pytest.mark.tooling

LOAD = PROGRAMS / "load.py"
REMOVED = [f"removed-{number}" for number in range(12)]
PAUSE_S = 1.0
"""Of each writer. The release's nodes are pure Python. If the writers saturate them, each step of a test
waits in their queues, and a restarted node takes long to catch up."""


@pytest.fixture
def release() -> Build:
    return build_of(PREVIOUS)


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


async def append_and_remove(cluster: ClusterProcess) -> None:
    """Add three labelled events to each of `REMOVED`. Keep the last two, and erase the first of those."""

    async def change(stream: str) -> None:
        done = await client.append(stream, [NewEvent.json("T", n) for n in range(3)], labels=["a:1"])
        last = done.streams[0].last_version
        await client.truncate(stream, last - 1)
        await client.erase(stream, versions=[last - 1])

    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        await asyncio.gather(*map(change, REMOVED))


async def what_remains(cluster: ClusterProcess) -> set[tuple[object, ...]]:
    """The versions and the data of `REMOVED`, as each node has them."""
    found = set()
    for node_id in cluster.ids:
        await cluster.caught_up(node_id, PATIENCE_S)
        for stream in REMOVED:
            _, page = await ask(cluster, node_id, f"/v1/streams/{stream}/events?consistency=local")
            found.add(tuple((event["version"], event.get("data")) for event in page["events"]))
    return found


async def test_a_cluster_with_deletions_is_upgraded_and_rolled_back_node_by_node_under_load(
    clusters: Clusters, release: Build
) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=8))
    release.put_into(cluster)
    await cluster.start_all()
    await append_and_remove(cluster)
    async with (
        written_to(cluster, pause_s=PAUSE_S) as writers,
        old_application(release, cluster) as progress,
    ):

        async def start(node_id: str) -> None:
            cluster.start(node_id)
            await cluster.settled()  # each node leads its share of the partitions again
            assert await writers.all_accept(writers.now(), PATIENCE_S) == []
            await progress()

        for install, version in ((upgrade, VERSION), (release.put_into, "0.13.0")):
            for node_id in cluster.ids:
                assert await end(cluster, node_id) == 0
                install(cluster, node_id)
                await start(node_id)
                assert (await ask(cluster, node_id, "/v1/cluster"))[1]["version"] == version
                if node_id == "n2":  # the last node crashes, then reopens data from the other release
                    cluster.kill("n3")
                    await progress()
                    await start("n3")
                    await append_and_remove(cluster)
    assert await faults(cluster, writers.history) == []
    assert await what_remains(cluster) == {((8, None), (9, 2))}


async def test_nodes_of_both_releases_forward_http_requests_to_each_other(
    clusters: Clusters, release: Build
) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=3, insecure=False))
    release.put_into(cluster, "n1", "n3")
    await cluster.start_all()
    secret = {"Authorization": f"Bearer {CLIENT_SECRET}"}
    async with httpx.AsyncClient(headers=secret, timeout=PATIENCE_S, trust_env=False) as http:
        for node_id, other in (("n1", "n2"), ("n2", "n3")):
            url = partial(cluster.url, node_id)
            (await http.post(url("/v1/streams/a/events"), json=append_body("x"))).raise_for_status()
            joined = await http.post(url("/v1/groups/g/members"), json={})
            member = f"/v1/groups/g/members/{joined.raise_for_status().json()['member']}"
            (await http.delete(cluster.url(other, member))).raise_for_status()
    await asyncio.to_thread(release.allsource, "status", "--security", "--config", cluster.config)


@pytest.mark.parametrize(
    ("commit", "advice"),
    [
        (RELEASE_0_12, {"n1": "stop all nodes", "n2": "stop all nodes"}),
        (FORMAT_3, {"n1": "upgrade the older side", "n2": "on all nodes at once"}),
    ],
    ids=["0.12", "0.3"],
)
async def test_an_older_cluster_refuses_a_rolling_upgrade_and_is_upgraded_after_a_stop(
    clusters: Clusters, commit: str, advice: dict[str, str], tmp_path: Path
) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=2))
    build_of(commit).put_into(cluster)
    await cluster.start_all()
    assert (await ask(cluster, "n2", "/v1/streams/s/events", append_body()))[0] == 201
    assert await end(cluster, "n1") == 0
    upgrade(cluster, "n1")
    cluster.start("n1")
    await until(lambda: all(advice[one] in cluster.log(one) for one in advice), PATIENCE_S, "the advice")
    status, reasons = await ask(cluster, "n1", "/health/ready")
    assert status == 503
    assert advice["n1"] in str(reasons)
    await cluster.ready("n2", "n3")
    assert (await ask(cluster, "n2", "/v1/streams/s/events", append_body()))[0] == 201

    await cluster.stop()
    upgrade(cluster, "n2")  # n3 is forgotten, and must count as down
    logged = len(cluster.log("n3"))
    cluster.start()
    await cluster.ready("n1", "n2")
    await until(lambda: advice["n2"] in cluster.log("n3")[logged:], PATIENCE_S, "the advice")
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        await client.append("s", NewEvent.json("T"), 2)
    for words in (["status"], ["cluster", "cordon", "n3"], ["backup", "create", str(tmp_path / "backups")]):
        done = await allsource(*words, "--config", str(cluster.config))
        assert done.returncode == 0, done.stderr
    for words in (["status"], ["cluster", "status"], ["checkpoint", "create", "monday"]):
        done = await allsource(*words, "--config", str(cluster.config))
        assert advice["n1"] in " ".join((done.stdout + done.stderr).split()), words
    assert not (cluster.settings.node("n3").data_dir / "checkpoints" / "monday").exists()

    assert await end(cluster, "n3") == 0
    upgrade(cluster, "n3")
    cluster.start("n3")
    await cluster.ready()
    await cluster.caught_up("n3", PATIENCE_S)
    assert len((await ask(cluster, "n3", "/v1/streams/s/events?consistency=local"))[1]["events"]) == 3


async def test_a_library_of_an_earlier_protocol_is_told_to_upgrade() -> None:
    with MemoryNode(partitions=1) as node:
        command = [*build_of(FORMAT_3).python, str(LOAD), node.secret, node.address]
        done = await asyncio.to_thread(subprocess.run, command, input="", capture_output=True, text=True)
    assert "ConnectionRefused" in done.stderr
    assert f"install allsource {VERSION}" in done.stderr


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
