"""Computes the content of the live table from samples of the nodes. Pure.

`NodeSample` describes one node at one moment, and `Overview` combines the samples. `layout` formats it.

A node that responds at its address counts as up, whoever started it, unless its peers report otherwise. The
exit of our own child is shown only while no other process serves in its place.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property

from allsource.cli.control.status import ClusterStatus, merge_statuses
from allsource.cluster.membership.liveness import UP
from allsource.storage.model.printable import describe_partitions


class ChildState(Enum):
    """The state of a child process."""

    STARTING = "its process runs, and has not answered yet"
    RUNNING = "it answers, and is not ready"
    READY = "it answers that it is ready"
    ENDED = "its process is gone"
    WAITING = "its process is gone, and will be started again"
    UNLAUNCHED = "it is a member that the config file does not list, so it has no child process"


@dataclass(frozen=True, slots=True)
class NodeSample:
    """A node at one moment."""

    id: str
    address: str
    http: str
    state: ChildState
    """The state of our own child."""
    pid: int | None = None
    """The process that serves or should serve; None if there is none."""
    by_hand: bool = False
    """Whether a process that we did not start serves at this address."""
    is_ready: bool = False
    status: ClusterStatus | None = None
    """The cluster status that it reports; None if it does not respond."""
    given_up: bool = False
    exit_signal: int = 0
    """The signal that ended our child, 0 if none did."""
    starts: int = 0
    warning: str = ""
    """Its last warning, or the reason for its exit."""
    warning_age_s: float = 0.0
    uptime_s: float | None = None
    disk_used: int | None = None
    disk_free: int | None = None
    data_dir: str = ""
    refusal: str = ""
    """The error code with which the node refuses to report its status."""


@dataclass(frozen=True)
class Overview:
    """What is known of the cluster at one moment."""

    nodes: Sequence[NodeSample]
    rates: Mapping[int, float] = field(default_factory=dict)
    """Events per second, by partition."""

    @cached_property
    def status(self) -> ClusterStatus | None:
        """The merged status of the nodes that respond."""
        return merge_statuses([node.status for node in self.nodes if node.status is not None])

    def membership(self, node_id: str) -> str:
        """Whether a node is a member, or is joining or leaving; "" if the cluster does not know it."""
        if self.status is None:
            return "member"
        return next((node.membership for node in self.status.nodes if node.id == node_id), "")

    def verdict(self, node_id: str) -> str:
        """The state that most peers report for this node: up, suspect or down; "" if none responds."""
        return self._verdicts.get(node_id, "")

    @cached_property
    def _verdicts(self) -> dict[str, str]:
        """Computed once, because every node reports on every other."""
        reports: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for node in self.nodes:
            for member in node.status.nodes if node.status is not None else ():
                if member.id != node.id:
                    reports[member.id][member.state] += 1
        return {node_id: states.most_common(1)[0][0] for node_id, states in reports.items()}

    def is_up(self, node: NodeSample) -> bool:
        """Whether a node responds and its peers consider it up. A member on another machine may be out of
        our reach, so its peers decide alone."""
        if node.state is ChildState.UNLAUNCHED and node.status is None:
            return self.verdict(node.id) == UP
        return node.status is not None and self.verdict(node.id) in ("", UP)

    def missing(self) -> frozenset[str]:
        """The nodes that are not up."""
        return frozenset(node.id for node in self.nodes if not self.is_up(node))

    def behind(self, node: NodeSample) -> int | None:
        """The node's lag: entries of its partitions that only other nodes know to be committed."""
        if node.status is None:
            return None
        statuses = [other.status for other in self.nodes if other.status is not None]
        return sum(
            max(other.partitions[part.partition].commit_index for other in statuses) - part.commit_index
            for part in node.status.partitions
            if node.id in part.replicas
        )

    def alarms(self) -> list[str]:
        """One sentence for each problem that stops writes or is about to."""
        status, missing = self.status, self.missing()
        if status is None:
            return []
        alarms = []
        lost = [part for part in status.partitions if 2 * up(part.replicas, missing) <= len(part.replicas)]
        if lost:
            who = ", ".join(sorted({node for part in lost for node in part.replicas} & missing))
            alarms.append(
                f"NO MAJORITY of the replicas of {describe_partitions([part.partition for part in lost])}:"
                f" appends fail until {who} {'is' if ',' not in who else 'or enough of them are'} back"
            )
        for node in status.nodes:
            if node.damaged:
                which = describe_partitions(node.damaged, len(status.partitions))
                alarms.append(f"DAMAGED on {node.id}: its replicas of {which}; see its log")
        ownerless = [
            part.partition for part in status.partitions if part.owner is None and part not in lost
        ]
        if ownerless:
            alarms.append(
                f"NO OWNER of {describe_partitions(ownerless)}: an election is in progress or cannot be won"
            )
        return alarms


def up(replicas: Sequence[str], missing: frozenset[str]) -> int:
    """How many of the replicas are on nodes that are up."""
    return sum(node not in missing for node in replicas)


class Rates:
    """Computes events per second from the partitions' positions over a sliding window."""

    def __init__(self, window_s: float = 3.0) -> None:
        self._window_s = window_s
        self._seen: list[tuple[float, dict[int, int]]] = []

    def add(self, now_s: float, statuses: Sequence[ClusterStatus]) -> None:
        """Record each partition's highest reported position."""
        positions: dict[int, int] = dict(self._seen[-1][1]) if self._seen else {}
        for status in statuses:
            for part in status.partitions:
                positions[part.partition] = max(positions.get(part.partition, 0), part.last_position)
        self._seen.append((now_s, positions))
        while len(self._seen) > 2 and self._seen[1][0] <= now_s - self._window_s:
            self._seen.pop(0)

    def by_partition(self) -> dict[int, float]:
        """The rate of each partition; empty until there are two samples."""
        if len(self._seen) < 2 or self._seen[-1][0] <= self._seen[0][0]:
            return {}
        (then_s, before), (now_s, after) = self._seen[0], self._seen[-1]
        return {
            partition: (position - before[partition]) / (now_s - then_s)
            for partition, position in after.items()
            if partition in before
        }
