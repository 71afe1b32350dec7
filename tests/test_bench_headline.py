"""`scripts/bench.py headline`: what a row counts, and its verdict."""

import asyncio
import time

import pytest

from allsource.cli.bench.events import Events
from scripts.benchmarks import headline


@pytest.mark.parametrize(
    ("rate", "latencies", "expected"),
    [
        (1e6, [400e-6] * 99 + [1.0], "both"),
        (1e6, [400e-6] * 98 + [1.0] * 2, "rate"),
        (1e6, [], "rate"),
        (999_999, [400e-6], "p99"),
        (999_999, [500e-6], "neither"),
    ],
)
def test_the_verdict_needs_the_rate_and_measured_queries(rate, latencies, expected):
    assert headline.verdict(rate, latencies) == expected


async def test_only_queries_that_start_during_the_ingest_count():
    queries, stored = [(time.monotonic(), 1.0)], []

    async def append(stream, events):
        queries.append((time.monotonic(), 2.0))
        stored.append(events)
        await asyncio.sleep(0.001)

    async def stop():
        return [*queries, (time.monotonic(), 3.0)]

    _, latencies = await headline.ingest(headline.Store(append, stop, 1), list, [[1], [2], [3]], 2, 300)
    assert sorted(stored) == [[1], [2], [3]]
    assert latencies == [2.0] * 3


def test_batches_hold_the_same_events_as_lists():
    by_rows, by_columns = Events(bodies=7), Events(bodies=7)
    for count in (3, 4, 20, 1):
        batch = by_columns.batch(count)
        assert [(one.type, one.data) for one in by_rows.some(count)] == [
            *zip(batch.types, batch.data, strict=True)
        ]
        assert by_rows.body() == by_columns.body()
