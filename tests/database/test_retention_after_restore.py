"""A restore from a dump suspends retention and timers (rule 132)."""

import asyncio

import pytest

from allsource import Client, NewEvent, RetentionPolicy, open_repository
from allsource.storage.model.partition import POLICY_STREAM
from allsource.storage.postgres.target import parse_target
from tests.support.store_repository import StoreRepository


def keeping(count):
    return [RetentionPolicy("s", max_count=count)]


@pytest.fixture
async def restore(postgres_server, own_url, few_partitions, monkeypatch):
    """The store has five events, of which four have expired."""
    monkeypatch.setattr("allsource.storage.upkeep.scheduler.INTERVAL_S", 3600)
    async with Client(own_url, timeout_s=60) as client:
        await client.append("s", [NewEvent.json("T") for _ in range(5)])
        await client.set_retention(keeping(1))
    return lambda: postgres_server.psql(postgres_server.dump(parse_target(own_url).schema))


async def expired(store):
    async with store:
        return (await store.scavenge()).expired_events


@pytest.mark.parametrize("first", ["scavenge", "change", "question"])
async def test_only_resuming_ends_the_suspension(own_url, restore, first, caplog):
    for before, kept in ((1, 4), (4, 3)):
        restore()
        async with Client(own_url, timeout_s=60) as client:
            if first == "scavenge":
                assert await expired(StoreRepository(own_url)) == 0
            elif first == "question":
                assert await client.is_retention_suspended()
            await client.set_retention(keeping(kept), replacing=keeping(before))
            assert await expired(StoreRepository(own_url)) == 0
            await client.resume_retention(expected=keeping(kept))
            assert await expired(StoreRepository(own_url)) == 1
    assert "allsource retention resume" in caplog.text


async def test_processes_that_start_together_record_one_suspension(own_url, restore):
    restore()
    assert await asyncio.gather(*[expired(StoreRepository(own_url)) for _ in range(4)]) == [0] * 4
    async with Client(own_url, timeout_s=60) as client:
        assert (await client.read_stream(POLICY_STREAM)).current_version == 2


async def test_a_role_that_cannot_store_the_suspension_reads_it(postgres_server, own_url, restore):
    restore()
    role = f"reads_{parse_target(own_url).schema}"
    postgres_server.psql(f"CREATE ROLE {role} LOGIN IN ROLE pg_read_all_data")
    await open_repository(own_url).migrate()
    async with StoreRepository(own_url.replace("postgres@", f"{role}@")) as store:
        assert await store.stored_policies() == (tuple(keeping(1)), 1, True)
