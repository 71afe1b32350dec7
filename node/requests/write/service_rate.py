"""Estimates a queue's current service rate, and from it the delay for a new request (load shedding).

A request that cannot be served before its deadline costs memory and work, delays heartbeats, and ends with
an unknown outcome. It is better rejected at once, with a definite error.

The rate is measured over a window, and counts only if the node was saturated: throughout the window, the
backlog was at least as large as the number served in it. A node that kept up has unknown spare capacity, so
it rejects nothing, even if a burst has arrived since. Completions also come in bursts, after a sync or a
long loop iteration, and a window can end at the start of one. So the faster of two consecutive windows is
used.
"""

from __future__ import annotations

WINDOW_US = 50_000
"""The length of a measuring window. Shorter delays do not matter."""


class ServiceRate:
    """The measured rate of one queue. Times are microseconds of one monotonic clock."""

    __slots__ = ("_before", "_began_us", "_lowest", "_served", "per_us")

    def __init__(self) -> None:
        self.per_us: float | None = None
        """Requests served per microsecond, or None while the queue is not saturated."""
        self._before: float | None = None
        """The rate in the previous window."""
        self._began_us = -1
        self._served = 0
        self._lowest = 0
        """The smallest backlog in the current window."""

    def served(self, count: int, left: int, now_us: int) -> None:
        """Record that `count` requests were served since the last call, and that `left` remain."""
        if not left:
            self._began_us = -1
            self.per_us = self._before = None
            return
        if self._began_us < 0:
            self._begin(left, now_us)
            return
        self._served += count
        self._lowest = min(self._lowest, left)
        took = now_us - self._began_us
        if took < WINDOW_US or not self._served:
            return
        before = self._before
        self._before = measured = self._served / took if self._lowest >= self._served else None
        self.per_us = None if measured is None or before is None else max(measured, before)
        self._begin(left, now_us)

    def _begin(self, left: int, now_us: int) -> None:
        self._began_us, self._served, self._lowest = now_us, 0, left

    def wait_us(self, length: int) -> int:
        """The estimated delay of the last of `length` queued requests."""
        return 0 if self.per_us is None else int(length / self.per_us)
