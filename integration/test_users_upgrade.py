"""The users of a cluster that has nodes of the previous release (rule 62)."""

import aiohttp
import pytest

from allsource.node.admission.file import read_users
from integration.harness import Clusters, end, wait_for
from tests.node.users import grant, listed, token_of, write_users
from tests.releases.builds import PREVIOUS, build_of, upgrade
from tests.support.user_cluster import in_thread

pytestmark = pytest.mark.tooling

SHOP = {"namespace": "shop", "prefixes": ["shop-"], "bytes": "1GiB"}


async def test_a_removal_holds_through_an_upgrade_and_a_rollback(clusters: Clusters) -> None:
    config = clusters.config(
        3, partitions=2, auth={"users_file": "users-{node}.yaml", "anonymous": "allow"}
    )
    release, cluster = build_of(PREVIOUS), await clusters.adopt(config)
    for node in cluster.ids:
        write_users(
            config.with_name(f"users-{node}.yaml"), SHOP, *[listed(name, [grant("read")]) for name in "abc"]
        )

    async def is_removed(name: str) -> None:
        async def holds() -> bool:
            async with aiohttp.ClientSession(
                headers={"Authorization": f"Bearer {token_of(name).text}"}
            ) as http:
                return {(await http.get(cluster.url(node, "/v1/me"))).status for node in cluster.ids} == {
                    401
                }

        await wait_for(cluster, holds, f"the removal of {name}")

    async def remove(name: str) -> str:
        status, _, said = await in_thread("users", "remove", config, name)
        assert status == 0, said
        await is_removed(name)
        return said

    async def restart(node: str, change) -> None:
        assert await end(cluster, node) == 0
        change(cluster, node)
        cluster.start(node)
        await cluster.ready()

    release.put_into(cluster, "n1")
    await cluster.start_all()
    for words in (("status",), ("backup", config.with_name("backups")), ("namespaces", "list")):
        status, _, said = await in_thread(
            *words, "--config", config, "--node", cluster.addresses[0], "--timeout", 60
        )
        assert status == 0, said
    assert "previous release" in await remove("a")
    await restart("n1", upgrade)
    assert "previous release" not in await remove("b")
    await restart(
        "n1", release.put_into
    )  # it reads a log with the users, and the file that this release wrote
    await is_removed("b")
    assert "previous release" in await remove("c")
    assert not read_users(config.with_name("users-n1.yaml"))
