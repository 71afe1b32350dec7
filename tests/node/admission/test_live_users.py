"""Users on a real node: what their grants allow, and how a changed users file revokes access at once."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from allsource.client import (
    AccessDenied,
    AllsourceError,
    Client,
    ConnectionRefused,
    Context,
    Event,
    NewEvent,
    OutcomeUnknown,
    Unavailable,
)
from allsource.client.consuming import consumer as consumer_module
from allsource.cluster.consumer_groups import coordinator
from allsource.node.admission import watcher as watcher
from allsource.testing.node import MemoryNode
from tests.node.users import grant, listed, token_of, write_users
from tests.support.http_servers import Servers
from tests.waiting import until

pytestmark = pytest.mark.long

ORDERS = [grant("append", streams="order-*")]
BILLING = [grant("read", streams="order-*"), grant("consume", groups="billing")]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return write_users(tmp_path / "users.yaml", listed("orders", ORDERS), listed("billing", BILLING))


@pytest.fixture
async def node(servers: Servers, file: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[MemoryNode]:
    monkeypatch.setattr(consumer_module, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 100_000)
    monkeypatch.setattr(watcher, "POLL_S", 0.05)
    with servers.in_thread(users_file=file, partitions=4) as node:
        yield node


def client(node: MemoryNode, user: str, number: int = 1, **options: Any) -> Client:
    if not isinstance(node, MemoryNode):  # users protect only the HTTP port of a database
        return node.client(**options)
    return Client(node.address, secret=token_of(user, number).text, **options)


@pytest.mark.needs_nodes("the native port")
async def test_a_consumer_group_needs_grants_for_its_name_and_its_streams(node: MemoryNode) -> None:
    handled: list[int] = []
    async with client(node, "orders") as orders, client(node, "billing") as billing:

        @billing.consumer("billing", prefix="order-")
        async def handle(event: Event, context: Context) -> None:
            handled.append(event.json())

        working = asyncio.create_task(handle.run())
        for number in range(8):
            await orders.append(f"order-{number}", NewEvent.json("Placed", number))
        await until(lambda: sorted(handled) == list(range(8)))
        async with asyncio.timeout(60):
            while (await billing.group("billing").state()).lag:  # noqa: ASYNC110 (it is asked each time)
                await asyncio.sleep(0.01)
        working.cancel()
        with pytest.raises(asyncio.CancelledError):
            await working
        for group, prefix in (("other", "order-"), ("billing", None), ("billing", "invoice-")):
            consumer = billing.consumer(group, prefix=prefix)(handle.handler)
            with pytest.raises(AccessDenied):
                await asyncio.wait_for(consumer.run(), 60)


async def test_a_web_socket_shows_what_its_user_may_read(node: MemoryNode) -> None:
    token = {"Authorization": f"Bearer {token_of('billing').text}"}
    async with client(node, "orders") as orders, aiohttp.ClientSession(headers=token) as http:
        await orders.append("order-1", [NewEvent.json("Placed", number) for number in range(3)])
        for refused in ("", "?prefix=invoice-", "?stream=invoice-1"):
            with pytest.raises(aiohttp.WSServerHandshakeError) as error:
                await http.ws_connect(f"{node.http}/v1/subscribe{refused}")
            assert error.value.status == 403
        async with http.ws_connect(f"{node.http}/v1/subscribe?prefix=order-&grant=2") as socket:
            assert await events_of(socket, 2) == [0, 1]
            await socket.send_json({"grant": 5})
            assert await events_of(socket, 1) == [2]


async def test_a_subscription_from_a_time_reads_only_what_its_user_may_read(node: MemoryNode) -> None:
    token = {"Authorization": f"Bearer {token_of('billing').text}"}
    async with (
        node.client() as anybody,
        aiohttp.ClientSession(headers=token) as http,
    ):
        for number in range(40):
            await anybody.append(
                f"{('order', 'other')[number % 2]}-{number}", NewEvent.json("Placed", number)
            )
        await anybody.append("order-40", NewEvent.json("Placed", 40))
        begun = (await anybody.read_stream("order-40")).events[0].timestamp
        await anybody.append("order-42", NewEvent.json("Placed", 42))
        for start, found in (("2020-01-01T00:00:00Z", range(0, 43, 2)), (begun.isoformat(), (40, 42))):
            asked = {"prefix": "order-", "from": start}
            async with http.ws_connect(f"{node.http}/v1/subscribe", params=asked) as socket:
                assert sorted(await events_of(socket, len(found))) == list(found)


async def events_of(socket: aiohttp.ClientWebSocketResponse, count: int) -> list[Any]:
    """Return the data of the next events."""
    found = []
    while len(found) < count:
        message = await asyncio.wait_for(socket.receive_json(), 60)
        if message["kind"] == "event":
            found.append(message["data"]["data"])
    return found


async def test_a_user_who_loses_a_grant_is_cut_off(servers: Servers, node: MemoryNode, file: Path) -> None:
    """The user's subscriptions end, and its next request is rejected. Other users are not affected."""
    token = {"Authorization": f"Bearer {token_of('billing').text}"}
    async with (
        client(node, "orders") as orders,
        client(node, "billing") as billing,
        aiohttp.ClientSession(headers=token) as http,
        http.ws_connect(f"{node.http}/v1/subscribe?prefix=order-") as socket,
    ):
        await orders.append("order-1", NewEvent.json("Placed", 1))
        assert await events_of(socket, 1) == [1]
        assert len((await billing.read_stream("order-1")).events) == 1
        write_users(file, listed("orders", ORDERS), listed("billing", BILLING[1:]))
        while (await asyncio.wait_for(socket.receive(), 60)).type is not aiohttp.WSMsgType.CLOSED:
            pass
        assert (await http.get(f"{node.http}/v1/streams/order-1/events")).status == 403
        if servers.are_nodes:
            with pytest.raises(AccessDenied, match=r"user billing .* the role read on stream 'order-1'"):
                await billing.read_stream("order-1")
        await orders.append("order-1", NewEvent.json("Placed", 2))


@pytest.mark.needs_nodes("the native port")
async def test_a_token_is_rotated_without_downtime(node: MemoryNode, file: Path) -> None:
    async with client(node, "orders") as old:
        write_users(file, listed("orders", ORDERS, (1, 2)))
        async with accepted(node, 2) as new:
            for number in range(20):
                await (old, new)[number % 2].append("order-1", NewEvent.json("Placed", number))
            write_users(file, listed("orders", ORDERS, (2,)))
            error = await ending_of(lambda: old.append("order-1", NewEvent.json("Placed"), timeout_s=0.5))
            assert isinstance(error, ConnectionRefused), "whoever still has the old one is told why"
            assert "access token" in error.message
            await new.append("order-1", NewEvent.json("Placed"))


@asynccontextmanager
async def accepted(node: MemoryNode, number: int) -> AsyncIterator[Client]:
    """Return a client with this token, once the node accepts the token."""
    async with AsyncExitStack() as stack:
        found = None
        async with asyncio.timeout(60):
            while found is None:
                with suppress(ConnectionRefused):
                    found = await stack.enter_async_context(client(node, "orders", number))
        yield found


async def ending_of(call: Callable[[], Awaitable[object]]) -> AllsourceError:
    """Repeat a call until it fails for another reason than its timeout, and return the error."""
    async with asyncio.timeout(60):
        while True:
            try:
                await call()
            except OutcomeUnknown, Unavailable:
                continue
            except AllsourceError as error:
                return error
