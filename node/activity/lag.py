"""How many committed entries each replica lacks, from the heartbeats of all nodes.

Heartbeats have different ages, and a busy leader commits hundreds of entries between two of them. So a
replica's log is compared with what its leader had committed *before* the replica's heartbeat arrived, and a
replica that keeps up has no lag. A silent replica is compared with the leader's newest heartbeat.

An entry is *overdue* at a replica that still lacks it a grace period after its commit.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import cached_property

from allsource.cluster.consensus.messages import GroupStatus

BEATS_KEPT = 4
_SAMPLES_PER_GRACE = 8


class _Heartbeat:
    def __init__(self, at: int, groups: Sequence[GroupStatus]) -> None:
        self.at = at
        self.groups = groups

    @cached_property
    def commits(self) -> dict[int, int]:
        return {line.partition: line.commit for line in self.groups}


class ReplicaLag:
    """Keeps the newest heartbeats of each node, and computes the lag only on request."""

    def __init__(self, grace_us: int = 0) -> None:
        self._grace_us = grace_us
        self._beats: dict[str, deque[_Heartbeat]] = {}
        """By node, the newest first."""
        self._samples: dict[str, deque[_Heartbeat]] = {}
        """By node, some heartbeats of at least two grace periods, the oldest first."""

    def record_heartbeat(self, node: str, groups: Sequence[GroupStatus], now: int) -> None:
        """Keep the groups of a member's heartbeat, which may be this node's own."""
        if node not in self._beats:
            self._beats[node] = deque(maxlen=BEATS_KEPT)
            self._samples[node] = deque(maxlen=2 * _SAMPLES_PER_GRACE + 1)
        beat, samples = _Heartbeat(now, groups), self._samples[node]
        self._beats[node].appendleft(beat)
        if not samples or now - samples[-1].at >= self._grace_us // _SAMPLES_PER_GRACE:
            samples.append(beat)

    def forget(self, node: str) -> None:
        """The node is no longer a member."""
        self._beats.pop(node, None)
        self._samples.pop(node, None)

    def newest(self) -> dict[str, Sequence[GroupStatus]]:
        """By node, the groups of its newest heartbeat."""
        return {node: beats[0].groups for node, beats in self._beats.items()}

    def of(self, leaders: Sequence[str | None], is_up: Callable[[str], bool]) -> list[dict[str, int]]:
        """By partition, the lag of each replica for which it is known."""
        return self._lags(
            leaders, lambda leader, node, at: self._before(leader, at if is_up(node) else None)
        )

    def overdue(self, leaders: Sequence[str | None], *, periods: int = 1) -> list[dict[str, int]]:
        """Like `of`, but counts only the entries that are overdue after one or two grace `periods`."""
        return self._lags(leaders, lambda leader, _, at: self._since(leader, at - periods * self._grace_us))

    def _lags(
        self, leaders: Sequence[str | None], compared: Callable[[str, str, int], _Heartbeat]
    ) -> list[dict[str, int]]:
        """`compared` picks a leader's heartbeat, given the leader, a node and when that node was heard."""
        lags: list[dict[str, int]] = [{} if leader is None else {leader: 0} for leader in leaders]
        for node, beats in self._beats.items():
            for line in beats[0].groups:
                leader = leaders[line.partition] if line.partition < len(leaders) else None
                if leader is None or leader == node or leader not in self._beats:
                    continue
                if (commit := compared(leader, node, beats[0].at).commits.get(line.partition)) is not None:
                    # The uncommitted entries of a replica that follows another leader may be overwritten.
                    has = line.last if line.leader == leader else line.commit
                    lags[line.partition][node] = max(0, commit - has)
        return lags

    def _before(self, node: str, at: int | None) -> _Heartbeat:
        """A node's last heartbeat before this time, or its newest for None."""
        beats = self._beats[node]
        return next((beat for beat in beats if at is None or beat.at <= at), beats[-1])

    def _since(self, node: str, at: int) -> _Heartbeat:
        """A node's first sample from this time on, or else its newest heartbeat. The last one before that
        time may be of any age."""
        return next((beat for beat in self._samples[node] if beat.at >= at), self._beats[node][0])
