"""The server on a node's native port, where peers and clients connect and authenticate.

`Server` listens and tracks the connections. Each `ServerConnection` passes what it receives to a
`FrameHandler`, which may respond at any later time. A connection that violates the protocol or reads too
slowly harms only itself:

* Requests are decoded and dispatched in batches, round-robin over the connections, within a budget per
  loop iteration (`request_inbox`, `time_slices`).
* A **client** has at most `inflight_requests_max` requests in flight. Further ones wait and its socket is
  not read, as also happens when it does not read its responses. Unread responses and incomplete frames are
  limited over all clients (`memory`), and may stall for at most `STALLED_S`.
* A **peer**'s socket also carries consensus messages, so it is read even while its requests wait, but only
  for a few milliseconds per loop iteration (`peer_inbox`).
* Any connection with more than `outgoing_bytes_max` of unread responses is dropped.
"""

import asyncio
import errno
import os
import socket
import time
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple, Protocol

from allsource.cluster.budgets.fair_share import FairShares
from allsource.cluster.budgets.memory import MemoryAccount
from allsource.cluster.budgets.request_inbox import RequestInbox
from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.budgets.unauthenticated import (
    UNAUTHENTICATED_MAX,
    UnauthenticatedConnections,
    origin_of,
)
from allsource.cluster.protocol.frames import ProtocolError, encode_frame
from allsource.cluster.protocol.handshake import AcceptorConfig, Hello
from allsource.cluster.protocol.handshake_frames import encode_refused
from allsource.cluster.protocol.kinds import DATA, PEER, Channel
from allsource.cluster.protocol.node_session import ServerSession
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.cluster.transport.listener import Encryption, Listener, PendingHandshake
from allsource.cluster.transport.server_connection import FrameHandler, ServerConnection
from allsource.storage.model.errors import AllsourceError

OUTGOING_BYTES_MAX = 64 << 20
CONNECTIONS_MAX = 8_192
"""The most concurrent clients; further ones are rejected. Peers are always accepted."""
BACKLOG = 512
"""Connections that the kernel completes before they are accepted."""
_PLAIN_ANSWER = encode_frame(
    encode_refused(
        ProtocolError(
            "tls_needed",
            "this node speaks TLS; pass its CA certificate with `tls=` in a client, or with `--ca` in a "
            "command",
        )
    )
)
VIOLATION = frozenset(("nonsense", "malformed", "corrupt_entry", "frame_too_large"))
"""The error codes of protocol violations by a peer."""
WRONG_SECRET = "wrong_secret"
"""The error code for a wrong or missing secret."""
CLIENT_IDLE_S = 900.0
HELD_BYTES_MAX = 256 << 20
"""Default of `limits.held_bytes_max`."""
LOOK_S = 0.25
"""The interval between checks for stalled clients, while any bytes are buffered."""
SLICE_US = 10_000
"""The approximate time per loop iteration for decoding and dispatching requests (`time_slices`)."""

OnLimit = Callable[[str, int, str], None]
"""Called when a connection meets a limit, with the limit's name, its value, and the source if known."""


class Unauthenticated(Hashable, Protocol):
    """A connection that has not authenticated yet."""

    def drop(self, error: ProtocolError) -> None:
        """Abort the connection."""
        ...


class AcceptPolicy:
    """The `listener.Acceptor` of the native port. It is never full, and evicts connections instead."""

    is_full = False

    def __init__(
        self,
        unauthenticated_max: int,
        on_error: Callable[[str, str], None],
        on_limit: OnLimit = lambda *_: None,
    ) -> None:
        """`on_error` is called with the reason for a failed connection and its source."""
        self.on_slot: Callable[[], None] = lambda: None
        self._unauthenticated: UnauthenticatedConnections[Unauthenticated] = UnauthenticatedConnections(
            unauthenticated_max
        )
        self._on_error = on_error
        self._on_limit = on_limit

    def track_connection(self, connection: Unauthenticated, origin: str) -> None:
        """Track a new connection, and evict an old one if there are too many."""
        evicted = self._unauthenticated.add(connection, origin)
        if evicted is not None:
            self._on_limit("unauthenticated", len(self._unauthenticated), origin)
            evicted.drop(
                ProtocolError("too_many_connections", "too many unauthenticated connections; connect again")
            )

    def known(self, connection: Unauthenticated) -> None:
        """The connection has authenticated or ended."""
        self._unauthenticated.remove(connection)

    # -- called by the listener

    def take_slot(self) -> bool:
        """Always succeeds."""
        return True

    def release_slot(self) -> None:
        """Nothing to release: this policy does not count slots."""

    def tls_started(self, pending: PendingHandshake) -> None:
        """A TLS handshake begins. It counts as an unauthenticated connection."""
        self.track_connection(pending, origin_of(pending.peername))

    def tls_ended(self, pending: PendingHandshake, refusal: str) -> None:
        """The TLS handshake has ended."""
        self.known(pending)
        if refusal:
            self._on_error(refusal, origin_of(pending.peername))

    def cannot_accept(self, error: OSError) -> None:
        """The system's `accept` call failed."""
        self._on_error(f"a connection could not be accepted: {error.strerror or error}", "")


class _PeerChannel(NamedTuple):
    """Identifies one of a peer's connections. A peer has one per channel."""

    node_id: str
    channel: Channel


class CannotListen(AllsourceError):
    """The node's port cannot be opened."""

    code = "cannot_listen"


def _monotonic_us() -> int:
    return time.monotonic_ns() // 1000


def worked_us() -> int:
    """The CPU time of this thread."""
    return time.thread_time_ns() // 1000


class ServerCallbacks(NamedTuple):
    """What a `Server` reports about its connections."""

    on_peer: Callable[[Hello, bool], None] = lambda _hello, _again: None
    """A peer has authenticated; the flag says whether it already had a connection.
    `PeerLinks.peer_dialled_in` uses this to dial back immediately."""
    on_refusal: Callable[[str, ProtocolError], None] = lambda _peer, _error: None
    """An authenticated peer closed its connection with this error."""
    on_violation: Callable[[str, ProtocolError], None] = lambda _peer, _error: None
    """A peer's connection was closed for a protocol violation."""
    on_error: Callable[[str, str], None] = lambda _why, _origin: None
    """A new connection failed; the arguments are the reason and the source."""
    on_wrong_secret: Callable[[str], None] = lambda _origin: None
    """A connection from this source presented a wrong secret."""
    on_limit: OnLimit = lambda *_: None
    """A connection was refused or evicted at one of the server's limits."""


_NO_CALLBACKS = ServerCallbacks()


class Server:
    """Accepts peers and clients. After `start`, `port` is the bound port."""

    def __init__(  # noqa: PLR0913
        self,
        handler: FrameHandler,
        acceptor: AcceptorConfig,
        host: str,
        port: int,
        *,
        outgoing_bytes_max: int = OUTGOING_BYTES_MAX,
        connections_max: int = CONNECTIONS_MAX,
        unauthenticated_max: int = UNAUTHENTICATED_MAX,
        client_idle_s: float = CLIENT_IDLE_S,
        held_bytes_max: int = HELD_BYTES_MAX,
        now_us: Callable[[], int] = _monotonic_us,
        callbacks: ServerCallbacks = _NO_CALLBACKS,
        certificates: NodeCertificates | None = None,
        shares: FairShares | None = None,
        refusal_of: Callable[[RequestInbox], ProtocolError | None] = lambda _client: None,
        on_plain: Callable[[Hello, str], Callable[[], None]] | None = None,
    ) -> None:
        """A `port` of 0 lets the system choose. Without `certificates`, TLS is off.

        * `shares`: the users' windows of requests in flight, shared with the other listeners.
        * `refusal_of`: returns the reason to reject an authenticated client, or None.
        * `on_plain`: makes TLS optional. It is called when a connection without TLS has authenticated, with
          its source, and returns a function to call when that connection ends.
        """
        self.handler = handler
        self.acceptor = acceptor
        self.host = host
        self.port = port
        self.outgoing_bytes_max = outgoing_bytes_max
        self.client_idle_s = client_idle_s
        self.memory = MemoryAccount(held_bytes_max)
        self.shares = shares or FairShares(now_us, worked_us)
        self._now_us = now_us
        self._stall_timer: asyncio.TimerHandle | None = None
        self._callbacks = callbacks
        self._refusal_of = refusal_of
        self._on_plain = on_plain
        self._plain: dict[ServerConnection, Callable[[], None]] = {}
        self._connections_max = connections_max
        self._clients: set[ServerConnection] = set()
        self._accept_policy = AcceptPolicy(unauthenticated_max, callbacks.on_error, callbacks.on_limit)
        self.certificates = certificates
        self._connections: set[ServerConnection] = set()
        self._peers: dict[_PeerChannel, ServerConnection] = {}
        self._listener: Listener | None = None
        self._empty = asyncio.Event()

    async def start(self) -> None:
        """Start listening. Raises `CannotListen` with advice."""
        loop = asyncio.get_running_loop()
        self.scheduler = TimeSlices(loop.call_soon, self._now_us, SLICE_US, self.shares.compete)

        def accept() -> ServerConnection:
            return ServerConnection(self, loop, ServerSession(self.acceptor, os.urandom(32)))

        certificates, encryption = self.certificates, None
        if certificates is not None:
            encryption = Encryption(
                lambda: certificates.now.peer_port, _PLAIN_ANSWER, self._on_plain is not None
            )
        listener = Listener(self._accept_policy, accept, backlog=BACKLOG, encryption=encryption)
        try:
            await listener.start(self.host, self.port)
        except OSError as error:
            raise _cannot_listen(self.host, self.port, error) from error
        self._listener, self.port = listener, listener.port

    def arriving_bytes(self, peer: str) -> int:
        """Bytes received of an incomplete frame on the peer's data connection."""
        connection = self._peers.get(_PeerChannel(peer, DATA))
        return 0 if connection is None else connection.arriving_bytes

    @property
    def connections(self) -> Sequence[ServerConnection]:
        """The open connections."""
        return tuple(self._connections)

    def stop_accepting(self) -> None:
        """Stop listening. Open connections stay open."""
        if self._listener is not None:
            self._listener.close()

    async def close(self) -> None:
        """Stop listening and close all connections. Queued responses get up to a second to be written."""
        self.stop_accepting()
        for connection in self.connections:
            connection.close()
        if self._connections:
            self._empty.clear()
            await self._empty.wait()
        if self._listener is not None:
            await self._listener.wait_closed()

    # -- called by connections

    def note_held(self, connection: ServerConnection, size: int) -> None:
        """Record the bytes of a client's unread responses and incomplete frames."""
        self.memory.note(connection, size)
        if self._stall_timer is None and size:
            self._stall_timer = asyncio.get_running_loop().call_later(LOOK_S, self._look_for_stalled)

    def _look_for_stalled(self) -> None:
        self._stall_timer = None
        loop = asyncio.get_running_loop()
        try:
            for holder in self.memory.holders():
                assert isinstance(holder, ServerConnection)
                holder.look_if_stalled(loop.time())
            self.memory.recount()
        finally:  # a failed check must still schedule the next
            if self.memory.total:
                self._stall_timer = loop.call_later(LOOK_S, self._look_for_stalled)

    def opened(self, connection: ServerConnection) -> None:
        """A socket was accepted, and has not authenticated yet."""
        self._connections.add(connection)
        if self._listener is None or not self._listener.is_open:
            connection.drop()  # accepted in the iteration in which the listener closed
            return
        self._accept_policy.track_connection(connection, connection.origin)

    def admitted(self, connection: ServerConnection, hello: Hello) -> None:
        """A handshake has succeeded. A peer's new connection replaces its old one."""
        self._accept_policy.known(connection)
        if self._on_plain is not None and not connection.is_encrypted:
            self._plain[connection] = self._on_plain(hello, connection.origin)
        if hello.role != PEER:
            full = len(self._clients) >= self._connections_max
            if full:
                self._callbacks.on_limit("clients", self._connections_max, connection.origin)
            refusal = self._too_many() if full else self._refusal_of(connection.caller)
            if refusal is not None:
                connection.fail(refusal)
            else:
                self._clients.add(connection)
            return
        key = _PeerChannel(hello.node_id, hello.channel)
        old = self._peers.pop(key, None)
        self._peers[key] = connection
        if old is not None:
            old.fail(ProtocolError("superseded", f"node {hello.node_id} has connected again"))
        self._end_earlier_starts(hello)
        self._callbacks.on_peer(hello, old is not None)

    def _end_earlier_starts(self, hello: Hello) -> None:
        """Close the connections of the peer's earlier processes, so that their messages cannot arrive after
        the new one's."""
        for key, other in list(self._peers.items()):
            its = other.hello
            if key.node_id == hello.node_id and its is not None and its.start != hello.start:
                del self._peers[key]  # do not report it as lost: the peer is up
                other.fail(ProtocolError("superseded", f"node {hello.node_id} has started again"))

    def recheck_peers(self, refusal_of: Callable[[str, str], ProtocolError | None]) -> None:
        """The members have changed: disconnect the peers that are no longer members, with the reason.
        `refusal_of` takes a node id and the id of its data directory."""
        for connection in list(self._peers.values()):
            hello = connection.hello
            if hello is None or hello.start is None:
                continue
            refusal = refusal_of(hello.node_id, hello.start.replica_id)
            if refusal is not None:
                connection.fail(refusal)

    def _too_many(self) -> ProtocolError:
        limit = self._connections_max
        return ProtocolError(
            "too_many_connections", f"this node has reached its limit of {limit} client connections"
        )

    def ended(self, connection: ServerConnection) -> None:
        """A connection is gone."""
        self._connections.discard(connection)
        self._clients.discard(connection)
        self._accept_policy.known(connection)
        self.memory.forget(connection)
        if connection in self._plain:
            self._plain.pop(connection)()
        if not self._connections:
            if self._stall_timer is not None:
                self._stall_timer.cancel()
                self._stall_timer = None
            self._empty.set()
        hello = connection.hello
        if hello is None or hello.role != PEER:
            if hello is None and connection.error is not None and connection.error.code == WRONG_SECRET:
                self._callbacks.on_wrong_secret(connection.origin)
            return
        key = _PeerChannel(hello.node_id, hello.channel)
        error = connection.error
        if error is not None and not error.by_peer and error.code in VIOLATION:
            self._callbacks.on_violation(hello.node_id, error)
        if self._peers.get(key) is connection:
            del self._peers[key]
            self.handler.lost(hello.node_id)
        if connection.error is not None and connection.error.by_peer:
            self._callbacks.on_refusal(hello.node_id, connection.error)


def _cannot_listen(host: str, port: int, error: OSError) -> CannotListen:
    if isinstance(error, socket.gaierror):
        advice = f"that host name has no address; {_CHECK_HOST}"
    else:
        advice = _ADVICE.get(error.errno or 0) or error.strerror or str(error)
    return CannotListen(f"cannot listen on {host}:{port}: {advice}", host=host, port=port)


_CHECK_HOST = (
    "check `host` of the node. In a container, behind NAT, or if the name appears later, set "
    "`listen: 0.0.0.0`"
)
_ADVICE = {
    errno.EADDRINUSE: "the port is in use: is the node running already? Stop it, or choose another port",
    errno.EACCES: "this user may not open that port; choose one above 1023",
    errno.EADDRNOTAVAIL: f"this machine does not have that address; {_CHECK_HOST}",
}
