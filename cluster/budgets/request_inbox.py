"""Feeds one connection's requests to the node's service in small steps.

A frame may hold a thousand requests, and one loop iteration may receive frames from a thousand connections.
Frames are therefore queued undecoded until they get a time slice (`time_slices`), decoded one at a time,
and dispatched a few requests at a time.

This applies backpressure: a client's socket is not read while its frames are queued here, while it is at
its limit of requests in flight, or while it does not read its responses. The queue thus holds at most one
socket read and one decoded frame per client. A peer's socket also carries consensus messages, so it is
still read and decoded (`peer_inbox`), and only its requests wait here.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Protocol

from allsource.cluster.budgets.fair_share import UserWindow
from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.protocol.codec import RequestItem
from allsource.cluster.protocol.frames import ProtocolError

HANDED_OVER_AT_ONCE = 16
"""Requests per step. One request, such as describing a cluster with many partitions, may take
milliseconds."""

Payload = bytes | memoryview


class Connection(Protocol):
    """What a `RequestInbox` needs from its connection."""

    closing: bool

    def accepts_responses(self) -> bool:
        """Whether the client is reading its responses. If not, the connection calls `RequestInbox.go_on`
        when it resumes."""
        ...

    def requests_in(self, payload: Payload) -> list[RequestItem]:
        """Decode a frame; raises `ProtocolError`."""
        ...

    def hand_over(self, item: RequestItem, waited_ms: int) -> None:
        """Dispatch one request. `RequestInbox.answered` is called for it exactly once, now or later."""
        ...

    def fail(self, error: ProtocolError) -> None:
        """Close the connection with an error."""
        ...

    def read(self, reads: bool) -> None:
        """Resume or pause reading the socket."""
        ...


class RequestInbox:
    """The queued requests of one connection. `in_flight_max` limits the requests in flight; it is None for
    a peer, which limits its own."""

    __slots__ = (
        "_backlog",
        "_connection",
        "_decoded_bytes",
        "_frames",
        "_turns",
        "in_flight",
        "in_flight_max",
        "share",
    )

    def __init__(self, connection: Connection, turns: TimeSlices, in_flight_max: int | None) -> None:
        self._connection = connection
        self._turns = turns
        self._frames: deque[tuple[int, Payload]] = deque()
        self._backlog: deque[tuple[int, RequestItem]] = deque()
        """Both queues record the arrival time, at which a request's timeout starts."""
        self._decoded_bytes = 0
        self.in_flight = 0
        self.in_flight_max = in_flight_max
        self.share: UserWindow | None = None
        """The window of the connection's user; None for a peer."""

    @property
    def held_bytes(self) -> int:
        """The bytes of the frames that are queued or partly dispatched."""
        if not self._frames and not self._backlog:
            return 0
        return self._decoded_bytes + sum([len(payload) for _, payload in self._frames])

    @property
    def is_idle(self) -> bool:
        """Whether every request has been answered, except for long polls."""
        return not (self.in_flight or self._backlog or self._frames)

    def take_frames(self, payloads: Iterable[Payload]) -> None:
        """A client's frames have arrived."""
        now = self._turns.now_us()
        self._frames.extend([(now, payload) for payload in payloads])
        self._schedule()
        if self._frames or self._backlog:
            self._connection.read(False)

    def take_requests(self, items: Iterable[RequestItem]) -> None:
        """A peer's requests have arrived."""
        now = self._turns.now_us()
        self._backlog.extend([(now, item) for item in items])
        self._schedule()

    def answered(self) -> None:
        """A dispatched request has been answered."""
        self.in_flight -= 1
        if self.share is not None:
            self.share.ended(1)
        if self.in_flight + 1 == self.in_flight_max and (self._backlog or self._frames):
            self._schedule()

    def release_slots(self, more: int) -> None:
        """Release the slots of `more` requests that are now waiting as long polls. A negative number takes
        slots again."""
        was_full = self.in_flight == self.in_flight_max
        self.in_flight -= more
        if self.share is not None:
            self.share.ended(more)
        if was_full and more > 0 and (self._backlog or self._frames):
            self._schedule()

    def go_on(self) -> None:
        """The client reads its responses again, or its user's window has opened (`fair_share.Waiter`)."""
        if self._frames or self._backlog:
            self._schedule()

    def _schedule(self) -> None:
        self._turns.add(self, self.share.user if self.share is not None else "")

    def forget(self) -> None:
        """The connection has ended."""
        self._frames.clear()
        self._backlog.clear()
        if (share := self.share) is not None:
            self.share = None
            share.forget(self)
            share.ended(self.in_flight)

    def step(self) -> bool:
        """Dispatch a few requests, decoding a frame first if necessary (`time_slices.Worker`)."""
        connection, backlog = self._connection, self._backlog
        if connection.closing:
            self.forget()
            return False
        if not backlog and self._frames and not self._decode():
            return False
        now, most, share = self._turns.now_us(), self.in_flight_max, self.share
        room = HANDED_OVER_AT_ONCE
        if share is not None and backlog and (room := share.room(self, now, backlog[0][1][2])) <= 0:
            return False
        for _ in range(min(room, HANDED_OVER_AT_ONCE)):
            if not backlog:
                break
            if most is not None and (self.in_flight >= most or not connection.accepts_responses()):
                if share is not None:
                    share.pass_on()
                return False
            self.in_flight += 1
            if share is not None:
                share.in_flight += 1
            arrived, item = backlog.popleft()
            connection.hand_over(item, (now - arrived) // 1000)
        if not backlog:
            self._decoded_bytes = 0
            if not self._frames:
                if most is not None:  # `PeerInbox` controls a peer's socket
                    connection.read(True)
                return False
        return True

    def _decode(self) -> bool:
        arrived, payload = self._frames.popleft()
        try:
            self._backlog.extend([(arrived, item) for item in self._connection.requests_in(payload)])
        except ProtocolError as error:
            self.forget()
            self._connection.fail(error)
            return False
        self._decoded_bytes = len(payload)
        return True
