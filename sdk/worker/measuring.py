"""Reads the state of a worker's stores and outboxes for its metrics, and writes nothing.

A database has no node that would notice a group without members, so a worker reports all groups there. On a
cluster it reports its own, which its grants cover.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import NamedTuple

from allsource.client import Client, ConsumerGroup, GroupState
from allsource.client.arguments import DescribeTimers
from allsource.client.blocking import BlockingConsumer, BlockingSchedule
from allsource.client.client import uses_database
from allsource.client.group_names import group_names
from allsource.cluster.protocol.requests import ClusterView
from allsource.outbox import Relay
from allsource.outbox.databases import database_of
from allsource.outbox.table import OutboxTable
from allsource.storage.model.errors import AllsourceError
from allsource.worker.relays import _InClientsLoop
from allsource.worker.targets import Job

_TIMEOUT_S = 60.0
_log = logging.getLogger("allsource.worker")


class Sample(NamedTuple):
    """A value of a gauge."""

    name: str
    labels: dict[str, str]
    value: float


Measure = Callable[[], Awaitable[list[Sample]]]


def measures_of(jobs: list[Job]) -> list[Measure]:
    """One for each client and each outbox of the jobs."""
    stores: dict[Client, _Store] = {}
    measures: list[Measure] = []
    for job in jobs:
        relay = job.value._relay if isinstance(job.value, _InClientsLoop) else job.value
        if isinstance(relay, Relay):
            measures.append(partial(_outbox_samples, relay))
            stores.setdefault(relay._client, _Store(relay._client, job))
        elif isinstance(client := job.store, Client):
            store = stores.setdefault(client, _Store(client, job))
            if job.consumer is not None:
                store.own_groups.add(job.name)
    return [partial(_or_nothing, each) for each in (*measures, *(s.measure for s in stores.values()))]


def schedule_samples(jobs: list[Job]) -> Iterator[Sample]:
    """The state of the running schedules. It needs no request, so an outage shows as a late schedule."""
    for job in jobs:
        if job.schedule is not None and (series := job.schedule._series) is not None:
            labels = {"schedule": job.schedule.name}
            yield Sample("schedule_next_due_timestamp_seconds", labels, series.next_due_s)
            yield Sample("schedule_ahead", labels, series.is_ahead)


async def _or_nothing(measure: Measure) -> list[Sample]:
    """Earlier values would hide an outage. Missing ones raise `AllsourceNoWorkerReports`."""
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            return await measure()
    except (AllsourceError, TimeoutError) as error:
        _log.warning("the metrics are incomplete: %s", str(error) or "a measurement has timed out")
        return []


class _Store:
    def __init__(self, client: Client, job: Job) -> None:
        self.own_groups: set[str] = set()
        self._client = client
        is_blocking = isinstance(job.value, BlockingConsumer | BlockingSchedule)
        self._thread = job.value._client._thread.connected() if is_blocking else None
        self._groups: dict[str, ConsumerGroup] = {}
        """Each remembers the parked events that it has counted."""

    def measure(self) -> Awaitable[list[Sample]]:
        reading = self._read()
        return reading if self._thread is None else self._thread.wait_async(reading)

    async def _read(self) -> list[Sample]:
        client, is_database = self._client, uses_database(self._client)
        view = await client.cluster()
        labels = {"cluster": view["cluster_id"], "store": "database" if is_database else "cluster"}
        samples = [Sample("worker_info", labels, 1)]
        if is_database:
            timers = await client._fetch(DescribeTimers(), ClusterView)
            samples.append(Sample("timers_late_seconds", labels, timers.value["late_ms"] / 1000))
            samples.append(Sample("retention_suspended", labels, await client.is_retention_suspended()))
        names = await group_names(client) if is_database else sorted(self.own_groups)
        self._groups = {name: self._groups.get(name) or client.group(name) for name in names}
        for name, group in self._groups.items():
            samples += _group_samples(await group.state(), {**labels, "group": name})
        return samples


def _group_samples(state: GroupState, labels: dict[str, str]) -> Iterator[Sample]:
    retry_age_s = time.time() - state.retries[0].since.timestamp() if state.retries else 0.0
    yield Sample("group_members", labels, len(state.members))
    yield Sample("group_events_behind", labels, state.lag)
    yield Sample("group_parked_events", labels, state.parked)
    yield Sample("group_retry_age_seconds", labels, max(0.0, retry_age_s))
    if state.oldest_unhandled_age_s is not None:
        yield Sample("group_oldest_unhandled_age_seconds", labels, state.oldest_unhandled_age_s)


async def _outbox_samples(relay: Relay) -> list[Sample]:
    database = database_of(relay._url)  # a long count on the relay's connection would cost it the lease
    try:
        outbox, rows, held, age_s = await OutboxTable(database).backlog()
    finally:
        await database.close()
    values = {"outbox_rows": rows, "outbox_held_rows": held, "outbox_oldest_age_seconds": age_s}
    return [Sample(name, {"outbox": outbox or "new"}, value) for name, value in values.items()]
