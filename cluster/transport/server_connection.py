"""The accepting side of one connection: it queues requests, and sends responses with backpressure.

`FrameHandler` is the node's interface for what arrives, and `ConnectionHost` is what the connection needs
from its server. `server` describes the limits on each caller.
"""

import asyncio
from typing import Protocol

from allsource.cluster.budgets.fair_share import FairShares
from allsource.cluster.budgets.memory import MemoryAccount
from allsource.cluster.budgets.peer_inbox import SLICE_US, PeerInbox
from allsource.cluster.budgets.request_inbox import Batch, Payload, RequestInbox
from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.budgets.unauthenticated import origin_of
from allsource.cluster.consensus.messages import Heartbeat, Message
from allsource.cluster.consensus.validation import ProtocolViolation
from allsource.cluster.protocol.codec import RequestItem
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import AcceptorConfig, Hello
from allsource.cluster.protocol.kinds import PEER
from allsource.cluster.protocol.node_session import (
    HeartbeatArrived,
    Messages,
    Requests,
    ServerEvent,
    ServerSession,
)
from allsource.cluster.protocol.payload import malformed
from allsource.cluster.protocol.requests import OnBehalf, PartitionPage, PassOn, Result, StreamPage, TagPage
from allsource.cluster.protocol.session import Established
from allsource.cluster.sockets.connection import WRITE_HIGH_WATER_BYTES, Connection, set_options
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.storage.model.errors import AllsourceError, Overloaded

HELD_BYTES_COUNTED = 16 << 10
"""A smaller buffer is normal traffic, and is not accounted."""
STALLED_S = 30.0
"""A client that neither reads its responses nor completes a frame for this long is disconnected."""
DRAIN_POLL_S = 0.1
"""Under memory pressure, the interval at which to check whether a client has read its responses."""

_PAGES = frozenset((StreamPage, PartitionPage, TagPage))


class FrameHandler(Protocol):
    """The node's handler of requests and consensus messages."""

    def requests(self, caller: RequestInbox, batch: Batch, waited_ms: int, forwarded: bool) -> None:
        """Respond to each with `caller.reply` exactly once, now or later, and raise nothing. They have
        spent `waited_ms` of their timeouts in the queue. `forwarded`: they are from a peer."""
        ...

    def messages(self, peer: str, messages: list[Message]) -> None:
        """Consensus messages, in the order in which the peer sent them. Raises `ProtocolViolation`."""
        ...

    def beat(self, peer: str, beat: Heartbeat) -> None:
        """A heartbeat. Raises `ProtocolViolation`."""
        ...

    def on_drain(self, caller: RequestInbox) -> None:
        """A caller whose `accepts_responses` was false is reading again, or has disconnected."""
        ...

    def lost(self, peer: str) -> None:
        """A connection that the peer had dialled has ended: a hint that it died (rule 29)."""
        ...


class ConnectionHost(Protocol):
    """What a connection needs of its server."""

    handler: FrameHandler
    acceptor: AcceptorConfig
    scheduler: TimeSlices
    shares: FairShares
    memory: MemoryAccount
    outgoing_bytes_max: int
    client_idle_s: float
    certificates: NodeCertificates | None
    """None disables TLS."""

    def opened(self, connection: ServerConnection) -> None:
        """A socket was accepted, and has not authenticated yet."""
        ...

    def admitted(self, connection: ServerConnection, hello: Hello) -> None:
        """A handshake has succeeded."""
        ...

    def ended(self, connection: ServerConnection) -> None:
        """A connection has ended."""
        ...

    def note_held(self, connection: ServerConnection, size: int) -> None:
        """Record the bytes of a client's unread responses and incomplete frames."""
        ...


class ServerConnection(Connection[ServerEvent]):
    """The accepting side of one connection."""

    def __init__(
        self, server: ConnectionHost, loop: asyncio.AbstractEventLoop, session: ServerSession
    ) -> None:
        super().__init__(loop, session)
        self._session = session
        self._server = server
        self._handler = server.handler
        self._peer_inbox: PeerInbox | None = None
        self.decode = session.receive
        self.caller = RequestInbox(self, server.scheduler, server.acceptor.limits.inflight_requests_max)
        self._reading = True
        self._waits_for_drain = False
        self._drain_timer: asyncio.TimerHandle | None = None
        self._held = 0
        self._held_since = 0.0
        self._is_exempt = False
        """Whether one of its responses does not count towards the memory limit."""
        self._is_peer = False
        self._principals: dict[str, RequestInbox] = {}
        """By user: the requests that this peer has forwarded."""
        self._peer = ""
        self._heard = 0.0
        self._idle_timer: asyncio.TimerHandle | None = None

    origin = ""
    """The source of the connection (`origin_of`), once it is connected."""
    is_encrypted = False
    """Whether the connection uses TLS."""

    @property
    def hello(self) -> Hello | None:
        """The authenticated identity of the other side; None until the handshake has finished."""
        return self._session.hello

    @property
    def arriving_bytes(self) -> int:
        """Bytes received of an incomplete frame."""
        return self._session.partial_bytes

    def answer(self, request_id: int, result: Result | AllsourceError) -> None:
        """Send a response. This does nothing if the connection has ended."""
        if self.closing:
            return
        if type(result) in _PAGES and self.outgoing_bytes() > self._server.outgoing_bytes_max // 2:
            result = Overloaded("this connection has too many unread responses; read them, then retry")
        size = self._session.reply(request_id, result)
        if size > WRITE_HIGH_WATER_BYTES and not self._is_peer:
            self._is_exempt = self._server.memory.exempt(self, size) or self._is_exempt
        if self._flush_scheduled:
            return
        if self._is_peer or not self.caller.is_idle or self._waits_for_drain:
            self.schedule_flush()
        else:  # no other response can share the frame, so do not wait for other callers' work
            self.flush()

    def accepts_responses(self) -> bool:
        """Whether the caller is reading its responses. If not, work that may produce a large response
        should wait.

        `FrameHandler.on_drain` is called when the caller reads again, or when the connection ends.
        """
        if self.closing:
            return True
        waits = self.write_paused or self._session.queued_bytes > WRITE_HIGH_WATER_BYTES
        if not waits and self._server.memory.is_under_pressure and self.outgoing_bytes() > 0:
            waits = True
            if self._drain_timer is None:  # a transport does not report when its buffer is empty
                self._drain_timer = self._loop.call_later(DRAIN_POLL_S, self._poll_drained)
        if waits:
            self._waits_for_drain = True
        return not waits

    def _poll_drained(self) -> None:
        self._drain_timer = None
        if self._waits_for_drain and not self.closing:
            self._on_drained()

    # -- from Connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.origin = origin_of(transport.get_extra_info("peername"))
        self.is_encrypted = transport.get_extra_info("ssl_object") is not None
        if self._server.certificates is not None and self.is_encrypted:
            self._session.show(self._server.certificates.shown_by(transport))
        super().connection_made(transport)
        self._server.opened(self)

    def on_event(self, event: ServerEvent) -> None:
        if isinstance(event, Requests):
            if self._is_peer:
                self._take_forwarded(event.items)
            else:  # they arrived with the end of the handshake
                self.caller.take_requests(event.items)
            return
        try:
            if isinstance(event, Messages):
                self._handler.messages(self._peer, event.items)
            elif isinstance(event, HeartbeatArrived):
                self._handler.beat(self._peer, event.beat)
            else:
                assert isinstance(event, Established)
                self._admitted()
        except ProtocolViolation as error:
            raise ProtocolError(error.code, error.message) from error

    def data_received(self, data: bytes) -> None:
        if self.closing or not self.established:
            super().data_received(data)
        elif self._peer_inbox is None:
            self._take_from_client(data)
        elif self._peer_inbox.is_needed_for(data):
            self._peer_inbox.take(data)
        else:
            super().data_received(data)

    def _take_from_client(self, data: bytes) -> None:
        self._heard = self._loop.time()
        try:
            frames = self._session.cut(data)
        except ProtocolError as error:
            self.fail(error)
            return
        if frames:
            self.caller.take_frames(frames)
        self._note_held()

    def on_flushed(self) -> None:
        self.caller.settle()
        if self.write_paused:
            if self.is_unread(self._server.outgoing_bytes_max):
                unread = f"{self.outgoing_bytes()} bytes of responses were not read"
                self.drop(ProtocolError("slow_reader", unread))
        elif self._waits_for_drain:
            self._on_drained()
        self._note_held()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._on_drained()
        self._note_held()

    def on_lost(self, error: Exception | None) -> None:
        self.caller.forget()
        for principal in self._principals.values():
            principal.forget()
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._server.ended(self)
        self._notify_drained()

    # -- requests (`request_inbox.CallerConnection`)

    def requests_in(self, payload: Payload) -> list[RequestItem]:
        """The requests in a client's frame; raises `ProtocolError`."""
        event = self._session.open(payload)
        if not isinstance(event, Requests):
            raise malformed("a client may send only requests")
        return event.items

    def _take_forwarded(self, items: list[RequestItem]) -> None:
        """Queue a peer's requests by the user that they are for. A request that is only relayed takes no
        slot in a user's window, because two nodes could then deadlock."""
        by_user: dict[str, list[RequestItem]] = {}
        for item in items:
            request = item[2]
            user = ""
            if isinstance(request, OnBehalf) and not isinstance(request.request, PassOn):
                user = request.user
            by_user.setdefault(user, []).append(item)
        for user, its_items in by_user.items():
            if user:
                self._principal(user).take_forwarded(its_items)
            else:
                self.caller.take_requests(its_items)

    def _principal(self, user: str) -> RequestInbox:
        if (principal := self._principals.get(user)) is None:
            share = self._server.shares.of_forwarded(user)
            principal = self._principals[user] = RequestInbox(self, self._server.scheduler, None, share)
        return principal

    def hand_over(self, caller: RequestInbox, batch: Batch, waited_ms: int) -> None:
        """Dispatch a caller's requests."""
        self._handler.requests(caller, batch, waited_ms, self._is_peer)

    def read(self, reads: bool) -> None:
        """Resume or pause reading the socket."""
        if self._reading != reads and self._transport is not None and not self.closing:
            self._reading = reads
            if reads:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    def _on_drained(self) -> None:
        self._waits_for_drain = False
        self.caller.go_on()
        self._notify_drained()

    def _notify_drained(self) -> None:
        self._handler.on_drain(self.caller)
        for principal in self._principals.values():
            self._handler.on_drain(principal)

    # -- memory accounting (`memory.MemoryUser`)

    def held_bytes(self) -> int:
        """The exact bytes of unread responses, and of incomplete and queued frames."""
        return self.outgoing_bytes() + self.arriving_bytes + self.caller.held_bytes

    def drop_as_worst(self, total: int) -> None:
        """Abort the connection: clients buffer too much in total, and this one buffers the most."""
        self.drop(
            ProtocolError(
                "slow_reader", f"{total} bytes are buffered for clients, and this connection has the most"
            )
        )

    def look_if_stalled(self, now: float) -> None:
        """Abort the connection if its buffers have not changed for `STALLED_S`. Called periodically while
        bytes are buffered."""
        held = self.held_bytes()
        waits_for_us = self.caller.held_bytes > 0 and not self.outgoing_bytes()
        if held != self._held or waits_for_us:
            self._held, self._held_since = held, now
        elif held and now - self._held_since >= STALLED_S:
            self.drop(
                ProtocolError("slow_reader", f"{held} buffered bytes made no progress for {STALLED_S:g} s")
            )

    def _note_held(self) -> None:
        if self._is_peer or self.closing:
            return
        if self._is_exempt and self.outgoing_bytes() <= WRITE_HIGH_WATER_BYTES:
            self._is_exempt = False
            self._server.memory.end_exemption(self)
        held = self.held_bytes()
        if held < HELD_BYTES_COUNTED:
            held = 0
        if held != self._held:
            self._held, self._held_since = held, self._loop.time()
            self._server.note_held(self, held)

    # -- admission and idleness

    def _admitted(self) -> None:
        hello = self._session.hello
        assert hello is not None
        self._is_peer = hello.role == PEER
        if self._is_peer:
            self._peer = self.caller.name = hello.node_id
            self.caller.in_flight_max = None
            scheduler = TimeSlices(self._loop.call_soon, self._server.scheduler.now_us, SLICE_US)
            self._peer_inbox = PeerInbox(self, scheduler)
        else:
            assert self._transport is not None
            set_options(self._transport.get_extra_info("socket"), int(STALLED_S * 1000))
            self.caller.user, self.caller.origin = hello.user, self.origin
            peername = self._transport.get_extra_info("peername")
            self.caller.name, self.caller.host = hello.node_id, str(peername[0]) if peername else ""
            self.caller.share = self._server.shares.of(hello.user)
            self._heard = self._loop.time()
            self._idle_timer = self._loop.call_later(self._server.client_idle_s, self._look_idle)
        self._server.admitted(self, hello)

    def _look_idle(self) -> None:
        quiet = self._loop.time() - self._heard
        if self.caller.in_flight == self.caller.long_polls == 0 and quiet >= self._server.client_idle_s:
            self.fail(
                ProtocolError("idle", f"no request for {quiet:.0f} s; reconnect for the next request")
            )
        else:
            wait = max(self._server.client_idle_s - quiet, 1.0)
            self._idle_timer = self._loop.call_later(wait, self._look_idle)
