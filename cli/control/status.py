"""Parses `GET /v1/cluster`, one node's view of the cluster, into typed values."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from allsource.cli.numbers import ranges
from allsource.cluster.membership.liveness import DOWN


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A member as the responding node sees it. `state`: up, suspect or down. `yields`: its disk is nearly
    full, so it gives up its leaderships. `damaged`: the partitions whose replica on it is corrupt.
    `membership`: joining, member or leaving."""

    id: str
    state: str
    yields: bool
    damaged: tuple[int, ...]
    incarnation: int
    address: str
    http_address: str
    membership: str = "member"
    zone: str = ""
    silent_s: int = 0
    """Seconds since the responding node last heard from it."""
    compiled: bool | None = None
    """Whether it runs compiled code. None if the nodes have not met, or one of them is too old to tell."""


@dataclass(frozen=True, slots=True)
class MoveStatus:
    """A partition that the responding node leads and whose replicas do not match the cluster map yet."""

    partition: int
    voters: tuple[str, ...]
    """The nodes that currently vote."""
    wanted: tuple[str, ...]
    catching_up: Mapping[str, int | None]
    """By node, how many entries its new replica lacks; None if it has not responded."""


@dataclass(frozen=True, slots=True)
class PartitionStatus:
    """A partition as the responding node sees it. The indexes are those of its replica, or 0 without
    one."""

    partition: int
    owner: str | None
    term: int
    replicas: tuple[str, ...]
    commit_index: int
    last_position: int
    wanted: tuple[str, ...] = ()
    """The target replicas in the cluster map, preferred leader first. `replicas` are the current ones."""


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The response of `GET /v1/cluster`."""

    node: str
    pid: int
    """The process id of the responding node."""
    cluster: str
    storage: str
    """The backend: rocksdb, postgres or memory."""
    durability: str
    """The durability of an acknowledged write: fsync, os or memory."""
    durability_means: str
    """A sentence that explains `durability`."""
    nodes: tuple[NodeStatus, ...]
    partitions: tuple[PartitionStatus, ...]
    map_version: int = 0
    stored_bytes: int = 0
    """The size of the responding node's store; 0 if the backend cannot tell."""
    moves: tuple[MoveStatus, ...] = ()
    open_to_others: str = ""
    """A warning about what anyone on the network can do; empty if there is none."""
    founding_id: str = ""
    """Empty if the node is not a member yet, or runs a version without founding ids."""
    clock_warnings: tuple[str, ...] = ()
    """A sentence for each problem with a clock that the responding node sees."""
    transition: str = ""
    """A warning while the responding node accepts plain or anonymous callers besides secure ones."""

    @classmethod
    def read(cls, value: Mapping[str, Any]) -> ClusterStatus:
        """Parse the JSON response. Older nodes omit some fields."""
        return cls(
            value["node"],
            value["pid"],
            value["cluster"],
            value["storage"],
            value["durability"],
            value["durability_means"],
            tuple(_node(one) for one in value["nodes"]),
            tuple(_partition(one) for one in value["partitions"]),
            value.get("map_version", 0),
            value.get("stored_bytes", 0),
            tuple(_move(one) for one in value.get("moves", ())),
            value.get("open_to_others", ""),
            value.get("founding_id", ""),
            tuple(value.get("clock_warnings", ())),
            value.get("transition", ""),
        )

    @property
    def lacking(self) -> int:
        """How many entries the new replicas are known to lack."""
        return sum(lacks or 0 for move in self.moves for lacks in move.catching_up.values())

    def owners(self) -> tuple[str | None, ...]:
        """The leader of each partition, by partition number."""
        return tuple(part.owner for part in self.partitions)

    def ownerless(self) -> list[int]:
        """The partitions that have no leader and so cannot accept appends."""
        down = {node.id for node in self.nodes if node.state == DOWN}
        return [part.partition for part in self.partitions if part.owner is None or part.owner in down]

    def owned_by(self, node_id: str) -> list[int]:
        """The partitions that a node leads."""
        return [part.partition for part in self.partitions if part.owner == node_id]


def _node(value: Mapping[str, Any]) -> NodeStatus:
    return NodeStatus(
        value["id"],
        value["state"],
        value["yields"],
        tuple(value["damaged"]),
        value["incarnation"],
        value["address"],
        value["http_address"],
        value.get("membership", "member"),
        value.get("zone", ""),
        value.get("silent_s", 0),
        value.get("compiled"),
    )


def _move(value: Mapping[str, Any]) -> MoveStatus:
    return MoveStatus(
        value["partition"],
        tuple(value["voters"]),
        tuple(value["wanted"]),
        {one["node"]: one["missing_entries"] for one in value["catching_up"]},
    )


def _partition(value: Mapping[str, Any]) -> PartitionStatus:
    return PartitionStatus(
        value["partition"],
        value["owner"],
        value["term"],
        tuple(value["replicas"]),
        value["commit_index"],
        value["last_position"],
        tuple(value.get("wanted", ())),
    )


def founding_conflict(statuses: Iterable[ClusterStatus | None], known: str = "") -> str:
    """The error message if these nodes have several founding ids, or not the `known` one; else empty."""
    nodes: dict[str, list[str]] = {known: []} if known else {}
    for status in statuses:
        if status is not None and status.founding_id:
            nodes.setdefault(status.founding_id, []).append(status.node)
    if len(nodes) < 2:
        return ""
    clusters = "; ".join(
        f"{', '.join(names) or 'the nodes that answered earlier'}: founding id {one}"
        for one, names in nodes.items()
    )
    return (
        f"nodes of different clusters answer ({clusters}). A wiped node may have founded a second cluster."
        " Stop the nodes of the wrong cluster, then run `allsource cluster replace` for each"
        " [wrong_cluster]"
    )


def together(statuses: Sequence[ClusterStatus]) -> ClusterStatus | None:
    """Merge the statuses of several nodes. The newest one is the base, since an isolated node's is stale
    and a new node's is empty. Replicas and moves come from each partition's leader."""
    newest = max(
        statuses, key=lambda one: (one.map_version, sum(p.term for p in one.partitions)), default=None
    )
    if newest is None:
        return None
    by_node = {status.node: status for status in statuses}

    def leader_view(one: PartitionStatus) -> PartitionStatus:
        owner = by_node.get(one.owner or "")
        return replace(one, replicas=owner.partitions[one.partition].replicas) if owner else one

    moves = {move.partition: move for status in statuses for move in status.moves}
    return replace(
        newest,
        partitions=tuple(map(leader_view, newest.partitions)),
        moves=tuple(moves[partition] for partition in sorted(moves)),
    )


def node_rows(status: ClusterStatus) -> list[list[str]]:
    """A row for each node: id, state, addresses, kind of code, incarnation, owned count and which."""
    return [
        [
            node.id,
            _state(node),
            node.address,
            node.http_address,
            _CODE[node.compiled],
            str(node.incarnation),
            str(len(status.owned_by(node.id))),
            ranges(status.owned_by(node.id)),
        ]
        for node in status.nodes
    ]


def _state(node: NodeStatus) -> str:
    words = [node.state]
    if node.membership != "member":
        words.append(node.membership)
    if node.yields:
        words.append("disk nearly full")
    if node.damaged:
        words.append(f"damaged: {ranges(node.damaged)}")
    return ", ".join(words)


NODE_COLUMNS = ("node", "state", "address", "http", "code", "incarnation", "owns", "partitions")
_CODE = {True: "compiled", False: "python", None: "unknown"}


def owner_map(owners: Sequence[str | None], width: int) -> list[str]:
    """Format the owners as ` 0 n1   1 n2   2 n3 ...`, with `-` for none. Each line holds 16, 8, 4, 2 or 1
    partitions, the most that fit into `width`."""
    longest = max((len(owner) for owner in owners if owner), default=1)
    cells = [f"{number:>3} {owner or '-':<{longest}}" for number, owner in enumerate(owners)]
    columns = next((n for n in (16, 8, 4, 2) if n * (longest + 6) - 2 <= width), 1)
    return ["  ".join(cells[i : i + columns]).rstrip() for i in range(0, len(cells), columns)]
