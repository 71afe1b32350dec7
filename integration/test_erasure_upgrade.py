"""Removals in a store of release 0.4, which has no archived erasures, and no ids of deleted events."""

import asyncio
from pathlib import Path

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.client import Client
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, end
from tests.releases.builds import FORMAT_4, build_of, upgrade
from tests.support.checkpoint_commands import allsource

pytestmark = pytest.mark.tooling

FILL = """
import sys
from datetime import timedelta
from allsource import BlockingClient, NewEvent, Timer

with BlockingClient(sys.argv[1], secret=sys.argv[2], timeout_s=60) as client:
    client.append("sign-ins", [NewEvent.json("T", number) for number in range(2003)])
    client.erase("sign-ins", range(1, 2000, 2))
    client.append("truncated", NewEvent.json("T", 1))
    client.append("truncated", NewEvent.json("T", 2))
    client.truncate("truncated", 2)
    timer = Timer("t", timedelta(days=1), NewEvent.json("Due"), labels=["ada"])
    client.append("timed", NewEvent.json("T"), labels=["ada"], timers=[timer])
    client.append("timed", [], cancel_timers=["t"])
"""


@pytest.fixture
async def old(clusters: Clusters) -> ClusterProcess:
    """A running node of release 0.4, which that release's client has filled."""
    cluster = await clusters.adopt(clusters.config(1, "old", partitions=1))
    build_of(FORMAT_4).put_into(cluster)
    await cluster.start_all()
    await asyncio.to_thread(build_of(FORMAT_4).run, "-c", FILL, cluster.addresses[0], CLIENT_SECRET)
    return cluster


async def test_the_upgraded_store_takes_further_erasures(old: ClusterProcess) -> None:
    assert await end(old, "n1") == 0
    upgrade(old)
    await old.start_all()
    async with Client(old.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        await client.erase("sign-ins", [2001])  # more ranges than one record holds
        await client.erase("sign-ins", [2003])
        assert [each.erased async for each in client.stream("sign-ins")] == [True, False] * 1001 + [True]
        erased = await client.erase_by_label(["ada"])
        assert erased.events == 1
    assert (await allsource("scavenge", "--wait", "--config", old.config)).returncode == 0


async def test_an_export_without_the_ids_of_deleted_events_is_imported(
    old: ClusterProcess, clusters: Clusters, tmp_path: Path
) -> None:
    file = tmp_path / "old.jsonl"
    await asyncio.to_thread(build_of(FORMAT_4).allsource, "export", file, "--config", old.config)
    new = await clusters.adopt(clusters.config(1, "new", partitions=1))
    await new.start_all()
    for _ in range(2):
        done = await allsource("import", file, "--new-times", "--config", new.config)
        assert done.returncode == 0, done.stderr
        assert "left out" not in done.stderr
    async with Client(new.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        assert [each.version async for each in client.stream("truncated")] == [2]
        assert (await client.stream_info("sign-ins")).current_version == 2003
