"""Which changes of a server suspend retention and timers (rule 132)."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from allsource import NewEvent, RetentionPolicy, Timer
from allsource.database.store import Store
from allsource.storage.model.errors import Unavailable
from allsource.storage.repository import open_repository
from tests.storage.postgres_proxies import Relay
from tests.storage.postgres_server import DEADLINE_S, PostgresServer

pytestmark = pytest.mark.postgres

TIMEOUT = Timer("timeout", timedelta(hours=1), NewEvent.json("TimedOut"))


@pytest.fixture
def server():
    with PostgresServer() as started:
        yield started


async def poll(events):
    """Wait until the repository has looked for timers, on whichever server responds now."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            try:
                return await events._timer_time_us()
            except Unavailable:
                await asyncio.sleep(0.02)


async def place_order(events):
    await events.append("order-1", NewEvent.json("Placed"), timers=[TIMEOUT])
    await poll(events)


async def is_suspended(events):
    await poll(events)
    return await events.is_retention_suspended()


async def test_a_timer_of_a_base_backup_waits_until_it_is_resumed(server):
    async with open_repository(server.dsn) as events:
        await place_order(events)
    backup = server.standby()
    (backup.directory / "data" / "standby.signal").unlink()
    server.take_data_of(backup)
    async with Store(server.dsn, maintains=False, only_reads=True) as command:
        assert (await command.stored_policies()).suspended
    async with open_repository(server.dsn) as events:
        await events.append("order-2", [], timers=[Timer("now", timedelta(), NewEvent.json("Due"))])
        server.restart(gently=True)
        await poll(events)
        await events._firing._round(await events._firing._now_us())
        assert len(await events.timers("order-2")) == 1
        await events.resume_retention()
        await events._firing._round(await events._firing._now_us())
        async with asyncio.timeout(DEADLINE_S):
            while await events.timers("order-2"):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
    async with open_repository(server.dsn) as events:
        assert not await is_suspended(events)


async def test_policies_alone_are_suspended_too(server):
    async with open_repository(server.dsn) as events:
        await events.set_retention([RetentionPolicy("order-", max_count=1)])
    server.psql(server.dump("allsource"))
    async with open_repository(server.dsn) as events:
        assert await events.is_retention_suspended()


async def test_a_restart_and_a_crash_suspend_nothing(server):
    async with open_repository(server.dsn) as events:
        await place_order(events)
        for gently in (True, False):
            server.restart(gently=gently)
            assert not await is_suspended(events)
    for gently in (True, False):  # no process survives these
        server.restart(gently=gently)
        async with open_repository(server.dsn) as events:
            assert not await is_suspended(events)
    server.restart(gently=False)
    server.restart(gently=True)
    async with open_repository(server.dsn) as events:
        assert not await is_suspended(events)


async def test_a_switchover_while_the_application_is_stopped_suspends_nothing(server):
    with server.standby() as standby:
        async with open_repository(server.dsn) as events:
            await place_order(events)
        server.stop(gently=True)
        standby.psql(f"SELECT pg_promote(true, {DEADLINE_S:.0f})")
        async with open_repository(standby.dsn) as events:
            assert await events.timers("order-1")
            assert not await is_suspended(events)


async def test_a_disk_snapshot_that_was_last_in_use_an_hour_ago_is_a_restore(server):
    async with open_repository(server.dsn) as events:
        await place_order(events)
    an_hour_ago = "convert_to((extract(epoch FROM now()) - 3600)::text, 'UTF8')"
    server.psql(f"UPDATE allsource.meta SET value = {an_hour_ago} WHERE name = 'in_use'")
    server.restart(gently=False)
    async with open_repository(server.dsn) as events:
        assert await is_suspended(events)


async def test_a_restore_without_timers_and_policies_suspends_nothing(server):
    async with open_repository(server.dsn) as events:
        await events.append("order-0", NewEvent.json("Placed"))
    server.psql(server.dump("allsource"))
    async with open_repository(server.dsn) as events:
        await place_order(events)
        assert not await is_suspended(events)


@pytest.mark.parametrize("lost", ["nothing", "its own append", "another's cancellation"])
async def test_a_failover_suspends_if_any_process_has_seen_more(server, lost):
    with Relay(server) as early, Relay(server) as late:
        async with open_repository(early.url) as first, open_repository(late.url) as second:
            for events in (first, second):
                await events._stop_background_work()  # the test decides what each has seen
            await place_order(first)
            await poll(second)
            with server.standby(primary_conninfo="") as standby:
                async with open_repository(f"{standby.dsn}&target_session_attrs=prefer-standby") as reader:
                    assert not await reader.is_retention_suspended()
                if lost == "its own append":
                    await second.append("order-1", NewEvent.json("Paid"), cancel_timers=["timeout"])
                elif lost != "nothing":
                    await first.append("order-1", [], cancel_timers=["timeout"])
                    await poll(second)
                server.stop(gently=False)
                standby.psql(f"SELECT pg_promote(true, {DEADLINE_S:.0f})")
                early.server = late.server = standby
                assert not await is_suspended(first)
                assert await is_suspended(second) == await is_suspended(first) == (lost != "nothing")
