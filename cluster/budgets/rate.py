"""A rate limiter: a token bucket whose balance can go negative.

The cost of a request is often known only after its response, so it is charged afterwards and may leave a
debt. The next request waits until the debt is paid. Only a limited unused budget is saved. The state
is a single number: the time at which all past use is paid for.

A rejected caller is told when to retry. If thousands retried at the same moment, nearly all would be
rejected again, so each gets its own time, after those of the others.
"""

SAVED_US = 1_000_000
WAIT_US_MAX = 10_000_000
"""The longest retry delay, because the callers ahead may never return."""
COST_US_MAX = 60_000_000
"""The largest debt from one request, whose cost may be a number that its sender chose."""


class TokenBucket:
    """A limit of `per_s` units per second. Times are microseconds of one monotonic clock. `saved_us` is
    the burst size, as a duration at the full rate."""

    __slots__ = ("_paid_until_us", "_promised_until_us", "_saved_us", "per_s")

    def __init__(self, per_s: float, now_us: int, saved_us: int = SAVED_US) -> None:
        self.per_s = per_s
        self._saved_us = saved_us
        self._paid_until_us = now_us - saved_us
        self._promised_until_us = now_us

    def charge(self, amount: int, now_us: int) -> None:
        """Charge a finished request. The debts of concurrent requests add up without limit; otherwise a
        caller that asked for a thousand pages at once would pay for one."""
        since = max(self._paid_until_us, now_us - self._saved_us)
        self._paid_until_us = since + min(int(amount * 1_000_000 // self.per_s), COST_US_MAX)

    def takes(self, now_us: int) -> bool:
        """Charge one unit and return True, unless there is a debt."""
        if self.debt_us(now_us) > 0:
            return False
        self.charge(1, now_us)
        return True

    def debt_us(self, now_us: int) -> int:
        """The time until the debt is paid; 0 or less if a request may start now."""
        return self._paid_until_us - now_us

    def come_again_us(self, amount: int, now_us: int) -> int:
        """Reserve a retry time for a rejected request of this cost, and return the delay."""
        begin = max(self._promised_until_us, self._paid_until_us, now_us)
        if begin - now_us < WAIT_US_MAX:
            self._promised_until_us = begin + int(amount * 1_000_000 // self.per_s)
        return min(begin - now_us, WAIT_US_MAX)
