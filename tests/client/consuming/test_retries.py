"""`Park` and `RetryAfter`, and the retry that a successor continues."""

import asyncio
import sqlite3
import threading
import time
from contextlib import closing, suppress

import pytest

from allsource.client import (
    Backoff,
    EventNotHandled,
    HandlerFailed,
    InvalidRequest,
    NewEvent,
    Park,
    RetryAfter,
    SqliteTable,
)
from allsource.storage.model.deletion.stored_errors import REMOVED
from allsource.storage.model.stream_names.groups import mark_of_group
from tests.client.consuming.members import running, until_state
from tests.support.consumers import until_parked
from tests.support.server_fixtures import node_or_database
from tests.waiting import DEADLINE_S, until

HOURLY = Backoff(3, 3600, 3600)
QUICK = Backoff(3, 0.001, 0.001)


node = node_or_database(partitions=2, beat_s=0.05, settling_us=50_000, quiet_s=0.02)


def failing(client, calls, *errors, **options):
    """A member that records its attempts in `calls`. Attempt n raises error n, or else the last."""

    @client.consumer("g", **options)
    async def handle(event, context):
        calls.append(context.attempt)
        raise errors[min(context.attempt, len(errors)) - 1]

    return handle


async def until_retrying(client, attempt):
    state = await until_state(client, lambda state: [one.attempt for one in state.retries] == [attempt])
    return state.retries[0]


async def leave_a_retry(client, **options):
    """A member stops after two attempts, and has asked for an hour's delay."""
    stored, calls = await client.append("a", NewEvent.json("T")), []
    async with running(failing(client, calls, RetryAfter(0), RetryAfter(3600), retry=HOURLY, **options)):
        await until(lambda: calls == [1, 2])
    return stored


async def test_the_failure_of_a_task_group_is_an_attempt_like_any_other(client):
    async def fail():
        raise ValueError

    @client.consumer("g", retry=QUICK, poison="park")
    async def handle(event, context):
        calls.append(context.attempt)
        with suppress(*[ExceptionGroup] * (context.attempt == 2)):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(fail())
        async with asyncio.timeout(0):
            await asyncio.Event().wait()

    calls = []
    await client.append("a", NewEvent.json("T"))
    async with running(handle):
        await until_parked(client, 1)
    assert calls == [1, 2, 3]


@pytest.mark.parametrize("options", [{}, {"poison": "park"}, {"ordered": True}, {"concurrency": 2}])
async def test_park_needs_one_attempt_whatever_the_poison_is(client, options):
    await client.append("a", [NewEvent.json("T"), NewEvent.json("T")])
    calls = []
    async with running(failing(client, calls, Park("status 410"), retry=HOURLY, **options)):
        first, second = await until_parked(client, 1, 2)
        assert (first.error, first.attempts, second.attempts) == ("status 410", 1, 0)
        await client.group("g").replay()
        with pytest.raises(EventNotHandled):
            await client.group("g").caught_up()
    assert calls == [1, 1]


async def test_park_in_a_batch_with_a_table_parks_only_its_event(client):
    with closing(sqlite3.connect(":memory:")) as db:
        table, refused = SqliteTable(db), {"{t}b"}
        db.execute("CREATE TABLE seen (stream)")

        @client.consumer("g", batch=10, table=table, retry=HOURLY)
        async def handle(events, context):
            with db:
                table.advance(context)
                for event in events:
                    db.execute("INSERT INTO seen VALUES (?)", [event.stream])
                    if event.stream in refused:
                        raise Park(f"no account {event.json()}")

        for name in "abc":
            await client.append(f"{{t}}{name}", NewEvent.json("T", "ada@example.com"))
        async with running(handle):
            with pytest.raises(EventNotHandled, match=r"no account ada@example"):
                await client.group("g").caught_up()
            refused.clear()
            await client.group("g").replay()
            await client.group("g").caught_up()
        assert db.execute("SELECT * FROM seen").fetchall() == [("{t}a",), ("{t}c",), ("{t}b",)]


class Unprintable(Exception):
    def __repr__(self):
        return "half of \ud83d"


async def test_an_error_with_an_unpaired_surrogate_is_stored_escaped(client, caplog):
    caplog.set_level("CRITICAL")  # pytest-xdist cannot send a captured log that has a surrogate
    await client.append("a", NewEvent.json("T"))
    async with running(failing(client, [], Park("half of \ud83d"))):
        await until_state(client, lambda state: state.parked)
    assert [event.error for event in await client.group("g").parked()] == ["half of \\ud83d"]

    await client.append("b", NewEvent.json("T"))
    with pytest.raises(HandlerFailed):
        await failing(client, [], Unprintable(), retry=Backoff(attempts=1)).run()
    (failure,) = (await client.group("g").state()).failures
    assert "half of \\ud83d" in failure.error


async def test_retry_after_replaces_the_delay_and_counts_as_an_attempt(client):
    await client.append("a", NewEvent.json("T"))
    calls, began = [], time.monotonic()
    with pytest.raises(HandlerFailed) as raised:
        await failing(client, calls, RetryAfter(0.2), retry=HOURLY).run()
    assert (calls, raised.value.__cause__.seconds) == ([1, 2, 3], 0.2)
    assert time.monotonic() - began >= 0.4


@pytest.mark.parametrize(
    ("kind", "value"),
    [(Park, ""), (Park, None), *[(RetryAfter, bad) for bad in (-1, 86_401, float("nan"), "5", True)]],
)
def test_bad_arguments(kind, value):
    with pytest.raises(InvalidRequest):
        kind(value)


def test_a_blocking_handler_can_raise_both(node):
    with node.blocking_client(timeout_s=60) as client:

        @client.consumer("g", retry=HOURLY)
        def handle(event, context):
            raise RetryAfter(0) if context.attempt == 1 else Park("gone")

        client.append("a", NewEvent.json("T"))
        worker = threading.Thread(target=handle.run)
        worker.start()
        try:
            with pytest.raises(EventNotHandled):
                client.group("g").caught_up(timeout_s=DEADLINE_S)
        finally:
            handle.stop()
            worker.join()
        assert [(one.attempts, one.error) for one in client.group("g").parked()] == [(2, "gone")]


@pytest.mark.parametrize("options", [{}, {"concurrency": 2}, {"batch": 5}, {"ordered": True, "batch": 5}])
async def test_successors_keep_the_delay_that_the_handler_has_asked_for(client, options):
    await leave_a_retry(client, **options)
    calls, since = [], []
    for _ in range(2):
        async with running(failing(client, calls, ValueError(), retry=QUICK, **options)):
            await until_state(client, lambda state: state.members)
            since.append((await until_retrying(client, 2)).since)
    assert calls == []
    assert abs(since[1] - since[0]).total_seconds() < 5


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_successor_continues_the_attempts_with_its_own_backoff(client, is_cancelled):
    await client.append("a", NewEvent.json("T"))
    calls = []
    first = failing(client, calls, ValueError(), retry=HOURLY)
    task = asyncio.create_task(first.run())
    await until(lambda: calls)
    (task.cancel if is_cancelled else first.stop)()
    await asyncio.wait([task])
    async with running(failing(client, calls, ValueError(), retry=HOURLY)):
        await until_retrying(client, 1)
    assert calls == [1]
    async with running(failing(client, calls, ValueError(), retry=QUICK, poison="park")):
        await until_parked(client, 1)
        assert calls == [1, 2, 3]
        await client.group("g").replay()
        await until(lambda: len(calls) == 6)
    assert calls[3:] == [1, 2, 3]


async def test_a_successor_does_not_repeat_a_batch_that_was_already_divided(client):
    await client.append("a", [NewEvent.json("T") for _ in range(3)])
    calls = []

    def member(retry):
        @client.consumer("g", batch=5, retry=retry, poison="park")
        async def handle(events, context):
            calls.append(([event.version for event in events], context.attempt))
            if any(event.version == 2 for event in events):
                raise Park("divide") if len(events) > 1 else ValueError()

        return handle

    async with running(member(HOURLY)):
        await until(lambda: ([2], 1) in calls)
    calls.clear()
    async with running(member(QUICK)):
        await until_parked(client, 2, 3)
    assert [call for call in calls if call[0] != [1]] == [([2], 2), ([2], 3)]


async def test_a_successor_does_not_store_the_error_of_an_erased_event_again(client):
    mark = (await leave_a_retry(client)).partition, mark_of_group("g")
    before = (await client.read_mark(*mark)).generation
    await client.erase("a", [1])
    async with running(failing(client, [], ValueError(), retry=HOURLY)):
        while (await client.read_mark(*mark)).generation == before:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert (await until_retrying(client, 2)).error == REMOVED


@pytest.mark.parametrize("change", ["reset", "delete"])
async def test_a_change_of_the_position_forgets_the_retry(client, change):
    await leave_a_retry(client)
    await getattr(client.group("g"), change)()
    calls = []
    async with running(failing(client, calls, ValueError(), retry=HOURLY)):
        await until(lambda: calls)
    assert calls == [1]


async def test_the_event_after_a_skip_has_all_its_attempts(client):
    stored, calls = await leave_a_retry(client), []
    await client.append("a", NewEvent.json("T"))
    await client.group("g").skip(stored.partition, stored.last_position)
    async with running(failing(client, calls, ValueError(), retry=HOURLY)):
        await until(lambda: calls)
    assert calls == [1]


async def test_a_member_that_has_stopped_at_an_event_starts_again_from_the_first_attempt(client):
    await client.append("a", NewEvent.json("T"))
    calls = []
    async with running(failing(client, calls, ValueError(), retry=HOURLY)):
        await until_retrying(client, 1)
    for _ in range(2):
        with pytest.raises(HandlerFailed):
            await failing(client, calls, ValueError(), retry=QUICK).run()
    assert calls == [1, 2, 3, 1, 2, 3]
