"""Lost nodes in a cluster that is upgraded from release 0.10, and rolled back."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from allsource.cli.control.status import ClusterStatus
from allsource.client import Client, NewEvent
from allsource.cluster.membership.repair import Obstacle
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, end, wait_for
from tests.node.members import streams_in
from tests.releases.builds import RELEASE_0_10, build_of, upgrade

pytestmark = pytest.mark.tooling


async def test_a_repair_waits_for_the_upgrade_and_survives_a_rollback(clusters: Clusters) -> None:
    config, release = clusters.config(4, partitions=4), build_of(RELEASE_0_10)
    old_config = config.with_name("old.yaml")
    old_config.write_text(config.read_text())
    config.write_text(config.read_text() + "reassign_after: 2s\n")
    cluster = await clusters.adopt(config)

    async def shows(node: str, what: str, condition: Callable[[ClusterStatus], bool]) -> None:
        async def holds() -> bool:
            return (status := await cluster.status(node)) is not None and condition(status)

        await wait_for(cluster, holds, what)

    def is_repaired(status: ClusterStatus) -> bool:
        return all({*part.replicas} == {*part.wanted} == {"n1", "n2", "n3"} for part in status.partitions)

    async def append_everywhere(expected: int) -> None:
        async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
            for partition in range(4):
                (stream,) = streams_in(partition, 1, 4)
                await client.append(stream, NewEvent.json("T"), expected_version=expected)

    cluster.nodes["n3"] = release.node(old_config, "n3")
    await cluster.start_all()
    await append_everywhere(0)
    assert await end(cluster, "n4") == 0
    await shows(
        "n1",
        "the repair to wait",
        lambda status: (
            not status.nodes[3].lost and any(Obstacle.OUTDATED in w.message for w in status.warnings)
        ),
    )

    assert await end(cluster, "n3") == 0
    upgrade(cluster, "n3")
    cluster.start("n3")
    for node in ("n1", "n2", "n3"):
        await shows(node, "the repair", is_repaired)

    assert await end(cluster, "n1") == 0
    cluster.nodes["n1"] = release.node(old_config, "n1")
    cluster.start("n1")
    await shows("n1", "0.10 to read the map", is_repaired)
    assert await end(cluster, "n2") == 0
    await append_everywhere(1)
