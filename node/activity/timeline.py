"""A bounded list of the changes of leaders and node states.

A change may be dated earlier than changes that were recorded before it, so readers follow the order of
recording, not the time. Each change keeps the value that it replaced. The state before any change is found
by undoing the later ones, and so stays right when old changes are dropped.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import NamedTuple

from allsource.node.activity.report import NodeState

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
    state: NodeState
    before: NodeState | None


Record = LeaderRecord | NodeRecord


class Timeline:
    """The current leaders and node states, and the changes that led to them."""

    def __init__(self, partitions: int, now: int, changes_max: int = CHANGES_MAX) -> None:
        self.leaders: list[str | None] = [None] * partitions
        self.terms = [0] * partitions
        self.states: dict[str, NodeState] = {}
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

    def set_state(self, node: str, state: NodeState, at: int) -> None:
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

    def after(self, count: int) -> tuple[list[str | None], dict[str, NodeState], list[Record]]:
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
