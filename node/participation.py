"""Tracks whether this node has joined its cluster, and starts serving when it may.

The listeners open before the node joins, so that probes and `GET /v1/cluster` can report what it is waiting
for. Until then, the node rejects requests with a definite error that gives the reason, and drops consensus
messages. The handshake with the last missing peer creates the `ServingNode`, which is told about the
connections that were made before. There is no way back: a node that is no longer a member exits.
"""

import asyncio
from collections.abc import Callable

from structlog.typing import FilteringBoundLogger

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import Welcome
from allsource.cluster.protocol.incarnations import (
    FOUNDERS_DIFFER,
    NOT_A_MEMBER,
    NOT_AGREED,
    REGRESSED,
    REMOVED,
)
from allsource.cluster.protocol.requests import ClusterView, DescribeCluster, Ping, Pong, Request
from allsource.node.bootstrap.incarnations import IncarnationCheck
from allsource.node.bootstrap.join_state import Bootstrap, JoinState
from allsource.node.replica.member import ServingNode
from allsource.node.requests.context import Reply, RequestSource
from allsource.node.requests.internal import Submit
from allsource.node.status import NodeStatus
from allsource.storage.model.errors import NoOwner

_POLL_S = 0.05


class Participation:
    """Holds the `ServingNode` once there is one. It is the `Listener` of `PeerLinks`."""

    def __init__(
        self,
        bootstrap: Bootstrap,
        incarnation_check: IncarnationCheck,
        view: NodeStatus,
        make_member: Callable[[], ServingNode],
        log: FilteringBoundLogger,
        *,
        asks_to_join: Callable[[], None],
        dialled: Callable[[str, Exception | None], None] = lambda peer, error: None,
        stop: Callable[[str], None] = lambda reason: None,
    ) -> None:
        """`make_member` is called once, when this node starts serving. `asks_to_join` is called, possibly
        many times, when the peers belong to a cluster that does not include this node yet. `dialled` gets
        the outcome of each attempt to connect to a peer. `stop` stops the node, with a reason."""
        self.view = view
        self.member: ServingNode | None = None
        """None until the node has joined."""
        self.peer_errors: dict[str, str] = {}
        """By peer: why the handshake with it failed."""
        self._bootstrap = bootstrap
        self._incarnation_check = incarnation_check
        self._make_member = make_member
        self._log = log
        self._asks_to_join = asks_to_join
        self._dialled = dialled
        self._stop = stop
        self._incarnations: dict[str, int] = {}
        """The incarnations of the peers that are connected now."""

    # -- requests

    @property
    def submit(self) -> Submit:
        """Accepts requests. Do not cache it, because it is replaced when the node joins."""
        return self._submit_unjoined if self.member is None else self.member.submit

    def _submit_unjoined(self, request: Request, *, reply: Reply, **_: object) -> None:
        if isinstance(request, Ping):
            reply(Pong())
        elif isinstance(request, DescribeCluster):
            reply(ClusterView(self.view.describe()))
        else:
            reply(
                NoOwner(
                    "this node has not joined yet; a cluster starts once all its members have met: "
                    f"{'; '.join(self._why_not_joined()) or 'it is about to start'}",
                )
            )

    def on_drain(self, source: RequestSource) -> None:
        """Handle a connection that can accept responses again, or has closed."""
        if self.member is not None:
            self.member.requests.service.on_drain(source)

    def waits_for(self) -> list[str]:
        """The reasons why this node is not ready, one sentence each."""
        return self._why_not_joined() or self.view.waits_for()

    def waits_for_in_part(self) -> list[str]:
        """The reasons why this node cannot serve even some partitions, one sentence each."""
        return self._why_not_joined() or self.view.waits_for_in_part()

    def _why_not_joined(self) -> list[str]:
        if conflict := self._bootstrap.conflict:
            return [conflict, *map(self._why_not_met, self.peer_errors)]
        return list(map(self._why_not_met, self._bootstrap.missing()))

    def _why_not_met(self, peer: str) -> str:
        if error := self.peer_errors.get(peer):
            return f"no agreement with {peer}: {error}"
        return f"the cluster is starting for the first time, and this node has not met {peer} yet"

    # -- joining

    async def listen_first(self, wait_s: float) -> None:
        """Before this node founds a cluster, give the members of an existing one time to dial it."""
        for _ in range(round(wait_s / _POLL_S)):
            if not self._bootstrap.may_found:
                return
            await asyncio.sleep(_POLL_S)

    def join(self) -> None:
        """Start serving if this node may, and otherwise log what it is waiting for."""
        if self.member is not None:  # a cluster has added it while it listened
            return
        self._incarnation_check.found_if_agreed()
        match self._bootstrap.join_state:
            case JoinState.ADMITTED:
                self._start_serving()
            case JoinState.DOUBTED:
                doubts = self._bootstrap.doubts()
                self.peer_errors.update({peer: f"{REGRESSED}: {why}" for peer, why in doubts.items()})
                self._log.error(
                    "not serving until its peers accept this node: they found that its data directory is "
                    "an older copy",
                    doubts=dict(doubts),
                )
            case JoinState.FORMING if not self._bootstrap.may_found:
                if conflict := self._bootstrap.conflict:
                    self._log.error("the cluster already exists; not creating another", reason=conflict)
                if self._bootstrap.joins:
                    self.ask_to_join()
            case JoinState.FORMING:
                self._log.info(
                    "first start of this node: waiting for the other nodes",
                    missing=self._bootstrap.missing(),
                    hint="if a machine cannot be started, `allsource cluster found --without NAME` "
                    "founds the cluster without it",
                )
            case JoinState.REMOVED:
                pass  # `assembly` refuses to start such a node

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

    def joined(self) -> None:
        """The cluster has added this node."""
        self.peer_errors.clear()
        self._start_serving()

    def _start_serving(self) -> None:
        assert self.member is None, "a node joins only once"
        self.member = member = self._make_member()
        self._pace_heartbeats(member)
        member.start()
        for peer, incarnation in self._incarnations.items():
            member.connected(peer, incarnation)
        self._log.info("serving", partitions=len(member.core.groups) - 1)  # without the map's

    # -- `Listener`

    def connected(self, peer: str, welcome: Welcome) -> None:
        """Both of this node's connections to a peer have finished their handshakes."""
        assert welcome.start is not None, "a peer's welcome names its start"
        assert welcome.profile is not None, "the handshake has checked the peer's version"
        incarnation = self._incarnations[peer] = welcome.start.incarnation
        self.peer_errors.pop(peer, None)
        self._dialled(peer, None)
        self.view.record_dial(peer, None)
        self.view.record_handshake(peer, incarnation, welcome.compiled)
        self.view.profiles[peer] = welcome.profile
        if self._founds_otherwise(peer, welcome):
            return
        if self._incarnation_check.peer_accepted(peer):
            self._start_serving()
            self._log.info("all members have accepted this node")
        elif self.member is not None:
            self._pace_heartbeats(self.member)
            self.member.connected(peer, incarnation)

    def _pace_heartbeats(self, member: ServingNode) -> None:
        """Send heartbeats as often as any connected peer expects them. A peer with a shorter
        `suspicion_timeout` would otherwise declare this node down between two of them."""
        expected_ms = (self.view.profiles[peer].heartbeat_ms for peer in self._incarnations)
        member.core.pace_heartbeats([1000 * interval for interval in expected_ms if interval])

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
        if self.member is not None:
            self.member.lost(peer)

    def refused(self, peer: str, error: Exception) -> None:
        """A peer is unreachable, or has rejected this node."""
        self._dialled(peer, error)
        self.view.record_dial(peer, error)
        if isinstance(error, ProtocolError) and error.by_peer:
            self._incarnation_check.refused_by(peer, error)
        if self.member is not None:
            self.member.refused(peer)
        if isinstance(error, ProtocolError):
            if error.code == NOT_A_MEMBER:  # one of the two nodes has an older map
                if error.by_peer and self._bootstrap.join_state is JoinState.FORMING:
                    self.ask_to_join()
            elif error.code == NOT_AGREED:  # normal while `allsource cluster found` runs
                self._report_disagreement(peer, str(error), is_expected=True)
            elif error.code != REMOVED:  # logged once, when the node stops
                self._report_disagreement(peer, str(error))
            if error.code == FOUNDERS_DIFFER and self._bootstrap.join_state is JoinState.FORMING:
                self._stop(error.message)

    def _report_disagreement(self, peer: str, reason: str, *, is_expected: bool = False) -> None:
        if self.peer_errors.get(peer) != reason:
            self.peer_errors[peer] = reason
            report = self._log.info if is_expected else self._log.error
            report("a peer handshake was rejected", peer=peer, reason=reason)
