"""Receipts: the stored outcomes of requests that have an idempotency key, but have written no event.

A retry is normally recognized by its event ids. A rejected request stores none, so a delayed copy of it
could succeed after the client was told that it failed. The leader finds the receipt, and rejects the copy.

A receipt consists of marks, which are named numbers. Unlike events, marks appear in no read or export, and
scavenging removes their old values. A partition has `RINGS` ring buffers of `SLOTS` receipts, and the
request's key selects the ring. The receipt in slot 3 of ring 17 is the four marks that end in `17/3/key`,
`17/3/content`, `17/3/outcome` and `17/3/detail`. `node.http.receipts` writes the receipts.

The marks' names lack the reserved prefix `$`, but only an administrator may move these marks.
"""

from enum import IntEnum
from typing import NamedTuple

from allsource.storage.model.deletion.deletions import nothing_to_remove
from allsource.storage.model.errors import (
    EventIdConflict,
    InvalidRequest,
    NotFound,
    Rejected,
    TimerFired,
    WrongExpectedVersion,
)
from allsource.storage.model.expected import show_expected
from allsource.storage.model.packing import Natural
from allsource.storage.model.partition import RECEIPT_MARKS

RINGS = 1024
SLOTS = 8
_FIELDS = ("key", "content", "outcome", "detail")


class ReceiptKey(NamedTuple):
    """Identifies a receipt by digests of the request's idempotency `key`, and of its body (`content`)."""

    ring: Natural
    key: Natural
    content: Natural

    @property
    def ring_mark(self) -> str:
        """The name of the mark whose generation counts the ring's receipts."""
        return f"{RECEIPT_MARKS}{self.ring}"

    def marks(self, slot: int) -> list[str]:
        """The marks whose positions are a receipt's key, content, outcome and detail."""
        return [f"{RECEIPT_MARKS}{self.ring}/{slot}/{field}" for field in _FIELDS]


class Outcome(IntEnum):
    """How a request ended. The numbers are stored."""

    COMPLETE = 0
    NOT_FOUND = 1
    WRONG_VERSION = 2
    INVALID = 3
    RESTRICTED = 4
    """An erasure by label is complete in the streams that its user may read."""
    TIMER_FIRED = 5
    JOINED = 6  # an HTTP worker has joined a consumer group


class Receipt(NamedTuple):
    """An `Outcome`. `detail` is the stream's version for `WRONG_VERSION`, and the member for `JOINED`."""

    outcome: int
    detail: int = 0

    @classmethod
    def of(cls, error: Rejected) -> Receipt:
        """The receipt of a rejected request."""
        if isinstance(error, WrongExpectedVersion):
            return cls(Outcome.WRONG_VERSION, error.details["actual"])
        if isinstance(error, TimerFired):
            return cls(Outcome.TIMER_FIRED)
        return cls(Outcome.NOT_FOUND if isinstance(error, NotFound) else Outcome.INVALID)

    def rejection(self, stream: str, expected: int, cancelled: list[str]) -> Rejected:
        """Rebuild the original error. The arguments are the request's stream, its expected version, and the
        names of the timers that it cancels."""
        if self.outcome == Outcome.WRONG_VERSION:
            return WrongExpectedVersion(stream, show_expected(expected), self.detail)
        if self.outcome == Outcome.NOT_FOUND:
            return nothing_to_remove(stream)
        if self.outcome == Outcome.TIMER_FIRED:
            return TimerFired(stream, cancelled)
        return InvalidRequest(  # a removal is a deletion, truncation or erasure
            f"the removal was invalid for stream {stream!r} when a request with this key first arrived;"
            " nothing was removed",
            stream=stream,
        )


def key_reused() -> EventIdConflict:
    """The error for a request whose key has the receipt of another content."""
    return EventIdConflict("this request's key was used with another body; nothing was changed")
