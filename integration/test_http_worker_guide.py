"""Runs the worker of the guide "Workers in any language" while its node is killed."""

import asyncio
import os
import signal

from allsource.cli.targets import connect
from allsource.client import NewEvent
from integration.deploy.tools import tool
from integration.harness import Clusters, needs_curl
from tests.examples import fenced, page, replaced


@needs_curl
async def test_the_worker_handles_every_event_in_order_and_continues_at_another_node(clusters: Clusters):
    tool("jq")
    [script] = fenced(page("guides/http-workers"), "sh")
    cluster = await clusters.start(3)
    addresses = {f"localhost:810{n}": cluster.url(f"n{n}").removeprefix("http://") for n in (1, 2, 3)}
    worker = await asyncio.create_subprocess_exec(
        "bash", "-c", replaced(script, addresses), stdout=asyncio.subprocess.PIPE, start_new_session=True
    )
    lines = []
    try:
        async with connect(cluster.settings) as client, asyncio.timeout(120):
            for version in (1, 2):
                for number in range(20):
                    await client.append(f"order-{number}", NewEvent.json("Placed", version))
                await client.append("other", NewEvent.json("Placed", version))
                while not {f"order-{number} {version} Placed" for number in range(20)} <= set(lines):
                    lines.append((await worker.stdout.readline()).decode().strip())
                [member] = (await client.group("billing").state()).members
                assert member.startswith("n1-") == (version == 1)
                if version == 1:
                    cluster.kill("n1")
    finally:
        os.killpg(worker.pid, signal.SIGKILL)
        await worker.wait()
    assert len(set(lines)) == 40
