"""All Raft groups of one node as one state machine without I/O.

A node has many groups (at most 32 by default) and one of everything else: one failure detector, one
registry, one storage write and one sync for all groups that changed in a loop iteration, and one frame per
peer. That makes many small Raft groups cheap; the models are RabbitMQ's Ra and CockroachDB's store
liveness.

The shell repeats two steps: feed in what happened (messages, heartbeats, connection events, the time,
proposals, finished syncs), then call `ready()` and carry out the result. Inputs take `now` in microseconds
of one monotonic clock. Nothing here blocks, reads a clock or draws an unseeded random number.

Groups are added by `host`, and removed when the cluster map releases them (`adopt`) or their replica is
corrupt (`quarantine`). The map also defines the peers: messages from and to any other node are dropped.
"""

import random
from collections.abc import Collection, Mapping, Sequence

from allsource.cluster.consensus.balance import Balance
from allsource.cluster.consensus.environment import ConsensusConfig, Environment
from allsource.cluster.consensus.group import NEVER, Group
from allsource.cluster.consensus.link_health import LinkHealth, Traffic, time_for
from allsource.cluster.consensus.log import EntryReader, PacedReader
from allsource.cluster.consensus.messages import (
    Append,
    AppendReply,
    CommitNotice,
    Damage,
    Echo,
    GroupStatus,
    Heartbeat,
    Message,
    NodeMessage,
    ReadRound,
    ReadRoundReply,
    Ready,
    RequestVote,
    Role,
    RoleChange,
    TimeoutNow,
    VoteReply,
    is_of,
    size_of,
)
from allsource.cluster.consensus.progress import SLICE_US, SendBudget
from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.consensus.reads import INCARNATION_SHIFT, ReadRounds
from allsource.cluster.consensus.reassignment import Reassignment, Reassignments
from allsource.cluster.consensus.syncs import StoredEnd, Syncs
from allsource.cluster.consensus.validation import ProtocolViolation, check_echo, check_term
from allsource.cluster.membership.absence import RepairReport
from allsource.cluster.membership.domains import SEPARATE, FailureDomains
from allsource.cluster.membership.liveness import DOWN, UP, FailureDetector
from allsource.cluster.membership.pauses import Pauses
from allsource.cluster.membership.registry import NodeRegistry, Readiness
from allsource.cluster.membership.replica_names import node_of, replica_name
from allsource.cluster.membership.space import NOT_MEASURED, CopySpace, SpaceReport
from allsource.storage.model.entry import CONFIG, Configuration, Entry, NewAppend, make_entry
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.history import Lineage
from allsource.storage.model.log import PartitionState

__all__ = ["ConsensusConfig", "EntryReader", "MultiRaft"]

OF_A_GROUP = (Append, AppendReply, CommitNotice, VoteReply, RequestVote, TimeoutNow)
"""`GroupMessage` as a tuple, for a faster `isinstance`, with the most frequent types first."""

STUCK_REPORTED_US = 3_000_000
"""How long a peer counts as stuck after it has said so. It repeats that several times a second."""

BOOTSTRAP_INDEX = 1
"""The index of the first configuration, which all replicas of a new log write identically."""


class MultiRaft(Environment):
    """The consensus core of one node, and the `Environment` of its groups. `registry` and `detector` hold
    this node's own view of the cluster."""

    def __init__(  # noqa: PLR0913
        self,
        node_id: str,
        members: tuple[str, ...],
        states: Mapping[int, PartitionState],
        reader: PacedReader,
        *,
        config: ConsensusConfig,
        replication_factor: int,
        partition_count: int,
        incarnation: int,
        seed: int,
        now: int,
        replicas: Sequence[Sequence[str]] | None = None,
        generations: Mapping[int, int] | None = None,
        map_version: int = 0,
        domains: FailureDomains = SEPARATE,
    ) -> None:
        """Start the groups from their stored `states`, one for each partition that this node hosts.

        A founder's replica with an empty log starts with the bootstrap configuration (index 1, term 0,
        committed).

        * `members`: all node ids, in the order of the config file.
        * `incarnation`: the number of this start of the node. Reusing one would allow stale reads (rule
          34).
        * `replicas`: the rows of the cluster map of `map_version` (see `adopt`). If None, placement is
          fixed and there is no control group.
        * `generations`: this node's replica number for each partition where it is not 0.
        * `domains`: the machines and zones of that map.
        """
        self.node_id = node_id
        self.config = config
        self._beat_interval_us = config.heartbeat_us
        self.registry = NodeRegistry(partition_count, replication_factor, members=members)
        self._peers = dict.fromkeys(member for member in members if member != node_id)
        """An ordered set: every message looks its peer up."""
        self.detector = FailureDetector(
            node_id,
            self._peers,
            heartbeat_us=config.heartbeat_us,
            suspicion_us=config.suspicion_us,
            now=now,
        )
        self.pauses = Pauses(config.suspicion_us, config.pause_memory_us, now)
        self._is_full = False
        self._expects_pause = False
        self._cannot_store = False
        self.outage = False
        """See `announce_outage`."""
        self._repair: RepairReport | None = None
        self.copies: tuple[tuple[int, int], ...] | None = None
        """See `announce_copies`."""
        self.copy_space = CopySpace()
        self._space = NOT_MEASURED
        self._file_system_id = ""
        self._random = random.Random(seed)
        self._now = now
        self._deadline = now
        self._ticked = now
        self._dirty: dict[int, None] = {}
        self._out: dict[str, list[Message]] = {}
        self._syncs = Syncs()
        self._changes: list[RoleChange] = []
        """The role changes of groups that have been removed."""
        self._damaged: list[Damage] = []
        self.map_version = map_version
        """The version of the newest cluster map that was adopted."""
        self._moves = Reassignments(node_id, partition_count)
        if replicas is not None:
            self._take_map(members, replicas, map_version, domains)
        generations = generations or {}
        missing = [
            partition
            for partition in self.registry.hosted_by(node_id)
            if partition not in states and (partition in generations or self._is_named(partition, 0))
        ]
        self.damaged: dict[str, tuple[int, ...]] = {node_id: tuple(missing)}
        """By node, the partitions that it should host but does not, because its replica is corrupt."""
        self._beat_due = now
        self._beat_sequence = incarnation << INCARNATION_SHIFT
        self._beats_heard: dict[str, int] = {}
        """The sequence number of each peer's newest heartbeat."""
        self.newest_beats: dict[str, Heartbeat] = {}
        """Each peer's newest heartbeat."""
        self._beats_heard_at: dict[str, int] = {}
        self.stuck_peers: dict[str, int] = {}
        """The peers that cannot write their logs, and when each last said so."""
        self._short_peers: set[str] = set()
        """The peers whose disks are so full that the next events can make them stuck."""
        self._notice_due = NEVER
        self._notice_for: dict[int, None] = {}
        self._beat_now = False
        self._save_commits = False
        self._led: set[int] = set()
        self._links = LinkHealth(self._peers, config.suspicion_us, incarnation << INCARNATION_SHIFT)
        self._longest_trip_us = 0
        self._renew: list[str] = []
        self._budget = SendBudget(config.catch_up_bytes_per_s, now)
        self._starved: dict[int, None] = {}
        self._is_crowded = False
        """Whether a starved group is waiting for a peer to acknowledge the entries in flight to it."""
        self.groups: dict[int, Group] = {}
        self._reader = reader
        self._read_last = -1
        """The partition that has last read from disk for a follower."""
        self._released: list[int] = []
        for partition in sorted(states):
            self.groups[partition] = self._begin(states[partition], generations.get(partition, 0), now)
        for partition, group in self.groups.items():
            if not (group.replica_generation or group.log.last_index or map_version):
                self._bootstrap(group)
                self.touch(partition)
            self._note_voters(group)
            group.campaign_if_alone(now)
        self._balance = Balance(node_id, self.groups, self.registry, config)
        self._rounds = ReadRounds(self.groups, config.heartbeat_us, incarnation)

    def _begin(self, state: PartitionState, replica_generation: int, now: int) -> Group:
        return Group(state, self._reader, self, now, replica_generation)

    # ------------------------------------------------------------------ Environment, for the groups

    def touch(self, partition: int) -> None:
        self._dirty[partition] = None

    def wake_at(self, when: int) -> None:
        if when < self._deadline:
            self._deadline = when

    def jitter(self, span: int) -> int:
        return self._random.randint(0, span)

    def reaches(self, peer: str) -> bool:
        return self.detector.state(peer) != DOWN

    def link_moved(self, peer: str, now: int) -> None:
        self._links.moved(peer, now)

    def link_moves(self, peer: str, now: int) -> bool:
        return self.reaches(peer) and self._links.moves(peer, self._inflight_bytes(peer), now)

    def link_carries(self, peer: str, now: int) -> bool:
        if self._links.carries(peer, 0, now):  # the usual case, which need not scan all groups
            return True
        return self._links.carries(peer, self._inflight_bytes(peer), now)

    def has_links_in_doubt(self) -> bool:
        return any(map(self._links.awaits_echo, self._peers))

    def transit_us(self, peer: str) -> int:
        return time_for(self._inflight_bytes(peer)) + min(self.round_trip_us(peer), self._longest_trip_us)

    def _inflight_bytes(self, peer: str) -> int:
        return sum([group.inflight_bytes(peer) for group in self.groups.values()])

    def may_campaign(self) -> bool:
        return self._readiness is not Readiness.LEAVES and not self.detector.distrusts_itself(self._now)

    @property
    def _readiness(self) -> Readiness:
        return self.registry.readiness(self.node_id)

    def sync_us(self) -> int:
        return self._syncs.longest_us

    def longest_trip_us(self) -> int:
        return self._longest_trip_us

    def rank(self, partition: int, node: str) -> int | None:
        succession = self.registry.succession(partition)
        return succession.index(node) if node in succession else None

    def may_send(self, partition: int, now: int, *, from_disk: bool, is_urgent: bool) -> bool:
        opens_at = self._budget.opens_at(now, from_disk=from_disk, is_urgent=is_urgent)
        if opens_at <= now:
            return True
        self._starved[partition] = None
        self.wake_at(opens_at)
        return False

    def may_read(self, partition: int, now: int) -> bool:
        if self._reader.has_time_to_read():
            self._read_last = partition
            return True
        self._starved[partition] = None
        if self._read_last in self._starved:  # the groups take turns
            del self._starved[self._read_last]
            self._starved[self._read_last] = None
        self.wake_at(now + SLICE_US)
        return False

    def has_room(self, peer: str, partition: int, *, from_disk: bool) -> bool:
        limit = self.config.link_inflight_bytes_max
        if from_disk:
            limit //= 2  # leave capacity for new entries
        if self._inflight_bytes(peer) < limit:
            return True
        self._starved[partition] = None
        self._is_crowded = True
        return False

    def sent(self, size: int, *, from_disk: bool, is_urgent: bool) -> None:
        self._budget.sent(size, from_disk=from_disk, is_urgent=is_urgent)

    # ------------------------------------------------------------------ inputs

    def receive(self, sender: str, messages: list[Message], now: int) -> None:
        """Handle messages from a peer's data connection, in order. Raises `ProtocolViolation` at the first
        invalid one; the earlier ones have been handled, and the later ones are dropped."""
        if sender not in self._peers:
            return  # not a member in our map
        self._now = now
        if self._is_crowded:
            self._is_crowded = False
            self._touch_starved()
        if self._links.awaits_echo(sender):
            self._links.received(sender, sum(map(size_of, messages)))
        for message in messages:
            if isinstance(message, OF_A_GROUP):
                group = self.groups.get(message.partition)
                try:
                    if group is not None and (group.votes or self._has_space_for(group, sender, message)):
                        group.step(sender, message, now)
                except Corrupt as error:  # a truncation reads the new last entry
                    self.quarantine(message.partition, error.message, now)
            else:
                self._on_node_message(sender, message, now)

    def _has_space_for(self, group: Group, sender: str, message: Message) -> bool:
        """Whether a replica that does not vote may handle the message (rule 54). If not, the message is
        dropped, as a network may drop any."""
        if not (isinstance(message, Append) and message.entries):
            return True
        if message.term < group.term or message.prev_index > group.log.last_index:
            return True  # the group rejects it
        if not self._moves.is_copy(group, sender):
            self.copy_space.forget(group.partition)
            return True
        size, last = size_of(message), message.entries[-1].index
        rest = size * max(0, message.commit - last) // max(1, last - message.prev_index)
        if self.copy_space.admits(group.partition, size, rest):
            self.copy_space.unwritten += size
            return True
        self._beat_now = True
        return False

    def _on_node_message(self, sender: str, message: NodeMessage, now: int) -> None:
        if isinstance(message, ReadRound):
            self._on_read_round(sender, message)
        elif isinstance(message, ReadRoundReply):
            if self._rounds.on_reply(sender, message, now):
                self._links.moved(sender, now)
        elif isinstance(message, Echo):
            self._links.echo_received(sender, message.number)
        else:
            check_echo(message, self._links.newest)
            if self._links.echoed(sender, message.number, now):
                self.registry.set_node_reached(sender, True)

    def _on_read_round(self, sender: str, request: ReadRound) -> None:
        """Confirm the groups in which we are still in the sender's term: we have not voted in a later one,
        so to us it is still the leader."""
        groups = self.groups
        agreed = [
            (p, term, groups[p].replica_generation)
            for p, term in request.groups
            if p in groups and groups[p].term == term
        ]
        if agreed:
            self._send(sender, ReadRoundReply(request.round, agreed))

    def receive_beat(self, sender: str, beat: Heartbeat, now: int) -> None:
        """Handle a heartbeat from a peer. Raises `ProtocolViolation`.

        A heartbeat that arrives after a newer one is ignored: it might predate its sender's election, and
        so deny that the sender leads.

        Unless a peer's state changes, the work must not depend on the number of peers.
        """
        if beat.sequence <= self._beats_heard.get(sender, -1) or sender not in self._peers:
            return
        self._beats_heard[sender] = beat.sequence
        self._now = now
        if beat.stuck:
            self.stuck_peers[sender] = now
            if sender in self._beats_heard_at:  # it is no longer heard, and its silence has begun
                silent_since = now - self.config.suspicion_us
                self._beats_heard_at[sender] = min(self._beats_heard_at[sender], silent_since)
            self.registry.set_node_readiness(sender, Readiness.YIELDS)
        else:
            self.stuck_peers.pop(sender, None)
            self._beats_heard_at[sender] = now
            self._on_beat(sender, beat, now)
        self.newest_beats[sender] = beat

    def _on_beat(self, sender: str, beat: Heartbeat, now: int) -> None:
        self.detector.record_contact(sender, now)
        self.registry.set_node_readiness(sender, beat.readiness)
        self.damaged[sender] = beat.damaged
        if (beat.cannot_store and not beat.outage) != (sender in self._short_peers):
            self._short_peers ^= {sender}
        self._balance.beat(sender, beat)
        self._moves.record_heartbeat(sender, beat)
        if not self.detector.skip_tick(now):
            self._judge(now)
        for status in beat.groups:
            self.registry.leader_hints.heard(sender, status.partition, status.leader, status.term)
            group = self.groups.get(status.partition)
            if group is not None:
                group.beat(sender, status, now)
            elif not self.registry.has(status.partition):
                raise ProtocolViolation(f"no partition {status.partition}")
            elif status.leader == sender:
                check_term(status.term, self.registry.term_of(status.partition), status.partition)
                self.registry.record_leader(status.partition, sender, status.term)
            elif self.registry.leader_of(status.partition) == sender:
                self.registry.record_leader(status.partition, None, status.term)
        for partition in beat.damaged:  # a quarantined replica has no line that could say it stepped down
            is_remote = partition not in self.groups and self.registry.has(partition)
            if is_remote and self.registry.leader_of(partition) == sender:
                self.registry.record_leader(partition, None, self.registry.term_of(partition))
        for partition in self._led - {status.partition for status in beat.groups}:
            self.groups[partition].peer_keeps_none(sender, now)

    def peer_connected(self, peer: str, now: int) -> None:
        """Our connection to the peer finished its handshake: the peer is alive and hears us."""
        if peer not in self._peers:
            return
        self._now = now
        self.detector.record_contact(peer, now)
        self._links.connected(peer, now)
        self.registry.set_node_reached(peer, True)
        self._judge(now)
        for group in self.groups.values():
            group.peer_reachable(peer, now)
        self._beat_now = True

    def peer_lost(self, peer: str, now: int) -> None:
        """A connection with the peer ended in EOF or a reset: a hint, not proof of death (rule 29)."""
        if peer not in self._peers:
            return
        self._now = now
        self.detector.lost(peer, now)
        self._judge(now)

    def peer_refused(self, peer: str, now: int) -> None:
        """A reconnect was refused: the peer's process is gone."""
        if peer not in self._peers:
            return
        self._now = now
        self.detector.refused(peer, now)
        if self.detector.state(peer) == DOWN:
            self._beats_heard_at.pop(peer, None)
        self.stuck_peers.pop(peer, None)
        self._judge(now)

    def pace_heartbeats(self, expected_us: list[int]) -> None:
        """Send heartbeats at the shortest of this node's interval and those that its peers expect."""
        interval_us = min([self.config.heartbeat_us, *expected_us])
        if interval_us < self._beat_interval_us:
            self._beat_due = min(self._beat_due, self._now + interval_us)
            self.wake_at(self._beat_due)
        self._beat_interval_us = interval_us

    def tick(self, now: int) -> None:
        """Advance the time. Call this at `next_deadline()`, and at least once per heartbeat interval."""
        self._now = now
        gap = now - self._ticked
        self._ticked = now
        self._judge(now)
        if gap > self.config.suspicion_us // 2:
            self._links.discount_pause(gap, now)
            for group in self.groups.values():
                group.discount_pause(gap, now)
        if now >= self._notice_due:
            self._send_notices()
        if now < self._deadline:
            return
        if now >= self._beat_due:
            self._beat(now)
        self._touch_starved()
        for group in self.groups.values():
            if group.deadline <= now:
                group.tick(now)
        self._rounds.retry(now)
        self._deadline = min(
            self._rounds.next_deadline(self._beat_due),
            self.detector.next_deadline(),
            min([group.deadline for group in self.groups.values()], default=NEVER),
        )

    def _touch_starved(self) -> None:
        """Put the groups that ran out of budget first, so that the same groups cannot use it up every
        time."""
        if self._starved:
            self._dirty = self._starved | self._dirty
            self._starved = {}

    def _beat(self, now: int) -> None:
        self.pauses.beat(now)
        self._update_readiness()
        self._beat_now = True
        self._beat_due = now + self._beat_interval_us
        self._check_links(now)
        trips = [self.round_trip_us(peer) for peer in self._peers if self.reaches(peer)]
        self._longest_trip_us = min(max(trips, default=0), self.config.suspicion_us)
        self._rounds.allow_for(self._longest_trip_us)
        for peer in [peer for peer, at in self.stuck_peers.items() if now - at > STUCK_REPORTED_US]:
            del self.stuck_peers[peer]
        self._release()
        for partition, group in self.groups.items():
            if group.commit_is_unsaved:
                self.touch(partition)
            self._moves.advance(group, now)
        for partition in self._moves.admit_catch_ups(self.groups.values()):
            self.touch(partition)
        self._give_away(now)

    def _check_links(self, now: int) -> None:
        """Send echoes on silent links, record which links are broken, and request their renewal."""
        for peer in self._peers:
            if not self.reaches(peer):
                continue
            self._links.ask(peer, now)
            carries = self.link_carries(peer, now)
            self.registry.set_node_reached(peer, carries)
            if not carries:
                self._links.broken(peer)
                if self._links.renewal_due(peer, now):
                    self._renew.append(peer)

    def links_in_doubt(self) -> list[str]:
        """The peers for which the shell should call `link_traffic`."""
        return self._links.in_doubt()

    def link_traffic(self, peer: str, traffic: Traffic, now: int) -> None:
        """Record the transport's report about the data connection to a peer."""
        self._links.traffic(peer, traffic, now)

    def _send_notices(self) -> None:
        self._notice_due = NEVER
        for partition in self._notice_for:
            for peer, notice in self.groups[partition].take_notices():
                self._send(peer, notice)
        self._notice_for.clear()

    def persisted(self, number: int, now: int) -> None:
        """A sync that began after write `number` has returned (so all lower numbers are durable)."""
        self._now = now
        for held in self._syncs.persisted(number, now):
            self.pauses.synced(held.written_us, now)
            for peer, message in held.messages:
                if peer == self.node_id and isinstance(message, VoteReply):  # a sole voter's vote
                    self.groups[message.partition].step(peer, message, now)
                elif not self._is_stale_ack(message):
                    self._send(peer, message)
            for end in held.ends:
                self.groups[end.partition].persisted(end.term, end.last_index, now)

    def _is_stale_ack(self, message: Message) -> bool:
        """Whether the message acknowledges entries from a term that ended while it waited for the sync.

        The same sync may also have covered a truncation of those entries, which would make the
        acknowledgement false (rules 1 and 2). `Group._enter_term` drops such messages that are still in the
        group's outbox.
        """
        return (
            isinstance(message, AppendReply)
            and message.accepted
            and message.term < self.groups[message.partition].term
        )

    def propose(self, partition: int, appends: Sequence[NewAppend], timestamp_us: int) -> Entry:
        """Append an entry on this node, which must lead the partition (`can_propose`).

        The caller has checked the appends in order against the log, including its uncommitted entries. It
        must also limit their total size, because an entry is sent whole (rule 21). A pending response is
        keyed by the returned entry's `(term, index)` and the append's number within it.
        """
        return self.groups[partition].propose(appends, timestamp_us)

    def can_propose(self, partition: int) -> bool:
        """Whether this node leads, is not transferring the leadership, and is below the limit on
        uncommitted bytes."""
        group = self.groups.get(partition)
        return group is not None and group.can_propose()

    def read(self, partition: int, context: object, min_index: int, now: int) -> None:
        """Request a linearizable read. A later Ready carries its `ReadResult`, with the same `context`.

        The result waits until `min_index` (0 for none) is committed, unless the log ends before that index.
        If this node is not the leader, its `ok` is False.
        """
        self._now = now
        self._rounds.ask(partition, context, min_index)

    def hand_over(self, now: int) -> bool:
        """Before shutdown, transfer every leadership to a caught-up peer, and stop campaigning.

        Returns True when no leadership is left that can be transferred. Until then, call it again after
        each Ready.
        """
        self._now = now
        self._set_readiness(Readiness.LEAVES)
        self._give_away(now)
        led = [group.leadership for group in self.groups.values() if group.leadership is not None]
        return all(leadership.successor is None for leadership in led)

    def resign(self, now: int) -> None:
        """Transfer each leadership to any voter that is up, because the peers consider this node down (rule
        25). It counts as lost and not as given, for rule 48."""
        self._now = now
        for partition, group in self.groups.items():
            if group.leadership is not None:
                successor = self._balance.fallback_successor(group.leadership, partition)
                if successor is not None:
                    group.transfer(successor, now)

    def yield_leadership(self, yields: bool, now: int) -> None:
        """While `yields` is set, lead only where no other healthy replica can (rule 24). Peers learn this
        from the next heartbeat, and the leaderships move to the new preferred leaders as usual."""
        self._now = now
        self._is_full = yields
        self._update_readiness()

    def expect_pause(self, expects: bool, now: int) -> None:
        """While `expects` is set, yield like a node that pauses repeatedly (rule 48)."""
        self._now = now
        self._expects_pause = expects
        self._update_readiness()

    def cordon(self, nodes: tuple[str, ...]) -> None:
        """Let exactly these nodes, which the cluster map lists, lead only where no other can (rule 48)."""
        self.registry.set_cordoned(nodes)

    def limit_catch_up(self, bytes_per_s: int) -> None:
        """Use the cluster map's rate of catching up (rule 23), or this node's own for 0."""
        self._budget.set_rate(bytes_per_s or self.config.catch_up_bytes_per_s)

    def pause_copies(self, is_paused: bool) -> None:
        """Follow the cluster map's pause (rule 56)."""
        self._moves.pause(is_paused)

    def limit_copies(self, space: CopySpace) -> None:
        """Let this decide whether new replicas may store entries (rule 54)."""
        self.copy_space = space

    def announce_space(self, report: SpaceReport) -> None:
        """Send this as `Heartbeat.space` from now on."""
        self._space = report

    def announce_file_system(self, file_system_id: str) -> None:
        """Send this as `Heartbeat.file_system_id` from now on."""
        self._file_system_id = file_system_id

    def announce_repair(self, report: RepairReport) -> None:
        """Send this as `Heartbeat.repair` from now on."""
        self._repair = report

    def announce_copies(self, copies: tuple[tuple[int, int], ...]) -> None:
        """Send this as `Heartbeat.copies` from now on. A node that receives copies avoids leaderships."""
        self.copies = copies

    def announce_cannot_store(self, cannot_store: bool) -> None:
        """Send this as `Heartbeat.cannot_store` from now on."""
        self._cannot_store = cannot_store

    def announce_outage(self, outage: bool) -> None:
        """Send this as `Heartbeat.outage` from now on."""
        self.outage = outage

    def _update_readiness(self) -> None:
        if self._readiness is Readiness.LEAVES:
            return
        if self._is_full:
            self._set_readiness(Readiness.YIELDS)
        elif self.pauses.should_yield or self._expects_pause:
            self._set_readiness(Readiness.PAUSES)
        else:
            self._set_readiness(Readiness.WILLING)

    def _set_readiness(self, readiness: Readiness) -> None:
        if readiness is not self._readiness:
            self.registry.set_node_readiness(self.node_id, readiness)
            self._beat_now = True
            self._beat_due = self._now
            self.wake_at(self._now)

    # ------------------------------------------------------------------ liveness and placement

    def _judge(self, now: int) -> None:
        """Advance the failure detector, and pass its verdicts to the registry and the groups."""
        changes = self.detector.tick(now)
        for peer in self._peers:  # the registry first: the groups ask it for their rank
            self.registry.set_node_health(peer, self.reaches(peer))
        for peer, state in changes:
            if state == DOWN:
                self._balance.peer_down(peer)
                self._links.forget_echoes(peer)
                self._links.broken(peer)
                self.registry.set_node_reached(peer, True)
                for group in self.groups.values():
                    group.leader_down(peer, now)
            elif state == UP:
                self._balance.peer_up(peer, now)
                for group in self.groups.values():
                    group.peer_reachable(peer, now)
        self.wake_at(self.detector.next_deadline())

    def _give_away(self, now: int) -> None:
        """Start the leadership transfers that `balance` asks for."""
        for partition, group in self.groups.items():
            successor = self._balance.successor(group, now)
            if successor is not None:
                self._balance.given(partition, now)
                group.transfer(successor, now)

    def save_commits(self) -> None:
        """Make the next `ready` store every commit index that has not been stored yet."""
        for partition, group in self.groups.items():
            if group.commit_is_unsaved:
                self._save_commits = True
                self.touch(partition)

    # ------------------------------------------------------------------ cluster map and hosting

    def adopt(
        self,
        members: Sequence[str],
        replicas: Sequence[Sequence[str]],
        version: int,
        now: int,
        *,
        renewed: Collection[str] = (),
        domains: FailureDomains = SEPARATE,
    ) -> None:
        """Use this cluster map from now on, unless it is not newer than the current one.

        `replicas` are its rows by partition, with the control group's last. `renewed` lists the members
        whose data directory has changed; everything known about them is discarded. `domains` are its
        machines and zones.

        A group stays until its own log releases it (`Ready.released`). The node adds new groups with
        `host`.
        """
        if version <= self.map_version:
            return
        self._now = now
        self.map_version = version
        for peer in self._peers:
            if peer not in members or peer in renewed:
                self._remove_peer(peer, now)
        self._peers = dict.fromkeys(member for member in members if member != self.node_id)
        for peer in self._peers:
            self.detector.watch(peer, now)
            self._links.watch(peer)
        self._take_map(members, replicas, version, domains)
        self._set_damaged(self.damaged[self.node_id])
        self._judge(now)
        self._beat_due = now
        self.wake_at(now)

    def _take_map(
        self,
        members: Sequence[str],
        replicas: Sequence[Sequence[str]],
        version: int,
        domains: FailureDomains,
    ) -> None:
        self.registry.adopt(members, [tuple(map(node_of, row)) for row in replicas])
        self._moves.adopt(members, replicas, version, domains)

    def _remove_peer(self, peer: str, now: int) -> None:
        """Forget a peer that left the cluster, or whose data directory was replaced."""
        self.registry.unregister_node(peer)
        self.detector.forget(peer)
        self._links.forget(peer)
        self._balance.peer_down(peer)
        self._moves.forget(peer)
        self._beats_heard.pop(peer, None)
        self._beats_heard_at.pop(peer, None)
        self.newest_beats.pop(peer, None)
        self.stuck_peers.pop(peer, None)
        self._short_peers.discard(peer)
        self.damaged.pop(peer, None)
        self._out.pop(peer, None)
        for group in self.groups.values():
            group.peer_left(peer, now)

    def host(self, state: PartitionState, replica_generation: int, now: int) -> None:
        """Start hosting a partition that the map assigns to this node, as replica number
        `replica_generation`. The replica gets its log from the leader, and does not campaign or count
        toward a quorum until that log makes it a voter."""
        self._now = now
        partition = state.partition
        assert partition not in self.groups, f"partition {partition} is kept already"
        self.groups[partition] = self._begin(state, replica_generation, now)
        self._damaged = [damage for damage in self._damaged if damage.partition != partition]
        self._set_damaged(set(self.damaged[self.node_id]) - {partition})

    def _set_damaged(self, damaged: Collection[int]) -> None:
        """Record this node's corrupt replicas for its heartbeats, leaving out those that it should not
        host."""
        kept = self.registry.hosted_by(self.node_id)
        self.damaged[self.node_id] = tuple(partition for partition in kept if partition in damaged)
        self._beat_now = True
        self.wake_at(self._now)

    def _is_named(self, partition: int, replica_generation: int) -> bool:
        """Whether the map, if there is one, assigns this replica to this node."""
        target = self._moves.target(partition)
        return not target or replica_name(self.node_id, replica_generation) in target

    def voting_nodes(self) -> dict[int, set[str]]:
        """The nodes that vote, by the log of each partition in which this node votes."""
        return {
            partition: {node_of(replica) for replica in group.log.configuration.members()}
            for partition, group in self.groups.items()
            if group.votes
        }

    def _note_voters(self, group: Group) -> None:
        """Tell the registry the group's current voters, which may differ from the map."""
        configuration = group.take_configuration()
        if configuration is not None:
            self.registry.set_voters(group.partition, map(node_of, configuration.voters))

    def _release(self) -> None:
        """Remove the groups whose replicas are no longer needed."""
        over = [p for p, group in self.groups.items() if self._moves.is_over(group)]
        for partition in over:
            if partition not in self._dirty:  # otherwise its output must be collected first
                self._forget_group(partition)
                self._released.append(partition)

    def release_moved(self) -> list[int]:
        """Remove the groups that have moved to other nodes, while this node cannot write (rule 57). Returns
        their partitions, and no Ready reports them. The caller must discard their unwritten entries."""
        moved = [p for p, group in self.groups.items() if self._moves.has_moved(group)]
        for partition in moved:
            self.release(partition)
        return moved

    def release(self, partition: int) -> None:
        """Remove one group, as `release_moved` does."""
        group = self.groups[partition]
        self._forget_group(partition)
        self._report(RoleChange(partition, group.term, Role.FOLLOWER, group.leader))  # it may have led

    def _report(self, change: RoleChange) -> None:
        """Report the last role of a group that was removed."""
        self._changes.append(change)
        self._role_changed(change)

    def _forget_group(self, partition: int) -> None:
        del self.groups[partition]
        self.copy_space.forget(partition)
        self._drop_messages_of(partition)
        self.registry.set_voters(partition, ())

    def quarantine(self, partition: int, reason: str, now: int) -> None:
        """Stop serving a partition because this node's replica has a corrupt record (rule 17).

        The node then treats the partition as one that it does not host: it casts no vote, sends no
        acknowledgement, serves no read, and leaves the group out of its heartbeats. If it leads, it steps
        down immediately and tells the follower with the longest log to campaign. Queued messages for the
        partition are dropped. This does nothing if the partition is not hosted here.
        """
        group = self.groups.get(partition)
        if group is None:
            return
        self._now = now
        self._forget_group(partition)
        if group.leadership is not None:
            fallback_successor = self._balance.fallback_successor(group.leadership, partition)
            if fallback_successor is not None:
                self._send(fallback_successor, TimeoutNow(partition, group.term))
        self._report(RoleChange(partition, group.term, Role.FOLLOWER, None))
        self._damaged.append(Damage(partition, reason))
        self._set_damaged({*self.damaged[self.node_id], partition})

    def _drop_messages_of(self, partition: int) -> None:
        self._dirty.pop(partition, None)
        self._notice_for.pop(partition, None)
        self._starved.pop(partition, None)
        for peer, messages in self._out.items():
            self._out[peer] = [m for m in messages if not is_of(m, partition)]
        self._syncs.forget(partition)

    def _bootstrap(self, group: Group) -> None:
        """Start a log with the configuration entry that all founders write identically."""
        voters = self._moves.target(group.partition) or self.registry.replicas_of(group.partition)
        entry = make_entry(
            partition=group.partition,
            index=BOOTSTRAP_INDEX,
            term=0,
            kind=CONFIG,
            first_position=1,
            timestamp_us=0,
            payload=Configuration(tuple(sorted(voters))).encode(),
        )
        group.bootstrap(entry)

    # ------------------------------------------------------------------ outputs

    def ready(self) -> Ready | None:  # noqa: C901
        """The work that has accumulated since the last call; None if there is none. See `Ready`."""
        if not self._has_output():  # half of all calls: the shell asks until nothing is left
            return None
        ready = Ready()
        now = self._now
        if self._dirty:
            dirty, self._dirty = self._dirty, {}
            with_commit = self._beat_now or self._save_commits
            self._save_commits = False
            self.copy_space.unwritten = 0
            held: list[tuple[str, Message]] = []
            ends: list[StoredEnd] = []
            for partition in dirty:
                try:
                    self._collect(self.groups[partition], ready, held, ends, with_commit=with_commit)
                except Corrupt as error:  # a follower needs an entry that is unreadable here
                    self.quarantine(partition, error.message, now)
            if lasting := [write for write in ready.writes if not write.may_be_lost]:
                ready.number = self._syncs.written(lasting)
            if held or ends:
                self._syncs.hold(held, ends, now)
        if self._rounds.has_work:
            for peer, question in self._rounds.begin(now):
                if self.reaches(peer):  # a peer that is down cannot reply
                    self._send(peer, question)
            self._deadline = self._rounds.next_deadline(self._deadline)
            ready.reads = self._rounds.take_results()
        if self._changes or self._damaged:
            ready.changes += self._changes
            ready.damaged = self._damaged
            self._changes, self._damaged = [], []
        if self._beat_now:
            self._beat_now = False
            ready.beats = self._make_beats() if self._peers else {}
        for peer, echo in self._links.take_echoes():
            self._send(peer, echo)
        if self._renew:
            ready.renew, self._renew = self._renew, []
        if self._released:
            ready.released, self._released = self._released, []
        if self._out:
            ready.send, self._out = self._out, {}
        if ready.writes or ready.send or ready.beats or ready.changes or ready.committed or ready.reads:
            return ready
        return ready if ready.damaged or ready.renew or ready.released else None

    def _has_output(self) -> bool:
        """Whether any source of `ready` has output."""
        return bool(
            self._dirty
            or self._out
            or self._beat_now
            or self._rounds.has_work
            or self._links.has_echoes
            or self._changes
            or self._damaged
            or self._renew
            or self._released
        )

    def _collect(  # noqa: C901
        self,
        group: Group,
        ready: Ready,
        held: list[tuple[str, Message]],
        ends: list[StoredEnd],
        *,
        with_commit: bool,
    ) -> None:
        partition = group.partition
        change = group.take_change()
        if change is not None:
            ready.changes.append(change)
            self._role_changed(change)
        if group.leadership is not None or group.now_out:
            for peer, message in group.take_messages(self._now):
                self._send(peer, message)
        write = group.take_write(with_commit=with_commit)
        if write is not None:
            ready.writes.append(write)
            if write.entries:
                last = write.entries[-1]
                ends.append(StoredEnd(partition, last.term, last.index))
        if group.durable_out:
            durable, group.durable_out = group.durable_out, []
            if (write is not None and not write.may_be_lost) or self._syncs.is_awaited(partition):
                held += durable
            else:
                for peer, message in durable:
                    self._send(peer, message)
        self._note_voters(group)
        commit = group.take_commit()
        if commit is not None:
            if group.log.configuration.outgoing:  # leave the joint configuration promptly
                self._moves.advance(group, self._now)
            ready.committed.append((partition, commit))
            self._rounds.committed(partition)
            if group.leadership is not None:
                self._notice_for[partition] = None
                if self._notice_due == NEVER:
                    self._notice_due = self._now + self.config.notice_us

    def _role_changed(self, change: RoleChange) -> None:
        self._rounds.lost(change.partition)
        self.registry.record_leader(change.partition, change.leader, change.term)
        leads = change.role is Role.LEADER
        if leads != (change.partition in self._led):
            # Send a heartbeat now, so that all peers learn of the change of leader.
            self._beat_now = True
            (self._led.add if leads else self._led.discard)(change.partition)
            if leads:
                self._balance.leads(change.partition, self._now)
            elif not self._balance.was_given(change.partition):
                self.pauses.deposed(self._now)

    def _send(self, peer: str, message: Message) -> None:
        if peer in self._peers:
            self._out.setdefault(peer, []).append(message)

    def _make_beats(self) -> dict[str, Heartbeat]:
        self._beat_sequence += 1
        return self._beats_for(self._peers)

    def own_beat(self) -> Heartbeat:
        """What a heartbeat would say now."""
        return self._beats_for((self.node_id,))[self.node_id]

    def _beats_for(self, peers: Collection[str]) -> dict[str, Heartbeat]:
        statuses = self._statuses()
        damaged = self.damaged[self.node_id]
        readiness = self._readiness
        leaving, yields = readiness is Readiness.LEAVES, readiness is Readiness.YIELDS
        unreached = self._unreached()
        unsettled = [
            line.partition for line in statuses if line.leader == self.node_id and not line.settled
        ]
        voters = tuple([(p, self.groups[p].log.configuration.members()) for p in unsettled])
        events = tuple([group.log.next_position - 1 for group in self.groups.values()])
        shortage = self.copy_space.shortage()
        beats = {}
        for peer in peers:
            hears = (peer,) if self.reaches(peer) else ()
            beats[peer] = Heartbeat(
                self._beat_sequence,
                statuses,
                leaving,
                yields,
                hears,
                damaged,
                map_version=self.map_version,
                pausing=readiness is Readiness.PAUSES,
                unreached=unreached,
                cannot_store=self._cannot_store,
                outage=self.outage,
                voters=voters,
                repair=self._repair,
                copies=self.copies,
                events=events,
                shortage=shortage,
                space=self._space,
                file_system_id=self._file_system_id,
            )
        return beats

    def _unreached(self) -> tuple[str, ...]:
        """See `Heartbeat.unreached`. Its size must not depend on the number of peers."""
        unreached = [peer for peer in self._peers if not self._exchanges_with(peer)]
        if not unreached:
            return ()
        voters = {
            node_of(name) for each in self.groups.values() for name in each.log.configuration.members()
        }
        return tuple([peer for peer in unreached if peer in voters])

    def _exchanges_with(self, peer: str) -> bool:
        is_mutual = self.hears(peer, self._now) and self.node_id in self.newest_beats[peer].hears
        return is_mutual and self._links.is_proven(peer)

    def stuck_beats(self) -> dict[str, Heartbeat]:
        """What to send instead of heartbeats while the log cannot be written."""
        self._beat_sequence += 1
        return {
            peer: Heartbeat(
                self._beat_sequence,
                [],
                yields=True,
                stuck=True,
                outage=self.outage,
                repair=self._repair,
                space=self._space,
            )
            for peer in self.newest_beats
        }

    def _statuses(self) -> list[GroupStatus]:
        """A node that receives replicas takes leaderships only from a node that should not lead (rules 24
        and 48). In a repair, all nodes may receive some."""
        groups, reluctance = self.groups.values(), self.registry.reluctance
        may_lead = self.may_campaign()
        if may_lead and (self.copies or self._moves.is_arriving(groups)):
            return [self._status_of(g, reluctance(g.leader or "") > 0) for g in groups]
        return [self._status_of(group, may_lead) for group in groups]

    def _status_of(self, group: Group, may_lead: bool) -> GroupStatus:
        return GroupStatus(
            group.partition,
            group.term,
            group.leader or "",
            group.commit,
            group.log.last_index,
            may_lead and self._balance.wants(group, self._now),
            group.replica_generation,
            self._moves.is_settled(group),
        )

    def next_deadline(self) -> int:
        """The latest time for the next call of `tick`."""
        return min(self._deadline, self._notice_due)

    # ------------------------------------------------------------------ queries

    def hears(self, peer: str, now: int) -> bool:
        """Whether the peer is up, and its heartbeats arrive. For the detector, a handshake is enough."""
        heard_at = self._beats_heard_at.get(peer)
        is_recent = heard_at is not None and now - heard_at < self.config.suspicion_us
        return is_recent and self.detector.is_up(peer)

    def round_trip_us(self, peer: str) -> int:
        """The recent round trip of the data connections with the peer; 0 if it has not been measured. It
        includes the delays of both event loops, and no sync."""
        return self._links.round_trip_us(peer)

    def may_be_pausing(self, peer: str, since: int) -> bool:
        """Whether the peer was heard after `since`, and has neither left nor refused a connection."""
        return self._beats_heard_at.get(peer, since) > since and not self.newest_beats[peer].leaving

    def leader_of(self, partition: int) -> str | None:
        """The partition's leader according to this node's replica or, if it has none, the peers'
        heartbeats."""
        group = self.groups.get(partition)
        return group.leader if group is not None else self.registry.leader_of(partition)

    def is_leader(self, partition: int) -> bool:
        """Whether this node leads the partition, as far as it knows."""
        group = self.groups.get(partition)
        return group is not None and group.leadership is not None

    def copy_waits(self, node: str, partition: int) -> bool:
        """Whether the copy of the partition to a node, also this one, is held back (rules 54, 56)."""
        if self._moves.awaits_resume(
            node, partition, self.leader_of(partition), self.groups.get(partition)
        ):
            return True
        beat = self.newest_beats.get(node)
        shortage = self.copy_space.shortage() if node == self.node_id else beat.shortage if beat else None
        return shortage is not None and partition in shortage.partitions

    def short_of_space(self) -> Collection[int]:
        """The partitions that this node leads, and in which every quorum has a follower that cannot store
        more events (rule 24)."""
        if not self._short_peers:
            return ()
        return {p for p in self._led if self._is_short(self.groups[p].log.configuration)}

    def _is_short(self, voters: Configuration) -> bool:
        able = [name for name in voters.members() if node_of(name) not in self._short_peers]
        return not has_majority(voters, able)

    def votes(self, partition: int) -> bool:
        """Whether this node's replica is a voter in its own log, which means that it has caught up."""
        group = self.groups.get(partition)
        return group is not None and group.votes

    def term_of(self, partition: int) -> int:
        """The newest term of the partition that this node knows of."""
        group = self.groups.get(partition)
        return group.term if group is not None else self.registry.term_of(partition)

    def leading_since(self, partition: int) -> int:
        """When this node became the partition's leader; `NEVER` if it is not the leader."""
        group = self.groups.get(partition)
        leadership = group.leadership if group is not None else None
        return NEVER if leadership is None else leadership.began_us

    def is_handing_over(self, partition: int) -> bool:
        """Whether this node leads the partition and is transferring the leadership."""
        group = self.groups.get(partition)
        leadership = group.leadership if group is not None else None
        return leadership is not None and leadership.successor is not None

    def entry_term(self, partition: int, index: int) -> int | None:
        """The term of an entry in a hosted partition's log; None past its end. Code that waits for an entry
        identifies it by `(term, index)`, never by the index alone (rule 32)."""
        group = self.groups.get(partition)
        return group.log.term_at(index) if group is not None else None

    def lineage(self, partition: int) -> Lineage:
        """Where a hosted partition's log was restored or recovered, by log index (rule 40)."""
        group = self.groups.get(partition)
        return group.log.lineage if group is not None else ()

    def is_complete(self, partition: int, commit: int) -> bool:
        """See `Group.is_complete`. False if the partition is not hosted here."""
        group = self.groups.get(partition)
        return group is not None and group.is_complete(commit)

    def next_index(self, partition: int) -> int:
        """The index of the next entry of a hosted partition."""
        return self.groups[partition].log.last_index + 1

    def last_timestamp_us(self, partition: int) -> int:
        """The timestamp of the last entry of a hosted partition."""
        return self.groups[partition].log.last_timestamp_us

    def acknowledged_by(self, peer: str) -> list[StoredEnd]:
        """The last index that the peer has acknowledged in each partition that this node leads.

        The peer's log can be shorter only in a later term, if it has lost data, or if it has started a new
        replica that this leader does not know of yet. Partitions that are being reassigned are therefore
        left out.
        """
        ends = []
        for partition, group in self.groups.items():
            progress = group.leadership.voter_at(peer) if group.leadership is not None else None
            if progress is not None and progress.match and not self.is_moving(partition):
                ends.append(StoredEnd(partition, group.term, progress.match))
        return ends

    def moves(self) -> list[Reassignment]:
        """The partitions that this node leads and whose voters differ from the newest map."""
        return self._moves.in_flight(self.groups.values())

    def is_moving(self, partition: int) -> bool:
        """Whether the voters of a hosted partition differ from the map."""
        return self._moves.is_moving(self.groups[partition])

    def peers_ahead(self, version: int) -> list[str]:
        """The healthy peers that use a newer cluster map than this version."""
        return [peer for peer in self._moves.ahead_of(version) if self.registry.is_healthy(peer)]

    def is_settled(self) -> bool:
        """Whether every partition, including the map's own, matches the map, as far as the leaders have
        reported."""
        return all(map(self._is_settled, range(self.registry.partition_count + 1)))

    def unsettled(self) -> list[int]:
        """The partitions for which `is_settled` waits."""
        return [p for p in range(self.registry.partition_count + 1) if not self._is_settled(p)]

    def _is_settled(self, partition: int) -> bool:
        group = self.groups.get(partition)
        if group is not None and group.leadership is not None:
            return self._moves.is_settled(group)
        leader = self.leader_of(partition)
        return self._moves.is_settled_by(leader, partition, self.term_of(partition))

    def commit_index(self, partition: int) -> int:
        """The partition's commit index; 0 if it is not hosted here."""
        group = self.groups.get(partition)
        return group.commit if group is not None else 0
