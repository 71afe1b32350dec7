"""A repository's paginated reads, against nodes that may return any response."""

import copy

import pytest

from allsource.client import NewEvent, UnreadableAnswer
from allsource.cluster.protocol.requests import DescribeCluster, PartitionPage
from allsource.repository import ClusterRepository
from allsource.storage.model.partition import partition_of
from tests.client.fake_node import SECRET, FakeCluster
from tests.toy_service import ToyService


@pytest.mark.parametrize(("backward", "leads_to"), [(False, 5), (False, 4), (True, 5), (True, 6)])
async def test_a_page_that_makes_no_progress_ends_a_read(backward: bool, leads_to: int) -> None:
    cluster = await FakeCluster("n1").start()
    page = PartitionPage(0, 99, leads_to, not backward, ())
    try:
        async with ClusterRepository(cluster["n1"].address, secret=SECRET) as events:
            cluster["n1"].service.meet = lambda request, reply: (
                ToyService.PASS if isinstance(request, DescribeCluster) else page
            )
            with pytest.raises(UnreadableAnswer):
                await events.read_partition(0, from_position=5, backward=backward)
    finally:
        await cluster.stop()


async def test_a_read_ends_at_the_position_that_was_last_when_it_began() -> None:
    cluster = await FakeCluster("n1").start()
    try:
        async with ClusterRepository(cluster["n1"].address, secret=SECRET) as events:
            await events.append_to_stream("s", [NewEvent.json("T", n) for n in range(2500)])
            store, partition = cluster.store, partition_of("s")

            def meet(request: object, reply: object) -> object:
                """Simulate a writer that appends faster than any reader can read."""
                if not isinstance(request, DescribeCluster):
                    store.slices[partition] += [
                        copy.replace(run, first_position=store.last_position(partition) + 1)
                        for run in store.slices[partition][:10]
                    ]
                return ToyService.PASS

            cluster["n1"].service.meet = meet
            found = await events.read_partition(partition, limit=None)
            assert [event.position for event in found][:2500] == list(range(1, 2501))
            assert len(found) <= 3000
    finally:
        await cluster.stop()
