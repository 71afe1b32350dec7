"""A connection that has died silently is replaced before its timeout, and a slow one is left alone."""

import asyncio
from contextlib import ExitStack
from time import monotonic

import pytest

from allsource.outbox.databases import database_of
from allsource.storage.model.errors import Unavailable
from allsource.storage.postgres import liveness
from allsource.storage.postgres.failures import connection_errors
from allsource.storage.postgres.repository import PostgresEventStreamRepository
from allsource.storage.postgres.target import parse_target
from tests.storage.postgres_proxies import Relay, pgbouncer
from tests.storage.repository_contract import new
from tests.waiting import DEADLINE_S, until

pytestmark = pytest.mark.postgres


class Patient(PostgresEventStreamRepository):
    """No timeout of its own or of the server ends a wait during a test."""

    _frozen_s = 10 * DEADLINE_S

    def __init__(self, url):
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
        await events._stop_background_work()
        await asyncio.gather(*[events._pool.fetch("SELECT pg_sleep(0.1)") for _ in range(4)])
        gateway.forget()
        await events.append("a", new(), 0)
        await asyncio.gather(*[events._pool.fetch("SELECT pg_sleep(0.1)") for _ in range(4)])
    assert checks.count(True) == 1


async def test_a_slow_statement_keeps_its_connection(gateway, own_url, checks):
    async with asyncio.timeout(DEADLINE_S), Patient(through(gateway, own_url)) as events:
        await events._stop_background_work()

        async def work(connection):
            while not checks:
                await connection.execute("SELECT pg_sleep(2)")

        await events._pool.transaction(work)
    assert not any(checks)


async def test_a_connection_that_responds_during_a_slow_check_is_kept(own_url, monkeypatch, checks):
    """In a pooler's queue, the check takes as long as the statement, and the next one is overdue too."""
    has_responded = asyncio.Event()

    async def is_queued(_, traffic):
        await has_responded.wait()
        await until(lambda: traffic.is_overdue(monotonic()))
        return False

    async def work(connection):
        await connection.execute("SELECT pg_sleep(1)")
        has_responded.set()
        while not checks:
            await connection.execute("SELECT pg_sleep(1)")

    async with asyncio.timeout(DEADLINE_S), Patient(own_url) as events:
        await events._stop_background_work()
        async with events._pool.connection() as connection:
            monkeypatch.setattr(liveness, "SILENT_S", 0.05)
            monkeypatch.setattr(liveness, "_is_running", is_queued)
            monkeypatch.setattr(liveness, "_RECHECK_S", DEADLINE_S)
            await work(connection)
    assert checks == [False]


async def test_the_locks_of_a_dead_connection_are_released(postgres_server, own_url):
    with Relay(postgres_server) as gateway:
        async with asyncio.timeout(DEADLINE_S), Patient(through(gateway, own_url)) as events:

            async def lock(connection):
                await connection.execute("SELECT FROM partitions FOR UPDATE")
                gateway.forget()
                await connection.execute("SELECT")

            with pytest.raises(connection_errors()):
                await events._pool.transaction(lock)
            await events.append("a", new(), 0)


async def test_a_slow_transfer_is_not_overdue(own_url):
    async with Patient(own_url) as events, events._pool.connection() as connection:
        traffic, received_at = connection.traffic, connection.traffic.received_at
        connection._transport.pause_reading()
        sending = asyncio.create_task(
            connection.fetchval("SELECT length(($1::bytea[])[1])", [bytes(1 << 20)])
        )
        await until(lambda: traffic.statement)
        assert not traffic.is_overdue(traffic.sent_at + 5)
        assert traffic.is_overdue(traffic.sent_at + 15)
        connection._transport.resume_reading()
        await sending
        assert traffic.received_at > received_at


async def test_the_relay_replaces_its_connection(gateway, monkeypatch):
    monkeypatch.setattr("allsource.outbox.databases._STATEMENT_S", 10 * DEADLINE_S)
    database = database_of(gateway.url)
    async with asyncio.timeout(DEADLINE_S):
        await database.run(("SELECT 1", ()))
        gateway.forget()
        with pytest.raises(Unavailable):
            await database.run(("SELECT 1", ()))
        assert await database.run(("SELECT 1", ()))
    await database.close()
