"""Batches through every append, and from scanned pages."""

import pickle

import pytest

from allsource import (
    BINARY,
    BlockingRepository,
    Event,
    EventBatch,
    EventIdConflict,
    NewEvent,
    StoredBatch,
    open_repository,
)
from tests.examples import fenced, page
from tests.support.server_fixtures import node_or_database

COLUMNS = (
    "streams versions partitions positions timestamps_us ids types data metadata encodings tag_numbers"
)


node = node_or_database()


def numbers(count):
    return EventBatch.json("Counted", range(count))


def events_in(batch):
    return [Event(*row) for row in zip(*(getattr(batch, name) for name in COLUMNS.split()), strict=True)]


async def check_appends(store):
    batch, other = numbers(600), EventBatch("Blob", [b"\xff", b""], b"meta", encoding=BINARY)
    first = await store.append("{t}-a", batch, "no_stream")
    assert await store.append("{t}-a", batch, "no_stream") == first._replace(duplicate=True)
    with pytest.raises(EventIdConflict):
        await store.append("{t}-a", batch[:10])
    await store.append_many([("{t}-a", other[:1], 600), ("{t}-b", other[1:], "any")])
    stored = [NewEvent.again(event) for name in "ab" async for event in store.stream(f"{{t}}-{name}")]
    assert stored == [*batch, *other]


async def test_a_client_appends_batches(node) -> None:
    async with node.client() as client:
        await check_appends(client)


@pytest.mark.parametrize("address", ["memory://", "rocksdb://{}"])
async def test_a_repository_appends_batches(address, tmp_path) -> None:
    async with open_repository(address.format(tmp_path / "store")) as events:
        await check_appends(events)


def test_the_blocking_apis_take_batches(node) -> None:
    batch = numbers(3)
    with node.blocking_client() as client, BlockingRepository("memory://") as events:
        client.append("a", batch)
        [scanned] = [one.batch() for one in client.scan_pages() if one.slices]
        events.append("copy", scanned)
        assert StoredBatch.of_events(events.read_stream("copy")) == scanned == batch


@pytest.mark.parametrize("size", [7, 300, 1000])
async def test_the_columns_of_a_page_are_its_events(node, size) -> None:
    async with node.client() as client:
        for stream, count in [("{t}-a", 600), ("{t}-b", 1), ("{t}-gone", 5), ("plain", 3), ("{t}-a", 2)]:
            await client.append(stream, numbers(count))
        await client.truncate("{t}-a", 11)
        await client.erase("{t}-a", [12, 602])
        await client.delete("{t}-gone")
        pages = [one async for one in client.scan_pages(page=size)]
    for one in [*pages, pages[0]._replace(forward=False)]:
        batch = pickle.loads(pickle.dumps(one.batch()))
        assert events_in(batch) == events_in(StoredBatch.of_events(one.events())) == one.events()
        assert events_in(batch[2:5]) == one.events()[2:5]
        assert list(batch.erased) == [event.erased for event in one.events()]
    assert sum(len(one.batch()) for one in pages) == 596
    assert sum(sum(one.batch().erased) for one in pages) == 2


async def test_a_page_is_copied_within_its_store_with_new_ids(node) -> None:
    async with node.client() as client:
        await client.append("{t}-a", numbers(3))
        await client.erase("{t}-a", [2])
        [batch] = [one.batch() async for one in client.scan_pages() if one.slices]
        with pytest.raises(EventIdConflict):
            await client.append("{t}-copy", batch)
        await client.append("{t}-copy", batch.with_new_ids())
        copied = (await client.read_stream("{t}-copy")).events
    assert [(event.data, event.erased) for event in copied] == [(b"0", False), (b"", True), (b"2", False)]


async def test_the_example_of_the_guide(node) -> None:
    [code] = fenced(page("guides/bulk"), "python")
    body = "".join(f"    {line}\n" for line in code.splitlines())
    names = {}
    exec(f"async def example(client):\n{body}    return count", names)
    async with node.client() as client:
        assert await names["example"](client) == 25_000
