"""Refreshes the client's map of leaders, and detects silent nodes.

A killed process closes its connections, but a paused or unreachable one does not, and its calls would wait
until their deadlines after another node has taken over. So a node that owes responses and sends nothing is
probed. While it stays silent, the other nodes are asked for the current leaders, and get its local reads.
"""

import asyncio
from functools import partial
from typing import Protocol

from allsource.client.calls import Call
from allsource.client.cluster_map import Routes
from allsource.client.connection import NodeConnection
from allsource.cluster.protocol.requests import ClusterView, DescribeCluster, Ping, Pong, Request

SILENT_S = 0.25
"""A node that owes responses counts as silent after this long without a message."""
QUIET_S = 1.0
"""A node that has only long polls is pinged after this long."""
DEAD_S = 3.0
"""A connection that is silent for this long is closed and redialled. Like the timeout of a probe, it is
extended by two round trips of the connection, so that a slow network does not look like a dead node."""

_REFRESH_EVERY_S = 2.0
_REFRESH_SELDOM_S = 30.0
"""The refresh interval while the client has only long polls."""
_REFRESH_SOON_S = 0.05
_REFRESH_TIMEOUT_S = 0.5


class Dispatching(Protocol):
    """The methods of the dispatcher that the monitor uses."""

    def call_node(self, connection: NodeConnection, request: Request, timeout_s: float) -> Call: ...
    def leave_silent(self) -> None: ...
    def learn_view(self, view: ClusterView) -> None: ...


class ClusterMonitor:
    """Refreshes the map and probes silent nodes. `tick` is called every few hundredths of a second while
    calls are in flight."""

    def __init__(self, routes: Routes, dispatcher: Dispatching) -> None:
        self._routes = routes
        self._dispatcher = dispatcher
        self._loop = asyncio.get_running_loop()
        self._refreshed_at = 0.0
        self._refresh_at = 0.0
        self._awaiting_status: set[str] = set()
        self.is_used = False
        """Whether there was any call other than a long poll since the last refresh."""

    def refresh_now(self) -> None:
        """Refresh the map now, unless a refresh is in flight."""
        self._refresh_at = 0.0
        if not self._awaiting_status:
            self._refresh(self._loop.time())

    def refresh_soon(self) -> None:
        """Refresh the map within a few hundredths of a second."""
        self._refresh_at = min(self._refresh_at, self._refreshed_at + _REFRESH_SOON_S)

    def tick(self, now: float) -> None:
        """Do whatever is due."""
        self._watch_silence(now)
        if self.is_used or any(connection.pending for connection in self._routes.open.values()):
            self._refresh_at = min(self._refresh_at, self._refreshed_at + _REFRESH_EVERY_S)
        if now >= self._refresh_at and not (self._awaiting_status - self._routes.silent):
            self._refresh(now)

    def _refresh(self, now: float) -> None:
        connection = self._routes.other()
        if connection is not None and connection.node_id not in self._awaiting_status:
            self._refreshed_at, self._refresh_at = now, now + _REFRESH_SELDOM_S
            self.is_used = False
            self._request_status(connection)

    def _request_status(self, connection: NodeConnection) -> None:
        node_id = connection.node_id
        self._awaiting_status.add(node_id)
        call = self._dispatcher.call_node(
            connection, DescribeCluster(), _extended(_REFRESH_TIMEOUT_S, connection)
        )
        call.future.add_done_callback(partial(self._on_status, node_id))

    def _ping(self, connection: NodeConnection) -> None:
        """Ask the node for any response."""
        node_id = connection.node_id
        self._awaiting_status.add(node_id)
        call = self._dispatcher.call_node(connection, Ping(), _extended(_REFRESH_TIMEOUT_S, connection))
        call.future.add_done_callback(partial(self._on_pong, node_id))

    def _on_pong(self, node_id: str, answer: asyncio.Future[Pong]) -> None:
        self._awaiting_status.discard(node_id)
        if not answer.cancelled():
            answer.exception()  # a node that does not respond is already treated as silent

    def _on_status(self, node_id: str, answer: asyncio.Future[ClusterView]) -> None:
        self._awaiting_status.discard(node_id)
        if answer.cancelled() or answer.exception() is not None:
            self.refresh_soon()
            return
        self._dispatcher.learn_view(answer.result())
        if not self._routes.all_owners_are_connected():
            self.refresh_soon()

    def _watch_silence(self, now: float) -> None:
        silences = {node: c.silence_s(now) for node, c in self._routes.open.items()}
        silent = {node for node, silence_s in silences.items() if silence_s > SILENT_S}
        fresh = silent - self._routes.silent
        if silent != self._routes.silent:
            self._routes.silent = silent
            self._routes.relink()
        quiet = {node for node, c in self._routes.open.items() if c.quiet_s(now) > QUIET_S}
        for node in fresh - self._awaiting_status:
            self._request_status(self._routes.open[node])  # any response will do
        for node in quiet - self._awaiting_status:
            self._ping(self._routes.open[node])
        if silent:
            self.refresh_soon()
            self._dispatcher.leave_silent()
        for node, silence_s in silences.items():
            connection = self._routes.open[node]
            if silence_s > _extended(DEAD_S, connection):
                connection.drop(TimeoutError(f"node {node} has been silent for {silence_s:.1f} s"))


def _extended(timeout_s: float, connection: NodeConnection) -> float:
    return timeout_s + 2 * connection.round_trip_s
