"""Limits a node's audit records of each kind, so that rejected requests cannot fill a disk.

The limit is a burst of `AT_ONCE` plus one per `EVERY_S`: 2,980 records of each kind a day, or 8,940 in all.
A record takes about 400 bytes and at most 4 KiB (`record`), so a node under constant attack adds about 4 MB
a day to every node's store. Failed deletions have a limit of their own, so that they cannot crowd out other
records. Successful ones have none, because each is an authorized write anyway.
"""

from __future__ import annotations

AT_ONCE = 100
"""The largest burst of records."""
EVERY_S = 30.0
"""The time after which one more record is allowed."""


class RecordLimiter:
    """The rate limiter for one kind of record. Times are monotonic seconds."""

    __slots__ = ("_whole_at_s",)

    def __init__(self) -> None:
        self._whole_at_s = float("-inf")
        """When a full burst is available again."""

    def takes(self, now_s: float) -> bool:
        """Whether one more record is allowed now. If so, it is counted."""
        whole_at_s = max(self._whole_at_s, now_s) + EVERY_S
        if whole_at_s - now_s > AT_ONCE * EVERY_S:
            return False
        self._whole_at_s = whole_at_s
        return True
