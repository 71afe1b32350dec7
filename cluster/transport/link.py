"""One outgoing connection to one peer, redialled forever: dial, handshake, up, lost, dial again.

A broken network path produces no error. The connection stays open, data waits, and the kernel retransmits
less and less often, so the connection can stay silent for seconds after the path recovers. A silent
connection is therefore *renewed*: new connections are dialled alongside it, a few per second, because the
kernel waits a full second to retransmit a lost SYN. The old connection is closed once a new one is up. That
is always safe: consensus resends its messages, and requests in flight fail with `OutcomeUnknown`.

A peer may have several candidate addresses (`membership.addresses`), which a link tries in rotation. The
*current* address is the one that last worked or was announced. It is dialled first after a loss, and only
there does a refused connection mean that the peer is down.
"""

import asyncio
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import DiallerConfig, Welcome
from allsource.cluster.protocol.kinds import Channel
from allsource.cluster.protocol.node_session import PeerSession
from allsource.cluster.protocol.redial import STEADY_AFTER_S, is_refusal
from allsource.cluster.protocol.requests import Request, Result
from allsource.cluster.protocol.session import DiallerEvent, Established, Results
from allsource.cluster.sockets.connection import Connection
from allsource.cluster.sockets.dialling import LIMIT_S, Dialling, DialOptions
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.storage.model.errors import AllsourceError, OutcomeUnknown, Overloaded, Unavailable

CONNECT_TIMEOUT_S = 0.3
"""How long a TCP connect may take before another is started beside it."""
SWEEP_S = 0.25
ANSWER_GRACE_S = 0.5
"""How long past its deadline to wait for the response to a forwarded request."""

Reply = Callable[[Result | AllsourceError], None]
Address = tuple[str, int]

_ANOTHER_NODE = ("wrong_node", "self")
"""The error codes which mean that a different member listens at the address."""


class LinkObserver(Protocol):
    """The receiver of a link's state changes."""

    def link_up(self, peer: str) -> None:
        """A handshake has succeeded. The new connection may replace a silent one."""
        ...

    def link_lost(self, peer: str) -> None:
        """The established connection has ended."""
        ...

    def link_refused(self, peer: str, error: Exception) -> None:
        """Nothing listens at the address, or the handshake was rejected."""
        ...


@dataclass(frozen=True, slots=True)
class LinkSettings:
    """What all links of a node have in common."""

    config: DiallerConfig
    observer: LinkObserver
    jitter: Callable[[], float]
    """Returns a random number from 0 to 1, to spread the redials."""
    outgoing_bytes_max: int
    connect_timeout_s: float = CONNECT_TIMEOUT_S
    certificates: NodeCertificates | None = None
    """None disables TLS."""

    @property
    def dial_options(self) -> DialOptions:
        """How to dial."""
        certificates = self.certificates
        tls = None if certificates is None else lambda: certificates.now.dialling
        return DialOptions(self.jitter, self.connect_timeout_s, tls)


class _Pending(NamedTuple):
    """A request that waits for its response."""

    deadline: float
    """In seconds of the loop's clock."""
    reply: Reply


class LinkConnection(Connection[DiallerEvent]):
    """The dialling side of one connection."""

    def __init__(self, link: Link, loop: asyncio.AbstractEventLoop, session: PeerSession) -> None:
        super().__init__(loop, session)
        self.session = session
        self._link = link
        self._pending: dict[int, _Pending] = {}
        self._unsent: list[int] = []
        self._next_id = 0
        self.answers = 0
        """The number of response batches received."""
        self._sweep_timer: asyncio.TimerHandle | None = None

    @property
    def handshake_timeout_s(self) -> float:
        return LIMIT_S

    def on_handshake_step(self) -> None:
        self._link.advanced(self)

    def rejection_reason(self, transport: asyncio.BaseTransport) -> ProtocolError | None:
        return self._link.rejection_reason(transport)

    def request(self, request: Request, timeout_ms: int, reply: Reply) -> None:
        """Send a request. `reply` is called once, with its result or error.

        The request is rejected if the send backlog is large, because an overflow would close the connection
        and leave the outcome of every request in flight unknown.
        """
        if self.outgoing_bytes() > self._link.outgoing_bytes_max // 2:
            reply(_behind(self._link.peer))
            return
        self._next_id += 1
        try:
            self.session.request(self._next_id, timeout_ms, request)
        except AllsourceError as error:
            reply(error)
            return
        deadline = self._loop.time() + timeout_ms / 1000 + ANSWER_GRACE_S
        self._pending[self._next_id] = _Pending(deadline, reply)
        self._unsent.append(self._next_id)
        self.schedule_flush()
        if self._sweep_timer is None:
            self._sweep_timer = self._loop.call_later(SWEEP_S, self._sweep)

    def on_event(self, event: DiallerEvent) -> None:
        if isinstance(event, Results):
            self.answers += 1
            for request_id, result in event.items:
                waiting = self._pending.pop(request_id, None)
                if waiting is not None:
                    waiting.reply(result)
        else:
            assert isinstance(event, Established)
            assert isinstance(event.by, Welcome)
            self._link.up(self, event.by)

    def on_flushed(self) -> None:
        self._unsent.clear()
        if self.write_paused and self.is_unread(self._link.outgoing_bytes_max):
            self.drop(ProtocolError("slow_reader", f"{self.outgoing_bytes()} bytes were not read"))

    def on_lost(self, error: Exception | None) -> None:
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        self._link.ended(self, error)
        self._fail_pending()

    def _fail_pending(self) -> None:
        pending, self._pending = self._pending, {}
        unsent = set(self._unsent)
        for request_id, waiting in pending.items():
            if request_id in unsent:
                waiting.reply(unconnected(self._link.peer))
            else:
                waiting.reply(
                    OutcomeUnknown(f"the connection to node {self._link.peer} was lost before it answered")
                )

    def _sweep(self) -> None:
        """Fail the overdue requests with `OutcomeUnknown`."""
        now = self._loop.time()
        overdue = [id_ for id_, waiting in self._pending.items() if waiting.deadline < now]
        # First, so that a reply that raises does not end the sweeps.
        self._sweep_timer = self._loop.call_later(SWEEP_S, self._sweep) if self._pending else None
        for request_id in overdue:
            waiting = self._pending.pop(request_id, None)
            if waiting is not None:
                waiting.reply(OutcomeUnknown(f"node {self._link.peer} did not answer in time"))


class Link:
    """Maintains one connection to one peer on one channel, until `close`."""

    def __init__(
        self, settings: LinkSettings, peer: str, channel: Channel, candidates: Sequence[Address]
    ) -> None:
        self.peer = peer
        self.address = candidates[0]
        """The current address."""
        self._candidates = list(candidates)
        self.connection: LinkConnection | None = None
        """The connection, while it is up."""
        self.welcome: Welcome | None = None
        self.outgoing_bytes_max = settings.outgoing_bytes_max
        self._certificates = settings.certificates
        self._observer = settings.observer
        self._config = replace(settings.config, channel=channel, expected_node=peer)
        self._loop = asyncio.get_running_loop()
        self._dialling: Dialling = Dialling(
            self.address,
            self._make,
            self._failed,
            settings.dial_options,
            name=f"dial {peer} {channel}",
        )
        self._uses_previous = False
        """Whether to authenticate to this peer with the previous cluster secret."""
        self._renews = False
        self._up_since = 0.0
        self._closed = False
        self._gone = asyncio.Event()

    def dial(self) -> None:
        """Begin an attempt; its outcome comes through `up` or `ended`."""
        self._dialling.dial()

    def set_candidates(self, candidates: Sequence[Address]) -> None:
        """Dial these addresses from now on. A working connection is kept, whatever its address."""
        if list(candidates) != self._candidates:
            self._candidates = list(candidates)
            if self.connection is None:
                self._select_address()
                self._dialling.dial_now()

    def prefer(self, address: Address) -> None:
        """The peer has announced this address: make the next attempt there."""
        self._dialling.address = address
        if self.connection is None:
            self.address = address

    def _select_address(self) -> None:
        """Make the next attempt at the current address, or at the first candidate if that is obsolete."""
        if self.address not in self._candidates:
            self.address = self._candidates[0]
        self._dialling.address = self.address

    def _try_next(self) -> None:
        """Make the next attempt at the candidate after the one that failed, unless one was chosen since."""
        candidates, failed = self._candidates, self._dialling.dialled
        if self._dialling.address == failed:
            following = candidates.index(failed) + 1 if failed in candidates else 0
            self._dialling.address = candidates[following % len(candidates)]

    def _make(self) -> LinkConnection:
        config = self._config
        if self._uses_previous:
            config = replace(config, secret=config.previous_secret)
        return LinkConnection(self, self._loop, PeerSession(config, os.urandom(32)))

    def advanced(self, connection: LinkConnection) -> None:
        """The handshake has advanced by one step."""
        self._dialling.advanced(connection)

    def rejection_reason(self, transport: asyncio.BaseTransport) -> ProtocolError | None:
        """An error if the other side's certificate does not name this peer."""
        if self._certificates is None or self.peer in self._certificates.shown_by(transport).nodes:
            return None
        return ProtocolError(
            "wrong_certificate",
            f"the server at the address of node {self.peer} has no certificate that names that node",
        )

    # -- connection events

    def up(self, connection: LinkConnection, welcome: Welcome) -> None:
        """The handshake has succeeded."""
        silent, self.connection = self.connection, connection
        self.welcome = welcome
        self._dialling.established(connection)
        self.address = self._dialling.dialled
        self._renews = False
        self._up_since = self._loop.time()
        if silent is not None:
            silent.drop(ProtocolError("superseded", f"connected with node {self.peer} again"))
        self._observer.link_up(self.peer)

    def ended(self, connection: LinkConnection, error: Exception | None) -> None:
        """The connection is gone, during its handshake or after it."""
        if connection is not self.connection:  # also a connection that was replaced
            self._dialling.ended(connection, error or ConnectionResetError("closed during the handshake"))
            return
        self.connection = None
        if self._closed:
            self._gone.set()
        else:
            self._lost(error)

    def _lost(self, error: Exception | None) -> None:
        self._renews = False
        self._select_address()
        self._dialling.redial.lost(self._loop.time() - self._up_since, error)
        if not self._dialling.is_at_work:
            self._dialling.retry()
        self._observer.link_lost(self.peer)

    def _failed(self, error: Exception) -> None:
        if self._config.previous_secret and _is_wrong_secret(error):
            # During a rotation of the cluster secret, a peer may know the new one, the old one, or both.
            self._uses_previous = not self._uses_previous
            if self._uses_previous:
                self._dialling.dial_now()
                return
        self._try_next()
        if self._dialling.dialled != self.address:
            # An alternative address that is unused, or used by another member, says nothing about the peer.
            if self.connection is None and is_refusal(error) and not _is_another_node(error):
                self._observer.link_refused(self.peer, error)
            return
        nobody_listens = isinstance(error, ConnectionRefusedError)
        if nobody_listens and self.connection is not None:
            self.connection.drop()  # the process is gone, and the old connection's FIN was lost
        if nobody_listens or is_refusal(error):
            self._observer.link_refused(self.peer, error)

    # -- hints from the node

    def renew(self) -> None:
        """The established connection is silent: dial alongside it until a new one is up."""
        if self.connection is not None and not self._renews and not self._closed:
            self._renews = True
            self._dialling.redial.reset()
            if not self._dialling.is_at_work:
                self.dial()

    def peer_dialled_in(self, *, again: bool = False) -> None:
        """The peer has just connected to us: dial it now, unless an attempt is in progress. `again`: its
        connection replaced an earlier one, so the path was broken for a while."""
        if not self._dialling.dial_now() and again and self._loop.time() - self._up_since >= STEADY_AFTER_S:
            self.renew()

    # -- closing

    async def close(self) -> None:
        """Close the connection and stop dialling. On return, the socket is closed and all pending requests
        are answered."""
        self._closed = True
        await self._dialling.stop()
        if self.connection is not None:
            self.connection.close()
            await self._gone.wait()


def _is_wrong_secret(error: Exception) -> bool:
    return isinstance(error, ProtocolError) and error.code == "wrong_secret"


def _is_another_node(error: Exception) -> bool:
    return isinstance(error, ProtocolError) and error.code in _ANOTHER_NODE


def _behind(peer: str) -> Overloaded:
    return Overloaded(f"the send queue to node {peer} is full; nothing was done, try again", node=peer)


def unconnected(peer: str) -> Unavailable:
    """The definite error for a request that was never sent."""
    return Unavailable(f"no connection to node {peer}; try again", node=peer)
