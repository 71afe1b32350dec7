"""Exchanges single replicas of a map for others, and leaves all the rest where it is."""

from collections import Counter
from collections.abc import Collection, Sequence

from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.domains import FailureDomains
from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.projection import Projection


class Exchanges:
    """The rows of a map's partitions of events, while they are changed."""

    def __init__(self, now: ClusterMap, inventory: Inventory) -> None:
        domains = FailureDomains(now.members)
        self._inventory = inventory
        self._machine_of, self._zone_of = domains.machine_of, domains.zone_of
        self.rows = [now.nodes_of(partition) for partition in range(now.partitions)]
        self.projection = Projection(inventory, now.machines(), self.rows)
        self.changed: dict[int, tuple[str, ...]] = {}
        """The rows that differ from the map."""
        self._load = Counter(node for row in self.rows for node in row)

    def spreading(self, partition: int, old: str, candidates: Collection[str]) -> list[str]:
        """The candidates with which the partition is as well spread as with `old`."""
        others = [node for node in self.rows[partition] if node != old]
        machines, zones = set(map(self._machine_of, others)), Counter(map(self._zone_of, others))
        most = zones[self._zone_of(old)]
        return [
            node
            for node in candidates
            if node != old and self._machine_of(node) not in machines and zones[self._zone_of(node)] <= most
        ]

    def exchange(self, partition: int, old: str, new: str) -> None:
        """Name `new` in place of `old`."""
        row = (*(node for node in self.rows[partition] if node != old), new)
        self.rows[partition] = self.changed[partition] = row
        self.projection.remove(partition, old)
        self.projection.add(partition, new)
        self._load[old] -= 1
        self._load[new] += 1

    def substitute(self, node: str, partitions: Sequence[int], receivers: Collection[str]) -> list[int]:
        """Give the node's replicas, which their partitions need, to the least loaded receivers. Those of
        the partitions with the fewest replicas come first. Returns the partitions that fit nowhere."""
        inventory, left = self._inventory, []
        choices = {partition: self.spreading(partition, node, receivers) for partition in partitions}

        def urgency(partition: int) -> tuple[int, int, int]:
            running = {*inventory.voters.get(partition, ())}.difference(inventory.down)
            return len(running), len(choices[partition]), -inventory.sizes.get(partition, 0)

        for partition in sorted(partitions, key=urgency):
            voters = inventory.voters.get(partition, ())  # a move away from one of them is unfinished
            ranks = {
                receiver: (receiver in voters, fit, -self._load[receiver])
                for receiver in choices[partition]
                if (fit := self.projection.fit(partition, receiver, node))
            }
            if ranks:
                self.exchange(partition, node, max(ranks, key=ranks.__getitem__))
            else:
                left.append(partition)
        return sorted(left)
