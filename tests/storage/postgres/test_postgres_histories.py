"""A repository's readers after a failover, a restore or a crash of its database."""

import asyncio
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AsyncExitStack
from itertools import count

import pytest

from allsource import open_repository
from allsource.eventsourcing.context import BoundedContext
from allsource.repository.api import feed_of, history_after
from allsource.storage.model.errors import ConditionFailed, HistoryChanged, Unavailable
from allsource.storage.model.events import NewEvent
from allsource.storage.model.labels import Condition, Match
from allsource.storage.model.queries import MarksIn
from allsource.storage.model.reads.subscriptions import EventSource
from tests.pyeventsourcing.events import stored
from tests.storage.postgres_proxies import Relay, pgbouncer
from tests.storage.postgres_server import DEADLINE_S, PostgresServer
from tests.support.cursors import cursor_after

pytestmark = pytest.mark.postgres

STREAM = "order-{t}"
KINDS = [{"stream": STREAM}, {"tag": "t"}, {}, {"ordered": True}]
_numbers = count()


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    """Not the shared server, which is too large to copy."""
    with PostgresServer() as started:
        yield started


@pytest.fixture
def schema() -> str:
    return f"s{next(_numbers)}"


@pytest.fixture
def url(server, schema) -> str:
    return f"{server.dsn}&schema={schema}"


async def append(events, *types: str, stream: str = STREAM):
    new = [NewEvent.json(each) for each in types]
    async with asyncio.timeout(DEADLINE_S):
        while True:
            try:
                return await events.append(stream, new)
            except Unavailable:
                await asyncio.sleep(0.02)


async def read_to(subscription, last: str) -> list[str]:
    types = []
    async with asyncio.timeout(DEADLINE_S):
        async for event in subscription:
            types.append(event.type)
            if event.type == last:
                break
    return types


async def resume(events, kind: dict, cursor: str, last: str) -> tuple[list[str], str]:
    async with events.subscribe(**kind, after=cursor) as subscription:
        return await read_to(subscription, last), cursor_after(subscription)


async def fork_count(events) -> int:
    return len(await feed_of(events).lineage(EventSource("partition", 0))) - 1


async def test_running_readers_raise_only_if_a_snapshot_lacks_their_events(server, url):
    """The server keeps its timeline, and the connections to the pooler stay open."""
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        stack.enter_context(pgbouncer(server, "transaction", "server_login_retry = 0"))
        direct, pooled = [await enter(open_repository(each)) for each in (url, f"{url}&port=6432")]
        await append(direct, "Kept")
        await append(direct, "Kept", stream="quiet-{t}")
        snapshot = server.standby()
        (snapshot.directory / "data" / "standby.signal").unlink()
        await append(direct, "Lost")
        readers = [await enter(direct.subscribe(**kind)) for kind in KINDS]
        readers.append(await enter(pooled.subscribe(stream=STREAM)))
        quiet = await enter(direct.subscribe(stream="quiet-{t}"))
        for reader in readers:
            await read_to(reader, "Lost")
        await read_to(quiet, "Kept")
        query = Match(types=["Lost"])
        seen = await direct.read_tag("t", query=query)

        server.take_data_of(snapshot)
        appended = await append(pooled, "New", "Last")
        await append(direct, "New", stream="quiet-{t}")

        assert await read_to(quiet, "New") == ["New"]
        for reader, kind in zip(readers, [*KINDS, KINDS[0]], strict=True):
            with pytest.raises(HistoryChanged) as caught:
                await read_to(reader, "Last")
            assert (await resume(direct, kind, caught.value.details["cursor"], "Last"))[0] == [
                "New",
                "Last",
            ]
        stale = Condition([query], seen.last_number, history=seen.history)
        with pytest.raises(ConditionFailed):
            await direct.append(STREAM, NewEvent.json("Decided"), fail_if=stale)
        with pytest.raises(HistoryChanged):
            await direct.move_marks(0, MarksIn(seen.history, [("m", 1, 1)]))
        await direct.move_marks(0, MarksIn(history_after(pooled, appended), [("m", 1, 1)]))
        assert await fork_count(direct) == 1


async def test_a_saved_cursor_raises_only_if_a_dump_lacks_its_events(server, schema, url):
    async with open_repository(url) as events:
        await append(events, "Other", "Other", stream="other-{t}")
        await append(events, "Kept")
        kept = [(await resume(events, kind, "", "Kept"))[1] for kind in KINDS]
        dump = server.dump(schema)
        await append(events, "Lost")
        lost = [(await resume(events, kind, "", "Lost"))[1] for kind in KINDS]
    server.psql(dump)
    async with open_repository(url) as events:
        await append(events, "New", "Last")
        for kind, valid, invalid in zip(KINDS, kept, lost, strict=True):
            assert (await resume(events, kind, valid, "Last"))[0] == ["New", "Last"]
            with pytest.raises(HistoryChanged):
                await resume(events, kind, invalid, "Last")


async def test_cursors_stay_valid_when_the_events_around_their_forks_are_deleted(server, schema, url):
    cursors = []
    for name in ("First", "Second"):
        async with open_repository(url) as events:
            await append(events, name, "Unread")
            cursors += [(kind, (await resume(events, kind, "", name))[1]) for kind in KINDS[:2]]
        server.psql(server.dump(schema))
    async with open_repository(url) as events:
        await append(events, "Deleted", "Last")
        await events.truncate(STREAM, 6)
        assert await fork_count(events) == 2
        for kind, cursor in cursors:
            assert (await resume(events, kind, cursor, "Last"))[0] == ["Last"]


async def test_a_saved_cursor_raises_only_if_a_cold_copy_lacks_its_events(server, url):
    async with open_repository(url) as events:
        await append(events, "Kept")
        kept = [(await resume(events, kind, "", "Kept"))[1] for kind in KINDS]
    data, saved = server.directory / "data", server.directory / "saved"
    server.stop()
    await asyncio.to_thread(subprocess.run, ["cp", "-a", data, saved], check=True)
    server.start()
    async with open_repository(url) as events:
        await append(events, "Lost")
        lost = [
            (await resume(events, kind, valid, "Lost"))[1] for kind, valid in zip(KINDS, kept, strict=True)
        ]
    server.stop()
    shutil.rmtree(data)
    saved.rename(data)
    server.start()
    async with open_repository(url) as events:
        await append(events, "New", "Last")
        for kind, valid, invalid in zip(KINDS, kept, lost, strict=True):
            assert (await resume(events, kind, valid, "Last"))[0] == ["New", "Last"]
            with pytest.raises(HistoryChanged):
                await resume(events, kind, invalid, "Last")


async def test_a_clean_restart_is_told_from_a_crash(server, schema, url):
    """The role is not a superuser, and the server hides its timeline."""
    server.psql(
        f"CREATE ROLE plain LOGIN; CREATE SCHEMA {schema} AUTHORIZATION plain;"
        " REVOKE EXECUTE ON FUNCTION pg_walfile_name FROM PUBLIC"
    )
    async with open_repository(url.replace("postgres@", "plain@")) as events:
        for gently, forks in ((True, 1), (False, 2)):
            server.restart(gently=gently)
            await asyncio.gather(*[append(events, "New", stream=f"s-{number}") for number in range(4)])
            assert await fork_count(events) == forks
        assert not events._engine._pool.histories.forks[1].is_from_dump, "that would suspend retention"
        _, restart, crash = await feed_of(events).lineage(EventSource("partition", 0))
        assert (restart.is_intact, crash.is_intact) == (True, False)


async def test_a_role_that_only_reads_learns_of_a_fork_that_another_records(server, schema, url):
    async with open_repository(url) as events:
        dump = server.dump(schema)
        await append(events, "Lost")
        _, cursor = await resume(events, KINDS[0], "", "Lost")
    server.psql(f"{dump}\nCREATE ROLE reader LOGIN IN ROLE pg_read_all_data")
    async with open_repository(url.replace("postgres@", "reader@")) as reader:
        assert await fork_count(reader) == 0
        async with open_repository(url) as events:
            await append(events, "New", "Last")
        with pytest.raises(HistoryChanged):
            await resume(reader, KINDS[0], cursor, "Last")


async def test_sessions_that_outlast_a_promotion_do_not_mix_histories(server, schema):
    async with AsyncExitStack() as stack:
        relays = [stack.enter_context(Relay(server)) for _ in range(2)]
        early, late = [
            await stack.enter_async_context(open_repository(f"{relay.url}&schema={schema}"))
            for relay in relays
        ]
        await append(late, "Kept")
        standby = stack.enter_context(server.standby(primary_conninfo=""))
        await append(late, "Lost")
        _, cursor = await resume(late, KINDS[0], "", "Lost")

        relays[0].server = standby
        await early._engine._pool._pool.expire_connections()
        while len(await early.read_stream(STREAM, consistency="local")) > 1:
            early._engine._pool._drop_kept()
        standby.psql("SELECT pg_promote()")
        await append(early, "New", "Last")
        with pytest.raises(HistoryChanged):
            await resume(early, KINDS[0], cursor, "Last")

        async with late._engine._pool.connection(), AsyncExitStack() as held:
            relays[1].server = standby  # the old primary still serves the open connections
            while late._engine.history != early._engine.history:
                await held.enter_async_context(late._engine._pool.connection())
        assert [event.type for event in await late.read_stream(STREAM)] == ["Kept", "New", "Last"]


async def test_a_dump_is_recognized_on_a_new_server_that_assigns_the_same_object_ids(server, schema, url):
    async with open_repository(url) as events:
        await append(events, "Kept")
    dump, object_ids = server.dump(schema), set()
    for restores in (1, 2):
        with PostgresServer() as new:
            new.psql(f"CREATE SCHEMA {schema};\n{dump}")
            object_ids.add(new.psql(f"SELECT '{schema}.meta'::regclass::oid"))
            async with open_repository(f"{new.dsn}&schema={schema}") as events:
                assert [fork.is_from_dump for fork in events._engine._pool.histories.forks] == [
                    True
                ] * restores
            dump = new.dump(schema)
    assert len(object_ids) == 1


async def test_a_follower_continues_through_a_clean_restart(server, url):
    bank = BoundedContext("Bank")
    async with open_repository(url) as events:
        (tracked,) = await bank.insert_events(events, [stored("a", 1)])
        server.restart(gently=True)
        await append(events, "Reconnected")
        new = await bank.insert_events(events, [stored("a", 2)])
        for context in (bank, BoundedContext("Bank")):
            following = await context.select_notifications(events, tracked, 10, None, (), False)
            assert [each.id for each in following] == new
