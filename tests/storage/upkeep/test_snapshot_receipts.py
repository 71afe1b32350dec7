"""A superseded snapshot needs a receipt only if it may hold removed data (rule 163)."""

import asyncio

import pytest

from allsource import Client, NewEvent
from allsource.common.receipts import covered
from allsource.storage.model.answers import removals_of
from allsource.typed import Aggregate, Typed
from tests.support.snapshots import Sum
from tests.typed.orders import OrderPaid, order_types
from tests.waiting import DEADLINE_S


@pytest.fixture(params=["directory", pytest.param("postgres", marks=pytest.mark.postgres)])
def url(request, tmp_path):
    return (
        f"rocksdb://{tmp_path}/store"
        if request.param == "directory"
        else request.getfixturevalue("own_url")
    )


@pytest.fixture
async def client(url, monkeypatch):
    monkeypatch.setattr(covered, "PAGE", 3)
    async with Client(url, timeout_s=DEADLINE_S) as client:
        yield client


def sums_in(client):
    return Aggregate(Typed(client, order_types()), Sum, Sum.after, schema_version=1, every=100)


async def take_snapshots(client, stream, count):
    """Returns when only the last is left."""
    sums = sums_in(client)
    for _ in range(count):
        await Typed(client, order_types()).append(stream, OrderPaid(1))
        await sums.take(stream)
    assert len([each async for each in client.stream(sums.stream_of(stream))]) == 1


async def completed(client):
    receipt = await client.erasure_receipt(scavenge=True)
    async with asyncio.timeout(DEADLINE_S):
        while not receipt.is_complete:
            await asyncio.sleep(0.02)
            receipt = await client.erasure_receipt(receipt.receipt_id)
    return receipt


async def test_snapshots_leave_a_receipt_as_it_is(client):
    unused = await client.erasure_receipt()
    await take_snapshots(client, "other", 8)
    assert (await client.erasure_receipt(), unused.is_complete) == (unused, True)
    await client.append("customer", NewEvent.json("T"))
    await client.erase("customer")
    receipt = await completed(client)
    for _ in range(2):
        await take_snapshots(client, "other", 8)
        assert await client.erasure_receipt() == receipt


async def test_snapshots_that_a_scavenge_has_counted_do_not_stand_in_for_an_erasure(client):
    await take_snapshots(client, "customer", 8)
    await client.append("other", NewEvent.json("T"))
    await client.erase("other")
    await completed(client)
    await take_snapshots(client, "customer", 2)
    await client.erase("customer")
    assert not (await client.erasure_receipt()).is_complete


async def test_a_receipt_covers_a_superseded_snapshot_with_erased_data(client):
    await take_snapshots(client, "customer", 1)
    snapshots = sums_in(client).stream_of("customer")
    (old,) = [each async for each in client.stream(snapshots)]
    await Typed(client, order_types()).append("customer", OrderPaid(1))
    await client.erase("customer", [1])
    await completed(client)
    await completed(client)  # it covers the removal of the snapshot
    removals = removals_of(await client.stream_info("customer"))
    new = NewEvent.json(old.type, 0, {"stream": "customer", "removals": removals})
    await client.append(snapshots, [NewEvent(old.type, old.data, old.metadata), new])  # by a slow load
    assert not (await client.erasure_receipt()).is_complete
    receipt = await completed(client)
    await client.append(snapshots, NewEvent(new.type, new.data, new.metadata))
    assert await client.erasure_receipt() == receipt
