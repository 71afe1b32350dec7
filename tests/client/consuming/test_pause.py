"""When `pause` has returned, no running member starts another event. It waits for a member that does not
respond only as long as the group would, and then says so."""

import asyncio
import sqlite3
import threading
from contextlib import closing
from unittest import mock

import pytest

from allsource.client import Backoff, NewEvent, Park, SqliteTable
from allsource.client.consuming import consumer
from allsource.client.read_models import transaction
from allsource.client.read_models.blocking_tables import TableThreads
from allsource.cluster.consumer_groups import coordinator
from allsource.common.groups import pause_wait
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import stream_of_group
from tests.client.consuming.members import caught_up, running, until_state
from tests.support import nodes
from tests.support.databases import InThread
from tests.support.server_fixtures import node_or_database
from tests.support.stores import embedded_in_ci  # noqa: F401
from tests.waiting import DEADLINE_S, until

STREAMS = list({partition_of(f"s-{number}", 2): f"s-{number}" for number in range(9)}.values())
"""One in each partition."""


@pytest.fixture(autouse=True)
def _short_timers(monkeypatch):
    """A pause that waits for a session to end fails at the test's deadline."""
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 100_000)
    monkeypatch.setattr(coordinator, "SESSION_US", int(10 * DEADLINE_S * 1e6))


store = node_or_database(partitions=2)


@pytest.fixture
async def client(store):
    async with store.client(timeout_s=DEADLINE_S) as client:
        yield client


@pytest.fixture
def table():
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as connection:
        yield SqliteTable(connection)


async def fill(client, stream, count):
    await client.append(stream, [NewEvent.json("T", number) for number in range(count)])


async def pause(client):
    async with asyncio.timeout(DEADLINE_S):
        return await client.group("g").pause()


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("kind", ["consumer", "read_model"])
async def test_no_event_starts_after_a_pause_that_does_not_wait_for_a_call(
    client, table, monkeypatch, kind, ordered
):
    monkeypatch.setattr(transaction, "CALLS_S", DEADLINE_S)
    started, may_end = [], asyncio.Event()

    async def handle(event, *_):
        started.append(event.json())
        await may_end.wait()

    if kind == "read_model":
        member = client.read_model("g", prefix="s-", table=table, ordered=ordered)(handle)
    else:
        concurrency = 1 if ordered else 4
        member = client.consumer("g", prefix="s-", ordered=ordered, concurrency=concurrency)(handle)
    await fill(client, STREAMS[0], 3)
    async with running(member):
        await until(lambda: started == [0])
        assert await pause(client) == ()
        assert (await client.group("g").state()).members == (member.member,)
        may_end.set()
        await until_state(client, lambda state: not state.members)
        assert started == [0]
        await client.group("g").resume()
        await caught_up(client)
    assert started == [0, 1, 2]


async def test_a_blocking_call_that_waits_for_its_table_does_not_start(store, client, table, monkeypatch):
    submitted, started, outcomes, may_end = [], [], [], threading.Event()

    def handle(event, context):
        with table._sql_driver._connection:
            table.advance(context)
        if event.version > 1:
            started.append(event.stream)
            assert may_end.wait(DEADLINE_S)

    def noting(self, call):
        submitted.append(call)
        return call_handler(self, call)

    call_handler = TableThreads.call_handler
    monkeypatch.setattr(TableThreads, "call_handler", noting)
    with store.blocking_client() as blocking:
        member = blocking.consumer("g", prefix="s-", table=table)(handle)
        consumer.time_calls(member._consumer, lambda _, has_returned: outcomes.append(has_returned))
        run = asyncio.create_task(asyncio.to_thread(member.run))
        try:
            for stream in STREAMS:  # a claim needs the table too, so both must be complete
                await fill(client, stream, 1)
            await until(lambda: len(outcomes) == 2)
            await caught_up(client)
            submitted.clear()
            outcomes.clear()
            for stream in STREAMS:
                await fill(client, stream, 1)
            await until(lambda: len(submitted) == 2 and len(started) == 1)
            assert await asyncio.to_thread(blocking.group("g").pause) == ()
            may_end.set()
            await until_state(client, lambda state: not state.members)
            assert (len(started), outcomes) == (1, [True])
        finally:
            may_end.set()
            member.stop()
            await run


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_a_handler_that_pauses_its_own_group_does_not_wait(store, client, monkeypatch, is_blocking):
    monkeypatch.setattr(pause_wait.PauseWait, "run", None)
    results = []

    async def handle(event, context):
        results.append(await pause(client))

    await fill(client, STREAMS[0], 1)
    with store.blocking_client() as blocking:
        if is_blocking:
            declare = blocking.consumer("g", prefix="s-")
            member = InThread(declare(lambda *_: results.append(blocking.group("g").pause())))
        else:
            member = client.consumer("g", prefix="s-")(handle)
        async with running(member):
            await until_state(client, lambda state: state.paused and not state.members)
    assert results == [()]


async def test_a_task_that_outlives_its_handler_waits_for_the_pause(client):
    tasks, may_pause = [], asyncio.Event()

    async def pause_later():
        await may_pause.wait()
        await pause(client)

    @client.consumer("g", prefix="s-")
    async def member(event, context):
        tasks.append(asyncio.create_task(pause_later()))

    await fill(client, STREAMS[0], 1)
    async with running(member):
        await caught_up(client)
        with mock.patch.object(pause_wait.PauseWait, "run") as run:
            may_pause.set()
            await tasks[0]
    assert run.await_count == 1


@pytest.mark.parametrize("error", [Park, ValueError])
async def test_a_call_that_is_in_progress_during_a_pause_can_park_its_event(client, error):
    started, may_end = asyncio.Event(), asyncio.Event()

    @client.consumer("g", prefix="s-", poison="park", retry=Backoff(1))
    async def member(event, context):
        started.set()
        await may_end.wait()
        raise error("the receiver is down")

    await fill(client, STREAMS[0], 1)
    async with running(member):
        await started.wait()
        await pause(client)
        may_end.set()
        await until_state(client, lambda state: not state.members)
    assert [each.stream for each in await client.group("g").parked()] == STREAMS[:1]


async def test_a_pause_waits_for_no_member_that_has_left_or_never_existed(client):
    assert await pause(client) == ()
    await client.group("g").resume()

    @client.consumer("g")
    async def member(event, context): ...

    async with running(member):
        await caught_up(client)
    assert await pause(client) == ()


async def test_a_pause_names_a_member_that_does_not_respond(client, monkeypatch, caplog):
    assert (await client._beat("g", "silent")).partitions
    pausing = asyncio.create_task(pause(client))
    await until_state(client, lambda state: state.paused)
    assert not pausing.done()
    pausing.cancel()
    monkeypatch.setattr(coordinator, "SESSION_US", 300_000)
    await client._beat("g", "silent", (0, 1))
    assert await pause(client) == ("silent",)
    assert "have not confirmed it: silent" in caplog.text


@pytest.mark.long
async def test_a_new_coordinator_waits_for_members_that_it_does_not_know_yet(tmp_path, monkeypatch):
    monkeypatch.setattr(coordinator, "SETTLING_US", coordinator.SESSION_US)
    async with nodes.running(tmp_path, 3) as cluster, cluster.client() as client:
        held = (await client._beat("g", "member")).partitions
        await client.group("g").resume()
        own = partition_of(stream_of_group("g"), len(held))
        await cluster.stop(*[name for name, node in cluster.running.items() if leads(node, own)])
        pausing = asyncio.create_task(pause(client))
        await until_state(client, lambda state: state.paused)
        assert (await client._beat("g", "member", held)).paused
        await client._beat("g", "member", held, leaves=True)
        assert not pausing.done()
        assert (await client._beat("g")).is_settling
        await client.group("g").resume()
        assert await pausing == ()


def leads(node, partition):
    return node.parts.participation.member.core.is_leader(partition)
