"""The undo of a deletion, beside a node of the previous release."""

import json
import shutil

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.client import Client, NewEvent
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, ask, end, shell, wait_for
from tests.node.members import streams_in
from tests.releases.builds import PREVIOUS, build_of

pytestmark = pytest.mark.tooling


async def start_mixed(clusters: Clusters) -> ClusterProcess:
    """Three nodes, of which n3 runs the previous release."""
    cluster = await clusters.adopt(clusters.config(3, partitions=3))
    build_of(PREVIOUS).put_into(cluster, "n3")
    await cluster.start_all()
    return cluster


async def allsource(cluster: ClusterProcess, words: str) -> str:
    return await shell(f"allsource {words} --config {cluster.config}", cluster.config.parent)


async def test_a_replaced_node_keeps_what_users_have_truncated_through_either_release(
    clusters: Clusters,
) -> None:
    cluster = await start_mixed(clusters)
    await allsource(cluster, "backup backups")
    assert await end(cluster, "n2") == 0
    shutil.rmtree(cluster.settings.node("n2").data_dir)
    cluster.start("n2")
    await allsource(cluster, "cluster replace n2 --yes")
    await cluster.settled()
    owners = [part["owner"] for part in (await ask(cluster, "n1", "/v1/cluster"))[1]["partitions"]]
    by_user = [streams_in(partition, 1, 3, "order")[0] for partition in range(3)]
    by_policy = {owners[partition]: streams_in(partition, 1, 3, "log")[0] for partition in range(3)}
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        for stream in (*by_user, *by_policy.values()):
            await client.append(stream, [NewEvent.json("T", number) for number in range(3)])
        await allsource(cluster, "retention set order- --max-age 3650d --yes")
        await allsource(cluster, "retention set log- --max-count 1 --yes")
        for stream in by_user:
            await client.truncate(stream, 3)

        async def have_expired() -> bool:
            pages = [await client.read_stream(stream) for stream in by_policy.values()]
            return all(len(page.events) == 1 for page in pages)

        await wait_for(cluster, have_expired, "retention")
    waiting = json.loads(await allsource(cluster, "backup status --json"))["waiting"]
    assert {each["stream"] for each in waiting["deletions"]} == {*by_user}
    assert not waiting["failures"]

    await allsource(cluster, "backup backups")
    stream, side = by_user[owners.index("n2")], clusters.config(1, "side", partitions=3)
    words = f"allsource restore backups --before-deletion {stream} --into {side} --json"
    report = json.loads(await shell(words, cluster.config.parent))
    assert stream not in [each["stream"] for each in report["missing"]]
    status, page = await ask(cluster, "n3", f"/v1/streams/{by_policy['n2']}/events?consistency=local")
    assert (status, len(page["events"])) == (200, 1), "the previous release reads the new records"
