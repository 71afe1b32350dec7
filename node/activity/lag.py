"""How many committed entries each replica lacks, from the heartbeats of all nodes.

Heartbeats have different ages, and a busy leader commits hundreds of entries between two of them. So a
replica's log is compared with what its leader had committed *before* the replica's heartbeat arrived, and a
replica that keeps up has no lag. A silent replica is compared with the leader's newest heartbeat.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import cached_property

from allsource.cluster.consensus.messages import GroupStatus

BEATS_KEPT = 4


class _Heartbeat:
    def __init__(self, at: int, groups: Sequence[GroupStatus]) -> None:
        self.at = at
        self.groups = groups

    @cached_property
    def commits(self) -> dict[int, int]:
        return {line.partition: line.commit for line in self.groups}


class ReplicaLag:
    """Keeps the newest heartbeats of each node, and computes the lag only on request."""

    def __init__(self) -> None:
        self._beats: dict[str, deque[_Heartbeat]] = {}
        """By node, the newest first."""

    def record_heartbeat(self, node: str, groups: Sequence[GroupStatus], now: int) -> None:
        """Keep the groups of a member's heartbeat, which may be this node's own."""
        if node not in self._beats:
            self._beats[node] = deque(maxlen=BEATS_KEPT)
        self._beats[node].appendleft(_Heartbeat(now, groups))

    def forget(self, node: str) -> None:
        """The node is no longer a member."""
        self._beats.pop(node, None)

    def newest(self) -> dict[str, Sequence[GroupStatus]]:
        """By node, the groups of its newest heartbeat."""
        return {node: beats[0].groups for node, beats in self._beats.items()}

    def of(self, leaders: Sequence[str | None], is_up: Callable[[str], bool]) -> list[dict[str, int]]:
        """By partition, the lag of each replica for which it is known."""
        lags: list[dict[str, int]] = [{} if leader is None else {leader: 0} for leader in leaders]
        for node, beats in self._beats.items():
            at = beats[0].at if is_up(node) else None
            for line in beats[0].groups:
                leader = leaders[line.partition] if line.partition < len(leaders) else None
                if leader is None or leader == node or leader not in self._beats:
                    continue
                if (commit := self._commits_before(leader, at).get(line.partition)) is not None:
                    # The uncommitted entries of a replica that follows another leader may be overwritten.
                    has = line.last if line.leader == leader else line.commit
                    lags[line.partition][node] = max(0, commit - has)
        return lags

    def _commits_before(self, node: str, at: int | None) -> dict[int, int]:
        """A node's commit indexes in its last heartbeat before this time, or in its newest for None."""
        beats = self._beats[node]
        return next((beat for beat in beats if at is None or beat.at <= at), beats[-1]).commits
