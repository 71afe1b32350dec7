"""Tracks whether this node's messages reach each peer on the link to it, the data connection.

Hearing a peer does not mean reaching it. Heartbeats and data use separate connections, and one can hang
while the other works (a full buffer after a lost route, a black hole for large packets). Heartbeats alone
therefore answer neither of these questions:

* `moves`: are the messages in flight arriving? The evidence is a new acknowledgement or rejection in any
  group, a response to a read round or a vote request, or a heartbeat that reports a longer log. This is
  asked only about peers with messages in flight.
* `carries`: would a message arrive if it were sent? After half a suspicion timeout without progress, the
  node sends a small **echo** on the link. The peer replies on its own data connection, the path of its
  acknowledgements. A link with no reply within the suspicion timeout is considered broken. The reply does
  not wait for the peer's disk, so a slow disk never makes a link look dead.

Megabytes may have to pass before a reply can arrive: entries in flight, the connection's send buffer, and
whatever the peer sends ahead of the reply (one large entry can take longer than the suspicion timeout). The
timeout is extended by the time that these bytes need on the slowest usable network.

A connection that is broken although heartbeats arrive is *renewed*: closed and dialled again. Renewals back
off exponentially, because some paths deliver only handshakes.

Echoes also measure each link's round trip, so a busy link gets one per suspicion timeout too.

All times are microseconds of the node's clock, which the caller passes in.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from allsource.cluster.consensus.messages import Echo, EchoReply

LINK_BYTES_PER_S_MIN = 4 << 20
"""The slowest link that counts as working."""
RENEW_DOUBLINGS_MAX = 4
"""The interval between renewals grows from one suspicion timeout to sixteen."""
BACKOFF_RESET_SUSPICIONS = 64
"""The backoff resets after this many suspicion timeouts without a renewal."""
ROUND_TRIPS_KEPT = 3
"""A link's round trip is the shortest of this many measurements, so that one delayed echo has no effect."""

NEVER = -(1 << 62)


class Traffic(NamedTuple):
    """What the transport reports about the data connections with one peer."""

    answers: int
    """The number of response batches received so far. Each one shows that the link works."""
    waiting_bytes: int
    """Bytes waiting to be sent."""
    arriving_bytes: int = 0
    """Bytes received of an incomplete frame on the peer's own connection."""


@dataclass(slots=True)
class _Link:
    """The state of the link to one peer."""

    moved_us: int = NEVER
    """When a message was last known to arrive."""
    heard_us: int = NEVER
    """When an echo reply last arrived."""
    asked_us: int | None = None
    """When the oldest unanswered echo was sent."""
    first_asked: int = 0
    """The number of that echo."""
    sent_us: int = NEVER
    """When the newest echo was sent, or the connection was established."""
    received_bytes: int = 0
    """Bytes of entries received from the peer since `asked_us`."""
    arriving_bytes: int = 0
    """`Traffic.arriving_bytes` of the last report."""
    waiting_bytes: int | None = None
    """The smallest send backlog reported since `asked_us`; None before the first report."""
    answers: int = 0
    """`Traffic.answers` of the last report."""
    is_proven: bool = False
    """Whether a message has arrived since the link was last found broken. A handshake proves nothing."""
    renewed_us: int = NEVER
    renewals: int = 0
    timed_number: int = 0
    """The echo that is being timed; 0 if none is. One at a time, so that a stall is measured only once."""
    timed_us: int = 0
    """When that echo was sent."""
    round_trips_us: tuple[int, ...] = ()


class LinkHealth:
    """The health of one node's links to all its peers."""

    def __init__(self, peers: Iterable[str], suspicion_us: int, first_number: int) -> None:
        """Echo numbers start after `first_number`, above any that an earlier process of this node used
        (rule 34)."""
        self._suspicion_us = suspicion_us
        self._links = {peer: _Link() for peer in peers}
        self.newest = first_number
        """The number of the newest echo to any peer."""
        self._out: dict[str, int] = {}
        self._in: dict[str, int] = {}

    # -- inputs

    def watch(self, peer: str) -> None:
        """Start tracking the link to this peer, unless it is tracked already."""
        self._links.setdefault(peer, _Link())

    def forget(self, peer: str) -> None:
        """Stop tracking the link to this peer."""
        self._links.pop(peer, None)
        self._out.pop(peer, None)
        self._in.pop(peer, None)

    def connected(self, peer: str, now: int) -> None:
        """A new connection to the peer is established."""
        link = self._links[peer]
        link.moved_us = link.sent_us = now
        self.forget_echoes(peer)

    def forget_echoes(self, peer: str) -> None:
        """Stop waiting for the echoes in flight, which may have been lost for a known reason."""
        link = self._links[peer]
        link.asked_us, link.timed_number = None, 0

    def moved(self, peer: str, now: int) -> None:
        """A message has reached the peer."""
        link = self._links[peer]
        link.moved_us, link.is_proven = now, True

    def broken(self, peer: str) -> None:
        """The link does not carry messages, or the peer is down."""
        self._links[peer].is_proven = False

    def echoed(self, peer: str, number: int, now: int) -> bool:
        """Record an echo reply. False if no doubt about the link was waiting for it."""
        link = self._links[peer]
        if 0 < link.timed_number <= number:
            if number == link.timed_number:
                link.round_trips_us = (*link.round_trips_us, now - link.timed_us)[-ROUND_TRIPS_KEPT:]
            link.timed_number = 0
        if link.asked_us is None or number < link.first_asked:
            return False
        link.heard_us, link.asked_us, link.is_proven = now, None, True
        return True

    def awaits_echo(self, peer: str) -> bool:
        """Whether an echo is unanswered, and nothing else has shown progress since it was sent."""
        link = self._links[peer]
        return link.asked_us is not None and link.moved_us < link.asked_us

    def received(self, peer: str, size: int) -> None:
        """Record `size` bytes from the peer. Its echo reply may be queued after them."""
        self._links[peer].received_bytes += size

    def traffic(self, peer: str, traffic: Traffic, now: int) -> None:
        """Record the transport's report."""
        link = self._links[peer]
        link.arriving_bytes = traffic.arriving_bytes
        if traffic.answers != link.answers:
            link.answers = traffic.answers
            link.heard_us, link.asked_us, link.is_proven = now, None, True
        elif link.waiting_bytes is None or traffic.waiting_bytes < link.waiting_bytes:
            link.waiting_bytes = traffic.waiting_bytes

    def discount_pause(self, gap: int, now: int) -> None:
        """This process was paused for `gap`: do not count that time against the links (rule 26)."""
        for link in self._links.values():
            link.moved_us = min(now, link.moved_us + gap)
            link.heard_us = min(now, link.heard_us + gap)
            link.timed_number = 0
            if link.asked_us is not None:
                link.asked_us = min(now, link.asked_us + gap)

    # -- queries

    def moves(self, peer: str, inflight_bytes: int, now: int) -> bool:
        """Whether the link has made progress within the time that `inflight_bytes` may need."""
        timeout_us = self._suspicion_us + time_for(inflight_bytes)
        return now - self._links[peer].moved_us < timeout_us

    def carries(self, peer: str, inflight_bytes: int, now: int) -> bool:
        """Whether the link appears to work: no echo has waited longer than the suspicion timeout plus the
        time for the bytes ahead of it and of its reply."""
        if not self.awaits_echo(peer):
            return True
        link = self._links[peer]
        assert link.asked_us is not None
        received = link.received_bytes + link.arriving_bytes
        size = inflight_bytes + received + (link.waiting_bytes or 0)
        return now - link.asked_us < self._suspicion_us + time_for(size)

    def round_trip_us(self, peer: str) -> int:
        """The time from an echo to its reply; 0 if it has not been measured."""
        link = self._links.get(peer)
        return min(link.round_trips_us) if link is not None and link.round_trips_us else 0

    def is_proven(self, peer: str) -> bool:
        """Whether a message has arrived since the link was last `broken`."""
        return self._links[peer].is_proven

    def in_doubt(self) -> list[str]:
        """The peers with an unanswered echo, for which the caller should report `traffic`."""
        return [peer for peer in self._links if self.awaits_echo(peer)]

    # -- outputs

    def ask(self, peer: str, now: int) -> None:
        """Queue an echo for the peer, if one is due to test the link or to measure it."""
        link = self._links[peer]
        number = self.echo_due(peer, now)
        if number is None:
            if now - link.sent_us < self._suspicion_us:
                return
            self.newest += 1
            number, link.sent_us = self.newest, now
        self._out[peer] = number
        if not link.timed_number:
            link.timed_number, link.timed_us = number, now

    def echo_received(self, peer: str, number: int) -> None:
        """Record an echo from the peer. Only the newest of a loop iteration gets a reply."""
        self._in[peer] = max(number, self._in.get(peer, 0))

    @property
    def has_echoes(self) -> bool:
        """Whether an echo or a reply is queued."""
        return bool(self._out or self._in)

    def take_echoes(self) -> list[tuple[str, Echo | EchoReply]]:
        """The queued echoes and replies, to be sent after the other messages of this iteration."""
        if not self.has_echoes:
            return []
        echoes: list[tuple[str, Echo | EchoReply]] = [(peer, Echo(n)) for peer, n in self._out.items()]
        echoes += [(peer, EchoReply(n)) for peer, n in self._in.items()]
        self._out.clear()
        self._in.clear()
        return echoes

    def echo_due(self, peer: str, now: int) -> int | None:
        """The number of the echo to send now, if one is due. A silent link gets two per suspicion timeout,
        and four while one is unanswered."""
        link = self._links[peer]
        half_us = self._suspicion_us // 2
        if now - max(link.moved_us, link.heard_us) < half_us:
            return None
        waits = self.awaits_echo(peer)
        if waits and now - link.sent_us < half_us // 2:
            return None
        self.newest += 1
        link.sent_us = now
        if not waits:
            link.asked_us, link.first_asked = now, self.newest
            link.received_bytes, link.waiting_bytes = 0, None
        return self.newest

    def renewal_due(self, peer: str, now: int) -> bool:
        """Whether to close the broken connection and dial again now."""
        link = self._links[peer]
        since = now - link.renewed_us
        if since < self._suspicion_us << link.renewals:
            return False
        calm = since >= BACKOFF_RESET_SUSPICIONS * self._suspicion_us
        link.renewals = 0 if calm else min(link.renewals + 1, RENEW_DOUBLINGS_MAX)
        link.renewed_us = now
        return True


def time_for(size: int) -> int:
    """How long `size` bytes may take on the slowest working link, in microseconds."""
    return size * 1_000_000 // LINK_BYTES_PER_S_MIN
