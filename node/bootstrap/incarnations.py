"""What this node remembers for its handshakes, and what it does when a peer takes it for an older copy.

`Bootstrap` keeps it durably; consensus knows what peers acknowledged. A start that is new is compared with
the latter, then written down, and only then counts: nothing of that peer has been acted on before. Where
something cannot be written down, the process ends (RULES.md rule 16), and so it does when a peer that
has proved who it is shows that our own data directory is an older copy.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import (
    REGRESSED,
    REMOVED,
    LogEnd,
    Start,
    lost_acknowledgement,
    outpaced,
)
from allsource.cluster.protocol.origin import WRONG_CLUSTER
from allsource.node.bootstrap.join_state import Bootstrap
from allsource.node.replica.exit import EXIT_STORAGE, end_for_failed_sync, end_process
from allsource.storage.model.errors import DiskFull


class IncarnationCheck:
    """See the module's page. It is the `Memory` of `cluster.protocol.incarnations`."""

    def __init__(
        self,
        bootstrap: Bootstrap,
        log: FilteringBoundLogger,
        *,
        log_ends: Callable[[], Sequence[LogEnd]],
        acknowledged_by: Callable[[str], Sequence[LogEnd]],
        takes_part: Callable[[], bool],
        removed: Callable[[str], None] = lambda reason: None,
    ) -> None:
        """`removed` is told, with the reason, that the cluster has taken this node out. `log_ends`: how
        far our logs went when this process started. `acknowledged_by`: what a peer's
        replica acknowledged to this node as a leader. `takes_part`: whether this node is a member, which
        could break a promise."""
        self._bootstrap = bootstrap
        self._log = log
        self._acknowledged_by = acknowledged_by
        self._takes_part = takes_part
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
        refusal = outpaced(peer, start, asked, remembered) or lost_acknowledgement(
            peer, self._acknowledged_by(peer), log_ends
        )
        if refusal is not None:
            return refusal
        try:
            self._bootstrap.remember(peer, start)
        except DiskFull as full:
            return ProtocolError("disk_full", f"a new start cannot be written down now: {full.message}")
        except Exception as error:
            end_for_failed_sync(self._log, error)
            raise
        return None

    def greeted(self, peer: str) -> bool:
        """Our own connections to a peer were accepted. True if this node may take part from now on."""
        try:
            return self._bootstrap.greeted(peer)
        except Exception as error:
            end_for_failed_sync(self._log, error)
            raise

    def found_if_agreed(self) -> None:
        """Found the cluster, if this node has met all other founders or is the only one."""
        try:
            self._bootstrap.found_if_agreed()
        except Exception as error:
            end_for_failed_sync(self._log, error)
            raise

    def joins(self) -> None:
        """This node is about to ask a cluster to take it in."""
        try:
            self._bootstrap.join()
        except Exception as error:
            end_for_failed_sync(self._log, error)
            raise

    def taken_in(self, by_map: ClusterMap) -> None:
        """The cluster has made this node a member, which may take part from now on."""
        try:
            self._bootstrap.taken_in(by_map)
        except Exception as error:
            end_for_failed_sync(self._log, error)
            raise

    def refused_by(self, peer: str, error: ProtocolError) -> None:
        """A peer that has proved who it is will not have us."""
        if error.code == REMOVED:
            self._removed(error.message)
        try:
            if error.code == WRONG_CLUSTER:
                self._bootstrap.withdraw(peer)
            elif error.code == REGRESSED:
                self._bootstrap.doubt(peer, error.message)
        except Exception as failure:
            end_for_failed_sync(self._log, failure)
            raise
        if error.code == REGRESSED and self._takes_part():
            end_process(EXIT_STORAGE, lambda: self._say_why(peer, error.message))

    def _say_why(self, peer: str, reason: str) -> None:
        self._log.critical(
            "a peer shows that this data directory is an older copy; this process ends at once, before it "
            "breaks a promise that the copy has forgotten",
            peer=peer,
            reason=reason,
        )
