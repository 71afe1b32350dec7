"""The leaders that peers report following, used to route around a broken link.

Links fail independently. If the link between a and c is cut and b reaches both, c rightly remains the
leader, and a learns of it only from b's heartbeats. Node a can then ask b to relay a request (`router`,
`PassOn`).

Hints from before this node lost contact with a leader are worthless: all nodes may have lost it at the same
moment, and their earlier heartbeats still name it. They are discarded at that point, and only later
heartbeats count. A hint that turns out to be stale is discarded too.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple


class LeaderHint(NamedTuple):
    """A peer's report that it follows a leader in this term."""

    term: int
    peer: str
    leader: str


class LeaderHints:
    """The latest hint from each peer for each partition."""

    def __init__(self) -> None:
        self._hints: dict[str, dict[int, LeaderHint]] = {}
        """By peer and partition."""

    def heard(self, peer: str, partition: int, leader: str, term: int) -> None:
        """Record from a heartbeat that the peer follows `leader` in this term; empty if it follows none."""
        hints = self._hints.setdefault(peer, {})
        if leader and leader != peer:
            hints[partition] = LeaderHint(term, peer, leader)
        else:
            hints.pop(partition, None)

    def forget(self, node_id: str) -> None:
        """This node lost contact with another: discard the hints from it and about it."""
        self._hints.pop(node_id, None)
        for hints in self._hints.values():
            for partition in [p for p, one in hints.items() if one.leader == node_id]:
                del hints[partition]

    def doubt(self, peer: str, partition: int) -> None:
        """The peer could not relay a request: discard its hint until its next heartbeat."""
        self._hints.get(peer, {}).pop(partition, None)

    def of(self, partition: int) -> Iterator[LeaderHint]:
        """The hints for a partition."""
        for hints in self._hints.values():
            if partition in hints:
                yield hints[partition]
