"""Limits the entries that a node sends its followers: per loop iteration, and per second from disk.

A follower may lag by gigabytes in sixteen groups at once, and the work of one loop iteration delays
everything else: heartbeats, votes, other appends. Each iteration therefore has one budget for all groups
(rule 37), and the rest is sent in later iterations. Catch-up from disk also has a rate limit, because it
shares the disk with new writes (rule 23).

The core sees only the time, not loop iterations. It refills the budget after `SLICE_US`, which is shorter
than any iteration that exhausts the budget.
"""

from __future__ import annotations

SLICE_US = 1_000
SLICE_BYTES_MAX = 4 << 20
"""Bytes of entries passed to the connections per iteration: a few milliseconds of copying."""
SLICE_DISK_BYTES_MAX = 256 << 10
"""The part that may be read from disk: 2,000 records of a small event take about five milliseconds."""
BURST_US = 100_000
"""The burst size of the disk rate limit, as a duration at that rate. With a larger burst, a catch-up would
start unthrottled."""


class SendBudget:
    """The send budget of one node. Sizes are charged after sending, so the balance can become negative;
    senders then wait until it recovers."""

    def __init__(self, disk_bytes_per_s: int, now: int) -> None:
        self._disk_bytes_per_s = disk_bytes_per_s
        self._level = self._level_max = max(1, disk_bytes_per_s * BURST_US // 1_000_000)
        self._filled = now
        self._slice_began = now
        self._slice_bytes = 0
        self._slice_disk_bytes = 0

    def opens_at(self, now: int, *, from_disk: bool) -> int:
        """The earliest time at which entries may be sent; `now` if they may be sent immediately."""
        if now - self._slice_began >= SLICE_US:
            self._slice_began, self._slice_bytes, self._slice_disk_bytes = now, 0, 0
        if self._slice_bytes >= SLICE_BYTES_MAX:
            return self._slice_began + SLICE_US
        if not from_disk:
            return now
        if self._slice_disk_bytes >= SLICE_DISK_BYTES_MAX:
            return self._slice_began + SLICE_US
        dripped = (now - self._filled) * self._disk_bytes_per_s // 1_000_000
        if dripped:
            self._level = min(self._level_max, self._level + dripped)
            self._filled = now
        if self._level > 0:
            return now
        return now + 1 + -self._level * 1_000_000 // self._disk_bytes_per_s

    def sent(self, size: int, *, from_disk: bool) -> None:
        """Charge `size` bytes of entries."""
        self._slice_bytes += size
        if from_disk:
            self._slice_disk_bytes += size
            self._level -= size
