"""Chooses the connection for a call, from the client's current map of the cluster."""

from __future__ import annotations

from collections.abc import Collection

from allsource.client.cluster_map import ClusterMap
from allsource.client.connection import NodeConnection


class Routes:
    """The open connections, by node and by partition.

    `leaders[p]` is the connection to the leader of `p`, or None; most calls need nothing else.
    `replicas[p]` holds the connections to its replicas that are not silent.
    """

    def __init__(self, map_: ClusterMap) -> None:
        self.map = map_
        self.open: dict[str, NodeConnection] = {}
        self.silent: set[str] = set()
        """Nodes that owe responses and send nothing: paused, unreachable or very slow."""
        self.leaders: list[NodeConnection | None] = []
        self.replicas: list[list[NodeConnection]] = []
        self._turn = 0
        self.relink()

    def relink(self) -> None:
        """Bring the lists up to date after a change of connections or of the map."""
        find = self.open.get
        self.leaders = [None if owner is None else find(owner) for owner in self.map.owners]
        self.replicas = [
            [self.open[node] for node in nodes if node in self.open and node not in self.silent]
            for nodes in self.map.replicas
        ]

    def leader(self, partition: int) -> NodeConnection | None:
        """The leader's connection, if the leader is known and connected."""
        return self.leaders[partition] if 0 <= partition < len(self.leaders) else None

    def replica(self, partition: int) -> NodeConnection | None:
        """A replica's connection, round-robin; any node's if no replica is connected."""
        replicas = self.replicas[partition] if 0 <= partition < len(self.replicas) else []
        return self._next(replicas) if replicas else self.other()

    def other(self, avoid: Collection[str] = ()) -> NodeConnection | None:
        """Any connection except those of `avoid`, round-robin. A silent node is the last resort."""
        others = [c for node, c in self.open.items() if node not in avoid and node not in self.silent]
        others = others or [c for node, c in self.open.items() if node not in avoid]
        return self._next(others) if others else None

    def _next(self, connections: list[NodeConnection]) -> NodeConnection:
        self._turn += 1
        return connections[self._turn % len(connections)]

    def all_owners_are_connected(self) -> bool:
        """Whether every partition's leader is known and connected."""
        return None not in self.leaders
