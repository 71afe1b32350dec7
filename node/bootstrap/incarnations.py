"""The handshake check that detects a stale data directory, whether a peer's or this node's.

`Bootstrap` stores the starts that this node has seen, and consensus knows what each peer has acknowledged.
A peer's new start is checked against both and stored durably before any of its messages are handled.

The process exits if such a write fails (RULES.md rule 16), or if an authenticated peer shows that this
node's own data directory is an older copy.
"""

from collections.abc import Callable, Mapping, Sequence

from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import (
    REGRESSED,
    REMOVED,
    LogEnd,
    Start,
    check_superseded,
    lost_acknowledgement,
)
from allsource.cluster.protocol.origin import WRONG_CLUSTER
from allsource.node.bootstrap.join_state import Bootstrap
from allsource.node.replica.exit import EXIT_STORAGE, end_process, ending_on_failure
from allsource.storage.model.errors import DiskFull, Unavailable


class IncarnationCheck:
    """A node's implementation of `cluster.protocol.incarnations.Memory`."""

    def __init__(
        self,
        bootstrap: Bootstrap,
        log: FilteringBoundLogger,
        *,
        log_ends: Callable[[], Sequence[LogEnd]],
        acknowledged_by: Callable[[str], Sequence[LogEnd]],
        is_serving: Callable[[], bool],
        removed: Callable[[str], None] = lambda reason: None,
    ) -> None:
        """`log_ends` returns where this node's logs ended at startup. `acknowledged_by` returns what a peer
        has acknowledged to this node as its leader. `is_serving` returns whether this node is serving, and
        so could violate a Raft promise. `removed` is called with the reason when the cluster has removed
        this node."""
        self._bootstrap = bootstrap
        self._log = log
        self._acknowledged_by = acknowledged_by
        self._is_serving = is_serving
        self._removed = removed
        self.log_ends = log_ends
        self.nonce_of = bootstrap.nonce_of
        self.refusal_of = bootstrap.refusal_of
        self.remembered: Callable[[], Mapping[str, Start]] = bootstrap.remembered

    def meet(
        self, peer: str, start: Start, log_ends: Sequence[LogEnd], asked: Start | None
    ) -> ProtocolError | None:
        """See `Memory.meet`."""
        foreign = self._bootstrap.refusal_of(peer, start.replica_id)
        if foreign is not None:
            return foreign
        remembered = self._bootstrap.remembered().get(peer)
        if start == remembered:
            return None
        refusal = check_superseded(peer, start, asked, remembered) or lost_acknowledgement(
            peer, self._acknowledged_by(peer), log_ends
        )
        if refusal is not None:
            return refusal
        with ending_on_failure(self._log):
            try:
                self._bootstrap.remember(peer, start)
            except DiskFull as full:
                return ProtocolError("disk_full", f"cannot record the peer's new start: {full.message}")
            except Unavailable as error:
                return ProtocolError("unavailable", f"cannot record the peer's new start: {error.message}")
        return None

    def peer_accepted(self, peer: str) -> bool:
        """Record that a peer accepted this node's connections. True if the node may start serving now."""
        with ending_on_failure(self._log):
            return self._bootstrap.peer_accepted(peer)

    def found_if_agreed(self) -> None:
        """Found the cluster, if this node has met all other founders or is the only one."""
        with ending_on_failure(self._log):
            self._bootstrap.found_if_agreed()

    def joins(self) -> None:
        """Record that this node is about to ask to join a cluster."""
        with ending_on_failure(self._log):
            self._bootstrap.join()

    def on_admitted(self, by_map: ClusterMap) -> None:
        """Record that the cluster has added this node, which may serve from now on."""
        with ending_on_failure(self._log):
            self._bootstrap.on_admitted(by_map)

    def refused_by(self, peer: str, error: ProtocolError) -> None:
        """Handle an authenticated peer's rejection of this node."""
        if error.code == REMOVED:
            self._removed(error.message)
        with ending_on_failure(self._log):
            if error.code == WRONG_CLUSTER:
                self._bootstrap.withdraw(peer)
            elif error.code == REGRESSED:
                self._bootstrap.doubt(peer, error.message)
        if error.code == REGRESSED and self._is_serving():
            end_process(EXIT_STORAGE, lambda: self._log_stale_directory(peer, error.message))

    def _log_stale_directory(self, peer: str, reason: str) -> None:
        self._log.critical(
            "a peer shows that this data directory is an older copy; exiting, because it may lack Raft "
            "votes and entries that this node has acknowledged",
            peer=peer,
            reason=reason,
        )
