"""Which cluster a node belongs to, or is about to found: what the handshake says about it (rule 10).

Nodes that start from one file share `cluster_id` and keys, even if they belong to two clusters that were
founded one after the other. The founding id (`cluster.membership.founding`) tells such clusters apart.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

WRONG_CLUSTER = "wrong_cluster"
"""The error code for a node or client of another cluster."""
FOUNDING_HEADER = "X-Allsource-Founding-Id"
"""The request header in which an HTTP caller names the cluster that it means."""


class EmptyDirectory(NamedTuple):
    """What a node reports while it has no data and could join a cluster (rule 58)."""

    running_us: int
    """The time since it started."""
    free_bytes: int | None
    """None if its backend has no local disk."""
    reserve_bytes: int
    can_join: bool | None
    """Whether only its old directory keeps it from joining. None until its requests have an outcome."""


class EmptyPeer(NamedTuple):
    """A dialled node that runs on an empty directory, instead of the expected one."""

    replica_id: str
    directory: EmptyDirectory


class Origin(NamedTuple):
    """What a peer reports about its cluster."""

    founding_id: str
    """Empty if the node is not a member yet, or has not learned the id yet."""
    terms: Mapping[str, str]
    """From a founder: what all founders must agree on (`founding_terms`). Empty for any other node."""
    expects: str = ""
    """From a dialler: the replica id that it knows for the node that it dialled. Empty if it knows none."""
    members: tuple[str, ...] = ()
    """From a dialler that is a member: the HTTP addresses at which the dialled node can ask to join."""
    quorum: int = 0
    """Of a dialler that is a member: how many members it is connected to, itself included, if they are a
    majority of its cluster. Otherwise 0."""
    empty: EmptyDirectory | None = None
    """From an acceptor with an empty data directory."""

    def listed(self) -> list[Any]:
        """The origin as WELCOME and IDENTITY carry it."""
        empty = [] if self.empty is None else [list(self.empty)]
        return [self.founding_id, dict(self.terms), self.expects, list(self.members), self.quorum, *empty]


class OriginCheck(Protocol):
    """The handshake's checks of origins. A method rejects a connection by raising `ProtocolError`."""

    def origin(self, dialled: str = "") -> Origin:
        """This node's origin. `dialled`: the peer that it dialled; empty if it accepted the connection."""
        ...

    def welcome_client(self) -> str:
        """The founding id to tell a client; empty if this node has none."""
        ...

    def check_acceptor(self, node_id: str, origin: Origin) -> None:
        """Check the node that was dialled, at its WELCOME."""
        ...

    def check_dialler(self, node_id: str, origin: Origin) -> None:
        """Check a peer that dialled, at its IDENTITY, whether or not it is a member."""
        ...

    def check_founder(self, node_id: str, origin: Origin) -> None:
        """Check a member that dialled, before its start is remembered."""
        ...


class NoOriginCheck:
    """An `OriginCheck` that sends an empty origin and accepts every connection."""

    def origin(self, dialled: str = "") -> Origin:
        return Origin("", {})

    def welcome_client(self) -> str:
        return ""

    def check_acceptor(self, node_id: str, origin: Origin) -> None:
        pass

    def check_dialler(self, node_id: str, origin: Origin) -> None:
        pass

    def check_founder(self, node_id: str, origin: Origin) -> None:
        pass
