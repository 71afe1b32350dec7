"""The messages between nodes, and `Ready`, the output of the consensus core.

The messages are those of Raft (§5, figure 2), plus pre-vote (thesis §9.6) and leadership transfer (thesis
§3.10). As in etcd-io/raft, `Ready` lists the work that the pure core asks of its shell; the docstrings of
its fields are the contract between the two.

Times are integer microseconds of one monotonic clock. They are compared, but never sent.

`protocol.message_codec` sends a message's fields in order, and validates them by their annotations.
"""

from enum import StrEnum
from typing import Annotated, NamedTuple

from msgspec import Meta, field

from allsource.cluster.membership.absence import RepairReport
from allsource.cluster.membership.registry import Readiness
from allsource.cluster.membership.space import NOT_MEASURED, Shortage, SpaceReport
from allsource.storage.model.entry import Entry
from allsource.storage.model.log import PartitionWrite
from allsource.storage.model.packing import Natural, Partition
from allsource.storage.model.structs import NativeStruct

_Sample = Annotated[tuple[Natural, ...], Meta(max_length=64)]
"""A sample has 11 values, and a later release may add more."""


class RequestVote(NativeStruct):
    """A candidate's request for a vote.

    `pre` marks a pre-vote, which changes no state at the receiver. `transfer` means that the old leader
    sent the candidate TimeoutNow, so leader stickiness does not apply.
    """

    partition: Partition
    term: Natural
    """The candidate's term; in a pre-vote, the term in which it would campaign."""
    last_index: Natural
    last_term: Natural
    pre: bool
    transfer: bool
    replica_generation: Natural = 0
    """The candidate's replica number (`membership.replica_names`). The vote is for this replica only."""


class VoteReply(NativeStruct):
    """The response to `RequestVote`. `term` is the requested term if granted, else the voter's own."""

    partition: Partition
    term: Natural
    granted: bool
    pre: bool
    replica_generation: Natural = 0
    """The voter's replica number. Only the replica that the configuration names counts."""


class Append(NativeStruct):
    """Raft's AppendEntries: the leader's entries after `(prev_index, prev_term)`. Without entries it is a
    probe."""

    partition: Partition
    term: Natural
    prev_index: Natural
    prev_term: Natural
    commit: Natural
    entries: list[Entry]
    records: list[bytes] = field(default_factory=list)
    """The sender may set this instead of `entries`: undecoded records from its disk. The receiver decodes
    and verifies them, and sees them as `entries`."""


class AppendReply(NativeStruct):
    """The response to `Append`, sent only once the state that it reports is durable (rules 1 and 2).

    If accepted, the follower's log equals the leader's up to `index`. If rejected, `index` and `hint_term`
    tell the leader where to probe next (rule 22): the follower's newest entry at or before the rejected
    `prev_index` whose term is not above the leader's `prev_term`.

    A rejection repeats that `prev_index`, so that a stale one is not applied to a later append (rule 34).
    The field is 0 in an acceptance, and in the rejection of an old term.
    """

    partition: Partition
    term: Natural
    accepted: bool
    index: Natural
    hint_term: Natural
    prev_index: Natural = 0
    replica_generation: Natural = 0
    """The sender's replica number. The reply says nothing about another replica on the same node."""


class CommitNotice(NativeStruct):
    """The leader's commit index, for followers that received no append to carry it."""

    partition: Partition
    term: Natural
    commit: Natural


class TimeoutNow(NativeStruct):
    """Tells the target of a leadership transfer, which has the whole log, to campaign immediately."""

    partition: Partition
    term: Natural


class ReadRound(NativeStruct):
    """Asks a peer to confirm the sender's leadership of all groups with waiting reads (rule 14)."""

    round: Natural
    """Unique for each attempt, also across restarts: numbers start at `incarnation << 32` (rule 34)."""
    groups: list[tuple[Natural, Natural]]
    """`(partition, term)`."""


class ReadRoundReply(NativeStruct):
    """Lists the groups of the round in which the sender is still in the leader's term (rule 34)."""

    round: Natural
    groups: list[tuple[Natural, Natural, Natural]]
    """`(partition, term, replica_generation)`: the first two from the request, and the sender's replica
    number."""


class Echo(NativeStruct):
    """A ping that tests a silent data connection (rule 35), and measures its round trip (rule 13)."""

    number: Natural
    """Higher than that of any echo that the sender sent before. Numbers begin at `incarnation << 32`."""


class EchoReply(NativeStruct):
    """The reply to an `Echo`. Like acknowledgements, it travels on the replying node's own data
    connection."""

    number: Natural
    """The number of the echo, or of the newest of several that arrived together."""


GroupMessage = RequestVote | VoteReply | Append | AppendReply | CommitNotice | TimeoutNow
"""A message between two replicas of one group."""

NodeMessage = ReadRound | ReadRoundReply | Echo | EchoReply
"""A message between two nodes, about several groups or none."""

Message = GroupMessage | NodeMessage


def is_of(message: Message, partition: int) -> bool:
    """Whether the message is a `GroupMessage` of this partition."""
    return not isinstance(message, NodeMessage) and message.partition == partition


def size_of(message: Message) -> int:
    """The bytes of the entries that the message carries."""
    return sum([len(entry.record) for entry in message.entries]) if isinstance(message, Append) else 0


class GroupStatus(NamedTuple):
    """One group's state in a heartbeat."""

    partition: Natural
    term: Natural
    leader: str
    """The sender's leader in this term: itself if it leads, empty if it knows none (rule 35)."""
    commit: Natural
    last: Natural = 0
    """The last index of the sender's log, synced or not."""
    wants: bool = False
    """The sender asks for the leadership: in its own view it is the preferred leader, and it exchanges
    heartbeats with a majority of the voters in both directions (rule 36)."""
    replica_generation: Natural = 0
    """The sender's replica number (`membership.replica_names`)."""
    settled: bool = False
    """The sender leads, and the committed voters are those that its newest map names."""


class Heartbeat(NativeStruct):
    """A node's heartbeat: it is alive, its disk makes progress, and this is the state of its groups.

    A heartbeat counts for a group only if the terms match (rule 25), which is checked for each item of
    `groups`. Heartbeats have their own connection, so they say nothing about the data connection.
    """

    sequence: Natural
    """Increases with each heartbeat, also across restarts: it starts at `incarnation << 32`."""
    groups: list[GroupStatus]
    leaving: bool = False
    """The sender is shutting down."""
    yields: bool = False
    """The sender's disk is nearly full (rule 24). As with `leaving`, other replicas take over its
    leaderships where they can, and it continues to vote and to store entries."""
    hears: tuple[str, ...] = ()
    """The receiver's id, if the sender considers it alive."""
    damaged: tuple[Natural, ...] = ()
    """The partitions that the sender does not serve because its replica is corrupt (rule 17)."""
    wall_us: Natural = 0
    """The sender's wall clock in microseconds since 1970, for event timestamps (`clocks`); 0 if not set.
    The core has no wall clock, so the shell fills this in."""
    map_version: Natural = 0
    """The version of the cluster map that the sender uses."""
    sample: _Sample = ()
    """The sender's recent traffic (`node.activity.traffic`). The shell fills this in, and consensus ignores
    it."""
    pausing: bool = False
    """The sender yields because it pauses repeatedly (rule 48)."""
    users_digest: Natural = 0
    """Identifies the sender's users; 0 without a users file. The shell fills this in."""
    unreached: tuple[str, ...] = ()
    """The voters of its groups with which the sender does not exchange both heartbeats and messages."""
    cannot_store: bool = False
    """The sender yields, and cannot be relied on to store entries either."""
    stuck: bool = False
    """The sender cannot write its log, because of a full disk or an `outage`. This only explains its
    silence: the heartbeat has no groups, and is no sign of life for consensus (rule 25)."""
    backup_us: Natural = 0
    """The time of the cluster's newest backup (rule 118), or 0. The shell fills this in."""
    outage: bool = False
    """The sender yields because it has lost its database server, and not for lack of space."""
    sync_wait_us: Natural = 0
    """If not 0, this is only a notice that the sender has waited so long for a sync, and consensus never
    sees it (`node.replica.hung_disks`)."""
    voters: tuple[tuple[Natural, tuple[str, ...]], ...] = ()
    """Each partition that the sender leads and that is not `settled`, with its voting replicas. A new
    replica learns from this that a quorum may need it (rule 54)."""
    repair: RepairReport | None = None
    """See rule 52. None until the sender has made its first report."""
    copies: tuple[tuple[Natural, Natural], ...] | None = None
    """Each partition that the sender is to receive as tables, with its progress in entries plus events
    (rule 53). None if its backend can neither send nor receive tables."""
    events: tuple[Natural, ...] = ()
    """The number of events in the log of each of `groups`. Only the status uses this."""
    shortage: Shortage | None = None
    """The sender's copies that wait for disk space (rule 54). Their leaders send them no entries."""
    space: SpaceReport = NOT_MEASURED
    """The sender's replicas and disk, in bytes (rule 55)."""
    serves_http: bool = False
    """Since its start, the sender has had a load balancer's probe or an application's HTTP request, so its
    removal needs a notice (`membership.departure`). The shell fills this in."""
    file_system_id: str = ""
    """Equal for nodes whose data directories share a file system. Empty if it is unknown."""
    namespaces: bytes = b""
    """The sizes of the namespaces in the sender's replicas (`node.namespaces.usage`), in about two
    heartbeats a second. The shell fills this in."""
    users_revision: Natural = 0
    """The revision of the cluster's users that the sender has (rule 61). The shell fills this in."""

    @property
    def readiness(self) -> Readiness:
        """Whether the sender is ready to lead."""
        if self.leaving:
            return Readiness.LEAVES
        if self.yields:
            return Readiness.YIELDS
        return Readiness.PAUSES if self.pausing else Readiness.WILLING


class Role(StrEnum):
    """A group's roles, as the paper names them."""

    FOLLOWER = "follower"
    PRECANDIDATE = "precandidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RoleChange(NamedTuple):
    """A group's role, term or leader changed. Logs, metrics, the router and pending responses use this.

    When `role` is no longer LEADER, the outcome of every uncommitted append of an older term in this
    partition is *unknown* (rule 6).
    """

    partition: int
    term: int
    role: Role
    leader: str | None


class Damage(NamedTuple):
    """A partition whose replica on this node is corrupt (rule 17), and what was found."""

    partition: int
    reason: str


class ReadResult(NativeStruct, frozen=True):
    """The outcome of a linearizable read request.

    If `ok`, the read may be served: everything up to `index` is committed. Otherwise the leadership could
    not be confirmed, and the caller retries elsewhere. If `ok` and `index` is below the requested minimum,
    then the log, which contains everything ever acknowledged, ends before that minimum.
    """

    context: object
    partition: int
    index: int
    ok: bool


class Ready(NativeStruct):
    """A batch of work for the shell, to be carried out in the order of the fields."""

    send: dict[str, list[Message]] = field(default_factory=dict)
    """1. Send these now, by peer. None depends on `writes`, which a crash can undo until they are synced;
       the core holds such messages for a later Ready. Followers thus store a leader's entries in parallel
       with the leader (thesis §10.2.1)."""
    writes: list[PartitionWrite] = field(default_factory=list)
    """2. Pass these to `Storage.write` in one call. Then, if `number` is not 0, start a `Storage.sync`, and
       call `persisted(number)` when it has returned."""
    number: int = 0
    """The number of this write; 0 if it needs no sync."""
    beats: dict[str, Heartbeat] = field(default_factory=dict)
    """3. Send these on the heartbeat connections."""
    changes: list[RoleChange] = field(default_factory=list)
    """4. Update the router, fail the pending responses of lost leaderships, and log the changes."""
    committed: list[tuple[int, int]] = field(default_factory=list)
    """5. `(partition, commit index)`: respond to the requests that wait for entries up to this index."""
    reads: list[ReadResult] = field(default_factory=list)
    """6. Serve or reject these reads, after step 5."""
    damaged: list[Damage] = field(default_factory=list)
    """7. This node has stopped serving these partitions: record that durably, and report it."""
    renew: list[str] = field(default_factory=list)
    """8. Reconnect to these peers: their heartbeats arrive, but this node's messages do not reach them."""
    released: list[int] = field(default_factory=list)
    """9. Drop the data of these replicas. Their own logs have removed them as voters, the map does not name
       them, and the core has discarded their groups."""
