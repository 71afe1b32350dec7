"""The shell around the consensus core: the only code that carries out its decisions.

`MultiRaft` decides and does no I/O. This module uses `Storage`, the peer connections and the clock, and
decides nothing. Inputs go to the core immediately, through this module if a full disk changes their
effect. `carry_out` then takes the next `Ready`, executes its fields in order, and *returns* an
`Outcome` instead of invoking callbacks. The caller (`node.replica.driver`) acts on it before asking for
more. If anything raises, a decision was only partly carried out, and the replica must not be used again.

This module keeps two guarantees about the disk:

* The core learns that a write is durable only after the sync that covers it (`persisted`). A failed sync
  ends the process (rule 16).
* A node whose disk stalls does not look alive (rule 25). Heartbeats are withheld while a sync has been
  running for longer than the suspicion timeout, or while the disk is too full for the log, so other nodes
  take over its leaderships. If the sync waits for a lost database server, the peers are told so.

A node whose disk is too full is *stuck*, and retries the write four times a second. Any reply would depend
on a write, so it drops messages, like a lossy network, and stops the core's clock, like a paused process.
No work accumulates. At each retry it tells its peers that it is stuck. It still learns from heartbeats
which nodes are alive and which lead, and its listeners forward requests to them. It also releases the
replicas that have moved or are copied again, because their space may end the shortage (rule 57).

An unreadable record affects only its partition on this node (rule 17): the core gives up the group
(`MultiRaft.quarantine`), whether a write, the core or a reader found the corruption.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from allsource.cluster.consensus.link_health import Traffic
from allsource.cluster.consensus.messages import (
    Damage,
    GroupStatus,
    Heartbeat,
    Message,
    ReadResult,
    Ready,
    RoleChange,
)
from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.domains import FailureDomains
from allsource.storage.interface import Storage
from allsource.storage.model.entry import Entry, NewAppend
from allsource.storage.model.errors import Corrupt, DiskFull
from allsource.storage.model.log import PartitionState, PartitionWrite
from allsource.storage.model.structs import NativeStruct

DISK_FULL_RETRY_US = 250_000
"""The retry interval of a write that failed because the disk is full."""


class Links(Protocol):
    """The part of `PeerLinks` that a replica uses. Sending never blocks, and may drop messages."""

    def send_messages(self, peer: str, messages: list[Message]) -> None: ...

    def send_beat(self, peer: str, beat: Heartbeat) -> None: ...

    def traffic(self, peer: str) -> Traffic: ...

    def renew(self, peer: str) -> None:
        """Close the connections to the peer and dial again. A dial in progress is not affected."""


class SyncRequests(Protocol):
    """The part of `SyncThread` that a replica uses."""

    def request(self, number: int) -> None: ...

    def running_for(self, now: int) -> int: ...


class Outcome(NativeStruct, frozen=True):
    """The result of carrying out one `Ready`. Act on the fields in order: waiting requests first, then logs
    and metrics (rule 31)."""

    changes: Sequence[RoleChange] = ()
    """Roles, terms or leaders changed: fail the responses that wait on a lost leadership (rule 6)."""
    committed: Sequence[tuple[int, int]] = ()
    """`(partition, commit index)`: everything up to it is committed, and readable in storage."""
    reads: Sequence[ReadResult] = ()
    """Linearizable reads to serve or reject."""
    damaged: Sequence[Damage] = ()
    """This node has stopped serving these partitions: record that durably, and report it."""
    released: Sequence[int] = ()
    """The groups have released these replicas, whose data may be erased."""
    beats: int = 0
    """The number of heartbeats sent."""
    sync_us: int | None = None
    """The duration of this batch's sync, if it ran inline instead of on the sync thread."""


class SyncFailed(Exception):
    """An inline sync failed for this `reason`. The process must exit (rule 16)."""

    def __init__(self, reason: Exception) -> None:
        super().__init__(str(reason))
        self.reason = reason


class _Unwritten(NamedTuple):
    """A `Ready` whose writes wait for disk space. Its messages have been sent."""

    ready: Ready
    try_at: int


class Replica:
    """Runs one node's `MultiRaft` against its storage and peer links. `clock` returns microseconds of
    CLOCK_BOOTTIME (rule 19)."""

    def __init__(
        self,
        core: MultiRaft,
        storage: Storage,
        links: Links,
        states: Mapping[int, PartitionState],
        *,
        clock: Callable[[], int],
        suspicion_us: int,
        syncs: SyncRequests | None,
        wall_us: Callable[[], int] = lambda: 0,
    ) -> None:
        """`states`: each partition's state when the storage was opened. `syncs`: None if a sync is as fast
        as a write (memory, or `durability: os`) and needs no thread. `wall_us`: the wall clock for
        heartbeats."""
        self.core = core
        self._storage = storage
        self._links = links
        self._clock = clock
        self._suspicion_us = suspicion_us
        self._syncs = syncs
        self._wall_us = wall_us
        self._applied = {partition: state.hard.commit for partition, state in states.items()}
        self._unwritten: _Unwritten | None = None
        self.stuck: DiskFull | None = None
        """Why the last attempt to write the log failed; None if it succeeded."""
        self.outcomes = 0
        """The number of outcomes so far. No commit index or leadership changes without one."""
        self.sample: tuple[int, ...] = ()
        """What the heartbeats report about this node's traffic."""
        self.users_digest = self.users_revision = 0
        """What the heartbeats report about this node's users."""
        self.namespaces = b""
        """What the next heartbeats report about the namespaces."""
        self.on_written: Callable[[Sequence[PartitionWrite]], None] | None = None
        """An observer of the writes to the logs."""
        self.serves_http = False
        """What the heartbeats report about this node's HTTP clients."""
        self.backup_us = 0
        """What the heartbeats report about the cluster's newest backup."""
        self.sent_groups: Sequence[GroupStatus] = ()
        """The groups in the latest heartbeat that was sent."""
        # Bound directly, because they run for each request.
        self.is_leader = core.is_leader
        self.is_complete = core.is_complete
        self.can_propose = core.can_propose
        self.short_of_space = core.short_of_space
        self.entry_term = core.entry_term
        self.lineage = core.lineage
        self.next_index = core.next_index
        self.last_timestamp_us = core.last_timestamp_us
        self.propose: Callable[[int, Sequence[NewAppend], int], Entry] = core.propose

    # -- inputs

    def messages(self, peer: str, messages: list[Message]) -> None:
        """Messages from a peer's data connection. Raises `ProtocolViolation`."""
        if self._unwritten is None:
            self.core.receive(peer, messages, self._clock())

    def beat(self, peer: str, beat: Heartbeat) -> None:
        """A peer's heartbeat. Raises `ProtocolViolation`."""
        self.core.receive_beat(peer, beat, self._clock())
        if self._unwritten is not None:  # no `Ready` updates the registry while the node is stuck
            for status in beat.groups:
                if status.leader == peer:
                    self.core.registry.record_leader(status.partition, peer, status.term)

    def tick(self) -> None:
        """Time has passed."""
        if self._unwritten is None:
            for peer in self.core.links_in_doubt():
                self.core.link_traffic(peer, self._links.traffic(peer), self._clock())
            self.core.tick(self._clock())
        else:
            self.core.pauses.ignore_until(self._clock())

    # -- requests from the node

    def quarantine(self, partition: int, reason: str) -> None:
        """Stop serving a partition in which a corrupt record was found."""
        if self._unwritten is not None:  # a new replica may exist by the time of the retry
            _leave_out(self._unwritten.ready, partition)
        if self._applied.pop(partition, None) is not None:
            self.core.quarantine(partition, reason, self._clock())

    def adopt(self, newest: ClusterMap, renewed: Collection[str]) -> None:
        """Use a newer cluster map. `renewed` lists the members that now have a different data directory."""
        members = [member.id for member in newest.members]
        domains = FailureDomains(newest.members)
        self.core.adopt(
            members, newest.replicas, newest.version, self._clock(), renewed=renewed, domains=domains
        )
        self.core.cordon(newest.cordoned)
        self.core.limit_catch_up(newest.catch_up_bytes_per_s)
        self.core.pause_copies(newest.paused)

    def host(self, state: PartitionState, generation: int) -> None:
        """Start hosting a partition as replica number `generation`, from its stored state."""
        self._applied[state.partition] = state.hard.commit
        self.core.host(state, generation, self._clock())

    def commit_index(self, partition: int) -> int:
        """The highest index that is committed and readable in storage; 0 if the partition is not hosted
        here.

        The core may know a higher one, whose entries this loop iteration has yet to write.
        """
        return self._applied.get(partition, 0)

    def leader_commit(self, partition: int) -> int:
        """The partition's commit index as reported by a live leader; -1 if this node hears none."""
        group = self.core.groups.get(partition)
        if group is None or group.leader is None:
            return -1
        if group.leadership is not None:
            return group.commit
        return group.leader_commit if self.core.registry.is_healthy(group.leader) else -1

    def hosts(self, partition: int) -> bool:
        """Whether this node has a readable replica of the partition. A non-voter may still be nearly
        empty."""
        return partition in self._applied and self.core.votes(partition)

    def quorum_is_up(self, partition: int) -> bool:
        """Whether a majority of the partition's replicas is not down, in this node's view."""
        return self.core.registry.quorum_is_up(partition)

    def is_handing_over(self, partition: int) -> bool:
        """Whether this node leads the partition and is transferring the leadership, or is stuck and so will
        lose it."""
        return self.core.is_handing_over(partition) or (
            self._unwritten is not None and self.core.is_leader(partition)
        )

    def sync_running_us(self) -> int:
        """For how long the present sync has been running; 0 if none is."""
        return 0 if self._syncs is None else self._syncs.running_for(self._clock())

    def now(self) -> int:
        """The time by the core's clock."""
        return self._clock()

    @property
    def next_deadline(self) -> int:
        """When the replica must next run, even without input."""
        return self.core.next_deadline() if self._unwritten is None else self._unwritten.try_at

    # -- carrying out Ready

    def carry_out(self) -> Outcome | None:  # noqa: C901
        """Carry out the next `Ready`, or retry one that found the disk full.

        Returns None if there is no work, or if the disk is still full. In that case `stuck` is set, and
        nothing else is carried out, not even heartbeats. Only released replicas are still reported.
        """
        unwritten = self._unwritten
        if unwritten is None:
            ready = self.core.ready()
            if ready is None:
                return None
            for peer, messages in ready.send.items():
                self._links.send_messages(peer, messages)
        elif self._clock() < unwritten.try_at:
            return None
        else:
            ready = unwritten.ready
        if ready.writes and not self._write(ready):
            self._send_beats(self.core.stuck_beats())
            return self._release_moved(ready)
        self._unwritten = self.stuck = None
        beats = self._send_beats(ready.beats) if ready.beats else 0
        applied, committed = self._applied, ready.committed
        for partition, commit in committed:
            if partition in applied:
                applied[partition] = commit
            else:  # quarantined meanwhile
                committed = [pair for pair in committed if pair[0] in applied]
        for partition, _ in ready.damaged:
            applied.pop(partition, None)
        for partition in ready.released:
            applied.pop(partition, None)
        for peer in ready.renew:
            self._links.renew(peer)
        took_us = None
        if ready.number:
            if self._syncs is None:
                took_us = self._sync(ready.number)
            else:  # last, because the sync thread cannot start before this one releases the GIL
                self._syncs.request(ready.number)
        self.outcomes += 1
        return Outcome(ready.changes, committed, ready.reads, ready.damaged, ready.released, beats, took_us)

    def _release_moved(self, unwritten: Ready) -> Outcome | None:
        """Release what a stuck node no longer needs, and discard its writes (rule 57)."""
        released, unwritten.released = [*unwritten.released, *self.core.release_moved()], []
        return self._released(unwritten, released) if released else None

    def release(self, partitions: Sequence[int]) -> Outcome:
        """Release replicas of a stuck node that the map has replaced with new ones on it (rule 57)."""
        assert self._unwritten is not None, "a node that can write keeps its replicas"
        for partition in partitions:
            self.core.release(partition)
        return self._released(self._unwritten.ready, partitions)

    def _released(self, unwritten: Ready, released: Sequence[int]) -> Outcome:
        for partition in released:
            _leave_out(unwritten, partition)
            self._applied.pop(partition, None)
        unwritten.changes = [change for change in unwritten.changes if change.partition not in released]
        self.outcomes += 1
        return Outcome(released=released)

    def _send_beats(self, beats: Mapping[str, Heartbeat]) -> int:
        """Send the heartbeats, unless the disk is stalled. Returns how many were sent."""
        if self.sync_running_us() > self._suspicion_us:
            if self.core.outage:
                self._stamp_and_send(self.core.stuck_beats())
            return 0
        self._stamp_and_send(beats)
        return len(beats)

    def _stamp_and_send(self, beats: Mapping[str, Heartbeat]) -> None:
        wall_us = self._wall_us()
        for peer, beat in beats.items():
            beat.wall_us = wall_us
            beat.sample = self.sample
            beat.users_digest, beat.users_revision = self.users_digest, self.users_revision
            beat.backup_us = self.backup_us
            beat.serves_http = self.serves_http
            self.sent_groups = beat.groups
            beat.namespaces = self.namespaces
            self._links.send_beat(peer, beat)
        if beats:
            self.namespaces = b""

    def _write(self, ready: Ready) -> bool:
        """Store the writes, leaving out partitions that turn out to be corrupt. False if the disk is
        full."""
        while ready.writes:
            try:
                self._storage.write(ready.writes)
                if self.on_written is not None:
                    self.on_written(ready.writes)
                return True
            except DiskFull as full:
                self._unwritten = _Unwritten(ready, self._clock() + DISK_FULL_RETRY_US)
                self.stuck = full.with_traceback(None)  # its frames would keep the database open
                return False
            except Corrupt as error:
                partition = error.details.get("partition")
                if partition not in [write.partition for write in ready.writes]:
                    raise
                _leave_out(ready, partition)
                self.quarantine(partition, error.message)
        return True

    def _sync(self, number: int) -> int:
        """Sync inline, and return the duration in microseconds. Raises `SyncFailed`."""
        began = self._clock()
        try:
            self._storage.sync()
        except Exception as error:
            raise SyncFailed(error) from error
        now = self._clock()
        self.core.persisted(number, now)
        return now - began


def _leave_out(ready: Ready, partition: int) -> None:
    """Remove from `ready` what depends on a write of this partition, which was not made."""
    ready.writes = [write for write in ready.writes if write.partition != partition]
    ready.committed = [pair for pair in ready.committed if pair[0] != partition]
    ready.reads = [
        ReadResult(read.context, read.partition, read.index, read.ok and read.partition != partition)
        for read in ready.reads
    ]
