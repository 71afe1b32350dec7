"""A user whose requests a peer forwards: it has its own place among others here, as if it had come itself.

A peer's link carries what all users of that node ask. With one place for all of them, whoever floods that
node would take the latency of the others who come that way; and who is here would not be seen to compete
with them. So each user's requests wait for themselves (`budgets.intake`, `budgets.shares`), and its reads
are served in a lane of their own. Whether it may ask at all, the other node has decided.

What waits here is bounded by itself, and not by what the other node has under way: that gives a request up
when its time is over, and sends the next one.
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
"""Of the events in requests that wait for their turn, of one user behind one peer."""


class Caller(Protocol):
    """Whose requests are served: a connection, or a user behind a peer's."""

    closing: bool
    """Nobody hears an answer any more."""
    user: str
    """Who has to be allowed what it asks; empty if that is decided."""

    def __hash__(self) -> int: ...

    def reply(self, request_id: int, result: Result | AllsourceError) -> None:
        """Answer a request. Of no effect if nobody hears it."""
        ...

    def may_be_given_answers(self) -> bool:
        """Whether answers are read. If not, `Handler.eased` is called when they are."""
        ...

    def rests(self, more: int) -> None:
        """So many more of the requests (or fewer) wait for news."""
        ...


class Link(Protocol):
    """The part of a peer's connection that its users need."""

    def may_be_given_answers(self) -> bool: ...

    def answer(self, request_id: int, result: Result | AllsourceError) -> None: ...

    def have_served(self, caller: Caller, item: RequestItem, waited_ms: int) -> None: ...


class Principal:
    """See the module's page."""

    user = ""

    def __init__(self, link: Link, turns: TimeSlices, share: UserWindow) -> None:
        self._link = link
        self._intake = RequestInbox(self, turns, under_way_max=None)
        self._intake.share = share
        self.rests = self._intake.rests
        self.closing = False
        self._waiting: deque[int] = deque()
        """The sizes of the requests that wait for their turn, in their order."""
        self._waiting_bytes = 0

    def take(self, items: Iterable[RequestItem]) -> None:
        """The user's requests have arrived: each begins in its turn, or is refused."""
        taken = []
        for item in items:
            if len(self._waiting) >= WAITING_MAX or self._waiting_bytes >= WAITING_BYTES_MAX:
                self._link.answer(item[0], Overloaded(_TOO_MANY))
            else:
                size = _size(item)
                self._waiting.append(size)
                self._waiting_bytes += size
                taken.append(item)
        self._intake.take_requests(taken)

    def reply(self, request_id: int, result: Result | AllsourceError) -> None:
        """Answer a request."""
        if not self.closing:
            self._intake.answered()
            self._link.answer(request_id, result)

    def may_be_given_answers(self) -> bool:
        """Whether the peer reads what is sent to it."""
        return self._link.may_be_given_answers()

    def end(self) -> None:
        """The link has ended."""
        self.closing = True
        self._intake.forget()

    # -- its requests (`intake.Connection`), which come decoded

    def hand_over(self, item: RequestItem, waited_ms: int) -> None:
        """Have one request answered."""
        self._waiting_bytes -= self._waiting.popleft()
        self._link.have_served(self, item, waited_ms)

    def read(self, reads: bool) -> None:
        """The link is read on: consensus messages share it."""

    def requests_in(self, payload: Payload) -> NoReturn:
        raise AssertionError("a peer's frames are decoded by its link")

    def fail(self, error: ProtocolError) -> NoReturn:
        raise AssertionError("a request has no fault that ends the link")


_TOO_MANY = "too many requests of this user wait for their turn; nothing was done, try again shortly"


def _size(item: RequestItem) -> int:
    """Bytes of the events that a request brings."""
    request = item[2]
    asked = request.request if isinstance(request, OnBehalf) else None
    return asked.data_bytes() if isinstance(asked, AppendRequest) else 0
