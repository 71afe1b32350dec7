"""What the automatic decisions of `repair`, `replacement` and `relief` start from and result in.

A decision is one version of the map, and names target replicas. The groups reach them as after any other
change, so a wrong decision costs copies and never an event. It depends on the map and on what peers report:
every node can predict it for its status, and a new leader of the map continues where the last one stopped.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from allsource.cluster.membership import changes
from allsource.cluster.membership.absence import RepairReport, unreachable
from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.cluster.membership.inventory import NOTHING_KNOWN, Inventory
from allsource.cluster.membership.space import Space


class Action(StrEnum):
    """The kinds of decisions."""

    REASSIGN = "reassign"
    KEEP = "keep"
    READMIT = "readmit"
    REPLACE = "replace"
    GIVE_UP = "give_up"
    RELIEVE = "relieve"


class Obstacle(StrEnum):
    """Why a replica stays where it is, or an empty disk gets none."""

    DISABLED = "a running member has `reassign_after: never`"
    PAUSED = "the cluster is paused"
    UNREPORTED = "a running member has not reported its `reassign_after` yet"
    CORDONED = "it is cordoned"
    STILL_CORDONED = "it is still cordoned"
    CORDONED_RECEIVERS = "only a cordoned member could take them"
    NO_RECEIVER = "no available member can take them and keep their spread over machines and zones"
    NO_LEADER = "their partitions have no reachable leader to copy from"
    INCOMPLETE = "another replica of each of its partitions is unavailable or moving"
    CHECKPOINTED = "checkpoints or snapshots keep its files, so a move would free nothing"
    NO_SPACE = "no member that could take them has enough disk space"
    ALREADY_HELD = "each machine with enough space has those partitions already, or is in the wrong zone"
    OWN_SPACE = "its disk has too little free space"
    UNREACHABLE = "most members cannot reach it"
    NEEDED = "not every partition has a quorum without it"
    LEAVING = "it is leaving the cluster"
    CANNOT_JOIN = "its requests to join fail for another reason"
    ANOTHER_REPLACEMENT = "the replacement of another node is unfinished"


class EmptyDisk(NamedTuple):
    """A node that runs on an empty data directory at a member's address."""

    replica_id: str
    running_us: int
    """For how long, by its own clock."""
    can_join: bool | None
    """Whether a replacement would let it in. None if it does not know yet."""
    space: Space | None = None


@dataclass(frozen=True)
class Observations:
    """What one member knows about the others."""

    reports: Mapping[str, RepairReport]
    """Its own report, and those of the peers that it hears."""
    silent_us: Mapping[str, int]
    """The `absence.silences` of those reports."""
    settings_us: Collection[int | None]
    """The `reassign_after` of each running member; None if no report of it has arrived yet."""
    full: Collection[str] = ()
    """The members that reject appends."""
    up_us: Mapping[str, int] = field(default_factory=dict)
    """For how long each lost node that has returned has been up."""
    inventory: Inventory = NOTHING_KNOWN
    backing_off: Collection[str] = ()
    """The machines that have recently given up copies (`relief.BackOff`)."""
    given_up: Collection[tuple[str, int]] = ()
    """Each machine and partition whose copy has ever been given up by a decision of this node."""
    empty_disks: Mapping[str, EmptyDisk] = field(default_factory=dict)
    """By node, from this member's own handshakes."""

    @property
    def reassign_after_us(self) -> int:
        """The longest setting; 0 for `never`."""
        return 0 if 0 in self.settings_us else max(filter(None, self.settings_us), default=0)

    def wait_us(self, node: str) -> int:
        """The time until the node's one deadline, before which no decision moves or replaces its replicas.
        An empty disk's own time alone would also run while the cluster is down, or hears the old
        directory."""
        absent_us = self.silent_us.get(node, 0)
        if disk := self.empty_disks.get(node):
            absent_us = min(absent_us, disk.running_us)
        return max(0, self.reassign_after_us - absent_us)

    def obstacle(self, now: ClusterMap, nodes: Collection[str]) -> Obstacle | None:
        """What prevents any decision from taking replicas from these nodes."""
        if not self.reassign_after_us:
            return Obstacle.DISABLED
        if None in self.settings_us:
            return Obstacle.UNREPORTED
        if now.paused:
            return Obstacle.PAUSED
        return None if {*nodes}.isdisjoint(now.cordoned) else Obstacle.CORDONED

    def available(self, now: ClusterMap) -> list[str]:
        """The members that could receive replicas, if they have space and no cordon."""
        reports = self.reports
        unheard = Counter(node for report in reports.values() for node, _ in report.unheard)
        unfit = {*now.lost, *self.full, *unreachable(reports)}
        unfit |= {node for node in unheard if 2 * unheard[node] >= len(reports)}
        staying = [member.id for member in now.members if member.state is not MemberState.LEAVING]
        return [node for node in staying if node in reports and node not in unfit]

    def receivers(self, now: ClusterMap) -> list[str]:
        """The members to which a decision may give replicas that fit."""
        machines = now.machines()
        return [
            node
            for node in self.available(now)
            if node not in now.cordoned and machines[node] not in self.backing_off
        ]


@dataclass(frozen=True)
class Decision:
    """A change of the map that is due."""

    action: Action
    node: str
    """The node that it is about. The first node of a machine stands for the machine."""
    rows: Mapping[int, tuple[str, ...]]
    """The new nodes of the partitions that change."""
    inventory: Inventory = field(default=NOTHING_KNOWN, repr=False, compare=False)
    """A readmission computes its rows from this, and so does the replacement of a lost node."""

    def __call__(self, now: ClusterMap) -> ClusterMap:
        if self.action is Action.READMIT:
            return changes.readmit(now, self.node, self.inventory)
        if self.action is Action.REPLACE:  # the decision has checked the node and the quorums
            return changes.replace(now, self.node, living=(), voters={}, inventory=self.inventory)
        if self.action in (Action.GIVE_UP, Action.RELIEVE):
            return changes.move(now, self.rows)
        return changes.mark_lost(now, self.node, self.rows)
