"""`running`: a worker's jobs inside an application's process."""

import asyncio
import signal
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing

import pytest

from allsource import (
    BlockingClient,
    Client,
    DiskFull,
    HandlerFailed,
    InvalidRequest,
    NewEvent,
    SqliteTable,
    Unavailable,
)
from allsource.client import Backoff
from allsource.testing.store import MemoryStore
from allsource.worker import running

WAIT_S = 60


@pytest.fixture
def store():
    with MemoryStore(partitions=2) as store:
        yield store


async def test_the_end_of_the_block_finishes_the_work_in_progress(store):
    client, has_begun, may_end, handled = store.client(), asyncio.Event(), asyncio.Event(), []

    @client.consumer("g")
    async def handle(event, context):
        has_begun.set()
        await may_end.wait()
        handled.append(event.type)

    async with running(handle) as workers:
        await client.append("s", NewEvent.json("T"))
        await has_begun.wait()
        assert workers.problems() == []
        asyncio.get_running_loop().call_later(0.01, may_end.set)
    assert handled == ["T"]
    async with store.client() as other:
        state = await other.group("g").state()
    assert (state.lag, len(state.members)) == (0, 0)


async def test_work_that_outlasts_the_timeout_is_repeated_at_the_next_start(store, caplog):
    calls = asyncio.Queue()

    def consumer(*, hangs):
        @(client := store.client()).consumer("g")
        async def handle(event, context):
            calls.put_nowait(event.type)
            if hangs:
                await asyncio.Event().wait()

        return client, handle

    client, handle = consumer(hangs=True)
    async with running(handle, stop_timeout_s=0.01):
        await client.append("s", NewEvent.json("T"))
        assert await calls.get() == "T"
    assert "cancelling the work in progress of g" in caplog.text
    async with asyncio.timeout(WAIT_S), running(consumer(hangs=False)[1]):
        assert await calls.get() == "T"


async def test_a_failed_job_is_reported_while_the_others_go_on(store):
    client, handled = store.client(), asyncio.Queue()

    @client.consumer("broken", retry=Backoff(attempts=1))
    async def broken(event, context):
        raise ValueError

    @client.consumer("sound")
    async def sound(event, context):
        handled.put_nowait(event.type)

    async def application():
        async with running([broken, sound]) as workers:
            await client.append("s", NewEvent.json("A"))
            await workers._has_ended.wait()
            assert workers.problems() == ["broken has failed"]
            await client.append("s", NewEvent.json("B"))
            assert [await handled.get(), await handled.get()] == ["A", "B"]

    with pytest.raises(HandlerFailed):
        await application()


def test_a_plain_block_leaves_a_blocking_client_connected():
    client, handled = BlockingClient("memory://plain"), threading.Event()

    @client.consumer("g")
    def handle(event, context):
        handled.set()

    before = signal.getsignal(signal.SIGTERM)
    with running(handle) as workers:
        client.append("s", NewEvent.json("T"))
        assert handled.wait(WAIT_S)
        assert workers.problems() == []
    assert signal.getsignal(signal.SIGTERM) == before
    assert client.group("g").state().lag == 0
    client.close()


PROGRAM = """
import os, signal, time
from allsource import BlockingClient, NewEvent
from allsource.worker import running

client = BlockingClient("memory://")

@client.consumer("g")
def handle(event, context):
    os.kill(os.getpid(), signal.SIGTERM)
    while signal.getsignal(signal.SIGTERM) != signal.SIG_IGN:
        time.sleep(0.01)
    print("finished")

with running(handle) as workers:
    client.append("s", NewEvent.json("T"))
    workers.wait()
"""


def test_sigterm_ends_a_plain_block_gracefully():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    assert (done.returncode, done.stdout, done.stderr) == (128 + signal.SIGTERM, "finished\n", "")


@pytest.mark.parametrize("target", [[], Client("memory://")])
async def test_a_wrong_target_is_refused(target):
    with pytest.raises(InvalidRequest):
        async with running(target):
            pass


async def test_a_group_that_starts_at_the_end_gets_the_first_event_of_the_block(store):
    client, handled = store.client(), asyncio.Queue()

    @client.consumer("g", start="end")
    async def handle(event, context):
        handled.put_nowait(event.version)

    async with asyncio.timeout(WAIT_S), running(handle):
        await client.append("s", NewEvent.json("T"))
        assert await handled.get() == 1


def test_a_connection_that_is_bound_to_the_callers_thread_is_refused_at_once(store):
    with closing(sqlite3.connect(":memory:")) as database:

        @store.client().read_model("g", table=SqliteTable(database))
        async def handle(event, connection):
            pass

        with pytest.raises(InvalidRequest, match="check_same_thread"), running(handle):
            pass


async def refuse_append(*_):
    raise DiskFull("the disk is full")


async def test_the_block_does_not_begin_if_a_new_group_would_miss_its_events(store, monkeypatch):
    @store.client().consumer("g", start="end")
    async def handle(event, context):
        pass

    monkeypatch.setattr("allsource.worker.in_process.START_S", 0.01)
    monkeypatch.setattr("allsource.embedded.service.EmbeddedService._append", refuse_append)
    with pytest.raises(Unavailable, match="has not recorded the start of g"):
        async with asyncio.timeout(WAIT_S), running(handle, stop_timeout_s=0.01):
            pytest.fail("the block has begun")


async def test_the_block_of_an_existing_group_begins_on_a_full_disk(store, monkeypatch):
    def consumer_of(client):
        @client.consumer("g", start="end")
        async def handle(event, context):
            handled.set()

        return handle

    handled = asyncio.Event()
    async with asyncio.timeout(WAIT_S), store.client() as client:
        async with running(consumer_of(client)):
            await client.append("s", NewEvent.json("T"))
            await handled.wait()

        monkeypatch.setattr("allsource.worker.in_process.START_S", WAIT_S)
        monkeypatch.setattr("allsource.embedded.service.EmbeddedService._append", refuse_append)
        async with running(consumer_of(client), stop_timeout_s=0.01):
            assert [event.type async for event in client.stream("s")] == ["T"]
