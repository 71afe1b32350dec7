"""How fast a queue is served just now, and so how long a newcomer would wait.

A queue that its deadline cannot serve is too long: what waits in it costs memory and work, ends as
"unknown", and keeps the loop from its beats. So a newcomer is told at once, definitely, that it would
not be served in time.

The pace is how much was served in a window. It is believed only if at no moment of the window less was
left over than was served in all of it: then the node did all that it could. A node that served all there
was could have done more, nobody knows how much, so it refuses nothing; also if a crowd has come since. What
is served comes in crowds too, behind a sync or a long turn, and a window may end after the first of one. So
the faster of two windows in a row counts.
"""

from __future__ import annotations

WINDOW_US = 50_000
"""Over how long it is measured. Waits shorter than this are of no interest."""


class ServiceRate:
    """See the module's page. Times in microseconds of one monotonic clock."""

    __slots__ = ("_before", "_began_us", "_lowest", "_served", "per_us")

    def __init__(self) -> None:
        self.per_us: float | None = None
        """Served in a microsecond; None while nothing has to wait for long."""
        self._before: float | None = None
        """What the last window said."""
        self._began_us = -1
        self._served = 0
        self._lowest = 0
        """The least that was left over since the window began."""

    def served(self, count: int, left: int, now_us: int) -> None:
        """So many were served since the last call, and so many are left."""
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
        """How long the last of so many waits, about."""
        return 0 if self.per_us is None else int(length / self.per_us)
