"""Handles the events of the peer links: connected, lost and refused.

The handshake with the last missing peer lets the node start serving. Connections made before that are
remembered, and reported to the `ServingNode` when it starts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from structlog.typing import FilteringBoundLogger

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import Welcome
from allsource.cluster.protocol.incarnations import FOUNDERS_DIFFER, NOT_A_MEMBER, REGRESSED, REMOVED
from allsource.node.bootstrap.incarnations import IncarnationCheck
from allsource.node.bootstrap.join_state import Bootstrap, JoinState
from allsource.node.participation import Participation
from allsource.node.replica.member import ServingNode

_LOOK_S = 0.05


class PeerEvents:
    """The `Listener` of `PeerLinks`. It also moves the node from unjoined to serving."""

    def __init__(
        self,
        bootstrap: Bootstrap,
        incarnation_check: IncarnationCheck,
        participation: Participation,
        make_member: Callable[[], ServingNode],
        log: FilteringBoundLogger,
        *,
        asks_to_join: Callable[[], None],
        stop: Callable[[str], None] = lambda reason: None,
    ) -> None:
        """`make_member` is called once, when this node starts serving. `asks_to_join` is called, possibly
        many times, when the peers belong to a cluster that does not include this node yet. `stop` stops the
        node, with a reason."""
        self._bootstrap = bootstrap
        self._incarnation_check = incarnation_check
        self._participation = participation
        self._make_member = make_member
        self._log = log
        self._asks_to_join = asks_to_join
        self._stop = stop
        self._incarnations: dict[str, int] = {}
        """The incarnations of the peers that are connected now."""

    @property
    def may_found(self) -> bool:
        """Whether this node has yet to found a cluster, and knows no reason against it."""
        return self._bootstrap.may_found

    async def listen_first(self, wait_s: float) -> None:
        """Before this node founds a cluster, give the members of an existing one time to dial it."""
        for _ in range(round(wait_s / _LOOK_S)):
            if not self.may_found:
                return
            await asyncio.sleep(_LOOK_S)

    def join(self) -> None:
        """Start serving if this node may, and otherwise log what it is waiting for."""
        if self._participation.member is not None:  # a cluster has added it while it listened
            return
        self._incarnation_check.found_if_agreed()
        match self._bootstrap.join_state:
            case JoinState.ADMITTED:
                self._start_serving()
            case JoinState.DOUBTED:
                doubts = self._bootstrap.doubts()
                self._participation.peer_errors.update(
                    {peer: f"{REGRESSED}: {why}" for peer, why in doubts.items()}
                )
                self._log.error(
                    "not serving until its peers accept this node: they found that its data directory is "
                    "an older copy",
                    doubts=dict(doubts),
                )
            case JoinState.FORMING if self._bootstrap.joins:
                self.ask_to_join()
            case JoinState.FORMING if self._bootstrap.conflict:
                self._log.error(
                    "the cluster already exists; not creating another", reason=self._bootstrap.conflict
                )
            case JoinState.FORMING:
                self._log.info(
                    "first start of this node: waiting for the other nodes",
                    missing=self._bootstrap.missing(),
                )
            case JoinState.REMOVED:
                pass  # `build_node` refuses to start such a node

    def ask_to_join(self) -> None:
        """Ask to join, because a cluster exists and this node is not a member of it."""
        if self._bootstrap.is_restored:  # its logs would be taken for empty replicas
            self._stop(
                "this data directory was restored, so it can only found a new cluster with the nodes that "
                "were restored with it, but its peers belong to another cluster or have another file. To "
                "join their cluster, start this node with an empty directory"
            )
            return
        self._incarnation_check.joins()
        self._asks_to_join()

    def _start_serving(self) -> None:
        member = self._make_member()
        self._participation.take(member)
        for peer, incarnation in self._incarnations.items():
            member.connected(peer, incarnation)
        self._log.info("serving", partitions=len(member.core.groups) - 1)  # without the map's

    # -- `Listener`

    def connected(self, peer: str, welcome: Welcome) -> None:
        """Both of this node's connections to a peer have finished their handshakes."""
        assert welcome.start is not None, "a peer's welcome names its start"
        incarnation = self._incarnations[peer] = welcome.start.incarnation
        self._participation.peer_errors.pop(peer, None)
        self._participation.view.met(peer, incarnation, welcome.compiled)
        if self._founds_otherwise(peer, welcome):
            return
        if self._incarnation_check.peer_accepted(peer):
            self._start_serving()
            self._log.info("all members have accepted this node")
        else:
            self._participation.now.connected(peer, incarnation)

    def _founds_otherwise(self, peer: str, welcome: Welcome) -> bool:
        """Whether this node and the peer list different founders, and so would found different clusters."""
        ours = self._bootstrap.addresses.keys()
        if self._bootstrap.join_state is not JoinState.FORMING or welcome.addresses.keys() == ours:
            return False
        if self._bootstrap.joins:  # the response to its request to join is still in flight
            return True
        theirs = ", ".join(sorted(welcome.addresses))
        self._report_disagreement(
            peer,
            f"it would found a cluster of {theirs}, and this node one of {', '.join(sorted(ours))}; "
            "give all nodes the same `nodes` for their first start",
        )
        return True

    def lost(self, peer: str) -> None:
        """A connection with a peer broke."""
        self._incarnations.pop(peer, None)
        self._participation.now.lost(peer)

    def refused(self, peer: str, error: Exception) -> None:
        """A peer is unreachable, or has rejected this node."""
        if isinstance(error, ProtocolError) and error.by_peer:
            self._incarnation_check.refused_by(peer, error)
        self._participation.now.refused(peer)
        if isinstance(error, ProtocolError):
            if error.code == NOT_A_MEMBER:  # one of the two nodes has an older map
                if error.by_peer and self._bootstrap.join_state is JoinState.FORMING:
                    self.ask_to_join()
            elif error.code != REMOVED:  # logged once, when the node stops
                self._report_disagreement(peer, str(error))
            if error.code == FOUNDERS_DIFFER and self._bootstrap.join_state is JoinState.FORMING:
                self._stop(error.message)

    def _report_disagreement(self, peer: str, reason: str) -> None:
        if self._participation.peer_errors.get(peer) != reason:
            self._participation.peer_errors[peer] = reason
            self._log.error("a peer handshake was rejected", peer=peer, reason=reason)

    def joined(self) -> None:
        """The cluster has added this node."""
        self._participation.peer_errors.clear()
        self._start_serving()
