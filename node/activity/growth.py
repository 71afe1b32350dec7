"""How fast a node's replicas grow, from their sizes during the last minutes.

Free space would be a poor measure, because copies, drops and compactions change it by more than appends do.
So a replica counts only between two samples in which it was complete, and while the node still has it. The
window is divided into thirds, and the median of their rates ignores one step in either direction, such as
a scavenge or a new measurement of a replica.
"""

from collections import deque
from collections.abc import Mapping
from itertools import pairwise
from statistics import median
from typing import NamedTuple

WINDOW_S = 15 * 60
SAMPLE_EVERY_S = 10
_PARTS = 3


class _Sample(NamedTuple):
    at_s: float
    sizes: Mapping[int, int]


class Growth:
    """The recent growth of one node."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque(maxlen=round(WINDOW_S / SAMPLE_EVERY_S) + 1)
        self.bytes_per_s = 0
        """0 if the replicas do not grow, or if it is too early to say."""

    def record(self, sizes: Mapping[int, int], now_s: float) -> None:
        """`sizes` has, by partition, the bytes of the replicas that vote and have caught up."""
        samples = self._samples
        if samples and now_s - samples[-1].at_s < SAMPLE_EVERY_S:
            return
        samples.append(_Sample(now_s, sizes))
        if len(samples) > _PARTS:
            ends = [samples[(len(samples) - 1) * part // _PARTS] for part in range(_PARTS + 1)]
            rates = [
                sum(new.sizes[p] - old.sizes[p] for p in sizes if p in old.sizes and p in new.sizes)
                / (new.at_s - old.at_s)
                for old, new in pairwise(ends)
            ]
            self.bytes_per_s = max(0, round(median(rates)))
