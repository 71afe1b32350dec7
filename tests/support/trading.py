"""A cluster with a workload whose events depend on each other across partitions."""

import asyncio
import json
import subprocess
import sys
from contextlib import asynccontextmanager
from itertools import count
from uuid import uuid5

from allsource.cli.control.cluster import write_config
from allsource.client import NewEvent
from allsource.config.load import load_settings
from tests.support.nodes import Nodes

PARTITIONS = 4


@asynccontextmanager
async def running(settings):
    async with Nodes(settings) as nodes:
        yield nodes


def config(directory, name, nodes):
    (directory / name).mkdir()
    ids = [f"n{number}" for number in range(1, nodes + 1)]
    return write_config(
        directory / name,
        ids,
        cluster_name=name,
        secret="long enough",
        auth={"anonymous": "allow"},
        partitions=PARTITIONS,
        suspicion_timeout="2s",
        storage={"write_buffer_bytes": 1 << 20},
    )


async def command(*arguments):
    line = [sys.executable, "-m", "allsource", *map(str, arguments), "--json"]
    done = await asyncio.to_thread(subprocess.run, line, capture_output=True, timeout=280, check=False)
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout)


def billing(client):
    @client.consumer("billing", types=["Order"])
    async def bill(event, _):
        invoice = NewEvent.json("Invoice", event.json(), id=uuid5(event.uuid, "invoice"))
        await client.append(f"invoice-{event.json()}", invoice)

    return bill


@asynccontextmanager
async def trading(nodes):
    """Append orders sequentially, and their invoices. Provides the acknowledged orders."""
    acknowledged, is_running = [], True

    async def order():
        for number in count():
            if not is_running:
                return
            await client.append(f"order-{number}", NewEvent.json("Order", number))
            acknowledged.append(number)

    async with nodes.client() as client:
        consumer = billing(client)
        tasks = [asyncio.create_task(order()), asyncio.create_task(consumer.run())]
        try:
            await caught_up(client, lambda state: all(one.position for one in state.partitions))
            yield acknowledged
        finally:
            is_running = False
            consumer.stop()
            await asyncio.gather(*tasks)  # no append has failed


async def caught_up(client, condition=lambda state: state.lag == 0):
    async with asyncio.timeout(60):
        while not condition(await client.group("billing").state()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def after_billing(file):
    """The orders and the invoices of a restored cluster, once its consumer has handled everything."""
    async with running(load_settings(file)) as nodes, nodes.client() as client:
        consumer = billing(client)
        task = asyncio.create_task(consumer.run())
        await caught_up(client)
        consumer.stop()
        await task
        found = {"Order": [], "Invoice": []}
        async for event in client.scan(types=list(found)):
            found[event.type].append(event.json())
    return sorted(found["Order"]), sorted(found["Invoice"])
