"""What failed connection attempts mean, and how long to wait after them. Pure.

The first retry is immediate, because the usual cause is a restarting process or a brief network fault.
Further retries back off exponentially. After a rejected handshake the wait is the longest one immediately,
because the cause will not be fixed within milliseconds.
"""

import errno
from collections.abc import Mapping

from allsource.cluster.protocol.frames import ProtocolError
from allsource.storage.model.backoff import backoff_s

FIRST_S = 0.01
LONGEST_S = 0.5
"""The longest wait between two attempts."""
STEADY_AFTER_S = 1.0
"""A connection that lasted this long is redialled immediately when it is lost. A shorter one waits briefly,
to avoid a busy loop."""
_ENOUGH = 10
"""The number of failures at which the wait is always the longest."""
_SOMETHING_ELSE = frozenset(
    ("frame_too_large", "malformed", "self", "tls", "wrong_certificate", "wrong_node")
)
"""The codes which suggest that another program or another node listens at the address."""
_NO_IPV6 = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)


def is_refusal(error: Exception | None) -> bool:
    """Whether the other side was reached and the handshake was rejected."""
    return isinstance(error, ProtocolError) and error.code != "timeout"


def error_of_round(errors: Mapping[str, Exception]) -> Exception:
    """The error that stands for a host, given the error at each of its IP addresses.

    A node's own rejection counts whatever happened at the other addresses. Otherwise the node may be behind
    any address that gave no definite answer, so the host has refused only if every address has (rule 29).
    IPv6 addresses do not count on a machine without IPv6.
    """
    usable = [why for ip, why in errors.items() if not (":" in ip and getattr(why, "errno", 0) in _NO_IPV6)]
    return min(usable or errors.values(), key=_precedence)


def _precedence(error: Exception) -> int:
    if isinstance(error, ProtocolError) and is_refusal(error):
        return 3 if error.code in _SOMETHING_ELSE else 0
    if isinstance(error, ConnectionRefusedError):
        return 4
    return 1 if isinstance(error, TimeoutError) else 2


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
        return backoff_s(failures, FIRST_S, LONGEST_S, jitter)
