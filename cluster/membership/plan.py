"""Describes a change of the cluster map for operators: which nodes join and leave, and what is copied
where. A map is only a target, so a plan starts from the replicas that the nodes hold."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from allsource.cluster.membership.addresses import AddressChange, Endpoint, address_changes
from allsource.cluster.membership.changes import is_awaited
from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.projection import Projection
from allsource.cluster.membership.space import SMALL_BYTES, Space


class Move(NamedTuple):
    """A node starts a new replica of a partition."""

    partition: int
    to: str
    instead_of: str
    """The node whose replica it replaces; empty if it is an additional replica."""
    sender: str
    """The node that should lead the partition meanwhile, and so sends the data."""


class Unfinished(NamedTuple):
    """An earlier change that is still in progress."""

    kind: str
    """`join` (also of a replaced node), `removal`, `repair`, or `moves` for all that has another cause."""
    node: str
    """Empty for `moves`."""
    continues: bool
    """False if the plan ends it."""


class SpaceChange(NamedTuple):
    """A machine's space before and after a change."""

    machine: str
    before: Space | None
    """None if it is unknown, as for a machine that has not been started."""
    after: Space | None
    stored: int
    """The bytes of its replicas afterwards."""
    gains: bool
    """Whether the change gives it a partition for which space matters."""
    lacks: int
    """How much more free space it needs, or rule 54 stops those copies."""


Holders = Mapping[int, Sequence[str]]
"""By partition, the nodes that have a voting replica, the leader first."""


@dataclass(frozen=True, slots=True)
class ChangePlan:
    """The difference between a cluster and its next map."""

    joins: tuple[str, ...]
    leaves: tuple[str, ...]
    moves: tuple[Move, ...]
    """The moves of event partitions. The map's own partition is small and left out."""
    keeps: Mapping[str, tuple[int, int]]
    """By node, how many partitions it hosts before and after."""
    prefers: Mapping[str, tuple[int, int]]
    """By node, for how many partitions it is the preferred leader before and after."""
    addresses: tuple[AddressChange, ...] = ()
    unfinished: tuple[Unfinished, ...] = ()


def difference(before: ClusterMap, after: ClusterMap, holders: Holders | None = None) -> ChangePlan:
    """What is to be done to reach `after`. A partition that `holders` lacks is where `before` says."""
    staying, stayed = _staying(after), _staying(before)
    nodes = [member.id for member in after.members]
    nodes += [member.id for member in before.members if member.id not in nodes]
    partitions, holders = range(before.partitions), holders or {}
    moving = {p: row for p, row in holders.items() if {*row} != {*before.nodes_of(p)}}
    held = [moving.get(p, before.nodes_of(p)) for p in partitions]
    wanted = [after.nodes_of(p) for p in partitions]
    return ChangePlan(
        joins=tuple(node for node in nodes if node in staying and node not in stayed),
        leaves=tuple(node for node in nodes if node in stayed and node not in staying),
        moves=tuple(move for p in partitions for move in _moves(before, after, p, holders.get(p, held[p]))),
        keeps=_counts(nodes, held, wanted),
        prefers=_counts(nodes, [row[:1] for row in held], [row[:1] for row in wanted]),
        addresses=address_changes(before, after),
        unfinished=tuple(_unfinished(before, after, moving)),
    )


def space_changes(before: ClusterMap, after: ClusterMap, inventory: Inventory) -> list[SpaceChange]:
    """For each machine that stays and is not down, its space once every move has finished."""
    rows = [after.nodes_of(partition) for partition in range(after.partitions)]
    projection, machines = Projection(inventory, after.machines(), rows), after.machines()
    stored, largest = Counter[str](), Counter[str]()
    for partition, row in enumerate(rows):
        for node in row:
            stored[machines[node]] += projection.final_bytes(partition, node)
            holds = {*before.nodes_of(partition), *inventory.voters.get(partition, ())}
            if partition in inventory.large and node not in holds:
                largest[machines[node]] = max(largest[machines[node]], inventory.sizes[partition])
    running = _staying(after).difference(inventory.down)
    nodes = {machine: node for node, machine in machines.items() if node in running}

    def lacks(machine: str) -> int:
        if not largest[machine] or (space := projection.space_of(nodes[machine])) is None:
            return 0
        usable = space.spare + (space.reserve if largest[machine] <= SMALL_BYTES else 0)
        return max(0, projection.transient_bytes(nodes[machine]) - usable)

    return [
        SpaceChange(
            machine,
            inventory.spaces.get(machine),
            projection.space_of(node),
            stored[machine],
            machine in largest,
            lacks(machine),
        )
        for machine, node in nodes.items()
    ]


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


def _moves(before: ClusterMap, after: ClusterMap, partition: int, held: Sequence[str]) -> list[Move]:
    def keeps_data(node: str) -> bool:
        member = after.member(node)
        generations = {each.generation_at(partition, node) for each in (before, after)} - {None}
        return member is not None and not is_awaited(member) and len(generations) < 2

    wanted, kept = after.nodes_of(partition), list(filter(keeps_data, held))
    dropped = (node for node in held if node not in wanted)
    return [
        Move(partition, node, node if node in held else next(dropped, ""), kept[0] if kept else "")
        for node in wanted
        if node not in kept
    ]


def _unfinished(before: ClusterMap, after: ClusterMap, moving: Holders) -> Iterator[Unfinished]:
    staying, named = _staying(after), set()
    changing = {p: {*row} ^ {*before.nodes_of(p)} for p, row in moving.items()}
    for member in before.members:
        node = member.id
        if member.state is MemberState.LEAVING:
            yield Unfinished("removal", node, node not in staying)
        elif node in before.lost and any(node in nodes for nodes in changing.values()):
            is_replaced = all(node not in after.nodes_of(p) for p in changing if node in changing[p])
            yield Unfinished("repair", node, (node in after.lost and is_replaced) or node not in staying)
        elif member.state is MemberState.JOINING:
            yield Unfinished("join", node, node in staying)
        else:
            continue
        named.add(node)
    others = [p for p, nodes in changing.items() if named.isdisjoint(nodes)]
    for continues in sorted({{*after.nodes_of(p)} == {*before.nodes_of(p)} for p in others}):
        yield Unfinished("moves", "", continues)


def _counts(
    nodes: list[str], before: Sequence[Sequence[str]], after: Sequence[Sequence[str]]
) -> dict[str, tuple[int, int]]:
    was, now = (Counter(node for row in rows for node in row) for rows in (before, after))
    return {node: (was[node], now[node]) for node in nodes}
