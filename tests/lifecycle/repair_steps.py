"""The steps in which the cluster moves replicas by itself: from a lost node, to an empty disk, and from a
tight machine."""

import asyncio
from shutil import disk_usage
from unittest.mock import patch

from allsource.cluster.membership.space import RESERVES_KEPT
from allsource.config.disk import reserve_on
from allsource.config.load import load_settings
from allsource.storage.model.partition import partition_of
from allsource.storage.rocksdb.storage import RocksStorage
from tests.lifecycle import oracle
from tests.lifecycle.cluster import FOUNDERS, PARTITIONS
from tests.lifecycle.machines import InProcess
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
from tests.lifecycle.world import World, expect, require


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

    # Three machines can only make up for a process whose machine has another one.
    candidates = cluster.second_processes or sorted(cluster.members)
    node = candidates[which % len(candidates)]
    await cluster.kill(node)
    await until_placed(world, lost={node})
    world.seen["event erased while a node was lost"] += await _erase_in_each_partition(world)
    await append_everywhere(world)
    await scavenge(world)
    await oracle.check(world)

    await start_nodes(world, node)
    await scavenge(world)
    await until_placed(world, lost=set())


@step(1, which=range(4))
async def empty_disk(world: World, which: int) -> None:
    """A node restarts with an empty disk, and is replaced without a command. Meanwhile every stream gets
    events, and one of each partition is erased."""
    needs_nodes(world)
    cluster = world.cluster
    only_if(cluster.is_complete)
    node = sorted(cluster.members)[which % len(cluster.members)]
    only_if(
        not any(one["cordoned"] for one in (await world.client.cluster())["nodes"] if one["id"] == node)
    )
    await cluster.discard(node)

    async def write() -> None:
        await append_everywhere(world)
        world.seen["event erased while a disk was empty"] += await _erase_in_each_partition(world)

    await asyncio.gather(start_nodes(world, node), write())
    await until_placed(world, lost=set())


@step(1)
async def relieve_machine(world: World) -> None:
    """One of four machines is tight until it has given a replica away. Meanwhile every stream gets events,
    and one of each partition is erased. The run stores too little to fill a disk, so the node is told a
    false free space, which ignores checkpoints, and the smallest partitions count too."""
    needs_nodes(world)
    cluster = world.cluster
    only_if(isinstance(world.machines, InProcess) and not cluster.postgres)
    only_if(cluster.is_complete and not cluster.second_processes)
    only_if(not any(node["cordoned"] for node in (await world.client.cluster())["nodes"]))
    if len(cluster.members) == FOUNDERS:
        await move_partitions(world, 0)
    await append_everywhere(world)
    await oracle.check(world)
    before = await _hosted(world)
    node = max(sorted(before), key=lambda node: len(before[node]))
    kept_bytes = RESERVES_KEPT * reserve_on(
        disk_usage(cluster.config).total, load_settings(cluster.config).limits.disk_free_bytes_min
    )
    measure = RocksStorage.disk_space

    def disk_space(storage: RocksStorage) -> tuple[int, int]:
        is_tight = cluster.directory / node in (storage.path, *storage.path.parents)
        return (
            (kept_bytes, 0)
            if is_tight and before[node] <= storage.replica_bytes().keys()
            else measure(storage)
        )

    async def is_relieved() -> None:
        expect((await _hosted(world))[node] < before[node], f"{node} is tight, and keeps its replicas")

    with (
        patch.object(RocksStorage, "disk_space", disk_space),
        patch.object(RocksStorage, "is_checkpointed", return_value=False),
        patch("allsource.cluster.membership.inventory.SMALL_BYTES", 0),
    ):
        await _erase_in_each_partition(world)
        await append_everywhere(world)
        await world.eventually(is_relieved)
        await until_placed(world, lost=set())
    given = before[node] - (await _hosted(world))[node]
    require(len(given) == 1, f"one replica was enough, but {node} has given away {given}")
    await scavenge(world)


async def _hosted(world: World) -> dict[str, set[int]]:
    """By member, the partitions of which it is a voter."""
    parts = (await world.client.cluster())["partitions"]
    return {
        node: {part["partition"] for part in parts if node in part["replicas"]}
        for node in world.cluster.members
    }


async def _erase_in_each_partition(world: World) -> int:
    """Returns how many events were erased."""
    stored = [event for event in world.model.live() if event.stream in STREAMS and not event.erased]
    chosen = {partition_of(one.stream, PARTITIONS): one for one in stored}.values()
    for event in chosen:
        await remove(world, [event], "erase", event.stream, "--version", event.version)
        event.erased = True
    return len(chosen)
