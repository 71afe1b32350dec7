"""What others may ask of a core at any time: who leads, and how far logs go. Nothing here changes it."""

from __future__ import annotations

from allsource.cluster.consensus.group import Group
from allsource.cluster.consensus.reassignment import Move, Moves
from allsource.cluster.consensus.syncs import LogEnd
from allsource.cluster.membership.registry import NodeRegistry
from allsource.storage.model.history import Lineage


class Questions:
    """The questions that `MultiRaft` answers. An unknown partition, or one of another node, is no error."""

    groups: dict[int, Group]
    registry: NodeRegistry
    _moves: Moves

    def leader_of(self, partition: int) -> str | None:
        """The leader of a hosted partition as this node knows it, or, of one that it does not host,
        the node whose beats say so."""
        group = self.groups.get(partition)
        return group.leader if group is not None else self.registry.leader_of(partition)

    def is_leader(self, partition: int) -> bool:
        """Whether this node leads the partition, as far as it knows."""
        group = self.groups.get(partition)
        return group is not None and group.leadership is not None

    def votes(self, partition: int) -> bool:
        """Whether this node's replica votes by its own log: whether it has caught up, that is."""
        group = self.groups.get(partition)
        return group is not None and group.votes

    def term_of(self, partition: int) -> int:
        """The newest term of the partition that this node knows of."""
        group = self.groups.get(partition)
        return group.term if group is not None else self.registry.term_of(partition)

    def is_handing_over(self, partition: int) -> bool:
        """Whether this node leads the partition and is just giving it to another."""
        group = self.groups.get(partition)
        leadership = group.leadership if group is not None else None
        return leadership is not None and leadership.successor is not None

    def entry_term(self, partition: int, index: int) -> int | None:
        """The term of an entry of a hosted partition's log; None past its end. Who waits for an entry
        recognises it by `(term, index)`, never by the index alone (rule 32)."""
        group = self.groups.get(partition)
        return group.log.term_at(index) if group is not None else None

    def lineage(self, partition: int) -> Lineage:
        """Where a hosted partition's log was restored or recovered, by log index (rule 40)."""
        group = self.groups.get(partition)
        return group.log.lineage if group is not None else ()

    def next_index(self, partition: int) -> int:
        """The index that the next entry of a partition, which is hosted here, will have."""
        return self.groups[partition].log.last_index + 1

    def acknowledged_by(self, peer: str) -> list[LogEnd]:
        """Up to where a peer's replica has acknowledged entries to this node, for each partition led here.
        Its log can be shorter only in a later term, or if it has forgotten; or if it has begun a new copy,
        which this leader has not heard of yet: so nothing is said of a partition that is changing hands."""
        found = []
        for partition, group in self.groups.items():
            progress = group.leadership.voter_at(peer) if group.leadership is not None else None
            if progress is not None and progress.match and not self.is_moving(partition):
                found.append(LogEnd(partition, group.term, progress.match))
        return found

    def moves(self) -> list[Move]:
        """The partitions led here whose voters are not those that the newest map names."""
        return self._moves.under_way(self.groups.values())

    def is_moving(self, partition: int) -> bool:
        """Whether the map wants others to vote about a partition that is kept here than do."""
        return self._moves.is_moving(self.groups[partition])

    def peer_ahead(self, version: int) -> str | None:
        """A living peer that goes by a newer cluster map than this version; None if none is known."""
        return next(
            (peer for peer in self._moves.ahead_of(version) if self.registry.is_healthy(peer)), None
        )

    def is_settled(self) -> bool:
        """Whether each partition, that of the map included, is kept as the map wants it, as far as this
        node knows from those who lead."""
        return all(map(self._is_settled, range(self.registry.partition_count + 1)))

    def _is_settled(self, partition: int) -> bool:
        group = self.groups.get(partition)
        if group is not None and group.leadership is not None:
            return self._moves.is_settled(group)
        leader = self.leader_of(partition)
        return self._moves.is_settled_by(leader, partition, self.term_of(partition))

    def commit_index(self, partition: int) -> int:
        """0 for a partition that is not hosted here."""
        group = self.groups.get(partition)
        return group.commit if group is not None else 0
