"""`GET /v1/cluster/activity` on real nodes, through a kill and a pause."""

from typing import Any

from integration.harness import Clusters, ask, wait_for, written_to


def outages(activity: dict[str, Any], node: str) -> dict[int, tuple[int, int]]:
    """The start and the end of the newest time without writes of each partition that `node` lost."""
    leaders, began, found = activity["initial"]["leaders"].copy(), {}, {}
    for change in activity["changes"]:
        if change["kind"] == "leader":
            partition = change["partition"]
            if leaders[partition] == node:
                began[partition] = change["time_ms"]
            elif partition in began and change["leader"] is not None:
                found[partition] = began.pop(partition), change["time_ms"]
            leaders[partition] = change["leader"]
    return found


async def test_a_survivor_has_the_traffic_and_the_failover_of_a_lost_node(clusters: Clusters) -> None:
    # Every node must lead. With a short suspicion timeout, a busy machine could make one yield.
    cluster = await clusters.start(3, partitions=6)
    await cluster.settled()

    async def activity(after: str = "") -> dict[str, Any]:
        status, body = await ask(cluster, "n1", f"/v1/cluster/activity?after={after}")
        assert status == 200, body
        return body

    async def all_nodes_are_busy() -> bool:
        return any(
            sum(node["appends_per_s"] > 0 for node in sample["nodes"].values()) == 3
            for sample in (await activity())["samples"]
        )

    async def failover_of(node: str, cursor: str) -> dict[int, tuple[int, int]]:
        async def has_ended() -> bool:
            return len(outages(await activity(cursor), node)) >= 2

        await wait_for(cluster, has_ended, f"new leaders for the partitions of {node}")
        return outages(await activity(cursor), node)

    async with written_to(cluster):
        await wait_for(cluster, all_nodes_are_busy, "appends on all nodes in one sample")
        cursor = (await activity())["cursor"]
        cluster.kill("n3")
        assert all(start <= end for start, end in (await failover_of("n3", cursor)).values())

        whole = await activity()
        [*_, last] = (one["nodes"]["n3"] for one in whole["samples"] if "n3" in one["nodes"])
        assert last["disk_free_bytes"] > 0
        assert last["stored_bytes"] > 0
        assert [one["state"] for one in whole["changes"] if one.get("node") == "n3"][-1] == "down"

        cluster.start("n3")
        await cluster.settled()
        cursor = (await activity())["cursor"]
        cluster.nodes["n2"].pause()
        try:
            found = await failover_of("n2", cursor)
        finally:
            cluster.nodes["n2"].resume()
        # No election begins before the suspicion timeout, and that wait is part of the outage.
        assert (
            max(end - start for start, end in found.values()) >= cluster.settings.suspicion_timeout_ms / 2
        )
