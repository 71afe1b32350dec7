"""One partition's Raft group on one node: a state machine with no I/O, clock or randomness of its own.

It implements leader election (Raft §5.2) and log replication (§5.3) as in figure 2 of Ongaro and
Ousterhout's paper, with pre-vote (thesis §9.6), leadership transfer (thesis §3.10) and CheckQuorum (thesis
§6.2). A group sends no heartbeats itself: the node's heartbeat carries one item per group, and the node's
failure detector reports when a leader is gone (`leader_down`). Rule numbers refer to RULES.md.

The central invariant: *the state that a message reports is durable before the message is sent* (rule 1).
The only exception is a leader's `Append`, which claims nothing about the leader's disk. There are thus two
outboxes: `now_out`, and `durable_out`, which the node holds back until the write is synced.

Votes name replicas (`membership.replica_names`), because a re-created replica has lost the votes of the old
one. Leaders are identified by node id.
"""

from collections.abc import Sequence

from allsource.cluster.consensus.candidacy import Candidacy
from allsource.cluster.consensus.environment import Environment
from allsource.cluster.consensus.leadership import Leadership
from allsource.cluster.consensus.log import EntryReader, RaftLog
from allsource.cluster.consensus.messages import (
    Append,
    AppendReply,
    CommitNotice,
    GroupMessage,
    GroupStatus,
    Message,
    RequestVote,
    Role,
    RoleChange,
    TimeoutNow,
    VoteReply,
)
from allsource.cluster.consensus.quorum import Ballot
from allsource.cluster.consensus.validation import (
    SURPLUS,
    ProtocolViolation,
    check_append,
    check_commit,
    check_follows,
    check_reply,
    check_term,
    check_vote,
    rest_of_gap,
    was_forced_since,
)
from allsource.cluster.membership.replica_names import node_of, replica_name
from allsource.storage.model.entry import (
    CONFIG,
    EVENTS,
    NOOP,
    Configuration,
    Entry,
    NewAppend,
    make_entry,
)
from allsource.storage.model.errors import AllsourceError, Corrupt
from allsource.storage.model.history import FOUNDED, Fork
from allsource.storage.model.log import HardState, PartitionState, PartitionWrite

NEVER = 1 << 62


class Group:
    """One replica's Raft state. An input that produces output calls `Environment.touch`, and the node then
    collects it with the `take_` methods."""

    def __init__(
        self,
        state: PartitionState,
        reader: EntryReader,
        environment: Environment,
        now: int,
        replica_generation: int = 0,
    ) -> None:
        """`replica_generation` is the number of this node's replica."""
        self.partition = state.partition
        self.node_id = environment.node_id
        self.replica_generation = replica_generation
        self.replica = replica_name(self.node_id, replica_generation)
        self.term, self.vote, self.commit = state.hard
        self.role = Role.FOLLOWER
        self.leader: str | None = None
        self.log = RaftLog(state, reader)
        self.leadership: Leadership | None = None
        self.deadline = now
        """When `tick` next has work to do."""
        self.durable_out: list[tuple[str, Message]] = []
        """Messages to hold back until the write that they depend on is synced."""
        self._environment = environment
        self._candidacy = Candidacy(self.partition, environment)
        self._ballot = Ballot(self.replica)
        self._transferred = False
        self._led_by: str | None = None
        """The leader of the current term, even if it has stepped down. No other node can lead this term."""
        self._fork_due: Fork | None = environment.config.forks_due.get(self.partition)
        """None once this replica has known a leader, which has the newest log or has logged a fork."""
        self._leader_contact_us = 0
        self._early_pre_votes: dict[str, tuple[RequestVote, int]] = {}
        """By sender, the last pre-vote request that was refused because the leader seemed alive, and
        when."""
        self._verified = 0
        """The index up to which the log is known to match that of the current term's leader (rule 5)."""
        self.durable_index = state.last_index
        self.leader_commit = self.commit
        """The highest commit index that a leader has reported. It may be past the end of this log."""
        self._complete_at = (self.term, NEVER)
        """The `(term, index)` from which `is_complete` holds. After a start, a leader must tell it."""
        self.now_out: list[tuple[str, Message]] = []
        self._saved = state.hard
        self._reported_role = RoleChange(self.partition, self.term, self.role, self.leader)
        self._reported_commit = self.commit
        self._reported_configuration: Configuration | None = None
        self._campaign_soon(now)

    def bootstrap(self, entry: Entry) -> None:
        """Start a new log with the entry that all replicas write identically. It counts as committed."""
        assert not self.log.last_index
        self.log.append(entry)
        self._advance_commit(entry.index)

    # ------------------------------------------------------------------ messages

    def step(self, sender: str, message: GroupMessage, now: int) -> None:
        """Handle one message for this partition from a peer. Raises `ProtocolViolation`."""
        if message.term > self.term:
            check_term(message.term, self.term, self.partition)
        if isinstance(message, Append):
            self._on_append(sender, message, now)
        elif isinstance(message, AppendReply):
            self._on_append_reply(sender, message, now)
        elif isinstance(message, CommitNotice):
            self._on_commit_notice(sender, message, now)
        elif isinstance(message, RequestVote):
            self._on_request_vote(sender, message, now)
        elif isinstance(message, VoteReply):
            self._on_vote_reply(sender, message, now)
        elif isinstance(message, TimeoutNow):
            self._on_timeout_now(sender, message, now)

    def beat(self, sender: str, line: GroupStatus, now: int) -> None:
        """Handle the group's item in a peer's heartbeat, which serves as the Raft heartbeat.

        It counts as contact with the leader only in the same term (rule 25). It counts as contact with a
        follower only if the follower names us as its leader (rule 35), because we may hear a node that
        cannot hear us.
        """
        check_commit(line)
        if self.leadership is not None:
            self.leadership.keeps(sender, replica_name(sender, line.replica_generation), now)
        if line.term > self.term:
            check_term(line.term, self.term, self.partition)
            if line.leader == sender:
                self._follow(line.term, sender, now)
            elif self.role is Role.LEADER:
                self._follow(line.term, None, now)  # it would reject our appends
        elif line.term == self.term:
            if line.leader == sender:
                self._on_leader_contact(sender, now)
                self._follow_commit(line.commit)
                if self._complete_at[1] == NEVER:
                    self._complete_at = (line.term, line.commit)
            elif self.leadership is not None:
                self._on_follower_heartbeat(self.leadership, sender, line, now)
            elif self.leader == sender:
                self._forget_leader(now)  # it stepped down or restarted

    def _on_follower_heartbeat(
        self, leadership: Leadership, sender: str, line: GroupStatus, now: int
    ) -> None:
        replica = replica_name(sender, line.replica_generation)
        if line.leader == self.node_id:
            leadership.record_contact(replica, now)
        if leadership.arrived(replica, line.last, now):
            self._environment.link_moved(sender, now)

    # ------------------------------------------------------------------ time

    def tick(self, now: int) -> None:
        """Handle the election timeout, or the leader's periodic checks, if the deadline has passed."""
        if now < self.deadline:
            return
        if self.leadership is not None:
            self._tick_leader(self.leadership, now)
        else:
            self._tick_follower(now)

    def _tick_leader(self, leadership: Leadership, now: int) -> None:
        config = self._environment.config
        leadership.check_pace(self.commit, now)
        if leadership.retry_silent(now):
            self._environment.touch(self.partition)
        if leadership.successor is not None and now >= leadership.transfer_deadline:
            leadership.end_transfer()
        lasts_until = leadership.quorum_lasts_until(now)
        if now >= lasts_until:
            if not self.committed_in_term:  # the same votes would elect it again and again (rule 35)
                self._candidacy.failed_to_replicate(now)
            self._follow(self.term, None, now)
        elif leadership.cannot_replicate(self.commit, now):
            self._candidacy.failed_to_replicate(now)  # heard, but not able to replicate (rule 35)
            self._follow(self.term, None, now)
        else:
            self._wake(min(now + config.suspicion_us // 4, lasts_until))

    # ------------------------------------------------------------------ election timer and peer events

    def declines_leadership(self, now: int) -> bool:
        """Whether this node declines the leadership because it recently failed to replicate as leader."""
        return self.declines_leadership_for(now) > 0

    def declines_leadership_for(self, now: int) -> int:
        """For how many more microseconds `declines_leadership` is true; 0 if it is false."""
        return self._candidacy.declines_leadership_for(now)

    def _tick_follower(self, now: int) -> None:
        if now < self._candidacy.may_campaign_us:
            self._wake(self._candidacy.may_campaign_us)
        elif not self.votes:
            self._wake(now + self._environment.config.suspicion_us)
        elif self._environment.may_campaign():
            self._campaign(now)
        else:
            self._campaign_soon(now)

    def campaign_if_alone(self, now: int) -> None:
        """At startup, let a sole voter campaign immediately: there is no leader to wait for and no vote to
        split."""
        if self.votes and not self.other_voters():
            self._wake(now)

    def leader_down(self, node: str, now: int) -> None:
        """Our own registry says that the node is down. If it was the leader, forget it (rule 12) and
        campaign in the order of our rank (rule 13)."""
        if self.leader == node and self.leadership is None:
            self._forget_leader(now)

    def _forget_leader(self, now: int) -> None:
        self.leader = None
        self._environment.touch(self.partition)
        self._campaign_by_rank(now)
        self._reconsider_pre_votes(now)

    def _reconsider_pre_votes(self, now: int) -> None:
        """Answer the successors again that noticed the loss of the leader before we did (rule 49)."""
        early, self._early_pre_votes = self._early_pre_votes, {}
        for sender, (request, at_us) in early.items():
            is_recent = now - at_us < self._environment.config.suspicion_us
            if is_recent and self._environment.reaches(sender) and self._precedes_us(sender, request):
                self._on_request_vote(sender, request, now)

    def peer_reachable(self, peer: str, now: int) -> None:
        """The peer is back: messages in flight to it may be lost, and an election may now succeed."""
        self._candidacy.peer_reachable(now)
        if self.leadership is not None:
            self.leadership.reconnected(peer)
            self._environment.touch(self.partition)
        elif self.leader is None:
            self._campaign_by_rank(now)

    def peer_keeps_none(self, peer: str, now: int) -> None:
        """The peer does not host this partition."""
        if self.leadership is not None:
            self.leadership.keeps(peer, None, now)

    def peer_left(self, peer: str, now: int) -> None:
        """The peer is no longer a member of the cluster."""
        self.peer_keeps_none(peer, now)
        self.leader_down(peer, now)

    def discount_pause(self, gap: int, now: int) -> None:
        """This process was paused for `gap` microseconds: do not count that time against peers (rule
        26)."""
        self._leader_contact_us = min(now, self._leader_contact_us + gap)
        if self.leadership is not None:
            self.leadership.discount_pause(gap, now)
        elif self.leader is not None:
            self._await_leader(now)
        else:
            self._campaign_soon(now)

    def _wake(self, when: int) -> None:
        self.deadline = when
        self._environment.wake_at(when)

    def _await_leader(self, now: int) -> None:
        self._wake(self._candidacy.if_leader_falls_silent(now))

    def _campaign_soon(self, now: int) -> None:
        self._wake(self._candidacy.soon(now))

    def _campaign_by_rank(self, now: int) -> None:
        self._wake(self._candidacy.by_rank(self.deadline, now))

    # ------------------------------------------------------------------ campaigning

    def _campaign(self, now: int, *, transferred: bool = False) -> None:
        """Start an election. It begins with a pre-vote, unless the old leader transferred the leadership to
        us."""
        self.leader = None
        self.leadership = None
        self._transferred = transferred
        if transferred:
            self._become_candidate(now)
            return
        self.role = Role.PRECANDIDATE
        self._ask_for_votes(self.term + 1, now)

    def _become_candidate(self, now: int) -> None:
        self.role = Role.CANDIDATE
        self._enter_term(self.term + 1, self.replica)
        self._ask_for_votes(self.term, now)

    def _ask_for_votes(self, term: int, now: int) -> None:
        self._ballot = Ballot(self.replica)
        self._environment.touch(self.partition)
        pre = self.role is Role.PRECANDIDATE
        self._wake(self._candidacy.soon(now) if pre else self._candidacy.after_voting(now))
        if self._ballot.is_won(self.log.configuration):
            if pre:
                self._won(now)
            else:
                # A sole voter's own vote decides, so it must be durable first (rule 1): after a crash, we
                # could otherwise forget the term and lead it twice. The vote comes back to us like a
                # peer's.
                own_vote = VoteReply(self.partition, term, True, pre, self.replica_generation)
                self.durable_out.append((self.node_id, own_vote))
                self.deadline = NEVER
            return
        last_index, last_term = self.log.last_index, self.log.last_term
        request = RequestVote(
            self.partition, term, last_index, last_term, pre, self._transferred, self.replica_generation
        )
        for peer in self.other_voters():
            self.durable_out.append((peer, request))

    @property
    def votes(self) -> bool:
        """Whether this replica is a voter in its own log, or was one before an uncommitted configuration.

        Any other replica never campaigns. A removed voter may be the only one whose log is new enough to
        commit its own removal (thesis §4.2.2); it leads until then, and then transfers the leadership.
        """
        log, replica = self.log, self.replica
        if replica in log.configuration.voters:  # the common case
            return True
        return any(
            replica in configuration.members() for configuration in log.configurations_from(self.commit)
        )

    def other_voters(self) -> list[str]:
        """The other nodes that vote in the current configuration."""
        configuration = self.log.configuration
        nodes = {node_of(replica) for replica in (*configuration.voters, *configuration.outgoing)}
        return sorted(nodes - {self.node_id})

    def _on_vote_reply(self, sender: str, reply: VoteReply, now: int) -> None:
        expected_role = Role.PRECANDIDATE if reply.pre else Role.CANDIDATE
        if not reply.granted and reply.term > self.term:
            self._follow(reply.term, None, now)
            return
        requested_term = self.term + 1 if reply.pre else self.term
        if self.role is not expected_role or (reply.granted and reply.term != requested_term):
            return
        if sender != self.node_id:
            self._environment.link_moved(sender, now)
        self._ballot.cast(replica_name(sender, reply.replica_generation), granted=reply.granted)
        if self._ballot.is_won(self.log.configuration):
            self._won(now)
        elif not reply.pre and self._ballot.is_lost(self.log.configuration):  # a pre-vote can change
            self.role = Role.FOLLOWER
            self._environment.touch(self.partition)

    def _won(self, now: int) -> None:
        if self.role is Role.PRECANDIDATE:
            self._become_candidate(now)
        else:
            self._lead(now)

    # ------------------------------------------------------------------ voting

    def _on_request_vote(self, sender: str, request: RequestVote, now: int) -> None:
        """The candidate's log decides whose vote counts, not ours (rule 39). We may not know yet that we
        are a voter, and a group that has just lost another voter would wait for us forever."""
        check_vote(request)
        if request.term < self.term or (request.pre and request.term == self.term):
            self._answer_vote(sender, request, granted=False)
            return
        if not request.transfer and self._has_live_leader(now):
            # Rule 12: a node that merely cannot hear a live leader must not depose it. A pre-vote gets a
            # rejection, so that the sender stops waiting; a real vote request must not change our term.
            if request.pre:
                self._early_pre_votes[sender] = (request, now)
                self._answer_vote(sender, request, granted=False)
            return
        if not request.pre and request.term > self.term:
            self._follow(request.term, None, now)
        current = self.log.is_current(request.last_index, request.last_term)
        candidate = replica_name(sender, request.replica_generation)
        free = request.pre or self.vote in ("", candidate)
        if current and free:
            if not request.pre:
                # A pre-candidate yields to a real candidate.
                self.role = Role.FOLLOWER
                self.vote = candidate
                self._environment.touch(self.partition)
                self._wake(self._candidacy.after_voting(now))
            elif self._precedes_us(sender, request):
                self._defer(now)
            self._answer_vote(sender, request, granted=True)
            return
        self._answer_vote(sender, request, granted=False)
        if not current and self.leader is None:
            self._wake(self._candidacy.after_outdated_candidate(self.deadline, now))  # rule 13

    def _precedes_us(self, sender: str, request: RequestVote) -> bool:
        """Whether a pre-candidate has a newer log than ours, or an earlier rank."""
        is_newer = (request.last_term, request.last_index) > (self.log.last_term, self.log.last_index)
        return is_newer or self._candidacy.ranks_after(sender)

    def _defer(self, now: int) -> None:
        """Give up our own pre-vote, or postpone it, so that the votes are not split (rule 49)."""
        if self.leader is None and self.role is not Role.CANDIDATE:
            deadline = self._candidacy.defer(now)
            if deadline is not None:
                self.role = Role.FOLLOWER
                self._wake(deadline)

    def _has_live_leader(self, now: int) -> bool:
        if self.leadership is not None:
            return now < self.leadership.quorum_lasts_until(now)
        return (
            self.leader is not None
            and now - self._leader_contact_us < self._environment.config.suspicion_us
        )

    def _answer_vote(self, sender: str, request: RequestVote, *, granted: bool) -> None:
        term = request.term if granted else self.term
        self.durable_out.append(
            (sender, VoteReply(self.partition, term, granted, request.pre, self.replica_generation))
        )
        self._environment.touch(self.partition)

    def _enter_term(self, term: int, vote: str) -> None:
        """Start a new term. The log must be verified again against its leader (rule 5)."""
        self.term = term
        self.vote = vote
        self._led_by = None
        self._verified = 0
        # An entry that the old leader sent in this same loop iteration may be truncated before it is
        # written, so its acknowledgement must not be sent (rule 1).
        self.durable_out = [(peer, m) for peer, m in self.durable_out if not _is_accepted(m)]
        self._candidacy.term_began()

    # ------------------------------------------------------------------ becoming a follower

    def _follow(self, term: int, leader: str | None, now: int) -> None:
        """Become a follower in `term`. A higher term resets the vote."""
        assert term >= self.term
        if term > self.term:
            self._enter_term(term, "")
        self.role = Role.FOLLOWER
        self.leader = leader
        self.leadership = None
        self._environment.touch(self.partition)
        if leader is None:
            self._campaign_soon(now)
        else:
            self._led_by = leader
            self._fork_due = None
            self._candidacy.leader_found()
            self._leader_contact_us = now
            self._await_leader(now)

    def _on_leader_contact(self, sender: str, now: int) -> None:
        """Record a message or heartbeat from the current term's leader. A second leader is a protocol
        violation."""
        if self._led_by not in (None, sender):
            raise ProtocolViolation(
                f"partition {self.partition}: the peer claims to lead term {self.term}, which "
                f"{self._led_by} led"
            )
        if self.leader != sender or self.role is not Role.FOLLOWER:
            self._follow(self.term, sender, now)
            return
        self._leader_contact_us = now
        if self.deadline - now < self._environment.config.suspicion_us:
            self._await_leader(now)

    def _on_timeout_now(self, sender: str, message: TimeoutNow, now: int) -> None:
        """Campaign immediately, if the sender can be this term's leader and we are a voter."""
        if message.term == self.term and self._led_by in (None, sender) and self.votes:
            self._campaign(now, transferred=True)

    # ------------------------------------------------------------------ log replication: follower

    def _on_append(self, sender: str, message: Append, now: int) -> None:
        check_append(message)
        if message.term < self.term:
            # Rule 11: tell an old leader the new term, so that it steps down. It may lead this term by now,
            # with a different log, so the reply rejects its old term and names no append (rule 34).
            self._refuse_append(sender, 0, 0, 0)
            return
        if message.term > self.term:
            self._follow(message.term, sender, now)
        self._on_leader_contact(sender, now)
        prev = message.prev_index
        if self.log.term_at(prev) != message.prev_term:
            if prev <= self.commit and not was_forced_since(message.term, self.log.last_term):
                raise ProtocolViolation(
                    f"partition {self.partition}: the peer's log has {prev}/{message.prev_term}, where a "
                    f"majority stored {prev}/{self.log.term_at(prev)}"
                )
            index, term = self.log.newest_not_above(prev, message.prev_term)
            self._refuse_append(sender, prev, index, term)
            return
        self._take(message.entries, prev)
        if self.log.deletion_index > prev:
            self._await_records(message.commit)
        last = message.entries[-1].index if message.entries else prev
        if last > self._verified:
            self._verified = last
        self._follow_commit(message.commit)
        self._accept_append(sender, last)

    def _take(self, entries: list[Entry], prev: int) -> None:
        """Keep the entries that match, truncate at the first real conflict, and append the rest (rule
        4)."""
        log, known = self.log, 0
        for entry in entries:
            if log.term_at(entry.index) != entry.term:
                break
            known += 1
        else:
            return
        conflict = max(entry.first_index, prev + 1)
        if log.term_at(conflict) == entry.term:  # we hold the beginning of a gap (rule 43)
            conflict = log.end_of_term(conflict) + 1
        if conflict <= log.last_index:
            if conflict <= self.commit:
                raise self._overwritten(entry)
            log.truncate(conflict)
            self.durable_index = min(self.durable_index, conflict - 1)
        if entry.first_index < conflict:
            entry = rest_of_gap(entry, log.last_index, log.next_position)
        check_follows(entry, log.next_position, log.last_timestamp_us)
        log.append(entry)
        for new in entries[known + 1 :]:
            log.append(new)
        self._environment.touch(self.partition)

    def _await_records(self, commit: int) -> None:
        """The leader sent entries that may be scavenged. The records that explain them are at or below its
        commit index, or precede its no-op."""
        if (self.term, commit) > self._complete_at:
            self._complete_at = (self.term, commit)

    def is_complete(self, commit: int) -> bool:
        """Whether the log up to the committed index `commit` has every record that superseded a part of it.

        A replica that catches up can hold a gap in place of a deletion record or a move of a mark, and
        still lack the later one (rule 43).
        """
        return (self.log.term_at(commit) or 0, commit) >= self._complete_at

    def _overwritten(self, entry: Entry) -> AllsourceError:
        """The error for a leader's entry in the place of a committed one. After a forced recovery that did
        not have the committed entry, this replica is unusable, as a damaged one is (rule 30)."""
        if not was_forced_since(self.term, self.log.last_term):
            return ProtocolViolation(
                f"partition {self.partition}: the append overwrites the committed entry {entry.index}"
            )
        if self.log.next_position == entry.first_position:
            return Corrupt(f"unsafe-recover on another node gave up entry {entry.index} of this replica")
        return Corrupt(
            f"{SURPLUS}, from position {entry.first_position} on. To keep them, recover the partition on"
            " this node; to discard them, give this node an empty directory: allsource cluster replace"
        )

    def _accept_append(self, sender: str, index: int) -> None:
        out = self.durable_out
        if out and out[-1][0] == sender:
            last = out[-1][1]
            if isinstance(last, AppendReply) and last.accepted and last.term == self.term:
                last.index = max(last.index, index)  # one reply to all appends of an iteration
                return
        out.append(
            (sender, AppendReply(self.partition, self.term, True, index, 0, 0, self.replica_generation))
        )
        self._environment.touch(self.partition)

    def _refuse_append(self, sender: str, prev_index: int, index: int, hint_term: int) -> None:
        reply = AppendReply(
            self.partition, self.term, False, index, hint_term, prev_index, self.replica_generation
        )
        self.durable_out.append((sender, reply))
        self._environment.touch(self.partition)

    def _on_commit_notice(self, sender: str, notice: CommitNotice, now: int) -> None:
        check_commit(notice)
        if notice.term == self.term:
            self._on_leader_contact(sender, now)
            self._follow_commit(notice.commit)

    def _follow_commit(self, commit: int) -> None:
        """Adopt the leader's commit index, up to the last index verified against its log (rule 5)."""
        if commit > self.leader_commit:
            self.leader_commit = commit
        if commit > self.commit:
            self._advance_commit(commit if commit < self._verified else self._verified)

    def _advance_commit(self, commit: int) -> None:
        if commit > self.commit:  # rule 5: it never decreases
            assert commit <= self.log.last_index
            self.commit = commit
            self._environment.touch(self.partition)

    # ------------------------------------------------------------------ log replication: leader

    def _lead(self, now: int) -> None:
        """Become the leader, and append a no-op: only an entry of this term can commit older ones (rule
        3). The first leader of a new log repeats the configuration instead, with the fork of the founding
        (rule 40). The founders cannot write that fork themselves: they may run different versions. The
        first leader of logs that may all be older copies does the same."""
        self.role = Role.LEADER
        self.leader = self._led_by = self.node_id
        self._candidacy.leader_found()
        self.leadership = Leadership(self.term, self.log, self._environment, self.replica, now)
        log, history = self.log, self._environment.config.founding_history
        fork, self._fork_due = self._fork_due, None
        if history and log.last_term == 0:
            founded = Configuration(log.configuration.voters, fork=Fork(0, history, FOUNDED))
            self._append_own(CONFIG, (), log.last_timestamp_us, founded.encode())
        elif fork is not None and fork.after == log.last_index:
            continued = log.configuration._replace(fork=fork)
            self._append_own(CONFIG, (), log.last_timestamp_us, continued.encode())
        else:
            self._append_own(NOOP, (), log.last_timestamp_us)
        self._wake(now + self._environment.config.suspicion_us // 4)

    def can_propose(self) -> bool:
        """Whether this replica leads, is not transferring the leadership, and is below the limit on
        uncommitted bytes (rule 21)."""
        leadership = self.leadership
        return (
            leadership is not None
            and leadership.successor is None
            and leadership.uncommitted_bytes < self._environment.config.uncommitted_bytes_max
        )

    def propose(self, appends: Sequence[NewAppend], timestamp_us: int) -> Entry:
        """Add one entry with these appends. The timestamp is raised to that of the last entry if
        necessary."""
        assert self.can_propose()
        return self._append_own(EVENTS, appends, max(timestamp_us, self.log.last_timestamp_us))

    def may_reconfigure(self) -> bool:
        """Whether this leader has committed an entry of its term and the current configuration, and is not
        transferring the leadership (rule 7)."""
        return (
            self.committed_in_term
            and self.commit >= self.log.configuration_index
            and self.leadership is not None
            and self.leadership.successor is None
        )

    def reconfigure(self, configuration: Configuration, now: int) -> None:
        """Append a configuration, which takes effect immediately (rule 8)."""
        assert self.leadership is not None
        assert self.may_reconfigure()
        self._append_own(CONFIG, (), self.log.last_timestamp_us, configuration.encode())
        self.leadership.follow_configuration(now)

    def _append_own(
        self, kind: int, appends: Sequence[NewAppend], timestamp_us: int, payload: bytes = b""
    ) -> Entry:
        assert self.leadership is not None
        entry = make_entry(
            partition=self.partition,
            index=self.log.last_index + 1,
            term=self.term,
            kind=kind,
            first_position=self.log.next_position,
            timestamp_us=timestamp_us,
            appends=appends,
            payload=payload,
        )
        self.log.append(entry)
        self.leadership.proposed(entry.index, len(entry.record))
        self._environment.touch(self.partition)
        return entry

    def _on_append_reply(self, sender: str, reply: AppendReply, now: int) -> None:
        if reply.term > self.term:
            self._follow(reply.term, None, now)
            return
        leadership = self.leadership
        if leadership is None or reply.term < self.term:
            return
        progress = leadership.progress.get(replica_name(sender, reply.replica_generation))
        if progress is None:
            return
        check_reply(reply, self.log.last_index)
        progress.contact_us = now
        if not reply.accepted:
            index, _ = self.log.newest_not_above(reply.index, reply.hint_term)
            before, was_empty = progress.next, progress.probes_empty
            if progress.refused(reply.prev_index, index + 1):
                if progress.next < before and not was_empty:  # a path may drop only large messages
                    self._environment.link_moved(sender, now)
                self._environment.touch(self.partition)
            return
        if progress.accepted(reply.index, now):
            self._environment.link_moved(sender, now)
            if reply.index > self.commit:
                self._try_commit(leadership, now)
        if leadership.successor == sender:
            self._send_timeout_now(leadership, now)
        if progress.next <= self.log.last_index:
            self._environment.touch(self.partition)

    def _try_commit(self, leadership: Leadership, now: int) -> None:
        commit = leadership.committable(self.durable_index)
        if commit > self.commit:
            self._candidacy.committed()
            leadership.committed(commit, now)
            self._advance_commit(commit)

    def persisted(self, term: int, index: int, now: int) -> None:
        """Our log is durable up to `index`, an entry of `term`. This is ignored if another entry has
        replaced that one (rule 2)."""
        if index > self.durable_index and self.log.term_at(index) == term:
            self.durable_index = index
            if self.leadership is not None and index > self.commit:
                self._try_commit(self.leadership, now)

    def transfer(self, successor: str, now: int) -> None:
        """Start a leadership transfer to `successor` (rule 20)."""
        leadership = self.leadership
        if leadership is not None and leadership.successor is None:
            leadership.start_transfer(successor, now)
            self._send_timeout_now(leadership, now)
            self._environment.touch(self.partition)

    def _send_timeout_now(self, leadership: Leadership, now: int) -> None:
        if leadership.successor is not None and leadership.successor_is_ready():
            leadership.told(now)
            self.now_out.append((leadership.successor, TimeoutNow(self.partition, self.term)))
            self._environment.touch(self.partition)

    # ------------------------------------------------------------------ outputs, taken by the node

    @property
    def committed_in_term(self) -> bool:
        """Whether this replica leads and has committed its term's no-op, so that `commit` is up to date
        (rule 14)."""
        return self.leadership is not None and self.commit >= self.leadership.first_index

    def inflight_bytes(self, peer: str) -> int:
        """Bytes of entries that this group has in flight to the peer."""
        return self.leadership.inflight_bytes(peer) if self.leadership is not None else 0

    def take_messages(self, now: int) -> list[tuple[str, Message]]:
        """The messages that may be sent immediately, including a leader's appends."""
        taken, self.now_out = self.now_out, []
        if self.leadership is not None:
            self.leadership.follow_configuration(now)
            taken += self.leadership.appends(self.commit, self.partition, now)
        return taken

    def take_notices(self) -> list[tuple[str, Message]]:
        """Commit notices for the followers that no append has told the commit index."""
        return self.leadership.notices(self.commit, self.partition) if self.leadership is not None else []

    def take_write(self, *, with_commit: bool) -> PartitionWrite | None:
        """The changes to store; None if there are none.

        A change of the commit index alone is written only `with_commit`. It needs no sync, because losing
        it only slows the next start a little, unless `ConsensusConfig.syncs_commits` is set.

        The exception is a commit of deletion records or gaps (rule 43). A gap is written together with a
        commit index that covers it. The entries before a deletion record leave the cache, which would
        otherwise send followers the data that scavenging has removed from storage.
        """
        saved, has_unwritten = self._saved, self.log.has_unwritten
        deletes = self.log.deletion_index > saved.commit
        hard = None
        promises = self.term != saved.term or self.vote != saved.vote
        if promises or ((with_commit or deletes) and self.commit != saved.commit):
            hard = self._saved = HardState(self.term, self.vote, self.commit)
        elif not has_unwritten:
            return None
        keep_from = self.log.last_index + 1 if self.leadership is None else self.leadership.needed_from()
        truncate_from, entries = self.log.take_write(keep_from)
        if deletes:
            self.log.evict(min(self.log.deletion_index, self.commit))
        may_be_lost = not (promises or has_unwritten or self._environment.config.syncs_commits)
        return PartitionWrite(self.partition, hard, truncate_from, entries, may_be_lost)

    @property
    def commit_is_unsaved(self) -> bool:
        """Whether the stored commit index is out of date."""
        return self.commit != self._saved.commit

    def take_change(self) -> RoleChange | None:
        """The change of role, term or leader since the last call."""
        reported = self._reported_role
        if self.term == reported.term and self.role is reported.role and self.leader == reported.leader:
            return None
        self._reported_role = RoleChange(self.partition, self.term, self.role, self.leader)
        return self._reported_role

    def take_configuration(self) -> Configuration | None:
        """The current configuration, if it changed since the last call."""
        configuration = self.log.configuration
        if configuration is self._reported_configuration:
            return None
        self._reported_configuration = configuration
        return configuration

    def take_commit(self) -> int | None:
        """The commit index if it moved since the last call."""
        if self.commit == self._reported_commit:
            return None
        self._reported_commit = self.commit
        return self.commit


def _is_accepted(message: Message) -> bool:
    return isinstance(message, AppendReply) and message.accepted
