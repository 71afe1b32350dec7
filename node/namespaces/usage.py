"""Combines the nodes' reports into each namespace's size and rates.

A node reports every replica that it has. For each partition and namespace, one replica counts: that of a
node which has reported recently, then one whose count is final, then the one that has come furthest. So a
failover or a move neither omits a partition nor counts it twice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

RATE_US = 60_000_000
GROWTH_US = 600_000_000
"""The periods over which rates and growth are averaged."""
SAMPLE_US = 5_000_000


class ReplicaSizes(msgspec.Struct, array_like=True, frozen=True):
    """The sizes in one replica as of a log index, in the order of `Report.keys`."""

    partition: int
    index: int
    sizes: list[int]
    provisional: list[int]
    """The numbers of those that are still being counted."""


class Traffic(msgspec.Struct, array_like=True, frozen=True):
    """What a node has accepted and rejected as a leader."""

    events_per_s: float = 0.0
    bytes_per_s: float = 0.0
    rejections_per_s: float = 0.0
    rejections: int = 0


class Report(msgspec.Struct, array_like=True, frozen=True):
    """`Heartbeat.namespaces`, decoded."""

    keys: list[bytes]
    """`namespace_sizes.key_of` each namespace. Nodes whose users files differ share only equal ones."""
    replicas: list[ReplicaSizes]
    traffic: list[Traffic]

    def __post_init__(self) -> None:
        if {len(self.traffic), *[len(row.sizes) for row in self.replicas]} != {len(self.keys)}:
            raise ValueError("a row does not match the namespaces")


class Total(NamedTuple):
    """One namespace in the whole cluster."""

    size: int
    is_provisional: bool
    traffic: Traffic


def totals(keys: Iterable[bytes], reports: Iterable[tuple[Report, bool]], partitions: int) -> list[Total]:
    """The total for each key. Each report comes with whether it is recent."""
    columns = [
        (report, is_recent, {key: at for at, key in enumerate(report.keys)})
        for report, is_recent in reports
    ]
    result = []
    for key in keys:
        best: dict[int, tuple[bool, bool, int, int]] = {}
        traffic = [Traffic()]
        for report, is_recent, column in columns:
            if (at := column.get(key)) is None:
                continue
            traffic += [report.traffic[at]] if is_recent else []
            for row in report.replicas:
                rank = is_recent, at not in row.provisional, row.index, row.sizes[at]
                best[row.partition] = max(rank, best.get(row.partition, rank))
        is_final = len(best) == partitions and all(is_final for _, is_final, _, _ in best.values())
        sums = map(sum, zip(*map(msgspec.structs.astuple, traffic), strict=True))
        result.append(
            Total(max(0, sum([size for *_, size in best.values()])), not is_final, Traffic(*sums))
        )
    return result


class Trend:
    """The change of a number per second, over the last `period_us`."""

    def __init__(self, period_us: int) -> None:
        self._samples: deque[tuple[int, int]] = deque(maxlen=period_us // SAMPLE_US + 1)
        self.per_s: float | None = None
        """None until there are two values."""

    def record(self, now_us: int, value: int) -> None:
        """Add the newest value."""
        if not self._samples or now_us - self._samples[-1][0] >= SAMPLE_US:
            self._samples.append((now_us, value))
        since_us, first = self._samples[0]
        self.per_s = (
            (value - first) * 1e6 / max(SAMPLE_US, now_us - since_us) if now_us > since_us else None
        )


class Usage:
    """What one node knows of one namespace."""

    def __init__(self) -> None:
        self.events = self.bytes = self.rejections = 0
        """Since this node's start, as a leader."""
        self.total = Total(0, True, Traffic())
        self.growth = Trend(GROWTH_US)
        self._rates = Trend(RATE_US), Trend(RATE_US), Trend(RATE_US)

    def traffic(self, now_us: int) -> Traffic:
        """This node's share."""
        for trend, value in zip(self._rates, (self.events, self.bytes, self.rejections), strict=True):
            trend.record(now_us, value)
        events, size, rejections = (trend.per_s or 0.0 for trend in self._rates)
        return Traffic(events, size, rejections, self.rejections)

    def update(self, now_us: int, total: Total) -> None:
        """Record the cluster's total. Counting older events is no growth."""
        self.total = total
        if total.is_provisional:
            self.growth = Trend(GROWTH_US)
        else:
            self.growth.record(now_us, total.size)
