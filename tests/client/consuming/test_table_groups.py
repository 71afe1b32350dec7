"""Skipping, parking and replaying in a group that keeps its position in a table."""

import asyncio
import sqlite3

import asyncpg
import pytest

from allsource.client import (
    Backoff,
    HandlerFailed,
    InvalidRequest,
    NewEvent,
    PartitionLost,
    PostgresTable,
    SqliteTable,
)
from allsource.client.consuming.parking import Parking
from tests.support.consumers import Running, until_parked
from tests.support.server_fixtures import node_or_database
from tests.waiting import DEADLINE_S, until


class View:
    """A projection that lists the numbers whose transactions it has committed."""

    def __init__(self, table, commit, execute):
        self.table, self._commit, self.execute = table, commit, execute
        self.applied = []
        self.fails_before, self.fails_after = set(), set()

    def member(self, client, **options):
        @client.consumer("g", table=self.table, retry=Backoff(1), **options)
        async def handle(events, context):
            numbers = [event.json() for event in (events if isinstance(events, list) else [events])]
            if self.fails_before.intersection(numbers):
                raise KeyError("total")
            await self._commit(context)
            self.applied += numbers
            if self.fails_after.intersection(numbers):
                raise OSError("after the commit")

        return handle

    async def run_until(self, client, applied, **options):
        member = self.member(client, **options)
        running = asyncio.create_task(member.run())
        await until(lambda: running.done() or len(self.applied) >= len(applied))
        member.stop()
        await running
        assert self.applied == applied


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
async def view(request):
    if request.param == "sqlite":
        db = sqlite3.connect(":memory:")
        table = SqliteTable(db)

        async def commit(context):
            with db:
                table.advance(context)

        async def execute(statement):
            with db:
                db.execute(statement)

        yield View(table, commit, execute)
        db.close()
        return
    async with asyncpg.create_pool(request.getfixturevalue("server").dsn, min_size=1, max_size=4) as pool:
        await pool.execute("DROP TABLE IF EXISTS allsource_marks")
        table = await PostgresTable(pool).open()

        async def commit(context):
            async with pool.acquire() as connection, connection.transaction():
                await table.advance(connection, context)

        yield View(table, commit, pool.execute)


node = node_or_database(partitions=1, beat_s=0.05)


@pytest.fixture
async def client(client):
    for number, stream in enumerate("abab"):
        await client.append(stream, NewEvent.json("T", number))
    return client


async def test_a_skip_reaches_the_table_and_a_rebuild_does_not_inherit_it(client, view):
    group = client.group("g")
    view.fails_before = {1}
    with pytest.raises(HandlerFailed):
        await view.member(client).run()
    state = await group.state()
    assert (state.status, state.failures[0].position) == ("stopped", 2)
    assert "KeyError('total')" in state.last_error
    await group.skip(0, 2)
    await view.run_until(client, [0, 2, 3])
    assert (await group.state()).failures == ()
    await view.execute("DELETE FROM allsource_marks WHERE name = 'g'")
    view.applied.clear()
    with pytest.raises(HandlerFailed):
        await view.member(client, on_empty_table="replay").run()
    assert (await group.state()).partitions[0].position == 1, "the state follows the rebuild"
    await group.skip(0, 2)
    await view.run_until(client, [0, 2, 3])


async def test_a_reset_that_would_repeat_effects_is_refused(client, view):
    view.fails_before = {1}
    with pytest.raises(HandlerFailed):
        await view.member(client).run()
    with pytest.raises(InvalidRequest, match="allsource_marks"):
        await client.group("g").reset()
    await client.group("g").reset("end")
    await client.append("a", NewEvent.json("T", 4))
    await view.run_until(client, [0, 4])


@pytest.mark.parametrize("batch", [0, 10])
async def test_parked_events_are_replayed_exactly_once(client, view, batch):
    options = {"poison": "park", "batch": batch}
    view.fails_before = {1}
    await view.run_until(client, [0, 2], **options)
    for number, stream in ((4, "a"), (5, "b")):
        await client.append(stream, NewEvent.json("T", number))
    async with Running() as running:
        running.start(view.member(client, **options))
        assert [one.attempts for one in await until_parked(client, 1, 2, 3)] == [1, 0, 0]
        view.fails_before, view.fails_after = set(), {3}
        assert await client.group("g").replay() == 3
        await until_parked(client)
    await client.append("b", NewEvent.json("T", 6))
    await view.run_until(client, [0, 2, 4, 1, 3, 5, 6], **options)


async def test_an_event_whose_effects_are_committed_is_not_parked(client, view):
    view.fails_after = {1}
    await view.run_until(client, [0, 1, 2, 3], poison="park")
    assert await client.group("g").parked() == []


async def test_a_replay_that_was_committed_but_not_recorded_is_not_repeated(client, view, monkeypatch):
    async def killed(*arguments):
        raise SystemError

    view.fails_before = {3}
    async with Running() as running:
        running.start(view.member(client, poison="park"))
        await until_parked(client, 2)
    view.fails_before = set()
    await client.group("g").replay()
    with monkeypatch.context() as patched:
        patched.setattr(Parking, "replayed", killed)
        with pytest.raises(SystemError):
            await view.member(client, poison="park").run()
    await client.group("g").replay()
    async with Running() as running:
        running.start(view.member(client, poison="park"))
        await until_parked(client)
    assert view.applied == [0, 1, 2, 3]


async def test_a_successor_continues_a_replay_whose_first_event_was_committed(client, view, monkeypatch):
    async def killed(*arguments):
        raise SystemError

    view.fails_before = {1}
    async with Running() as running:
        running.start(view.member(client, poison="park"))
        await until_parked(client, 1, 2)
    view.fails_before = set()
    await client.group("g").replay()
    with monkeypatch.context() as patched:
        patched.setattr(Parking, "replayed", killed)
        with pytest.raises(SystemError):
            await view.member(client, poison="park").run()
    async with Running() as running:
        running.start(view.member(client, poison="park"))
        await client.group("g").caught_up(timeout_s=60)
    assert view.applied == [0, 2, 1, 3]


async def test_only_the_holder_of_a_partition_writes_its_rows(view):
    table = view.table
    await table.claim("g%", 0, 7)
    for name, position in (("g%/parked/1/a", 1), ("g%/parked/1/a", 0), ("g2/parked/2/a", 1)):
        await table.put_row("g%", 0, 7, name, position)
    with pytest.raises(PartitionLost):
        await table.put_row("g%", 0, 6, "g%/parked/1/a", 1)
    assert (await table.rows("g%/parked", 0), await table.rows("g", 1)) == ({"g%/parked/1/a": 0}, {})
    with pytest.raises(PartitionLost) as lost:
        await table.claim("g%", 0, 2)
    assert lost.value.details["generation"] == 7


async def test_sqlite_needs_no_recent_syntax():
    db, statements = sqlite3.connect(":memory:"), []
    db.set_trace_callback(statements.append)
    table = SqliteTable(db)
    assert await table.claim("g", 0, 1) is None
    await table.begin("g", 0, 1, 7)
    assert await table.claim("g", 0, 2) == 7
    db.close()
    assert [one for one in statements if "RETURNING" in one or "ON CONFLICT" in one] == []


async def test_a_table_that_a_crash_has_left_ahead_of_the_mark_shows_no_lag(client, view):
    await view.run_until(client, [0, 1, 2, 3])
    last = (await client.append("a", NewEvent.json("T", 4))).last_position
    await view.execute(f"UPDATE allsource_marks SET position = {last} WHERE name = 'g'")
    async with Running() as running, asyncio.timeout(DEADLINE_S):
        running.start(view.member(client))
        while (await client.group("g").state()).lag:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert view.applied == [0, 1, 2, 3]
