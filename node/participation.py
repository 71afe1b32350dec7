"""Tracks whether this node has joined its cluster, and directs requests and peer events accordingly.

The listeners open before the node joins, so that probes and `GET /v1/cluster` can report what it is waiting
for. Each of the two phases has its own type. An `UnjoinedNode` rejects requests with a definite error that
gives the reason, and ignores consensus messages. A `ServingNode` serves. `Participation.take` moves from
the first phase to the second. There is no way back: a node that is no longer a member exits.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from allsource.cluster.consensus.messages import Heartbeat, Message
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.protocol.incarnations import LogEnd
from allsource.cluster.protocol.requests import ClusterView, DescribeCluster, Ping, Pong, Request
from allsource.config.schema import Settings
from allsource.node.replica.member import ServingNode
from allsource.node.requests.context import Reply, RequestContext, Source
from allsource.node.requests.internal import Submit
from allsource.node.requests.queue import LockFreeEventQueue
from allsource.node.status import NodeStatus
from allsource.storage.interface import Storage
from allsource.storage.model.errors import NoOwner


class UnjoinedNode:
    """A node that has not joined yet. It has the interface of `ServingNode`, and no state."""

    def __init__(
        self, view: NodeStatus, waits_for: Callable[[], list[str]], log_ends: Callable[[], Sequence[LogEnd]]
    ) -> None:
        """`waits_for` returns the reasons why the node has not joined, one sentence each. `log_ends`
        returns where its logs end."""
        self._view = view
        self._waits_for = waits_for
        self.log_ends = log_ends

    def submit(
        self,
        request: Request,
        *,
        timeout_ms: int,
        forwarded: bool,
        reply: Reply,
        source: Source | None = None,
        user: str = "",
    ) -> None:
        """Reject every request except `Ping` and `DescribeCluster`."""
        if isinstance(request, Ping):
            reply(Pong())
            return
        if isinstance(request, DescribeCluster):
            reply(ClusterView(self._view.describe()))
        else:
            reply(
                NoOwner(
                    "this node has not joined yet; a cluster starts once all its members have met: "
                    f"{'; '.join(self._waits_for()) or 'it is about to start'}",
                )
            )

    def on_drain(self, source: Source) -> None:
        """Do nothing: no response is waiting."""

    def messages(self, peer: str, messages: list[Message]) -> None:
        """Drop the messages."""

    def beat(self, peer: str, beat: Heartbeat) -> None:
        """Drop the heartbeat."""

    def connected(self, peer: str, incarnation: int) -> None:
        """Do nothing: the `ServingNode` is told about connected peers when it starts."""

    def lost(self, peer: str) -> None:
        """Do nothing."""

    def refused(self, peer: str) -> None:
        """Do nothing."""

    def acknowledged_by(self, peer: str) -> Sequence[LogEnd]:
        """Return nothing: this node has not led any partition."""
        return ()

    def save_commits(self) -> None:
        """Do nothing: nothing was acknowledged yet."""

    async def leave(self, timeout_s: float) -> None:
        """Do nothing: there is no leadership to transfer."""

    def stop(self) -> None:
        """Do nothing: nothing was started."""


class Participation:
    """Holds the node's current phase: an `UnjoinedNode`, and later a `ServingNode`."""

    def __init__(
        self,
        settings: Settings,
        node_id: str,
        storage: Storage,
        queue: LockFreeEventQueue[RequestContext],
        *,
        newest_map: Callable[[], ClusterMap],
        missing: Callable[[], Sequence[str]],
        log_ends: Callable[[], Sequence[LogEnd]],
        conflict: Callable[[], str] = str,
        founding_id: Callable[[], str] = str,
    ) -> None:
        """`newest_map` returns the cluster map in use, `missing` the members that this node must meet
        before it joins, and `log_ends` where its logs end. `conflict` and `founding_id` are those of
        `Bootstrap`."""
        self._missing = missing
        self._conflict = conflict
        self.peer_errors: dict[str, str] = {}
        """By peer: why the handshake with it failed."""
        self.view = NodeStatus(
            settings, node_id, storage, queue, lambda: self.member, newest_map, founding_id
        )
        self.now: UnjoinedNode | ServingNode = UnjoinedNode(self.view, self._why_not_joined, log_ends)
        """The current phase. Do not cache it, because it is replaced when the node joins."""

    @property
    def member(self) -> ServingNode | None:
        """The `ServingNode`, or None if the node has not joined."""
        return self.now if isinstance(self.now, ServingNode) else None

    @property
    def submit(self) -> Submit:
        """The current phase's `submit`."""
        return self.now.submit

    @property
    def on_drain(self) -> Callable[[Source], None]:
        """The callback for a connection that can accept responses again, or has closed."""
        return self.now.on_drain

    def take(self, member: ServingNode) -> None:
        """Switch to `member`, and start it."""
        assert self.member is None, "a node joins only once"
        self.now = member
        member.start()

    def waits_for(self) -> list[str]:
        """The reasons why this node is not ready, one sentence each."""
        return self._why_not_joined() or self.view.waits_for()

    def _why_not_joined(self) -> list[str]:
        if conflict := self._conflict():
            return [conflict, *(_why(peer, self.peer_errors) for peer in self.peer_errors)]
        return [_why(peer, self.peer_errors) for peer in self._missing()]


def _why(peer: str, peer_errors: Mapping[str, str]) -> str:
    if complaint := peer_errors.get(peer):
        return f"no agreement with {peer}: {complaint}"
    return f"the cluster is starting for the first time, and this node has not met {peer} yet"
