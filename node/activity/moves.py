"""The progress of all replica moves of the cluster, as a function of the inventory.

A copy advances in *items*: log entries plus events. Entries alone would equate a batch with a single
append, and a replica's bytes also change with each compaction. Its items share the partition's size evenly.
The cluster map's own partition is small, and left out of the totals.
"""

from collections import defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from typing import NamedTuple

from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.inventory import HeldReplica, Inventory, present_replicas, voting_nodes
from allsource.cluster.membership.replica_names import generation_of, node_of
from allsource.cluster.membership.space import Shortage
from allsource.cluster.membership.status import BLOCKED, COPYING, SWITCHING, MoveProgress, Rebalance

WINDOW_S = 30
"""Rates are measured over this time. A leader's moves are blocked if it has copied nothing in it."""
NOT_STARTED = "has not been started"
_CAUGHT_UP = 0.99


class Unsettled(NamedTuple):
    """A partition whose leader has not reported that it matches the map."""

    leader: str | None
    last_voters: Sequence[str] | None
    """The voting replicas in the leader's last heartbeat, or else in this node's log; None if unknown."""
    lags: Mapping[str, int]


class _Copy(NamedTuple):
    """The items of a new replica."""

    sender: str | None
    """The node whose queue it is in: the leader, or the receiver of tables."""
    copied: int
    missing: int
    size: int
    """The bytes of the complete replica; 0 if they are unknown."""
    shown_bytes: float | None = None
    """The copied bytes, where they differ from the share of the size (`after`)."""

    @property
    def copied_bytes(self) -> float:
        return self.bytes_of(self.copied) if self.shown_bytes is None else self.shown_bytes

    @property
    def bytes_left(self) -> float:
        return max(0, self.size - self.copied_bytes) if self.missing else 0

    def after(self, before: _Copy | None) -> _Copy:
        """Appends and compactions change the bytes of an average item, but not what has been copied."""
        if before is None or not before.size or self.copied < before.copied:
            return self
        has_advanced = self.copied > before.copied or not self.missing
        copied = max(before.copied_bytes, self.copied_bytes if has_advanced else 0)
        return self._replace(shown_bytes=copied, size=max(self.size, round(copied)))

    def bytes_of(self, items: int) -> float:
        return self.size * items / (self.copied + self.missing or 1)

    def work_of(self, items: int) -> float:
        """Their bytes, or else their number."""
        return self.bytes_of(items) or items


_Copies = dict[tuple[int, str], _Copy]
"""By partition and receiver."""


@dataclass(slots=True)
class _Queue:
    """The work that one node has to do, and how it has changed during the window."""

    missing: float = 0
    sent: float = 0
    gained: float = 0
    """What was sent, less what was appended."""
    sent_bytes: float = 0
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
    inventory: Inventory
    unsettled: Mapping[int, Unsettled]
    unavailable: Mapping[str, str]
    """By member that cannot store entries, the reason, such as `is down`."""
    damaged: Mapping[str, Collection[int]]

    def holders(self, partition: int) -> tuple[str, ...]:
        """The nodes that have a voting replica. The inventory has them unless no running leader has
        reported them; then they are the last known voters, or else a guess."""
        if (part := self.unsettled.get(partition)) is None:
            return self.map.nodes_of(partition)
        if partition in self.inventory.voters:
            return self.inventory.voters[partition]
        present = present_replicas(self.map.replicas[partition], self._hosted(partition))
        if part.last_voters is None:
            return tuple(node for node, name in present.items() if self._seems_to_vote(name, partition))
        return voting_nodes(part.last_voters, present)

    def _hosted(self, partition: int) -> dict[str, HeldReplica]:
        replicas = self.inventory.replicas.get(partition, {})
        return {node: held for node, held in replicas.items() if held.is_hosted}

    def _seems_to_vote(self, name: str, partition: int) -> bool:
        if not generation_of(name):  # a founder's replica votes from the start
            return True
        node = node_of(name)
        copy = self.copy_to(node, partition)
        if node not in self._hosted(partition):
            return copy.sender != node and self.unavailable.get(node, NOT_STARTED) != NOT_STARTED
        return copy.copied > _CAUGHT_UP * (copy.copied + copy.missing)

    def copy_to(self, node: str, partition: int) -> _Copy:
        """How much of an unsettled partition the node has."""
        part, hosted = self.unsettled[partition], self._hosted(partition)
        size = 0 if partition == self.map.control else self.inventory.sizes.get(partition, 0)
        committed = max((each.commit for each in hosted.values()), default=0)
        events = max((each.events for each in hosted.values()), default=0)
        held = self.inventory.replicas.get(partition, {}).get(node, HeldReplica())
        if held.copied is not None:
            return _Copy(node, held.copied, max(1, committed + events - held.copied), size)
        if not held.is_hosted:
            return _Copy(part.leader, 0, committed + events, size)
        lag = part.lags.get(node, max(0, committed - held.last))
        return _Copy(part.leader, held.last + held.events, lag + events - held.events if lag else 0, size)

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

    def obstacle(self, partition: int, holders: Collection[str], lacks: Mapping[str, str]) -> str:
        """What keeps a move from finishing; empty if nothing does. A change of voters needs its new
        replicas, and either a majority without them or every replica of the target."""
        leader, wanted = self.unsettled[partition].leader, self.map.nodes_of(partition)
        if leader is None or leader in self.unavailable:
            return "there is no leader"
        if self.map.paused and partition != self.map.control and {*wanted} - {*holders}:
            return "the cluster is paused"
        staying = [node for node in wanted if node in holders and not self.fault(node, partition)]
        needed = [node for node in wanted if node not in holders or 2 * len(staying) <= len(wanted)]
        lacks = {node: lack for node, lack in lacks.items() if node not in holders}
        faults = (self.fault(node, partition) or lacks.get(node) for node in sorted(needed))
        return "; ".join(filter(None, faults))

    def lacks(self, copies: _Copies) -> dict[str, str]:
        """By node whose copies wait for disk space, what it lacks for all copies to its machine. Those that
        wait for their turn lack the same space as those that have begun."""
        machines, lacks = self.map.machines(), {}
        for node, (_, free, needed) in shortages(self.map, self.inventory).items():
            arriving = [copy for (_, to), copy in copies.items() if machines.get(to) == machines.get(node)]
            more = needed - free + sum(copy.bytes_of(copy.missing) for copy in arriving)
            lacks[node] = (
                f"{node} lacks disk space: it has {free >> 20} MiB free, and needs about"
                f" {ceil(more / (1 << 20))} MiB more for all its copies"
            )
        return lacks


def shortages(newest: ClusterMap, inventory: Inventory) -> dict[str, Shortage]:
    """By running member that waits with a copy that the map asks for."""
    return {
        node: shortage
        for node, shortage in inventory.shortages.items()
        if any(p < newest.control and node in newest.nodes_of(p) for p in shortage.partitions)
    }


class MoveHistory:
    """Remembers the copies since replicas began to move, for their total and their rate."""

    def __init__(self) -> None:
        self._copies: _Copies = {}
        self._samples: deque[tuple[float, _Copies]] = deque()
        """The copies at each second of the window, the oldest first."""
        self._conditions: object = None
        """The map version and the unavailable nodes of the samples. Others give another rate."""

    def observe(self, seen: Observation, now_s: float) -> Rebalance:
        """Record an observation, and return the progress."""
        moving = seen.moving()
        self._record(seen, moving, now_s)
        elapsed_s, queues = now_s - self._samples[0][0], self._queues()
        stalled = {node for node, queue in queues.items() if elapsed_s >= WINDOW_S and queue.is_stalled()}
        lacks = seen.lacks(self._copies)
        moves = tuple(_move(seen, p, moving[p], self._copies, stalled, lacks) for p in moving)
        times_s = [queue.seconds_left(elapsed_s) for queue in queues.values() if queue.missing]
        has_end = elapsed_s >= 1 and all(times_s) and all(move.state != BLOCKED for move in moves)
        sent = sum(queue.sent_bytes for queue in queues.values())
        progress, total, left = _amounts(self._copies.values())
        return Rebalance(
            under_replicated=seen.under_replicated(),
            progress=progress,
            bytes_total=total,
            bytes_left=left,
            bytes_per_s=round(sent / elapsed_s) if elapsed_s >= 1 else 0,
            seconds_left=max(filter(None, times_s), default=None) if has_end else None,
            moves=moves,
        )

    def _record(self, seen: Observation, moving: Mapping[int, Collection[str]], now_s: float) -> None:
        running = {
            (partition, node): seen.copy_to(node, partition).after(self._copies.get((partition, node)))
            for partition, holders in moving.items()
            for node in seen.map.nodes_of(partition)
            if node not in holders and partition != seen.map.control
        }
        finished = {
            (partition, node): copy._replace(copied=copy.copied + copy.missing, missing=0, shown_bytes=None)
            for (partition, node), copy in self._copies.items()
            if moving and (partition, node) not in running and node in seen.map.nodes_of(partition)
        }
        self._copies = running | finished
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
        for each in self._copies.values():
            queues[each.sender].missing += each.work_of(each.missing)
        for key, before in self._samples[0][1].items():
            if (copy := self._copies.get(key)) is None:
                continue
            if copy.copied > before.copied or (copy.missing and copy.sender == before.sender):
                queue = queues[key[1] if before.sender == key[1] else copy.sender]
                sent = max(0, copy.copied - before.copied)
                queue.sent += copy.work_of(sent)
                queue.sent_bytes += copy.bytes_of(sent)
                queue.gained += copy.work_of(before.missing - copy.missing)
                queue.was_busy = True
        return queues


def _move(
    seen: Observation,
    partition: int,
    holders: tuple[str, ...],
    recorded: _Copies,
    stalled: Collection[str | None],
    lacks: Mapping[str, str],
) -> MoveProgress:
    leader, wanted = seen.unsettled[partition].leader, seen.map.nodes_of(partition)
    new = [node for node in wanted if node not in holders]
    copies = {node: recorded.get((partition, node)) or seen.copy_to(node, partition) for node in new}
    lagging = sorted(node for node, copy in copies.items() if copy.missing)
    obstacle = seen.obstacle(partition, holders, lacks)
    by_raft = [node for node in lagging if copies[node].sender == leader]
    if by_raft and leader in stalled and not obstacle:
        obstacle = f"{leader} has copied nothing to {', '.join(by_raft)} for {WINDOW_S} s"
    progress, total, left = _amounts(copies.values())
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


def _amounts(copies: Collection[_Copy]) -> tuple[float, int, int]:
    """The copied fraction, the bytes in total, and the bytes left."""
    missing = sum(copy.bytes_left if copy.size else copy.missing for copy in copies)
    total = sum(copy.size or copy.copied + copy.missing for copy in copies)
    left = sum(copy.bytes_left for copy in copies)
    return 1 - missing / total if total else 1.0, sum(copy.size for copy in copies), round(left)
