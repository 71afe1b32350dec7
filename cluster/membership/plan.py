"""Describes a change of the cluster map for operators: which nodes join and leave, and what is copied
where."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from allsource.cluster.membership.addresses import AddressChange, Endpoint, address_changes
from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.cluster.membership.replica_names import node_of


class Move(NamedTuple):
    """A node starts a new replica of a partition."""

    partition: int
    to: str
    instead_of: str
    """The node whose replica it replaces; empty if it is an additional replica."""
    sender: str
    """The node that should lead the partition meanwhile, and so sends the data."""


@dataclass(frozen=True, slots=True)
class ChangePlan:
    """The difference between two maps."""

    joins: tuple[str, ...]
    leaves: tuple[str, ...]
    moves: tuple[Move, ...]
    """The moves of event partitions. The map's own partition is small and left out."""
    keeps: Mapping[str, tuple[int, int]]
    """By node, how many partitions it hosts before and after."""
    prefers: Mapping[str, tuple[int, int]]
    """By node, for how many partitions it is the preferred leader before and after."""
    addresses: tuple[AddressChange, ...] = ()

    @property
    def changes_nothing(self) -> bool:
        """Whether the members, addresses, replicas and leader counts all stay the same."""
        numbers = [*self.keeps.values(), *self.prefers.values()]
        differs = self.joins or self.leaves or self.moves or self.addresses
        return not differs and all(was == now for was, now in numbers)

    def bytes(self, sizes: Mapping[int, int]) -> int:
        """The total bytes to copy. `sizes` gives the size of one replica of each partition."""
        return sum(sizes.get(move.partition, 0) for move in self.moves)

    def bytes_of_one_sender(self, sizes: Mapping[int, int]) -> int:
        """The most bytes that any one node sends. Nodes send in parallel."""
        sent: Counter[str] = Counter()
        for move in self.moves:
            sent[move.sender] += sizes.get(move.partition, 0)
        return max(sent.values(), default=0)


def difference(before: ClusterMap, after: ClusterMap) -> ChangePlan:
    """What `after` changes."""
    staying, stayed = _staying(after), _staying(before)
    nodes = [member.id for member in after.members]
    nodes += [member.id for member in before.members if member.id not in nodes]
    return ChangePlan(
        joins=tuple(node for node in nodes if node in staying and node not in stayed),
        leaves=tuple(node for node in nodes if node in stayed and node not in staying),
        moves=tuple(move for p in range(before.partitions) for move in _moves(before, after, p)),
        keeps=_both(nodes, _kept(before), _kept(after)),
        prefers=_both(nodes, _preferred(before), _preferred(after)),
        addresses=address_changes(before, after),
    )


def is_within(before: ClusterMap, after: ClusterMap, planned: tuple[ClusterMap, ClusterMap]) -> bool:
    """Whether a change reaches the goal of the `planned` one, which was made for an older map, and does
    nothing else. Joining, promoting and renewing replicas in between make no difference."""
    (old, goal), (now, new) = (map(_settings, pair) for pair in (planned, (before, after)))
    return (
        goal.items() <= new.items()
        and new.items() - now.items() <= goal.items() - old.items()
        and now.keys() - new.keys() <= old.keys() - goal.keys()
        and after.removed.keys() - before.removed.keys() <= planned[1].removed.keys()
    )


def has_same_placement(cluster_map: ClusterMap, other: ClusterMap) -> bool:
    """Whether both maps give each partition to the same nodes."""
    return all(
        set(cluster_map.nodes_of(p)) == set(other.nodes_of(p)) for p in range(cluster_map.partitions)
    )


def _settings(cluster: ClusterMap) -> dict[str, object]:
    """What an operator chooses: each staying member's address, zone and machine, and the factor."""
    staying = _staying(cluster)
    chosen = {
        member.id: (Endpoint.of(member), member.zone, member.machine)
        for member in cluster.members
        if member.id in staying
    }
    return {**chosen, "replication factor": cluster.replication_factor}  # no id contains a space


def _staying(cluster: ClusterMap) -> set[str]:
    return {member.id for member in cluster.members if member.state is not MemberState.LEAVING}


def _moves(before: ClusterMap, after: ClusterMap, partition: int) -> list[Move]:
    begun = _only_in(after, before, partition)
    dropped = _only_in(before, after, partition)
    others = iter([node for node in dropped if node not in begun])
    leads = next((node for node in before.nodes_of(partition) if node not in begun), "")
    return [Move(partition, node, node if node in dropped else next(others, ""), leads) for node in begun]


def _only_in(cluster: ClusterMap, other: ClusterMap, partition: int) -> list[str]:
    """The nodes whose replica of the partition is in `cluster` and not in `other`."""
    return [
        node_of(replica)
        for replica in cluster.replicas[partition]
        if replica not in other.replicas[partition]
    ]


def _kept(cluster: ClusterMap) -> Counter[str]:
    return Counter(node for partition in range(cluster.partitions) for node in cluster.nodes_of(partition))


def _preferred(cluster: ClusterMap) -> Counter[str]:
    return Counter(cluster.nodes_of(partition)[0] for partition in range(cluster.partitions))


def _both(nodes: list[str], before: Counter[str], after: Counter[str]) -> dict[str, tuple[int, int]]:
    return {node: (before[node], after[node]) for node in nodes}
