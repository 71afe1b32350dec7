"""Leader state: the progress of each follower, the commit rule, and a leadership transfer.

A `Leadership` lives for exactly one term, so state from an older term cannot be mistaken for current. It
makes decisions and builds messages; `Group` owns the log, the term and the outbox.

The followers are the replicas in the current configuration, plus *non-voters*: replicas that are not in the
configuration but that their nodes report in heartbeats. A non-voter receives the log and counts toward no
quorum. Unlike a learner in etcd-io/raft, it needs no configuration entry. This lets a new replica catch up
before it votes, and lets a removed voter learn of its removal.
"""

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from allsource.cluster.consensus.environment import ConsensusConfig, Environment
from allsource.cluster.consensus.log import RaftLog
from allsource.cluster.consensus.messages import Append, CommitNotice, Message
from allsource.cluster.consensus.progress import REPLICATE, Progress
from allsource.cluster.consensus.quorum import has_majority, stored_by_majority
from allsource.cluster.membership.replica_names import node_of
from allsource.storage.model.entry import indexes_of

STUCK_SUSPICIONS_MAX = 10
"""A leader steps down after this many suspicion timeouts without a commit, even if followers make progress.
With the defaults that is 5 s, by which time a client's request has timed out too."""
SLACK_ENTRIES = 8
"""A follower counts as caught up with this many entries still unsent: the newest entries wait for the end
of the loop iteration."""


class FollowerMetrics(NamedTuple):
    """The replication status of one follower, for operators."""

    follower: str
    """The follower's node id."""
    lag: int | None
    """The number of the leader's entries that the follower is not known to have on disk; None until it has
    accepted a message from this leader."""
    replicating: bool
    """Whether the log is being streamed to it: it is reachable, and the leader knows where their logs
    match."""


class _CommitStall(NamedTuple):
    """At `since_us` the log up to `last_index` was uncommitted, and nothing has been committed since."""

    last_index: int
    since_us: int


class Leadership:
    """The state of one group's leader during one term.

    `first_index` is the index of the term's first entry, the no-op. Until that entry is committed, the
    leader does not know the true commit index and serves no linearizable read (rules 3 and 14).
    """

    def __init__(self, term: int, log: RaftLog, environment: Environment, replica: str, now: int) -> None:
        """`replica` is the leader's own replica name."""
        self.term = term
        self.began_us = now
        self.first_index = log.last_index + 1
        self.progress: dict[str, Progress] = {}
        """By replica."""
        self.successor: str | None = None
        """The target node of the leadership transfer in progress."""
        self.transfer_deadline = 0
        self.timeout_now_sent = False
        self.uncommitted_bytes = 0
        self._sizes: deque[tuple[int, int]] = deque()
        self._log = log
        self._replica = replica
        self._kept: dict[str, str] = {}
        """By node, the replica that its newest heartbeat reports."""
        self._environment = environment
        self._config: ConsensusConfig = environment.config
        self._configuration_index = -1
        self._seen_commit = -1
        self._commit_stall: _CommitStall | None = None
        self._asked_us: int | None = None
        """Since when read rounds have waited for a majority without any being confirmed."""
        self.follow_configuration(now)

    # -- followers

    def follow_configuration(self, now: int) -> None:
        """Keep one Progress for each other member of the current configuration (rule 8)."""
        if self._configuration_index != self._log.configuration_index:
            self._configuration_index = self._log.configuration_index
            self._choose_followers(now)

    def keeps(self, node: str, replica: str | None, now: int) -> None:
        """Record which replica of the partition the node's heartbeat reports; None if it hosts none."""
        if self._kept.get(node) == replica:
            return
        if replica is None:
            del self._kept[node]
        else:
            self._kept[node] = replica
        self._choose_followers(now)

    def kept_by(self, node: str) -> str | None:
        """The replica that the node's newest heartbeat reports; None if it hosts none or has not been heard
        yet."""
        return self._replica if node == self._environment.node_id else self._kept.get(node)

    def hosts_voter(self, node: str) -> bool:
        """Whether the replica that the node reports is a voter."""
        return self.kept_by(node) in self._log.configuration.voters

    def _choose_followers(self, now: int) -> None:
        members = self._log.configuration.members()
        before, self.progress = self.progress, {}
        for replica in sorted({*members, *self._kept.values()}):
            node = node_of(replica)
            if node != self._environment.node_id:
                progress = before.get(replica) or Progress(node, self._log.last_index + 1, now)
                if replica in members:
                    # the node hosts another replica
                    progress.waits = self._kept.get(node, replica) != replica
                elif replica not in before:
                    progress.waits = True  # until `Reassignments` lets it catch up
                self.progress[replica] = progress

    def non_voters(self) -> list[Progress]:
        """The non-voters: followers that are not in the current configuration."""
        members = self._log.configuration.members()
        return [progress for replica, progress in self.progress.items() if replica not in members]

    def keeps_up(self, progress: Progress) -> bool:
        """Whether a follower is reachable and lacks only the newest entries, so that it could vote without
        delaying commits."""
        return self._environment.reaches(progress.node) and self._has_all(progress)

    def check_pace(self, commit: int, now: int) -> None:
        """Update `Progress.keeps_pace` of each follower. Call this often."""
        for progress in self.progress.values():
            progress.check_pace(commit, self._config.suspicion_us, now)

    def lags(self, progress: Progress) -> bool:
        """Whether a follower is reachable and has not caught up."""
        return self._environment.reaches(progress.node) and not self._has_all(progress)

    def fetches(self, progress: Progress) -> bool:
        """Whether a lagging follower needs entries from disk, possibly gigabytes, and is receiving them or
        waiting to."""
        takes = progress.waits or progress.state == REPLICATE
        return takes and not self._log.in_memory(progress.match + 1)

    def needed_from(self) -> int:
        """The first entry that a follower may lack; the last one if none does."""
        first = self._log.last_index
        for progress in self.progress.values():
            first = min(first, progress.match + 1)
        return first

    def _has_all(self, progress: Progress) -> bool:
        """Entries read from disk must be acknowledged, not just sent: a whole partition may be in
        flight."""
        has_old = progress.state == REPLICATE and progress.match >= progress.fetched
        return has_old and progress.next + SLACK_ENTRIES > self._log.last_index

    def record_contact(self, replica: str, now: int) -> None:
        """The replica responded in our term, or its node's heartbeat says that it follows us."""
        progress = self.progress.get(replica)
        if progress is not None:
            progress.contact_us = now

    def reconnected(self, node: str) -> None:
        """The node was silent or its connection is new, so the messages in flight may be lost."""
        for progress in self.progress.values():
            if progress.node == node:
                progress.probe()

    def inflight_bytes(self, node: str) -> int:
        """Bytes of entries in flight to the node."""
        return sum([p.inflight_bytes for p in self.progress.values() if p.node == node])

    def arrived(self, replica: str, last: int, now: int) -> bool:
        """Record the replica's last index from its heartbeat. True if the log grew, which shows that our
        entries arrive."""
        progress = self.progress.get(replica)
        if progress is None or last <= progress.arrived:
            return False
        progress.arrived, progress.moved_us = last, now
        return True

    def followers(self) -> Iterator[FollowerMetrics]:
        """The status of each voter, and of each non-voter that receives the log. No quorum needs the other
        non-voters: they wait for their turn or for disk space, or their node is down."""
        members = self._log.configuration.members()
        for replica, progress in self.progress.items():
            is_replicating = progress.state == REPLICATE and self._environment.reaches(progress.node)
            if is_replicating or replica in members:
                lag = self._log.last_index - progress.match if progress.match else None
                yield FollowerMetrics(progress.node, lag, is_replicating)

    def quorum_lasts_until(self, now: int) -> int:
        """CheckQuorum (rule 11): the time at which a majority will have been silent for the suspicion
        timeout, unless more is heard."""
        contacts = {replica: progress.contact_us for replica, progress in self.progress.items()}
        contacts[self._replica] = now
        return stored_by_majority(self._log.configuration, contacts) + self._config.suspicion_us

    def cannot_replicate(self, commit: int, now: int) -> bool:
        """Whether the leader should step down because it cannot replicate (rule 35). Call this often.

        It is true if entries or reads have made no progress for a suspicion timeout, or if echoes on idle
        connections show that they would make none. Heartbeats prove nothing here: they have their own
        connection, and the one for entries and read rounds can hang while they arrive.

        A slow leader is not deposed, because its successor would be as slow. A voter counts as reached if
        it answers read rounds, or if its log grows in any group, even by entries that are not synced yet.
        If there is still no commit or confirmed read after many suspicion timeouts, the leader steps down
        so that another node can try.
        """
        return (
            self._reaches_no_majority(now)
            or self._entries_are_stalled(commit, now)
            or self._reads_are_stalled(now)
        )

    def _reaches_no_majority(self, now: int) -> bool:
        """Whether a majority appears alive but our messages do not reach it. If no majority is alive,
        CheckQuorum decides."""
        environment, configuration = self._environment, self._log.configuration
        if not environment.has_links_in_doubt():
            return False
        living = [replica for replica, p in self.progress.items() if environment.reaches(p.node)]
        reached = [replica for replica in living if environment.link_carries(node_of(replica), now)]
        return (
            len(reached) < len(living)
            and has_majority(configuration, (self._replica, *living))
            and not has_majority(configuration, (self._replica, *reached))
        )

    def _entries_are_stalled(self, commit: int, now: int) -> bool:
        if commit != self._seen_commit or self._commit_stall is None:
            self._seen_commit = commit
            last = self._log.last_index
            self._commit_stall = _CommitStall(last, now) if commit < last else None
            return False
        owed, since = self._commit_stall
        if now - since < self._config.suspicion_us:
            return False
        arrived = {
            replica
            for replica, progress in self.progress.items()
            if max(progress.match, progress.arrived) >= owed  # perhaps not synced there yet
        }
        return self._is_stalled(since, arrived, now)

    def _reads_are_stalled(self, now: int) -> bool:
        since = self._asked_us
        if since is None or now - since < self._config.suspicion_us:
            return False
        return self._is_stalled(since, set(), now)

    def _is_stalled(self, since: int, arrived: set[str], now: int) -> bool:
        """Whether to give up on work that has waited for a majority since `since`. `arrived` holds the
        replicas that have received it; a replica whose link makes progress counts too."""
        moves, configuration = self._environment.link_moves, self._log.configuration
        reached = {r for r, progress in self.progress.items() if r in arrived or moves(progress.node, now)}
        if has_majority(configuration, {self._replica, *reached}):
            is_alone = configuration.members() == (self._replica,)
            return now - since >= STUCK_SUSPICIONS_MAX * self._config.suspicion_us and not is_alone
        return True

    def read_round_sent(self, now: int) -> int:
        """Record that a read round was sent. Returns the time since which rounds have gone unconfirmed."""
        if self._asked_us is None:
            self._asked_us = now
        return self._asked_us

    def answered(self, now: int, *, more: bool) -> None:
        """A majority confirmed a read round of this term. `more`: another round is in flight."""
        self._asked_us = now if more else None

    def discount_pause(self, gap: int, now: int) -> None:
        """This process was paused for `gap`: do not count that time as the followers' silence (rule 26)."""
        for progress in self.progress.values():
            progress.discount_pause(gap, now)
        if self._commit_stall is not None:
            self._commit_stall = _CommitStall(
                self._commit_stall.last_index, min(now, self._commit_stall.since_us + gap)
            )
        if self._asked_us is not None:
            self._asked_us = min(now, self._asked_us + gap)
        self.transfer_deadline = min(now + self._config.suspicion_us, self.transfer_deadline + gap)

    # -- committing

    def committable(self, durable: int) -> int:
        """The highest index that may be committed: stored by a majority, and of our own term (rule 3).

        `durable` is the last index on this node's disk. The leader counts only what it has synced, like any
        other voter (rule 1).
        """
        match = {self._replica: durable}
        for replica, progress in self.progress.items():
            match[replica] = progress.match
        index = stored_by_majority(self._log.configuration, match)
        return index if self._log.term_at(index) == self.term else 0

    def proposed(self, index: int, size: int) -> None:
        """An entry of `size` bytes was appended and is not committed yet."""
        self._sizes.append((index, size))
        self.uncommitted_bytes += size

    def committed(self, index: int, now: int) -> None:
        """The commit index has advanced to `index`."""
        sizes = self._sizes
        while sizes and sizes[0][0] <= index:
            self.uncommitted_bytes -= sizes.popleft()[1]
        self._transfer_moved(now)

    # -- sending

    def appends(self, commit: int, partition: int, now: int) -> list[tuple[str, Message]]:
        """The appends that the followers' windows allow now, as `(peer, message)`."""
        messages: list[tuple[str, Message]] = []
        config, last = self._config, self._log.last_index
        for progress in self.progress.values():
            while (
                (progress.next <= last or progress.state != REPLICATE)
                and progress.may_send(config.inflight_messages_max, config.inflight_bytes_max)
                and self._environment.reaches(progress.node)
                and (message := self._append_to(progress, commit, partition, now)) is not None
            ):
                messages.append((progress.node, message))
        return messages

    def _append_to(self, progress: Progress, commit: int, partition: int, now: int) -> Append | None:
        """The next append for a follower. Entries that are no longer in memory go from disk to the wire as
        raw records: they are checked here, but not decoded."""
        log = self._log
        first, last = progress.next, log.last_index
        prev_term = log.term_at(first - 1)
        assert prev_term is not None, "a follower's next index is never past the log's end + 1"
        if progress.probes_empty:
            progress.sent(first - 1, 0, now)
            return Append(partition, self.term, first - 1, prev_term, commit, [])
        from_disk = first <= last and not log.in_memory(first)
        if from_disk and progress.inflight_bytes >= self._config.catch_up_inflight_bytes_max:
            return None
        # Small messages skip `has_room`, which scans all groups.
        is_large = from_disk or progress.inflight_bytes + log.size_at(first) > self._config.append_bytes_max
        if is_large and not self._environment.has_room(progress.node, partition, from_disk=from_disk):
            return None
        is_urgent = from_disk and self._quorum_awaits(progress)
        if not self._environment.may_send(partition, now, from_disk=from_disk, is_urgent=is_urgent):
            return None
        size, last_sent = 0, first - 1
        if from_disk:
            if not self._environment.may_read(partition, now):
                return None
            entries, records = [], log.records(first, last, self._config.append_bytes_max)
            size = sum(map(len, records))
            progress.fetched = last_sent = indexes_of(records[-1])[1]
        else:
            entries, records = log.slice(first, last, self._config.append_bytes_max), []
            for entry in entries:
                size += len(entry.record)
                last_sent = entry.index
        self._environment.sent(size, from_disk=from_disk, is_urgent=is_urgent)
        progress.commit_sent = commit
        progress.sent(last_sent, size, now)
        return Append(partition, self.term, first - 1, prev_term, commit, entries, records)

    def _quorum_awaits(self, progress: Progress) -> bool:
        """Whether this is a voter, and the voters that need nothing from the disk are no majority."""
        log, current = self._log, [self._replica]
        for replica, each in self.progress.items():
            is_recent = each.match == log.last_index or log.in_memory(each.match + 1)
            if is_recent and each.state == REPLICATE and self._environment.reaches(each.node):
                current.append(replica)
        return not has_majority(log.configuration, current) and progress not in self.non_voters()

    def notices(self, commit: int, partition: int) -> list[tuple[str, Message]]:
        """Commit notices for the followers that no append has told the commit index."""
        notices: list[tuple[str, Message]] = []
        for progress in self.progress.values():
            if progress.commit_sent < commit and self._environment.reaches(progress.node):
                progress.commit_sent = commit
                notices.append((progress.node, CommitNotice(partition, self.term, commit)))
        return notices

    def retry_silent(self, now: int) -> bool:
        """Probe again the followers to which a message seems lost, as happens when a connection breaks.
        True if there were any."""
        oldest = now - self._config.suspicion_us // 2
        has_retried = False
        for progress in self.progress.values():
            since = progress.silent_since()
            if since is None or since > oldest:
                continue
            if since + self._environment.transit_us(progress.node) <= oldest:  # or still in flight
                progress.probe()
                has_retried = True
        return has_retried

    # -- leadership transfer (thesis §3.10, rule 20)

    def start_transfer(self, successor: str, now: int) -> None:
        """Stop proposing. `Group` sends TimeoutNow as soon as the successor has the whole log.

        The transfer is aborted after a suspicion timeout without progress. Each commit of an earlier
        proposal is progress: there are finitely many, and a new proposal would have to wait for them
        anyway. Sending TimeoutNow is progress too, because the election takes time (rule 13), and an entry
        proposed during it would leave the successor with the shorter log and make it lose.
        """
        self.successor = successor
        self.timeout_now_sent = False
        self._transfer_moved(now)

    def told(self, now: int) -> None:
        """The successor has the whole log and was sent TimeoutNow."""
        self.timeout_now_sent = True
        self._transfer_moved(now)

    def _transfer_moved(self, now: int) -> None:
        self.transfer_deadline = now + self._config.suspicion_us

    def end_transfer(self) -> None:
        """Abort a transfer that timed out, and accept proposals again."""
        self.successor = None
        self.timeout_now_sent = False

    def successor_is_ready(self) -> bool:
        """Whether to send the successor TimeoutNow now."""
        if self.successor is None or self.timeout_now_sent:
            return False
        progress = self.voter_at(self.successor)
        return progress is not None and progress.match == self._log.last_index

    def voter_at(self, node: str) -> Progress | None:
        """The progress of the node's replica, if it is a voter and not an outgoing one."""
        for replica in self._log.configuration.voters:
            if node_of(replica) == node:
                return self.progress.get(replica)
        return None

    def best_successor(self, candidates: tuple[str, ...]) -> str | None:
        """The voter with the longest log among these nodes; the first of them on a tie."""
        match = {node: progress.match for node in candidates if (progress := self.voter_at(node))}
        return max(match, key=match.__getitem__, default=None)
