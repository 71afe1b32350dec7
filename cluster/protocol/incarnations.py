"""Detects a node that started from an outdated copy of its data directory.

Raft requires that a node never forgets a vote or an acknowledgement, and both are stored in the data
directory. A node can lose them in two ways without noticing: its directory is empty
(`node.bootstrap.join_state`), or it is an *older copy*. A copy has the right replica id, and after enough
starts it reaches the original's incarnation too. Therefore:

* Every start has a number (the incarnation) and a random nonce, both durable before the node sends
  anything. A node keeps the nonces of all its starts.
* Every node durably records the newest start that it has met of each peer, before it acts on any message
  from that peer.
* In each handshake, both sides ask for the nonce of the start that they remember. The real directory knows
  it. A copy from before that start does not, however often it is restarted: it either has no start with
  that number, or drew a different nonce for it.
* A leader also knows what the replica has acknowledged. When it first meets a new start, it compares that
  with the start's log end, which as (term, index) never decreases. This also detects a copy taken during
  the newest start.

Two cases go undetected: a copy taken during the newest start, if no live leader received a later
acknowledgement; and a copy from before starts that none of the running nodes met, because they were down or
cut off. PROTOCOL.md describes the messages; this module makes the decisions.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from allsource.cluster.protocol.frames import ProtocolError
from allsource.storage.model.identity import Identity

START_NONCE_BYTES = 16
REGRESSED = "regressed"
"""The error code for an outdated data directory. It takes effect only from an authenticated peer."""

IDENTITY_CHANGED = "identity_changed"
"""The error code for a known node with another data directory."""
REMOVED = "removed"
"""The error code for a data directory that the cluster map has removed."""
NOT_A_MEMBER = "unknown_node"
"""The error code for a node that is not a member. It may ask to join."""
FOUNDERS_DIFFER = "founders_differ"
"""The error code for a founder that would found the cluster with a different map or different events."""
NOT_AGREED = "not_agreed"
"""The error code for a founder that does not leave out the same missing nodes, or not yet."""
PEER_ONLY_CODES = frozenset({REGRESSED, REMOVED, NOT_A_MEMBER, FOUNDERS_DIFFER, NOT_AGREED})
"""The codes that a node acts on. They are accepted only from a side that has proved the cluster secret."""


def what_works(node_id: str) -> str:
    """The advice for a node whose data directory has lost its votes and log."""
    return (
        "stop this node and put back the newest directory that it had. If that is permanently lost, run "
        f"`allsource cluster replace {node_id}` and start the node with an empty directory; it then "
        "fetches its data from the other nodes"
    )


class Start(NamedTuple):
    """One start of a node's process on its data directory."""

    replica_id: str
    incarnation: int
    nonce: bytes
    """START_NONCE_BYTES random bytes, drawn at that start."""


class LogEnd(NamedTuple):
    """The durable end of a replica's log. `(term, last_index)` never decreases."""

    partition: int
    term: int
    """The newest term that the replica knows (not that of its last entry)."""
    last_index: int


class Memory(Protocol):
    """The persistent state that a node's handshakes need. Every call must be fast."""

    def nonce_of(self, incarnation: int) -> bytes | None:
        """The nonce of one of our own starts; None if this directory knows no start of that number."""
        ...

    def log_ends(self) -> Sequence[LogEnd]:
        """The durable log end of each partition that this node hosts."""
        ...

    def remembered(self) -> Mapping[str, Start]:
        """The newest start that this node has met of each peer."""
        ...

    def refusal_of(self, peer: str, replica_id: str) -> ProtocolError | None:
        """Why a peer with this data directory is not a member; None if it is one."""
        ...

    def meet(
        self, peer: str, start: Start, log_ends: Sequence[LogEnd], asked: Start | None
    ) -> ProtocolError | None:
        """Record the peer's start durably before returning, or return the reason to reject it. `asked` is
        the earlier start whose nonce the peer has just proved; None if none was remembered."""
        ...


class NoMemory:
    """A `Memory` that records nothing: for a client, or a node that serves only clients."""

    def nonce_of(self, incarnation: int) -> bytes | None:
        return bytes(START_NONCE_BYTES)

    def log_ends(self) -> Sequence[LogEnd]:
        return ()

    def remembered(self) -> Mapping[str, Start]:
        return {}

    def refusal_of(self, peer: str, replica_id: str) -> ProtocolError | None:
        return None

    def meet(
        self, peer: str, start: Start, log_ends: Sequence[LogEnd], asked: Start | None
    ) -> ProtocolError | None:
        return None


# -- the decisions


def check_other(me: Identity, node_id: str, replica_id: str) -> None:
    """Reject a connection to ourselves, and a second process with our node id."""
    if replica_id == me.replica_id:
        raise ProtocolError(
            "self", f"node {me.node_id} is connected to itself; check the addresses in the config file"
        )
    if node_id == me.node_id:
        raise ProtocolError(
            IDENTITY_CHANGED,
            f"two processes run as node {node_id}, with different data directories; stop one",
        )


def check_member(node_id: str, members: Collection[str]) -> None:
    """Reject a peer that is not a member."""
    if node_id not in members:
        raise ProtocolError(
            NOT_A_MEMBER,
            f"{node_id} is not a member of this cluster ({', '.join(sorted(members))}); a new node asks to "
            "join by itself, and founders need the same configuration",
        )


def check_replica(node_id: str, replica_id: str, remembered: Start | None) -> None:
    """Reject a known node id with a different data directory."""
    if remembered is not None and remembered.replica_id != replica_id:
        raise ProtocolError(
            IDENTITY_CHANGED,
            f"node {node_id} was replica {remembered.replica_id} and now says it is {replica_id}: its "
            "data directory was wiped or swapped, or it was restarted with its storage in memory. A "
            f"node that has lost its Raft votes and log must not vote: {what_works(node_id)}",
        )


def check_history(node_id: str, remembered: Start | None, answer: bytes) -> None:
    """Reject an outdated data directory. `answer` is the peer's nonce for the remembered start."""
    if remembered is not None and remembered.nonce != answer:
        raise ProtocolError(
            REGRESSED,
            f"the data directory of node {node_id} is an older copy: it has no record of the node's "
            f"start number {remembered.incarnation}, which a peer has seen. It has lost the Raft votes "
            f"and log entries since then, so it must not vote: {what_works(node_id)}",
        )


def check_superseded(
    node_id: str, start: Start, asked: Start | None, remembered: Start | None
) -> ProtocolError | None:
    """The error for a handshake during which a concurrent one recorded a different start, which makes its
    proof outdated."""
    if remembered in (asked, start):
        return None
    return ProtocolError(
        "superseded",
        f"node {node_id} connected with another incarnation during this handshake; connect again",
    )


def lost_acknowledgement(
    node_id: str, acknowledged: Sequence[LogEnd], shown: Sequence[LogEnd]
) -> ProtocolError | None:
    """The error for a new start whose log ends before what the replica has acknowledged to this node.

    Only the partitions that the start reports are compared, because a node may have quarantined a corrupt
    one.
    """
    ends = {end.partition: (end.term, end.last_index) for end in shown}
    for partition, term, index in acknowledged:
        if partition in ends and ends[partition] < (term, index):
            return ProtocolError(
                REGRESSED,
                f"the data directory of node {node_id} is an older copy: it acknowledged entry {index} "
                f"of partition {partition} (term {term}), but its log no longer contains that entry, so "
                f"it must not vote: {what_works(node_id)}",
            )
    return None
