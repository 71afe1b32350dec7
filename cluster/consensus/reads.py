"""Linearizable reads: ReadIndex (Raft §8; thesis §6.4) for all groups of a node at once.

A leader may serve a read at its commit index once a majority has confirmed, after the read arrived, that it
is still the leader. One *round* of messages asks for that confirmation for every group with waiting reads.
No clock-based lease is used (rule 14). Every attempt has its own round number, so an old reply cannot
confirm a newer read (etcd #20418). This also holds across restarts: round numbers start at `incarnation <<
32`, and a reply names the term that it confirms (rule 34).

While rounds follow each other closely, a round is *thrifty*: it asks only the peers that completed the last
one, which halves the messages among three replicas. If they do not reply within `THRIFTY_US`, the next
attempt asks all voters.

Invariant: a read is confirmed only by a majority of its group's voters that were in the leader's term after
the read arrived, and it sees at least the commit index from when its round began.
"""

import heapq
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import NamedTuple

from msgspec import field

from allsource.cluster.consensus.group import NEVER, Group
from allsource.cluster.consensus.messages import Message, ReadResult, ReadRound, ReadRoundReply
from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.membership.replica_names import node_of, replica_name
from allsource.storage.model.entry import Configuration
from allsource.storage.model.structs import NativeStruct

ROUNDS_MAX = 2
"""The most rounds in flight, not counting old ones. Reads that arrive meanwhile share the next round."""
OLD_AFTER_TRIP_PART = 4
"""On a long link, a round is old after this part of a round trip. No read waits longer for its round."""

THRIFTY_US = 10_000
"""The timeout of a thrifty round, and the most time since the start of the round whose peers it asks."""
ASK_ALL_EVERY = 32
"""Every so many rounds ask all voters, to find the fastest peers again."""

INCARNATION_SHIFT = 32
"""Each start of a node has 2**32 round numbers of its own."""


class _Read(NativeStruct):
    """A waiting read. It must see `index`: the greater of its own minimum and its round's commit index."""

    context: object
    index: int


class _AwaitingCommit(NamedTuple):
    """A confirmed read that waits for a higher commit index. Sorts by that index."""

    must_see: int
    arrival: int
    read: _Read


class _Share(NativeStruct):
    """One group's part of a round."""

    term: int
    reads: list[_Read]
    agreed: set[str]
    """The replicas that have confirmed."""


class _Round(NativeStruct):
    """One request for confirmation, and the replies so far. It is retried after `timeout_us`."""

    number: int
    sent_us: int
    timeout_us: int
    shares: dict[int, _Share] = field(default_factory=dict)
    replied: tuple[str, ...] = ()


class ReadRounds:
    """The waiting reads of one node, in three queues: waiting for a round, in a round, and confirmed but
    waiting for a commit."""

    def __init__(self, groups: Mapping[int, Group], retry_us: int, incarnation: int) -> None:
        """`retry_us` is the shortest timeout of a first attempt. `incarnation` counts this node's starts,
        and must differ for each of its processes."""
        self._groups = groups
        self._retry_us = retry_us
        self._timeout_us = retry_us
        self._old_after_us = retry_us
        self._opens_us = NEVER
        """When the reads that found too many rounds in flight can begin theirs at the latest."""
        self._waiting: dict[int, list[_Read]] = {}
        self._rounds: dict[int, _Round] = {}
        self._confirmed: dict[int, list[_AwaitingCommit]] = {}
        """A heap per partition, so that a commit touches only the reads that it releases."""
        self._early = 0
        self._last_number = incarnation << INCARNATION_SHIFT
        self._results: list[ReadResult] = []
        self._fastest: tuple[str, ...] = ()
        """The peers whose replies completed a round most recently."""
        self._thrifty_until_us = 0

    def allow_for(self, round_trip_us: int) -> None:
        """Adapt the timing of rounds to the longest round trip to a peer."""
        self._timeout_us = max(self._retry_us, round_trip_us * 3 // 2)
        self._old_after_us = self._retry_us
        if round_trip_us > THRIFTY_US:
            self._old_after_us = min(self._retry_us, max(THRIFTY_US, round_trip_us // OLD_AFTER_TRIP_PART))

    def ask(self, partition: int, context: object, min_index: int) -> None:
        """Queue a read. It is rejected immediately if this node is not the leader."""
        group = self._groups.get(partition)
        if group is None or group.leadership is None:
            self._results.append(ReadResult(context, partition, 0, False))
        else:
            self._waiting.setdefault(partition, []).append(_Read(context, min_index))

    def lost(self, partition: int) -> None:
        """The group's role or term changed: reject the reads that were waiting for it."""
        refused = self._waiting.pop(partition, [])
        refused += [read for _, _, read in self._confirmed.pop(partition, [])]
        for round_ in self._rounds.values():
            share = round_.shares.pop(partition, None)
            if share is not None:
                refused += share.reads
        self._results += [ReadResult(read.context, partition, 0, False) for read in refused]
        self._drop_empty_rounds()

    @property
    def has_work(self) -> bool:
        """Whether reads are waiting for a round, or results for `take_results`."""
        return bool(self._waiting or self._results)

    def begin(self, now: int) -> list[tuple[str, Message]]:
        """Start a round for the waiting reads, if the limit allows one. Returns `(peer, request)` pairs."""
        if not self._waiting or self._is_full(now):
            return []
        round_ = _Round(self._last_number + 1, now, self._timeout_us)
        may_be_thrifty = now < self._thrifty_until_us and round_.number % ASK_ALL_EVERY != 0
        fastest = self._fastest if may_be_thrifty else ()
        is_thrifty = False
        questions: dict[str, list[tuple[int, int]]] = {}
        for partition in list(self._waiting):
            group = self._groups[partition]
            if group.leadership is None or not group.committed_in_term:
                continue
            reads = self._waiting.pop(partition)
            for read in reads:
                read.index = max(read.index, group.commit)
            share = _Share(group.term, reads, {group.replica})
            if has_majority(group.log.configuration, share.agreed):
                self._confirm(partition, reads)
                continue
            round_.shares[partition] = share
            # Wait as long again as rounds have already waited, so that slow replies can arrive before the
            # attempt times out.
            round_.timeout_us = max(round_.timeout_us, now - group.leadership.read_round_sent(now))
            peers, omits_some = _peers_to_ask(group.log.configuration, group.replica, fastest)
            is_thrifty = is_thrifty or omits_some
            for peer in peers:
                questions.setdefault(peer, []).append((partition, group.term))
        if is_thrifty:
            round_.timeout_us = min(round_.timeout_us, THRIFTY_US)
        if round_.shares:
            self._last_number += 1
            self._rounds[round_.number] = round_
        return [(peer, ReadRound(round_.number, groups)) for peer, groups in questions.items()]

    def next_deadline(self, otherwise: int) -> int:
        """When the first thrifty round times out or waiting reads can begin a round, if that is before
        `otherwise`. Other rounds can wait for the next heartbeat."""
        otherwise = min(otherwise, self._opens_us)
        for round_ in self._rounds.values():
            if round_.timeout_us < self._retry_us:
                otherwise = min(otherwise, round_.sent_us + round_.timeout_us)
        return otherwise

    def _is_full(self, now: int) -> bool:
        """Whether new reads must wait for a later round. Old rounds do not count."""
        fresh = [r for r in self._rounds.values() if now - r.sent_us < self._old_after_us]
        is_full = len(fresh) >= ROUNDS_MAX
        self._opens_us = fresh[0].sent_us + self._old_after_us if is_full else NEVER
        return is_full

    def on_reply(self, sender: str, reply: ReadRoundReply, now: int) -> bool:
        """Count a peer's confirmations. True if the round is still in flight, which shows that our messages
        reach the peer."""
        round_ = self._rounds.get(reply.round)
        if round_ is None:
            return False
        for partition, term, replica_generation in reply.groups:
            share = round_.shares.get(partition)
            group = self._groups.get(partition)
            if share is None or group is None or term != share.term:
                continue
            if group.leadership is None or group.term != term:
                continue
            replica = replica_name(sender, replica_generation)
            group.leadership.record_contact(replica, now)
            share.agreed.add(replica)
            if has_majority(group.log.configuration, share.agreed):
                reads = self._take_up_to(round_.number, partition, term)
                more = any(partition in other.shares for other in self._rounds.values())
                group.leadership.answered(now, more=more)
                self._confirm(partition, reads)
        if sender not in round_.replied:
            round_.replied += (sender,)
        if not round_.shares:
            self._fastest, self._thrifty_until_us = round_.replied, round_.sent_us + THRIFTY_US
        self._drop_empty_rounds()
        return True

    def _take_up_to(self, number: int, partition: int, term: int) -> list[_Read]:
        """The reads of this round and of all earlier ones, whose replies may be lost. Their reads arrived
        earlier, so this confirmation covers them too."""
        reads: list[_Read] = []
        for round_ in self._rounds.values():
            share = round_.shares.get(partition)
            if round_.number <= number and share is not None and share.term == term:
                reads += share.reads
                del round_.shares[partition]
        return reads

    def retry(self, now: int) -> bool:
        """Queue the reads of timed-out rounds for a new round. True if there were any."""
        if now >= self._opens_us:
            self._opens_us = NEVER
        late = [r for r in self._rounds.values() if now - r.sent_us >= r.timeout_us]
        for round_ in late:
            del self._rounds[round_.number]
            self._thrifty_until_us = 0
            for partition, share in round_.shares.items():
                self._waiting.setdefault(partition, []).extend(share.reads)
        return bool(late)

    def committed(self, partition: int) -> None:
        """The group's commit index advanced: release the confirmed reads that waited for it."""
        early = self._confirmed.get(partition)
        if early is None:
            return
        commit = self._groups[partition].commit
        while early and early[0][0] <= commit:
            index, _, read = heapq.heappop(early)
            self._results.append(ReadResult(read.context, partition, index, True))
        if not early:
            del self._confirmed[partition]

    def take_results(self) -> list[ReadResult]:
        """The reads that may now be served, and those that were rejected."""
        taken, self._results = self._results, []
        return taken

    def _confirm(self, partition: int, reads: Iterable[_Read]) -> None:
        """The leadership is confirmed, so the log contains everything acknowledged before these reads
        arrived.

        An index past the end of the log was therefore never acknowledged, and the read does not wait for
        it. Its result carries the commit index, which is lower than the requested one.
        """
        group = self._groups[partition]
        commit, last_index = group.commit, group.log.last_index
        for read in reads:
            if read.index <= commit:
                self._results.append(ReadResult(read.context, partition, read.index, True))
            elif read.index > last_index:
                self._results.append(ReadResult(read.context, partition, commit, True))
            else:
                self._early += 1
                early = self._confirmed.setdefault(partition, [])
                heapq.heappush(early, _AwaitingCommit(read.index, self._early, read))

    def _drop_empty_rounds(self) -> None:
        for number in [n for n, round_ in self._rounds.items() if not round_.shares]:
            del self._rounds[number]


@lru_cache(maxsize=1024)
def _peers_to_ask(
    configuration: Configuration, own_replica: str, fastest: tuple[str, ...]
) -> tuple[list[str], bool]:
    """The other voters' nodes, and whether some are omitted because the `fastest` make a majority with the
    replica `own_replica`."""
    others = {*configuration.voters, *configuration.outgoing} - {own_replica}
    asked = {replica for replica in others if node_of(replica) in fastest}
    if not has_majority(configuration, asked | {own_replica}):
        asked = others
    return sorted({node_of(replica) for replica in asked} - {node_of(own_replica)}), asked != others
