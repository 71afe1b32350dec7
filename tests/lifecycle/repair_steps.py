"""The step in which the cluster replaces the replicas of a lost node."""

from __future__ import annotations

from allsource.storage.model.partition import partition_of
from tests.lifecycle import oracle
from tests.lifecycle.cluster import FOUNDERS, PARTITIONS
from tests.lifecycle.steps import (
    STREAMS,
    append_everywhere,
    move_partitions,
    needs_nodes,
    only_if,
    remove,
    scavenge,
    start_nodes,
    step,
    until_placed,
)
from tests.lifecycle.world import World


@step(1, which=range(4))
async def lose_node(world: World, which: int) -> None:
    """One of four nodes stays away until its replicas have moved. An event of each partition is erased
    meanwhile, and must leave the node's disk when it returns."""
    needs_nodes(world)
    cluster = world.cluster
    only_if(cluster.is_complete)
    if len(cluster.members) == FOUNDERS:
        await move_partitions(world, which)
    await append_everywhere(world)
    await oracle.check(world)
    stored = [event for event in world.model.live() if event.stream in STREAMS and not event.erased]

    # Three machines can only make up for a process whose machine has another one.
    candidates = cluster.second_processes or sorted(cluster.members)
    node = candidates[which % len(candidates)]
    await cluster.kill(node)
    await until_placed(world, lost={node})
    for event in {partition_of(one.stream, PARTITIONS): one for one in stored}.values():
        await remove(world, [event], "erase", event.stream, "--version", event.version)
        event.erased = True
        world.seen["event erased while a node was lost"] += 1
    await append_everywhere(world)
    await scavenge(world)
    await oracle.check(world)

    await start_nodes(world, node)
    await scavenge(world)
    await until_placed(world, lost=set())
