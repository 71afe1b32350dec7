"""Handlers that await inside SQLite transactions neither deadlock nor block the event loop."""

import asyncio
import sqlite3
from collections import Counter
from contextlib import ExitStack, closing, suppress

import pytest

from allsource.client import Backoff, NewEvent, SqliteTable
from allsource.client.consuming import outages
from allsource.client.read_models import sqlite_turns
from allsource.client.read_models.sqlite_driver import _sqlite_transaction
from tests.support.databases import SQLITE3, SQLITE_MODES
from tests.support.server_fixtures import memory_node
from tests.waiting import DEADLINE_S, until

NUMBERS = list(range(12))


node = memory_node(partitions=4, beat_s=0.05, settling_us=50_000)


@pytest.fixture
async def client(client, monkeypatch):
    monkeypatch.setattr(outages, "MOST_S", 0.05)
    for number in NUMBERS:
        await client.append(f"s-{number}", NewEvent.json("T", number))
    return client


@pytest.fixture
def connect(tmp_path):
    def connect(**options):
        return stack.enter_context(closing(sqlite3.connect(tmp_path / "db", **options)))

    with ExitStack() as stack:
        connect().executescript("PRAGMA journal_mode = WAL; CREATE TABLE applied (number)")
        yield connect


def applied(db):
    return sorted(number for (number,) in db.execute("SELECT number FROM applied"))


def write(db, table, event, context):
    if not db.in_transaction:
        db.execute("BEGIN")
    table.advance(context)
    db.execute("INSERT INTO applied VALUES (?)", [event.json()])


async def catch_up(client, **members):
    async with asyncio.TaskGroup() as tasks:
        for member in members.values():
            tasks.create_task(member.run())
        for group, member in members.items():
            await client.group(group).caught_up(timeout_s=DEADLINE_S)
            member.stop()


@pytest.mark.parametrize("mode", SQLITE3)
@pytest.mark.parametrize("habit", ["rolls_back", "misses_the_cancellation", "swallows_it"])
async def test_a_transaction_gets_what_another_handler_holds(client, connect, monkeypatch, mode, habit):
    monkeypatch.setattr(sqlite_turns, "HOLD_S", 0.05)
    db = connect(**SQLITE_MODES[mode])
    table, limit, calls = SqliteTable(db), asyncio.Semaphore(), []

    async def look_up():
        async with limit:
            await until(lambda: len(calls) > 1)
            await asyncio.sleep(0)

    @client.consumer("g", table=table, retry=Backoff(1))
    async def member(event, context):
        calls.append(event)
        await look_up()
        write(db, table, event, context)
        if habit == "misses_the_cancellation":
            await look_up()
        with suppress(*[asyncio.CancelledError] * (habit == "swallows_it")), _sqlite_transaction(db):
            await look_up()

    await catch_up(client, g=member)
    assert applied(db) == NUMBERS
    assert len(calls) > len(NUMBERS)


async def test_a_slow_transaction_that_holds_no_call_midway_is_not_repeated(client, connect, monkeypatch):
    monkeypatch.setattr(sqlite_turns, "HOLD_S", 0)
    table, calls = SqliteTable(db := connect()), Counter()

    @client.consumer("g", table=table)
    async def member(event, context):
        calls[event.json()] += 1
        with db:
            write(db, table, event, context)
            await asyncio.sleep(0.01)

    await catch_up(client, g=member)
    assert (applied(db), calls) == (NUMBERS, Counter(NUMBERS))


async def test_a_slow_transaction_ends_among_quick_ones_although_it_never_runs_alone(connect, monkeypatch):
    monkeypatch.setattr(sqlite_turns, "HOLD_S", 0.02)
    monkeypatch.setattr(sqlite_turns, "SERIAL_MOST_S", 0.01)
    turns = sqlite_turns.Turns(db := connect())

    async def insert(number, seconds):
        with db:
            db.execute("INSERT INTO applied VALUES (?)", [number])
            await asyncio.sleep(seconds)

    polling = asyncio.create_task(turns.run(until(lambda: 1 in applied(db)), writes=False))
    for _ in range(6):
        await asyncio.sleep(0)
        await turns.run(insert(0, 0), writes=False)
        with suppress(sqlite3.OperationalError):
            await turns.run(insert(1, 0.5), writes=False)
            break
    assert applied(db).count(1) == 1
    await polling


async def test_calls_still_overlap_after_one_has_awaited_inside_its_transaction(client, connect):
    table, partitions = SqliteTable(db := connect()), set()

    @client.consumer("g", table=table, retry=Backoff(1))
    async def member(event, context):
        if event.position > 1:
            partitions.add(event.partition)
            await until(lambda: len(partitions) > 1)
        with db:
            write(db, table, event, context)
            await asyncio.sleep(0)

    await catch_up(client, g=member)
    assert applied(db) == NUMBERS


@pytest.mark.parametrize("mode", SQLITE3)
async def test_the_connections_of_a_file_never_meet_each_others_lock(client, connect, caplog, mode):
    async def insert(event, connection):
        connection.execute("INSERT INTO applied VALUES (?)", [event.json()])
        await client.read_stream(event.stream)

    async def handle(event, context):
        with _sqlite_transaction(db):
            write(db, table, event, context)
            await client.read_stream(event.stream)

    db, *others = [connect(timeout=0, **SQLITE_MODES[mode]) for _ in range(3)]
    table = SqliteTable(db)
    await catch_up(
        client,
        a=client.read_model("a", table=SqliteTable(others[0]))(insert),
        b=client.read_model("b", table=SqliteTable(others[1]))(insert),
        c=client.consumer("c", table=table)(handle),
    )
    assert applied(db) == sorted(NUMBERS * 3)
    assert "locked" not in caplog.text


async def test_a_table_awaits_the_lock_of_the_application(connect):
    table, application = SqliteTable(db := connect(timeout=7)), connect()
    for generation in (1, 2):
        application.execute("BEGIN IMMEDIATE")
        asyncio.get_running_loop().call_soon(application.commit)
        await table.claim("g", 0, generation)
        assert await table.generation("g") == generation
        assert db.execute("PRAGMA busy_timeout").fetchall() == [(7000,)]
