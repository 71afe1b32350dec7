"""Computes from the nodes' statuses how far the cluster is from its target map. Pure."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from allsource.cli.control.status import ClusterStatus, merge_statuses
from allsource.client.cluster_map import read_address
from allsource.cluster.membership.addresses import Endpoint
from allsource.cluster.membership.health import MISSING_REPLICAS
from allsource.cluster.membership.inventory import NOTHING_KNOWN, HeldReplica, Inventory
from allsource.cluster.membership.liveness import DOWN
from allsource.cluster.membership.plan import Holders
from allsource.cluster.membership.space import Space
from allsource.cluster.membership.status import BLOCKED, NodeView, PartitionView


@dataclass(frozen=True, slots=True)
class ChangeProgress:
    """A snapshot of the cluster's progress."""

    newest: ClusterStatus
    """The merged status of all nodes that responded."""
    late: tuple[str, ...]
    """Nodes that responded with an older map. One with an empty disk gets no map."""
    silent: tuple[str, ...]
    """Members that did not respond."""
    expected: Collection[str] = ()
    """Members that the watched change adds or replaces."""

    @property
    def awaited(self) -> list[str]:
        """Joining members that do not respond yet."""
        return [
            node.id
            for node in self.in_transition
            if node.membership != "leaving" and node.id in self.silent
        ]

    @property
    def in_transition(self) -> list[NodeView]:
        """Members that are joining or leaving. A lost one counts as joining only if it is `expected`."""
        return [
            node
            for node in self.newest.nodes
            if node.membership == "leaving"
            or (node.id in self.expected if node.lost else node.membership == "joining")
        ]

    @property
    def without_copy(self) -> list[int]:
        """Partitions that have no leader, and whose replicas all belong to members that are joining."""
        joining = {node.id for node in self.newest.nodes if node.membership == "joining"}
        ownerless = (self.newest.partitions[partition] for partition in self.newest.ownerless())
        return [part.partition for part in ownerless if part.wanted and joining.issuperset(part.wanted)]

    @property
    def off_preferred_leader(self) -> list[PartitionView]:
        """Partitions that are not led by their preferred leader, although it is available."""
        able = {node.id for node in self.newest.nodes if node.state != DOWN and not node.yields}
        ownerless = self.newest.ownerless()
        return [
            part
            for part in self.newest.partitions
            if part.wanted
            and part.owner != part.wanted[0]
            and part.wanted[0] in able
            and part.partition not in ownerless
        ]

    @property
    def waits_only_for_blocked_moves(self) -> bool:
        """Whether a move is blocked or the cluster is paused, and the leaders are in place as far as they
        can be. A node that receives replicas takes a leadership only from one that should not lead."""
        newest = self.newest
        moves = newest.rebalance.moves if newest.rebalance else ()
        receivers = {node for move in moves for node in move.wanted if node not in move.holders}
        cordoned = {node.id for node in newest.nodes if node.cordoned}
        due = [p for p in self.off_preferred_leader if p.wanted[0] not in receivers or p.owner in cordoned]
        is_blocked = newest.paused or any(move.state == BLOCKED for move in moves)
        return is_blocked and not (due or self.late or newest.ownerless())

    @property
    def is_done(self) -> bool:
        """Whether all replicas have moved and caught up, and all preferred leaders lead."""
        return not (
            self.newest.moves
            or self.late
            or self.in_transition
            or self.off_preferred_leader
            or self.newest.ownerless()
            or any(each.kind == MISSING_REPLICAS for each in self.newest.conditions())
        )


def progress(
    statuses: Sequence[ClusterStatus], version: int = 0, expected: Collection[str] = ()
) -> ChangeProgress | None:
    """Merge the statuses. Returns None while no node knows this version of the map."""
    newest = merge_statuses(statuses)
    if newest is None or newest.map_version < version:
        return None
    answered = {status.node: status for status in statuses}
    members = [node.id for node in newest.nodes]
    followers = [node.id for node in newest.nodes if node.id in answered and not node.empty_disk]
    return ChangeProgress(
        newest,
        tuple(node for node in followers if answered[node].map_version < newest.map_version),
        tuple(node for node in members if node not in answered),
        expected,
    )


def living(statuses: Sequence[ClusterStatus]) -> frozenset[str]:
    """The members that are not down, according to their peers. A node with an empty directory responds to
    us but is not a member."""
    newest = merge_statuses(statuses)
    return frozenset(node.id for node in newest.nodes if node.state != DOWN) if newest else frozenset()


def listening(statuses: Sequence[ClusterStatus]) -> dict[str, Endpoint]:
    """Where each member that is not down listens: by its own report, or else by that of the others."""
    newest = merge_statuses(statuses)
    reports = {node.id: node for node in newest.nodes} if newest else {}
    reports |= {node.id: node for status in statuses for node in status.nodes if node.id == status.node}
    up = living(statuses)
    return {
        node.id: Endpoint(*read_address(node.address), read_address(node.http_address)[1])
        for node in reports.values()
        if node.id in up
    }


def voters(statuses: Sequence[ClusterStatus]) -> dict[int, tuple[str, ...]]:
    """The nodes that vote in each partition of events, as its leader reports them."""
    newest = merge_statuses(statuses)
    return {part.partition: part.replicas for part in newest.partitions} if newest else {}


def is_empty(statuses: Sequence[ClusterStatus]) -> bool:
    """Whether nothing was ever appended. False if no replica of some partition responds."""
    partitions = [(status.node, part) for status in statuses for part in status.partitions]
    seen = {view.partition for node, view in partitions if node in view.replicas}
    return bool(seen) and all(view.partition in seen and not view.last_position for _, view in partitions)


def holders(statuses: Sequence[ClusterStatus]) -> Holders:
    """The nodes that have a voting replica of each partition of events. A node votes in name only while it
    fetches a replica that it has lost."""
    if (newest := merge_statuses(statuses)) is None:
        return {}
    rows = {move.partition: move.holders for move in newest.rebalance.moves} if newest.rebalance else {}
    for move in newest.moves:  # the leader's own report is the newest
        rows[move.partition] = tuple(node for node in move.voters if node not in move.missing_entries)
    return {
        part.partition: sorted(rows.get(part.partition, part.replicas), key=(part.owner or "").__ne__)
        for part in newest.partitions
    }


def inventory(statuses: Sequence[ClusterStatus]) -> Inventory:
    """The inventory from which the nodes compute a change. Only the roles ops and admin can see it."""
    newest = merge_statuses(statuses)
    reporting = [status for status in statuses if status.space is not None]
    best = max(reporting, key=lambda each: (each.map_version, len(living([each]))), default=None)
    if newest is None or best is None or best.space is None:
        return NOTHING_KNOWN
    space, ownerless = best.space, newest.ownerless()
    voters = {p: tuple(nodes) for p, nodes in holders(statuses).items() if p not in ownerless}
    return Inventory(
        replicas={
            part.partition: {
                node: HeldReplica(size, is_hosted=node in voters.get(part.partition, ()))
                for node, size in part.replicas.items()
            }
            for part in space.partitions
        },
        voters=voters,
        spaces={
            each.machine: Space(
                each.free_bytes,
                each.reserve_bytes,
                each.stored_bytes,
                each.reclaimable_bytes,
                is_checkpointed=each.checkpointed,
            )
            for each in space.machines
        },
        down=space.down,
        overdue=space.overdue,
    )


def rates(statuses: Sequence[ClusterStatus]) -> dict[str, int]:
    """The most that each running member copies per second. Empty without the role ops or admin."""
    return {
        node.id: node.catch_up_bytes_per_s
        for status in sorted(statuses, key=lambda status: status.map_version)
        for node in status.nodes
        if node.catch_up_bytes_per_s and node.state != DOWN
    }
