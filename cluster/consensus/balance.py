"""Decides when a node transfers a leadership, and to whom.

A running node transfers to the preferred leader that placement names. A node that is shutting down, or that
no longer votes, transfers to the follower with the longest log.

Each node has its own view of the cluster, and placement depends on that view. With one node dead and one
link cut, two nodes may each consider the other the preferred leader. They would pass a partition back and
forth forever, adding a no-op to the log each time. A transfer therefore needs consent (rule 36): the leader
must see the other node as the preferred leader, *and* that node must say so in its heartbeats
(`GroupStatus.wants`). Nodes with stable views then cannot pass a partition around: the recipient wants it,
and a node that wants a partition does not give it away.

A node wants a partition only if it could keep the leadership. It must exchange heartbeats with a majority
of the voters in both directions (a heartbeat says whether its sender hears the receiver), and its data
connections to them must work (`link_health`).

A flapping link keeps changing the views, so a leadership stays on a node for a minimum time. That time
doubles whenever a transfer fails or the leadership returns soon, so a partition that its preferred leader
cannot keep moves rarely.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from allsource.cluster.consensus.environment import ConsensusConfig
from allsource.cluster.consensus.group import Group
from allsource.cluster.consensus.leadership import Leadership
from allsource.cluster.consensus.messages import Heartbeat
from allsource.cluster.consensus.progress import REPLICATE
from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.membership.registry import NodeRegistry, Readiness
from allsource.cluster.membership.replica_names import node_of

STAY_BEATS = 2
"""The minimum stay of a leadership, and the minimum uptime of its recipient, in heartbeat intervals."""
STAY_SUSPICIONS_MAX = 8
"""The upper bound of the minimum stay, in suspicion timeouts."""
RETURN_SUSPICIONS = 20
"""A leadership that returns more than this many suspicion timeouts after a transfer does not count as a
failed transfer."""

NEVER_GIVEN = -(1 << 62)


@dataclass(slots=True)
class _Tenure:
    """This node's leadership of one partition."""

    least_us: int
    """The minimum time that the leadership stays on this node."""
    began_us: int = 0
    given_us: int = NEVER_GIVEN
    """When the last transfer began."""


class Balance:
    """Decides which leaderships one node transfers, and which it asks for."""

    def __init__(
        self,
        node_id: str,
        groups: Mapping[int, Group],
        registry: NodeRegistry,
        config: ConsensusConfig,
    ) -> None:
        self._node_id = node_id
        self._groups = groups
        self._registry = registry
        self._config = config
        self._up_since: dict[str, int] = {}
        self._heard_by: set[str] = set()
        self._wanted_by: dict[str, set[int]] = {}
        self._tenures: dict[int, _Tenure] = {}

    # -- inputs

    def peer_up(self, peer: str, now: int) -> None:
        """The failure detector considers the peer alive again."""
        self._up_since[peer] = now

    def peer_down(self, peer: str) -> None:
        """The failure detector considers the peer dead: discard what its heartbeats reported."""
        self._up_since.pop(peer, None)
        self._heard_by.discard(peer)
        self._wanted_by.pop(peer, None)

    def beat(self, peer: str, beat: Heartbeat) -> None:
        """Record whether the peer hears this node, and which partitions it wants to lead."""
        if self._node_id in beat.hears:
            self._heard_by.add(peer)
        else:
            self._heard_by.discard(peer)
        self._wanted_by[peer] = {line.partition for line in beat.groups if line.wants}

    def leads(self, partition: int, now: int) -> None:
        """This node has become the partition's leader."""
        self._begin(self._tenure(partition), now)

    # -- decisions

    def wants(self, group: Group, now: int) -> bool:
        """Whether this node is the group's preferred leader and could keep the leadership."""
        if group.leadership is not None or self._registry.owner_of(group.partition) != self._node_id:
            return False
        configuration = group.log.configuration
        reached = {p for p in self._heard_by & self._up_since.keys() if self._registry.is_reached(p)}
        agreeing = [r for r in configuration.members() if r == group.replica or node_of(r) in reached]
        return (
            group.replica in configuration.voters
            and has_majority(configuration, agreeing)
            and not group.declines_leadership(now)
        )

    def successor(self, group: Group, now: int) -> str | None:
        """The node to transfer the group's leadership to now; None to keep it."""
        leadership = group.leadership
        if leadership is None or leadership.successor is not None:
            return None
        is_out = not group.votes and group.commit >= group.log.configuration_index
        if is_out or self._registry.readiness(self._node_id) is Readiness.LEAVES:
            return self.fallback_successor(leadership, group.partition)
        if (owner := self._recipient(leadership, group.partition)) is None:
            return None
        progress = leadership.voter_at(owner)
        if progress is None or not group.committed_in_term:
            return None
        if progress.match < group.commit and not progress.keeps_pace:
            return None
        if progress.state != REPLICATE:
            # The peer has acknowledged nothing since it came back. Heartbeats arrive, but the data
            # connection may still be in TCP backoff, and a transfer would block writes until it timed out.
            return None
        if now - self._up_since.get(owner, now) < STAY_BEATS * self._config.heartbeat_us:
            return None
        stay = self._tenure(group.partition)
        if stay.given_us > stay.began_us:  # a transfer in this term failed
            self._begin(stay, now)
        return owner if now - stay.began_us >= stay.least_us else None

    def _recipient(self, leadership: Leadership, partition: int) -> str | None:
        """The preferred leader, if it asks. One whose voter is lost or corrupt cannot ask until its new
        replica votes, so a node that should not lead chooses the next voter that is less reluctant.
        Such transfers cannot form a cycle."""
        registry, owner = self._registry, self._registry.owner_of(partition)
        if owner is None or owner == self._node_id:
            return None
        if partition in self._wanted_by.get(owner, ()):
            return owner
        own = registry.reluctance(self._node_id)
        if not own or leadership.hosts_voter(owner):
            return None
        able = [node for node in registry.succession(partition) if leadership.hosts_voter(node)]
        return next((node for node in able if registry.reluctance(node) < own), None)

    def given(self, partition: int, now: int) -> None:
        """This node is starting a leadership transfer."""
        self._tenure(partition).given_us = now

    def was_given(self, partition: int) -> bool:
        """Whether this node has begun to transfer its latest leadership of the partition."""
        tenure = self._tenure(partition)
        return tenure.given_us > tenure.began_us

    def fallback_successor(self, leadership: Leadership, partition: int) -> str | None:
        """The successor for a leader that must step down; None if there is no candidate.

        Of the voters with the longest log, this picks one that wants the partition, or else the first in
        the order of succession.
        """
        succession = self._registry.succession(partition)
        wanting = [node for node in succession if partition in self._wanted_by.get(node, ())]
        return leadership.best_successor((*wanting, *[node for node in succession if node not in wanting]))

    def _tenure(self, partition: int) -> _Tenure:
        return self._tenures.setdefault(partition, _Tenure(STAY_BEATS * self._config.heartbeat_us))

    def _begin(self, stay: _Tenure, now: int) -> None:
        suspicion_us = self._config.suspicion_us
        if now - stay.given_us < RETURN_SUSPICIONS * suspicion_us:
            stay.least_us = min(2 * stay.least_us, STAY_SUSPICIONS_MAX * suspicion_us)
        else:
            stay.least_us = STAY_BEATS * self._config.heartbeat_us
        stay.began_us = now
