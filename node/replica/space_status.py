"""Describes the inventory's sizes and disks for the status."""

from __future__ import annotations

from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.space import Space
from allsource.cluster.membership.status import (
    FILLING,
    FULL,
    ROOMY,
    TIGHT,
    MachineSpace,
    PartitionSize,
    SpaceView,
)


def space_view(inventory: Inventory, partitions: int) -> SpaceView:
    """The field `space` of `GET /v1/cluster`."""
    return SpaceView(
        machines=tuple(_machine(machine, space) for machine, space in inventory.spaces.items()),
        partitions=tuple(
            PartitionSize(
                partition=partition,
                bytes=inventory.sizes.get(partition, 0),
                replicas={node: held.bytes for node, held in inventory.replicas.get(partition, {}).items()},
            )
            for partition in range(partitions)
        ),
        outdated=tuple(inventory.outdated),
        down=tuple(inventory.down),
        overdue=tuple(inventory.overdue),
    )


def _machine(machine: str, space: Space) -> MachineSpace:
    is_full = space.free < space.reserve
    return MachineSpace(
        machine=machine,
        level=FULL if is_full else TIGHT if space.is_tight else ROOMY if space.is_roomy else FILLING,
        total_bytes=space.total,
        free_bytes=space.free,
        reclaimable_bytes=space.reclaimable,
        reserve_bytes=space.reserve,
        stored_bytes=space.stored,
    )
