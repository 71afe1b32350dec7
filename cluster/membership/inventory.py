"""The inventory: which nodes hold each partition, their votes and bytes, and each machine's space.

The map says where replicas *should* be. The inventory says where they *are*, by the heartbeats. The repair,
the relief of tight machines, plans, the choice of senders and the progress of moves are functions of the
two. All of them tolerate a wrong or stale inventory: it costs copies, and rule 54 protects the disks.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

from allsource.cluster.membership.replica_names import node_of, replica_name
from allsource.cluster.membership.space import SMALL_BYTES, Shortage, Space


class HeldReplica(NamedTuple):
    """The data of one partition on one node, complete or not."""

    bytes: int = 0
    is_estimate: bool = False
    """The node does not measure its replicas: see `estimated_bytes`."""
    is_hosted: bool = False
    """It has a Raft group. Otherwise it is arriving as tables, is corrupt, has been released, or is
    on a node that cannot write, and the next fields are 0."""
    leads: bool = False
    term: int = 0
    commit: int = 0
    last: int = 0
    generation: int = 0
    events: int = 0
    copied: int | None = None
    """While it arrives as tables, the progress in entries plus events."""


@dataclass(frozen=True)
class Inventory:
    """What one node, or a command, knows at one time. The empty inventory lets everything fit."""

    replicas: Mapping[int, Mapping[str, HeldReplica]] = field(default_factory=dict)
    """By partition and node. Those of a node that is down are from its last heartbeat."""
    voters: Mapping[int, tuple[str, ...]] = field(default_factory=dict)
    """The nodes that vote, for each partition whose leader is up and has reported them."""
    spaces: Mapping[str, Space] = field(default_factory=dict)
    """By machine that is up and measures its disk."""
    down: Collection[str] = ()
    """The members that have joined, and are not running."""
    overdue: Collection[str] = ()
    """Those of them whose replicas the repair moves as soon as another node can take them."""
    shortages: Mapping[str, Shortage] = field(default_factory=dict)
    """By running member whose copies wait for disk space."""
    senders: Collection[str] = ()
    """The running members that can send a replica as tables."""
    file_systems: Mapping[str, str] = field(default_factory=dict)
    """By machine, the id of its file system, if that is known. Containers of one host may share one."""

    @cached_property
    def sizes(self) -> dict[int, int]:
        """By partition, the bytes of a complete replica: the largest of the best reports."""
        return {partition: self._size_of(held) for partition, held in self.replicas.items() if held}

    def _size_of(self, held: Mapping[str, HeldReplica]) -> int:
        """A running node's report is better than an old one. Among those, a measurement of a hosted
        replica is better than an estimate, or than the size of a copy that may be incomplete."""
        current = [each for node, each in held.items() if node not in self.down and each.bytes]
        reports = current or held.values()
        measured = [each for each in reports if each.is_hosted and not each.is_estimate]
        return max(each.bytes for each in measured or reports)

    @cached_property
    def large(self) -> frozenset[int]:
        """The partitions for which space matters. The others are the smallest, and together have
        `SMALL_BYTES` at most."""
        ordered = sorted(self.sizes, key=lambda partition: (self.sizes[partition], partition))
        totals = accumulate(self.sizes[partition] for partition in ordered)
        return frozenset(p for p, total in zip(ordered, totals, strict=True) if total > SMALL_BYTES)

    def bytes_at(self, partition: int, node: str) -> int:
        """What the node holds of the partition."""
        held = self.replicas.get(partition, {}).get(node)
        return 0 if held is None else held.bytes

    def may_vote(self, partition: int, node: str) -> bool:
        """Whether the node votes, or the partition's voters are unknown."""
        return node in self.voters.get(partition, (node,))

    def serves(self, partition: int, node: str) -> bool:
        """Whether the node is running, and hosts the partition."""
        return node not in self.down and self.replicas.get(partition, {}).get(node, HeldReplica()).is_hosted

    def is_led(self, partition: int) -> bool:
        """Whether a running node says that it leads the partition."""
        held = self.replicas.get(partition, {})
        return any(each.leads and node not in self.down for node, each in held.items())

    def seconds_left(self, machine: str) -> int | None:
        """The time until the machine has only its reserve free, at the recent growth of all machines on its
        file system. None if they do not grow."""
        space, file_system = self.spaces[machine], self.file_systems.get(machine)
        sharing = {machine} | {other for other, each in self.file_systems.items() if each == file_system}
        growth = sum(self.spaces[other].growth_per_s for other in sharing & self.spaces.keys())
        return max(0, space.available - space.reserve) // growth if growth else None

    def expecting(self, node: str) -> Inventory:
        """The inventory for a change after which this node will be running."""
        down, overdue = ([other for other in each if other != node] for each in (self.down, self.overdue))
        return replace(self, down=down, overdue=overdue)


NOTHING_KNOWN = Inventory()


def present_replicas(targets: Iterable[str], held: Mapping[str, HeldReplica]) -> dict[str, str]:
    """By node, the name of the replica that it hosts, or else of its target replica in the map."""
    hosted = {node: replica_name(node, each.generation) for node, each in held.items() if each.is_hosted}
    return {node_of(name): name for name in targets} | hosted


def voting_nodes(voters: Iterable[str], present: Mapping[str, str]) -> tuple[str, ...]:
    """The nodes of the replicas that a log names as `voters`. A voter does not count if its node has
    replaced it, according to the `present_replicas`."""
    return tuple(node_of(name) for name in voters if present.get(node_of(name), name) == name)


def estimated_bytes(stored_bytes: int, events: Mapping[int, int]) -> dict[int, int]:
    """For a node that does not measure its replicas: its store's size, divided by their events."""
    total = sum(events.values()) or 1
    return {partition: stored_bytes * count // total for partition, count in events.items()}
