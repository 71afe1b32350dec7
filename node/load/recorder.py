"""Measures this node's event loop, disk and links over the last minute, and drives its sampler.

Its own timer also runs before the node has joined. The lateness of that timer is the loop's delay.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from itertools import accumulate
from operator import sub
from typing import Any, NamedTuple

from allsource.cluster.transport.server import worked_us
from allsource.node.activity.recorder import ActivityRecorder
from allsource.node.activity.traffic import quantile_us
from allsource.node.load.report import ClusterLoad, NodeLoad
from allsource.node.load.sampler import WINDOW_US, RequestSampler
from allsource.node.observe.histogram import Histogram
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.metrics import COMMIT, FSYNC

PERIOD_US = 1_000_000
_TOTALS_US = 5_000_000
"""How often the histograms are copied."""
_HANGS_US = 1_000_000


class _Totals(NamedTuple):
    at: int
    worked_us: int
    syncs: Sequence[int]
    commits: Sequence[int]


class LoadRecorder:
    """`activity` returns None until the node has joined. `describe` returns its view of the cluster."""

    def __init__(
        self,
        partitions: int,
        instruments: Instruments,
        activity: Callable[[], ActivityRecorder | None],
        describe: Callable[[], dict[str, Any]],
        now_us: Callable[[], int],
    ) -> None:
        self.sampler = RequestSampler(partitions, now_us)
        self.describe = describe
        self._instruments = instruments
        self._activity = activity
        self._now_us = now_us
        self._totals: deque[_Totals] = deque(maxlen=WINDOW_US // _TOTALS_US)
        self._delays_us: deque[int] = deque(maxlen=WINDOW_US // PERIOD_US)
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start the timer."""
        self._tick(self._now_us())

    def stop(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()

    def _tick(self, due_us: int) -> None:
        now = self._now_us()
        self._timer = asyncio.get_running_loop().call_later(PERIOD_US / 1e6, self._tick, now + PERIOD_US)
        self._delays_us.append(max(0, now - due_us))
        self.sampler.begin_period()
        if not self._totals or now - self._totals[-1].at >= _TOTALS_US - PERIOD_US // 2:
            self._totals.append(self._read_totals())

    def _read_totals(self) -> _Totals:
        histograms, empty = self._instruments.snapshot().histograms, Histogram()
        syncs, commits = (histograms.get(name, empty).counts() for name in (FSYNC, COMMIT))
        return _Totals(self._now_us(), worked_us(), syncs, commits)

    def report(self, node_id: str) -> ClusterLoad:
        """This node's report, after `start`."""
        first, recent, now = self._totals[0], list(self._totals)[-2:][0], self._read_totals()
        # A disk that has just become slow completes too few syncs to move the quantiles of a minute.
        sync_now_ms, round_trips_us = _quantile_ms(recent.syncs, now.syncs, 0.5), {}
        if (activity := self._activity()) is not None:
            round_trips_us = activity.round_trips_us()
            if (running_us := activity.sync_running_us()) > _HANGS_US:
                sync_now_ms = max(sync_now_ms or 0, running_us / 1000)
        node = NodeLoad(
            node_id,
            loop_load=round(
                min(1, (now.worked_us - first.worked_us) / max(PERIOD_US, now.at - first.at)), 3
            ),
            loop_delay_ms=sum(self._delays_us) // len(self._delays_us) / 1000,
            sync_p50_ms=_quantile_ms(first.syncs, now.syncs, 0.5),
            sync_p99_ms=_quantile_ms(first.syncs, now.syncs, 0.99),
            sync_now_ms=sync_now_ms,
            commit_p99_ms=_quantile_ms(first.commits, now.commits, 0.99),
            round_trips_ms={peer: us / 1000 for peer, us in sorted(round_trips_us.items()) if us},
        )
        return self.sampler.report(node)


def _quantile_ms(before: Sequence[int], after: Sequence[int], q: float) -> float | None:
    return quantile_us(list(accumulate(map(sub, after, before, strict=False))), q) / 1000 or None
