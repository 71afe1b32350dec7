"""A latency histogram: recording costs one addition, and each bucket is accurate to 6 %.

It is log-linear, like HdrHistogram. Values are whole nanoseconds, and each power of two has 16 equal
buckets, so a bucket is at most 1/16 as wide as its values. Below 32 ns each value has its own bucket.
Durations above about 73 minutes go into the last bucket; the sum, minimum and maximum stay exact.

It supports one writer and any number of readers. A reader copies the counts in one step, so the count
and the cumulative counts are consistent. During a write, the sum, minimum and maximum may be off by one
record.
"""

from collections.abc import Iterable

_SUB_BITS = 4
_SUBS = 1 << _SUB_BITS
_VALUE_BITS_MAX = 42
_LONGEST_NS = (1 << _VALUE_BITS_MAX) - 1
# Sentinels that any first duration replaces, so recording needs no test for an empty histogram.
_NONE_MIN, _NONE_MAX = 1 << 80, -1
_BUCKETS = (_VALUE_BITS_MAX - _SUB_BITS + 1) * _SUBS


def bucket_of(ns: int) -> int:
    """The bucket that counts a duration."""
    if ns < _SUBS:
        return ns
    shift = min(ns, _LONGEST_NS).bit_length() - _SUB_BITS - 1
    return (shift << _SUB_BITS) + (min(ns, _LONGEST_NS) >> shift)


def bucket_end(bucket: int) -> int:
    """The exclusive upper bound of a bucket, in nanoseconds."""
    shift = max((bucket >> _SUB_BITS) - 1, 0)
    return (bucket - (shift << _SUB_BITS) + 1) << shift


class Histogram:
    """A log-linear histogram of durations. Arguments and results are in seconds."""

    __slots__ = ("_counts", "_max_ns", "_min_ns", "_sum_ns")

    def __init__(self) -> None:
        self._counts = [0] * _BUCKETS
        self._sum_ns = 0
        self._min_ns = _NONE_MIN
        self._max_ns = _NONE_MAX

    def record(self, seconds: float) -> None:
        """Record one duration. A negative one counts as 0."""
        ns = int(seconds * 1e9)
        if ns < 0:
            ns = 0
        if ns <= _LONGEST_NS:  # `bucket_of`, inlined for the hot path
            shift = ns.bit_length() - 5
            self._counts[(shift << 4) + (ns >> shift) if shift > 0 else ns] += 1
        else:
            self._counts[-1] += 1
        self._sum_ns += ns
        if ns < self._min_ns:
            self._min_ns = ns
        if ns > self._max_ns:
            self._max_ns = ns

    def add(self, other: Histogram) -> None:
        """Add another histogram's records to this one."""
        self._counts = [a + b for a, b in zip(self._counts, other._counts.copy(), strict=True)]
        self._sum_ns += other._sum_ns
        self._min_ns = min(self._min_ns, other._min_ns)
        self._max_ns = max(self._max_ns, other._max_ns)

    def counts(self) -> list[int]:
        """How many durations each bucket holds."""
        return self._counts.copy()

    @property
    def count(self) -> int:
        """How many durations were recorded."""
        return sum(self._counts)

    @property
    def sum(self) -> float:
        """All durations together."""
        return self._sum_ns / 1e9

    @property
    def min(self) -> float | None:
        """The shortest duration, exactly; None if there is none."""
        return None if self._min_ns == _NONE_MIN else self._min_ns / 1e9

    @property
    def max(self) -> float | None:
        """The longest duration, exactly; None if there is none."""
        return None if self._max_ns == _NONE_MAX else self._max_ns / 1e9

    @property
    def mean(self) -> float | None:
        """The average duration; None if there is none."""
        count = self.count
        return self._sum_ns / count / 1e9 if count else None

    def cumulative(self, edges_ns: Iterable[int]) -> list[int]:
        """For each edge (ascending, each the end of a bucket), how many durations were shorter."""
        counts = self._counts.copy()
        totals, seen, done = [], 0, 0
        for edge in edges_ns:
            until = bucket_of(edge)
            seen += sum(counts[done:until])
            done = until
            totals.append(seen)
        return totals
