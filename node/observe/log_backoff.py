"""Limits how often something is logged.

A lasting condition may hold for hours or flap several times a second. Logging it each time could fill the
very disk that it reports as full. `LogBackoff` logs it at once, and then with exponential backoff.

A client or a peer controls how often its errors occur. `Throttle` logs them at a fixed rate, with a count.
"""

from collections.abc import Callable, Hashable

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


class Throttle:
    """Allows one line per `interval` for each key. `clock` is monotonic, in the unit of `interval`."""

    def __init__(self, interval: float, clock: Callable[[], float]) -> None:
        self._interval = interval
        self._clock = clock
        self.keys: dict[Hashable, tuple[float, int]] = {}
        """For each key: when its next line is due, and its occurrences since the last line."""

    def count(self, key: Hashable = "") -> int:
        """Count an occurrence. Returns how many occurrences a line should report now; 0 for no line."""
        now = self._clock()
        due, times = self.keys.get(key, (now, 0))
        if now < due:
            self.keys[key] = due, times + 1
            return 0
        self.keys[key] = now + self._interval, 0
        return times + 1

    def prune(self, keep: Hashable = None) -> None:
        """Forget the keys whose interval has ended, except `keep`."""
        now = self._clock()
        self.keys = {key: state for key, state in self.keys.items() if now < state[0] or key == keep}
