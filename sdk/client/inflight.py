"""Backpressure: bounds the number and size of the calls in flight.

Without a bound, a fast producer would fill its memory with calls for a slow cluster, and each would time
out before it was sent.
"""

import asyncio
from collections import deque
from typing import NamedTuple

from allsource.storage.model.errors import QueueFull


class _QueuedCall(NamedTuple):
    """A call that waits to be admitted."""

    turn: asyncio.Future[None]
    size: int
    deadline: float


class InflightLimit:
    """Admits calls while there is capacity, and otherwise in order of arrival."""

    def __init__(self, calls_max: int, bytes_max: int) -> None:
        self.calls = 0
        self.bytes = 0
        self.watching = 0
        """The number of long polls, which do not count against the limit."""
        self._calls_max = calls_max
        self._bytes_max = bytes_max
        self._waiting: deque[_QueuedCall] = deque()

    def emptied(self) -> InflightLimit:
        """A limit with the same bounds, and without calls."""
        return InflightLimit(self._calls_max, self._bytes_max)

    def try_enter(self, size: int) -> bool:
        """Admit a call at once if there is capacity and no other call waits."""
        if self._waiting or not self._has_room(size):
            return False
        self.calls += 1
        self.bytes += size
        return True

    async def enter(self, size: int, deadline: float) -> None:
        """Wait for capacity. Raises `QueueFull` at `deadline` (see `expire`)."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(_QueuedCall(turn, size, deadline))
        try:
            await turn
        except asyncio.CancelledError:
            if turn.done() and not turn.cancelled() and turn.exception() is None:
                self.leave(size)  # admitted and cancelled in the same loop iteration
            raise

    def leave(self, size: int, calls: int = 1) -> None:
        """Calls of this total size have ended."""
        self.calls -= calls
        self.bytes -= size
        while self._waiting:
            turn, wanted, _ = self._waiting[0]
            if not turn.done() and not self._has_room(wanted):
                return
            self._waiting.popleft()
            if not turn.done():
                self.calls += 1
                self.bytes += wanted
                turn.set_result(None)

    def expire(self, now: float) -> None:
        """Reject the calls that have waited until their deadline."""
        late = [place.turn for place in self._waiting if place.deadline <= now and not place.turn.done()]
        for turn in late:
            turn.set_exception(
                QueueFull("too many calls of this client are in flight; this one was not sent")
            )

    def _has_room(self, size: int) -> bool:
        return self.calls < self._calls_max and (self.bytes + size <= self._bytes_max or not self.calls)
