"""A worker's `/metrics`. A metric that nodes have too has the same name, so the same alerts serve both.

Only a scrape starts a measurement, so a worker that nobody scrapes puts no load on its store.
"""

import asyncio
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from itertools import accumulate, chain

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from allsource.client.consuming.consumer import time_calls
from allsource.worker.measuring import Measure, Sample, measures_of, schedule_samples
from allsource.worker.targets import Job

REFRESH_S = 10.0
"""The shortest pause between two measurements. After a long one, it is `_PAUSE_FACTOR` times as long."""
_PAUSE_FACTOR, _PAUSE_MAX_S = 9, 60.0
_WAIT_S = 2.0
"""After this time, a scrape gets the previous measurement."""
_BOUNDS_S = (
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    30.0,
    60.0,
    300.0,
)

GAUGES = {
    "worker_info": "1 while the process can read its store.",
    "group_members": "Members of the group that hold partitions.",
    "group_events_behind": "The lag of the group, in events.",
    "group_oldest_unhandled_age_seconds": "The age of the group's oldest unhandled event, or 0.",
    "group_parked_events": "The parked events of the group.",
    "group_retry_age_seconds": "How long the group's longest retry has been failing, or 0.",
    "timers_late_seconds": "On a database: for how long the first overdue timer has waited, or 0.",
    "retention_suspended": "On a database: 1 while a restore has suspended retention and timers.",
    "outbox_rows": "With a relay: the rows in the outbox.",
    "outbox_held_rows": "With a relay: the rows that the store has rejected.",
    "outbox_oldest_age_seconds": "With a relay: the age of the oldest row, or 0.",
    "schedule_next_due_timestamp_seconds": "The schedule's first due time without an event, in Unix time.",
    "schedule_ahead": "1 while the schedule waits because the store's clock was ahead.",
}


class _Calls:
    """The calls of one consumer. The library's own histogram would write into the application's
    `PROMETHEUS_MULTIPROC_DIR`."""

    def __init__(self) -> None:
        self.buckets = [0] * (len(_BOUNDS_S) + 1)
        self.outcomes = {"success": 0, "failure": 0}
        self.total_s = 0.0

    def record(self, seconds: float, has_returned: bool) -> None:
        self.buckets[bisect_left(_BOUNDS_S, seconds)] += 1
        self.outcomes["success" if has_returned else "failure"] += 1
        self.total_s += seconds


class WorkerMetrics(Collector):
    """The metrics of one process."""

    def __init__(self) -> None:
        self._calls: dict[str, list[_Calls]] = defaultdict(list)
        self._jobs: list[Job] = []
        self._measures: list[Measure] = []
        self._samples: list[Sample] = []
        self._task: asyncio.Task[None] | None = None
        self._refresh_at = 0.0

    def watch(self, jobs: list[Job]) -> None:
        """Call this before the jobs run."""
        self._jobs, self._measures = jobs, measures_of(jobs)
        for job in jobs:
            if job.consumer is not None:
                self._calls[job.name].append(calls := _Calls())
                time_calls(job.consumer, calls.record)

    async def close(self) -> None:
        """Stop measuring. Call this before the clients close."""
        self._measures = []
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def page(self) -> bytes:
        """The response to a scrape."""
        is_idle = self._task is None or self._task.done()
        if self._measures and is_idle and time.monotonic() >= self._refresh_at:
            self._task = asyncio.create_task(self._refresh())
            await asyncio.wait([self._task], timeout=_WAIT_S)
        registry = CollectorRegistry(auto_describe=False)
        ProcessCollector(registry=registry)
        registry.register(self)
        return generate_latest(registry)

    async def _refresh(self) -> None:
        began = time.monotonic()
        self._samples = list(chain(*await asyncio.gather(*[measure() for measure in self._measures])))
        now = time.monotonic()
        self._refresh_at = now + max(REFRESH_S, min(_PAUSE_MAX_S, _PAUSE_FACTOR * (now - began)))

    def collect(self) -> Iterator[Metric]:
        """The metric families that have samples."""
        return (each for each in self.families() if each.samples)

    def families(self) -> Iterator[Metric]:
        """All metric families."""
        gauges = {name: Metric(f"allsource_{name}", text, "gauge") for name, text in GAUGES.items()}
        samples = chain(self._samples, schedule_samples(self._jobs))
        # Two clients can have the same store.
        distinct = {(each.name, *each.labels.values()): each for each in samples}
        for name, labels, value in distinct.values():
            gauges[name].add_sample(gauges[name].name, labels, value)
        yield from gauges.values()
        attempts = CounterMetricFamily(
            "allsource_handler_attempts",
            "Calls of the group's handler in this process, by outcome: success or failure.",
            labels=["group", "outcome"],
        )
        durations = HistogramMetricFamily(
            "allsource_handler_duration_seconds", "The duration of a handler's call.", labels=["group"]
        )
        for group, calls in self._calls.items():
            for outcome in calls[0].outcomes:
                attempts.add_metric([group, outcome], sum(each.outcomes[outcome] for each in calls))
            counts = accumulate(map(sum, zip(*[each.buckets for each in calls], strict=True)))
            buckets = list(zip([*map(str, _BOUNDS_S), "+Inf"], counts, strict=True))
            durations.add_metric([group], buckets, sum(each.total_s for each in calls))
        yield from (attempts, durations)
