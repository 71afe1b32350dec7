"""The one rule of what fits (rule 55), for the repair, a node's return, the relief and every plan.

A replica that a partition needs may go to a machine that is not tight afterwards. Any other may only go to
a machine that stays roomy. The gap between the two limits keeps a replica from going back and forth.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum

from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.space import Space


class Fit(IntEnum):
    """How well a replica fits on a machine."""

    NONE = 0
    IF_NEEDED = 1
    WELL = 2


class Projection:
    """Each machine's space once the replicas match some rows of the map, while those rows are changed."""

    def __init__(
        self, inventory: Inventory, machines: Mapping[str, str], rows: Sequence[Sequence[str]]
    ) -> None:
        """`machines` has the machine of each node, and `rows` the nodes of each partition of events."""
        self.inventory = inventory
        # A process that is down neither receives nor drops anything.
        self._machines = {node: of for node, of in machines.items() if node not in inventory.down}
        self._added = dict.fromkeys(inventory.spaces, 0)
        for partition, row in enumerate(rows):
            for node, held in inventory.replicas.get(partition, {}).items():
                self._count(node, -held.bytes)
            for node in row:
                self.add(partition, node)

    def add(self, partition: int, node: str) -> None:
        """The node joins the partition's row."""
        self._count(node, self.final_bytes(partition, node))

    def remove(self, partition: int, node: str) -> None:
        """The node leaves the partition's row."""
        self._count(node, -self.final_bytes(partition, node))

    def final_bytes(self, partition: int, node: str) -> int:
        """What the partition takes on the node when its replica is complete."""
        inventory = self.inventory
        held = inventory.bytes_at(partition, node)
        is_complete = held and node in inventory.voters.get(partition, (node,))
        return held if is_complete else max(held, inventory.sizes.get(partition, 0))

    def space_of(self, node: str) -> Space | None:
        """The final space of the node's machine; None if it is unknown."""
        machine = self._machines.get(node, "")
        space = self.inventory.spaces.get(machine)
        return space and space.with_more(self._added[machine])

    def fit(self, partition: int, node: str, instead_of: str = "") -> Fit:
        """How well the partition fits on a node that is not in its row. A disk of unknown size is assumed
        to be large enough: `relief` corrects that when its node reports it."""
        space, inventory = self.space_of(node), self.inventory
        if space is None or partition not in inventory.large:
            return Fit.WELL
        machine, size = self._machines[node], self.final_bytes(partition, node)
        if self._machines.get(instead_of) == machine:
            size -= self.final_bytes(partition, instead_of)
        space = space.with_more(size)
        if space.is_tight or inventory.spaces[machine].is_tight:
            return Fit.NONE
        return Fit.WELL if space.is_roomy or node in inventory.voters.get(partition, ()) else Fit.IF_NEEDED

    def _count(self, node: str, size: int) -> None:
        if (machine := self._machines.get(node)) in self._added:
            self._added[machine] += size
