"""The groups and subscriptions of a client share statements, and none of them delays another."""

import asyncio
import random
import threading
from contextlib import aclosing

import pytest

from allsource.client import Client, NewEvent
from allsource.client.client import without_maintenance
from allsource.cluster.protocol.requests import ReadPartition, ReadStream
from allsource.database import heartbeats, long_polls, tails
from allsource.database.store import Store
from allsource.storage.model.partition import partition_of
from allsource.storage.postgres import pages
from allsource.storage.postgres.driver import connect
from allsource.storage.postgres.target import parse_target
from tests.seeds import draw_seed

PARTITION = partition_of("{t}")


@pytest.fixture
async def client(own_url):
    async with without_maintenance(Client(own_url, timeout_s=60)) as client:
        yield client


@pytest.fixture
def statements(monkeypatch):
    sent, fetch = [], Store.fetch
    monkeypatch.setattr(Store, "fetch", lambda store, *given: sent.append(given[0]) or fetch(store, *given))
    return sent


async def test_a_long_poll_for_a_stream_of_nodes_fails_no_other(client):
    audit = client._dispatcher.watch(ReadStream("$audit", 1, local=True, waits=True), 32, 60).future
    async with client.subscribe(stream="a") as subscription, aclosing(aiter(subscription)) as events:
        for version in (1, 2, 3):
            event, _ = await asyncio.gather(anext(events), client.append("a", NewEvent.json("T")))
            assert event.version == version
    assert audit.cancel()


async def test_a_long_poll_gets_the_same_page_as_a_read(client, monkeypatch):
    draw, own, page_of = random.Random(draw_seed()), set(), pages.page_of
    monkeypatch.setattr(
        pages, "page_of", lambda store, read, **options: own.add(read) or page_of(store, read, **options)
    )
    monkeypatch.setattr(long_polls, "PASSED_OVER_S", 0)
    first = 1
    for case in ("usual", "large", "erased", "usual"):
        for stream in draw.choices(["{t}a", "{t}b", "{t}c"], k=3):
            events = [NewEvent.json(kind, draw.random(), {"k": 1}) for kind in draw.choices("TU", k=2)]
            await client.append(stream, events, labels=draw.choice([(), ("x", "y")]))
        await client.append(f"{{t}}a-{case}", NewEvent.json("T", "x" * tails.BYTES_MAX * (case == "large")))
        if case == "erased":
            await client.erase("{t}a-erased")
        everything = ReadPartition(PARTITION, first, local=True, waits=True)
        polls = [
            everything._replace(
                from_position=first + draw.randrange(7),
                limit=draw.choice([1, 2, 1000, 1000]),
                ordered=draw.random() < 0.5,
                notices=draw.random() < 0.5,
                **draw.choice([{}, {"types": ("T",)}, {"types": ("V",)}, {"not_types": ("T",)}]),
            ).among(draw.choice(["", "{t}a", ("{t}b", "{t}c")]))
            for _ in range(12)
        ]
        for some in (polls[:2], polls[2:], [everything]):
            found = await asyncio.gather(*[client._fetch(poll, object) for poll in some])
            assert found == [await client._fetch(poll._replace(waits=False), object) for poll in some]
        assert (everything not in own) == (case == "usual")
        first = found[0].next_from


async def beat_together(client, statements):
    """Send heartbeats of three groups until they have shared a statement."""
    for _ in range(100):
        statements.clear()
        shares = await asyncio.gather(*[client._beat(group, f"of-{group}", ()) for group in "abc"])
        if heartbeats._BEAT not in statements:
            return shares
    pytest.fail("the heartbeats never shared a statement")


async def test_heartbeats_share_a_statement_that_skips_a_locked_group(
    client, own_url, statements, monkeypatch
):
    monkeypatch.setattr(heartbeats, "_GATHER_S", 0.05)
    monkeypatch.setattr(heartbeats, "SHARED_S", 600)
    await client.group("b").pause()
    shares = await beat_together(client, statements)
    assert [(share.paused, len(share.partitions)) for share in shares] == [
        (False, 32),
        (True, 0),
        (False, 32),
    ]
    assert shares == [await client._beat(group, f"of-{group}", ()) for group in "abc"]
    other = await connect(parse_target(own_url))
    try:
        await other.execute("BEGIN; SELECT FROM meta WHERE name = 'heartbeats/a' FOR UPDATE")
        locked, *free = [asyncio.create_task(client._beat(group, f"of-{group}", ())) for group in "abc"]
        await asyncio.gather(*free)
        assert not locked.done()
    finally:
        await other.close()
    assert await locked == shares[0]


async def test_heartbeats_do_not_wait_for_a_shared_statement_that_hangs(client, monkeypatch):
    has_hung, fetch = threading.Event(), Store.fetch

    async def hang(store, query, *arguments):
        if query == heartbeats._BEATS:
            has_hung.set()
            await asyncio.Event().wait()
        return await fetch(store, query, *arguments)

    monkeypatch.setattr(Store, "fetch", hang)
    monkeypatch.setattr(heartbeats, "SHARED_S", 0.1)
    while not has_hung.is_set():
        shares = await asyncio.gather(*[client._beat(group, "m", ()) for group in "abc"])
        assert [share.group for share in shares] == ["a", "b", "c"]
