"""Labels in a cluster with a node of release 0.3, which cannot read them."""

from __future__ import annotations

from datetime import timedelta

import pytest

from allsource.client import Client, NewEvent, Timer, UpgradeRequired
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, ask, end, wait_for
from tests.releases.builds import FORMAT_3, build_of, upgrade

pytestmark = pytest.mark.tooling

STREAMS = [f"order-{number}" for number in range(12)]
LABEL = "customer:ada@example.com"


async def test_labels_wait_for_the_last_upgrade_and_then_exclude_the_release(clusters: Clusters) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=3))
    build_of(FORMAT_3).put_into(cluster, "n3")
    await cluster.start_all()
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        for stream in STREAMS:  # n3 leads some of them
            await client.append(stream, NewEvent.json("T", 1))
            with pytest.raises(UpgradeRequired) as refused:
                await client.append(stream, NewEvent.json("T", 2), labels=[LABEL])
            assert refused.value.details["nodes"] == ["n3"]
            with pytest.raises(UpgradeRequired):
                await client.append(stream, [], timers=[Timer("t", timedelta(0), NewEvent.json("T", 2))])

        assert await end(cluster, "n3") == 0
        upgrade(cluster, "n3")
        cluster.start("n3")
        await cluster.settled()
        assert await end(cluster, "n3") == 0  # the others remember that it was upgraded
        cluster.lose("n3")
        for stream in STREAMS:
            await client.append(stream, NewEvent.json("T", 2), 1, labels=[LABEL])

    build_of(FORMAT_3).put_into(cluster, "n3")  # its own store has no labels, so it starts
    cluster.start("n3")

    async def is_refused() -> bool:
        return "cannot read log format 4" in cluster.log("n3")

    await wait_for(cluster, is_refused, "n3 to log why it is refused")
    assert await end(cluster, "n3") == 0
    upgrade(cluster, "n3")
    cluster.found("n3")
    cluster.start("n3")
    await cluster.settled()
    await cluster.caught_up("n3")
    for stream in STREAMS:
        _, page = await ask(cluster, "n3", f"/v1/streams/{stream}/events?consistency=local")
        assert [event.get("labels") for event in page["events"]] == [None, [LABEL]]
    assert (await ask(cluster, "n3", "/v1/cluster"))[1]["has_format_4"]
    assert not [node for node in cluster.ids if LABEL in cluster.log(node)]
