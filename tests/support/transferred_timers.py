"""The handler of `timer_handlers`, and the timers that it changes, on a `transfers.Cluster`."""

import asyncio

from tests.storage.timer_contract import timer
from tests.support import timer_handlers


def handle_all(cluster, *group, **mode):
    async def run():
        async with cluster.node.client() as client:
            await timer_handlers.handle_all(client, *group, **mode)

    asyncio.run(run())


def set_by_another(cluster, *orders):
    for order in orders:
        cluster.db.append(order, [], timers=[timer("t", data="other")])


def pending(cluster):
    return {each.stream: each.event.data.decode().strip('"') for each in cluster.db.scan_timers()}
