"""The timeouts of an HTTP connection. Pure: the caller supplies times and byte counts.

A stalled client occupies a slot and memory, and so does one that trickles a byte now and then. Headers must
therefore arrive within a deadline, and a body or response must move a minimum number of bytes in each
window. While the node works on a request, only the request's own timeout applies.
"""

from enum import Enum
from typing import NamedTuple


class Phase(Enum):
    """What a connection is doing."""

    HEAD = "sends the head of a request"
    BODY = "sends a body"
    WORKING = "waits for its answer"
    ANSWER = "reads its answer"
    IDLE = "may send another request"
    CLOSING = "has got its last answer"


class Timeouts(NamedTuple):
    """Times in seconds."""

    head_s: float = 10.0
    """From connecting, or from the first byte of a later request, to the end of the headers."""
    idle_s: float = 75.0
    """Between two requests. It exceeds the 60 s for which proxies keep idle connections."""
    window_s: float = 5.0
    bytes_per_s: int = 16 << 10
    """The minimum rate of a body or response in each window. A slow mobile network reaches it."""
    closing_s: float = 10.0
    poll_s: float = 1.0
    """How often connections are checked. Less than a window."""


class TimeoutWatch:
    """Tracks one connection's phase and progress. `now` is in monotonic seconds."""

    def __init__(self, timeouts: Timeouts, now: float) -> None:
        self._timeouts = timeouts
        self.enter(Phase.HEAD, now)

    def enter(self, phase: Phase, now: float) -> None:
        """Start a new phase."""
        self.phase = phase
        self._since = now
        self._moved = 0

    def moved(self, size: int) -> None:
        """Count bytes that the client sent or read."""
        self._moved += size

    def is_overdue(self, now: float) -> bool:
        """Whether the connection has timed out. Call it more than once per window."""
        waited, timeouts = now - self._since, self._timeouts
        match self.phase:
            case Phase.HEAD:
                return waited > timeouts.head_s
            case Phase.IDLE:
                return waited > timeouts.idle_s
            case Phase.CLOSING:
                return waited > timeouts.closing_s
            case Phase.WORKING:
                return False
        if waited < timeouts.window_s:
            return False
        is_slow = self._moved < waited * timeouts.bytes_per_s
        self._since, self._moved = now, 0
        return is_slow
