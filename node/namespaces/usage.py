"""Combines the nodes' reports into each namespace's size and rates.

A node reports every replica that it has. For each partition and prefix, one replica counts: that of a
node which has reported recently, then one whose count is final, then the one that has come furthest. So a
failover or a move neither omits a partition nor counts it twice. Of equal replicas, the one with the
fewest waiting bytes counts, so that one which cannot scavenge holds no team back.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from allsource.storage.model.stream_names.namespaces import Namespace

RATE_US = 60_000_000
GROWTH_US = 600_000_000
"""The periods over which rates and growth are averaged."""
SAMPLE_US = 5_000_000
SETTLE_US = 5_000_000
"""After this time above a quota, the size includes the writes that got past it."""
MARGIN_BYTES_MIN = 1 << 20


class ReplicaSizes(msgspec.Struct, array_like=True, frozen=True):
    """The sizes in one replica as of a log index, in the order of `Report.prefixes`."""

    partition: int
    index: int
    sizes: list[int]
    provisional: list[int]
    """The numbers of those that are still being counted."""
    waiting: list[int] = []
    """The bytes that wait for a backup or a scavenge. It is empty if there are none, and from 0.13."""


class Traffic(msgspec.Struct, array_like=True, frozen=True):
    """What a node has accepted and rejected as a leader."""

    events_per_s: float = 0.0
    bytes_per_s: float = 0.0
    rejections_per_s: float = 0.0
    rejections: int = 0


class Report(msgspec.Struct, array_like=True, frozen=True):
    """`Heartbeat.namespaces`, decoded."""

    prefixes: list[str]
    """Those of all namespaces. Nodes whose users files differ use the ones that they share."""
    replicas: list[ReplicaSizes]
    traffic: dict[str, Traffic]
    """By the name of the namespace."""

    def __post_init__(self) -> None:
        count = len(self.prefixes)
        if any(len(row.sizes) != count or len(row.waiting) not in (0, count) for row in self.replicas):
            raise ValueError("a row does not match the prefixes")


class Total(NamedTuple):
    """One namespace in the whole cluster."""

    size: int
    is_provisional: bool
    traffic: Traffic
    waiting: int = 0


def totals(
    namespaces: Iterable[Namespace], reports: Sequence[tuple[Report, bool]], partitions: int
) -> list[Total]:
    """The total of each namespace. Each report comes with whether it is recent."""
    best: defaultdict[str, dict[int, tuple[bool, bool, int, int, int]]] = defaultdict(dict)
    for report, is_recent in reports:
        for at, prefix in enumerate(report.prefixes):
            ranks = best[prefix]
            for row in report.replicas:
                waiting = row.waiting[at] if row.waiting else 0
                rank = is_recent, at not in row.provisional, row.index, row.sizes[at], -waiting
                ranks[row.partition] = max(rank, ranks.get(row.partition, rank))
    result = []
    for name, prefixes, _ in namespaces:
        chosen = [rank for prefix in prefixes for rank in best[prefix].values()]
        finals = sum([is_final for _, is_final, _, _, _ in chosen])
        traffic = [report.traffic.get(name, Traffic()) for report, is_recent in reports if is_recent]
        sums = map(sum, zip(*map(msgspec.structs.astuple, traffic), strict=True))
        size = max(0, sum([size for _, _, _, size, _ in chosen]))
        waiting = max(0, -sum([negated for _, _, _, _, negated in chosen]))
        result.append(Total(size, finals < partitions * len(prefixes), Traffic(*sums), waiting))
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
        self.handlers_max = 0
        """Above the quota, the size up to which handlers may append (rule 152)."""
        self._settled_at = 0
        self._rates = Trend(RATE_US), Trend(RATE_US), Trend(RATE_US)

    def traffic(self, now_us: int) -> Traffic:
        """This node's share."""
        for trend, value in zip(self._rates, (self.events, self.bytes, self.rejections), strict=True):
            trend.record(now_us, value)
        events, size, rejections = (trend.per_s or 0.0 for trend in self._rates)
        return Traffic(events, size, rejections, self.rejections)

    def update(self, now_us: int, total: Total, quota: int | None) -> None:
        """Record the cluster's total. Counting older events is no growth."""
        self.total = total
        if quota is None or total.size <= quota:
            self.handlers_max, self._settled_at = 0, now_us + SETTLE_US
        elif not (self.handlers_max or total.is_provisional) and now_us >= self._settled_at:
            self.handlers_max = total.size + max(quota // 20, MARGIN_BYTES_MIN)
        if total.is_provisional:
            self.growth = Trend(GROWTH_US)
        else:
            self.growth.record(now_us, total.size)
