"""Twenty writers with random conditions, on real nodes whose leader is killed again and again."""

import asyncio

from allsource.client import Client
from allsource.storage.model.partition import partition_of_tag
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, wait_for
from tests.seeds import draw_seed
from tests.support.conditional_writers import TAG, WRITERS, Record, Writer, complaints

KILLS = 3
APPENDS_BETWEEN = 100


async def test_no_append_should_have_failed_while_leaders_are_killed(clusters: Clusters) -> None:
    cluster, seed, record = await clusters.start(3), draw_seed(), Record()
    partition, is_over = partition_of_tag(TAG, cluster.settings.partitions), False

    async def write(client: Client, number: int) -> None:
        writer = Writer(client, seed, number, record)
        while not is_over:
            await writer.write()
            await asyncio.sleep(0.02)  # leaves CPU time for the restarts

    async def progress() -> None:
        wanted = len(record.acknowledged) + APPENDS_BETWEEN

        async def is_reached() -> bool:
            return len(record.acknowledged) >= wanted

        await wait_for(cluster, is_reached, "appends")

    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        async with asyncio.TaskGroup() as writers:
            for number in range(WRITERS):
                writers.create_task(write(client, number))
            for _ in range(KILLS):
                await cluster.settled(PATIENCE_S)
                await progress()
                leader = cluster.replicas()[partition][0]
                cluster.kill(leader)
                await progress()
                cluster.start(leader)
                await cluster.ready(leader)
            is_over = True
        events = [event async for event in client.scan(prefix="s")]
    assert list(complaints(record, events)) == []
    assert record.rejected
    print(len(record.acknowledged), "appends,", len(record.rejected), "rejections")
