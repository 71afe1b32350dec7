"""Parses `GET /v1/cluster`, one node's view of the cluster, and merges and formats such views."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import click
import msgspec
from msgspec.structs import replace

from allsource.cluster.membership.liveness import DOWN
from allsource.cluster.membership.status import (
    ClusterView,
    ClusterWarning,
    NodeView,
    PartitionView,
    StatusCondition,
)
from allsource.config.version import is_too_old, too_old
from allsource.storage.model.printable import ranges


class NodeTooOld(click.ClickException):
    """A node runs a version that the commands do not work with."""


class ClusterStatus(ClusterView, frozen=True, kw_only=True):
    """The response of `GET /v1/cluster`, with the queries that the commands share."""

    @classmethod
    def read(cls, value: Mapping[str, Any]) -> ClusterStatus:
        """Parse the JSON response. Raises `ValueError` if it is not a node's status, and
        `NodeTooOld`."""
        if "node" in value and "partitions" in value and is_too_old(version := value.get("version")):
            raise NodeTooOld(too_old(value["node"], version))
        return msgspec.convert(value, cls)

    @property
    def lacking(self) -> int:
        """How many entries the new replicas are known to lack."""
        return sum(lacks or 0 for move in self.moves for lacks in move.missing_entries.values())

    def owners(self) -> tuple[str | None, ...]:
        """The leader of each partition, by partition number."""
        return tuple(part.owner for part in self.partitions)

    def ownerless(self) -> list[int]:
        """The partitions that have no leader and so cannot accept appends."""
        return [part.partition for part in self.partitions if part.owner is None]

    def conditions(self) -> list[StatusCondition]:
        """Those of the cluster, and then those of its members."""
        own = self.health.conditions if self.health else ()
        return [*own, *(condition for node in self.nodes for condition in node.conditions)]

    def machines(self) -> dict[str, list[NodeView]]:
        """The members by machine, which has the id of its first node."""
        machines: dict[str, list[NodeView]] = {}
        for node in self.nodes:
            machines.setdefault(node.machine or node.id, []).append(node)
        return machines

    def owned_by(self, node_id: str) -> list[int]:
        """The partitions that a node leads."""
        return [part.partition for part in self.partitions if part.owner == node_id]


def founding_conflict(statuses: Iterable[ClusterStatus | None], known: str = "") -> str:
    """The error message if these nodes have several founding ids, or not the `known` one; else empty."""
    nodes: dict[str, list[str]] = {known: []} if known else {}
    for status in statuses:
        if status is not None and status.founding_id:
            nodes.setdefault(status.founding_id, []).append(status.node)
    if len(nodes) < 2:
        return ""
    clusters = "; ".join(
        f"{', '.join(names) or 'the nodes that answered earlier'}: founding id {founding_id}"
        for founding_id, names in nodes.items()
    )
    return (
        f"nodes of different clusters answer ({clusters}). A wiped node may have founded a second cluster."
        " Stop the nodes of the wrong cluster, then run `allsource cluster replace` for each"
        " [wrong_cluster]"
    )


def merge_statuses(statuses: Sequence[ClusterStatus]) -> ClusterStatus | None:
    """Merge the statuses of several nodes. The newest one is the base, since an isolated node's is stale
    and a new node's is empty. Replicas and moves come from each partition's leader."""
    newest = max(
        statuses, key=lambda view: (view.map_version, sum(p.term for p in view.partitions)), default=None
    )
    if newest is None:
        return None
    by_node = {status.node: status for status in statuses}

    def leader_view(view: PartitionView) -> PartitionView:
        owner = by_node.get(view.owner or "")
        return replace(view, replicas=owner.partitions[view.partition].replicas) if owner else view

    moves = {move.partition: move for status in statuses for move in status.moves}
    # A node that has started during the moves has not seen the first copies finish.
    alike = [view for view in statuses if _has_same_members(view, newest)]
    rebalances = [view.rebalance for view in (newest, *alike) if view.rebalance is not None]
    return replace(
        newest,
        rebalance=max(rebalances, key=lambda each: each.bytes_total, default=None),
        space=next((view.space for view in (newest, *alike) if view.space is not None), None),
        partitions=tuple(map(leader_view, newest.partitions)),
        nodes=with_stop_reasons(newest.nodes, statuses),
        moves=tuple(moves[partition] for partition in sorted(moves)),
        warnings=merge_warnings(statuses),
    )


def _has_same_members(one: ClusterStatus, other: ClusterStatus) -> bool:
    """Whether two nodes use the same map, and agree on who is down."""
    down, others = ({node.id for node in view.nodes if node.state == DOWN} for view in (one, other))
    return one.map_version == other.map_version and down == others


def with_stop_reasons(nodes: Iterable[NodeView], statuses: Iterable[ClusterStatus]) -> tuple[NodeView, ...]:
    """The nodes, each with the `stop_waits_for` that it reports itself."""
    own = {node.id: node.stop_waits_for for view in statuses for node in view.nodes if node.id == view.node}
    return tuple(replace(node, stop_waits_for=own.get(node.id)) for node in nodes)


def stop_lines(status: ClusterStatus) -> list[str]:
    """A line for each node whose `/health/stoppable` fails."""
    return [
        f"DO NOT STOP {node.id}: {'; '.join(node.stop_waits_for)}"
        for node in status.nodes
        if node.stop_waits_for
    ]


def lost_lines(node: NodeView) -> list[str]:
    """What to do about a node, if it is lost and down."""
    return [_explained(each) for each in node.conditions if each.kind == "lost" and each.steps]


def merge_warnings(statuses: Iterable[ClusterStatus]) -> tuple[ClusterWarning, ...]:
    """The warnings of all these nodes, each once."""
    return tuple(dict.fromkeys(warning for status in statuses for warning in status.warnings))


def with_expired_members(status: ClusterStatus, failures: Mapping[str, str]) -> ClusterStatus:
    """Add a warning for each member that cannot report its own, because its certificate has expired.
    `failures`: by node, why its status could not be read."""
    expired = (
        ClusterWarning(
            kind="certificate",
            message=f"{node.id} cannot be asked: {failures[node.id]}",
            advice="Run `allsource certs check` on its machine.",
            fails_check=True,
        )
        for node in status.nodes
        if "certificate has expired" in failures.get(node.id, "")
    )
    return replace(status, warnings=(*status.warnings, *expired))


def warning_lines(status: ClusterStatus) -> list[str]:
    """A line for each condition that has a next step, and for each warning that no condition repeats."""
    conditions = [each for each in status.conditions() if each.steps]
    shown = {text for each in conditions for text in (each.kind, each.reason)}
    warnings = [each for each in status.warnings if shown.isdisjoint((each.kind, each.message))]
    return [
        *(f"{each.kind.upper()}: {_explained(each)}" for each in conditions),
        *(f"{each.kind.upper()}: {each.message}. {each.advice}" for each in warnings),
    ]


def _explained(condition: StatusCondition) -> str:
    return " ".join((f"{condition.reason}.", *condition.steps))


def node_rows(status: ClusterStatus) -> list[list[str]]:
    """A row for each node: id, state, addresses, kind of code, incarnation, owned count and which."""
    return [
        [
            node.id,
            state_of(node),
            node.address,
            node.http_address,
            _CODE[node.compiled],
            str(node.incarnation),
            str(len(status.owned_by(node.id))),
            ranges(status.owned_by(node.id)),
        ]
        for node in status.nodes
    ]


def state_of(node: NodeView) -> str:
    """A node's state in a few words, such as `up, cordoned`."""
    return ", ".join(condition.label for condition in node.conditions)


NODE_COLUMNS = ("node", "state", "address", "http", "code", "incarnation", "owns", "partitions")
_CODE = {True: "compiled", False: "python", None: "unknown"}


def owner_map(owners: Sequence[str | None], width: int) -> list[str]:
    """Format the owners as ` 0 n1   1 n2   2 n3 ...`, with `-` for none. Each line holds 16, 8, 4, 2 or 1
    partitions, the most that fit into `width`."""
    longest = max((len(owner) for owner in owners if owner), default=1)
    cells = [f"{number:>3} {owner or '-':<{longest}}" for number, owner in enumerate(owners)]
    columns = next((n for n in (16, 8, 4, 2) if n * (longest + 6) - 2 <= width), 1)
    return ["  ".join(cells[i : i + columns]).rstrip() for i in range(0, len(cells), columns)]
