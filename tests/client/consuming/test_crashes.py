"""A crash counts only against the event that caused it."""

import asyncio
import sqlite3
import threading
from contextlib import suppress

import pytest

from allsource.client import Backoff, HandlerFailed, NewEvent, SqliteTable
from allsource.client.consuming import attempts, consumer
from allsource.client.consuming.isolation import Isolation
from allsource.client.consuming.partition_worker import PartitionWorker
from allsource.client.consuming.retry import RetryAbandoned
from tests.waiting import until

pytestmark = pytest.mark.long

HEALTHY = {f"job-{number}" for number in range(12)}


@pytest.fixture
async def client(new_store, monkeypatch):
    async def nothing(self):
        """A killed process saves nothing."""

    monkeypatch.setattr(PartitionWorker, "_save_final_position", nothing)
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    with new_store(partitions=4) as node:
        async with node.client(timeout_s=60) as client:
            yield client


class Process:
    """Runs consumers, and restarts all of them whenever a handler calls `crash`."""

    def __init__(self):
        self.crashes = 0
        self._alive = []

    async def crash(self):
        self.crashes += 1
        self._cancel()
        await asyncio.Event().wait()

    def _cancel(self):
        while self._alive:
            self._alive.pop().cancel()

    async def run(self, consumers, is_done):
        async with asyncio.timeout(60):
            while True:
                tasks = [asyncio.create_task(one.run()) for one in consumers]
                self._alive = list(tasks)
                try:
                    while not any(task.done() for task in tasks):
                        if await is_done():
                            return
                        await asyncio.wait(tasks, timeout=0.02)
                finally:
                    self._cancel()
                    await asyncio.wait(tasks)
                for task in tasks:
                    with suppress(asyncio.CancelledError):
                        task.result()


async def fill(client, *streams):
    for stream in streams:
        await client.append(stream, NewEvent.json("T"))


def handler(process, handled, advance=lambda context: None):
    async def handle(events, context):
        streams = [event.stream for event in (events if isinstance(events, list) else [events])]
        if "job-bad" in streams:
            await asyncio.sleep(0.01)
            await process.crash()
        await asyncio.sleep(0.04)
        advance(context)
        handled.update(streams)

    return handle


@pytest.mark.parametrize("alone_s", [30, 0])
@pytest.mark.parametrize("options", [{}, {"concurrency": 8}, {"batch": 50}], ids=str)
async def test_only_the_event_that_crashes_is_parked(client, monkeypatch, options, alone_s):
    monkeypatch.setattr(attempts, "ALONE_S", alone_s)
    process, handled, group = Process(), set(), client.group("g")
    await fill(client, *sorted(HEALTHY)[:6], "job-bad", *sorted(HEALTHY)[6:])
    member = client.consumer("g", retry=Backoff(1), poison="park", **options)(handler(process, handled))

    async def is_done():
        return handled >= HEALTHY and await group.parked()

    await process.run([member], is_done)
    assert [(one.stream, one.attempts) for one in await group.parked()] == [("job-bad", 1)]


async def test_only_the_event_that_crashes_is_named(client):
    process = Process()
    await fill(client, "job-bad", *sorted(HEALTHY))
    member = client.consumer("g", retry=Backoff(2), concurrency=4)(handler(process, set()))
    for _ in range(2):  # a run after the failure calls the handler again
        process.crashes = 0
        with pytest.raises(HandlerFailed) as failed:
            await process.run([member], lambda: asyncio.sleep(0))
        assert failed.value.details["stream"] == "job-bad"
        assert process.crashes >= 2
    assert [one.stream for one in (await client.group("g").state()).failures] == ["job-bad"]


async def test_another_group_in_the_same_process_is_not_blamed(client):
    process, handled = Process(), set()
    await fill(client, "job-bad", *sorted(HEALTHY))
    options = {"retry": Backoff(1), "poison": "park"}
    guilty = client.consumer("g", prefix="job-bad", **options)(handler(process, set()))
    other = client.consumer("other", prefix="job-1", **options)(handler(process, handled))

    async def is_done():
        return len(handled) == 3 and await client.group("g").parked()

    await process.run([guilty, other], is_done)
    assert await client.group("other").parked() == []


async def test_a_replay_that_crashes_interrupts_no_other_replay(client):
    process, handled, group = Process(), set(), client.group("g")
    await fill(client, "job-bad", *sorted(HEALTHY))
    handle, is_broken = handler(process, handled), True

    @client.consumer("g", retry=Backoff(1), poison="park")
    async def member(event, context):
        if is_broken and event.stream != "job-bad":
            raise ValueError("not today")
        await handle(event, context)

    async def all_are_parked():
        return len(await group.parked()) == len(HEALTHY) + 1

    async def all_are_handled():
        return handled == HEALTHY

    await process.run([member], all_are_parked)
    is_broken = False
    await group.replay()
    await process.run([member], all_are_handled)
    assert "job-bad" in [one.stream for one in await group.parked()]


async def test_a_kill_from_outside_parks_nothing(client):
    process, handled = Process(), set()
    await fill(client, *sorted(HEALTHY))

    @client.consumer("g", retry=Backoff(1), poison="park", concurrency=4)
    async def handle(event, context):
        await asyncio.sleep(0.02)
        if not process.crashes:
            await process.crash()
        handled.add(event.stream)

    async def is_done():
        return handled == HEALTHY

    await process.run([handle], is_done)
    assert await client.group("g").parked() == []


async def test_with_a_table_a_crashing_event_after_filtered_ones_is_parked(client):
    process, handled, db = Process(), set(), sqlite3.connect(":memory:")
    table = SqliteTable(db)

    def advance(context):
        with db:
            table.advance(context)

    await client.append("job-bad", NewEvent.json("Ignored"))
    await fill(client, "job-bad", *sorted(HEALTHY))
    make = client.consumer("g", types=["T"], retry=Backoff(2), poison="park", table=table)

    async def is_done():
        return handled == HEALTHY and await client.group("g").parked()

    await process.run([make(handler(process, handled, advance))], is_done)
    assert [one.stream for one in await client.group("g").parked()] == ["job-bad"]
    db.close()


async def test_a_call_runs_alone_across_event_loops_and_its_wait_can_be_ended():
    isolation, never, given_up = Isolation(), asyncio.Event(), asyncio.Event()
    started = threading.Event()

    async def elsewhere():
        isolation.release(await isolation.acquire(asyncio.Event(), is_alone=False))
        started.set()

    alone = await isolation.acquire(never, is_alone=True)
    thread = asyncio.create_task(asyncio.to_thread(asyncio.run, elsewhere()))
    await until(lambda: isolation._waiting)
    given_up.set()
    with pytest.raises(RetryAbandoned):
        await isolation.acquire(given_up, is_alone=True)
    assert not started.is_set()
    isolation.release(alone)
    await thread
    assert started.is_set()
