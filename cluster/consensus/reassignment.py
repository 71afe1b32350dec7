"""Replica reassignment: changes the voters of each group to those that the cluster map names.

The map names the replicas that should host each partition. The new replicas first catch up as non-voters
(`leadership`); the group's leader then changes the configuration one step at a time (`next_configuration`).

Each node decides for itself when to drop its replica: a committed entry in its own log has removed it, the
map does not name it, and its leader has nothing left to change. So no replica is dropped on another node's
word alone (rule 18), or just after another node has begun to rely on it. Only a node with a full disk does
without that entry, which it cannot store (rule 57).

Catching up loads disks and networks, so a leader serves the non-voters of a few partitions at a time. The
first ones then finish early, instead of all finishing late (rule 23).

A node that is catching up is slow to store and to respond. Until it has finished, no further group makes it
a voter and it asks for no leadership, except that of a node that should not lead. Otherwise writes to the
partitions that have moved would wait for those that have not.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from allsource.cluster.consensus.group import Group
from allsource.cluster.consensus.messages import Heartbeat
from allsource.cluster.consensus.progress import REPLICATE, Progress
from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.membership.domains import SEPARATE, FailureDomains
from allsource.cluster.membership.replica_names import node_of
from allsource.storage.model.entry import Configuration

MOVES_MAX = 4
"""The most partitions of one leader whose non-voters catch up at the same time."""

EXCHANGED_SINGLY_FROM = 3
"""A smaller group has no majority without the new voter."""


def next_configuration(
    present: Configuration,
    target: Sequence[str],
    leader: str,
    ready: Collection[str],
    domains: FailureDomains = SEPARATE,
) -> Configuration | None:
    """The configuration to append after `present`, which must be committed. None if the target is reached,
    or if a replica must first catch up or come back.

    `target` lists the replicas that should vote. `ready` lists those, other than `leader`, that are
    reachable and have the log.

    Every change passes through a joint configuration (Raft §6), in which majorities of both the old and the
    new voters must agree. The leader asks for a step, appends it, and asks again when that entry is
    committed (rule 7). There is no other state: the next leader continues from the configuration in its
    log, the replicas that have caught up, and the map, which may have changed meanwhile.

    These invariants hold after every step, wherever the change is interrupted:

    * The quorums of any two consecutive configurations intersect. So no term has two leaders, and every
      later leader has every committed entry.
    * No replica votes before it has the log. A group of three or more voters replaces one at a time, and
      only while the others form a majority without the new one. The group thus survives the immediate loss
      of the new voter. This matters because an appended configuration cannot be revoked without its own
      quorum. If no such step exists although every replica of the target is ready, the group goes straight
      to the target. A target of three or more survives the loss of any one voter too.
    * The old voters vote until the new ones can do without them. A lost replica is replaced first.
    * No machine gains a second voter, and no zone gains a quorum that the target would not give to one
      (`FailureDomains.allows`, rule 47). A joint quorum needs a majority of each set, so that holds in
      between too.
    """
    if present.outgoing:
        return Configuration(present.voters)
    for step in _available_steps(present.voters, target, leader, ready, domains):
        if domains.allows(present.voters, step, target):
            return Configuration(step, (), present.voters)
    return None


def can_reach(voters: Sequence[str], target: Sequence[str], down: Collection[str]) -> bool:
    """Whether a group can get from these voters to the target while the replicas in `down` stay away."""
    present, ready = Configuration(tuple(voters)), {*voters, *target}.difference(down)
    while leaders := sorted(ready.intersection(present.voters)):
        if (following := next_configuration(present, target, leaders[0], ready)) is None:
            break
        present = following
    return {*present.voters} == {*target}


def _available_steps(
    voters: Sequence[str],
    target: Sequence[str],
    leader: str,
    ready: Collection[str],
    domains: FailureDomains,
) -> list[tuple[str, ...]]:
    """The voter sets that are nearer to the target and have a majority now, the best first."""
    present, able = {*voters}, {leader, *ready}
    coming = [replica for replica in target if replica not in present]
    going = _in_removal_order(voters, target, leader, ready, domains)
    steps = [present.difference([old]).union([new]) for old in going for new in coming if new in able]
    if able.issuperset(coming):
        if bool(coming) != bool(going):
            steps.append({*target})
        # If no exchange is possible, a change of size can make one possible.
        if coming and len(voters) > len(target):
            steps.extend([present.difference([old]) for old in going])
        if len(voters) < len(target):
            steps.extend([present.union([new]) for new in coming])
    needed = able if len(voters) < EXCHANGED_SINGLY_FROM else able & present
    ordered = [tuple(sorted(step)) for step in steps]
    available = [step for step in ordered if has_majority(Configuration(step), needed)]
    if (coming or going) and able.issuperset(target) and has_majority(Configuration(tuple(voters)), able):
        available.append(tuple(sorted(target)))
    return available


def _in_removal_order(
    voters: Sequence[str],
    target: Sequence[str],
    leader: str,
    ready: Collection[str],
    domains: FailureDomains,
) -> list[str]:
    """The voters that the target lacks: first those that share a machine with another voter, then
    unavailable ones, and the leader last."""
    machines = [domains.machine_of(replica) for replica in voters]
    places = [
        (machines.count(domains.machine_of(replica)) == 1, replica == leader, replica in ready, replica)
        for replica in voters
        if replica not in target
    ]
    return [place[3] for place in sorted(places)]


def reason_to_wait(
    present: Configuration,
    target: Sequence[str],
    leader: str,
    ready: Collection[str],
    domains: FailureDomains = SEPARATE,
) -> str:
    """Why `next_configuration` has no step toward the target, for operators. Empty if it has one, or if the
    target is reached."""
    voters = present.voters
    if (
        set(voters) == set(target)
        or next_configuration(present, target, leader, ready, domains) is not None
    ):
        return ""
    able = {leader, *ready}
    absent = [replica for replica in target if replica not in able]
    if not absent:
        absent = [replica for replica in voters if replica not in able]
    nodes = sorted({node_of(replica) for replica in absent})
    reasons = [f"{', '.join(nodes)} must be up and have caught up"] if nodes else []
    if _available_steps(voters, target, leader, ready, domains):
        reasons.append("any step now would put too many voters on one machine or in one zone")
    elif any(replica not in able for replica in voters):
        reasons.append("too few voters are available to replace or remove one")
    return "; ".join(reasons)


class LaggingReplica(NamedTuple):
    """A replica that should vote and does not yet."""

    replica: str
    missing_entries: int | None
    """The number of the leader's entries that it lacks; None if it has not been heard from."""


class Reassignment(NamedTuple):
    """A partition that this node leads and whose voters differ from the cluster map."""

    partition: int
    target: tuple[str, ...]
    """The replicas that should vote, with the preferred leader first."""
    voters: tuple[str, ...]
    """The current voters; in a joint configuration, both the new and the old ones."""
    catching_up: tuple[LaggingReplica, ...]
    waiting: str = ""
    """Why the voters cannot change now; empty if they can."""


class _Report(NamedTuple):
    """What a heartbeat reported about the moves of its sender's partitions."""

    map_version: int
    terms: dict[int, int]
    """The sender's term for each partition that it leads and that matches this version of the map."""
    voters: dict[int, tuple[str, ...]]
    """The voters of the others that it leads."""
    lacks_space_for: tuple[int, ...]
    """The partitions whose copies to the sender wait (rule 54)."""


class Reassignments:
    """Drives the reassignments of one node's groups. It does nothing until a map is adopted."""

    def __init__(self, node_id: str, control: int) -> None:
        """`control` is the number of the control partition, which every member replicates."""
        self._node_id = node_id
        self._control = control
        self._is_member = True
        self._rows: tuple[tuple[str, ...], ...] = ()
        self._domains = SEPARATE
        self._version = 0
        self._reports: dict[str, _Report] = {}
        """Each peer's latest report."""
        self._busy: set[str] = set()
        """The nodes that are catching up from disk on a partition that this node leads."""
        self._is_paused = False

    def pause(self, is_paused: bool) -> None:
        """Hold back all copies, or let them continue (rule 56)."""
        self._is_paused = is_paused

    def adopt(
        self,
        members: Sequence[str],
        rows: Sequence[Sequence[str]],
        version: int,
        domains: FailureDomains = SEPARATE,
    ) -> None:
        """Use a newer map. `rows` lists the target replicas of each partition."""
        self._version = version
        self._domains = domains
        self._is_member = self._node_id in members
        self._rows = tuple(tuple(row) for row in rows)

    def target(self, partition: int) -> tuple[str, ...]:
        """The replicas that should vote; empty without a map."""
        return self._rows[partition] if partition < len(self._rows) else ()

    # -- on the leader

    def advance(self, group: Group, now: int) -> None:
        """Propose the next configuration, if the last one is committed and the replicas are ready. A leader
        that hears of a newer map than its own starts no change, because it might undo the work of others.
        """
        leadership = group.leadership
        if leadership is None or self.is_settled(group):
            return
        goal = self._goal(group)
        if not goal or not group.may_reconfigure():
            return
        if self._is_behind() and not group.log.configuration.outgoing:
            return
        ready = self._ready(group)
        step = next_configuration(group.log.configuration, goal, group.replica, ready, self._domains)
        if step is not None:
            group.reconfigure(step, now)

    def _ready(self, group: Group) -> list[str]:
        """The followers on which a change of voters may rely."""
        leadership, voters = group.leadership, group.log.configuration.voters
        assert leadership is not None
        return [
            replica
            for replica, follower in leadership.progress.items()
            if leadership.keeps_up(follower)
            and follower.node not in self._busy
            and (
                (replica in voters and not self._is_replaced(group.partition, replica))
                or self._has_same_map(follower.node)
            )
            and (replica in voters or not self._is_held_back(follower.node, group))
        ]

    def _is_held_back(self, peer: str, group: Group) -> bool:
        """Whether a non-voter gets no entries. Those of a group that does not move were removed from it,
        and must learn that during a pause too."""
        is_paused = self._pauses(group.partition) and self.is_moving(group)
        return is_paused or self._lacks_space(peer, group.partition)

    def _pauses(self, partition: int) -> bool:
        """The cluster map is exempt, because it ends the pause."""
        return self._is_paused and partition != self._control

    def awaits_resume(self, node: str, partition: int, leader: str | None, group: Group | None) -> bool:
        """Whether the pause holds back the node's replica. `group` is this node's own, if it has one."""
        if not self._pauses(partition):
            return False
        if group is not None and group.leadership is not None:
            voters = group.log.configuration.members()
        else:
            report = self._reports.get(leader or "")
            voters = report.voters.get(partition, ()) if report else ()
        coming = set(self.target(partition)).difference(voters)
        return bool(voters) and node in map(node_of, coming)

    def _lacks_space(self, peer: str, partition: int) -> bool:
        report = self._reports.get(peer)
        return report is not None and partition in report.lacks_space_for

    def _is_replaced(self, partition: int, replica: str) -> bool:
        """Whether the map names a different replica on this replica's node.

        Either the partition moved away and back, and the node keeps the replica that it has; or this
        replica is corrupt, and the node drops it when it learns of the map. Only that node knows which.
        """
        target = self.target(partition)
        return replica not in target and node_of(replica) in map(node_of, target)

    def _has_same_map(self, peer: str) -> bool:
        """Whether the peer uses the same map version, and so knows which replicas it should host."""
        report = self._reports.get(peer)
        return report is not None and report.map_version == self._version

    def _is_behind(self) -> bool:
        return any(report.map_version > self._version for report in self._reports.values())

    def is_settled(self, group: Group) -> bool:
        """Whether this node leads the group and the target configuration is committed.

        False for a leader that is not a voter and has yet to transfer the leadership, because a caller that
        waits for this may then remove the node from the cluster.
        """
        voters, _, outgoing, _ = group.log.configuration
        return (
            group.committed_in_term
            and group.commit >= group.log.configuration_index
            and not outgoing
            and group.replica in voters  # a removed leader must transfer first
            and set(voters) == set(self._goal(group))
        )

    def _goal(self, group: Group) -> list[str]:
        """The replicas that should vote in a group that this node leads: for each node that the map names,
        the replica that the node hosts.

        That replica may be older than the one in the map, if the partition moved back before the node
        dropped it. Fetching the same data again would be wasted work.
        """
        target, leadership = self.target(group.partition), group.leadership
        if leadership is None or set(target) == set(group.log.configuration.voters):
            return list(target)
        return [leadership.kept_by(node_of(replica)) or replica for replica in target]

    def record_heartbeat(self, peer: str, beat: Heartbeat) -> None:
        """Record which of the groups that the peer leads are settled, according to its heartbeat."""
        terms = {line.partition: line.term for line in beat.groups if line.settled}
        waiting = beat.shortage.partitions if beat.shortage else ()
        self._reports[peer] = _Report(beat.map_version, terms, dict(beat.voters), waiting)

    def forget(self, peer: str) -> None:
        """The peer is no longer a member."""
        self._reports.pop(peer, None)

    def ahead_of(self, version: int) -> list[str]:
        """The peers that use a newer map than this version."""
        return [peer for peer, report in self._reports.items() if report.map_version > version]

    def is_settled_by(self, leader: str | None, partition: int, term: int) -> bool:
        """Whether the leader of this term has reported that the partition matches our map or a newer
        one."""
        report = self._reports.get(leader or "")
        return (
            report is not None
            and report.map_version >= self._version
            and report.terms.get(partition) == term
        )

    def admit_catch_ups(self, groups: Iterable[Group]) -> list[int]:
        """Let more non-voters catch up, up to `MOVES_MAX` partitions. Returns the partitions being served.

        A non-voter does not count toward the limit if it has nearly caught up, or if its node accepts no
        entries, for example because its disk is full. A copy may be held back (rules 54 and 56).
        """
        lagging: list[tuple[int, Progress]] = []
        at_once: set[int] = set()
        self._busy.clear()
        led = [(group, group.leadership) for group in groups if group.leadership is not None]
        for group, leadership in led:
            partition = group.partition
            for progress in leadership.non_voters():
                if self._is_held_back(progress.node, group):
                    progress.waits = True
                elif leadership.lags(progress):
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

    def in_flight(self, groups: Iterable[Group]) -> list[Reassignment]:
        """The reassignments in progress in the groups that this node leads."""
        return [self._describe(group) for group in groups if group.leadership and self.is_moving(group)]

    def is_moving(self, group: Group) -> bool:
        """Whether the current voters differ from the target."""
        goal = self._goal(group)
        return bool(goal) and set(goal) != set(group.log.configuration.members())

    def _describe(self, group: Group) -> Reassignment:
        assert group.leadership is not None
        voters = group.log.configuration.members()
        target = tuple(self._goal(group))
        progress, last_index = group.leadership.progress, group.log.last_index
        catching_up = tuple(
            LaggingReplica(replica, last_index - progress[replica].match if replica in progress else None)
            for replica in target
            if replica not in voters
        )
        ready = self._ready(group)
        waiting = reason_to_wait(group.log.configuration, target, group.replica, ready, self._domains)
        return Reassignment(group.partition, target, voters, catching_up, waiting)

    # -- on every replica

    def is_arriving(self, groups: Iterable[Group]) -> bool:
        """Whether this node is still catching up on a partition that it should host. It would be a slow
        leader of another one meanwhile."""
        arriving = [group.partition for group in groups if not group.votes and group.leader]
        return any(self._node_id in map(node_of, self.target(partition)) for partition in arriving)

    def is_copy(self, group: Group, leader: str) -> bool:
        """Whether no quorum can need this replica, which does not vote by its own log. The entry that makes
        it a voter may be among those that it lacks, so the leader's heartbeat decides. The cluster map is
        never a copy: it is small, and its changes can end a shortage."""
        partition, report = group.partition, self._reports.get(leader)
        if partition == self._control:
            return False
        if self._wants(group) and self.is_settled_by(leader, partition, group.term):
            return False
        return report is None or group.replica not in report.voters.get(partition, ())

    def is_over(self, group: Group) -> bool:
        """Whether this node should drop its replica.

        A committed entry in its own log must have removed it, and the map must not name the node. But an
        entry that it has not received may have added it again, so its leader must also report that the
        group matches this same map. After that, adding it again takes a leader whose map names the node, a
        heartbeat showing that the node uses that map too, and an acknowledgement in that leader's term.
        """
        if not self.has_moved(group):
            return False
        configurations = group.log.configurations_from(group.commit)
        return not any(group.replica in configuration.members() for configuration in configurations)

    def has_moved(self, group: Group) -> bool:
        """Whether the map does not name this node, and the leader of the group's term has reported that the
        voters match that same map. That is enough for a node that cannot extend its own log (rule 57)."""
        if not self._rows or group.leadership is not None or self._wants(group):
            return False
        leader = group.leader or ""
        return self._has_same_map(leader) and self.is_settled_by(leader, group.partition, group.term)

    def _wants(self, group: Group) -> bool:
        if group.partition == self._control and self._is_member:
            return True
        return self._node_id in map(node_of, self.target(group.partition))
