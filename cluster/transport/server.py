"""The one port of a node: peers and clients knock, prove who they are, and are served.

`Server` listens and keeps the books. Each `ServerConnection` hands what arrives to a `Handler`, and takes
the answers at any later time. A connection that breaks the protocol, or reads too slowly, costs itself and
nobody else:

* requests are decoded and handed over in small steps, all connections in turn, within a budget for each
  turn of the loop (`intake`, `turns`);
* a **client** has so many requests answered at a time (`inflight_requests_max`); further ones wait, and its
  socket is not read. The same when it does not read its answers. What waits for clients to read it, or to
  be completed, is bounded for all of them together (`holdings`), and not for longer than `STALLED_S`;
* a **peer**'s socket is read whatever its requests wait for, since consensus messages share it, but only
  for a few milliseconds in each turn of the loop (`deliveries`). If it does not read its answers until
  `outgoing_bytes_max` wait for it, it is dropped (so is a client).
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from allsource.cluster.budgets.fair_share import FairShares
from allsource.cluster.budgets.memory import MemoryAccount
from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.budgets.unauthenticated import STRANGERS_MAX
from allsource.cluster.protocol.frames import ProtocolError, encode_frame
from allsource.cluster.protocol.handshake import AcceptorConfig, Hello
from allsource.cluster.protocol.handshake_frames import encode_refused
from allsource.cluster.protocol.kinds import DATA, PEER, Channel
from allsource.cluster.protocol.node_session import ServerSession
from allsource.cluster.transport.accept_policy import AcceptPolicy
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.cluster.transport.listener import Encryption, Listener
from allsource.cluster.transport.server_connection import Handler, ServerConnection
from allsource.storage.model.errors import AllsourceError

OUTGOING_BYTES_MAX = 64 << 20
CONNECTIONS_MAX = 8_192
"""Clients that are served at a time; further ones are refused. Peers always get in."""
BACKLOG = 512
"""Connections that the kernel completes before they are accepted."""
_PLAIN_ANSWER = encode_frame(
    encode_refused(
        ProtocolError(
            "tls_needed",
            "this node speaks TLS; say whom to trust: `tls=` of a client, `--ca` of a command",
        )
    )
)
VIOLATION = frozenset(("nonsense", "malformed", "corrupt_entry", "frame_too_large"))
"""Codes of what a peer in order never says."""
WRONG_SECRET = "wrong_secret"
"""Code of the refusal of who has a wrong key, or none."""
CLIENT_IDLE_S = 900.0
HELD_BYTES_MAX = 256 << 20
"""Default of `limits.held_bytes_max`."""
LOOK_S = 0.25
"""How often stalled clients are looked for, while anything is held."""
TURN_US = 10_000
"""About how long the requests of one loop turn may take to decode and hand over (`turns`)."""


class _Lane(NamedTuple):
    """One of the connections of a peer: there is one for each channel."""

    node_id: str
    channel: Channel


class CannotListen(AllsourceError):
    """The node's port cannot be opened."""

    code = "cannot_listen"


def _monotonic_us() -> int:
    return time.monotonic_ns() // 1000


def worked_us() -> int:
    """For how long this thread has computed."""
    return time.thread_time_ns() // 1000


def _unexpected(error: Exception) -> AllsourceError:
    return AllsourceError(f"an unexpected {type(error).__name__}; it may have happened")


class Server:
    """Accepts peers and clients. `start`, then `port` is the real one; `close` ends everything."""

    def __init__(
        self,
        handler: Handler,
        acceptor: AcceptorConfig,
        host: str,
        port: int,
        *,
        outgoing_bytes_max: int = OUTGOING_BYTES_MAX,
        connections_max: int = CONNECTIONS_MAX,
        strangers_max: int = STRANGERS_MAX,
        client_idle_s: float = CLIENT_IDLE_S,
        held_bytes_max: int = HELD_BYTES_MAX,
        now_us: Callable[[], int] = _monotonic_us,
        on_peer: Callable[[Hello, bool], None] = lambda _hello, _again: None,
        on_fault: Callable[[Exception], AllsourceError] = _unexpected,
        on_refusal: Callable[[str, ProtocolError], None] = lambda _peer, _error: None,
        on_violation: Callable[[str, ProtocolError], None] = lambda _peer, _error: None,
        on_trouble: Callable[[str, str], None] = lambda _why, _origin: None,
        certificates: NodeCertificates | None = None,
        on_stranger: Callable[[str], None] = lambda _origin: None,
        shares: FairShares | None = None,
        refusal_of: Callable[[ServerConnection], ProtocolError | None] = lambda _client: None,
    ) -> None:
        """`port` 0 lets the system choose. `on_peer` hears of every peer that has proved who it is, and
        whether it had a connection: `PeerLinks.nudge` dials it back at once. `on_fault` hears of every
        error of ours that the handler raised in place of taking a request, and says what to answer.
        `on_refusal` hears why a proved peer ended its connection, if it said so; `on_violation` of every
        peer whose connection was ended for what it said; `on_trouble` why a newcomer got no connection, and
        from where it came; `on_stranger` of every address from which somebody came with a wrong key.
        Without `certificates` nothing is encrypted. `shares`: what users have under way, here and at other
        doors. `refusal_of` says why a client may not be served, if so."""
        self.handler = handler
        self.acceptor = acceptor
        self.host = host
        self.port = port
        self.outgoing_bytes_max = outgoing_bytes_max
        self.client_idle_s = client_idle_s
        self.holdings = MemoryAccount(held_bytes_max)
        self.shares = shares or FairShares(now_us, worked_us)
        self.turns = TimeSlices(self._call_soon, now_us, TURN_US, self.shares.compete)
        self._stall_timer: asyncio.TimerHandle | None = None
        self._on_peer = on_peer
        self.on_fault = on_fault
        self._on_refusal = on_refusal
        self._on_violation = on_violation
        self._on_stranger = on_stranger
        self._refusal_of = refusal_of
        self._connections_max = connections_max
        self._clients: set[ServerConnection] = set()
        self._entrance = AcceptPolicy(strangers_max, on_trouble)
        self.certificates = certificates
        self._connections: set[ServerConnection] = set()
        self._peers: dict[_Lane, ServerConnection] = {}
        self._listener: Listener | None = None
        self._empty = asyncio.Event()

    async def start(self) -> None:
        """Listen. Raises `CannotListen` with what to do."""
        loop = asyncio.get_running_loop()

        def accept() -> ServerConnection:
            return ServerConnection(self, loop, ServerSession(self.acceptor, os.urandom(32)))

        certificates, encryption = self.certificates, None
        if certificates is not None:
            encryption = Encryption(lambda: certificates.now.peer_port, _PLAIN_ANSWER)
        listener = Listener(self._entrance, accept, backlog=BACKLOG, encryption=encryption)
        try:
            await listener.start(self.host, self.port)
        except OSError as error:
            raise _cannot_listen(self.host, self.port, error) from error
        self._listener, self.port = listener, listener.port

    def arriving_bytes(self, peer: str) -> int:
        """What has come of a frame that the peer is sending on its data connection."""
        connection = self._peers.get(_Lane(peer, DATA))
        return 0 if connection is None else connection.arriving_bytes

    @property
    def connections(self) -> Sequence[ServerConnection]:
        """The open connections."""
        return tuple(self._connections)

    def stop_accepting(self) -> None:
        """Close the door; who is inside stays."""
        if self._listener is not None:
            self._listener.close()

    async def close(self) -> None:
        """Close the door and all connections; what was answered is still written, for a second at most."""
        self.stop_accepting()
        for connection in self.connections:
            connection.close()
        if self._connections:
            self._empty.clear()
            await self._empty.wait()
        if self._listener is not None:
            await self._listener.wait_closed()

    # -- called by connections

    def _call_soon(self, callback: Callable[[], None]) -> None:
        asyncio.get_running_loop().call_soon(callback)

    def note_held(self, connection: ServerConnection, size: int) -> None:
        """So many bytes wait for a client to read them, or to complete a frame."""
        self.holdings.note(connection, size)
        if self._stall_timer is None and size:
            self._stall_timer = asyncio.get_running_loop().call_later(LOOK_S, self._look_for_stalled)

    def _look_for_stalled(self) -> None:
        self._stall_timer = None
        loop = asyncio.get_running_loop()
        for holder in self.holdings.holders():
            assert isinstance(holder, ServerConnection)
            holder.look_if_stalled(loop.time())
        self.holdings.recount()
        if self.holdings.total:
            self._stall_timer = loop.call_later(LOOK_S, self._look_for_stalled)

    def opened(self, connection: ServerConnection) -> None:
        """A socket was accepted; who it is, the handshake will tell."""
        self._connections.add(connection)
        if self._listener is None or not self._listener.is_open:
            connection.drop()  # it was accepted in the very turn in which the door was closed
            return
        self._entrance.came(connection, connection.origin)

    def admitted(self, connection: ServerConnection, hello: Hello) -> None:
        """A handshake ended well. A peer's new connection takes the place of its old one."""
        self._entrance.known(connection)
        if hello.role != PEER:
            full = len(self._clients) >= self._connections_max
            refusal = self._too_many() if full else self._refusal_of(connection)
            if refusal is not None:
                connection.fail(refusal)
            else:
                self._clients.add(connection)
            return
        lane = _Lane(hello.node_id, hello.channel)
        old = self._peers.pop(lane, None)
        self._peers[lane] = connection
        if old is not None:
            old.fail(ProtocolError("superseded", f"node {hello.node_id} has connected again"))
        self._end_earlier_starts(hello)
        self._on_peer(hello, old is not None)

    def _end_earlier_starts(self, hello: Hello) -> None:
        """What an earlier process of a peer still had under way is not delivered after its successor."""
        for lane, other in list(self._peers.items()):
            its = other.hello
            if lane.node_id == hello.node_id and its is not None and its.start != hello.start:
                del self._peers[lane]  # its end is no news: the peer is there
                other.fail(ProtocolError("superseded", f"node {hello.node_id} has started again"))

    def look_again(self, refusal_of: Callable[[str, str], ProtocolError | None]) -> None:
        """The members have changed: hang up on peers that are none any more, and say why. `refusal_of` is
        given a node and the id of its data directory."""
        for connection in list(self._peers.values()):
            hello = connection.hello
            if hello is None or hello.start is None:
                continue
            refusal = refusal_of(hello.node_id, hello.start.replica_id)
            if refusal is not None:
                connection.fail(refusal)

    def _too_many(self) -> ProtocolError:
        limit = self._connections_max
        return ProtocolError("too_many_connections", f"this node serves {limit} clients at a time")

    def ended(self, connection: ServerConnection) -> None:
        """A connection is gone."""
        self._connections.discard(connection)
        self._clients.discard(connection)
        self._entrance.known(connection)
        self.holdings.forget(connection)
        if not self._connections:
            if self._stall_timer is not None:
                self._stall_timer.cancel()
                self._stall_timer = None
            self._empty.set()
        hello = connection.hello
        if hello is None or hello.role != PEER:
            if hello is None and connection.error is not None and connection.error.code == WRONG_SECRET:
                self._on_stranger(connection.origin)
            return
        lane = _Lane(hello.node_id, hello.channel)
        error = connection.error
        if error is not None and not error.by_peer and error.code in VIOLATION:
            self._on_violation(hello.node_id, error)
        if self._peers.get(lane) is connection:
            del self._peers[lane]
            self.handler.lost(hello.node_id)
        if connection.error is not None and connection.error.by_peer:
            self._on_refusal(hello.node_id, connection.error)


def _cannot_listen(host: str, port: int, error: OSError) -> CannotListen:
    if isinstance(error, socket.gaierror):
        advice = "that host name has no address; check `host` of the node"
    else:
        advice = _ADVICE.get(error.errno or 0) or error.strerror or str(error)
    return CannotListen(f"cannot listen on {host}:{port}: {advice}", host=host, port=port)


_ADVICE = {
    errno.EADDRINUSE: "the port is in use: is the node running already? Stop it, or choose another port",
    errno.EACCES: "this user may not open that port; choose one above 1023",
    errno.EADDRNOTAVAIL: "this machine does not have that address; check `host` of the node",
}
