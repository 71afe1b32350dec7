"""Per-user limits: they span both APIs of a real node, rejections say when to retry, and the client library
respects them.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from allsource.client import AccessDenied, Client, NewEvent, Unavailable
from allsource.client.consuming.overload import Overload
from allsource.cluster.protocol.requests import (
    AppendRequest,
    ChunkSlice,
    DescribeCluster,
    FindEventId,
    GroupHeartbeat,
    Ping,
    Pong,
    ReadMark,
    ReadStream,
    Result,
    StreamPage,
)
from allsource.config.schema import AuthSettings
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.users import User, UserLimits
from allsource.storage.model.appends.append import append_part
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import AllsourceError, Overloaded
from tests.node.users import grant, listed, token_of, write_users
from tests.support.followers import Follower, append
from tests.support.http_servers import Servers
from tests.support.nodes import settings_in
from tests.waiting import until

pytestmark = pytest.mark.long

GRANTS = (grant("read", "append"), grant("ops"))


def events(count: int) -> list[NewEvent]:
    return [NewEvent.json("T", n) for n in range(count)]


# -- accounts alone


class UserAccounts:
    """The `Accounts` of one user, with a clock that the test controls."""

    def __init__(self, **limits: int) -> None:
        self.now_us = 0
        self.user: User | None = User("orders", limits=UserLimits(**limits))
        self.refused: list[str] = []
        self.accounts = Accounts(lambda name: self.user, lambda: self.now_us, self.refused.append)

    def ask(self, request: Any, answer: Result | AllsourceError | None = None) -> int:
        """Return 0 if the request is admitted, otherwise the retry delay in milliseconds."""
        told: list[Result | AllsourceError] = []
        try:
            reply = self.accounts.admit("orders", request, told.append)
        except Overloaded as error:
            return int(error.details["retry_after_ms"])
        reply(answer or Pong())
        assert len(told) == 1
        return 0


def append_of(count: int) -> AppendRequest:
    return AppendRequest((append_part("s", events(count), "any"),))


def page_of(count: int) -> StreamPage:
    [chunk] = append_of(count).parts[0].chunks
    run = ChunkSlice("s", 1, 1, 0, 0, 0, count, chunk)
    return StreamPage("s", 0, count, 0, 0, 0, True, (run,))


def test_an_append_is_charged_at_once_and_a_read_when_it_is_answered() -> None:
    account = UserAccounts(events_per_s=100)
    assert account.ask(append_of(150)) == 0
    assert 500 <= account.ask(append_of(1)) <= 501
    account.now_us = 600_000
    assert account.ask(ReadStream("s"), page_of(200)) == 0
    assert account.ask(ReadStream("s")) > 1_500
    assert account.refused == ["events_per_s"] * 2
    assert account.ask(FindEventId(0, bytes(16))) > 1_500


def test_bytes_are_counted_as_sent_on_the_wire() -> None:
    size = sum(len(chunk.data) for chunk in append_of(500).parts[0].chunks)
    account = UserAccounts(bytes_per_s=size + size // 10)  # ids are random, and do not compress alike
    assert [account.ask(append_of(500)) for _ in range(3)][:2] == [0, 0]
    assert account.refused == ["bytes_per_s"]


def test_requests_without_events_are_always_admitted() -> None:
    """Otherwise a client would lose its view of the cluster, and a consumer would lose its partitions."""
    account = UserAccounts(events_per_s=1)
    assert account.ask(append_of(50)) == 0
    mark = AppendRequest((), marks=(Mark("billing", 1, 0),), partition=0)
    for asked in (DescribeCluster(), Ping(), GroupHeartbeat("billing"), ReadMark(0, "billing"), mark):
        assert account.ask(asked) == 0
    assert account.ask(ReadStream("s")) > 0


def test_limits_come_from_the_newest_users_file() -> None:
    account = UserAccounts(events_per_s=1)
    assert account.ask(append_of(10)) == 0
    assert account.ask(append_of(1)) > 0
    account.user = User("orders", limits=UserLimits(events_per_s=1000))
    assert account.ask(append_of(1)) == 0
    account.user = User("orders")
    assert account.ask(append_of(5000)) == account.ask(append_of(5000)) == 0


def test_connections_are_counted_once_each() -> None:
    account = UserAccounts(connections=2)
    accounts = account.accounts
    assert [accounts.connected(one, "orders") for one in ("a", "b", "a")] == [None] * 3
    refused = accounts.connected("c", "orders")
    assert refused is not None
    assert refused.details["limit"] == "connections"
    accounts.disconnected("c")
    accounts.disconnected("b")
    accounts.disconnected("b")
    assert accounts.connected("c", "orders") is None
    assert accounts.connected("d", "orders") is not None


# -- at a node


class Limited:
    """One or more nodes that know the user `orders`, whose limits the test can change."""

    def __init__(self, servers: Servers, directory: Path, nodes: int = 1, **limits: int | str) -> None:
        self.file = directory / "users.yaml"
        self.limit(**limits)
        settings = settings_in(directory, nodes, auth=AuthSettings(users_file=str(self.file)))
        self.nodes = servers.in_loop(settings)

    def limit(self, **limits: int | str) -> None:
        write_users(self.file, {**listed("orders", GRANTS), "limits": limits})

    def client(self, **options: Any) -> Client:
        node = self.nodes.settings.nodes[0]
        address = f"{node.host}:{node.port}"
        return Client(address, secret=token_of("orders").text, **options)

    def http(self) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            f"http://127.0.0.1:{self.nodes.settings.nodes[0].http_port}",
            headers={"Authorization": f"Bearer {token_of('orders').text}"},
        )

    async def goes_by(self, **limits: int | str) -> None:
        """Change the limits, and wait until the node has applied them."""
        self.limit(**limits)
        users = self.nodes.running["n1"].parts.users
        assert users is not None
        before = users.now
        users.reload_now()
        await until(lambda: users.now is not before)


@pytest.fixture
async def node(servers: Servers, tmp_path: Path) -> AsyncIterator[Limited]:
    limited = Limited(servers, tmp_path, connections=3)
    await limited.nodes.start()
    await limited.nodes.ready()
    yield limited
    await limited.nodes.stop()


@pytest.mark.needs_nodes("the native port")
async def test_connections_to_both_apis_are_counted_together(node: Limited) -> None:
    async with AsyncExitStack() as stack:
        for _ in range(2):
            await stack.enter_async_context(node.client())
        one, other = [await stack.enter_async_context(node.http()) for _ in range(2)]
        async with one.get("/v1/cluster") as answer:
            assert answer.status == 200
        async with other.get("/v1/cluster") as answer:
            body = await answer.json()
            assert (answer.status, body["limit"], body["definite"]) == (503, "connections", True)
            assert answer.headers["Connection"] == "close"
        with pytest.raises(Unavailable):
            async with node.client(timeout_s=0.5) as late:
                await late.append("s", events(1))
        await one.close()
        async with node.client() as client:
            await client.append("s", events(1))


async def test_http_connections_are_limited_and_idle_subscriptions_use_no_slot(node: Limited) -> None:
    await node.goes_by(connections=2, inflight=1)
    async with node.http() as http, node.http() as third, http.get("/v1/subscribe") as subscription:
        follower = Follower(subscription)
        for number in range(3):
            await append(http, "s", number)
            assert await follower.events(1) == [number]
        async with third.get("/v1/cluster") as answer:
            assert (answer.status, (await answer.json())["limit"]) == (503, "connections")


async def test_http_says_when_to_retry(node: Limited) -> None:
    await node.goes_by(events_per_s=10)
    async with node.http() as http:
        body = {"events": [{"type": "T", "data": 1}] * 600}
        async with http.post("/v1/streams/s/events", json=body) as answer:
            assert answer.status == 201
        async with http.get("/v1/streams/s/events") as answer:
            told = await answer.json()
            assert (answer.status, told["error"], told["limit"]) == (503, "overloaded", "events_per_s")
            assert int(answer.headers["Retry-After"]) == -(-told["retry_after_ms"] // 1000) > 1
        async with http.get("/metrics") as answer:
            assert 'allsource_limited_total{limit="events_per_s"} 1.0' in await answer.text()


@pytest.mark.needs_nodes("the native port")
async def test_the_client_library_slows_down_without_errors(node: Limited) -> None:
    """The connection was opened before the limit was set."""
    async with node.client(timeout_s=30) as client:
        await client.append("s", events(1))
        await node.goes_by(events_per_s=200)
        begun = time.monotonic()
        await asyncio.gather(*[client.append(f"s-{n}", events(1)) for n in range(400)])
        assert time.monotonic() - begun > 0.9


@pytest.mark.needs_nodes("the native port")
async def test_a_request_that_cannot_wait_is_told_which_limit_it_hit(node: Limited) -> None:
    await node.goes_by(events_per_s=1)
    async with node.client() as client:
        await client.append("s", events(30))
        with pytest.raises(Overloaded) as caught:
            await client.read_stream("s", timeout_s=0.3)
        assert caught.value.details["limit"] == "events_per_s"


@pytest.mark.needs_nodes("the native port")
async def test_a_consumers_probe_fails_while_another_client_has_used_up_the_rate(node: Limited) -> None:
    """Otherwise the handler's refusals would count as attempts, although its load is not the cause."""
    await node.goes_by(events_per_s=1)
    async with node.client(timeout_s=60) as importer, node.client(timeout_s=60) as worker:
        access = worker.group("g")._access
        assert await Overload("g").probe(access) is None
        await importer.append("s", events(60))
        worker._timeout_s = 0.5
        assert await Overload("g").probe(access) is not None


@pytest.mark.needs_nodes("the native port")
async def test_requests_beyond_the_in_flight_limit_wait(node: Limited) -> None:
    """The limit spans both APIs. A subscription that waits for new events uses no slot."""
    await node.goes_by(inflight=1)
    async with node.client() as client, node.http() as http, client.subscribe(stream="s-0") as news:
        await asyncio.gather(*[client.append(f"s-{n}", events(1)) for n in range(100)])

        async def read(n: int) -> int:
            async with http.get(f"/v1/streams/s-{n}/events") as answer:
                return answer.status

        assert await asyncio.gather(*map(read, range(50))) == [200] * 50
        async for event in news:
            assert event.stream == "s-0"
            break


@pytest.mark.needs_nodes("three nodes")
async def test_the_tag_quota_applies_through_any_node(servers: Servers, tmp_path: Path) -> None:
    """The quota also holds under any leader, because the sum is stored in the log."""
    limited = Limited(servers, tmp_path, 3, tag_bytes="4KiB")
    await limited.nodes.start()
    await limited.nodes.ready()
    try:
        statuses = []
        for node in limited.nodes.settings.nodes:
            url = f"http://127.0.0.1:{node.http_port}"
            token = {"Authorization": f"Bearer {token_of('orders').text}"}
            async with aiohttp.ClientSession(url, headers=token) as http:
                for number in range(2):
                    body = {"events": [{"type": "T", "data": "x" * 1000}]}
                    path = f"/v1/streams/{node.id}-{number}%7Bcart%7D/events"
                    async with http.post(path, json=body) as answer:
                        told = await answer.json()
                        statuses.append(answer.status)
        assert statuses == [201] * 3 + [403] * 3
        assert (told["error"], told["limit"], told["tag"]) == ("access_denied", "tag_bytes", "cart")
        async with limited.client(compression=False) as client:
            await client.append("other{basket}", events(1))
            with pytest.raises(AccessDenied, match="may store 4096 bytes under a tag"):
                await client.append("more{cart}", NewEvent.json("T", "x" * 1000))
    finally:
        await limited.nodes.stop()
