"""The accepting side of one connection: requests in their turn, answers as far as they are read.

`Handler` is what a node does with what arrives, `Host` what the connection needs of the server that
accepted it. What each caller may cost, and how that is kept, `server` says.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from allsource.cluster.budgets.fair_share import FairShares
from allsource.cluster.budgets.memory import MemoryAccount
from allsource.cluster.budgets.peer_inbox import PeerInbox
from allsource.cluster.budgets.request_inbox import Payload, RequestInbox
from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.budgets.unauthenticated import origin_of
from allsource.cluster.consensus.messages import Beat, Message
from allsource.cluster.consensus.validation import ProtocolViolation
from allsource.cluster.protocol.codec import RequestItem
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import AcceptorConfig, Hello
from allsource.cluster.protocol.kinds import PEER
from allsource.cluster.protocol.node_session import (
    BeatArrived,
    Messages,
    Requests,
    ServerEvent,
    ServerSession,
)
from allsource.cluster.protocol.payload import malformed
from allsource.cluster.protocol.requests import (
    OnBehalf,
    PassOn,
    Request,
    Result,
)
from allsource.cluster.protocol.session import Established
from allsource.cluster.protocol.subscriptions import Page
from allsource.cluster.sockets.connection import WRITE_HIGH_WATER_BYTES, Connection, set_options
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.cluster.transport.principal import Caller, Principal
from allsource.storage.model.errors import AllsourceError, InvalidRequest, Overloaded

HELD_BYTES_COUNTED = 16 << 10
"""Less than this is on its way through, and not counted."""
STALLED_S = 30.0
"""A client that for so long neither takes what waits for it nor completes a frame is let go."""
EASE_S = 0.1
"""How often it is looked, where much is held for all clients, whether one has read what waited for it."""


class Handler(Protocol):
    """What a node does with what arrives."""

    def request(
        self,
        connection: Caller,
        request_id: int,
        timeout_ms: int,
        request: Request,
        forwarded: bool,
    ) -> None:
        """Answer with `connection.reply(request_id, ...)`, once, now or later. `forwarded`: from a peer."""
        ...

    def messages(self, peer: str, messages: list[Message]) -> None:
        """Consensus messages, in the order in which the peer sent them. Raises `ProtocolViolation`."""
        ...

    def beat(self, peer: str, beat: Beat) -> None:
        """A heartbeat. Raises `ProtocolViolation`."""
        ...

    def eased(self, connection: Caller) -> None:
        """A caller that `may_be_given_answers` said no for takes them now, or has ended."""
        ...

    def lost(self, peer: str) -> None:
        """A connection that the peer had dialled has ended: a hint that it died (rule 29)."""
        ...


class Host(Protocol):
    """What a connection needs of its server."""

    handler: Handler
    acceptor: AcceptorConfig
    turns: TimeSlices
    shares: FairShares
    holdings: MemoryAccount
    outgoing_bytes_max: int
    client_idle_s: float
    certificates: NodeCertificates | None
    """None: connections are not encrypted."""
    on_fault: Callable[[Exception], AllsourceError]
    """Hears of an error of ours that the handler raised, and says what to answer."""

    def opened(self, connection: ServerConnection) -> None:
        """A socket was accepted; who it is, the handshake will tell."""
        ...

    def admitted(self, connection: ServerConnection, hello: Hello) -> None:
        """A handshake ended well."""
        ...

    def ended(self, connection: ServerConnection) -> None:
        """It is gone."""
        ...

    def note_held(self, connection: ServerConnection, size: int) -> None:
        """So many bytes wait for a client to read them, or to complete a frame."""
        ...


class ServerConnection(Connection[ServerEvent]):
    """The accepting side of one connection."""

    def __init__(self, server: Host, loop: asyncio.AbstractEventLoop, session: ServerSession) -> None:
        super().__init__(loop, session)
        self._session = session
        self._server = server
        self._handler = server.handler
        self._deliveries = PeerInbox(self, loop)
        self.decode = session.receive
        self._intake = RequestInbox(self, server.turns, server.acceptor.limits.inflight_requests_max)
        self._reading = True
        self._waits_for_ease = False
        self._ease_timer: asyncio.TimerHandle | None = None
        self._held = 0
        self._held_since = 0.0
        self._is_peer = False
        self._principals: dict[str, Principal] = {}
        """The users whose requests this peer has forwarded."""
        self._resting = 0
        self._peer = ""
        self._heard = 0.0
        self._idle_timer: asyncio.TimerHandle | None = None

    origin = ""
    """Where it comes from, once it is connected."""
    user = ""
    """Whom a client speaks for; nobody if it has shown the clients' key."""

    @property
    def hello(self) -> Hello | None:
        """Who it is, proved; None before the end of the handshake."""
        return self._session.hello

    @property
    def arriving_bytes(self) -> int:
        """What has come of a frame that is not complete."""
        return self._session.partial_bytes

    def reply(self, request_id: int, result: Result | AllsourceError) -> None:
        """Answer a request. Of no effect if the connection has ended."""
        if not self.closing:
            self._intake.answered()
            self.answer(request_id, result)

    def answer(self, request_id: int, result: Result | AllsourceError) -> None:
        """Send an answer (`principal.Link`)."""
        if self.closing:
            return
        if isinstance(result, Page) and self._is_behind(2):
            result = Overloaded(
                "too many answers wait for this connection to read them; read, then ask again"
            )
        self._session.reply(request_id, result)
        if self._is_peer or not self._intake.is_idle or self._flush_scheduled or self._waits_for_ease:
            self.schedule_flush()
        else:  # no other answer can share its frame, and others' work may be next in this turn
            self.flush()

    def may_be_given_answers(self) -> bool:
        """Whether the caller reads what is sent to it. If not, work whose answer may be large is to wait.

        The handler is told (`eased`) when the caller reads again, or when the connection has ended.
        """
        if self.closing:
            return True
        waits = self.write_paused or self._session.queued_bytes > WRITE_HIGH_WATER_BYTES
        if not waits and self._server.holdings.is_tight and self.outgoing_bytes() > 0:
            waits = True
            if self._ease_timer is None:  # a transport does not tell when the last of it has gone
                self._ease_timer = self._loop.call_later(EASE_S, self._look_if_eased)
        if waits:
            self._waits_for_ease = True
        return not waits

    def _look_if_eased(self) -> None:
        self._ease_timer = None
        if self._waits_for_ease and not self.closing:
            self._ease()

    def rests(self, more: int) -> None:
        """So many more of its requests (or fewer) wait for news: others may be taken meanwhile."""
        self._resting += more
        self._intake.rests(more)

    # -- from Connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.origin = origin_of(transport.get_extra_info("peername"))
        if self._server.certificates is not None:
            self._session.show(self._server.certificates.shown_by(transport))
        super().connection_made(transport)
        self._server.opened(self)

    def on_event(self, event: ServerEvent) -> None:
        if isinstance(event, Requests):
            if self._is_peer:
                self._take_forwarded(event.items)
            else:  # they came together with the end of its handshake
                self._intake.take_requests(event.items)
            return
        try:
            if isinstance(event, Messages):
                self._handler.messages(self._peer, event.items)
            elif isinstance(event, BeatArrived):
                self._handler.beat(self._peer, event.beat)
            else:
                assert isinstance(event, Established)
                self._admitted()
        except ProtocolViolation as error:
            raise ProtocolError(error.code, error.message) from error

    def data_received(self, data: bytes) -> None:
        if self.closing or not self.established:
            super().data_received(data)
        elif not self._is_peer:
            self._take_from_client(data)
        elif self._deliveries.is_needed_for(data):
            self._deliveries.take(data)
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
            self._intake.take_frames(frames)
        self._note_held()

    def on_flushed(self) -> None:
        if self.write_paused:
            if self._is_behind(1):
                unread = f"{self.outgoing_bytes()} bytes of answers were not read"
                self.drop(ProtocolError("slow_reader", unread))
        elif self._waits_for_ease:
            self._ease()
        self._note_held()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._ease()
        self._note_held()

    def on_lost(self, error: Exception | None) -> None:
        self._intake.forget()
        self._deliveries.forget()
        for principal in self._principals.values():
            principal.end()
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._server.ended(self)
        self._tell_eased()

    # -- requests (`intake.Connection`)

    def requests_in(self, payload: Payload) -> list[RequestItem]:
        """The requests in a client's frame; raises `ProtocolError`."""
        event = self._session.open(payload)
        if not isinstance(event, Requests):
            raise malformed("a client sends requests")
        return event.items

    def _take_forwarded(self, items: list[RequestItem]) -> None:
        """A peer's, each in the place of the user on whose behalf it is. What is only to be passed on takes
        no place: two nodes could wait for each other's for ever."""
        by_user: dict[str, list[RequestItem]] = {}
        for item in items:
            request = item[2]
            user = ""
            if isinstance(request, OnBehalf) and not isinstance(request.request, PassOn):
                user = request.user
            by_user.setdefault(user, []).append(item)
        for user, its_items in by_user.items():
            if user:
                self._principal(user).take(its_items)
            else:
                self._intake.take_requests(its_items)

    def _principal(self, user: str) -> Principal:
        if (principal := self._principals.get(user)) is None:
            share = self._server.shares.of_forwarded(user)
            principal = self._principals[user] = Principal(self, self._server.turns, share)
        return principal

    def hand_over(self, item: RequestItem, waited_ms: int) -> None:
        """Have one request answered."""
        self.have_served(self, item, waited_ms)

    def have_served(self, caller: Caller, item: RequestItem, waited_ms: int) -> None:
        """Have a caller's request answered. Whatever is wrong with it fails it alone, and not the
        connection: a peer's link carries the requests of many callers."""
        request_id, timeout_ms, request = item
        if isinstance(request, InvalidRequest):
            caller.reply(request_id, request)
            return
        if waited_ms > timeout_ms:
            caller.reply(request_id, Overloaded("its time was over before its turn; nothing was done"))
            return
        try:
            self._handler.request(caller, request_id, timeout_ms - waited_ms, request, self._is_peer)
        except Exception as error:
            caller.reply(request_id, self._server.on_fault(error))

    def read(self, reads: bool) -> None:
        """Read the socket, or do not."""
        if self._reading != reads and self._transport is not None and not self.closing:
            self._reading = reads
            if reads:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    def _ease(self) -> None:
        self._waits_for_ease = False
        self._intake.go_on()
        self._tell_eased()

    def _tell_eased(self) -> None:
        self._handler.eased(self)
        for principal in self._principals.values():
            self._handler.eased(principal)

    # -- what is held for it (`holdings.Holder`)

    def held_bytes(self) -> int:
        """Unread answers and unfinished frames, exactly."""
        return self.outgoing_bytes() + self.arriving_bytes + self._intake.held_bytes

    def drop_as_worst(self, total: int) -> None:
        """End it: too much is held for all clients together, and most of that is held for this one."""
        self.drop(ProtocolError("slow_reader", f"{total} bytes are held for clients, most of them for it"))

    def look_if_stalled(self, now: float) -> None:
        """Called now and then while anything is held: end the connection if nothing has moved for long."""
        held = self.held_bytes()
        waits_for_us = self._intake.held_bytes > 0 and not self.outgoing_bytes()
        if held != self._held or waits_for_us:
            self._held, self._held_since = held, now
        elif held and now - self._held_since >= STALLED_S:
            self.drop(ProtocolError("slow_reader", f"{held} bytes did not move for {STALLED_S:g} s"))

    def _note_held(self) -> None:
        if self._is_peer or self.closing:
            return
        held = self.held_bytes()
        if held < HELD_BYTES_COUNTED:
            held = 0
        if held != self._held:
            self._held, self._held_since = held, self._loop.time()
            self._server.note_held(self, held)

    def _is_behind(self, divisor: int) -> bool:
        return self.outgoing_bytes() > self._server.outgoing_bytes_max // divisor

    # -- admission and idleness

    def _admitted(self) -> None:
        hello = self._session.hello
        assert hello is not None
        self._is_peer = hello.role == PEER
        if self._is_peer:
            self._peer = hello.node_id
            self._intake.under_way_max = None
        else:
            assert self._transport is not None
            set_options(self._transport.get_extra_info("socket"), int(STALLED_S * 1000))
            self.user = hello.user
            self._intake.share = self._server.shares.of(hello.user)
            self._heard = self._loop.time()
            self._idle_timer = self._loop.call_later(self._server.client_idle_s, self._look_idle)
        self._server.admitted(self, hello)

    def _look_idle(self) -> None:
        quiet = self._loop.time() - self._heard
        if self._intake.under_way == self._resting == 0 and quiet >= self._server.client_idle_s:
            self.fail(
                ProtocolError("idle", f"no request for {quiet:.0f} s; connect again when there is one")
            )
        else:
            wait = max(self._server.client_idle_s - quiet, 1.0)
            self._idle_timer = self._loop.call_later(wait, self._look_idle)
