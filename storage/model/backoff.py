"""Exponential backoff: how long a retry loop waits before its next attempt."""

_DOUBLINGS_MAX = 60
"""A loop may fail for days, and a larger power of two would overflow a float."""


def backoff_s(failures: int, first_s: float, longest_s: float, jitter: float = 1.0) -> float:
    """The seconds to wait after this many consecutive failures: 0 after none, `first_s` after the first,
    and then twice as long each time, up to `longest_s`.

    `jitter`, a random number from 0 to 1, scales the wait to between half and all of it, so that callers
    do not retry in step.
    """
    if not failures:
        return 0.0
    doubled_s = first_s * (1 << min(failures - 1, _DOUBLINGS_MAX))
    return min(doubled_s, longest_s) * (0.5 + 0.5 * jitter)


BUSY_POLL_S, IDLE_POLL_S = 0.005, 0.5


def poll_interval_s(idle_s: float, most_s: float = IDLE_POLL_S) -> float:
    """The pause of a loop that polls a database, and has found nothing new for `idle_s`."""
    return max(BUSY_POLL_S, min(idle_s / 10, most_s))
