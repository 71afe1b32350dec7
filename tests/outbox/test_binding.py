"""An outbox sends its rows only to the store of its first relay."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from allsource.client import Client, InvalidRequest, Mark
from allsource.outbox import Relay
from allsource.outbox.term import fence_of
from allsource.testing.node import MemoryNode
from tests.outbox.shop import Shop, types_of
from tests.storage.postgres_server import PostgresServer
from tests.waiting import until


@pytest.fixture(scope="module")
def addresses(server: PostgresServer) -> list[str]:
    return [f"{server.dsn}&schema={name}" for name in ("own", "other")]


@pytest.fixture
async def stores(addresses: list[str]) -> AsyncIterator[list[Client]]:
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(Client(each, timeout_s=60)) for each in addresses]


async def refused(shop: Shop, client: Client) -> None:
    rows = shop.rows()
    with pytest.raises(InvalidRequest) as raised:
        await Relay(client, shop.url).run()
    assert (raised.value.details["reason"], shop.rows()) == ("another_store", rows)


async def test_another_store_is_refused_until_the_outbox_is_released(
    shop: Shop, stores: list[Client]
) -> None:
    own, other = stores
    async with shop.relaying(own) as relay:
        await until(lambda: relay.is_active)
        await refused(shop, other)  # also as a standby
    shop.append(stream := f"order-{shop.url[:6]}", "Placed")
    await refused(shop, other)
    shop.sql("DELETE FROM allsource_outbox_relay")
    await shop.drain(other)
    assert [await types_of(each, stream) for each in stores] == [[], ["Placed"]]
    await refused(shop, own)


async def test_an_identity_without_a_stamp_is_bound_by_its_fence(
    sqlite: Shop, stores: list[Client]
) -> None:
    own, other = stores
    sqlite.sql("INSERT INTO allsource_outbox_relay VALUES (1, '0123456789abcdef', '', 0)")
    await own.move_marks(0, [Mark(fence_of("0123456789abcdef"), 0, 7)])
    sqlite.append("invoice-1", "Issued")
    await refused(sqlite, other)
    await sqlite.drain(own)
    assert await types_of(own, "invoice-1") == ["Issued"]
    assert sqlite.sql("SELECT outbox FROM allsource_outbox_relay") == [("0123456789abcdef",)]


async def test_a_store_from_before_the_first_relay_is_served(sqlite: Shop, server: PostgresServer) -> None:
    address = f"{server.dsn}&schema=restored"
    async with Client(address, timeout_s=60) as client:
        backup = server.dump("restored")
        await Relay(client, sqlite.url, once=True).run()
    server.psql(backup)
    sqlite.append("order-1", "Placed")
    async with Client(address, timeout_s=60) as client:
        await sqlite.drain(client)
        assert await types_of(client, "order-1") == ["Placed"]


async def test_tests_share_an_outbox_and_leave_a_real_one_alone(sqlite: Shop, stores: list[Client]) -> None:
    for _ in range(2):
        sqlite.append("cart-1", "Tested")
        with MemoryNode(partitions=1) as node:
            async with node.working(relay=sqlite.url) as app, node.client(timeout_s=60) as client:
                await app.settle()
                assert await types_of(client, "cart-1") == ["Tested"]
    await Relay(stores[0], sqlite.url, once=True).run()
    sqlite.append("cart-1", "Real")
    with MemoryNode(partitions=1) as node, pytest.raises(InvalidRequest, match="another store"):
        async with node.working(relay=sqlite.url) as app:
            await app.settle()
    assert sqlite.rows() == 1
