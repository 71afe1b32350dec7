"""A node's outgoing connections: two to every other member, redialled forever.

Each node dials every peer and sends on the connections that it dialled. The **data** connection carries
consensus messages and forwarded requests, and brings back the responses to those requests. The **beat**
connection carries heartbeats, which must not wait for a megabyte of entries (rule 25).

A failover begins with the end of a connection, so the listener is notified immediately: `connected` when
both handshakes have succeeded, `lost` at the first EOF or reset after that, and `refused` when nothing
listens at the address or the handshake was rejected. A lost connection is redialled immediately; after a
SIGKILL, the refusal arrives within a millisecond. A broken network path produces no event, and is handled
by `renew` (see `link`).
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from allsource.cluster.consensus.link_health import Traffic
from allsource.cluster.consensus.messages import Heartbeat, Message
from allsource.cluster.protocol.handshake import DiallerConfig, Welcome
from allsource.cluster.protocol.kinds import BEAT, DATA
from allsource.cluster.protocol.requests import Request
from allsource.cluster.transport.certificates import NodeCertificates
from allsource.cluster.transport.link import (
    CONNECT_TIMEOUT_S,
    Address,
    Link,
    LinkConnection,
    LinkSettings,
    Reply,
    unconnected,
)

OUTGOING_BYTES_MAX = 64 << 20


class PeerObserver(Protocol):
    """The receiver of peer connection events."""

    def connected(self, peer: str, welcome: Welcome) -> None:
        """Both connections are up: the peer is alive and hears us. This is called again when a new
        connection replaces a silent one, whose messages in flight are lost."""
        ...

    def lost(self, peer: str) -> None:
        """EOF or reset after `connected`; once until the next `connected`."""
        ...

    def refused(self, peer: str, error: Exception) -> None:
        """Nothing listens at the address (`ConnectionRefusedError`), or the peer rejected the handshake
        (`ProtocolError`). Called for each attempt."""
        ...


class PeerLinks:
    """The links to all other members. Everything but `close` is non-blocking."""

    def __init__(
        self,
        addresses: Mapping[str, tuple[str, int]],
        config: DiallerConfig,
        listener: PeerObserver,
        jitter: Callable[[], float],
        *,
        outgoing_bytes_max: int = OUTGOING_BYTES_MAX,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
        certificates: NodeCertificates | None = None,
        alternatives: Callable[[str], Sequence[Address]] = lambda peer: (),
        arriving_bytes: Callable[[str], int] = lambda peer: 0,
    ) -> None:
        """`addresses` lists all members; this node's own is skipped (see `set_members`). `config.channel`
        and `config.expected_node` are set per link. `jitter` returns a random number from 0 to 1, to spread
        the redials. Without `certificates`, TLS is off. `alternatives` returns further addresses at which a
        peer may listen. `arriving_bytes` is `Server.arriving_bytes`, if peers can connect to this node."""
        self._alternatives = alternatives
        self._listener = listener
        self._settings = LinkSettings(
            config, self, jitter, outgoing_bytes_max, connect_timeout_s, certificates
        )
        self.arriving_bytes = arriving_bytes
        self._self_id = config.identity.node_id
        self._wanted = dict(addresses)
        self._data: dict[str, Link] = {}
        self._beat: dict[str, Link] = {}
        self._connected: set[str] = set()
        self._closing: set[asyncio.Task[None]] = set()
        self._started = False

    def start(self) -> None:
        """Start dialling all members."""
        self._started = True
        self.set_members(self._wanted)

    def set_members(self, addresses: Mapping[str, tuple[str, int]]) -> None:
        """Update the members: dial those that are new or have moved, and disconnect from those that
        left."""
        self._wanted = dict(addresses)
        if not self._started:
            return
        for peer in list(self._data):
            if peer not in addresses:
                self._disconnect(peer)
        for peer in addresses:
            if peer in self._data:
                self._data[peer].set_candidates(self._candidates(peer))
                self._beat[peer].set_candidates(self._candidates(peer))
            elif peer != self._self_id:
                self._data[peer] = Link(self._settings, peer, DATA, self._candidates(peer))
                self._beat[peer] = Link(self._settings, peer, BEAT, self._candidates(peer))
                self._data[peer].dial()
                self._beat[peer].dial()

    def _candidates(self, peer: str) -> list[Address]:
        return list(dict.fromkeys([self._wanted[peer], *self._alternatives(peer)]))

    def announced(self, peer: str, address: Address) -> None:
        """The peer has announced this address, which must already be among its `alternatives`."""
        for links in (self._data, self._beat):
            if peer in links:
                links[peer].prefer(address)
                links[peer].set_candidates(self._candidates(peer))

    def reached_at(self, peer: str) -> Address | None:
        """The address at which the peer is connected; None while it is not."""
        return self._data[peer].address if peer in self._connected else None

    def _disconnect(self, peer: str) -> None:
        self.link_lost(peer)
        for links in (self._data, self._beat):
            closing = asyncio.get_running_loop().create_task(links.pop(peer).close(), name=f"leave {peer}")
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)

    def is_connected(self, peer: str) -> bool:
        """Whether `connected` has been reported, and `lost` has not since."""
        return peer in self._connected

    def peer_dialled_in(self, peer: str, *, again: bool = False) -> None:
        """The peer has just connected to us, so dial it without waiting for the backoff. `again`: its
        connection replaced an earlier one."""
        for links in (self._data, self._beat):
            if peer in links:  # not before `start`
                links[peer].peer_dialled_in(again=again)

    def renew(self, peer: str) -> None:
        """The peer is silent or unreachable: dial new connections, which replace the old ones once they are
        up. A dial in progress is not affected."""
        for links in (self._data, self._beat):
            if peer in links:
                links[peer].renew()

    def traffic(self, peer: str) -> Traffic:
        """The statistics of the data connections with the peer."""
        connection, arriving = self._connection(self._data, peer), self.arriving_bytes(peer)
        if connection is None:
            return Traffic(0, 0, arriving)
        return Traffic(connection.answers, connection.outgoing_bytes(), arriving)

    def send_messages(self, peer: str, messages: list[Message]) -> None:
        """Send now, in one frame if possible. If the link is down the messages are dropped, and consensus
        resends them."""
        connection = self._connection(self._data, peer)
        if connection is not None:
            connection.session.messages(messages)
            connection.flush()

    def send_beat(self, peer: str, beat: Heartbeat) -> None:
        """Send a heartbeat now; dropped if the link is down."""
        connection = self._connection(self._beat, peer)
        if connection is not None:
            connection.session.beat(beat)
            connection.flush()

    def request(self, peer: str, request: Request, timeout_ms: int, reply: Reply) -> None:
        """Forward a request. `reply` is called once, possibly before this returns, with the peer's result
        or error, with `Unavailable` if the request was definitely not sent, or with `OutcomeUnknown` if no
        response came."""
        connection = self._connection(self._data, peer)
        if connection is None or connection.closing:
            reply(unconnected(peer))
        else:
            connection.request(request, timeout_ms, reply)

    async def close(self) -> None:
        """Close all connections and stop dialling. The listener gets no further events."""
        links = (*self._data.values(), *self._beat.values())
        await asyncio.gather(*self._closing, *[link.close() for link in links])

    def _connection(self, links: Mapping[str, Link], peer: str) -> LinkConnection | None:
        """The established connection to a peer; None if there is none, or if the peer has just left the
        cluster."""
        link = links.get(peer)
        return link.connection if link is not None else None

    # -- called by links

    def link_up(self, peer: str) -> None:
        if not (self._connection(self._data, peer) and self._connection(self._beat, peer)):
            return
        welcome = self._data[peer].welcome
        assert welcome is not None
        self._connected.add(peer)
        self._listener.connected(peer, welcome)

    def link_lost(self, peer: str) -> None:
        if peer in self._connected:
            self._connected.remove(peer)
            self._listener.lost(peer)

    def link_refused(self, peer: str, error: Exception) -> None:
        if peer in self._data:
            self._listener.refused(peer, error)
