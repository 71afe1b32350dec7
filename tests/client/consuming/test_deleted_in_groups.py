"""Consumer groups advance over deleted events, and keep no copy of erased data."""

import asyncio
import sqlite3
from contextlib import asynccontextmanager, closing

import pytest

from allsource import Backoff, EventsDeleted, HandlerFailed, NewEvent, Notice, SqliteTable
from allsource.client.client import uses_database
from allsource.client.consuming.attempts import Attempts
from allsource.client.consuming.parking import Parking
from allsource.client.consuming.partition_worker import PartitionWorker
from allsource.storage.model.deletion.stored_errors import REMOVED
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.stream_names.groups import failures_stream
from tests import waiting
from tests.support.server_fixtures import node_or_database

pytestmark = pytest.mark.long

ONCE = Backoff(attempts=1)
MARKER = "ada@marker.example"


node = node_or_database(partitions=1)


async def fill(client, stream, count):
    await client.append(stream, [NewEvent.json("E", {"email": MARKER}) for _ in range(count)])


async def until(condition):
    async with asyncio.timeout(30):
        while not await condition():  # noqa: ASYNC110 (only the cluster knows)
            await asyncio.sleep(0.02)


async def caught_up(client):
    async def has_no_lag():
        return (await client.group("g").state()).lag == 0

    await until(has_no_lag)


@asynccontextmanager
async def running(consumer):
    task = asyncio.create_task(consumer.run())
    try:
        yield
    finally:
        consumer.stop()
        await task


@pytest.mark.parametrize("kind", ["plain", "concurrent", "batch", "table"])
async def test_a_group_advances_over_deleted_events(client, kind):
    await fill(client, "a", 3)
    await fill(client, "b", 2)
    await client.truncate("a", before=3)
    await client.delete("b")
    seen = []
    with closing(sqlite3.connect(":memory:")) as database:
        table = SqliteTable(database)
        options = {"concurrent": {"concurrency": 4}, "batch": {"batch": 9}}
        options["table"] = {"table": table, "on_deleted": "skip"}

        @client.consumer("g", **options.get(kind, {}))
        async def handle(events, context):
            if kind == "table":
                with database:
                    table.advance(context)
            seen.extend((one.stream, one.version) for one in (events if kind == "batch" else [events]))

        async with running(handle):
            await caught_up(client)
    assert seen == [("a", 3)]


async def test_a_group_can_stop_at_deleted_events_and_skip_them(client):
    for stream in "abc":
        await fill(client, stream, 2)
    await client.delete("b")
    seen = []

    @client.consumer("g", on_deleted="raise", concurrency=2)
    async def handle(event, context):
        await asyncio.sleep(0.01)
        seen.append(event.stream)

    with pytest.raises(EventsDeleted) as raised:
        await asyncio.wait_for(handle.run(), 30)
    assert (seen, raised.value.details) == (["a", "a"], {"count": 2, "partition": 0, "last": 4})
    assert len((await client.group("g").state()).failures) == 1
    await client.group("g").skip(0, 4)
    async with running(handle):
        await caught_up(client)
    assert seen == ["a", "a", "c", "c"]


async def test_a_member_that_stops_advises_no_skip_over_its_queued_events(client, monkeypatch):
    for stream in "ab":
        await fill(client, stream, 2)
    await client.delete("b")
    seen, workers, follow = [], [], PartitionWorker._follow

    async def followed(worker, work):
        try:
            await follow(worker, work)
        finally:
            workers.append(worker)

    monkeypatch.setattr(PartitionWorker, "_follow", followed)

    @client.consumer("g", on_deleted="raise", concurrency=2)
    async def handle(event, context):
        seen.append(event.version)
        if seen == [1]:
            await waiting.until(lambda: workers)
            handle.stop()
            await waiting.until(lambda: workers[0].is_releasing)

    await asyncio.wait_for(handle.run(), 60)
    assert (seen, (await client.group("g").state()).failures) == ([1], ())
    with pytest.raises(EventsDeleted):
        await asyncio.wait_for(handle.run(), 60)
    assert seen == [1, 2]


@pytest.mark.parametrize("cause", ["failure", "replay", "new event"])
async def test_the_advised_skip_passes_over_no_queued_event(client, monkeypatch, cause):
    await fill(client, "a", 5)
    await fill(client, "b", 1)
    name = "_give_in" if cause == "failure" else "next_parked"
    seen, is_found, original, group = [], asyncio.Event(), getattr(Attempts, name), client.group("g")

    async def find(*arguments):
        result = await original(*arguments)
        is_found.set()
        return result

    monkeypatch.setattr(Attempts, name, find)
    poison = "stop" if cause == "failure" else "park"

    @client.consumer("g", on_deleted="raise", concurrency=2, poison=poison, retry=ONCE)
    async def handle(event, context):
        if event.stream == "b":
            raise ValueError
        await is_found.wait()
        seen.append(event.version)

    running = asyncio.create_task(handle.run())
    if poison == "park":
        await waiting.until(lambda: handle.partitions)
        await until(group.parked)
        await client.delete("b")
        await (group.replay() if cause == "replay" else fill(client, "b", 1))
    with pytest.raises(HandlerFailed if cause == "failure" else EventsDeleted):
        await asyncio.wait_for(running, 60)
    assert seen == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("ordered", [False, True])
async def test_one_skip_takes_a_group_with_a_filter_past_a_deleted_event(client, ordered):
    for stream in ["a", "b"] * 7 + ["a-deleted", "a", "b", "a"]:
        await fill(client, stream, 1)
    await client.delete("a-deleted")
    seen = []

    @client.consumer("g", on_deleted="raise", prefix="a", ordered=ordered)
    async def handle(event, context):
        seen.append(event.version)

    with pytest.raises(EventsDeleted) as raised:
        await asyncio.wait_for(handle.run(), 60)
    assert (len(seen), raised.value.details["last"]) == (7, 15)


async def test_a_subscriber_that_iterates_on_gets_one_error_for_the_rest_of_a_page(client):
    for stream in ["a-deleted", "a"] * 20:
        await fill(client, stream, 1)
    await client.delete("a-deleted")
    counts, version = [], 0
    async with client.subscribe(prefix="a", on_deleted="raise") as events:
        while version < 20:
            try:
                version = (await anext(aiter(events))).version
            except EventsDeleted as error:
                counts.append(error.details["count"])
    assert counts == [1, 19]


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_failed_batch_saves_its_progress_and_no_error_of_an_erased_event(client, ordered):
    await fill(client, "a", 5)

    @client.consumer("g", batch=5, retry=ONCE, ordered=ordered)
    async def handle(events, context):
        if [event.version for event in events] == [4]:
            await client.erase("a", [4])
        if events[-1].version >= 4:
            raise ValueError(MARKER.upper())

    with pytest.raises(HandlerFailed):
        await asyncio.wait_for(handle.run(), 60)
    assert (await client.group("g").state()).partitions[0].position == 3
    [stored] = (await client.read_stream(failures_stream("g"))).events
    assert stored.json()["error"] == REMOVED


async def test_the_error_of_an_event_that_was_erased_meanwhile_is_never_stored(client, monkeypatch):
    await fill(client, "a", 1)
    stored, park = [], Parking._park

    async def noting(self, stream, position, version, type_, reason, *more):
        stored.append(reason)
        await park(self, stream, position, version, type_, reason, *more)

    monkeypatch.setattr(Parking, "_park", noting)

    @client.consumer("g", retry=ONCE, poison="park")
    async def handle(event, context):
        await client.erase("a")
        raise ValueError(MARKER)

    async with running(handle):
        await until(client.group("g").parked)
    assert stored == [REMOVED]


async def test_a_notice_does_not_overtake_the_events_of_its_stream(client):
    await fill(client, "a", 2)
    await fill(client, "b", 1)
    await client.erase("b")
    await client.erase("a")
    seen = []

    @client.consumer("g", prefix="a", notices=True, concurrency=4)
    async def handle(event, context):
        notice = Notice.of(event)
        await asyncio.sleep(0 if notice else 0.05)
        seen.append((notice.operation, notice.stream) if notice else event.version)

    async with running(handle):
        await caught_up(client)
    assert seen == [1, 2, ("erase", "a")]


async def test_a_group_works_on_after_its_stored_error_is_removed_and_gets_no_notice_of_that(client):
    await client.append("a", NewEvent.json("E", {"pin": 4711}))
    group, seen = client.group("g"), []

    async def handle(event, context):
        if notice := Notice.of(event):
            seen.append(notice.stream)
        elif event.stream == "a" and not event.erased:
            raise ValueError(event.json())
        else:
            seen.append(event.version)

    async def error_is_erased():
        return (await client.stream_info(deletions_stream(0, 1))).current_version == 2

    async def is_replayed():
        return not await group.parked()

    options = {"poison": "park", "retry": ONCE, "notices": True}
    async with running(client.consumer("g", **options)(handle)):
        await caught_up(client)
    assert "4711" in (await group.parked())[0].error
    await client.erase("a")
    assert "4711" not in (await group.parked())[0].error
    if not uses_database(client):  # which rewrites the link in the erasure's transaction
        await until(error_is_erased)
    await fill(client, "b", 1)
    async with running(client.consumer("g", **options)(handle)):
        await caught_up(client)
        await group.replay()
        await until(is_replayed)
    assert seen == ["a", 1, 1]


@pytest.mark.parametrize("then", ["replay", "append"])
async def test_deleted_parked_events_do_not_block_their_stream(client, then):
    await fill(client, "a", 3)
    group, seen = client.group("g"), []

    @client.consumer("g", poison="park", retry=ONCE)
    async def handle(event, context):
        if event.version == 1:
            raise ValueError(f"cannot reach {event.json()}")
        seen.append((event.version, event.erased))

    async def none_is_parked():
        return seen and not await group.parked()

    async with running(handle):
        await caught_up(client)
        parked = await group.parked()
        assert len(parked) == 3
        assert parked[0].error.startswith("ValueError")
        assert MARKER in parked[0].error
        if then == "replay":
            await client.truncate("a", before=3)
            await client.erase("a")
            await group.replay()
        else:
            await client.delete("a")
            await fill(client, "a", 1)
        await until(none_is_parked)
    assert seen == [(3, True) if then == "replay" else (4, False)]


@pytest.mark.parametrize("then", ["replay", "append"])
async def test_deleted_parked_events_stop_a_group_that_must_miss_none(client, then):
    for stream in ("a", "ab", "a", "b"):
        await fill(client, stream, 1)
    group, seen, is_broken = client.group("g"), [], True

    @client.consumer("g", poison="park", retry=ONCE, on_deleted="raise")
    async def handle(event, context):
        assert not is_broken
        seen.append((event.stream, event.version))

    async with running(handle):
        await caught_up(client)
    is_broken = False
    await client.truncate("a", before=3)
    await client.delete("b")
    await (group.replay("a") if then == "replay" else fill(client, "a", 1))
    for _ in range(2):  # a restart does not accept the loss
        with pytest.raises(EventsDeleted) as raised:
            await asyncio.wait_for(handle.run(), 30)
        assert raised.value.details == {"count": 3, "partition": 0, "last": 4}
    assert (len(await group.parked()), len((await group.state()).failures)) == (4, 1)
    await group.skip(0, 4)

    async def only_the_stored_one_is_parked():
        return [one.stream for one in await group.parked()] == ["ab"]

    async with running(handle):
        await until(only_the_stored_one_is_parked)
        await caught_up(client)
    assert seen == ([] if then == "replay" else [("a", 3)])


async def test_the_lag_counts_what_the_group_can_still_get(client):
    @client.consumer("g", prefix="a", types=["E"])
    async def handle(event, context): ...

    async with running(handle):
        await fill(client, "a", 1)
        await caught_up(client)
    for stream in ("a", "ab", "b"):
        await fill(client, stream, 5)
    await client.append("a", [NewEvent.json("Other"), NewEvent.json("E")])
    await client.truncate("a", before=5)
    await client.delete("ab")
    state = await client.group("g").state()
    assert (state.lag, state.lag_is_exact) == (3, True)


async def test_a_parked_notice_can_be_replayed(client):
    await fill(client, "a", 1)
    await client.delete("a")
    calls = []

    @client.consumer("g", prefix="a", notices=True, poison="park", retry=ONCE)
    async def handle(event, context):
        calls.append(Notice.of(event).operation)
        assert len(calls) > 1

    async def none_is_parked():
        return not await client.group("g").parked()

    async with running(handle):
        await caught_up(client)
        assert await client.group("g").replay() == 1
        await until(none_is_parked)
    assert calls == ["delete", "delete"]


async def test_a_stored_failure_loses_its_text_with_its_event(client):
    await fill(client, "a", 1)

    @client.consumer("g", retry=ONCE)
    async def handle(event, context):
        raise ValueError(event.data)

    with pytest.raises(HandlerFailed, match=MARKER):
        await asyncio.wait_for(handle.run(), 30)
    assert MARKER in (await client.group("g").state()).last_error
    await client.erase("a")

    async def is_gone():
        return not [event async for event in client.scan(prefix="$") if MARKER.encode() in event.data]

    await until(is_gone)
