"""`working`, `settle` and `advance`: the contract in docs/guides/testing.md."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from allsource import (
    Backoff,
    Client,
    Context,
    Event,
    InvalidRequest,
    NewEvent,
    Park,
    Rejected,
    RetryAfter,
    SqliteTable,
    StorageFault,
    Timer,
    WaitTimeout,
)
from allsource.client.feed import ClientFeed
from allsource.outbox import HeldRows, Outbox
from allsource.testing.node import MemoryNode
from allsource.testing.store import MemoryStore

MONTH = timedelta(days=30)
PATIENT = {"retry": Backoff(attempts=100, first_s=3600, most_s=3600), "poison": "park"}


class Database:
    """An outbox in SQLite. Its statements run in threads, because the relay shares the test's loop."""

    def __init__(self, path: Path) -> None:
        self._path, self.url = path, f"sqlite:///{path}"
        self._run(Outbox().create)

    def _run(self, method: Any, *arguments: Any, **options: Any) -> None:
        with closing(sqlite3.connect(self._path, timeout=60)) as connection, connection:
            method(connection, *arguments, **options)

    async def append(self, *arguments: Any, **options: Any) -> None:
        await asyncio.to_thread(self._run, Outbox().append, *arguments, **options)


@pytest.fixture
def database(tmp_path: Path) -> Database:
    return Database(tmp_path / "app.db")


@pytest.mark.parametrize("options", [{}, {"ordered": True}, {"concurrency": 4}, {"start": "end"}], ids=str)
async def test_settle_follows_work_through_handlers_the_outbox_and_timers(
    allsource_node: MemoryNode, allsource_client: Client, database: Database, options: dict[str, Any]
) -> None:
    seen = []

    @allsource_client.consumer("steps", types=["Step"], **options)
    async def step(event: Event, context: Context) -> None:
        seen.append(number := event.json())
        stream, following = f"step-{number}", NewEvent.json("Step", number + 1)
        if number % 3 == 0:
            await allsource_client.append(stream, [following, NewEvent.json("Ignored")])
        elif number % 3 == 1:
            await database.append(stream, following)
        elif number < 8:
            await database.append(stream, [], timers=[Timer("next", timedelta(), following)])

    async with allsource_node.working(step, relay=database.url) as app:
        await allsource_client.append("start", NewEvent.json("Step", 0))
        await app.settle()
        assert seen == list(range(9))
        assert (await allsource_client.group("steps").state()).lag == 0


@pytest.mark.parametrize("is_ordered", [False, True])
async def test_advance_fires_the_timers_that_handlers_set(
    allsource_store: MemoryStore, is_ordered: bool
) -> None:
    client, dates = allsource_store.client(), []

    async def factory() -> AsyncIterator[object]:
        @client.consumer("renewals", types=["Due"], ordered=is_ordered)
        async def renew(event: Event, context: Context) -> None:
            dates.append(event.timestamp)
            await client.append(event.stream, [], timers=[Timer("renewal", MONTH, NewEvent.json("Due"))])

        yield [renew]

    async with allsource_store.working(factory) as app:
        await client.append("plan-1", NewEvent.json("Due"))
        await app.advance(12 * MONTH + timedelta(days=5))
        assert [(date - dates[0]).days for date in dates] == list(range(0, 361, 30))
        assert (allsource_store.now() - dates[0]).days == 365
        with pytest.raises(InvalidRequest):
            await app.advance(-MONTH)


@pytest.mark.parametrize("options", [{}, {"ordered": True}, {"batch": 10}], ids=str)
async def test_settle_raises_a_handlers_error_and_the_next_call_tries_again(
    allsource_store: MemoryStore, allsource_client: Client, options: dict[str, Any]
) -> None:
    errors, handled = [KeyError("first"), TimeoutError("second"), RetryAfter(3600)], []

    @allsource_client.consumer("fragile", **PATIENT, **options)
    async def fragile(event: Any, context: Context) -> None:
        if errors:
            raise errors.pop(0)
        handled.append(event)

    async with allsource_store.working(fragile) as app:
        await allsource_client.append("order-1", NewEvent.json("Placed"))
        for error in list(errors):
            with pytest.raises(type(error)) as raised:
                await app.settle()
            assert raised.value is error
        await app.settle()
        assert len(handled) == 1
        assert await allsource_client.group("fragile").parked() == []


async def test_a_handler_may_park_an_event_and_settle_waits_for_its_replay(
    allsource_store: MemoryStore, allsource_client: Client
) -> None:
    refusals, handled, group = [Park("refused")], [], allsource_client.group("choosy")

    @allsource_client.consumer("choosy")
    async def choosy(event: Event, context: Context) -> None:
        if refusals:
            raise refusals.pop()
        handled.append(event.type)

    async with allsource_store.working(choosy) as app:
        await allsource_client.append("order-1", [NewEvent.json("Placed"), NewEvent.json("Paid")])
        await app.settle()
        assert (len(await group.parked()), handled) == (2, [])
        await group.replay()
        await app.settle()
        assert handled == ["Placed", "Paid"]


async def test_the_end_of_the_block_raises_an_error_that_settle_has_not(
    allsource_store: MemoryStore, allsource_client: Client
) -> None:
    called = asyncio.Event()

    @allsource_client.consumer("fragile", **PATIENT)
    async def fragile(event: Event, context: Context) -> None:
        called.set()
        raise KeyError("unseen")

    await allsource_client.append("order-1", NewEvent.json("Placed"))
    with pytest.raises(KeyError, match="unseen"):
        async with allsource_store.working(fragile):
            await called.wait()


async def test_settle_waits_for_a_blocking_consumer_and_for_its_rebuild(
    allsource_store: MemoryStore, allsource_client: Client
) -> None:
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as db:
        table, seen = SqliteTable(db), []

        @allsource_store.blocking_client().consumer("totals", table=table)
        def total(event: Event, context: Context) -> None:
            with db:
                table.advance(context)
                seen.append(1 / event.json())

        async with allsource_store.working(total) as app:
            await allsource_client.append("order-1", NewEvent.json("Paid", 2))
            await app.settle()
            await asyncio.to_thread(total.rebuild, lambda db: None)
            await app.settle()
            assert seen == [0.5, 0.5]
            await allsource_client.append("order-1", NewEvent.json("Paid", 0))
            with pytest.raises(ZeroDivisionError):
                await app.settle()


async def test_a_held_row_raises_until_it_is_resolved(
    allsource_store: MemoryStore, allsource_client: Client, database: Database
) -> None:
    async with allsource_store.working(relay=database.url) as app:
        await database.append("order-1", NewEvent.json("Paid"), 7)
        await database.append("order-1", NewEvent.json("Shipped"))
        with pytest.raises(Rejected, match="wrong_expected_version") as raised:
            await app.settle()
        await HeldRows(database.url).discard(raised.value.details["row"])
        await app.settle()
        assert [event.type async for event in allsource_client.stream("order-1")] == ["Shipped"]


async def test_a_database_without_an_outbox_is_an_error(
    allsource_store: MemoryStore, tmp_path: Path
) -> None:
    with pytest.raises(StorageFault):
        async with allsource_store.working(relay=f"sqlite:///{tmp_path}/none.db") as app:
            await app.settle()


async def test_a_handler_that_hangs_is_reported_and_cancelled(
    allsource_store: MemoryStore, allsource_client: Client
) -> None:
    @allsource_client.consumer("stuck")
    async def stuck(event: Event, context: Context) -> None:
        await asyncio.Event().wait()

    await allsource_client.append("order-1", NewEvent.json("Placed"))
    with pytest.raises(WaitTimeout):
        async with allsource_store.working(stuck, timeout_s=0.5) as app:
            await app.settle()
    assert stuck.partitions == ()


async def test_a_consumer_of_another_cluster_is_refused(allsource_store: MemoryStore) -> None:
    with MemoryNode(partitions=1) as other:

        @other.client().consumer("elsewhere")
        async def elsewhere(event: Event, context: Context) -> None:
            raise AssertionError

        with pytest.raises(InvalidRequest, match="elsewhere"):
            async with allsource_store.working(elsewhere):
                pass


@pytest.mark.parametrize("poison", ["park", "stop"])
async def test_a_test_can_keep_the_real_retries(
    allsource_store: MemoryStore, allsource_client: Client, poison: Any
) -> None:
    calls = []

    @allsource_client.consumer("fragile", retry=Backoff(attempts=3, first_s=0.01), poison=poison)
    async def fragile(event: Event, context: Context) -> None:
        calls.append(event.type)
        if event.type == "Broken" or len(calls) < 3:
            raise KeyError(event.type)

    async with allsource_store.working(fragile, real_retries=True) as app:
        await allsource_client.append("order-1", NewEvent.json("Flaky"))
        await app.settle()
        await allsource_client.append("order-1", NewEvent.json("Broken"))
        if poison == "stop":
            with pytest.raises(KeyError, match="Broken"):
                await app.settle()
        else:
            await app.settle()
        assert calls == ["Flaky"] * 3 + ["Broken"] * 3
        assert len(await allsource_client.group("fragile").parked()) == (poison == "park")


async def test_settle_sends_no_request_for_each_partition(
    allsource_store: MemoryStore, allsource_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    handled, asked, newest = [], [], ClientFeed.newest
    monkeypatch.setattr(ClientFeed, "newest", lambda *given: asked.append(given) or newest(*given))

    @allsource_client.consumer("g")
    async def handle(event: Event, context: Context) -> None:
        handled.append(event.stream)

    async with allsource_store.working(handle) as app:
        await allsource_client.append("s", NewEvent.json("T"))
        await app.settle()
        assert handled == ["s"]
    assert [feed for feed, _ in asked if feed is not handle._access.feed] == []
