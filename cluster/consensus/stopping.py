"""Whether a node can be stopped: the one rule behind `/health/stoppable`, the commands and the console.

A partition can spare a node if a quorum of its *other* voters can store an append now, and all members of
that quorum reach each other. The evidence is each peer's newest heartbeat. A handshake is none, because a
node whose disk is full or stalled still completes one. A cordoned or pausing peer counts while it is heard:
it stores entries, and leads where no other replica can (rule 48).

A partition is a reason to wait only if waiting can help it. So it is none if it needs every voter anyway,
or has lost its quorum already. A voter that was stopped is lost at once, and a silent one only after
`LOST_AFTER_US`: a pause of a second must not release a node that its peers need.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import combinations

from allsource.cluster.consensus.group import Group
from allsource.cluster.consensus.messages import Heartbeat
from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.membership.liveness import DOWN
from allsource.cluster.membership.registry import Readiness
from allsource.cluster.membership.replica_names import node_of, replica_name
from allsource.storage.model.entry import Configuration
from allsource.storage.model.printable import pluralize

LOST_AFTER_US = 30_000_000


def stop_waits_for(core: MultiRaft, lags: Sequence[Mapping[str, int]], now: int) -> list[str]:
    """The reasons to keep this node running for now, one sentence each. `lags`: by partition and node, the
    entries that a replica lacks although they were committed about a suspicion timeout earlier, where that
    is known. A busy follower always lacks newer ones, and a count says nothing about their size."""
    peers = _Peers(core, lags, now)
    needs = defaultdict[str, set[int]](set)
    for group in core.groups.values():
        if group.votes:  # a replica that is being copied only knows earlier voters
            for condition in peers.awaited_by(group):
                needs[condition].add(group.partition)
    control = core.registry.partition_count
    return [_reason(needs[condition], control, condition) for condition in sorted(needs)]


def _reason(partitions: set[int], control: int, condition: str) -> str:
    count = len(partitions - {control})
    subjects = [pluralize(count, "partition")] if count else []
    if control in partitions:
        subjects.append("the cluster map")
    verb = "needs" if len(partitions) == 1 else "need"
    return f"{' and '.join(subjects)} {verb} this node for a quorum until {condition}"


def can_elect(core: MultiRaft, partition: int) -> bool:
    """Whether a majority of a hosted partition's voters is intact and not down."""
    voters = core.groups[partition].log.configuration
    return has_majority(voters, _intact(core, partition, voters))


def _intact(core: MultiRaft, partition: int, voters: Configuration) -> set[str]:
    return {
        name
        for name in voters.members()
        if core.detector.state(node_of(name)) != DOWN
        and partition not in core.damaged.get(node_of(name), ())
    }


class _Peers:
    """What a node knows about its peers at one instant."""

    def __init__(self, core: MultiRaft, lags: Sequence[Mapping[str, int]], now: int) -> None:
        self._core = core
        self._now = now
        self._beats: dict[str, Heartbeat] = {
            peer: beat
            for peer, beat in core.newest_beats.items()
            if core.hears(peer, now) and not beat.leaving
        }
        """The heartbeats of the peers that stay."""
        self._replicas = {
            (line.partition, replica_name(peer, line.replica_generation))
            for peer, beat in self._beats.items()
            for line in beat.groups
            if line.partition < len(lags) and lags[line.partition].get(peer) == 0
        }
        """Their replicas that have caught up. A replaced node's new replica is not its voter (rule 39)."""

    def awaited_by(self, group: Group) -> Iterator[str]:
        """What must happen before a partition can spare this node; nothing if it can."""
        core, partition, voters = self._core, group.partition, group.log.configuration
        others = {name for name in voters.members() if node_of(name) != core.node_id}
        if not has_majority(voters, others) or not (group.leader or self._may_elect(partition, voters)):
            return
        current = {name for name in others if (partition, name) in self._replicas}
        accepts_appends = not all(map(self._yields, _intact(core, partition, voters)))
        storing = {name for name in current if not (accepts_appends and self._lacks_space(name))}
        leaders = {name for name in storing if not (accepts_appends and self._yields(name))}
        if self._has_quorum(voters, storing, leaders):
            return
        for name in others - leaders:
            yield self._remedy(partition, node_of(name), is_current=name in current)
        for one, other in self._cuts(storing):
            yield f"{node_of(one)} and {node_of(other)} reach each other"

    def _remedy(self, partition: int, node: str, *, is_current: bool) -> str:
        """What ends the wait for a voter that does not count."""
        if is_current or node in self._core.stuck_peers:
            return f"{node} can store appends again"
        if node in self._beats or node in self._core.registry.replicas_of(partition):
            return f"{node} is up and has caught up"
        return f"the replicas of {node} have moved to other nodes"

    def _may_elect(self, partition: int, voters: Configuration) -> bool:
        """Like `can_elect`, but with the voters whose silence may be a pause."""
        core = self._core
        pausing = {
            name
            for name in voters.members()
            if core.may_be_pausing(node_of(name), self._now - LOST_AFTER_US)
            and partition not in core.damaged.get(node_of(name), ())
        }
        return has_majority(voters, _intact(core, partition, voters) | pausing)

    def _has_quorum(self, voters: Configuration, replicas: set[str], leaders: set[str]) -> bool:
        """Whether some of the `replicas` are a quorum without a cut, and include one of the `leaders`."""
        if not has_majority(voters, replicas) or replicas.isdisjoint(leaders):
            return False
        cut = next(self._cuts(replicas), None)
        return cut is None or any(self._has_quorum(voters, replicas - {name}, leaders) for name in cut)

    def _cuts(self, replicas: Collection[str]) -> Iterator[tuple[str, str]]:
        """The pairs of which at least one reports that it does not reach the other."""
        for one, other in combinations(sorted(replicas), 2):
            if self._misses(one, other) or self._misses(other, one):
                yield one, other

    def _misses(self, replica: str, other: str) -> bool:
        return node_of(other) in self._beats[node_of(replica)].unreached

    def _yields(self, replica: str) -> bool:
        """Whether its node rejects appends as a leader (rule 24)."""
        return self._core.registry.readiness(node_of(replica)) is Readiness.YIELDS

    def _lacks_space(self, replica: str) -> bool:
        return self._beats[node_of(replica)].cannot_store
