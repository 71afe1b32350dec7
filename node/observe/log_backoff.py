"""Limits how often a lasting condition is logged: at once, and then with exponential backoff.

A condition may hold for hours or flap several times a second. Logging it each time could fill the very disk
that it reports as full.
"""

from __future__ import annotations

from collections.abc import Callable

FIRST_US = 1_000_000
LONGEST_US = 600_000_000
RESET_AFTER_US = 60_000_000
"""After a condition has been absent for this long, its next occurrence is logged at once."""


class LogBackoff:
    """The backoff for one condition. `now_us` is a monotonic clock in microseconds."""

    def __init__(self, now_us: Callable[[], int]) -> None:
        self._now_us = now_us
        self._wait_us = FIRST_US
        self._due_us: int | None = None
        self._held_us = 0

    def holds(self) -> bool:
        """Note that the condition holds. Returns whether to log it now."""
        now = self._now_us()
        if self._due_us is None or now - self._held_us >= RESET_AFTER_US:
            self._wait_us, self._due_us = FIRST_US, now
        self._held_us = now
        if now < self._due_us:
            return False
        self._due_us = now + self._wait_us
        self._wait_us = min(2 * self._wait_us, LONGEST_US)
        return True
