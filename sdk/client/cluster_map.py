"""The client's cache of each partition's leader and replicas, and of the nodes' addresses.

It may be stale. A wrong leader costs one forwarding hop, or one rejection that names the right one, but
never a wrong result. So any response may update it.

`Routes` chooses the connection for a call from it.
"""

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from allsource.client.connection import NodeConnection
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.partition import PARTITION_COUNT

Address = tuple[str, int]
_ADDRESS = re.compile(r"(?:\[([0-9A-Fa-f:.]+(?:%[\w.-]+)?)\]|([\w.-]+)):([0-9]{1,5})")
"""An IPv6 address in brackets, or a name or IPv4 address; then the port."""


class LeaderCache:
    """Leaders and replicas by partition, and addresses by node id."""

    def __init__(self) -> None:
        self.partitions = PARTITION_COUNT
        self.owners: list[str | None] = [None] * PARTITION_COUNT
        self.replicas: list[tuple[str, ...]] = [()] * PARTITION_COUNT
        self.addresses: dict[str, Address] = {}
        self._terms = [0] * PARTITION_COUNT

    def learn_cluster(self, partitions: int, addresses: Mapping[str, Address]) -> None:
        """Record what a node reports in its handshake."""
        if partitions != self.partitions:
            self.partitions = partitions
            self.owners = [None] * partitions
            self.replicas = [()] * partitions
            self._terms = [0] * partitions
        self.addresses.update(addresses)

    def learn_view(self, view: Mapping[str, Any]) -> dict[int, str | None]:
        """Apply a response of `GET /v1/cluster`. Returns the partitions whose leader changed, each with its
        previous leader if that was known.

        The response may be stale, so a leader of an older term than the known one is ignored.
        """
        changed: dict[int, str | None] = {}
        rows = view.get("partitions")
        for row in rows if isinstance(rows, list) else ():
            match row:
                case {"partition": int(partition), "owner": str() | None as owner, "term": int(term)}:
                    if 0 <= partition < self.partitions and term >= self._terms[partition]:
                        self._learn_replicas(partition, row.get("replicas"))
                        former = self.owners[partition]
                        if owner is not None:
                            self._terms[partition] = term
                            self.owners[partition] = owner
                            if owner != former:
                                changed[partition] = former
        return changed

    def _learn_replicas(self, partition: int, replicas: object) -> None:
        if isinstance(replicas, list) and all(isinstance(node, str) for node in replicas):
            self.replicas[partition] = tuple(replicas)

    def learn_hint(self, partition: int, owner: str | None) -> None:
        """Record the leader that another node named in a rejection."""
        if 0 <= partition < self.partitions:
            self.owners[partition] = owner


def describe_address(value: object) -> str:
    """An invalid address for a message, unless it may have a password."""
    shown = repr(value)
    if "@" in shown or "=" in shown:
        return f"a URL with a user or parameters (a {type(value).__name__})"
    return describe_value(value)


def read_address(text: str) -> Address:
    """Parse `host:port`, with an IPv6 host in brackets. Raises `InvalidRequest`."""
    match = _ADDRESS.fullmatch(text) if isinstance(text, str) else None
    if match and 0 < int(match[3]) < 65_536:
        return match[1] or match[2], int(match[3])
    raise InvalidRequest(
        "an address is host:port, with a node's native port, like 127.0.0.1:7101 or [::1]:7101,"
        f" not {describe_address(text)}"
    )


def members_in(view: Mapping[str, Any]) -> dict[str, Address]:
    """The node addresses in a response of `GET /v1/cluster`. Invalid entries are skipped."""
    addresses: dict[str, Address] = {}
    rows = view.get("nodes")
    for row in rows if isinstance(rows, list) else ():
        match row:
            case {"id": str(node), "address": str(address)}:
                with suppress(InvalidRequest):
                    addresses[node] = read_address(address)
    return addresses


class Routes:
    """The open connections, by node and by partition.

    `leaders[p]` is the connection to the leader of `p`, or None; most calls need nothing else.
    `replicas[p]` holds the connections to its replicas that are not silent.
    """

    def __init__(self, map_: LeaderCache) -> None:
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
