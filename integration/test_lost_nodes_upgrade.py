"""Lost nodes in a cluster that also has nodes of the previous release."""

from collections.abc import Callable

import pytest

from allsource.cli.control.status import ClusterStatus
from allsource.client import Client, NewEvent
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, end, wait_for
from tests.node.members import streams_in
from tests.releases.builds import PREVIOUS, build_of

pytestmark = pytest.mark.tooling


async def test_both_releases_decide_a_repair_together_and_it_survives_a_rollback(
    clusters: Clusters,
) -> None:
    config, release = clusters.config(4, partitions=4), build_of(PREVIOUS)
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

    release.put_into(cluster, "n3", "n4")
    await cluster.start_all()
    await append_everywhere(0)
    assert await end(cluster, "n4") == 0
    for node in ("n1", "n2", "n3"):
        await shows(node, "the repair", is_repaired)

    assert await end(cluster, "n1") == 0
    release.put_into(cluster, "n1")
    cluster.start("n1")
    await shows("n1", "the previous release to read the map", is_repaired)
    assert await end(cluster, "n2") == 0
    await append_everywhere(1)
