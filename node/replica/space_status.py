"""Describes the inventory's sizes and disks for the status and the metrics."""

from collections.abc import Iterator
from math import nan

from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.status import (
    FILLING,
    FULL,
    ROOMY,
    TIGHT,
    MachineSpace,
    PartitionSize,
    SpaceView,
)
from allsource.node.observe.prometheus import Sample


def space_view(inventory: Inventory, partitions: int) -> SpaceView:
    """The field `space` of `GET /v1/cluster`."""
    return SpaceView(
        machines=tuple(_machine(inventory, machine) for machine in inventory.spaces),
        partitions=tuple(
            PartitionSize(
                partition=partition,
                bytes=inventory.sizes.get(partition, 0),
                replicas={node: held.bytes for node, held in inventory.replicas.get(partition, {}).items()},
            )
            for partition in range(partitions)
        ),
        down=tuple(inventory.down),
        overdue=tuple(inventory.overdue),
    )


def space_samples(inventory: Inventory, partitions: int, node: str, machine: str) -> Iterator[Sample]:
    """The metrics of a node's replicas, and of its machine if that measures its disk."""
    for partition in range(partitions):
        if node in inventory.replicas.get(partition, ()):
            yield "partition_bytes", inventory.bytes_at(partition, node), str(partition)
    if machine in inventory.spaces:
        disk = _machine(inventory, machine)
        yield "disk_total_bytes", disk.total_bytes
        yield "disk_stored_bytes", disk.stored_bytes
        yield "disk_time_left_seconds", nan if disk.seconds_left is None else disk.seconds_left
        for level in (ROOMY, FILLING, TIGHT, FULL):
            yield "disk_level", disk.level == level, level


def _machine(inventory: Inventory, machine: str) -> MachineSpace:
    space = inventory.spaces[machine]
    is_full = space.free < space.reserve
    return MachineSpace(
        machine=machine,
        level=FULL if is_full else TIGHT if space.is_tight else ROOMY if space.is_roomy else FILLING,
        total_bytes=space.total,
        free_bytes=space.free,
        reclaimable_bytes=space.reclaimable,
        reserve_bytes=space.reserve,
        stored_bytes=space.stored,
        checkpointed=space.is_checkpointed,
        seconds_left=inventory.seconds_left(machine),
        file_system_id=inventory.file_systems.get(machine, ""),
    )
