"""Failure domains: which nodes share a machine or a zone, and which changes of voters respect that.

`assignment` spreads the *target* replicas. A group reaches its target in steps, and may stay at any of them
for as long as a node is down, so each step must be spread too (rule 47).
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable

from allsource.cluster.membership.cluster_map import Member
from allsource.cluster.membership.replica_names import node_of


class FailureDomains:
    """The machine and the zone of each member. Any other node counts as a machine and a zone of its own."""

    def __init__(self, members: Iterable[Member] = ()) -> None:
        known = list(members)
        self._machines = {member.id: member.machine or member.id for member in known}
        # A machine is in one zone. A leaving node keeps its old record, so the first node's counts.
        self._zones = {member.machine: member.zone for member in known if member.machine}
        self._zones.update({member.id: member.zone for member in known if not member.machine})

    def machine_of(self, replica: str) -> str:
        """The id of the first node of the replica's machine."""
        node = node_of(replica)
        return self._machines.get(node, node)

    def zone_of(self, replica: str) -> str:
        """The replica's zone. A machine without one is a zone of its own."""
        machine = self.machine_of(replica)
        return self._zones.get(machine) or f" {machine}"  # no real zone starts with a space

    def allows(self, voters: Collection[str], step: Collection[str], target: Collection[str]) -> bool:
        """Whether a group may change from `voters` to `step` on its way to `target`.

        No node or machine may gain a second voter. No machine or zone may hold more than half of the
        voters, unless one holds at least that share already, or does in the target. The exceptions let a
        group leave a bad placement, and move within a layout that has no good one.
        """
        if set(step) == set(target):
            return True
        for domain_of in (node_of, self.machine_of):
            before = Counter(map(domain_of, voters))
            if any(n > max(1, before[domain]) for domain, n in Counter(map(domain_of, step)).items()):
                return False
        return all(
            _share(step, domain_of) <= max(0.5, _share(voters, domain_of), _share(target, domain_of))
            for domain_of in (self.machine_of, self.zone_of)
        )


def _share(voters: Collection[str], domain_of: Callable[[str], str]) -> float:
    """The largest fraction of the voters that is in one domain."""
    return max(Counter(map(domain_of, voters)).values()) / len(voters) if voters else 0.0


SEPARATE = FailureDomains()
"""Every node is a machine and a zone of its own."""
