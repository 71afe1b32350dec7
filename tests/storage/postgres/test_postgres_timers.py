"""Timers in a PostgreSQL repository that several processes have open."""

import asyncio
from contextlib import AsyncExitStack
from datetime import timedelta

import pytest

from allsource import open_repository
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.postgres import timers
from tests.storage.timer_contract import after_firing, event, names, set_timers_like_0_12, timer
from tests.support.postgres import sql

pytestmark = pytest.mark.postgres


async def test_the_timers_of_a_closed_repository_are_fired_once_by_the_others(postgres_url: str) -> None:
    streams = [f"s-{number}" for number in range(80)]
    async with AsyncExitStack() as stack:
        others = [await stack.enter_async_context(open_repository(postgres_url)) for _ in range(3)]
        async with open_repository(postgres_url) as events:
            for stream in streams:
                await events.append(
                    stream, [], timers=[timer(name, timedelta(seconds=0.5)) for name in "ab"]
                )
        for stream in streams:
            assert [each.json() for each in await after_firing(others[0], stream)] == ["a", "b"]


async def test_an_erasure_neither_cancels_nor_keeps_a_timer_of_0_12_whose_append_is_uncertain(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_timers_like_0_12(monkeypatch)
    monkeypatch.setattr(timers, "placed", lambda record, place: record)
    async with open_repository(postgres_url) as events:
        await events.append("a", [], timers=[timer("alone")])
        await events.append("a", event(), labels=["ada"])
        assert (await events.erase_by_label(["ada"])).timers == 0

        await events.append("a", event(), labels=["ada"], timers=[timer("uncertain")])
        with pytest.raises(InvalidRequest) as raised:
            await events.erase_by_label(["ada"])
        assert raised.value.details == {"stream": "a", "timers": ["uncertain"]}
        await events.append("a", [], cancel_timers=["uncertain"])
        assert (await events.erase_by_label(["ada"])).events == 1
        assert await names(events, "a") == ["alone"]


async def test_a_cancelled_timer_is_purged_only_after_an_erasure(postgres_url: str) -> None:
    async def table_file() -> object:
        return await asyncio.to_thread(sql, postgres_url, "SELECT pg_relation_filenode('timers')")

    async with open_repository(postgres_url) as events:
        for _ in range(2):
            await events.append("a", [], timers=[timer("t", labels=["ada"])])
            await events.append("a", [], cancel_timers=["t"])
            before = await table_file()
            await events.scavenge()
            assert await table_file() == before
            await events.erase_by_label(["ada"])
            await events.scavenge()
            assert await table_file() != before
