"""What timers and retention do after a change of one database's server (rule 132)."""

import asyncio
import subprocess
import sys
from datetime import timedelta
from itertools import count

import pytest

from allsource import Client, HistoryChanged, NewEvent, RetentionPolicy, Timer, open_repository
from allsource.storage.model.errors import Unavailable
from allsource.storage.model.recovery import restores
from tests.storage.postgres_proxies import Relay
from tests.storage.postgres_server import DEADLINE_S
from tests.support.cursors import STREAM, check_cursors, cursors, follow, write
from tests.support.store_repository import StoreRepository

pytestmark = pytest.mark.postgres

TIMEOUT = Timer("timeout", timedelta(hours=1), NewEvent.json("TimedOut"))
_numbers = count()


@pytest.fixture
def schema():
    return f"s{next(_numbers)}"


@pytest.fixture
def url(server, schema):
    return f"{server.dsn}&schema={schema}"


async def poll(events):
    """Wait until the repository has looked for timers, on whichever server responds now."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            try:
                return await events._engine._timer_time_us()
            except Unavailable:
                await asyncio.sleep(0.02)


async def place_order(events):
    await events.append("order-1", NewEvent.json("Placed"), timers=[TIMEOUT])


async def is_suspended(events):
    await poll(events)
    return await events.is_retention_suspended()


async def fires(events):
    await events.append("order-2", [], timers=[Timer("now", timedelta(), NewEvent.json("Due"))])
    async with asyncio.timeout(DEADLINE_S), events.subscribe(stream="order-2") as fired:
        return (await anext(aiter(fired))).type == "Due"


async def test_the_command_suspends_a_base_backup_until_it_is_resumed(server, url):
    async with open_repository(url) as events:
        await place_order(events)
    backup = server.standby()
    (backup.directory / "data" / "standby.signal").unlink()
    server.take_data_of(backup)
    async with StoreRepository(url, maintains=False, only_reads=True) as command:
        assert not (await command.stored_policies()).suspended
    command = [sys.executable, "-m", "allsource", "retention", "suspend", url]
    await asyncio.to_thread(subprocess.run, command, check=True)
    async with open_repository(url) as events:
        await events.append("order-3", [], timers=[Timer("now", timedelta(), NewEvent.json("Due"))])
        server.restart(gently=True)
        await poll(events)
        await events._engine._firing.round()
        assert len(await events.timers("order-3")) == 1
        await events.resume_retention()
        assert await fires(events)
    async with open_repository(url) as events:
        assert not await is_suspended(events)


async def test_policies_alone_are_suspended_too(server, schema, url):
    async with open_repository(url) as events:
        await events.set_retention([RetentionPolicy("order-", max_count=1)])
    server.psql(server.dump(schema))
    async with open_repository(url) as events:
        assert await events.is_retention_suspended()


async def test_after_a_crash_timers_fire_and_retention_waits_for_a_while(
    server, schema, url, monkeypatch, caplog
):
    """The role is not a superuser, and the server hides its write-ahead log."""
    monkeypatch.setattr("allsource.storage.upkeep.scheduler.INTERVAL_S", 3600)
    hidden = "pg_walfile_name, pg_current_wal_lsn, pg_current_wal_flush_lsn, pg_last_wal_replay_lsn"
    server.psql(
        f"CREATE ROLE plain LOGIN; CREATE SCHEMA {schema} AUTHORIZATION plain;"
        f" REVOKE EXECUTE ON FUNCTION {hidden} FROM PUBLIC"
    )
    url = url.replace("postgres@", "plain@")

    async def events_after_a_run(events):
        await events._engine._scavenger._run(is_thorough=False)
        return len(await events.read_stream("log"))

    async with open_repository(url) as events:
        await place_order(events)
        await events.append("log", [NewEvent.json("T") for _ in range(50)])
        await events.set_retention([RetentionPolicy("log", max_count=1)])
    server.restart(gently=False)
    async with open_repository(url) as events:
        assert await fires(events)
        assert await events_after_a_run(events) == 50
        assert restores.WAITING in caplog.text
        monkeypatch.setattr(restores, "RETENTION_WAIT_S", 0)
        assert await events_after_a_run(events) == 1


async def test_a_failover_that_loses_commits_suspends_nothing(server, schema):
    with Relay(server) as relay:
        async with open_repository(f"{relay.url}&schema={schema}") as events:
            await place_order(events)
            with server.standby(primary_conninfo="") as standby:
                await events.append("order-1", NewEvent.json("Paid"), cancel_timers=["timeout"])
                standby.psql(f"SELECT pg_promote(true, {DEADLINE_S:.0f})")
                relay.server = standby
                server.restart(gently=False)
                assert not await is_suspended(events)
                assert await events.timers("order-1")
                assert await fires(events)


@pytest.mark.parametrize("opened", [open_repository, Client], ids=["repository", "client"])
async def test_running_processes_notice_a_dump(server, schema, url, opened, monkeypatch):
    """Neither looks for timers, so each notices the restore by its first append or read."""
    monkeypatch.setattr("allsource.storage.embedded.firing.FiringTask.start", lambda _: None)

    async def append(*arguments):
        try:
            return await writer.append(*arguments)
        except Unavailable:
            return await writer.append(*arguments)

    async with opened(url) as writer, opened(url) as reader:
        await place_order(writer)
        await write(append, "old", 2)
        kept, dump = await cursors(reader), server.dump(schema)
        await write(append, "lost", 2)
        lost = await cursors(reader)
        server.psql(f"BEGIN; {dump}\nCOMMIT")
        await write(append, "new", 3)
        with pytest.raises(HistoryChanged):
            await follow(reader, {"stream": STREAM}, after=lost[1])
        await check_cursors(reader, kept, lost)
        assert await reader.is_retention_suspended()
