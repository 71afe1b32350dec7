"""Gives each user whose requests a peer forwards a separate queue, as if the user had connected directly.

A peer's link carries the requests of all that node's users. With one queue, a user who floods that node
would delay the others on the link, and this node would not see that they compete with its own users. Each
forwarded user therefore has its own request queue, window and read queue (`budgets.request_inbox`,
`budgets.fair_share`). The forwarding node has already authorized the requests.

The queue has its own limits. The other node's limit on requests in flight is not enough, because that node
abandons a request when it times out and sends the next.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import NoReturn, Protocol

from allsource.cluster.budgets.fair_share import UserWindow
from allsource.cluster.budgets.request_inbox import Payload, RequestInbox
from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.protocol.codec import RequestItem
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.requests import AppendRequest, OnBehalf, Result
from allsource.storage.model.errors import AllsourceError, Overloaded

WAITING_MAX = 4_096
WAITING_BYTES_MAX = 32 << 20
"""The limit on the event bytes in the queued requests of one user from one peer."""


class Caller(Protocol):
    """The source of requests: a client's connection, or one user on a peer's connection."""

    closing: bool
    """Whether responses can no longer be delivered."""
    user: str
    """The user to authorize the requests for; empty if they need no authorization here."""
    origin: str
    """The caller's address; empty if a peer forwards its requests."""

    def __hash__(self) -> int: ...

    def reply(self, request_id: int, result: Result | AllsourceError) -> None:
        """Respond to a request. This does nothing if the caller is closing."""
        ...

    def accepts_responses(self) -> bool:
        """Whether the caller is reading its responses. If not, `Handler.on_drain` is called when it
        resumes."""
        ...

    def release_slots(self, more: int) -> None:
        """Release the slots of `more` requests that are now waiting as long polls. A negative number takes
        slots again."""
        ...


class Link(Protocol):
    """The part of a peer's connection that its users need."""

    def accepts_responses(self) -> bool: ...

    def answer(self, request_id: int, result: Result | AllsourceError) -> None: ...

    def have_served(self, caller: Caller, item: RequestItem, waited_ms: int) -> None: ...


class Principal:
    """The `Caller` for one user on one peer's connection."""

    user = ""
    origin = ""

    def __init__(self, link: Link, turns: TimeSlices, share: UserWindow) -> None:
        self._link = link
        self._request_inbox = RequestInbox(self, turns, in_flight_max=None)
        self._request_inbox.share = share
        self.release_slots = self._request_inbox.release_slots
        self.closing = False
        self._waiting: deque[int] = deque()
        """The sizes of the queued requests, in order."""
        self._waiting_bytes = 0

    def take(self, items: Iterable[RequestItem]) -> None:
        """Queue the user's requests, and reject those that exceed the limits."""
        taken = []
        for item in items:
            if len(self._waiting) >= WAITING_MAX or self._waiting_bytes >= WAITING_BYTES_MAX:
                self._link.answer(item[0], Overloaded(_TOO_MANY))
            else:
                size = _size(item)
                self._waiting.append(size)
                self._waiting_bytes += size
                taken.append(item)
        self._request_inbox.take_requests(taken)

    def reply(self, request_id: int, result: Result | AllsourceError) -> None:
        """Respond to a request."""
        if not self.closing:
            self._request_inbox.answered()
            self._link.answer(request_id, result)

    def accepts_responses(self) -> bool:
        """Whether the peer reads what is sent to it."""
        return self._link.accepts_responses()

    def end(self) -> None:
        """The link has ended."""
        self.closing = True
        self._request_inbox.forget()

    # -- `request_inbox.Connection`, for requests that are already decoded

    def hand_over(self, item: RequestItem, waited_ms: int) -> None:
        """Dispatch one request."""
        self._waiting_bytes -= self._waiting.popleft()
        self._link.have_served(self, item, waited_ms)

    def read(self, reads: bool) -> None:
        """Do nothing: the link also carries consensus messages, so it is never paused for one user."""

    def requests_in(self, payload: Payload) -> NoReturn:
        raise AssertionError("a peer's frames are decoded by its link")

    def fail(self, error: ProtocolError) -> NoReturn:
        raise AssertionError("a request has no fault that ends the link")


_TOO_MANY = "too many requests of this user are queued; nothing was done, try again shortly"


def _size(item: RequestItem) -> int:
    """The bytes of the events in a request."""
    request = item[2]
    asked = request.request if isinstance(request, OnBehalf) else None
    return asked.data_bytes() if isinstance(asked, AppendRequest) else 0
