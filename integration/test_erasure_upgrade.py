"""Removals in a cluster with a node of release 0.4, which cannot read archived erasures, and cannot
transfer the ids of deleted events."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.client import Client, NewEvent, TooLarge, UpgradeRequired
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, ask, end
from tests.releases.builds import FORMAT_4, build_of, upgrade
from tests.storage.timer_contract import event, timer

pytestmark = pytest.mark.tooling

STREAMS = [f"sign-ins-{number}" for number in range(6)]


async def test_more_ranges_than_a_record_holds_wait_for_the_last_upgrade(clusters: Clusters) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=3))
    build_of(FORMAT_4).put_into(cluster, "n3")
    await cluster.start_all()
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        for stream in STREAMS:  # n3 leads some of them
            await client.append(stream, [NewEvent.json("T", number) for number in range(2003)])
            await client.erase(stream, range(1, 2000, 2))
            with pytest.raises((UpgradeRequired, TooLarge)):
                await client.erase(stream, [2001])

        assert await end(cluster, "n3") == 0
        upgrade(cluster, "n3")
        cluster.start("n3")
        await cluster.settled()
        for stream in STREAMS:
            await client.erase(stream, [2001])
            token = (await client.erase(stream, [2003])).token
            _, page = await ask(
                cluster, "n3", f"/v1/streams/{stream}/events?consistency=local&token={token}"
            )
            assert [event.get("erased", False) for event in page["events"][:4]] == [True, False] * 2
    assert (await ask(cluster, "n3", "/v1/cluster"))[1]["has_format_5"]


async def test_a_node_of_release_04_leaves_out_the_ids_of_deleted_events_with_a_warning(
    clusters: Clusters, tmp_path: Path
) -> None:
    old, new = [await clusters.adopt(clusters.config(1, name, partitions=1)) for name in ("old", "new")]
    build_of(FORMAT_4).put_into(old, "n1")

    async def run(verb: str, name: str, cluster: ClusterProcess) -> str:
        words = (
            "-m",
            "allsource.node.cli",
            verb,
            f"{tmp_path / name}.jsonl",
            "--config",
            str(cluster.config),
        )
        command = await asyncio.create_subprocess_exec(
            sys.executable, *words, stderr=asyncio.subprocess.PIPE
        )
        printed = (await command.communicate())[1].decode()
        assert command.returncode == 0, printed
        return printed

    for cluster, stream in ((old, "old"), (new, "new")):
        await cluster.start_all()
        async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
            await client.append(stream, NewEvent.json("T", 1))
            await client.append(stream, NewEvent.json("T", 2))
            await client.truncate(stream, 2)
        assert ("before 0.5" in await run("export", stream, cluster)) == (cluster is old)
    assert "left out" not in await run("import", "old", new)
    assert "such as 'new', are left out, because a node runs" in await run("import", "new", old)
    async with Client(old.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        assert [each.version for each in (await client.read_stream("new")).events] == [2]


async def test_an_erasure_by_label_with_ended_timers_works_beside_release_04(clusters: Clusters) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=3))
    build_of(FORMAT_4).put_into(cluster, "n3")
    await cluster.start_all()
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        for stream in STREAMS:
            await client.append(stream, event(), labels=["ada"], timers=[timer("t", labels=["ada"])])
            await client.append(stream, [], cancel_timers=["t"])
        erased = await client.erase_by_label(["ada"])
        assert (erased.events, erased.skips_ended_timers) == (len(STREAMS), True)
    words = ("-m", "allsource.node.cli", "scavenge", "--wait", "--config", str(cluster.config))
    assert await (await asyncio.create_subprocess_exec(sys.executable, *words)).wait() == 0
