"""Erasure in a cluster with a node of release 0.4, which cannot read archived erasures."""

from __future__ import annotations

import pytest

from allsource.client import Client, NewEvent, TooLarge, UpgradeRequired
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, ask, end
from tests.releases.builds import FORMAT_4, build_of, upgrade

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
