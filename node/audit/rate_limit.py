"""Limits a node's audit records of each kind, so that rejected requests cannot fill a disk.

The limit is a burst of `AT_ONCE` plus one per `EVERY_S`: 2,980 records of each kind a day, or 8,940 in all.
A record takes about 400 bytes and at most 4 KiB (`record`), so a node under constant attack adds about 4 MB
a day to every node's store. Failed deletions have a limit of their own, so that they cannot crowd out other
records. Successful ones have none, because each is an authorized write anyway.
"""

from __future__ import annotations

from allsource.cluster.budgets.rate import TokenBucket

AT_ONCE = 100
"""The largest burst of records."""
EVERY_S = 30.0
"""The time after which one more record is allowed."""


def record_limiter(now_us: int) -> TokenBucket:
    """The rate limiter for one kind of record. The last record of a burst is its debt."""
    return TokenBucket(1 / EVERY_S, now_us, int((AT_ONCE - 1) * EVERY_S * 1_000_000))
