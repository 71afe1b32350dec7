"""A bounded timeline of the changes of leaders and node states, derived from this node's registry and
failure detector.

A failure is noticed later than it happens: a paused leader is replaced only after the suspicion timeout. So
a time without writes is dated back to when the old leader was last known to work, with a majority of its
replicas. It ends when this node learns of the next leader.

This node sees nothing during a pause of its own, which it records as its state `down`. Its peers have
probably elected other leaders long before it resumes, so no time without writes is dated back into a pause.

A change may be dated earlier than changes that were recorded before it, so readers follow the order of
recording, not the time. Each change keeps the value that it replaced. The state before any change is found
by undoing the later ones, and so stays right when old changes are dropped.
"""

from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from allsource.cluster.membership.liveness import DOWN, UP, FailureDetector
from allsource.cluster.membership.registry import NodeRegistry

State = str
"""A `NodeState`, or the fault of a node that runs (`health.fault_of`)."""

STARTUP_TIMEOUTS = 4
"""For this many suspicion timeouts after the start, a missing leader may only be unknown to this node."""

CHANGES_MAX = 8192
"""With 32 partitions on three nodes, a node's failure and return take about 50 changes."""


class LeaderRecord(NamedTuple):
    """A partition's leader changed from `before` to `leader`."""

    at: int
    partition: int
    leader: str | None
    term: int
    before: str | None


class NodeRecord(NamedTuple):
    """A node's state changed from `before`, which is None for a new member, to `state`."""

    at: int
    node: str
    state: State
    before: State | None


Record = LeaderRecord | NodeRecord


class Timeline:
    """The current leaders and node states, and the changes that led to them."""

    def __init__(self, partitions: int, now: int, changes_max: int = CHANGES_MAX) -> None:
        self.leaders: list[str | None] = [None] * partitions
        self.terms = [0] * partitions
        self.states: dict[str, State] = {}
        self.since = now
        """No change after this time has been dropped."""
        self.count = 0
        """The number of changes so far, including those that were dropped."""
        self._changes_max = changes_max
        self._records: deque[Record] = deque()
        self._changed_at: dict[int | str, int] = {}
        """The time of the newest change of each partition and node."""

    def set_leader(self, partition: int, leader: str | None, term: int, at: int) -> None:
        """Record a partition's leader, no earlier than its previous change."""
        at = self._in_order(partition, at)
        self._add(LeaderRecord(at, partition, leader, term, self.leaders[partition]))
        self.leaders[partition], self.terms[partition] = leader, term

    def set_state(self, node: str, state: State, at: int) -> None:
        """Record a node's state, no earlier than its previous change."""
        self._add(NodeRecord(self._in_order(node, at), node, state, self.states.get(node)))
        self.states[node] = state
        if state == "removed":
            del self.states[node], self._changed_at[node]

    def _in_order(self, subject: int | str, at: int) -> int:
        at = self._changed_at[subject] = max(at, self._changed_at.get(subject, at))
        return at

    def _add(self, record: Record) -> None:
        self._records.append(record)
        self.count += 1
        if len(self._records) > self._changes_max:
            self.since = max(self.since, self._records.popleft().at)

    def drop_until(self, at: int) -> None:
        """Let the history begin at this time, unless it begins later."""
        self.since = max(self.since, at)
        while self._records and self._records[0].at <= at:
            self._records.popleft()

    def continues(self, count: int) -> bool:
        """Whether all changes since `self.count` had this value are still there."""
        return 0 <= self.count - count <= len(self._records)

    def after(self, count: int) -> tuple[list[str | None], dict[str, State], list[Record]]:
        """The remaining changes since `self.count` had this value, in the order of recording, preceded by
        the leaders and the node states before them."""
        records = list(islice(reversed(self._records), self.count - count))
        leaders, states = self.leaders.copy(), self.states.copy()
        for record in records:
            if isinstance(record, LeaderRecord):
                leaders[record.partition] = record.before
            elif record.before is None:
                states.pop(record.node, None)
            else:
                states[record.node] = record.before
        return leaders, states, records[::-1]


class FailoverWatch:
    """Records changes in `timeline`. Call `poll` after anything that may have changed the registry or the
    detector, and at least once per heartbeat interval."""

    def __init__(
        self,
        registry: NodeRegistry,
        detector: FailureDetector,
        *,
        heartbeat_us: int,
        suspicion_us: int,
        now: int,
    ) -> None:
        self.timeline = Timeline(registry.partition_count, now)
        self._registry = registry
        self._detector = detector
        self._suspicion_us = suspicion_us
        self._overdue_us = min(2 * heartbeat_us, (heartbeat_us + suspicion_us) // 2)
        """A longer silence is more than the time between two heartbeats."""
        self._started_at = self._looked_at = now
        self._is_starting = True
        self._version = self._detector_version = -1
        self._heard_at: dict[str, int] = {}
        self._lost_at: dict[str, int] = {}
        """When a connection with each peer first broke after its last heartbeat."""
        self._resumed_at = now
        """The end of this node's latest pause."""
        self._unheard: set[int] = set()
        """The partitions without a leader that this node hears itself."""

    def record_heartbeat(self, peer: str, now: int) -> None:
        """A member's heartbeat arrived."""
        self._heard_at[peer] = now
        self._lost_at.pop(peer, None)

    def lost(self, peer: str, now: int) -> None:
        """A connection with a peer broke."""
        if peer in self._heard_at:
            self._lost_at.setdefault(peer, now)

    def is_current(self, now: int) -> bool:
        """Whether `poll`, which examines every node, can wait for the caller's timer."""
        return (
            self._version == self._registry.version
            and self._detector_version == self._detector.version
            and now - self._looked_at <= self._overdue_us
        )

    def poll(self, now: int, fault_of: Callable[[str], str] = lambda node: "") -> list[str]:
        """Record what has changed since the last call. `fault_of` returns a member's `health.fault_of`.
        Returns the nodes that are no longer members."""
        timeline, registry = self.timeline, self._registry
        if (
            now - self._looked_at > self._suspicion_us
        ):  # long enough for the peers to declare this node down
            self._resumed_at = now
            timeline.set_state(self._detector.self_id, DOWN, self._looked_at)
        self._looked_at, self._detector_version = now, self._detector.version
        removed = self._look_at_nodes(now, fault_of)
        has_changed, self._version = registry.version != self._version, registry.version
        for partition in range(registry.partition_count) if has_changed else sorted(self._unheard):
            self._look_at_partition(partition, now)
        for node in removed:
            self._heard_at.pop(node, None)
            self._lost_at.pop(node, None)
        if self._is_starting:
            timeline.drop_until(now)
            is_early = now - self._started_at < STARTUP_TIMEOUTS * self._suspicion_us
            self._is_starting = is_early and None in timeline.leaders
        return removed

    def _look_at_nodes(self, now: int, fault_of: Callable[[str], str]) -> list[str]:
        timeline, members = self.timeline, self._registry.all_nodes()
        for node in members:
            state = fault_of(node.id) or self._detector.state(node.id)
            before = timeline.states.get(node.id)
            if state != before:
                timeline.set_state(
                    node.id, state, self._worked_until(node.id, now) if before == UP else now
                )
        if len(timeline.states) == len(members):
            return []
        removed = [node for node in timeline.states if self._registry.get_node(node) is None]
        for node_id in removed:
            timeline.set_state(node_id, "removed", now)
        return removed

    def _look_at_partition(self, partition: int, now: int) -> None:
        timeline, registry = self.timeline, self._registry
        before, term_before = timeline.leaders[partition], timeline.terms[partition]
        was_heard = partition not in self._unheard
        leader, term = registry.leader_of(partition), registry.term_of(partition)
        if leader is not None and registry.is_healthy(leader):
            self._unheard.discard(partition)
        else:
            self._unheard.add(partition)
            leader, term = self._followed_by_peers(partition, term)
        if leader == before and (leader is None or term == term_before):
            return
        if before is not None:
            stopped_at = self._served_until(partition, before, now) if was_heard else now
            timeline.set_leader(partition, None, term_before, max(stopped_at, self._resumed_at))
        if leader is not None:
            never_stopped = partition in self._unheard and term == term_before
            timeline.set_leader(partition, leader, term, self._started_at if never_stopped else now)

    def _followed_by_peers(self, partition: int, term: int) -> tuple[str | None, int]:
        """The leader that only peers can hear, and its term. Just after a failure, the peers may still name
        the failed leader, so their word counts only when they have had time to notice."""
        hints = [
            hint
            for hint in self._registry.leader_hints.of(partition)
            if hint.term >= term and self._detector.silent_us(hint.leader) > 2 * self._suspicion_us
        ]
        return (max(hints).leader, max(hints).term) if hints else (None, term)

    def _served_until(self, partition: int, leader: str, now: int) -> int:
        """When a leader was last known to work and to have a majority."""
        replicas = sorted(self._worked_until(node, now) for node in self._registry.replicas_of(partition))
        # A leader without a majority steps down, so a longer silence was only this node's view.
        had_majority_at = max(replicas[(len(replicas) - 1) // 2], now - 2 * self._suspicion_us)
        return min(self._worked_until(leader, now), had_majority_at)

    def _worked_until(self, node: str, now: int) -> int:
        """When a node was last known to work: now, or when its connection broke, if no heartbeat was
        overdue by then. Otherwise at its last heartbeat."""
        if node == self._detector.self_id:
            return now
        heard_at, until = self._heard_at.get(node, self._started_at), self._lost_at.get(node, now)
        return until if until - heard_at <= self._overdue_us else heard_at
