"""How many records of a kind a node may store, so that nobody fills a disk by being refused.

In a day that is `AT_ONCE` and one for each `EVERY_S`: 2,980 of each kind, 8,940 of all three. A record
takes some 400 bytes, and never more than 4 KiB (`record`). So a node that is under attack day and night
adds 4 MB a day to what each node has.
"""

from __future__ import annotations

AT_ONCE = 100
"""Records that may come in a moment, after a quiet time."""
EVERY_S = 30.0
"""After so long there may be one more."""


class RecordLimiter:
    """That of one kind. Times are seconds of any clock that never goes back."""

    __slots__ = ("_whole_at_s",)

    def __init__(self) -> None:
        self._whole_at_s = float("-inf")
        """When there may be `AT_ONCE` again."""

    def takes(self, now_s: float) -> bool:
        """Whether there may be one more now. If so, it counts."""
        whole_at_s = max(self._whole_at_s, now_s) + EVERY_S
        if whole_at_s - now_s > AT_ONCE * EVERY_S:
            return False
        self._whole_at_s = whole_at_s
        return True
