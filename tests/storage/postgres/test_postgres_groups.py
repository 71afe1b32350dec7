"""A repository obeys the consumer groups that a client keeps in its tables."""

import asyncio
from contextlib import ExitStack
from unittest.mock import AsyncMock

import pytest

from allsource import PostgresEventStreamRepository as Repository
from allsource.storage.model.appends.append import AppendPart, AppendRequest
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.deletion.stored_errors import REMOVED
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import Unavailable
from allsource.storage.model.events import NewEvent
from allsource.storage.model.expected import ANY
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names import groups
from allsource.storage.postgres import leases, stored_errors
from allsource.storage.postgres.pool import Pool
from allsource.storage.postgres.scavenging import preview
from allsource.storage.postgres.target import parse_target
from allsource.storage.upkeep import scheduler
from tests.storage.postgres_proxies import pgbouncer
from tests.support.postgres import sql
from tests.support.store_repository import StoreRepository
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.postgres

STREAM = "order-1"
P = partition_of(STREAM, 32)
OWN, LINKS = groups.stream_of_group("g"), groups.parked_stream("g", P, 32)
WITH_ERRORS = LINKS, groups.failures_stream("g"), groups.retries_stream("g", P, 32)
KEEP_ONE = [RetentionPolicy("order-", max_count=1)]


@pytest.fixture
async def store(own_url, monkeypatch):
    """A store without background work, in which `STREAM` has the versions and positions 1 to 9."""
    monkeypatch.setattr(stored_errors, "ERRORS_AT_ONCE", 2)
    async with StoreRepository(own_url, maintains=False) as store:
        await store.append(STREAM, [NewEvent.json("T", n) for n in range(9)])
        yield store


async def write(store, stream, event):
    request = AppendRequest((AppendPart(stream, ANY, pack_events([event], compress=False)),))
    return await store.appended(request, partition_of(stream, 32))


async def move(store, position, generation=1, prefix=None):
    marks = [Mark(groups.mark_of_group("g"), position, generation)]
    if prefix is not None:
        marks.append(Mark(groups.scope_mark("g"), groups.scope_of(prefix), generation))
    await store.appended(AppendRequest((), marks=tuple(marks), partition=P), P)


def error_about(version, stream=LINKS, **options):
    record = {"stream": STREAM, "position": version, "version": version, "error": "Ada"}
    if stream == LINKS:
        return NewEvent.json(groups.PARKED, {**record, "type": "T", "attempts": 1}, **options)
    return NewEvent.json(groups.FAILED, {**record, "partition": P}, **options)


async def errors_in(store, stream):
    errors = [event.json()["error"] for event in await store.read_stream(stream)]
    rows = await store.fetch(
        "SELECT payload ->> 'error' FROM events WHERE stream_id = $1 ORDER BY version", stream
    )
    assert [error for (error,) in rows] == errors
    return errors


async def run(store):
    """Make a background run, and return the first version of `STREAM`."""
    await store._scavenger._run(is_thorough=False)
    return (await store.stream_info(STREAM)).first_version


async def test_retention_waits_only_for_followers_and_only_if_the_policy_says_so(store):
    await write(store, OWN, NewEvent.json(groups.CREATED))
    await write(store, LINKS, error_about(1))
    await store.set_retention([RetentionPolicy("order-", max_count=7, wait_for_groups=False)])
    assert await run(store) == 3
    assert await errors_in(store, LINKS) == [REMOVED]
    await store.set_retention([RetentionPolicy("order-", max_bytes=1)], replacing=await store.retention())
    await move(store, 4, prefix="order-")
    assert await run(store) == 5
    await move(store, 4, generation=2, prefix="invoice-")
    assert await run(store) == 10


@pytest.mark.parametrize("change", ["created", "reset"])
async def test_the_groups_are_checked_again_under_the_partitions_lock(store, monkeypatch, change):
    transact = store._scavenging._transact
    if change == "reset":
        await write(store, OWN, NewEvent.json(groups.CREATED))
        await move(store, 9)

    async def overtaken(work):
        await (move(store, 0, 2) if change == "reset" else write(store, OWN, NewEvent.json(groups.CREATED)))
        return await transact(work)

    monkeypatch.setattr(store._scavenging, "_transact", overtaken)
    await store.set_retention(KEEP_ONE)
    assert await run(store) == 1


async def test_a_preview_reads_the_groups_of_a_standby(store, monkeypatch):
    await write(store, OWN, NewEvent.json(groups.CREATED))
    await write(store, LINKS, error_about(3))
    await move(store, 9)
    monkeypatch.setattr(store.freshness, "check", AsyncMock(side_effect=Unavailable("a standby")))
    (found,) = await preview(store._engine, store.fetch, tuple(KEEP_ONE), 0)
    assert (found.events, found.held, found.is_parked) == (2, 6, True)


async def test_a_removal_takes_the_errors_stored_before_and_after_it(store):
    async def fail():
        for stream in WITH_ERRORS:
            for version in (1, 2, 3):
                await write(store, stream, error_about(version, stream))

    async def check(expected):
        assert await errors_in(store, LINKS) == expected
        await run(store)
        assert [await errors_in(store, stream) for stream in WITH_ERRORS] == [expected] * 3

    await fail()
    await store.erase(STREAM, [3])
    await check(["Ada", "Ada", REMOVED])
    await store.truncate(STREAM, 2)
    await check([REMOVED, "Ada", REMOVED])
    await fail()
    await check([REMOVED, "Ada", REMOVED] * 2)
    await store.delete(STREAM)
    await store.append(STREAM, NewEvent.json("T"))
    await check([REMOVED] * 6)
    late = error_about(1)
    assert [(await write(store, LINKS, late)).duplicate for _ in range(2)] == [False, True]


async def test_an_error_that_is_removed_after_a_purge_gets_another(store, monkeypatch):
    purges = []

    async def purge(*_):
        purges.append(True)

    monkeypatch.setattr(store._scavenging, "_purge", purge)
    await store.erase(STREAM)
    await store.scavenge()
    for count, stream in enumerate(WITH_ERRORS, 2):
        await write(store, stream, error_about(1, stream))
        await store.scavenge()
        await store.scavenge()
        assert len(purges) == count


@pytest.mark.parametrize("through", ["role", "pooler"])
async def test_a_process_follows_the_first_deletion_and_policy_of_another(
    store, postgres_server, own_url, monkeypatch, through
):
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.02)
    failures, name = groups.failures_stream("g"), parse_target(own_url).schema
    await write(store, OWN, NewEvent.json(groups.CREATED))
    await write(store, failures, error_about(9, failures))
    await move(store, 4)
    with ExitStack() as stack:
        if through == "pooler":
            url = f"{stack.enter_context(pgbouncer(postgres_server, 'transaction'))}&schema={name}"
        else:
            url = own_url.replace("postgres@", f"{name}@")
            sql(
                own_url,
                f"CREATE ROLE {name} LOGIN; GRANT USAGE ON SCHEMA {name} TO {name};"
                f" GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {name} TO {name}",
            )
        async with Repository(url, pool_size=1), asyncio.timeout(DEADLINE_S):
            await store.erase(STREAM, [9])
            while (await store.read_stream(failures))[0].json()["error"] != REMOVED:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            await store.set_retention(KEEP_ONE)
            while (await store.stream_info(STREAM)).first_version != 5:  # noqa: ASYNC110
                await asyncio.sleep(0.02)


async def test_an_idle_process_sends_few_statements_however_much_a_group_holds(store, monkeypatch):
    await write(store, OWN, NewEvent.json(groups.CREATED))
    for number in range(20):
        await store.append(f"order-x{number}", [NewEvent.json("T"), NewEvent.json("T")])
    await store.set_retention(KEEP_ONE)
    await store.erase(STREAM, [9])
    uses, connection, per_minute = [], Pool.connection, int(60 / scheduler.INTERVAL_S)
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0)
    monkeypatch.setattr(leases, "RENEW_S", 3600)  # on a busy machine, a run would renew its lease
    monkeypatch.setattr(Pool, "connection", lambda *a, **k: uses.append(1) or connection(*a, **k))
    for _minute in range(2):
        uses.clear()
        for _ in range(per_minute):
            await store._scavenger.run_if_due()
    assert per_minute < len(uses) <= 20
