"""Brings the groups of one node to where the cluster map wants them: who begins to vote, and who ends.

The map says who should keep each partition. The leader of its group makes that true, one step at a time
(`reconfiguration`), when the new copies, which follow as guests (`leadership`), have caught up. Every node
asks for itself whether its own copy is over: only when its own log says so, by a committed entry, and the
map does not name it either; and when its leader has nothing left to do. So nothing is dropped because
another node says so (rule 18), and nothing that another node has just begun to count on.

Catching up is work for disks and links, so a node serves the guests of a few partitions at a time, and the
others wait: the first are through soon, instead of all of them late (rule 23).

Who fetches partitions is slow to store and to answer. Until it has them, no further group lets it vote, and
it asks for no leadership: else the writers of what has moved would wait for what has not.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from allsource.cluster.consensus.group import Group
from allsource.cluster.consensus.messages import Beat
from allsource.cluster.consensus.progress import REPLICATE, Progress
from allsource.cluster.consensus.reconfiguration import next_configuration
from allsource.cluster.membership.replica_names import node_of

MOVES_MAX = 4
"""Partitions of one leading node whose guests catch up at the same time."""


class CatchingUp(NamedTuple):
    """A replica that is to vote and does not yet."""

    replica: str
    lacks: int | None
    """Entries of the leader's log; None: it has not been heard of."""


class Move(NamedTuple):
    """A partition that is led here and not yet where the map wants it."""

    partition: int
    target: tuple[str, ...]
    """The replicas that should vote, the preferred owner's first."""
    voters: tuple[str, ...]
    """Those that do; in the middle of a change, the new ones and the old ones."""
    catching_up: tuple[CatchingUp, ...]


class _Said(NamedTuple):
    """What a beat said of the partitions that its sender leads."""

    map_version: int
    terms: dict[int, int]
    """Of those that are as this map wants them, the terms in which it leads them."""


class Moves:
    """See the module's page. Until a map is adopted, nothing moves."""

    def __init__(self, node_id: str, control: int) -> None:
        """`control`: the number of the partition that every member follows."""
        self._node_id = node_id
        self._control = control
        self._is_member = True
        self._rows: tuple[tuple[str, ...], ...] = ()
        self._version = 0
        self._said: dict[str, _Said] = {}
        """What each peer said last."""
        self._busy: set[str] = set()
        """The nodes that fetch a partition that is led here."""

    def adopt(self, members: Sequence[str], rows: Sequence[Sequence[str]], version: int) -> None:
        """A newer map: `rows` says for each partition which replicas should keep it."""
        self._version = version
        self._is_member = self._node_id in members
        self._rows = tuple(tuple(row) for row in rows)

    def target(self, partition: int) -> tuple[str, ...]:
        """The replicas that should vote; none if no map says."""
        return self._rows[partition] if partition < len(self._rows) else ()

    # -- what a leader does

    def advance(self, group: Group, now: int) -> None:
        """Take the next step, if the last one is through and somebody is ready for it. A leader that hears
        of a newer map than its own begins nothing: it would undo what others have done."""
        leadership = group.leadership
        if leadership is None or self.is_settled(group):
            return
        goal = self._goal(group)
        if not goal or not group.may_reconfigure():
            return
        if self._is_behind() and not group.log.configuration.outgoing:
            return
        voters = group.log.configuration.voters
        ready = [
            replica
            for replica, one in leadership.progress.items()
            if leadership.keeps_up(one)
            and one.node not in self._busy
            and (
                (replica in voters and not self._is_replaced(group.partition, replica))
                or self._goes_by(one.node)
            )
        ]
        step = next_configuration(group.log.configuration, goal, group.replica, ready)
        if step is not None:
            group.reconfigure(step, now)

    def _is_replaced(self, partition: int, replica: str) -> bool:
        """Whether the map has another copy of this replica's node. Either the partition was given away and
        back, and the node goes on with what it has; or that is damaged, and gone as soon as the node hears
        of the map. Only the node knows."""
        target = self.target(partition)
        return replica not in target and node_of(replica) in map(node_of, target)

    def _goes_by(self, peer: str) -> bool:
        """Whether the peer knows what this node knows: that it is to keep what this map gives to it."""
        said = self._said.get(peer)
        return said is not None and said.map_version == self._version

    def _is_behind(self) -> bool:
        return any(said.map_version > self._version for said in self._said.values())

    def is_settled(self, group: Group) -> bool:
        """Whether this node leads the group, and it is committed that those vote who should. A leader that
        is none of them has yet to hand over: who waits for this may take it out of the cluster then."""
        voters, _, outgoing, _ = group.log.configuration
        return (
            group.committed_in_term
            and group.commit >= group.log.configuration_index
            and not outgoing
            and group.replica in voters  # who leads and is out has still to hand over
            and set(voters) == set(self._goal(group))
        )

    def _goal(self, group: Group) -> list[str]:
        """The replicas that should vote in a group that is led here: of each node that the map names, the
        copy that it keeps. That may be an older one than the map's, which the node was to give up when the
        partition was given back to it: to fetch anew what is there helps nobody."""
        target, leadership = self.target(group.partition), group.leadership
        if leadership is None or set(target) == set(group.log.configuration.voters):
            return list(target)
        return [leadership.kept_by(node_of(replica)) or replica for replica in target]

    def heard(self, peer: str, beat: Beat) -> None:
        """A peer's beat says which of the groups that it leads are settled."""
        terms = {line.partition: line.term for line in beat.groups if line.settled}
        self._said[peer] = _Said(beat.map_version, terms)

    def forget(self, peer: str) -> None:
        """The peer is no member any more."""
        self._said.pop(peer, None)

    def ahead_of(self, version: int) -> list[str]:
        """The peers that go by a newer map than this version."""
        return [peer for peer, said in self._said.items() if said.map_version > version]

    def is_settled_by(self, leader: str | None, partition: int, term: int) -> bool:
        """Whether the leader of this term has said that the partition is as the map wants it, the one that
        is known here or a newer one."""
        said = self._said.get(leader or "")
        return said is not None and said.map_version >= self._version and said.terms.get(partition) == term

    def ration(self, groups: Iterable[Group]) -> list[int]:
        """Let further guests catch up, as far as there is room beside those that do. Those whose node takes
        nothing, for want of room on its disk perhaps, take no room here, and neither do those that lack
        next to nothing. The partitions that are served."""
        lagging: list[tuple[int, Progress]] = []
        at_once: set[int] = set()
        self._busy.clear()
        led = [(group.partition, group.leadership) for group in groups if group.leadership is not None]
        for partition, leadership in led:
            for progress in leadership.guests():
                if leadership.lags(progress):
                    lagging.append((partition, progress))
                    if leadership.fetches(progress):
                        self._busy.add(progress.node)
                elif progress.waits:
                    progress.waits = False
                    at_once.add(partition)
        served = {p for p, progress in lagging if not progress.waits and progress.state == REPLICATE}
        for partition, progress in lagging:
            if progress.waits and (
                len(served) < MOVES_MAX or partition in served or partition == self._control
            ):
                progress.waits = False
                served.add(partition)
        return sorted(at_once.union([partition for partition, progress in lagging if not progress.waits]))

    def under_way(self, groups: Iterable[Group]) -> list[Move]:
        """The groups led here that are not settled."""
        return [self._describe(group) for group in groups if group.leadership and self.is_moving(group)]

    def is_moving(self, group: Group) -> bool:
        """Whether others should vote than do."""
        goal = self._goal(group)
        return bool(goal) and set(goal) != set(group.log.configuration.members())

    def _describe(self, group: Group) -> Move:
        assert group.leadership is not None
        voters = group.log.configuration.members()
        target = tuple(self._goal(group))
        progress, last_index = group.leadership.progress, group.log.last_index
        catching_up = tuple(
            CatchingUp(replica, last_index - progress[replica].match if replica in progress else None)
            for replica in target
            if replica not in voters
        )
        return Move(group.partition, target, voters, catching_up)

    # -- what everybody does

    def is_arriving(self, groups: Iterable[Group]) -> bool:
        """Whether this node still fetches a partition that it is to keep. It would be slow to answer for
        another one meanwhile."""
        arriving = [group.partition for group in groups if not group.votes and group.leader]
        return any(self._node_id in map(node_of, self.target(partition)) for partition in arriving)

    def is_over(self, group: Group) -> bool:
        """Whether this node's copy is to be dropped. Its own log says, committed, that it does not vote,
        and the map does not name the node. But it may have been let in by an entry that it has not got yet.
        So its leader must say too that all is as this very map wants it. From then on nobody lets it in:
        that takes a leader whose map names the node, a beat that says that the node goes by that map too,
        and an acknowledgement in that leader's term."""
        if not self._rows or group.leadership is not None or self._wants(group):
            return False
        leader, partition = group.leader or "", group.partition
        if not (self._goes_by(leader) and self.is_settled_by(leader, partition, group.term)):
            return False
        configurations = group.log.configurations_from(group.commit)
        return not any(group.replica in one.members() for one in configurations)

    def _wants(self, group: Group) -> bool:
        if group.partition == self._control and self._is_member:
            return True
        return self._node_id in map(node_of, self.target(group.partition))
