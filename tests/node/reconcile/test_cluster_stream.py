"""The stream of the cluster map: nodes append to it through any node, and users can only read it."""

import pytest

from allsource.cluster.membership import changes
from allsource.cluster.membership.cluster_map import CONTROL_STREAM, Member
from allsource.cluster.protocol.requests import PartitionPage, ReadPartition, ReadStream, StreamPage
from allsource.node.reconcile.reconciler import map_in
from allsource.storage.model.errors import InvalidRequest
from tests.node.appends import append, events
from tests.node.members import Cluster, until


@pytest.mark.parametrize("node", ["n1", "n2", "n3"])
async def test_users_can_read_the_map_stream_but_not_append_to_it(node: str) -> None:
    async with Cluster(3) as cluster:
        refusal = await cluster.ask(node, append((CONTROL_STREAM, events())))
        assert isinstance(refusal, InvalidRequest)
        assert "are reserved" in refusal.message
        await cluster.members["n1"].placement.controller.change(lambda now: changes.leave(now, "n3"))
        page = await cluster.ask(node, ReadStream(CONTROL_STREAM))
        assert isinstance(page, StreamPage)
        assert map_in(page).version == 1


@pytest.mark.parametrize("node", ["n1", "n2", "n3"])
async def test_a_change_made_at_any_node_is_applied_by_all(node: str) -> None:
    async with Cluster(3) as cluster:
        newcomer = Member("n4", "127.0.0.1", 7999, 8999, replica_id="r4")
        made = await cluster.members[node].placement.controller.change(
            lambda now: changes.join(now, newcomer, 3)
        )
        await until(lambda: all(one.placement.reconciler.map == made for one in cluster.members.values()))
        for member in cluster.members.values():
            assert [one.id for one in member.core.registry.all_nodes()] == ["n1", "n2", "n3", "n4"]


async def test_the_map_stream_is_in_no_user_partition() -> None:
    async with Cluster(3) as cluster:
        await cluster.members["n1"].placement.controller.change(lambda now: changes.leave(now, "n3"))
        for partition in range(cluster.settings.partitions):
            page = await cluster.ask("n1", ReadPartition(partition))
            assert isinstance(page, PartitionPage)
            assert page.events() == []
        assert isinstance(
            await cluster.ask("n1", ReadPartition(cluster.settings.partitions)), InvalidRequest
        )
