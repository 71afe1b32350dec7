"""One process at a time fires timers and applies retention, and another continues its work."""

import asyncio
from contextlib import ExitStack
from datetime import UTC, datetime

import asyncpg
import pytest

from allsource import NewEvent, RetentionPolicy, StorageFault
from allsource.storage.postgres import leases, scavenging
from allsource.storage.postgres.leases import Lease
from allsource.storage.postgres.target import parse_target
from allsource.storage.upkeep.scheduler import ScavengeScheduler
from tests.storage.postgres_proxies import pgbouncer
from tests.storage.timer_contract import after_firing, timer
from tests.support.postgres import sql
from tests.support.store_repository import StoreRepository

pytestmark = pytest.mark.postgres

PAST = datetime(2020, 1, 1, tzinfo=UTC)
ORDERS = [f"order-{number}" for number in range(8)]
KEEP_ONE = RetentionPolicy("sensor-", max_count=1)


@pytest.fixture
async def stores(own_url, few_partitions, monkeypatch):
    """Two processes, whose background work the test starts. Their leases do not expire."""
    monkeypatch.setattr(leases, "EXPIRES_S", 3600)
    monkeypatch.setattr(leases, "RENEW_S", 0)
    monkeypatch.setattr(leases, "_RELEASE_S", 3600)
    monkeypatch.setattr(scavenging, "STREAMS_AT_ONCE", 2)
    monkeypatch.setattr("allsource.storage.upkeep.scheduler.INTERVAL_S", 3600)
    async with (
        StoreRepository(own_url, maintains=False) as one,
        StoreRepository(own_url, maintains=False) as other,
    ):
        yield one, other


async def fire(store):
    await store._firing.round()


async def fill(store, *policies):
    for stream in (*ORDERS, "sensor-1"):
        await store.append(stream, [NewEvent.json("T") for _ in range(3)])
    await store.set_retention(policies)


async def is_truncated(store, stream):
    return (await store.stream_info(stream)).first_version > 1


async def suspended_run(store, monkeypatch, pauses):
    """Start a background run, and stop it at a pause. Returns its task, and an event that continues it."""
    reached, go_on, left = asyncio.Event(), asyncio.Event(), iter(range(pauses, 0, -1))

    async def pause(scheduler):
        if scheduler is store._scavenger and next(left, 0) == 1:
            reached.set()
            await go_on.wait()

    monkeypatch.setattr(ScavengeScheduler, "_pause", pause)
    task = asyncio.create_task(store._scavenger.run_if_due())
    waiting = asyncio.create_task(reached.wait())
    await asyncio.wait([task, waiting], return_when=asyncio.FIRST_COMPLETED)
    waiting.cancel()
    return task, go_on


async def test_timers_wait_for_a_suspended_holder_until_its_lease_expires(stores, monkeypatch):
    one, other = stores
    await one.append("a", [], timers=[timer("t", PAST)])
    async with one._firing_lease.taken() as is_held:
        assert is_held
        await fire(other)
        assert await other.timers("a")
        monkeypatch.setattr(leases, "EXPIRES_S", 0)
        await fire(other)
        assert not await other.timers("a")
        assert not await one._firing_lease.renew()


async def test_a_process_that_closes_while_it_fires_releases_the_lease(stores, own_url, monkeypatch):
    one, other = stores
    await one.append("a", [], timers=[timer("t", PAST)])
    is_firing = asyncio.Event()

    async def stuck(_):
        is_firing.set()
        await asyncio.Event().wait()

    closing = StoreRepository(own_url)
    monkeypatch.setattr(closing._firing._engine, "_fire", stuck)
    async with closing:
        await is_firing.wait()
    await fire(other)
    assert not await other.timers("a")


async def test_nobody_waits_for_a_process_that_is_frozen_while_it_takes_a_lease(stores, own_url):
    one, _ = stores
    async with Lease(one.fetch, "work").taken():
        pass
    frozen = await asyncpg.connect(own_url.rpartition("&")[0])
    await frozen.execute(f"BEGIN; SELECT FROM {one.target.schema}.meta FOR UPDATE")
    async with Lease(one.fetch, "work").taken() as is_held:
        assert not is_held
    await frozen.close()


@pytest.mark.parametrize("through", ["a pooler", "a role that cannot write the lease"])
async def test_timers_fire_through(stores, postgres_server, own_url, through):
    name = parse_target(own_url).schema
    await stores[0].append("a", [], timers=[timer("t", PAST)])
    with ExitStack() as stack:
        if through == "a pooler":
            url = f"{stack.enter_context(pgbouncer(postgres_server, 'transaction'))}&schema={name}"
        else:
            url = own_url.replace("postgres@", f"{name}@")
            sql(
                own_url,
                f"CREATE ROLE {name} LOGIN; GRANT USAGE ON SCHEMA {name} TO {name};"
                f" GRANT SELECT, INSERT, UPDATE ON ALL TABLES IN SCHEMA {name} TO {name};"
                f" REVOKE INSERT, UPDATE ON meta FROM {name}",
            )
        async with StoreRepository(url, maintains=True) as store:
            assert len(await after_firing(store, "a")) == 1


@pytest.mark.parametrize("limit", [{"max_count": 9}, {"max_bytes": "1GiB"}], ids=["count", "bytes"])
async def test_short_runs_in_different_processes_reach_the_last_policy(stores, monkeypatch, limit):
    await fill(stores[0], RetentionPolicy("order-", **limit), KEEP_ONE)
    for store in (*stores, *stores):  # the orders alone take four pauses
        task, _ = await suspended_run(store, monkeypatch, pauses=2)
        task.cancel()
        await asyncio.wait([task])
    assert await is_truncated(stores[0], "sensor-1")


async def test_retention_continues_after_a_suspended_process_and_then_begins_again(stores, monkeypatch):
    one, other = stores
    await fill(one, RetentionPolicy("order-", max_count=3))
    task, go_on = await suspended_run(one, monkeypatch, pauses=3)
    for stream in ORDERS:
        await one.append(stream, NewEvent.json("T"))
    await other._scavenger.run_if_due()
    assert not any([await is_truncated(one, stream) for stream in ORDERS])

    truncated, truncate = [], scavenging.TableScavenging._truncate

    async def noted(self, partition, stream, *more):
        truncated.append(stream)
        return await truncate(self, partition, stream, *more)

    monkeypatch.setattr(scavenging.TableScavenging, "_truncate", noted)
    monkeypatch.setattr(leases, "EXPIRES_S", 0)
    await other._scavenger.run_if_due()
    assert truncated == ORDERS[4:] + ORDERS[:4]  # the first process had reported two pages
    await one.append(ORDERS[-1], NewEvent.json("T"))
    go_on.set()
    await task
    assert len(truncated) == len(ORDERS), "the process that was replaced has stopped"


async def test_a_stream_that_cannot_be_truncated_does_not_hold_up_the_others(stores, monkeypatch):
    await fill(stores[0], RetentionPolicy("order-", max_count=1))
    truncate = scavenging.TableScavenging._truncate

    async def failing(self, partition, stream, *more):
        if stream == ORDERS[3]:
            raise StorageFault("injected")
        return await truncate(self, partition, stream, *more)

    monkeypatch.setattr(scavenging.TableScavenging, "_truncate", failing)
    for store in stores:
        with pytest.raises(StorageFault, match="injected"):
            await store._scavenger.run_if_due()
    assert [stream for stream in ORDERS if not await is_truncated(stores[0], stream)] == [ORDERS[3]]


async def test_another_process_runs_retention_once_the_last_one_has_missed_its_turn(stores, monkeypatch):
    one, other = stores
    await fill(one, RetentionPolicy("order-", max_count=3))
    await one._scavenger.run_if_due()
    await one.append(ORDERS[0], NewEvent.json("T"))
    await other._scavenger.run_if_due()
    assert not await is_truncated(one, ORDERS[0])
    monkeypatch.setattr("allsource.storage.upkeep.scheduler.INTERVAL_S", 0)
    await other._scavenger.run_if_due()
    assert await is_truncated(one, ORDERS[0])
