"""Giving up a parked event, and what a reset does to parked and discarded events."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from allsource.client import Backoff, InvalidRequest, NewEvent, NotFound, SqliteTable
from allsource.client.consuming import parking
from allsource.common.groups import group_control
from allsource.storage.model.deletion.stored_errors import NOT_TRIED
from allsource.storage.model.stream_names.groups import mark_of_group
from tests.support.consumers import Running, until_parked
from tests.support.server_fixtures import node_or_database
from tests.waiting import until

node = node_or_database(partitions=1, beat_s=0.05)


@pytest.fixture
async def client(client):
    await client.append("a", [NewEvent.json("T", number) for number in (1, 2, 3)])
    return client


class Handler:
    """Fails on the `broken` numbers. A call for a number in `gates` waits for that event first."""

    def __init__(self, client, broken, db=None, **options):
        self.broken, self.calls, self.handled, self.gates = set(broken), [], [], {}
        self._db, self._table = db, db and SqliteTable(db)
        options = {"retry": Backoff(1), "poison": "park", "table": self._table, **options}
        self.member = client.consumer("g", **options)(self._handle)

    async def _handle(self, event, context):
        self.calls.append(number := event.json())
        if number in self.gates:
            await self.gates[number].wait()
        if number in self.broken:
            raise ValueError(f"not {number}")
        if self._db:
            with self._db:
                self._table.advance(context)
        self.handled.append(number)

    async def park(self, client, *versions):
        task = asyncio.create_task(self.member.run())
        await until_parked(client, *versions)
        self.member.stop()
        await task


@pytest.fixture(params=["plain", "table", "ordered"])
def handler(request, client):
    with closing(sqlite3.connect(":memory:")) as db:
        yield Handler(
            client, {1}, db if request.param == "table" else None, ordered=request.param == "ordered"
        )


async def discarded(client):
    return [event.version for event in await client.group("g").discarded()]


async def test_the_reason_of_an_untried_event_stays_true_after_a_discard(client, handler):
    group, handler.broken = client.group("g"), {1}
    async with Running() as running:
        running.start(handler.member)
        await until_parked(client, 1, 2, 3)
    await group.discard("a", 1)
    assert [(event.attempts, event.error) for event in await group.parked()] == [(0, NOT_TRIED)] * 2


async def test_the_stream_goes_on_and_the_next_failure_has_its_own_error(client, handler):
    group, handler.broken = client.group("g"), {1, 2}
    async with Running() as running:
        running.start(handler.member)
        await until_parked(client, 1, 2, 3)
        with pytest.raises(InvalidRequest, match="waits for version 1"):
            await group.discard("a", 2)
        first, second = await asyncio.gather(group.discard("a", 1), group.discard("a", 1))
        assert first == second == await group.discard("a", 1)
        assert first[:5] == (0, 1, "a", 1, "T")
        async with asyncio.timeout(60):
            while "not 2" not in (await until_parked(client, 2, 3))[0].error:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert (await group.discard("a")).version == 2
        await until_parked(client)
        await client.append("a", NewEvent.json("T", 4))
        await until(lambda: handler.handled == [3, 4])
    assert handler.calls.count(1) == 1
    assert await discarded(client) == [1, 2]
    for version in (None, 3):
        with pytest.raises(NotFound):
            await group.discard("a", version)


async def test_a_discard_needs_no_member_and_outlives_a_rewrite_of_the_links(client, handler, monkeypatch):
    monkeypatch.setattr(parking, "STALE_LINKS_MAX", 0)
    await handler.park(client, 1, 2, 3)
    event = await client.group("g").discard("a")
    await handler.park(client)
    assert handler.calls == [1, 2, 3]
    assert await client.group("g").discarded() == [event]


async def test_a_discarded_event_is_passed_over_if_the_position_was_not_saved(client):
    handler = Handler(client, {1})
    await client.append("b", NewEvent.json("T", 4))
    await handler.park(client, 1, 2, 3)
    await client.group("g").discard("a")
    mark = await client.read_mark(0, mark_of_group("g"))
    await client.move_marks(0, [(mark.name, 0, mark.generation + 1)])
    await client.append("c", NewEvent.json("T", 5))
    async with Running() as running:
        running.start(handler.member)
        await until(lambda: 5 in handler.handled)
    assert handler.calls.count(1) == 1


@pytest.mark.parametrize("succeeds", [False, True])
async def test_nothing_overtakes_a_replay_that_is_in_progress(client, handler, succeeds):
    group = client.group("g")
    async with Running() as running:
        running.start(handler.member)
        await until_parked(client, 1, 2, 3)
        handler.gates[1] = asyncio.Event()
        await group.replay()
        await until(lambda: handler.calls == [1, 1])
        await group.discard("a", 1)
        await client.append("a", NewEvent.json("T", 4))
        await until_parked(client, 2, 3, 4)
        handler.broken = set() if succeeds else {1}
        handler.gates[1].set()
        await until_parked(client)
    assert handler.calls == [1, 1, 2, 3, 4]
    assert await discarded(client) == ([] if succeeds else [1])


async def test_a_discard_does_not_disturb_the_replay_of_another_stream(client, handler):
    group, handler.broken = client.group("g"), {1, 4}
    await client.append("b", [NewEvent.json("T", number) for number in (4, 5, 6)])
    async with Running() as running:
        running.start(handler.member)
        await until_parked(client, 1, 2, 3, 1, 2, 3)
        handler.gates[2] = asyncio.Event()
        await group.discard("a")
        await until(lambda: 2 in handler.calls)
        await group.discard("b")
        handler.gates[2].set()
        await until_parked(client)
    assert handler.calls == [1, 4, 2, 3, 5, 6]


async def test_a_reset_delivers_the_later_parked_and_discarded_events_again(client, monkeypatch):
    monkeypatch.setattr(group_control, "UNPARK_MAX", 2)
    group, handler = client.group("g"), Handler(client, {1})
    await handler.park(client, 1, 2, 3)
    await group.discard("a")
    await group.reset("end")
    assert (len(await group.parked()), await discarded(client)) == (2, [1])
    await group.reset()
    assert (await group.parked(), await discarded(client)) == ([], [])
    handler.broken.clear()
    async with Running() as running:
        running.start(handler.member)
        await until(lambda: handler.handled == [1, 2, 3])
