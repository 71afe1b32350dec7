"""The reconnect backoff: how long to wait after failed connection attempts. Pure.

The first retry is immediate, because the usual cause is a restarting process or a brief network fault.
Further retries back off exponentially. After a rejected handshake the wait is the longest one immediately,
because the cause will not be fixed within milliseconds.
"""

from __future__ import annotations

from allsource.cluster.protocol.frames import ProtocolError

FIRST_S = 0.01
LONGEST_S = 0.5
"""The longest wait between two attempts."""
STEADY_AFTER_S = 1.0
"""A connection that lasted this long is redialled immediately when it is lost. A shorter one waits briefly,
to avoid a busy loop."""
_ENOUGH = 10
"""The number of failures at which the wait is always the longest."""


def backoff_s(failures: int, jitter: float, longest_s: float) -> float:
    """The seconds to wait after this many consecutive failures: 0, then 10 ms, doubling up to `longest_s`.

    `jitter`, from 0 to 1, scales that to between half and all of it, so that callers do not retry in step.
    """
    if not failures:
        return 0.0
    doubled: float = FIRST_S * 2 ** (min(failures, _ENOUGH) - 1)
    return min(doubled, longest_s) * (0.5 + 0.5 * jitter)


def is_refusal(error: Exception | None) -> bool:
    """Whether the other side was reached and the handshake was rejected."""
    return isinstance(error, ProtocolError) and error.code != "timeout"


class Redial:
    """The backoff state of one address."""

    def __init__(self) -> None:
        self._failures = 0

    def reset(self) -> None:
        """Reset the backoff, so that the next attempt is immediate."""
        self._failures = 0

    def lost(self, lasted_s: float, error: Exception | None) -> None:
        """Record that a connection ended after `lasted_s`, with its error if it had one."""
        self._failures = 0 if lasted_s >= STEADY_AFTER_S else 1
        if isinstance(error, ProtocolError) and error.by_peer:
            self._failures = _ENOUGH  # do not repeat right away what the peer rejected

    def failed(self, error: Exception) -> None:
        """Record a failed attempt."""
        if is_refusal(error):
            self._failures = _ENOUGH

    def next_wait_s(self, jitter: float, *, at_once: bool = False) -> float:
        """Count the next attempt, and return the seconds to wait before it. `at_once`: the last attempt
        timed out, which counts as the wait."""
        failures = min(self._failures, 1) if at_once else self._failures
        self._failures = min(self._failures + 1, _ENOUGH)
        return backoff_s(failures, jitter, LONGEST_S)
