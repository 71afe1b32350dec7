"""Notifications wake the readers of other clients, and polling finds the events that have none."""

import asyncio

import pytest

from allsource.client import Client, NewEvent
from allsource.database import hints
from allsource.database.hints import HINTED_POLL_S, PollSchedule
from allsource.repository import open_repository
from allsource.storage.model.backoff import IDLE_POLL_S, poll_interval_s
from tests.support.postgres import sql
from tests.waiting import DEADLINE_S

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
    schedule.changed(60, is_announced=False)
    schedule.hinted(hint_at)
    schedule.changed(60.15, is_announced=True)
    assert schedule.pause_s(60.2) == pytest.approx(pause_s)
    assert schedule.pause_s(70) == IDLE_POLL_S
