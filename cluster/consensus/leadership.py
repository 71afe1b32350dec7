"""What only a leader has: the progress of its followers, its commit rule, and a transfer under way.

The object exists exactly as long as the leadership of one term does, so that nothing of an older
term can be mistaken for this one's. It decides and builds messages; `Group` owns the log, the term
and the outbox.

Followers are all replicas that the configuration in force names, and *guests*: replicas that it does not
name, whose nodes say in their beats that they keep them. A guest gets the log like anybody, and counts for
nothing. So a new copy catches up before it votes, and one that votes no more hears of it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from allsource.cluster.consensus.environment import ConsensusConfig, Environment
from allsource.cluster.consensus.log import RaftLog
from allsource.cluster.consensus.messages import Append, CommitNotice, Message
from allsource.cluster.consensus.progress import REPLICATE, Progress
from allsource.cluster.consensus.quorum import has_majority, stored_by_majority
from allsource.cluster.membership.replica_names import node_of

STUCK_SUSPICIONS_MAX = 10
"""So many suspicion times without a commit end a leadership although followers move: with the defaults 5 s,
when a client's request has given up too."""
SLACK_ENTRIES = 8
"""A follower that keeps up may lack so many entries beside what is under way to it: the newest wait for the
end of the turn."""


class FollowerMetrics(NamedTuple):
    """What an operator wants to know of a follower."""

    follower: str
    """The node."""
    lag: int | None
    """Entries of the leader's log that it is not known to have on its disk; None until it has
    accepted one of this leader's messages."""
    replicating: bool
    """Whether the log is streamed to it: it is reached, and the leader knows where its log agrees."""


class _Owed(NamedTuple):
    """The log up to `last_index` was not committed at `since_us`, and nothing was committed since."""

    last_index: int
    since_us: int


class Leadership:
    """One term of office in one group.

    `first_index` is the index of the term's first entry, its no-op: until that is committed, the
    leader does not know what is, and answers no linearizable read (rules 3 and 14).
    """

    def __init__(self, term: int, log: RaftLog, environment: Environment, replica: str, now: int) -> None:
        """`replica`: the one that leads."""
        self.term = term
        self.first_index = log.last_index + 1
        self.progress: dict[str, Progress] = {}
        """By replica."""
        self.successor: str | None = None
        """The node that the leadership is being handed to."""
        self.transfer_deadline = 0
        self.told_successor = False
        self.uncommitted_bytes = 0
        self._sizes: deque[tuple[int, int]] = deque()
        self._log = log
        self._replica = replica
        self._kept: dict[str, str] = {}
        """By node, the replica that it keeps, as its newest beat says."""
        self._environment = environment
        self._config: ConsensusConfig = environment.config
        self._configuration_index = -1
        self._seen_commit = -1
        self._owed: _Owed | None = None
        self._asked_us: int | None = None
        """Since when a majority owes an answer to a read round, and has answered none."""
        self.follow_configuration(now)

    # -- followers

    def follow_configuration(self, now: int) -> None:
        """Have one Progress for each other member of the configuration in force (rule 8)."""
        if self._configuration_index != self._log.configuration_index:
            self._configuration_index = self._log.configuration_index
            self._choose_followers(now)

    def keeps(self, node: str, replica: str | None, now: int) -> None:
        """By its beat, the node keeps this replica of the partition, or (None) none."""
        if self._kept.get(node) == replica:
            return
        if replica is None:
            del self._kept[node]
        else:
            self._kept[node] = replica
        self._choose_followers(now)

    def kept_by(self, node: str) -> str | None:
        """The replica that the node keeps, by its newest beat; None: it keeps none, or was not heard
        yet."""
        return self._replica if node == self._environment.node_id else self._kept.get(node)

    def _choose_followers(self, now: int) -> None:
        members = self._log.configuration.members()
        before, self.progress = self.progress, {}
        for replica in sorted({*members, *self._kept.values()}):
            node = node_of(replica)
            if node != self._environment.node_id:
                progress = before.get(replica) or Progress(node, self._log.last_index + 1, now)
                if replica in members:
                    progress.waits = self._kept.get(node, replica) != replica  # the node has another copy
                elif replica not in before:
                    progress.waits = True  # for its turn (`moves`)
                self.progress[replica] = progress

    def guests(self) -> list[Progress]:
        """The followers that the configuration in force does not name."""
        members = self._log.configuration.members()
        return [progress for replica, progress in self.progress.items() if replica not in members]

    def keeps_up(self, progress: Progress) -> bool:
        """Whether a follower is there and has the log, but for what was appended just now: it could vote at
        no cost."""
        return self._environment.reaches(progress.node) and self._has_all(progress)

    def lags(self, progress: Progress) -> bool:
        """Whether a follower is there and has still to catch up."""
        return self._environment.reaches(progress.node) and not self._has_all(progress)

    def fetches(self, progress: Progress) -> bool:
        """Whether a follower that lags lacks entries which are no longer in memory here, maybe gigabytes,
        and takes them, or will when its turn comes."""
        takes = progress.waits or progress.state == REPLICATE
        return takes and not self._log.in_memory(progress.match + 1)

    def needed_from(self) -> int:
        """The first entry that a follower may lack; the last one if none does."""
        first = self._log.last_index
        for progress in self.progress.values():
            first = min(first, progress.match + 1)
        return first

    def _has_all(self, progress: Progress) -> bool:
        """What was read from the disk for it must be on its own, for a whole partition may be under way."""
        has_old = progress.state == REPLICATE and progress.match >= progress.fetched
        return has_old and progress.next + SLACK_ENTRIES > self._log.last_index

    def heard(self, replica: str, now: int) -> None:
        """The replica answered in our term, or its node's beat says that it follows us."""
        progress = self.progress.get(replica)
        if progress is not None:
            progress.contact_us = now

    def reconnected(self, node: str) -> None:
        """A connection to the node is new: what was under way there is lost."""
        for progress in self.progress.values():
            if progress.node == node:
                progress.probe()

    def inflight_bytes(self, node: str) -> int:
        """Bytes of entries that are under way to the node."""
        return sum([p.inflight_bytes for p in self.progress.values() if p.node == node])

    def arrived(self, replica: str, last: int, now: int) -> bool:
        """By its beat, the replica's log ends at `last`. True if it grew: what we send arrives there."""
        progress = self.progress.get(replica)
        if progress is None or last <= progress.arrived:
            return False
        progress.arrived, progress.moved_us = last, now
        return True

    def followers(self) -> Iterator[FollowerMetrics]:
        """The figures of each."""
        for progress in self.progress.values():
            yield FollowerMetrics(
                progress.node,
                self._log.last_index - progress.match if progress.match else None,
                progress.state == REPLICATE and self._environment.reaches(progress.node),
            )

    def quorum_lasts_until(self, now: int) -> int:
        """CheckQuorum (rule 11): when a majority will have been silent for the suspicion time, unless
        somebody is heard."""
        contacts = {replica: progress.contact_us for replica, progress in self.progress.items()}
        contacts[self._replica] = now
        return stored_by_majority(self._log.configuration, contacts) + self._config.suspicion_us

    def cannot_replicate(self, commit: int, now: int) -> bool:
        """Rule 35: whether entries or reads have waited in vain for a suspicion time, or would, if there
        were any: a lane that nothing is under way on shows by echoes that it carries. To be asked often.

        Being heard is not enough: beats have a connection of their own, and the one that carries
        entries, and the questions of reads, may hang while they pass. But who is merely slow is not
        deposed, for its successor would be as slow: a voter whose log grows (acknowledged, or only
        arrived and waiting for its disk, for whatever group) or that answers reads counts as reached.
        When even so nothing is committed, or no read confirmed, for many suspicion times, somebody
        else may try.
        """
        return (
            self._reaches_no_majority(now)
            or self._entries_wait_in_vain(commit, now)
            or self._reads_wait_in_vain(now)
        )

    def _reaches_no_majority(self, now: int) -> bool:
        """Whether a majority lives, as far as this node can know, and what is sent to it does not arrive.
        Where none lives, CheckQuorum is the one to judge."""
        environment, configuration = self._environment, self._log.configuration
        if not environment.has_lanes_in_doubt():
            return False
        living = [replica for replica, p in self.progress.items() if environment.reaches(p.node)]
        reached = [replica for replica in living if environment.lane_carries(node_of(replica), now)]
        return (
            len(reached) < len(living)
            and has_majority(configuration, (self._replica, *living))
            and not has_majority(configuration, (self._replica, *reached))
        )

    def _entries_wait_in_vain(self, commit: int, now: int) -> bool:
        if commit != self._seen_commit or self._owed is None:
            self._seen_commit = commit
            last = self._log.last_index
            self._owed = _Owed(last, now) if commit < last else None
            return False
        owed, since = self._owed
        if now - since < self._config.suspicion_us:
            return False
        arrived = {
            replica
            for replica, progress in self.progress.items()
            if max(progress.match, progress.arrived) >= owed  # it may wait for the disk there
        }
        return self._waits_in_vain(since, arrived, now)

    def _reads_wait_in_vain(self, now: int) -> bool:
        since = self._asked_us
        if since is None or now - since < self._config.suspicion_us:
            return False
        return self._waits_in_vain(since, set(), now)

    def _waits_in_vain(self, since: int, arrived: set[str], now: int) -> bool:
        """Whether what has waited since then for a majority is to be given up. `arrived`: the replicas that
        it has come to; it is coming to those whose lane moves."""
        moves, configuration = self._environment.lane_moves, self._log.configuration
        reached = {r for r, progress in self.progress.items() if r in arrived or moves(progress.node, now)}
        if has_majority(configuration, {self._replica, *reached}):
            is_alone = configuration.members() == (self._replica,)
            return now - since >= STUCK_SUSPICIONS_MAX * self._config.suspicion_us and not is_alone
        return True

    def asked(self, now: int) -> int:
        """A read round asks for the majority's word. Since when it has been asked for in vain."""
        if self._asked_us is None:
            self._asked_us = now
        return self._asked_us

    def answered(self, now: int, *, more: bool) -> None:
        """A majority confirmed a read round of this leadership. `more`: another one is under way."""
        self._asked_us = now if more else None

    def forgive(self, gap: int, now: int) -> None:
        """This process slept for `gap`: the silence of that time was ours, not theirs (rule 26)."""
        for progress in self.progress.values():
            progress.forgive(gap, now)
        if self._owed is not None:
            self._owed = _Owed(self._owed.last_index, min(now, self._owed.since_us + gap))
        if self._asked_us is not None:
            self._asked_us = min(now, self._asked_us + gap)
        self.transfer_deadline = min(now + self._config.suspicion_us, self.transfer_deadline + gap)

    # -- committing

    def committable(self, durable: int) -> int:
        """The index that may be committed: stored by a majority, and of our own term (rule 3).

        `durable`: the last index that this node's own disk has; it votes like any other (rule 1).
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
        """Everything up to `index` is committed, which is news."""
        sizes = self._sizes
        while sizes and sizes[0][0] <= index:
            self.uncommitted_bytes -= sizes.popleft()[1]
        self._transfer_moved(now)

    # -- sending

    def appends(self, commit: int, partition: int, now: int) -> list[tuple[str, Message]]:
        """All that may be sent now, `(peer, message)`, as far as every follower's window allows."""
        found: list[tuple[str, Message]] = []
        config, last = self._config, self._log.last_index
        for progress in self.progress.values():
            while (
                (progress.next <= last or progress.state != REPLICATE)
                and progress.may_send(config.inflight_messages_max, config.inflight_bytes_max)
                and self._environment.reaches(progress.node)
                and (message := self._append_to(progress, commit, partition, now)) is not None
            ):
                found.append((progress.node, message))
        return found

    def _append_to(self, progress: Progress, commit: int, partition: int, now: int) -> Append | None:
        """The next message to a follower. What is no longer in memory passes from the disk to the wire
        as it is: its records are checked, not decoded, here."""
        log = self._log
        first, last = progress.next, log.last_index
        from_disk = first <= last and not log.in_memory(first)
        if from_disk and progress.inflight_bytes >= self._config.catch_up_inflight_bytes_max:
            return None
        # Small messages are not worth the look at all groups.
        is_large = from_disk or progress.inflight_bytes + log.size_at(first) > self._config.append_bytes_max
        if is_large and not self._environment.has_room(progress.node, partition, from_disk=from_disk):
            return None
        if not self._environment.may_send(partition, now, from_disk=from_disk):
            return None
        prev_term = log.term_at(first - 1)
        assert prev_term is not None, "a follower's next index is never past the log's end + 1"
        size, last_sent = 0, first - 1
        if from_disk:
            entries, records = [], log.records(first, last, self._config.append_bytes_max)
            size = sum(map(len, records))
            progress.fetched = last_sent = last_sent + len(records)
        else:
            entries, records = log.slice(first, last, self._config.append_bytes_max), []
            for entry in entries:
                size += len(entry.record)
                last_sent = entry.index
        self._environment.sent(size, from_disk=from_disk)
        progress.commit_sent = commit
        progress.sent(last_sent, size, now)
        return Append(partition, self.term, first - 1, prev_term, commit, entries, records)

    def notices(self, commit: int, partition: int) -> list[tuple[str, Message]]:
        """Notices of the commit index, for followers that no append has told of it."""
        notices: list[tuple[str, Message]] = []
        for progress in self.progress.values():
            if progress.commit_sent < commit and self._environment.reaches(progress.node):
                progress.commit_sent = commit
                notices.append((progress.node, CommitNotice(partition, self.term, commit)))
        return notices

    def retry_silent(self, now: int) -> bool:
        """Probe again where a message was lost (a connection may take some with it). True if any."""
        oldest = now - self._config.suspicion_us // 2
        found = False
        for progress in self.progress.values():
            since = progress.silent_since()
            if since is None or since > oldest:
                continue
            if since + self._environment.transit_us(progress.node) <= oldest:  # else it may be on its way
                progress.probe()
                found = True
        return found

    # -- handing over (Ongaro's thesis §3.10, rule 20)

    def start_transfer(self, successor: str, now: int) -> None:
        """Stop proposing; as soon as the successor has everything, `Group` tells it to stand.

        It is given up when it has not moved for a suspicion time. It moves with each commit of what was
        proposed before: that has an end, and what would be proposed now would wait for it too. And it moves
        when the successor is told, whose election needs its time (rule 13): whatever is proposed during it
        makes the successor's log the shorter one, and its election vain.
        """
        self.successor = successor
        self.told_successor = False
        self._transfer_moved(now)

    def told(self, now: int) -> None:
        """The successor has everything, and was told to stand."""
        self.told_successor = True
        self._transfer_moved(now)

    def _transfer_moved(self, now: int) -> None:
        self.transfer_deadline = now + self._config.suspicion_us

    def end_transfer(self) -> None:
        """It did not happen in time: propose again."""
        self.successor = None
        self.told_successor = False

    def successor_is_ready(self) -> bool:
        """Whether the successor should be told now."""
        if self.successor is None or self.told_successor:
            return False
        progress = self.voter_at(self.successor)
        return progress is not None and progress.match == self._log.last_index

    def voter_at(self, node: str) -> Progress | None:
        """The progress of the node's replica, if that votes (and goes on doing so)."""
        for replica in self._log.configuration.voters:
            if node_of(replica) == node:
                return self.progress.get(replica)
        return None

    def best_successor(self, candidates: tuple[str, ...]) -> str | None:
        """The first of these nodes whose replica votes and lacks least of the log."""
        match = {node: progress.match for node in candidates if (progress := self.voter_at(node))}
        return max(match, key=match.__getitem__, default=None)
