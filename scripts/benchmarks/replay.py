"""Measures how fast three nodes replay a store of single labelled appends, and replace a lost disk.

The store is that of `upkeep`: each of `--events` events has a log entry of its own. One node is filled, and
two more join it. This process is the client of the subscription and of the group. Then one node is killed
and its directory deleted. Its replacement counts from `cluster replace` until it is ready and has caught
up, with the default limits on copying and without other load.
"""

import shutil
import time

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.scratch import Scratch
from allsource.cli.output import echo_table, note
from scripts.benchmarks.shared import ONE_NODE, client_of
from scripts.benchmarks.sizing import table_bytes
from scripts.benchmarks.subscriptions import Row, catch_up, through_a_group, usual_cpu
from scripts.benchmarks.upkeep import STREAM_APPENDS, WAIT_S, add_nodes, command, compacted, fill


async def replace(cluster: ClusterProcess, events: int) -> Row:
    """Replace the disk of the node that was filled."""
    cluster.kill("n1")
    await cluster.ended("n1")
    size = table_bytes(data := cluster.config.with_name("n1"))
    shutil.rmtree(data)
    begun = time.perf_counter()
    await command(cluster, "cluster replace n1 --yes --no-wait")
    cluster.start("n1")
    await cluster.ready("n1", timeout_s=WAIT_S)
    await cluster.caught_up("n1", WAIT_S)
    taken = time.perf_counter() - begun
    return f"replacing a node with {events:,} events", f"{taken:.1f} s", f"{size / 1e6:,.0f} MB to copy"


async def run(events: int = 1_000_000, seconds: float = 5.0) -> None:
    streams = max(1, events // STREAM_APPENDS)
    events = streams * STREAM_APPENDS
    with Scratch(ONE_NODE, "replay") as scratch:
        note(f"storing {events:,} events")
        await fill(scratch.config, streams, 1)
        async with ClusterProcess(scratch.config, poll_s=0.2) as cluster:
            await cluster.start_all()
            await add_nodes(cluster, "n2", "n3")
            cluster.start("n2", "n3")
            await command(cluster, "cluster apply --yes")
            await cluster.settled(WAIT_S)
            await compacted(cluster)
            usual = await usual_cpu(cluster, seconds)
            async with client_of(cluster) as client:
                rows = [
                    await catch_up(client, cluster, events, 1, usual),
                    await through_a_group(client, events),
                ]
            rows.append(await replace(cluster, events))
    echo_table("", ("single labelled appends", "measured", "cost"), rows)
