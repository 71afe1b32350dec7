"""Notifications wake the readers of other clients, and polling finds the events that have none."""

import asyncio

import pytest

from allsource.client import Client, NewEvent
from allsource.database import hints, suspended
from allsource.database.hints import HINTED_POLL_S, PollSchedule
from allsource.database.store import Store
from allsource.repository import open_repository
from allsource.storage.model.backoff import IDLE_POLL_S, poll_interval_s
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.target import parse_target
from tests.support.postgres import sql, wait_for
from tests.waiting import DEADLINE_S, until

_READER = "FROM pg_stat_activity WHERE application_name = 'hinted_reader'"


async def test_hints_arrive_on_the_only_connection_and_on_its_successor(own_url, monkeypatch):
    received, receive = [], hints.Hints._receive
    monkeypatch.setattr(hints.Hints, "_receive", lambda *given: received.append(receive(*given)))
    monkeypatch.setattr(hints, "_RETRY_S", 0.01)
    async with (
        Client(f"{own_url}&pool_size=1&application_name=hinted_reader", timeout_s=60) as reader,
        Client(own_url, timeout_s=60) as writer,
        reader.subscribe(stream="s") as subscription,
        asyncio.timeout(DEADLINE_S),
    ):
        events = aiter(subscription)
        for _ in range(2):
            sql(own_url, f"SELECT count(pg_terminate_backend(pid)) {_READER}")
            await reader.read_mark(0, "m")
            received.clear()
            while not received:
                await writer.append("s", NewEvent.json("Polled"))
                await anext(events)
        monkeypatch.setattr(PollSchedule, "pause_s", lambda *_: 3600)
        for _ in range(5):
            await writer.append("s", NewEvent.json("Hinted"))
            assert (await anext(events)).type == "Hinted"
        assert sql(own_url, f"SELECT count(*) {_READER}") == 1


async def test_an_event_without_a_hint_is_delivered(own_url):
    async with (
        Client(own_url, timeout_s=60) as client,
        open_repository(own_url) as repository,
        client.subscribe(stream="s") as subscription,
        asyncio.timeout(DEADLINE_S),
    ):
        events = aiter(subscription)
        for version, writer in enumerate([client, repository] * 2):
            await writer.append("s", NewEvent.json("T"), version)
            assert (await anext(events)).version == version + 1


@pytest.mark.parametrize(("hint_at", "pause_s"), [(60.01, HINTED_POLL_S), (60.1, poll_interval_s(0.2))])
def test_a_reader_polls_often_only_after_events_without_a_timely_hint(hint_at, pause_s):
    schedule = PollSchedule(0)
    assert schedule.pause_s(59) == IDLE_POLL_S
    schedule.polled(59.99, 60, 1)
    schedule.hinted(hint_at, 1)
    schedule.polled(60.11, 60.12, 0)
    schedule.hinted(60.14, 3)
    schedule.polled(60.14, 60.15, 3)
    assert schedule.pause_s(60.2) == pytest.approx(pause_s)
    assert schedule.pause_s(70) == IDLE_POLL_S


def test_the_hint_for_a_reaction_does_not_pass_for_that_of_its_cause():
    schedule = PollSchedule(0)
    schedule.polled(59.99, 60, 1)
    schedule.hinted(60.01, 1)
    schedule.polled(60.01, 60.02, 1)
    assert schedule.pause_s(60.1) < HINTED_POLL_S / 10


async def test_closing_aborts_no_statement(postgres_server, own_url, monkeypatch):
    """The server logs a FATAL error if it cannot send a response."""
    monkeypatch.setattr("allsource.storage.postgres.pool.DRAIN_S", DEADLINE_S)
    outcomes = []

    async def slowly(store, *_, **__):
        outcomes.append("begun")
        await store._pool.transaction(finish)

    async def finish(connection):
        await connection.execute("SELECT pg_sleep(0.2)")
        outcomes.append("finished")

    monkeypatch.setattr(Store, "notify", slowly)
    logged = len(postgres_server.log())
    async with Client(f"{own_url}&application_name=hinted_reader", timeout_s=60) as client:
        await client.append("s", NewEvent.json("T"))
        await until(lambda: outcomes)
    await asyncio.to_thread(wait_for, own_url, f"SELECT count(*) {_READER}", 0)
    assert outcomes == ["begun", "finished"]
    assert "FATAL" not in postgres_server.log()[logged:]


async def test_a_blocked_session_of_another_program_is_not_ended(own_url):
    other = await connect(parse_target(own_url))
    other._transport.pause_reading()
    dump = asyncio.create_task(other.execute("SELECT repeat('x', 4 << 20)"))
    blocked = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'ClientWrite'"
    await asyncio.to_thread(wait_for, own_url, blocked, 1)
    async with Store(own_url, maintains=False) as store:
        assert not await store.fetch(suspended.END_BLOCKED, 0)
    other._transport.resume_reading()
    await dump
    await other.close()
