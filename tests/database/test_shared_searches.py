"""The partitions' first pages of a `find` share a statement, and the bounds of one page."""

import asyncio

import pytest

from allsource.client import Client, NewEvent
from allsource.client.client import without_maintenance
from allsource.database.store import Store
from allsource.storage.model.errors import StorageFault
from allsource.storage.model.partition import PARTITION_COUNT
from allsource.storage.model.reads.finding import FindEvents
from allsource.storage.postgres import searching
from allsource.storage.postgres.pool import Pool
from tests.support.store_repository import StoreRepository
from tests.waiting import DEADLINE_S, until

pytestmark = pytest.mark.postgres

STREAMS = [f"order-{number}" for number in range(6)]


@pytest.fixture
async def client(postgres_url):
    async with without_maintenance(Client(postgres_url, timeout_s=DEADLINE_S)) as client:
        for stream in STREAMS:
            events = [NewEvent.json("T", "x" * 100) for _ in range(3)]
            await client.append(stream, events, labels=["all", stream])
        yield client


async def found(client, label, **options):
    return [(event.stream, event.version) async for event in client.find([label], **options)]


async def test_a_rare_label_takes_one_statement(client, monkeypatch):
    await found(client, "order-0")  # which learns that the schema has labels
    statements, fetch = [], Pool.fetch
    monkeypatch.setattr(Pool, "fetch", lambda *call: statements.append(call[1]) or fetch(*call))
    assert await found(client, "order-1") == [("order-1", version) for version in (1, 2, 3)]
    assert sum("event_labels" in statement for statement in statements) == 1


@pytest.mark.parametrize(("bound", "share"), [("LOOKUPS_MAX", 1), ("PAGE_BYTES", 50)])
async def test_short_first_pages_lose_no_event(client, postgres_url, monkeypatch, bound, share):
    forward, backward = await found(client, "all"), await found(client, "all", backward=True)
    assert len(forward) == 3 * len(STREAMS)
    monkeypatch.setattr(searching, bound, share * PARTITION_COUNT)
    async with StoreRepository(postgres_url, maintains=False) as store:
        first = await store.search_each([FindEvents(each, ("all",)) for each in range(PARTITION_COUNT)])
    assert {(len(page.events), page.next_from) for page in first} == {(0, 0), (1, 2)}
    assert await found(client, "all") == forward
    assert await found(client, "all", backward=True) == backward


async def test_different_searches_of_one_batch_get_their_own_pages(client, postgres_url):
    reads = [FindEvents(each, (label,)) for label in STREAMS[:2] for each in range(PARTITION_COUNT)]
    async with StoreRepository(postgres_url, maintains=False) as store:
        assert await store.search_each(reads) == [await store.search(read) for read in reads]


async def test_a_search_that_is_stuck_or_fails_does_not_affect_another(client, monkeypatch):
    begun, may_fail = [], []
    search = Store.search_each

    async def stick(store, reads):
        if any(read.labels == ("order-0",) for read in reads):
            begun.append(True)
            await until(lambda: may_fail)
            raise StorageFault("broken")
        return await search(store, reads)

    monkeypatch.setattr(Store, "search_each", stick)
    stuck = asyncio.create_task(found(client, "order-0"))
    await until(lambda: begun)
    assert len(await found(client, "order-1")) == 3
    may_fail.append(True)
    with pytest.raises(StorageFault):
        await stuck
