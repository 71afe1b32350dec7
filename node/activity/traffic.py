"""Samples of each node's requests and disk.

A node condenses its metrics into one `Sample` per interval, and its heartbeats carry the newest. Every node
thus has the samples of all nodes without asking for them, including those of a node that has since died.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import accumulate, islice
from math import ceil
from operator import sub
from typing import NamedTuple

from allsource.node.activity.report import NodeTraffic
from allsource.node.observe.histogram import bucket_end

_STORED_BYTES = tuple(f"rocksdb_{name}_bytes" for name in ("live_sst", "blob", "memtable"))


def stored_bytes(properties: Mapping[str, int]) -> int:
    """The approximate size of a store with these properties, or 0 if the backend does not report it."""
    return sum(value for name, value in properties.items() if name.startswith(_STORED_BYTES))


class Totals(NamedTuple):
    """What a node has served until `at`. The lists are the buckets of latency histograms."""

    at: int
    events: int
    appends: Sequence[int]
    reads: Sequence[int]
    syncs: Sequence[int] = ()


class Sample(NamedTuple):
    """One node's interval, as its heartbeats carry it. A latency or size of 0 is unknown."""

    number: int
    """Differs from that of the node's previous sample."""
    duration_us: int
    appends: int
    events: int
    reads: int
    append_p50_us: int
    append_p99_us: int
    read_p50_us: int
    read_p99_us: int
    stored_bytes: int
    disk_free_bytes: int


def sample_between(number: int, before: Totals, after: Totals, properties: Mapping[str, int]) -> Sample:
    """The sample of the interval between two totals. `properties` are those of the node's storage."""
    appends = list(accumulate(map(sub, after.appends, before.appends, strict=False)))
    reads = list(accumulate(map(sub, after.reads, before.reads, strict=False)))
    free = properties.get("disk_free_bytes")
    return Sample(
        number,
        after.at - before.at,
        appends[-1],
        after.events - before.events,
        reads[-1],
        quantile_us(appends, 0.5),
        quantile_us(appends, 0.99),
        quantile_us(reads, 0.5),
        quantile_us(reads, 0.99),
        stored_bytes(properties),
        0 if free is None else max(1, free),
    )


def quantile_us(cumulative: Sequence[int], q: float) -> int:
    """A quantile of a histogram's cumulative counts; 0 if it is empty."""
    if not cumulative[-1]:
        return 0
    return ceil(bucket_end(bisect_left(cumulative, ceil(q * cumulative[-1]))) / 1000)


class Row(NamedTuple):
    """The samples of all nodes for the interval that ended at `at`."""

    at: int
    nodes: dict[str, NodeTraffic]


class TrafficHistory:
    """The rows of the last `window_us`, and at most `rows_max` of them."""

    def __init__(self, window_us: int, rows_max: int) -> None:
        self.count = 0
        """The number of rows so far, including those that were dropped."""
        self._window_us = window_us
        self._rows: deque[Row] = deque(maxlen=rows_max)
        self._open: dict[str, NodeTraffic] = {}
        self._numbers: dict[str, int] = {}

    def add(self, node: str, values: Sequence[int]) -> None:
        """Put a member's sample into the next row, unless it was added before.

        `values` are any unsigned integers from a peer (rule 38). Those that are not samples are ignored,
        and so are further values from a later version.
        """
        if len(values) < len(Sample._fields) or values[0] == self._numbers.get(node):
            return
        sample = Sample(*values[: len(Sample._fields)])
        self._numbers[node] = sample.number
        if sample.duration_us:
            self._open[node] = _traffic_of(sample)

    def forget(self, node: str) -> None:
        """The node is no longer a member. Its samples stay in the rows."""
        self._numbers.pop(node, None)

    def close_row(self, at: int) -> None:
        """Make a row of the samples that were added since the previous row."""
        self._rows.append(Row(at, self._open))
        self._open = {}
        self.count += 1
        while self._rows[0].at < at - self._window_us:
            self._rows.popleft()

    def after(self, count: int) -> list[Row]:
        """The rows that were made since `self.count` had this value, the oldest first."""
        return list(islice(reversed(self._rows), self.count - count))[::-1]


def _traffic_of(sample: Sample) -> NodeTraffic:
    seconds = sample.duration_us / 1e6
    return NodeTraffic(
        round(sample.appends / seconds, 1),
        round(sample.events / seconds, 1),
        round(sample.reads / seconds, 1),
        sample.append_p50_us / 1000 or None,
        sample.append_p99_us / 1000 or None,
        sample.read_p50_us / 1000 or None,
        sample.read_p99_us / 1000 or None,
        sample.stored_bytes or None,
        sample.disk_free_bytes or None,
    )
