"""Which groups a node takes part in, and with whom: what a cluster map changes, and what damage ends.

A part of `MultiRaft`, which has all that is named here. Groups come (`host`) and go by a map (`adopt`,
`_release`), or because their copy cannot be trusted (`quarantine`). Peers come and go with the map: one
that it does not name is not listened to, and nothing is sent to it.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Collection, Sequence

from allsource.cluster.consensus.balance import Balance
from allsource.cluster.consensus.group import Group
from allsource.cluster.consensus.link_health import LinkHealth
from allsource.cluster.consensus.messages import Damage, Message, Role, RoleChange, TimeoutNow, is_of
from allsource.cluster.consensus.questions import Questions
from allsource.cluster.consensus.syncs import Syncs
from allsource.cluster.membership.liveness import FailureDetector
from allsource.cluster.membership.replica_names import node_of, replica_name
from allsource.storage.model.entry import CONFIG, Configuration, make_entry
from allsource.storage.model.log import PartitionState

BOOTSTRAP_INDEX = 1
"""The entry that every replica writes alike when its log is new: the first configuration."""


class Hosting(Questions):
    """See the module's page."""

    node_id: str
    detector: FailureDetector
    map_version: int
    """The newest cluster map that was adopted."""
    damaged: dict[str, tuple[int, ...]]
    """By node, the partitions that it should keep and takes no part in, because its copy is damaged."""
    _now: int
    _peers: tuple[str, ...]
    _lanes: LinkHealth
    _balance: Balance
    _syncs: Syncs
    _dirty: dict[int, None]
    _starved: dict[int, None]
    _notice_for: dict[int, None]
    _out: dict[str, list[Message]]
    _beats_heard: dict[str, int]
    _beat_due: int
    _beat_now: bool
    _changes: list[RoleChange]
    _damaged: list[Damage]
    _released: list[int]

    @abstractmethod
    def wake_at(self, when: int) -> None: ...

    @abstractmethod
    def _begin(self, state: PartitionState, copy: int, now: int) -> Group:
        """A group with this log."""

    @abstractmethod
    def _judge(self, now: int) -> None: ...

    @abstractmethod
    def _role_changed(self, change: RoleChange) -> None: ...

    @abstractmethod
    def _send(self, peer: str, message: Message) -> None: ...

    def adopt(
        self,
        members: Sequence[str],
        replicas: Sequence[Sequence[str]],
        version: int,
        now: int,
        *,
        renewed: Collection[str] = (),
    ) -> None:
        """Go by this cluster map from now on, unless a newer one is known. `replicas`: its rows, by
        partition, the control group's last. `renewed`: members that come with another data directory than
        the map before had: what was heard of them is of another node.

        What is kept here stays until its own log says that it is over (`Ready.released`); what is to be
        kept anew, the node brings (`host`)."""
        if version <= self.map_version:
            return
        self._now = now
        self.map_version = version
        for peer in self._peers:
            if peer not in members or peer in renewed:
                self._part_from(peer, now)
        self._peers = tuple(member for member in members if member != self.node_id)
        for peer in self._peers:
            self.detector.watch(peer, now)
            self._lanes.watch(peer)
        self._take_map(members, replicas, version)
        self._set_damaged(self.damaged[self.node_id])
        self._judge(now)
        self._beat_due = now
        self.wake_at(now)

    def _take_map(self, members: Sequence[str], replicas: Sequence[Sequence[str]], version: int) -> None:
        self.registry.adopt(members, [tuple(map(node_of, row)) for row in replicas])
        self._moves.adopt(members, replicas, version)

    def _part_from(self, peer: str, now: int) -> None:
        """The peer, or the data directory that went by its name, is no member any more."""
        self.registry.unregister_node(peer)
        self.detector.forget(peer)
        self._lanes.forget(peer)
        self._balance.peer_down(peer)
        self._moves.forget(peer)
        self._beats_heard.pop(peer, None)
        self.damaged.pop(peer, None)
        self._out.pop(peer, None)
        for group in self.groups.values():
            group.peer_left(peer, now)

    def host(self, state: PartitionState, copy: int, now: int) -> None:
        """Begin to keep a partition that the adopted map gives to this node, as this copy. Its log comes
        from the leader; until that lets it vote, it neither stands nor counts."""
        self._now = now
        partition = state.partition
        assert partition not in self.groups, f"partition {partition} is kept already"
        self.groups[partition] = self._begin(state, copy, now)
        self._damaged = [damage for damage in self._damaged if damage.partition != partition]
        self._set_damaged(set(self.damaged[self.node_id]) - {partition})

    def _set_damaged(self, damaged: Collection[int]) -> None:
        """These copies are damaged. One that this node should not keep concerns nobody else."""
        kept = self.registry.hosted_by(self.node_id)
        self.damaged[self.node_id] = tuple(partition for partition in kept if partition in damaged)
        self._beat_now = True
        self.wake_at(self._now)

    def _is_named(self, partition: int, copy: int) -> bool:
        """Whether this copy is one that the map, if there is one, gives to this node."""
        target = self._moves.target(partition)
        return not target or replica_name(self.node_id, copy) in target

    def voting_nodes(self) -> dict[int, set[str]]:
        """The nodes that vote, by the log of each partition in which this node votes."""
        return {
            partition: {node_of(replica) for replica in group.log.configuration.members()}
            for partition, group in self.groups.items()
            if group.votes
        }

    def _note_voters(self, group: Group) -> None:
        """The registry judges by who votes, where that is not what the map says."""
        configuration = group.take_configuration()
        if configuration is not None:
            self.registry.set_voters(group.partition, map(node_of, configuration.voters))

    def _release(self) -> None:
        """Part from the copies that are over."""
        over = [p for p, group in self.groups.items() if self._moves.is_over(group)]
        for partition in over:
            if partition not in self._dirty:  # else it has something to tell first
                self._forget_group(partition)
                self._released.append(partition)

    def _forget_group(self, partition: int) -> None:
        del self.groups[partition]
        self._drop_messages_of(partition)
        self.registry.set_voters(partition, ())

    def quarantine(self, partition: int, reason: str, now: int) -> None:
        """A record of this node's copy of the partition is damaged: take no part in it any more (rule 17).

        From now on this node treats the partition as one that it does not keep: it gives no vote, no
        acknowledgement and no read, and its beats have no line for it. If it leads, it steps down at once
        and tells the follower that has most of the log to stand. Messages that were about to go out for
        the partition are dropped. Nothing happens if it is not kept here, or was given up before.
        """
        group = self.groups.get(partition)
        if group is None:
            return
        self._now = now
        self._forget_group(partition)
        if group.leadership is not None:
            heir = self._balance.heir(group.leadership, partition)
            if heir is not None:
                self._send(heir, TimeoutNow(partition, group.term))
        change = RoleChange(partition, group.term, Role.FOLLOWER, None)
        self._changes.append(change)
        self._role_changed(change)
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
        """Begin a log with the entry that every founder writes alike."""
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
