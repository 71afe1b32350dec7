"""Invariants that must hold at every step, each checked at the moment it could break.

The checks see more than any node can: all disks, what is durable on each, and everything ever committed.
Each check is small and incremental, because it runs for every message.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

from allsource.cluster.consensus.messages import Append, AppendReply, Message, RequestVote, VoteReply
from allsource.cluster.membership.replica_names import node_of
from allsource.storage.model.entry import CONFIG, GAP, Configuration, Entry, Part
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.model.partition import DELETIONS, tag_of
from tests.simulation.disk import Replica, SimDisk
from tests.simulation.history import Election, History, Window
from tests.simulation.ledger import Key, Ledger, data_in
from tests.simulation.world import World


class Violation(AssertionError):
    """An invariant was violated. The message begins with the invariant's name."""

    def __init__(self, promise: str, what: str) -> None:
        super().__init__(f"{promise}: {what}")
        self.promise = promise


class Process(Protocol):
    """What the checks look at in a node."""

    name: str
    incarnation: int
    disk: SimDisk
    leading: dict[int, int]

    @property
    def hosted(self) -> tuple[int, ...]: ...

    def replica(self, partition: int) -> str:
        """The name of the node's replica."""
        ...


class CommittedLog:
    """The canonical history of a partition: every entry that was ever committed, by index."""

    __slots__ = ("durable", "entries", "ledger", "marks", "numbers", "position", "time", "versions")

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.ledger = Ledger()
        self.position = 1
        self.time = 0
        self.versions: dict[str, int] = {}
        self.numbers: dict[str, int] = {}
        """The newest number of each tag."""
        self.marks: dict[str, tuple[int, int]] = {}
        """Each mark, as `(generation, position)`."""
        self.durable = 0
        """Up to here it was seen to be durable on a majority."""


class Invariants:
    """All checks of one run. `processes` is filled in when the nodes exist."""

    def __init__(self, world: World, history: History, partitions: int) -> None:
        self.canonical = [CommittedLog() for _ in range(partitions)]
        self.processes: dict[str, Process] = {}
        self.begun: set[tuple[str, int]] = set()
        """The replicas that were created in this life of the cluster, with their partitions."""
        self.used_before: set[tuple[str, int]] = set()
        """The replicas that were created before a forced recovery (`disasters`)."""
        self.domains: Sequence[Callable[[str], str]] = ()
        """The machine and the zone of a node, if the layout is such that none needs to hold a quorum."""
        self.window = Window(history)
        self.counts: Counter[str] = Counter()
        """How often the situations that deletion adds have occurred."""
        self._explained: set[bytes] = set()
        """The records of rewritten entries and gaps that were compared with the canonical log."""
        self._gaps_received: set[tuple[str, bytes]] = set()
        self._world = world
        self._history = history
        self._leaders: dict[tuple[int, int], tuple[str, int]] = {}
        self._verified: dict[tuple[str, int], int] = {}
        """How far each node's committed log was compared with the canonical log."""
        self._remembered: list[Violation] = []
        self._offered: dict[tuple[int, int, int], Entry] = {}
        """The entries that leaders have sent, by partition, term and index. A leader writes them
        afterwards, if it can."""
        self._ended: dict[tuple[str, int], Replica] = {}
        """The disk contents of removed replicas, by (replica, partition). The data existed when it was
        acknowledged."""
        self._sent: dict[tuple[str, int], tuple[int, int]] = {}
        """`(term, index)`: the highest index sent to a node in the newest term in which it was sent
        entries."""

    @contextmanager
    def remembering(self) -> Iterator[None]:
        """Wrap code whose caller swallows exceptions, so that a violation in it is raised again later."""
        try:
            yield
        except Violation as violation:
            self._remembered.append(violation)
            raise

    def remember(self, promise: str, what: str) -> None:
        """Raise this later."""
        self._remembered.append(Violation(promise, what))

    def raise_remembered(self) -> None:
        """Raise the first violation that was swallowed."""
        if self._remembered:
            raise self._remembered[0]

    # -- copies that come and go

    def copy_begins(self, node: Process, partition: int) -> None:
        """A node creates an empty replica, which will fetch every configuration in the log."""
        name = node.replica(partition)
        if (name, partition) in self.used_before:
            raise Violation(
                "rule 41, names never repeat", f"{name} of {partition} existed before a recovery"
            )
        self.begun.add((name, partition))
        for entry in self.canonical[partition].entries:
            if entry.kind == CONFIG and name in Configuration.decode(entry.payload()).members():
                raise Violation(
                    "rule 41, names never repeat",
                    f"{name} of {partition} begins empty, and votes by entry {entry.index}",
                )
        self._verified[node.name, partition] = 0
        self._sent.pop((node.name, partition), None)

    def inherit(self, partition: int, entries: Sequence[Entry]) -> None:
        """These entries were committed in an earlier life of the cluster (`disasters`)."""
        canonical = self.canonical[partition]
        for entry in entries:
            self._extend(canonical, entry)
        canonical.durable = len(entries)

    def installed(self, node: Process, partition: int) -> None:
        """Rule 53: what a copied log counts as committed is canonical."""
        replica = node.disk.view[partition]
        self._compare(node, partition, replica.hard.commit)
        self.counts["copies with an uncommitted tail"] += replica.hard.commit < len(replica.entries)
        self.counts["copies with gaps"] += any(entry.kind == GAP for entry in replica.entries)

    def copy_ends(self, node: Process, partition: int) -> None:
        """A replica is removed."""
        self._ended[node.replica(partition), partition] = node.disk.durable[partition]

    def releasing_unwritten(self, node: Process, partition: int) -> None:
        """Rule 57: a node that cannot write releases a replica only if no quorum can count it any more."""
        replica, log = node.replica(partition), self.canonical[partition].entries
        newest = next(entry for entry in reversed(log) if entry.kind == CONFIG)
        if replica in Configuration.decode(newest.payload()).members():
            raise Violation(
                "rule 57, a full node keeps the replicas that vote",
                f"{node.name} gives up {replica} of {partition}, which votes by entry {newest.index}",
            )

    def releasing(self, node: Process, partition: int) -> None:
        """Rule 18: a node releases a replica only if, by its own log, that replica is no longer a voter."""
        committed = self._verified[node.name, partition]
        replica = node.replica(partition)
        configurations = node.disk.index[partition].configurations
        older = [one for one in configurations if one.index <= committed][-1:]
        for index, configuration in (*older, *(one for one in configurations if one.index > committed)):
            if replica in configuration.members():
                raise Violation(
                    "rule 18, a copy ends when its own log says so",
                    f"{node.name} gives up {replica} of {partition}, which votes by entry {index}",
                )

    # -- hooks of a node, in the order in which it calls them

    def node_started(self, node: Process) -> None:
        """A process starts from its disk, which must contain everything that the node ever promised."""
        for partition in node.hosted:
            replica = node.disk.view[partition]
            if replica.hard.commit > len(replica.entries):
                raise Violation(
                    "a log reaches its commit index",
                    f"{node.name} restarts partition {partition} with commit {replica.hard.commit} "
                    f"and {len(replica.entries)} entries",
                )
            self._verified[node.name, partition] = 0
            self._sent.pop((node.name, partition), None)
            self._compare(node, partition, replica.hard.commit)

    def writing(self, node: Process, writes: Sequence[PartitionWrite]) -> None:
        """Term, vote and commit never go back; nothing committed is truncated."""
        for write in writes:
            replica = node.disk.view[write.partition]
            if write.hard is not None:
                self._check_hard(node, write.partition, replica.hard, write.hard)
            if write.truncate_from is not None:
                verified = self._verified[node.name, write.partition]
                if write.truncate_from <= max(replica.hard.commit, verified):
                    raise Violation(
                        "rule 4, nothing committed is truncated",
                        f"{node.name} truncates {write.partition} from {write.truncate_from}, "
                        f"committed up to {verified}",
                    )
            for entry in write.entries:
                if entry.kind == GAP:
                    self._storing_gap(node, write, entry)
                elif entry.kind == CONFIG:
                    self._check_spread(node, entry)

    def _check_spread(self, node: Process, entry: Entry) -> None:
        """A configuration is in force once it is written. A joint quorum includes a majority of its new
        voters, and the outgoing ones were checked before."""
        voters = Configuration.decode(entry.payload()).voters
        for domain_of in self.domains:
            ((domain, votes),) = Counter(domain_of(node_of(voter)) for voter in voters).most_common(1)
            if domain and 2 * votes > len(voters):
                raise Violation(
                    "rule 47, no machine or zone holds a quorum",
                    f"{node.name} stores {entry.partition}/{entry.index}, where {domain} has {votes} of "
                    f"{', '.join(voters)}",
                )

    def _storing_gap(self, node: Process, write: PartitionWrite, gap: Entry) -> None:
        replica = node.disk.view[write.partition]
        if gap.index > (write.hard or replica.hard).commit:
            raise Violation(
                "rule 43, a gap is committed",
                f"{node.name} stores the gap {gap.partition}/{gap.index} past its commit index",
            )
        self.counts["gaps stored"] += 1
        self.counts["gaps clipped"] += (node.name, gap.record) not in self._gaps_received
        self.counts["gaps conflicting"] += write.truncate_from == gap.first_index
        self.counts["gaps on new replicas"] += node.replica(write.partition) != node.name

    def rewriting(self, node: Process, partition: int, entries: Sequence[Entry]) -> None:
        """Scavenging removes only what committed records have made obsolete (rule 43)."""
        replica = node.disk.view[partition]
        for entry in entries:
            if entry.index > replica.hard.commit:
                raise Violation(
                    "rule 43, only committed entries are rewritten",
                    f"{node.name}: {partition}/{entry.index}",
                )
            self._check_scavenged(node, entry)
            self.counts["entries rewritten"] += 1

    def count_retry(self, partition: int, first_events: Sequence[Key]) -> None:
        """A retry was recognized. `first_events` has its first event in each stream."""
        ledger = self.canonical[partition].ledger
        self.counts["retries of deleted appends"] += any(key in ledger.deleted for key in first_events)
        self.counts["retries of deletions"] += any(key[0].startswith(DELETIONS) for key in first_events)

    def receiving(self, node: Process, message: Append) -> None:
        """A leader's entries arrive. Their commit index must not commit any other entries (rule 5)."""
        key = node.name, message.partition
        told = (message.term, message.entries[-1].index if message.entries else message.prev_index)
        for entry in message.entries:
            if entry.kind == GAP:
                self._gaps_received.add((node.name, entry.record))
                self.counts["gaps sent"] += 1
        self._sent[key] = max(self._sent.get(key, (0, 0)), told)

    def sending(self, node: Process, peer: str, message: Message) -> None:
        """Rule 1: what a message says is durable at its sender."""
        if isinstance(message, AppendReply):
            self._check_append_reply(node, peer, message)
        elif isinstance(message, VoteReply):
            if message.granted and not message.pre:
                self._check_vote(node, message.partition, message.term, peer)
        elif isinstance(message, RequestVote):
            if not message.pre:
                self._check_vote(node, message.partition, message.term, node.name)
        elif isinstance(message, Append):
            self._check_term(node, message.partition, message.term, "Append")
            self._check_sole_leader(node, message.partition, message.term)
            for entry in message.entries:
                self._check_sole_entry(node, message.term, entry)
                if node.disk.has_deletions:
                    self._check_cached(node, entry)

    def _check_cached(self, node: Process, entry: Entry) -> None:
        stored = node.disk.view[entry.partition].at(entry.index)
        if stored is None or stored is entry or stored.term != entry.term:
            return
        if removed := data_in(entry) - data_in(stored):
            raise Violation("rule 43, removed data is not sent", f"{node.name} sends {sorted(removed)}")

    def _check_sole_entry(self, node: Process, term: int, entry: Entry) -> None:
        known = self._offered.setdefault((entry.partition, term, entry.index), entry)
        if known is not entry and known != entry:
            raise Violation(
                "a leader never changes its log",
                f"{node.name} sends two entries {entry.partition}/{entry.index} in term {term}",
            )

    def leads(self, node: Process, partition: int, term: int) -> None:
        """A node reports that it leads. If its disk is full, it may have sent entries long before."""
        self._check_sole_leader(node, partition, term)
        if node.leading.get(partition) != term:
            election = Election(partition, term, node.name, node.incarnation, self._world.now)
            self._history.elections.append(election)
            self._check_term(node, partition, term, "leadership")

    def _check_sole_leader(self, node: Process, partition: int, term: int) -> None:
        """Each (partition, term) has at most one leader, and only one process of that node."""
        holder = (node.name, node.incarnation)
        known = self._leaders.setdefault((partition, term), holder)
        if known != holder:
            raise Violation(
                "one leader in a term", f"{known} and {holder} lead partition {partition} in term {term}"
            )

    def follows(self, node: Process, partition: int, term: int, leader: str) -> None:
        """A node that is followed in a term is the leader of that term (rules 12 and 25)."""
        holder = self._leaders.get((partition, term))
        if holder is None or holder[0] != leader:
            raise Violation(
                "who is followed leads",
                f"{node.name} follows {leader} in term {term} of partition {partition}, led by {holder}",
            )

    def committed(self, node: Process, partition: int, commit: int, *, led: bool) -> None:
        """A commit index moved: the prefix is canonical, and durable where it must be. `led`: the node
        led the partition when it moved."""
        self._compare(node, partition, commit)
        if not led and commit > 1:  # each replica creates the first entry itself
            term, sent = self._sent.get((node.name, partition), (0, 0))
            if commit > sent:
                raise Violation(
                    "rule 5, a follower commits what was verified",
                    f"{node.name} commits {partition}/{commit}, its leader of term {term} sent {sent}",
                )
        canonical = self.canonical[partition]
        if commit > canonical.durable:
            entry = node.disk.view[partition].at(commit)
            assert entry is not None
            if entry.term > 0:  # every replica writes the same first entry, with no leader
                self._check_majority(node, partition, entry)
            canonical.durable = commit

    # -- the checks

    def _check_hard(self, node: Process, partition: int, old: HardState, new: HardState) -> None:
        back = new.term < old.term or new.commit < old.commit
        changed_vote = new.term == old.term and old.vote not in ("", new.vote)
        if back or changed_vote:
            raise Violation(
                "term, vote and commit never go back", f"{node.name}/{partition} stores {new} over {old}"
            )

    def _check_term(self, node: Process, partition: int, term: int, what: str) -> None:
        hard = node.disk.durable[partition].hard
        if hard.term < term:
            raise Violation(
                "rule 1, durability before speech",
                f"{node.name} speaks ({what}) in term {term} of partition {partition}, "
                f"its disk is in term {hard.term}",
            )

    def _check_vote(self, node: Process, partition: int, term: int, candidate: str) -> None:
        hard = node.disk.durable[partition].hard
        if hard.term < term or (hard.term == term and node_of(hard.vote) != candidate):
            raise Violation(
                "rule 1, durability before speech",
                f"{node.name} votes for {candidate} in term {term} of partition {partition}, "
                f"its disk says {hard}",
            )

    def _check_append_reply(self, node: Process, peer: str, reply: AppendReply) -> None:
        self._check_term(node, reply.partition, reply.term, "AppendReply")
        if not reply.accepted or reply.index == 0:
            return
        durable = node.disk.durable[reply.partition].at(reply.index)
        if durable is None:
            raise Violation(
                "rule 1, durability before speech",
                f"{node.name} accepts {reply.partition}/{reply.index}, its disk does not have it",
            )
        leader = self.processes[peer]
        if leader.leading.get(reply.partition) != reply.term:
            return
        sent = leader.disk.view[reply.partition].at(reply.index)
        sent = sent or self._offered.get((reply.partition, reply.term, reply.index))
        if sent is not durable and (sent is None or not _is_same(sent, durable)):
            raise Violation(
                "rule 2, an acknowledgement names what is durable",
                f"{node.name} accepts {reply.partition}/{reply.index} of term {reply.term}, "
                f"its disk has an entry of term {durable.term} there",
            )

    def _compare(self, node: Process, partition: int, commit: int) -> None:
        """The node's committed prefix equals canonical, which grows if this node is the first."""
        canonical = self.canonical[partition]
        entries = node.disk.view[partition].entries
        if commit > len(entries):
            raise Violation(
                "only what is in the log is committed",
                f"{node.name} commits {partition}/{commit} with {len(entries)} entries",
            )
        verified = self._verified[node.name, partition]
        for entry in entries[verified:commit]:
            if entry.index > len(canonical.entries) and entry.kind != GAP:
                self._extend(canonical, entry)
                continue
            known = canonical.entries[min(entry.index, len(canonical.entries)) - 1]
            if known is entry or known.record == entry.record:
                continue
            if entry.needs_deletions:
                self._check_scavenged(node, entry)
            else:
                raise Violation(
                    "one committed history",
                    f"{node.name} has an entry of term {entry.term} at {partition}/{entry.index}, "
                    f"the canonical log one of term {known.term}",
                )
        self._verified[node.name, partition] = max(verified, commit)

    def _check_scavenged(self, node: Process, entry: Entry) -> None:
        canonical = self.canonical[entry.partition]
        if entry.record in self._explained:
            return
        if why := canonical.ledger.unexplained(entry, canonical.entries):
            raise Violation(
                "one committed history, unless deleted",
                f"{node.name} holds {entry.partition}/{entry.first_index}..{entry.index}, and {why}",
            )
        self._explained.add(entry.record)

    def _extend(self, canonical: CommittedLog, entry: Entry) -> None:
        """A newly committed entry continues versions, positions, terms and time without a gap."""
        where = f"{entry.partition}/{entry.index}"
        last_term = canonical.entries[-1].term if canonical.entries else 0
        if entry.index != len(canonical.entries) + 1 or entry.term < last_term:
            raise Violation("the log is one sequence", f"{where} of term {entry.term} behind {last_term}")
        if entry.first_position != canonical.position or entry.timestamp_us < canonical.time:
            raise Violation(
                "positions are gapless, time does not go back",
                f"{where}: position {entry.first_position} for {canonical.position}, "
                f"time {entry.timestamp_us} after {canonical.time}",
            )
        for part in entry.parts:
            version = canonical.versions.get(part.stream, 0)
            if part.first_version != version + 1:
                raise Violation(
                    "versions are gapless",
                    f"{where}: {part.stream} goes from {version} to {part.first_version}",
                )
            canonical.versions[part.stream] = part.last_version
            self._count(canonical, part, where)
        for append in entry.appends:
            for name, position, generation in append.marks:
                before = canonical.marks.get(name)
                if before is not None and (generation, position) <= before:
                    raise Violation(
                        "a mark only moves on", f"{where}: {name} from {before} to {(generation, position)}"
                    )
                canonical.marks[name] = (generation, position)
        canonical.entries.append(entry)
        canonical.ledger.add(entry)
        canonical.position = entry.next_position
        canonical.time = entry.timestamp_us

    def _count(self, canonical: CommittedLog, part: Part, where: str) -> None:
        """A tag's numbers continue without a gap."""
        tag = tag_of(part.stream)
        if part.first_tag_number != (canonical.numbers.get(tag, 0) + 1 if tag else 0):
            raise Violation(
                "tag numbers are gapless",
                f"{where}: {part.stream} goes from {canonical.numbers.get(tag, 0)} "
                f"to {part.first_tag_number}",
            )
        if tag:
            canonical.numbers[tag] = part.first_tag_number + part.count - 1

    def _check_majority(self, node: Process, partition: int, entry: Entry) -> None:
        """A committed entry is durable on a majority of the voters. A newer configuration may have been
        appended since the commit was decided, so any configuration from the entry's own onwards counts."""
        configurations = node.disk.index[partition].configurations
        older = [one for one in configurations if one.index <= entry.index][-1:]
        possible = [*older, *(one for one in configurations if one.index > entry.index)]
        if not any(self._is_held(partition, entry, one.configuration) for one in possible):
            raise Violation(
                "committed means durable on a majority",
                f"{node.name} commits {partition}/{entry.index} of term {entry.term}, "
                f"which has no majority in {possible}",
            )

    def _is_held(self, partition: int, entry: Entry, configuration: Configuration) -> bool:
        holders = {voter for voter in configuration.members() if self._holds(voter, partition, entry)}
        return all(
            2 * len(holders.intersection(voters)) > len(voters)
            for voters in (configuration.voters, configuration.outgoing)
            if voters
        )

    def _holds(self, name: str, partition: int, entry: Entry) -> bool:
        node = self.processes[node_of(name)]
        is_there = partition in node.disk.durable and node.replica(partition) == name
        replica = node.disk.durable[partition] if is_there else self._ended.get((name, partition))
        held = replica.at(entry.index) if replica is not None else None
        return held is entry or (held is not None and _is_same(held, entry))


def _is_same(one: Entry, other: Entry) -> bool:
    """Whether two entries at one index are equal, or may be after scavenging (see `_check_scavenged`)."""
    if one.needs_deletions or other.needs_deletions:
        return one.term == other.term
    return one.record == other.record
