"""Snapshots for users whose grants cover only a prefix."""

import asyncio

import pytest

from allsource.client import AccessDenied, Client
from allsource.testing.node import MemoryNode
from allsource.typed import Loaded, Snapshots, Typed
from tests.node.users import grant, listed, token_of, write_users
from tests.support.snapshots import Sum, counting
from tests.typed.orders import OrderPaid, order_types
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("no_stream_is_short")

APPEND = [grant("append", streams="order-*"), grant("append", tags="c7")]


@pytest.fixture
def node(tmp_path):
    users = write_users(
        tmp_path / "users.yaml",
        listed("orders", [*APPEND, grant("read", streams="order-*"), grant("consume", groups="g")]),
        listed("reader", [*APPEND, grant("read")]),
    )
    with MemoryNode(users_file=users, partitions=1) as node:
        yield node


@pytest.mark.parametrize("user", ["orders", "reader"])
@pytest.mark.parametrize("stream", ["order-1", "order-{c7}", "order-" + "é" * 61])
async def test_a_grant_on_a_prefix_covers_the_snapshots(node, user, stream):
    async with Client(node.address, secret=token_of(user).text) as client:
        orders = Typed(client, order_types())
        sums = Snapshots(orders, Sum, Sum.after, schema_version=1, every=0)
        await orders.append(stream, [OrderPaid(1), OrderPaid(2)])
        await sums.take(stream)
        await orders.append(stream, OrderPaid(4))
        with counting(orders) as seen:
            later = (
                sums if user == "reader" else Snapshots(orders, Sum, Sum.after, schema_version=1, every=0)
            )
            assert await later.load(stream) == Loaded(Sum(7), 3)
        assert seen == [4]
        assert "{" not in sums.stream_of(stream), "it would use up the tag's numbers"


async def test_other_streams_stay_closed_and_consumers_get_no_snapshots(node):
    async with node.client() as admin, Client(node.address, secret=token_of("orders").text) as client:
        everything, orders = Typed(admin, order_types()), Typed(client, order_types())
        await everything.append("invoice-1", OrderPaid(1))
        await (shared := Snapshots(everything, Sum, Sum.after, schema_version=1)).take("invoice-1")
        sums = Snapshots(orders, Sum, Sum.after, schema_version=1, every=0)
        with pytest.raises(AccessDenied):
            await sums.load("invoice-1")
        with pytest.raises(AccessDenied):
            await client.read_stream(shared.stream_of("invoice-1"))
        await orders.append("order-1", OrderPaid(1))
        await sums.take("order-1")
        await orders.append("order-2", OrderPaid(1))
        streams = []

        @client.consumer("g", prefix="order-")
        async def handle(event, context):
            streams.append(event.stream)

        running = asyncio.create_task(handle.run())
        await until(lambda: "order-2" in streams)
        handle.stop()
        await running
        assert streams == ["order-1", "order-2"]
