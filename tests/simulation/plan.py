"""The plan of a run: the cluster, its network and disks, the load, and the list of faults.

A plan is plain data, so that a failing one can be reduced piece by piece and run again (see `shrink`).
`draw` derives a plan from a seed.
"""

from dataclasses import dataclass, replace
from functools import cache
from itertools import count, pairwise

from allsource.cluster.consensus.multiraft import ConsensusConfig
from allsource.config.schema import Limits
from allsource.storage.model.partition import partition_of

MILLISECOND = 1_000
SECOND = 1_000_000

HELD_MAX = 100
"""Requests, reads and messages that a process may hold for each client and each replica of the cluster."""

HARMLESS = ("false_alarm", "isolate_follower", "deafen_follower")
"""Kinds of faults that must not move any leadership (rules 11 and 12)."""


MEMBERSHIP = ("join", "leave", "shuffle", "lose", "renew")
"""What an operator does to the cluster, as faults: the methods of `Operator`."""

MARKS = ("a", "b")
"""The marks of each partition. All partitions use the same names, because their marks are independent."""


@cache
def stream_of(partition: int, number: int, partitions: int) -> str:
    """A stream that the real hash assigns to this partition. Of every four streams, two share a tag, one
    has another tag, and one has none."""
    if number % 4 == 3:
        names = (f"p{partition}-s{number}-{n}" for n in count())
        return next(name for name in names if partition_of(name, partitions) == partition)
    tags = tags_of(partition, partitions)
    return f"p{partition}-s{number}{{{tags[number % 4 // 2]}}}"


@cache
def tags_of(partition: int, partitions: int) -> tuple[str, ...]:
    """The two tags of the streams of a partition."""
    tags = (f"t{n}" for n in count() if partition_of(f"t{n}", partitions) == partition)
    return next(tags), next(tags)


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault: its kind, start time, duration (microseconds) and targets.

    `targets` are node numbers. A kind that targets a leader hits the current leader of partition
    `targets[0]` modulo the number of partitions. Kinds that start on an election or a commit are traps:
    they hit the next node that is elected, or learns of a commit, in that partition.
    """

    kind: str
    at_us: int
    lasts_us: int
    targets: tuple[int, ...]

    def __str__(self) -> str:
        return f"{self.kind}{list(self.targets)} at {self.at_us} for {self.lasts_us}"


@dataclass(frozen=True, slots=True)
class NetworkPlan:
    """How messages travel. `ordered`: as over TCP, in order and lost only with their connection.

    Otherwise each message may be lost, duplicated or reordered independently, which is harsher than TCP.
    """

    ordered: bool = True
    delay_us: int = 200
    """The minimum delay of a message."""
    jitter_us: int = 100
    """The mean additional delay (exponential)."""
    drop: float = 0.0
    duplicate: float = 0.0
    late: float = 0.0
    """Fraction of messages that are held for a long time and then delivered, even to the receiver's next
    process or to a receiver that is terms ahead. Does not apply to an ordered network."""
    late_us: int = 0
    """How long those are held at most."""
    reconnect_us: int = 50 * MILLISECOND
    give_up_us: int = 2 * SECOND
    """How long a node keeps a cut connection before it closes it."""
    far_us: tuple[int, ...] = ()
    """An additional delay for each of the first nodes. A link has the greater one of its two ends."""


@dataclass(frozen=True, slots=True)
class DiskPlan:
    """How long a sync takes: `sync_us` at least, `jitter_us` more on average."""

    sync_us: int = 200
    jitter_us: int = 200
    slow_us: tuple[int, ...] = ()
    """An additional time for each of the first nodes."""

    def is_fast(self, suspicion_us: int) -> bool:
        """Whether no sync will ever make its node look dead."""
        return 20 * (self.sync_us + self.jitter_us) < suspicion_us


@dataclass(frozen=True, slots=True)
class LoadPlan:
    """The clients: their number, think time and mix of operations."""

    clients: int = 3
    think_us: int = 20 * MILLISECOND
    beat_us: int = 1
    """Operations start at multiples of this. A larger value puts more of them into one loop iteration, and
    so into one entry."""
    operations: int = 60
    """Each client's number of operations, at most."""
    streams: int = 3
    """Streams in each partition."""
    reads: float = 0.25
    exact: float = 0.4
    """Fraction of appends with an exact expected version."""
    exists: float = 1.0
    """Weight of appends that expect the stream to exist. Appends that expect nothing have weight 8."""
    two_streams: float = 0.2
    exact_tag: float = 0.15
    """Fraction of appends that expect a tag number, if their streams have a tag."""
    marks: float = 0.2
    """Fraction of appends that move marks. One in three of those does nothing else."""
    deletions: float = 0.0
    """Fraction of writes that truncate, delete or erase. If there are any, all replicas scavenge too (real
    node code only)."""
    wrong_node: float = 0.1
    timeout_us: int = 400 * MILLISECOND
    attempts: int = 8


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything that a run depends on."""

    seed: int
    nodes: int
    partitions: int
    replication_factor: int
    consensus: ConsensusConfig
    network: NetworkPlan
    disk: DiskPlan
    load: LoadPlan
    tail_bytes: int
    """How much of each log's end the core keeps in memory; the rest it reads from the disk."""
    turn_us: int
    """How long a node gathers input before it asks its core for a Ready. 0: after every input."""
    skew: tuple[float, ...]
    """How fast each node's clock runs."""
    duration_us: int
    """Length of phase one, in which anything may fail."""
    faults: tuple[Fault, ...]
    real_node: bool
    """Whether the nodes run the real request code (`node_code`) or a model (`service`)."""
    group_max: int
    """The maximum number of appends in an entry. Small, so that a loop iteration sometimes makes
    several."""
    minority: str
    """What happens in phase two to the nodes that are not healed: `crash`, `isolate`, `as_is`, or `partly`
    (they are healthy, but some of their links stay cut)."""
    reads_in_turn: int = 1000
    """Roughly how many reads a process serves per loop iteration (real node code only)."""
    subscribers: int = 0
    """The number of subscribers (real node code only)."""
    workers: int = 0
    """The number of members of a consumer group (real node code only)."""
    reacting_writers: int = 0
    """The number of writers whose causes ordered readers must deliver first (real node code only)."""
    wall_errors_us: tuple[int, ...] = ()
    """How far each node's wall clock is ahead of the true time."""
    conditional_writers: int = 0
    """The number of writers with random conditions (real node code only)."""
    timed_writers: int = 0
    """The number of writers that set and cancel timers (real node code only)."""
    founders: int = 0
    """How many nodes found the cluster; the others may join it (`operator`). 0: all nodes are permanent
    members, and there is no cluster map."""
    disasters: tuple[str, ...] = ()
    """What ended the cluster's earlier lives, oldest first (`disasters`). Each had this plan's faults."""
    machines: int = 0
    """The number of machines, to which the nodes are dealt in turn. 0: each node has its own."""
    zones: int = 0
    """The number of zones, to which the machines are dealt in turn. 0: there are none."""
    limits: tuple[Limits, ...] = (Limits(),)
    """The size limits, which the nodes take in turn (real node code only)."""
    reassign_after_us: int = 0
    """After this much silence, a node's replicas move (`losses`). 0: the nodes do not watch for that."""
    episodes: tuple[str, ...] = ()
    """The manners in which nodes are lost after phase one (`losses`)."""
    fills_disks: bool = False
    """Whether replicas take space on disks of limited size. The episodes are then those of `filling`."""
    empties_disks: bool = False
    """Whether nodes return with empty disks. The episodes are then those of `emptying`."""
    copies_logs: bool = False
    """Whether new replicas begin with a copy of a peer's log (`copies`)."""

    def limits_of(self, node: int) -> Limits:
        """The size limits of the node with this number."""
        return self.limits[node % len(self.limits)]

    def machine_of(self, node: str) -> str:
        """The first node of this node's machine."""
        return f"n{(int(node[1:]) - 1) % self.machines + 1}" if self.machines else node

    def zone_of(self, node: str) -> str:
        """The node's zone, or an empty string."""
        return f"z{int(self.machine_of(node)[1:]) % self.zones}" if self.zones else ""

    def earlier(self) -> Plan:
        """The plan of the life before this one."""
        return replace(self, seed=self.seed + (1 << 32), disasters=self.disasters[:-1])

    def is_calm(self) -> bool:
        """Whether nothing in the plan could justify an election once the cluster has settled."""
        harmless = all(fault.kind in HARMLESS for fault in self.faults) and self._one_at_a_time()
        fit = self.replication_factor >= 3 and self.network.ordered and not self.disasters
        return harmless and fit and self.disk.is_fast(self.consensus.suspicion_us)

    def _one_at_a_time(self) -> bool:
        """Whether each fault and its effects are over before the next one starts."""
        pause = self.consensus.suspicion_us
        return all(
            one.at_us + one.lasts_us + pause < next_one.at_us for one, next_one in pairwise(self.faults)
        )

    def memory_max(self) -> int:
        """How many requests, reads and messages one process may hold at once."""
        return HELD_MAX * (self.load.clients + self.nodes * self.partitions)

    def elections_max(self) -> int:
        """How often a partition may get a new leader, and its log a no-op, in phase one: a few times per
        fault, and once per suspicion timeout. This is twice the observed number; leaders that pass a
        partition back and forth cause ten times as many."""
        return 8 + 4 * len(self.faults) + self.duration_us // self.consensus.suspicion_us

    def only(self, faults: tuple[int, ...]) -> Plan:
        """This plan with only these faults (indexes into its list)."""
        return replace(self, faults=tuple(self.faults[number] for number in faults))

    def with_nodes(self, nodes: int) -> Plan:
        """This plan with fewer nodes; faults find their targets among those that are left."""
        nodes = min(max(nodes, self.machines), self.nodes)
        return replace(
            self,
            nodes=nodes,
            replication_factor=min(nodes, self.replication_factor),
            founders=min(nodes, self.founders),
            skew=self.skew[:nodes],
        )

    def lasting(self, duration_us: int) -> Plan:
        """This plan with a shorter first phase; faults that would come later do not come."""
        faults = tuple(fault for fault in self.faults if fault.at_us < duration_us)
        return replace(self, duration_us=duration_us, faults=faults)
