"""The inventory: which nodes hold each partition, their votes and bytes, and each machine's space.

The map says where replicas *should* be. The inventory says where they *are*, by the heartbeats. The repair,
the relief of tight machines, plans, the choice of senders and the progress of moves are functions of the
two. All of them tolerate a wrong or stale inventory: it costs copies, and rule 54 protects the disks.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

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

    @cached_property
    def sizes(self) -> dict[int, int]:
        """By partition, the bytes of a complete replica: the largest of the best reports."""
        return {
            partition: max(
                (
                    node not in self.down and each.bytes > 0,
                    not each.is_estimate and each.is_hosted,
                    each.bytes,
                )
                for node, each in held.items()
            )[-1]
            for partition, held in self.replicas.items()
            if held
        }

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

    def expecting(self, node: str) -> Inventory:
        """The inventory for a change after which this node will be running."""
        down, overdue = ([other for other in each if other != node] for each in (self.down, self.overdue))
        return replace(self, down=down, overdue=overdue)


NOTHING_KNOWN = Inventory()


def estimated_bytes(stored_bytes: int, events: Mapping[int, int]) -> dict[int, int]:
    """For a node that does not measure its replicas: its store's size, divided by their events."""
    total = sum(events.values()) or 1
    return {partition: stored_bytes * count // total for partition, count in events.items()}
