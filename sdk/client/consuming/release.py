"""`Release`: the one owner of the state "given up" of a worker's claims."""

import asyncio
from contextvars import ContextVar
from enum import Enum

from allsource.client.consuming.log import LOG
from allsource.client.consuming.retry import RetryAbandoned

GIVEN_UP: ContextVar[asyncio.Event] = ContextVar("allsource.given_up")
"""`Release.given_up` of the claim for which a task or a thread works."""


def check_held() -> None:
    """Raise `RetryAbandoned` if the claim was given up while a call waited for a lock or a thread."""
    if GIVEN_UP.get().is_set():
        raise RetryAbandoned


class Reason(Enum):
    """Every reason to give up a claim."""

    REQUESTED = "the member stops, or no longer needs the claim"
    FAILED = "the group has failed"
    DELIVERY_ENDED = "the ordered delivery has ended"
    EVENTS_REMOVED = "an event was erased or deleted after it was fetched"
    POSITION_IN_DOUBT = "the database may have lost commits"


class Release:
    """The release of one claim, or of all claims of an ordered member. It is final: the work continues only
    under a new claim, which reads the position and the events again."""

    def __init__(self, group: str, given_up: asyncio.Event | None = None) -> None:
        """A worker that only stores a group's start passes its member's request to stop as `given_up`."""
        self._group = group
        self.given_up = given_up or asyncio.Event()
        """Once it is set, no attempt starts and the waits end. Other code only tests it or waits for it."""

    def begin(self, reason: Reason) -> None:
        """Give up. The calls in progress still finish."""
        if not self.given_up.is_set():
            LOG.get().debug("group %s: giving up a claim: %s", self._group, reason.value)
            self.given_up.set()
