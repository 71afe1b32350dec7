"""Reports the connections that a node turns away at a limit: in its log, its metrics and its status."""

import time
from collections import Counter
from collections.abc import Callable, Iterator

from allsource.cluster.membership.status import ClusterWarning
from allsource.node.observe.log_backoff import Throttle
from allsource.node.observe.prometheus import Sample

QUIET_S = 10.0
"""The interval between two log lines about one limit."""
RECENT_S = 300.0
"""How long the status mentions a limit after it was last reached."""

_OPEN_FILES = "or raise the node's limit on open files, on which this limit depends up to 8,192."
_LIMITS = {
    "clients": ("client connections", f"Look for an application that leaks clients, {_OPEN_FILES}"),
    "unauthenticated": ("unauthenticated connections", "Look for a port scan or a flood of reconnects."),
    "http": ("HTTP connections", f"Look for an application that leaks connections, {_OPEN_FILES}"),
    "http_subscriptions": ("HTTP subscriptions", "Close some, or spread them over more nodes."),
    "user": ("connections for one user", "Close some, or raise that user's `connections` limit."),
}
"""By the metric's label: what the limit counts, and what to do."""
_EVICTIONS = {
    "unauthenticated": "closed older connections",
    "http": "closed idle connections or delayed new ones",
}
"""What the node does at the limits at which it does not refuse the new connection."""


class ConnectionLimits:
    """Counts how often each connection limit was reached."""

    def __init__(
        self,
        node_id: str,
        warn: Callable[..., object] = lambda event, **fields: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`warn` writes a log line. `clock` returns monotonic seconds."""
        self._node_id = node_id
        self._warn = warn
        self._clock = clock
        self._throttle = Throttle(QUIET_S, clock)
        self._counts: Counter[str] = Counter()
        self._last: dict[str, tuple[float, int]] = {}
        """By limit: when it was last reached, and its value."""

    def reached(self, limit: str, value: int, caller: str) -> None:
        """A connection was refused, closed or delayed. `caller` is its source or its user, if known."""
        self._counts[limit] += 1
        self._last[limit] = self._clock(), value
        if times := self._throttle.count(limit):
            fields = {"caller": caller} if caller else {}
            warning = self._describe(limit, value)
            self._warn(warning.message, limit=limit, times=times, **fields, advice=warning.advice)

    def warnings(self) -> list[ClusterWarning]:
        """A warning for each limit that was reached recently."""
        since = self._clock() - RECENT_S
        return [self._describe(limit, value) for limit, (at, value) in self._last.items() if at > since]

    def samples(self) -> Iterator[Sample]:
        """The metric, by limit."""
        for limit in _LIMITS:
            yield "connections_refused", self._counts[limit], limit

    def _describe(self, limit: str, value: int) -> ClusterWarning:
        counted, advice = _LIMITS[limit]
        action = _EVICTIONS.get(limit, "refused connections")
        message = f"{self._node_id} has {action} at its limit of {value:,} {counted}"
        return ClusterWarning(kind="connections", message=message, advice=advice)
