"""One caller's requests: queued as they arrive, dispatched in batches, and counted until their responses.

A frame may hold a thousand requests, and one loop iteration may receive frames from a thousand connections.
Frames are therefore queued undecoded until they get a time slice (`time_slices`), decoded one at a time,
and dispatched in batches. The limits and accounts are consulted once per batch.

This applies backpressure: a client's socket is not read while its frames are queued here, while it is at
its limit of requests in flight, or while it does not read its responses. The queue thus holds at most one
socket read and one decoded frame per client. A peer's socket also carries consensus messages, so it is
still read and decoded (`peer_inbox`), and only its requests wait here.

Each user whose requests a peer forwards has a separate inbox, as if the user had connected directly.
Otherwise a user who floods that node would delay the others on the link, and this node would not see that
they compete with its own users. Such an inbox has its own limits. The other node's limit on requests in
flight is not enough, because that node abandons a request when it times out and sends the next.
"""

from collections import deque
from typing import Any, Protocol

from allsource.cluster.budgets.fair_share import NO_WORK, UserWindow
from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.protocol.codec import RequestItem
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.requests import AppendRequest, OnBehalf, Request, Result
from allsource.storage.model.appends.append_fields import wire_bytes
from allsource.storage.model.errors import (
    AllsourceError,
    InvalidRequest,
    Overloaded,
    Rejected,
    UpgradeRequired,
)

BATCH_MAX = 16
"""Requests per step."""
WAITING_MAX: int = 4_096
WAITING_BYTES_MAX: int = 32 << 20
"""The limits on the queued requests of one user from one peer, and on the bytes of their events."""

_ALONE = frozenset((*NO_WORK, InvalidRequest, UpgradeRequired))
"""Each of these is a batch of its own. Describing a cluster may take milliseconds, and its large response
needs its own backpressure check. (A read has its own when it is served.)"""

Payload = bytes | memoryview
Batch = list[tuple[int, int, Request]]
"""Valid requests, each as `(request_id, timeout_ms, request)`."""


class CallerConnection(Protocol):
    """What a `RequestInbox` needs from its connection."""

    closing: bool

    def accepts_responses(self) -> bool:
        """Whether the other side is reading its responses. If not, the connection calls
        `RequestInbox.go_on` when it resumes."""

    def requests_in(self, payload: Payload) -> list[RequestItem]:
        """Decode a frame; raises `ProtocolError`."""

    def hand_over(self, caller: RequestInbox, batch: Batch, waited_ms: int) -> None:
        """Dispatch requests. `caller.reply` is called exactly once for each, now or later."""

    def answer(self, request_id: int, result: Result | AllsourceError) -> None:
        """Queue a response. A client's connection calls `RequestInbox.settle` when it writes."""

    def fail(self, error: ProtocolError) -> None:
        """Close the connection with an error."""

    def read(self, reads: bool) -> None:
        """Resume or pause reading the socket."""


class _Frame:
    """Requests that arrived together. Their timeouts start at `arrived_us`."""

    __slots__ = ("arrived_us", "items", "next", "payload", "size")

    def __init__(self, arrived_us: int, size: int, payload: Payload | None, items: list[Any]) -> None:
        self.arrived_us = arrived_us
        self.size = size
        self.payload = payload
        """None once it is decoded into `items`."""
        self.items = items
        self.next = 0


class RequestInbox:
    """The caller of requests: a client's connection, a peer's, or one user on a peer's.

    `in_flight_max` limits the requests in flight; it is None for a peer, which limits its own. `share` is
    the window of the caller's user.
    """

    def __init__(
        self,
        connection: CallerConnection,
        scheduler: TimeSlices,
        in_flight_max: int | None,
        share: UserWindow | None = None,
    ) -> None:
        self._connection = connection
        self._scheduler = scheduler
        self.in_flight_max = in_flight_max
        self.share = share
        self.user = ""
        """The user to authorize the requests for; empty if they need no authorization here."""
        self.origin = ""
        """The address of a client."""
        self.name = ""
        """The name that a client has given itself, or a peer's id."""
        self.host = ""
        """Its whole IP address. For IPv6, `origin` has only the network."""
        self._frames: deque[_Frame] = deque()
        self._waiting = 0
        """The decoded requests in `_frames`."""
        self.held_bytes = 0
        """The bytes of the frames that are queued or partly dispatched."""
        self.in_flight = 0
        self.long_polls = 0
        self._unsettled = 0
        """Responses whose slots `share` has not got back yet."""

    @property
    def closing(self) -> bool:
        """Whether responses can no longer be delivered."""
        return self._connection.closing

    @property
    def is_idle(self) -> bool:
        """Whether every request has been answered, except for long polls."""
        return not (self.in_flight or self._frames)

    def accepts_responses(self) -> bool:
        """Whether the caller is reading its responses. If not, `Handler.on_drain` is called when it
        resumes."""
        return self._connection.accepts_responses()

    # -- arrivals

    def take_frames(self, payloads: list[Payload]) -> None:
        """A client's frames have arrived."""
        now = self._scheduler.now_us()
        for payload in payloads:
            self._frames.append(_Frame(now, len(payload), payload, []))
            self.held_bytes += len(payload)
        self.go_on()
        if self._frames:
            self._connection.read(False)

    def take_requests(self, items: list[RequestItem], size: int = 0) -> None:
        """Decoded requests have arrived. They count as `size` bytes."""
        self._frames.append(_Frame(self._scheduler.now_us(), size, None, items))
        self._waiting += len(items)
        self.held_bytes += size
        self.go_on()

    def take_forwarded(self, items: list[RequestItem]) -> None:
        """Queue the requests that a peer forwards for one user, and reject those that exceed the limits."""
        taken = size = 0
        for request_id, _, request in items:
            if self._waiting + taken >= WAITING_MAX or self.held_bytes + size >= WAITING_BYTES_MAX:
                why = "too many requests of this user are queued; nothing was done, try again shortly"
                self._connection.answer(request_id, Overloaded(why))
                continue
            taken += 1
            if isinstance(request, OnBehalf) and isinstance(request.request, AppendRequest):
                size += wire_bytes(request.request)
        if taken:
            self.take_requests(items[:taken], size)

    # -- responses

    def reply(self, request_id: int, result: Result | AllsourceError) -> None:
        """Respond to a request. The connection discards the response if it has ended."""
        self.in_flight -= 1
        self._unsettled += 1
        limit = self.in_flight_max
        if limit is None:
            self.settle()
        elif self.in_flight + 1 == limit:
            self.go_on()
        self._connection.answer(request_id, result)

    def settle(self) -> None:
        """Return the slots of the answered requests to the user's window."""
        count, self._unsettled = self._unsettled, 0
        if count and self.share is not None:
            self.share.ended(count)

    def release_slots(self, more: int) -> None:
        """Release the slots of `more` requests that are now waiting as long polls. A negative number takes
        slots again."""
        limit = self.in_flight_max
        was_full = limit is not None and self.in_flight >= limit
        self.in_flight -= more
        self.long_polls += more
        if self.share is not None:
            self.share.ended(more)
        if was_full and more > 0:
            self.go_on()

    def forget(self) -> None:
        """The connection has ended."""
        self._frames.clear()
        self.held_bytes = 0
        if (share := self.share) is not None:
            self.share = None
            share.forget(self)
            share.ended(self.in_flight + self._unsettled)

    # -- dispatch

    def go_on(self) -> None:
        """Dispatch what is queued, when there is a time slice (`fair_share.Waiter`)."""
        if self._frames:
            self._scheduler.add(self, self.share.user if self.share is not None else "")

    def step(self) -> bool:
        """Dispatch one batch, decoding its frame first if necessary (`time_slices.Worker`)."""
        connection, frames = self._connection, self._frames
        if connection.closing:
            self.forget()
        if not frames:
            return False
        frame = frames[0]
        if not self._decode(frame):
            return False
        items, first, now = frame.items, frame.next, self._scheduler.time_us
        end = first
        waited_ms = max(0, now - frame.arrived_us) // 1000
        if first < len(items):
            room = self._room(now, items[first][2])
            if room <= 0:
                return False
            last = min(first + room, len(items))
            while end < last and type(items[end][2]) not in _ALONE and waited_ms <= items[end][1]:
                end += 1
            frame.next = max(end, first + 1)
        count = frame.next - first
        self._waiting -= count
        self.in_flight += count
        if self.share is not None:
            self.share.in_flight += count
        if frame.next == len(items):
            frames.popleft()
            self.held_bytes -= frame.size
        if end > first:
            connection.hand_over(self, items[first:end], waited_ms)
        elif count:
            self._dispatch_alone(items[first], waited_ms)
        if len(frames) == 0 and self.in_flight_max is not None:  # `PeerInbox` controls a peer's socket
            connection.read(True)
        return len(frames) > 0

    def _room(self, now_us: int, first: Request | Rejected) -> int:
        """How many requests may start now."""
        room, limit, share = BATCH_MAX, self.in_flight_max, self.share
        if share is not None:
            self.settle()
            room = min(room, share.room(self, now_us, first))
        if room > 0 and limit is not None:
            is_open = self.in_flight < limit and self._connection.accepts_responses()
            room = min(room, limit - self.in_flight) if is_open else 0
            if not room and share is not None:
                share.pass_on()
        return room

    def _dispatch_alone(self, item: RequestItem, waited_ms: int) -> None:
        request_id, timeout_ms, request = item
        if isinstance(request, Rejected):
            self.reply(request_id, request)
        elif waited_ms > timeout_ms:
            why = "the request timed out while it was queued; nothing was done"
            self.reply(request_id, Overloaded(why))
        else:
            self._connection.hand_over(self, [(request_id, timeout_ms, request)], waited_ms)

    def _decode(self, frame: _Frame) -> bool:
        if frame.payload is not None:
            try:
                frame.items = self._connection.requests_in(frame.payload)
            except ProtocolError as error:
                self.forget()
                self._connection.fail(error)
                return False
            frame.payload = None
            self._waiting += len(frame.items)
        return True
