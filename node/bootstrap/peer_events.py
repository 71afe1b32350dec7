"""What becomes of the connections with the peers: who is reached, who is lost, who disagrees.

The peer that is met last makes this node a member; what is told before that is kept for the member.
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
    """See the module's page. It is the `Listener` of `PeerLinks`."""

    def __init__(
        self,
        bootstrap: Bootstrap,
        incarnation_check: IncarnationCheck,
        part: Participation,
        make_member: Callable[[], ServingNode],
        log: FilteringBoundLogger,
        *,
        asks_to_join: Callable[[], None],
        stop: Callable[[str], None] = lambda reason: None,
    ) -> None:
        """`make_member` is called once, when this node begins to take part. `asks_to_join` is called when
        the others belong to a cluster that this node is no member of yet; perhaps many times. `stop`
        stops the node, with a reason."""
        self._bootstrap = bootstrap
        self._incarnation_check = incarnation_check
        self._part = part
        self._make_member = make_member
        self._log = log
        self._asks_to_join = asks_to_join
        self._stop = stop
        self._incarnations: dict[str, int] = {}
        """Of the peers that are connected now."""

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
        """Take part now, if this node may; else say what it waits for."""
        if self._part.member is not None:  # a cluster has added it while it listened
            return
        self._incarnation_check.found_if_agreed()
        match self._bootstrap.standing:
            case JoinState.ADMITTED:
                self._take_part()
            case JoinState.DOUBTED:
                doubts = self._bootstrap.doubts()
                self._part.complaints.update({peer: f"{REGRESSED}: {why}" for peer, why in doubts.items()})
                self._log.error(
                    "takes no part until its peers accept it: they found that its data directory is an "
                    "older copy",
                    doubts=dict(doubts),
                )
            case JoinState.FORMING if self._bootstrap.joins:
                self.ask_to_join()
            case JoinState.FORMING if self._bootstrap.conflict:
                self._log.error("this node does not found a cluster", reason=self._bootstrap.conflict)
            case JoinState.FORMING:
                self._log.info(
                    "first start of this node: meeting the others", missing=self._bootstrap.missing()
                )
            case JoinState.REMOVED:
                pass  # it is not started (`node.daemon`)

    def ask_to_join(self) -> None:
        """A cluster exists, and this node is not a member of it."""
        if self._bootstrap.is_restored:  # its logs would be taken for empty replicas
            self._stop(
                "this data directory was restored, so it can only found a new cluster with the nodes that "
                "were restored with it, but its peers belong to another cluster or have another file. To "
                "join their cluster, start this node with an empty directory"
            )
            return
        self._incarnation_check.joins()
        self._asks_to_join()

    def _take_part(self) -> None:
        member = self._make_member()
        self._part.take(member)
        for peer, incarnation in self._incarnations.items():
            member.connected(peer, incarnation)
        self._log.info("takes part", partitions=len(member.core.groups) - 1)  # not the map's

    # -- `Listener`

    def connected(self, peer: str, welcome: Welcome) -> None:
        """Both our connections to a peer have finished their handshakes."""
        assert welcome.start is not None, "peers say which start they are"
        incarnation = self._incarnations[peer] = welcome.start.incarnation
        self._part.complaints.pop(peer, None)
        self._part.view.met(peer, incarnation)
        if self._founds_otherwise(peer, welcome):
            return
        if self._incarnation_check.greeted(peer):
            self._take_part()
            self._log.info("met all members, and is doubted by none")
        else:
            self._part.now.connected(peer, incarnation)

    def _founds_otherwise(self, peer: str, welcome: Welcome) -> bool:
        """Whether this node and the peer are founders with different lists of founders: each would begin a
        cluster of its own."""
        ours = self._bootstrap.addresses.keys()
        if self._bootstrap.standing is not JoinState.FORMING or welcome.addresses.keys() == ours:
            return False
        if self._bootstrap.joins:  # and the answer that says so is on its way
            return True
        theirs = ", ".join(sorted(welcome.addresses))
        self._complain(
            peer,
            f"it begins a cluster of {theirs}, and this node one of {', '.join(sorted(ours))}; "
            "give all nodes the same `nodes` for their first start",
        )
        return True

    def lost(self, peer: str) -> None:
        """A connection with a peer broke."""
        self._incarnations.pop(peer, None)
        self._part.now.lost(peer)

    def refused(self, peer: str, error: Exception) -> None:
        """A peer cannot be reached, or will not have us."""
        if isinstance(error, ProtocolError) and error.by_peer:
            self._incarnation_check.refused_by(peer, error)
        self._part.now.refused(peer)
        if isinstance(error, ProtocolError):
            if error.code == NOT_A_MEMBER:  # of two maps, one is older
                if error.by_peer and self._bootstrap.standing is JoinState.FORMING:
                    self.ask_to_join()
            elif error.code != REMOVED:  # that one is told once, when the node stops for it
                self._complain(peer, str(error))
            if error.code == FOUNDERS_DIFFER and self._bootstrap.standing is JoinState.FORMING:
                self._stop(error.message)

    def _complain(self, peer: str, reason: str) -> None:
        if self._part.complaints.get(peer) != reason:
            self._part.complaints[peer] = reason
            self._log.error("no agreement with a peer", peer=peer, reason=reason)

    def joined(self) -> None:
        """The cluster has taken this node in."""
        self._part.complaints.clear()
        self._take_part()
