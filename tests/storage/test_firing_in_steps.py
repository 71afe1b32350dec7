"""Timers that are due together fire over many loop iterations, in a repository and on a node."""

import asyncio
from collections import Counter
from contextlib import contextmanager
from unittest import mock

import pytest

from allsource import open_repository
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.queries import append_request
from allsource.storage.model.timer_rules.timed_append import DueStream
from tests.node.members import Cluster, streams_in, until
from tests.storage.timer_contract import NOW, after_firing, timer

pytestmark = pytest.mark.long

PER_STREAM = 130
AT_ONCE = 2 * PER_STREAM
"""A page ends with the stream that takes it to 256 timers."""


@contextmanager
def firings_by_iteration():
    """Counts the timers whose firings are built in each iteration of the running loop."""
    counts, iteration, firing = Counter(), 0, DueStream.firing

    def counted(stream, now_us, limits):
        request = firing(stream, now_us, limits)
        counts[iteration] += len(request.parts)
        return request

    async def tick():
        nonlocal iteration
        while True:
            iteration += 1
            await asyncio.sleep(0)

    ticking = asyncio.create_task(tick())
    try:
        with mock.patch.object(DueStream, "firing", counted):
            yield counts
    finally:
        ticking.cancel()


def due_now():
    return [timer(f"t{number}", NOW) for number in range(PER_STREAM)]


@pytest.mark.parametrize("backend", ["rocksdb", pytest.param("postgres", marks=pytest.mark.postgres)])
async def test_a_repository_fires_few_timers_in_one_iteration(backend, request, tmp_path):
    address = request.getfixturevalue("postgres_url") if backend == "postgres" else f"rocksdb://{tmp_path}"
    streams = [f"{{a}}-{number}" for number in range(7)]
    async with open_repository(address) as events:
        with firings_by_iteration() as counts:
            timers = due_now()
            await events.append_many([StreamAppend(stream, [], timers=timers) for stream in streams])
            for stream in streams:
                assert len(await after_firing(events, stream)) == PER_STREAM
    assert max(counts.values()) == AT_ONCE


async def test_a_node_fires_few_timers_in_one_iteration_for_all_its_partitions():
    async with Cluster(1) as cluster:
        partitions, firing = range(cluster.settings.partitions), cluster.members["n1"].tasks.timers
        assert len(partitions) > 1
        with mock.patch.object(firing, "_earliest_us", return_value=0):  # nothing fires before all are set
            for stream in [stream for partition in partitions for stream in streams_in(partition, 3)]:
                asked = append_request(
                    "appends", [StreamAppend(stream, [], timers=due_now())], compress=False
                )
                await cluster.ask("n1", asked, timeout_ms=60_000)
        with firings_by_iteration() as counts:
            await until(lambda: firing.fired == 3 * len(partitions) * PER_STREAM)
    assert max(counts.values()) == AT_ONCE
