"""`wait_for` with the append of an outbox."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from datetime import timedelta

import asyncpg
import pytest

from allsource.client import Backoff, Client, EventNotHandled, NewEvent, Timer, WaitTimeout
from allsource.client.consuming.waiting import Wait
from allsource.outbox import OutboxAppend
from tests.outbox.shop import OUTBOX, Shop


def commit(shop: Shop, stream: str, *types: str, **options: object) -> OutboxAppend:
    with closing(shop.connect()) as connection:
        written = OUTBOX.append(connection, stream, [NewEvent.json(each) for each in types], **options)
        connection.commit()
    return written


@asynccontextmanager
async def consuming(client: Client) -> AsyncIterator[list[str]]:
    handled: list[str] = []

    @client.consumer("seen", poison="park", retry=Backoff(attempts=1))
    async def see(event, _):
        assert event.type != "Broken"
        handled.append(event.type)

    running = asyncio.create_task(see.run())
    try:
        yield handled
    finally:
        see.stop()
        await running


async def test_it_waits_for_the_relay_and_then_for_the_group(shop: Shop, client: Client) -> None:
    group = client.group("seen")
    await client.append("order-1", NewEvent.json("Earlier"))
    written = commit(shop, "order-1", "Placed", "Paid")
    with pytest.raises(WaitTimeout) as raised:
        await group.wait_for(written, timeout_s=0.05)
    assert raised.value.details["reason"] == "not_relayed"

    waiting = asyncio.create_task(group.wait_for(written, timeout_s=60))
    await shop.drain(client)
    assert not waiting.done()
    async with consuming(client) as handled:
        await waiting
        assert handled == ["Earlier", "Placed", "Paid"]


async def test_it_covers_exactly_the_events_of_the_append(sqlite: Shop, client: Client) -> None:
    good, broken = commit(sqlite, "order-1", "Placed"), commit(sqlite, "order-1", "Paid", "Broken")
    async with sqlite.relaying(client), consuming(client):
        with pytest.raises(EventNotHandled) as raised:
            await client.group("seen").wait_for(broken, timeout_s=60)
        assert raised.value.details["version"] == 3
        await client.group("seen").wait_for(good, timeout_s=60)


async def test_the_same_id_in_another_stream_is_not_the_append(sqlite: Shop, client: Client) -> None:
    written = commit(sqlite, "{1}-order", "Placed")
    await client.append("{1}-order", NewEvent.json("Earlier"))
    other = await client.append("{1}-other", NewEvent("Placed", id=written.first_id))
    async with consuming(client):
        await client.group("seen").wait_for(other, timeout_s=60)
        with pytest.raises(WaitTimeout):
            await client.group("seen").wait_for(written, timeout_s=0.2)


async def test_an_append_that_vanishes_during_the_wait_is_not_reported_as_handled(
    sqlite: Shop, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    written = commit(sqlite, "order-1", "Placed")
    await sqlite.drain(client)
    monkeypatch.setattr(Wait, "poll", lambda _: client.delete("order-1"))
    with pytest.raises(WaitTimeout):
        await client.group("seen").wait_for(written, timeout_s=0.3)


async def test_an_append_without_events_needs_no_wait(sqlite: Shop, client: Client) -> None:
    timer = Timer("payment", timedelta(days=1), NewEvent.json("Due"))
    await client.group("seen").wait_for(commit(sqlite, "order-1", timers=[timer]), timeout_s=60)


async def test_the_asynchronous_append_returns_the_same(postgres: Shop) -> None:
    connection, event = await asyncpg.connect(postgres.url), NewEvent.json("Placed")
    assert await OUTBOX.append_async(connection, "order-1", event) == ("order-1", event.id, 1)
    await connection.close()
