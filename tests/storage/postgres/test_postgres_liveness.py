"""A connection that has died silently is replaced before its timeout, and a slow one is left alone."""

import asyncio
from contextlib import ExitStack
from datetime import timedelta
from time import monotonic
from unittest import mock

import pytest

from allsource import Client, Mark, NewEvent, PostgresEventStreamRepository, Timer
from allsource.client.client import without_maintenance
from allsource.outbox.databases import database_of
from allsource.storage.model.errors import OutcomeUnknown, Unavailable, WrongExpectedVersion
from allsource.storage.postgres import driver_internals, liveness
from allsource.storage.postgres.engine import PostgresEngine
from allsource.storage.postgres.target import parse_target
from tests.storage.postgres_links import Link
from tests.storage.postgres_proxies import Relay, pgbouncer
from tests.storage.repository_contract import new
from tests.waiting import DEADLINE_S, until

pytestmark = pytest.mark.postgres


class Patient(PostgresEventStreamRepository):
    """No timeout of its own or of the server ends a wait during a test."""

    def __init__(self, url):
        with mock.patch.object(PostgresEngine, "_frozen_s", 10 * DEADLINE_S):
            super().__init__(url, statement_timeout_s=10 * DEADLINE_S, acquire_timeout_s=DEADLINE_S)


@pytest.fixture(autouse=True)
def checks(monkeypatch):
    """For each check, whether it has found a dead connection."""
    found, abort_dead = [], liveness.Liveness._abort_dead

    async def recorded(*arguments):
        found.append(await abort_dead(*arguments))
        return found[-1]

    monkeypatch.setattr(liveness.Liveness, "_abort_dead", recorded)
    monkeypatch.setattr(liveness, "_RECHECK_S", 0.05)
    return found


@pytest.fixture(params=["direct", "pooled"])
def gateway(request, postgres_server):
    with ExitStack() as stack:
        if is_pooled := request.param == "pooled":
            stack.enter_context(pgbouncer(postgres_server, "transaction"))
        yield stack.enter_context(Relay(postgres_server, 6432 if is_pooled else 5432))


def through(gateway, url):
    return f"{gateway.url}&schema={parse_target(url).schema}"


async def test_one_check_replaces_all_forgotten_connections(gateway, own_url, checks):
    async with asyncio.timeout(DEADLINE_S), Patient(through(gateway, own_url)) as events:
        await events._engine._stop_background_work()
        await asyncio.gather(*[events._engine._pool.fetch("SELECT pg_sleep(0.1)") for _ in range(4)])
        gateway.forget()
        await events.append("a", new(), 0)
        await asyncio.gather(*[events._engine._pool.fetch("SELECT pg_sleep(0.1)") for _ in range(4)])
    assert checks.count(True) == 1


async def test_a_slow_statement_keeps_its_connection(gateway, own_url, checks):
    async with asyncio.timeout(DEADLINE_S), Patient(through(gateway, own_url)) as events:
        await events._engine._stop_background_work()

        async def work(connection):
            while not checks:
                await connection.execute("SELECT pg_sleep(2)")

        await events._engine._pool.transaction(work)
    assert not any(checks)


async def test_a_connection_that_responds_during_a_slow_check_is_kept(own_url, monkeypatch, checks):
    """In a pooler's queue, the check takes as long as the statement, and the next one is overdue too."""
    has_responded = asyncio.Event()

    async def is_queued(_, traffic):
        if has_responded.is_set():
            return True
        await has_responded.wait()
        await until(lambda: traffic.is_overdue(monotonic()))
        return False

    async def work(connection):
        await connection.execute("SELECT pg_sleep(1)")
        has_responded.set()
        while not checks:
            await liveness.repeating(lambda: connection.execute("SELECT pg_sleep(1)"))

    async with asyncio.timeout(DEADLINE_S), Patient(own_url) as events:
        await events._engine._stop_background_work()
        async with events._engine._pool.connection() as connection:
            monkeypatch.setattr(liveness, "SILENT_S", 0.05)
            monkeypatch.setattr(liveness, "_is_running", is_queued)
            monkeypatch.setattr(liveness, "_size", lambda _: 0)
            monkeypatch.setattr(liveness, "_RECHECK_S", DEADLINE_S)
            await liveness.repeating(lambda: work(connection))
    assert checks == [False]


async def test_the_locks_of_a_dead_connection_are_released(postgres_server, own_url):
    with Relay(postgres_server) as gateway:
        async with asyncio.timeout(DEADLINE_S), Patient(through(gateway, own_url)) as events:

            async def lock(connection):
                await connection.execute("SELECT FROM partitions FOR UPDATE")
                await connection.execute("SELECT 'locked'")

            gateway.forgets_at = b"'locked'"
            await events._engine._pool.transaction(lock)
            assert gateway.forgets_at is None


@pytest.fixture
async def link(postgres_server, monkeypatch):
    monkeypatch.setattr(liveness, "SILENT_S", 0.1)
    monkeypatch.setattr(liveness, "_TICK_S", 0.05)
    async with Link(postgres_server) as link:
        yield link


@pytest.fixture
async def events(link, own_url):
    async with Patient(through(link, own_url)) as events:
        await events._engine._stop_background_work()
        await events.append("a", new(), 0)
        yield events


def large(size):
    return [NewEvent.json("Large", "x" * size)]


@pytest.mark.parametrize(
    ("text", "is_response"), [(b"Large", False), (b"COMMIT", False), (b"COMMIT", True)]
)
async def test_a_repository_repeats_an_append_that_is_late_or_lost(link, events, text, is_response):
    link.lose(text, is_response=is_response)
    result = await asyncio.wait_for(events.append("a", large(200_000)), DEADLINE_S)
    assert (link.lost, result.duplicate, result.streams[0].last_version) == (1, False, 2)
    assert len(await events.read_stream("a")) == 2


WRITES = {
    "timer": lambda events: events.append("a", [], 1, timers=[Timer("t", timedelta(days=1), new()[0])]),
    "mark": lambda events: events.move_marks(0, [Mark("m", 1, 1)]),
    "deletion": lambda events: events.delete("a", expected_version=1),
}


@pytest.mark.parametrize("write", WRITES)
async def test_each_kind_of_write_recognizes_its_own_commit(link, events, write):
    link.lose(b"COMMIT", is_response=True)
    result = await asyncio.wait_for(WRITES[write](events), DEADLINE_S)
    assert (link.lost, result.duplicate) == (1, False)


@pytest.mark.parametrize(
    ("error", "raised"),
    [(Unavailable("down"), OutcomeUnknown), (WrongExpectedVersion("a", "1", 2), WrongExpectedVersion)],
)
async def test_only_a_conflict_shows_that_a_lost_commit_has_failed(
    link, events, monkeypatch, error, raised
):
    transact = events._engine._transact

    async def fail_after_the_loss(*arguments, **options):
        if link.lost:
            raise error
        return await transact(*arguments, **options)

    monkeypatch.setattr(events._engine, "_transact", fail_after_the_loss)
    link.lose(b"COMMIT")
    with pytest.raises(raised):
        await asyncio.wait_for(events.append("a", new(), 1), DEADLINE_S)


@pytest.mark.parametrize("text", [b"Large", b"COMMIT"])
async def test_an_append_ends_although_each_attempt_is_late(link, events, text):
    link.delays[text] = 1.0
    await asyncio.wait_for(events.append("a", large(1)), DEADLINE_S)
    assert len(await events.read_stream("a")) == 2


async def test_a_commit_that_nobody_repeats_keeps_its_connection(link, events):
    link.delays[b"COMMIT"] = 1.0
    assert await events._engine._pool.transaction(lambda connection: connection.fetchval("SELECT 7")) == 7


async def test_slow_uploads_keep_their_connections(link, own_url):
    async with without_maintenance(Client(through(link, own_url), timeout_s=DEADLINE_S)) as client:
        link.bytes_per_s = 75_000
        await asyncio.gather(*[client.append(name, large(70_000)) for name in "abc"])
    assert link.uploaded.count(b"Large") == 3
    assert link.uploaded.count(b"x") > len(link.uploaded) / 2, "the probe leaves the link to the uploads"


async def test_a_client_works_without_the_drivers_private_members(own_url, monkeypatch, caplog):
    for name in ("_TRANSPORT", "_POOLED_CONNECTION", "_ON_NOTIFICATION"):
        monkeypatch.setattr(driver_internals, name, f"_no{name}")
    driver_internals._warn_once.cache_clear()

    def warnings():
        return [each for each in caplog.records if each.module == "driver_internals"]

    async with (
        asyncio.timeout(DEADLINE_S),
        Client(own_url, timeout_s=DEADLINE_S) as reader,
        Client(own_url, timeout_s=DEADLINE_S) as writer,
        reader.subscribe(stream="a") as subscription,
    ):
        received = asyncio.ensure_future(anext(aiter(subscription)))
        await until(lambda: len(warnings()) == 2)
        await writer.append("a", large(100_000))
        assert (await received).type == "Large"
    assert len(warnings()) == 2


async def test_the_relay_replaces_its_connection(gateway, monkeypatch):
    monkeypatch.setattr("allsource.outbox.databases._STATEMENT_S", 10 * DEADLINE_S)
    database = database_of(gateway.url)
    async with asyncio.timeout(DEADLINE_S):
        await database.run(("SELECT 1", ()))
        gateway.forget()
        assert await database.run(("SELECT 1", ()))
    await database.close()
