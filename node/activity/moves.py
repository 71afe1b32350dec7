"""The progress of all replica moves of the cluster, from the heartbeats of all nodes.

No node knows the size of one partition, so progress is counted in *items*: log entries plus events.
Entries alone would equate a batch with a single append. Bytes are an estimate: the items times the stored
size of an average one. The cluster map's own partition is small, and left out of the totals.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil
from typing import NamedTuple

from allsource.cluster.consensus.messages import GroupStatus
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.replica_names import generation_of, node_of, replica_name
from allsource.cluster.membership.space import Shortage
from allsource.cluster.membership.status import BLOCKED, COPYING, SWITCHING, MoveProgress, Rebalance

WINDOW_S = 30
"""Rates are measured over this time. A leader's moves are blocked if it has copied nothing in it."""
NOT_STARTED = "has not been started"
_CAUGHT_UP = 0.99


class Unsettled(NamedTuple):
    """A partition whose leader has not reported that it matches the map."""

    leader: str | None
    voters: Sequence[str] | None
    """The names of the voting replicas. None if unknown, as with a leader of release 0.10."""
    replicas: Mapping[str, GroupStatus]
    """By node, the replica in its newest heartbeat."""
    lags: Mapping[str, int]
    as_tables: Mapping[str, int] = {}
    """By node that receives the partition as tables, its progress in items."""
    events: Mapping[str, int] = {}
    """By node, the events of its replica."""


class _Copy(NamedTuple):
    """The items of a new replica."""

    sender: str | None
    """The node whose queue it is in: the leader, or the receiver of tables."""
    copied: int
    missing: int


_Copies = dict[tuple[int, str], _Copy]
"""By partition and receiver."""


@dataclass(slots=True)
class _Queue:
    """The items that one node has to copy, and how they have changed during the window."""

    missing: int = 0
    sent: int = 0
    gained: int = 0
    """The items that were sent, less those that were appended."""
    was_busy: bool = False
    """Whether it had something to copy when the window began."""

    def seconds_left(self, elapsed_s: float) -> int | None:
        if self.missing * elapsed_s <= self.sent:  # a busy follower always lacks the newest entries
            return 1
        return ceil(self.missing * elapsed_s / self.gained) if self.gained > 0 else None

    def is_stalled(self) -> bool:
        """A copy that appends seem to outpace is not: the old events may be larger than the new ones."""
        return self.was_busy and self.missing > 0 and not self.sent


@dataclass(frozen=True, slots=True)
class Observation:
    """What one node knows of the cluster's replicas at one time."""

    map: ClusterMap
    unsettled: Mapping[int, Unsettled]
    unavailable: Mapping[str, str]
    """By member that cannot store entries, the reason, such as `is down`."""
    damaged: Mapping[str, Collection[int]]
    item_bytes: float = 0.0
    """The stored size of an average item; 0 if it is unknown."""
    shortages: Mapping[str, Shortage] = field(default_factory=dict)
    """By member whose copies wait for disk space."""

    def holders(self, partition: int) -> tuple[str, ...]:
        """The nodes that have a voting replica. A voter whose node has replaced it does not count."""
        if (part := self.unsettled.get(partition)) is None:
            return self.map.nodes_of(partition)
        names = {node_of(name): name for name in self.map.replicas[partition]}
        names |= {node: replica_name(node, line.replica_generation) for node, line in part.replicas.items()}
        if part.voters is None:
            return tuple(node for node, name in names.items() if self._seems_to_vote(name, part))
        return tuple(node_of(name) for name in part.voters if names.get(node_of(name), name) == name)

    def _seems_to_vote(self, name: str, part: Unsettled) -> bool:
        if not generation_of(name):  # a founder's replica votes from the start
            return True
        if (node := node_of(name)) not in part.replicas:
            return node not in part.as_tables and self.unavailable.get(node, NOT_STARTED) != NOT_STARTED
        copy = _copy_to(node, part)
        return copy.copied > _CAUGHT_UP * (copy.copied + copy.missing)

    def fault(self, node: str, partition: int) -> str:
        """Why the node cannot store the partition's entries; empty if it can."""
        if node in self.unavailable:
            return f"{node} {self.unavailable[node]}"
        return f"the replica on {node} is corrupt" if partition in self.damaged.get(node, ()) else ""

    def under_replicated(self) -> tuple[int, ...]:
        """The partitions of events that have fewer available voters than the map names."""
        if not (self.unsettled or self.unavailable or any(self.damaged.values())):
            return ()
        members = {member.id for member in self.map.members}
        return tuple(
            p
            for p, row in enumerate(self.map.replicas[:-1])
            if sum(node in members and not self.fault(node, p) for node in self.holders(p)) < len(row)
        )

    def moving(self) -> dict[int, tuple[str, ...]]:
        """The holders of each partition whose holders differ from the map."""
        holders = {p: self.holders(p) for p in sorted(self.unsettled)}
        return {p: nodes for p, nodes in holders.items() if {*nodes} != {*self.map.nodes_of(p)}}

    def obstacle(self, partition: int, holders: Collection[str]) -> str:
        """What keeps a move from finishing; empty if nothing does. A change of voters needs its new
        replicas, and either a majority without them or every replica of the target."""
        leader, wanted = self.unsettled[partition].leader, self.map.nodes_of(partition)
        if leader is None or leader in self.unavailable:
            return "there is no leader"
        if self.map.paused and partition != self.map.control and {*wanted} - {*holders}:
            return "the cluster is paused"
        staying = [node for node in wanted if node in holders and not self.fault(node, partition)]
        needed = [node for node in wanted if node not in holders or 2 * len(staying) <= len(wanted)]
        faults = (self.fault(node, partition) or self._lack(node, holders) for node in sorted(needed))
        return "; ".join(filter(None, faults))

    def _lack(self, node: str, holders: Collection[str]) -> str:
        """The copies that wait for their turn lack the same space as those that have begun."""
        if node in holders or (shortage := self.shortages.get(node)) is None:
            return ""
        free, needed = shortage.free_bytes >> 20, ceil(shortage.needed_bytes / (1 << 20))
        return (
            f"{node} lacks disk space: it has {free} MiB free, and needs {needed} MiB plus what is left to"
            " copy"
        )


class MoveHistory:
    """Remembers the copies since replicas began to move, for their total and their rate."""

    def __init__(self) -> None:
        self._copies: _Copies = {}
        self._samples: deque[tuple[float, _Copies]] = deque()
        """The copies at each second of the window, the oldest first."""
        self._conditions: object = None
        """The map version and the unavailable nodes of the samples. Others give another rate."""
        self._item_bytes = 0.0

    def observe(self, seen: Observation, now_s: float) -> Rebalance:
        """Record an observation, and return the progress."""
        moving = seen.moving()
        self._record(seen, moving, now_s)
        elapsed_s, queues = now_s - self._samples[0][0], self._queues()
        stalled = {node for node, queue in queues.items() if elapsed_s >= WINDOW_S and queue.is_stalled()}
        moves = tuple(self._move(seen, p, moving[p], stalled) for p in moving)
        times_s = [queue.seconds_left(elapsed_s) for queue in queues.values() if queue.missing]
        has_end = elapsed_s >= 1 and all(times_s) and all(move.state != BLOCKED for move in moves)
        sent = sum(queue.sent for queue in queues.values())
        progress, total, left = _amounts(self._copies.values(), self._item_bytes)
        return Rebalance(
            under_replicated=seen.under_replicated(),
            progress=progress,
            bytes_total=total,
            bytes_left=left,
            bytes_per_s=round(sent * self._item_bytes / elapsed_s) if elapsed_s >= 1 else 0,
            seconds_left=max(filter(None, times_s), default=None) if has_end else None,
            moves=moves,
        )

    def _record(self, seen: Observation, moving: Mapping[int, Collection[str]], now_s: float) -> None:
        running = {
            (partition, node): _copy_to(node, seen.unsettled[partition])
            for partition, holders in moving.items()
            for node in seen.map.nodes_of(partition)
            if node not in holders and partition != seen.map.control
        }
        finished = {
            (partition, node): _Copy(copy.sender, copy.copied + copy.missing, 0)
            for (partition, node), copy in self._copies.items()
            if moving and (partition, node) not in running and node in seen.map.nodes_of(partition)
        }
        self._copies = running | finished
        if not (finished and self._item_bytes):  # a dropped replica still takes space for a while
            self._item_bytes = seen.item_bytes
        samples, conditions = self._samples, (seen.map.version, seen.unavailable, bool(moving))
        if conditions != self._conditions:
            self._conditions = conditions
            samples.clear()
        if not samples or now_s - samples[-1][0] >= 1:
            samples.append((now_s, self._copies))
        while len(samples) > 1 and now_s - samples[1][0] >= WINDOW_S:
            samples.popleft()

    def _queues(self) -> dict[str | None, _Queue]:
        """By sender. The senders work in parallel."""
        queues = defaultdict[str | None, _Queue](_Queue)
        for sender, _, missing in self._copies.values():
            queues[sender].missing += missing
        for key, before in self._samples[0][1].items():
            if (copy := self._copies.get(key)) is None:
                continue
            if copy.copied > before.copied or (copy.missing and copy.sender == before.sender):
                queue = queues[key[1] if before.sender == key[1] else copy.sender]
                queue.sent += max(0, copy.copied - before.copied)
                queue.gained += before.missing - copy.missing
                queue.was_busy = True
        return queues

    def _move(
        self,
        seen: Observation,
        partition: int,
        holders: tuple[str, ...],
        stalled: Collection[str | None],
    ) -> MoveProgress:
        leader, wanted = seen.unsettled[partition].leader, seen.map.nodes_of(partition)
        copies = {node: _copy_to(node, seen.unsettled[partition]) for node in wanted if node not in holders}
        lagging = sorted(node for node, copy in copies.items() if copy.missing)
        obstacle = seen.obstacle(partition, holders)
        by_raft = [node for node in lagging if copies[node].sender == leader]
        if by_raft and leader in stalled and not obstacle:
            obstacle = f"{leader} has copied nothing to {', '.join(by_raft)} for {WINDOW_S} s"
        item_bytes = 0.0 if partition == seen.map.control else self._item_bytes
        progress, total, left = _amounts(copies.values(), item_bytes)
        return MoveProgress(
            partition=partition,
            leader=leader,
            holders=holders,
            wanted=wanted,
            state=BLOCKED if obstacle else COPYING if lagging else SWITCHING,
            blocked_by=obstacle,
            progress=progress,
            bytes_total=total,
            bytes_left=left,
        )


def _amounts(copies: Collection[_Copy], item_bytes: float) -> tuple[float, int, int]:
    """The copied fraction, the bytes in total, and the bytes left."""
    missing = sum(copy.missing for copy in copies)
    total = missing + sum(copy.copied for copy in copies)
    return 1 - missing / total if total else 1.0, round(total * item_bytes), round(missing * item_bytes)


def _copy_to(node: str, part: Unsettled) -> _Copy:
    committed = max((line.commit for line in part.replicas.values()), default=0)
    events = max(part.events.values(), default=0)
    if (copied := part.as_tables.get(node)) is not None:
        return _Copy(node, copied, max(1, committed + events - copied))
    if (line := part.replicas.get(node)) is None:
        return _Copy(part.leader, 0, committed + events)
    lag = part.lags.get(node, max(0, committed - line.last))
    arrived = part.events.get(node, 0)
    return _Copy(part.leader, line.last + arrived, lag + events - arrived if lag else 0)
