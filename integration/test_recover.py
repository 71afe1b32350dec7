"""Two of three disks are lost, and the third node continues with the data that it has."""

import shutil
from typing import Any

import yaml

from allsource.cli.drill.readback import read_back
from integration.harness import Clusters, append_body, ask, end, wait_for
from tests.support.checkpoint_commands import allsource


async def test_one_node_recovers_alone_and_keeps_all_its_data(clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    for number in range(8):
        stream = f"/v1/streams/s{number}/events"
        assert (await ask(cluster, "n1", stream, append_body(expected_version="no_stream")))[0] == 201
    policies = await allsource(
        "retention", "set", "--prefix=x-", "--max-age=1d", "--yes", "--config", cluster.config
    )
    assert policies.returncode == 0, policies.stderr
    await cluster.caught_up("n3")
    for node_id in cluster.ids:
        assert await end(cluster, node_id) == 0
    for node_id in ("n1", "n2"):
        shutil.rmtree(cluster.settings.node(node_id).data_dir)

    recover = (
        "unsafe-recover",
        cluster.config,
        "--id",
        "n3",
        "--partitions",
        "all",
        "--lost",
        "n1,n2",
        "--yes",
    )
    done = await allsource(*recover)
    assert done.returncode == 0, done.stdout + done.stderr
    cluster.start("n3")

    async def serves() -> bool:
        try:
            return (await ask(cluster, "n3", "/v1/streams/first/events", append_body()))[0] == 201
        except OSError:
            return False

    await wait_for(cluster, serves, "n3 to take appends alone")
    for number in range(8):
        stream = f"/v1/streams/s{number}/events"
        assert (await ask(cluster, "n3", stream, append_body(expected_version=1)))[0] == 201
        status, page = await ask(cluster, "n3", stream)
        assert (status, [event["version"] for event in page["events"]]) == (200, [1, 2])
    assert "was recovered by force" in cluster.log("n3")

    async def is_suspended() -> bool:
        return (await ask(cluster, "n3", "/v1/retention"))[1].get("suspended", False)

    await wait_for(cluster, is_suspended, "the suspension of retention and timers")

    cluster.start("n1", "n2")  # new disks under the old names
    for node_id in ("n1", "n2"):
        await cluster.ready(node_id)

    async def keeps_everything() -> bool:
        """Whether all three nodes are voters of every partition again."""
        status, picture = await ask(cluster, "n3", "/v1/cluster")
        return status == 200 and not picture["moves"] and picture["map_version"] > 2

    await wait_for(cluster, keeps_everything, "the new disks to have everything")
    assert (await read_back(cluster)).faults == []


async def test_the_map_is_recovered_on_a_node_that_missed_versions_which_a_survivor_uses(
    clusters: Clusters,
) -> None:
    cluster = await clusters.start(3, partitions=2)

    async def map_at(node_id: str) -> dict[str, Any]:
        status, found = await ask(cluster, node_id, "/v1/cluster/map")
        return found if status == 200 else {"version": -1}

    async def reaches(node_id: str, version: int) -> None:
        async def has() -> bool:
            return (await map_at(node_id))["version"] >= version

        await wait_for(cluster, has, f"{node_id} to use version {version}")

    assert (await ask(cluster, "n1", "/v1/streams/kept/events", append_body()))[0] == 201
    await reaches("n3", 1)
    assert await end(cluster, "n3") == 0
    document, changed = yaml.safe_load(cluster.config.read_text()), cluster.config.with_name("changed.yaml")
    for zone in "abcd":  # versions that n3 misses
        document["nodes"][0]["zone"] = zone
        changed.write_text(yaml.safe_dump(document))
        done = await allsource("cluster", "apply", changed, "--yes", "--no-wait")
        assert done.returncode == 0, done.stdout + done.stderr
    await reaches("n2", 5)
    for node_id in ("n1", "n2"):
        assert await end(cluster, node_id) == 0
    shutil.rmtree(cluster.settings.node("n1").data_dir)

    for node_id, partitions in (("n3", "2"), ("n2", "0,1")):
        selection = ("--id", node_id, "--partitions", partitions, "--lost", "n1", "--yes")
        done = await allsource("unsafe-recover", cluster.config, *selection)
        assert done.returncode == 0, done.stdout + done.stderr
    cluster.start(*cluster.ids)
    for node_id in cluster.ids:
        await cluster.ready(node_id)

    async def is_whole() -> bool:
        maps = [await map_at(node_id) for node_id in cluster.ids]
        pictures = [(await ask(cluster, node_id, "/v1/cluster"))[1] for node_id in cluster.ids]
        return (
            maps[0] == maps[1] == maps[2]
            and all(member["state"] == "member" for member in maps[0]["members"])
            and all(len(one["replicas"]) == 3 for picture in pictures for one in picture["partitions"])
        )

    await wait_for(cluster, is_whole, "all nodes to use one map, with three voters everywhere")
    assert (await ask(cluster, "n1", "/v1/streams/kept/events", append_body(expected_version=1)))[0] == 201
