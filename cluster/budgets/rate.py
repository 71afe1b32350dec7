"""So much a second: a token bucket with debts.

What a request costs is often known only when it is answered. So it is charged afterwards, and may leave a
debt; the next request waits until that is paid. An idle second's worth is saved up, and no more. All of
this is one number: until when what was used is paid for.

Who is refused is told when to come again. Thousands who come at the same moment would be refused again,
nearly all of them. So each gets a moment of its own, behind those of the others.
"""

from __future__ import annotations

SAVED_US = 1_000_000
"""What may be used at once after a time without any use."""
WAIT_US_MAX = 10_000_000
"""Nobody is told to wait for longer, for those in front may never come."""
COST_US_MAX = 60_000_000
"""Nor has any one request to be paid for longer: what it costs may be what its sender says."""


class TokenBucket:
    """See the module's page. Times in microseconds of one monotonic clock."""

    __slots__ = ("_paid_until_us", "_promised_until_us", "per_s")

    def __init__(self, per_s: int, now_us: int) -> None:
        self.per_s = per_s
        self._paid_until_us = now_us - SAVED_US
        self._promised_until_us = now_us

    def charge(self, amount: int, now_us: int) -> None:
        """A request has used so much. Those that were under way together add up to a debt as long as it
        takes: else whoever asks for a thousand pages at once would pay for one."""
        since = max(self._paid_until_us, now_us - SAVED_US)
        self._paid_until_us = since + min(amount * 1_000_000 // self.per_s, COST_US_MAX)

    def debt_us(self, now_us: int) -> int:
        """For how long nothing may be used; not above 0 if something may be used now."""
        return self._paid_until_us - now_us

    def come_again_us(self, amount: int, now_us: int) -> int:
        """After how long somebody who was refused may come again, and use so much."""
        begin = max(self._promised_until_us, self._paid_until_us, now_us)
        if begin - now_us < WAIT_US_MAX:
            self._promised_until_us = begin + amount * 1_000_000 // self.per_s
        return min(begin - now_us, WAIT_US_MAX)
