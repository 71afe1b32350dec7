"""The one rule of what fits (rule 55), for the repair, a node's return, the relief and every plan.

A replica that a partition needs may go to a machine that is not tight afterwards. Any other may only go to
a machine that stays roomy. The gap between the two limits keeps a replica from going back and forth.
"""

from collections.abc import Mapping, Sequence
from enum import IntEnum
from heapq import nlargest

from allsource.cluster.membership.copy_plan import WORKERS_MAX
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
        self._local_copies: dict[str, dict[int, int]] = {machine: {} for machine in inventory.spaces}
        """By machine and partition, the bytes of the copies from one of its processes to another."""
        for partition, row in enumerate(rows):
            for node, held in inventory.replicas.get(partition, {}).items():
                self._count(node, -held.bytes)
            for node in row:
                self.add(partition, node)

    def add(self, partition: int, node: str) -> None:
        """The node joins the partition's row."""
        self._count(node, size := self.final_bytes(partition, node))
        if self._stays_on_machine(partition, node):
            self._local_copies[self._machines[node]][partition] = size

    def remove(self, partition: int, node: str) -> None:
        """The node leaves the partition's row."""
        self._count(node, -self.final_bytes(partition, node))
        if self._stays_on_machine(partition, node):
            self._local_copies[self._machines[node]].pop(partition, None)

    def _stays_on_machine(self, partition: int, node: str) -> bool:
        """Whether the node would copy a replica that another process of its machine holds."""
        machine, voters = self._machines.get(node), self.inventory.voters.get(partition, ())
        return (
            machine in self._local_copies
            and node not in voters
            and machine in map(self._machines.get, voters)
        )

    def final_bytes(self, partition: int, node: str) -> int:
        """What the partition takes on the node when its replica is complete."""
        inventory = self.inventory
        held = inventory.bytes_at(partition, node)
        is_complete = held and inventory.may_vote(partition, node)
        return held if is_complete else max(held, inventory.sizes.get(partition, 0))

    def space_of(self, node: str) -> Space | None:
        """The final space of the node's machine; None if it is unknown."""
        machine = self._machines.get(node, "")
        if (space := self.inventory.spaces.get(machine)) is None:
            return None
        added = self._added[machine]
        return space.with_more(max(0, added) if space.is_checkpointed else added)

    def transient_bytes(self, node: str, *more: int) -> int:
        """What the node's machine needs for a while beyond its final space: a replica that moves between
        its processes is there twice. `more` are the sizes of further such copies."""
        copies = self._local_copies.get(self._machines.get(node, ""), {})
        return sum(nlargest(WORKERS_MAX, [*copies.values(), *more]))

    def fit(self, partition: int, node: str, instead_of: str = "") -> Fit:
        """How well the partition fits on a node that is not in its row. A disk of unknown size is assumed
        to be large enough: `relief` corrects that when its node reports it.

        For example, in GiB: a machine stores 80 and has a reserve of 5, and the partition takes 20. With
        it, the machine stores 100. So it is tight with less than 10 + 10 free, and roomy from 10 + 25. A
        move between its own processes needs the 20 only for a while, and leaves it as roomy as it is.

            moves from    free now   free with the copy   fit
            elsewhere     39         19                   NONE
            elsewhere     40         20                   IF_NEEDED
            elsewhere     54         34                   IF_NEEDED
            elsewhere     55         35                   WELL
            this machine  39         19                   NONE
            this machine  40         20                   WELL
        """
        space, inventory = self.space_of(node), self.inventory
        if space is None or partition not in inventory.large:
            return Fit.WELL
        machine, size = self._machines[node], self.final_bytes(partition, node)
        stays = self._stays_on_machine(partition, node)
        transient = self.transient_bytes(node, size if stays else 0)
        if self._machines.get(instead_of) == machine:
            size -= self.final_bytes(partition, instead_of)
        space = space.with_more(size)
        if space.with_more(transient).is_tight or inventory.spaces[machine].is_tight:
            return Fit.NONE
        is_there = stays or node in inventory.voters.get(partition, ())
        return Fit.WELL if space.is_roomy or is_there else Fit.IF_NEEDED

    def _count(self, node: str, size: int) -> None:
        if (machine := self._machines.get(node)) in self._added:
            self._added[machine] += size
