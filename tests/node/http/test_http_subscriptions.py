"""`GET /v1/subscribe` on a real node: what `EventSource` and `curl -N` receive, and how their connections
end.
"""

import asyncio
import socket
from typing import Any

import aiohttp
import pytest

from allsource.node.http.connection import HttpConnection
from allsource.node.http.subscriptions import feed, heartbeat, transports
from allsource.node.http.subscriptions import subscribe as module
from allsource.storage.model.partition import partition_of
from tests.node.users import grant, listed, token_of, write_users
from tests.support.followers import PATIENCE_S, Follower, append, http, node
from tests.support.http_servers import Servers, long_polls_of
from tests.support.nodes import Nodes
from tests.support.tokens import bearer
from tests.waiting import until

__all__ = ["http", "node"]

UPGRADE = (
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
)


async def test_events_come_as_they_are_appended(http: aiohttp.ClientSession) -> None:
    await append(http, "s", 1, 2)
    async with http.get("/v1/subscribe", params={"stream": "s"}) as answer:
        assert (answer.status, answer.headers["Content-Type"]) == (200, "text/event-stream")
        follower = Follower(answer)
        assert await follower.next() == ("", follower.last_id, None), "first the cursor alone"
        first = await follower.next()
        assert first.kind == "event"
        facts = {"stream": "s", "version": 1, "data": 1, "type": "T", "partition": partition_of("s", 8)}
        assert facts.items() <= first.data.items()
        assert await follower.events(1) == [2]
        caught_up = await follower.next()
        assert (caught_up.kind, caught_up.id, caught_up.data) == ("caught-up", follower.last_id, {})
        await append(http, "other", 9)
        await append(http, "s", 3, {"lines": "a\nb"})
        assert await follower.events(2) == [3, {"lines": "a\nb"}]


async def test_prefix_can_be_repeated(http: aiohttp.ClientSession) -> None:
    for number, stream in enumerate(("a{t}", "b{t}", "ab{t}", "c{t}")):
        await append(http, stream, number)
    wanted = [("prefix", "c"), ("prefix", "a"), ("prefix", "ab")]
    async with http.get("/v1/subscribe", params=wanted) as answer:
        assert await Follower(answer).events(3) == [0, 2, 3]
    async with http.get("/v1/tags/t/events") as answer:
        partition = (await answer.json())["partition"]
    async with http.get(f"/v1/partitions/{partition}/events", params=wanted) as answer:
        assert [event["data"] for event in (await answer.json())["events"]] == [0, 2, 3]


async def test_a_subscription_resumes_where_the_connection_broke(http: aiohttp.ClientSession) -> None:
    for number in range(10):
        await append(http, f"s{number}", number, type="Odd" if number % 2 else "Even")
    wanted = [("type", "Odd"), ("prefix", "s")]
    async with http.get("/v1/subscribe", params=wanted) as answer:
        follower = Follower(answer)
        before = await follower.events(2)
    await append(http, "s3", 11, type="Odd")
    async with http.get(
        "/v1/subscribe", params=[*wanted, ("from", "end")], headers={"Last-Event-ID": follower.last_id}
    ) as answer:
        after = await Follower(answer).events(4)
    assert sorted(before + after) == [1, 3, 5, 7, 9, 11]


@pytest.mark.parametrize(
    "wanted",
    [{}, {"from": "end"}, {"prefix": "s"}, {"stream": "none"}, {"tag": "none"}, {"partition": "0"}],
)
async def test_a_caught_up_subscriber_is_told_so_at_once(
    http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch, wanted: dict[str, str]
) -> None:
    """The message does not wait for a new event, or for a long poll to time out."""
    monkeypatch.setattr(feed, "WAIT_MS", 600_000)
    await append(http, "s", 1)
    async with http.get("/v1/subscribe", params=wanted) as answer:
        follower = Follower(answer)
        while (await follower.next()).kind != "caught-up":
            pass
    async with http.get("/v1/subscribe", params={**wanted, "after": follower.last_id, "from": ""}) as again:
        said = [await Follower(again).next() for _ in range(2)]
        assert [one.kind for one in said] == ["", "caught-up"]


async def test_the_start_position(http: aiohttp.ClientSession) -> None:
    await append(http, "s", 1, 2)
    async with http.get("/v1/subscribe", params={"from": "end"}) as answer:
        follower = Follower(answer)
        cursor = (await follower.next()).id
        await append(http, "s", 3)
        assert await follower.events(1) == [3]
    async with http.get("/v1/subscribe", params={"after": cursor}) as answer:
        assert await Follower(answer).events(1) == [3]
    async with http.get("/v1/subscribe", params={"from": "2020-01-01T00:00:00Z"}) as answer:
        assert await Follower(answer).events(3) == [1, 2, 3]


@pytest.mark.parametrize(
    "wrong",
    [
        {"stream": "a", "tag": "b"},
        {"stream": ""},
        {"partition": "8"},
        {"partition": "-1"},
        {"from": "yesterday"},
        {"from": "01/02/2020"},
        {"after": "nowhere"},
        {"type": ""},
        {"what": "else"},
    ],
)
async def test_an_invalid_query_gets_the_usual_error(
    http: aiohttp.ClientSession, wrong: dict[str, str]
) -> None:
    async with http.get("/v1/subscribe", params=wrong) as answer:
        assert (answer.status, (await answer.json())["error"]) == (400, "invalid")


async def test_the_head_method_is_not_allowed(http: aiohttp.ClientSession) -> None:
    await append(http, "s", 1)
    async with http.head("/v1/subscribe?stream=s") as answer:
        assert (answer.status, answer.headers["Allow"]) == (405, "GET, QUERY")
    async with http.get("/v1/streams/s") as answer:
        assert answer.status == 200


async def test_the_cursor_moves_without_events(
    http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeat, "HEARTBEAT_S", 0.01)
    async with http.get("/v1/subscribe", params={"stream": "s"}) as answer:
        follower = Follower(answer)
        said = [await follower.next() for _ in range(5)]
        assert all(one.id for one in said)
        assert [one.kind for one in said].count("event") == 0


async def test_a_disconnected_client_leaves_no_state(node: Nodes, http: aiohttp.ClientSession) -> None:
    async with http.get("/v1/subscribe") as answer:
        await Follower(answer).next()
        await until(lambda: long_polls_of(node) == 8, "a read that waits for each partition")
    await until(lambda: long_polls_of(node) == 0, "its reads to be forgotten")


async def test_subscriptions_leave_connection_slots_for_other_requests(
    node: Nodes, http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    listener = node.running["n1"].parts.http._http_listener
    assert listener is not None
    monkeypatch.setattr(listener, "streaming_max", 1)
    async with http.get("/v1/subscribe"):
        async with http.get("/v1/subscribe") as refused:
            assert (refused.status, (await refused.json())["error"]) == (503, "overloaded")
        async with http.get("/health/ready") as probe:
            assert probe.status == 200
    await until(lambda: listener.streaming == 0)
    async with http.get("/metrics") as metrics:
        assert 'connections_refused_total{limit="http_subscriptions"} 1' in await metrics.text()


async def test_shutdown_does_not_wait_for_subscribers(node: Nodes, http: aiohttp.ClientSession) -> None:
    async with http.get("/v1/subscribe") as answer:
        follower = Follower(answer)
        await follower.next()
        begun = asyncio.get_running_loop().time()
        await node.running["n1"].leave(PATIENCE_S)
        assert asyncio.get_running_loop().time() - begun < PATIENCE_S / 2, "nobody waited for the time-out"
        await node.stop("n1")
        async with asyncio.timeout(PATIENCE_S):
            await answer.content.read()


@pytest.mark.parametrize("upgrade", ["", UPGRADE])
async def test_a_subscriber_that_never_reads_is_disconnected(
    node: Nodes, http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch, upgrade: str
) -> None:
    listener = node.running["n1"].parts.http._http_listener
    assert listener is not None
    monkeypatch.setattr(listener, "timeouts", listener.timeouts._replace(closing_s=0.1))
    monkeypatch.setattr(transports, "UNREAD_S", 0.1)
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.connect(("127.0.0.1", node.settings.nodes[0].http_port))
        client.sendall(f"GET /v1/subscribe HTTP/1.1\r\nHost: localhost\r\n{upgrade}\r\n".encode())
        await until(lambda: listener.streaming == 1)
        follower = next(
            one for one in listener.connections if isinstance(one, HttpConnection) and one._stop_streaming
        )
        assert follower.transport is not None
        follower.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        await append(http, "s", "x" * 500_000)
        await until(lambda: listener.streaming == 0, "its connection to be closed")


class SlowNetwork(asyncio.WriteTransport):
    """Transfers `speed` bytes of a large event between two progress checks."""

    def __init__(self, speed: int) -> None:
        super().__init__()
        self.speed = speed
        self.unsent = 5_000_000
        self.is_taken = asyncio.Event()

    def get_write_buffer_size(self) -> int:
        self.unsent = max(0, self.unsent - self.speed)
        if not self.unsent:
            self.is_taken.set()
        return self.unsent

    async def carry(self) -> None:
        await self.is_taken.wait()


async def test_a_slow_subscriber_gets_a_large_event(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transports, "UNREAD_S", 0.1)
    monkeypatch.setattr(transports, "POLL_S", 0.005)  # so it takes half a second
    network = SlowNetwork(50_000)
    await transports.Reader(network).take(network.carry())
    for speed in (0, 10):
        network = SlowNetwork(speed)
        with pytest.raises(TimeoutError):
            await transports.Reader(network).take(network.carry())


# -- WebSocket


async def messages(socket: aiohttp.ClientWebSocketResponse, count: int) -> list[Any]:
    """Return the data of the given number of next events."""
    found: list[Any] = []
    async with asyncio.timeout(PATIENCE_S):
        while len(found) < count:
            said = await socket.receive_json()
            if said["kind"] == "event":
                found.append(said["data"]["data"])
    return found


async def test_a_websocket_gets_the_same_messages(http: aiohttp.ClientSession) -> None:
    await append(http, "s", 1, {"lines": "a\nb"})
    async with http.ws_connect("/v1/subscribe?stream=s") as socket:
        begun = await socket.receive_json()
        assert (begun["kind"], begun["data"]) == ("cursor", None)
        assert await messages(socket, 2) == [1, {"lines": "a\nb"}]
        caught_up = await socket.receive_json()
        assert caught_up["kind"] == "caught-up"
        await append(http, "s", 3)
        assert await messages(socket, 1) == [3]
    async with http.ws_connect(f"/v1/subscribe?stream=s&after={caught_up['cursor']}") as socket:
        assert await messages(socket, 1) == [3]


async def test_a_websocket_gets_only_as_many_events_as_it_has_credit(http: aiohttp.ClientSession) -> None:
    await append(http, "s", *range(10))
    async with http.ws_connect("/v1/subscribe?stream=s&grant=3") as socket:
        assert await messages(socket, 3) == [0, 1, 2]
        with pytest.raises(TimeoutError):
            await socket.receive_json(timeout=0.2)
        await socket.send_json({"grant": 2})
        await socket.send_json({"grant": 4})
        assert await messages(socket, 6) == [3, 4, 5, 6, 7, 8]


@pytest.mark.parametrize("query", ["stream={t}s", "tag=t", "prefix={t}", "ordered=true"])
async def test_credit_that_follows_an_erasure_does_not_bring_the_data(
    node: Nodes, http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    monkeypatch.setattr(module, "UNWANTED_S", 600)
    await append(http, "{t}s", 1)
    await append(http, "{t}gone", 0)
    await append(http, "{t}s", 2, 3, 4, 5, 6)
    async with node.client() as client:
        await client.delete("{t}gone")  # it divides the page into several deliveries
        async with http.ws_connect(f"/v1/subscribe?{query}&grant=1") as socket:
            assert await messages(socket, 1) == [1]
            await client.erase("{t}s", [3])
            await socket.send_json({"grant": 2})
            assert await messages(socket, 2) == [2, None]
            await client.truncate("{t}s", before=5)
            await socket.send_json({"grant": 2})
            assert await messages(socket, 2) == [5, 6]


async def test_events_that_wait_for_credit_leave_memory_for_others(
    node: Nodes, http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They count as held memory. After a while they are dropped, and read again when credit arrives."""
    monkeypatch.setattr(module, "UNWANTED_S", 0.5)
    listener = node.running["n1"].parts.http._http_listener
    assert listener is not None
    monkeypatch.setattr(listener.budget, "bytes_max", 3_000_000)  # the page is below the cap
    for number in range(8):
        await append(http, "s", f"{number}" * 100_000)
    async with http.ws_connect("/v1/subscribe?stream=s&grant=1") as idle:
        assert await messages(idle, 1) == ["0" * 100_000]
        assert listener.budget.total > 1_600_000
        async with http.ws_connect("/v1/subscribe?stream=s&grant=8") as other:
            assert await messages(other, 8) == [f"{number}" * 100_000 for number in range(8)]
        await until(lambda: listener.budget.total < 100_000, "everything to be forgotten")
        await idle.send_json({"grant": 7})
        assert await messages(idle, 7) == [f"{number}" * 100_000 for number in range(1, 8)]


async def test_no_long_poll_runs_for_a_websocket_without_credit(
    node: Nodes, http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "UNWANTED_S", 0.05)
    monkeypatch.setattr(feed, "WAIT_MS", 600_000)
    await append(http, "s", 1, 2, 3)
    async with http.ws_connect("/v1/subscribe?grant=1") as socket:
        for number in (1, 2):
            assert await messages(socket, 1) == [number]
            await until(lambda: long_polls_of(node) == 0, "its reads to be forgotten")
            await socket.send_json({"grant": 1})
        assert await messages(socket, 1) == [3]
        await until(lambda: long_polls_of(node) == 8, "a read that waits for each partition")


@pytest.mark.parametrize(("size", "grows"), [(10, True), (1350, False)])
async def test_only_pages_of_small_events_grow(
    http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch, size: int, grows: bool
) -> None:
    limits, fetch = [], feed.fetch

    def watched(ask: Any, read: Any) -> Any:
        limits.append(read.limit)
        return fetch(ask, read)

    monkeypatch.setattr(feed, "fetch", watched)
    values = [f"{number:0{size}}" for number in range(700)]
    await append(http, "s", *values)
    async with http.get("/v1/subscribe?stream=s") as answer:
        follower = Follower(answer)
        assert await follower.events(450) == values[:450]
    async with http.ws_connect("/v1/subscribe", params={"stream": "s", "after": follower.last_id}) as rest:
        assert await messages(rest, 250) == values[450:]
    assert (limits[0], max(limits)) == (100, 1000 if grows else 100)


async def test_pages_do_not_grow_under_a_rate_limit(
    servers: Servers, tmp_path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits, fetch = [], feed.fetch
    monkeypatch.setattr(feed, "fetch", lambda ask, read: limits.append(read.limit) or fetch(ask, read))
    user = listed("shop", [grant("append", "read", streams="*")]) | {"limits": {"events_per_s": 1_000_000}}
    with servers.in_thread(users_file=write_users(tmp_path / "users.yaml", user)) as lone:
        async with aiohttp.ClientSession(lone.http, headers=bearer(token_of("shop").text)) as http:
            await append(http, "s", *range(700))
            async with http.get("/v1/subscribe?stream=s") as answer:
                assert await Follower(answer).events(700) == [*range(700)]
    assert max(limits) == module.PAGE_EVENTS


async def test_partitions_alternate_when_capacity_is_low(
    http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed, "AHEAD_BYTES", 1000)
    for number in range(60):
        await append(http, f"s{number % 12}", number)
    async with http.get("/v1/subscribe") as answer:
        follower = Follower(answer)
        assert sorted(await follower.events(60)) == list(range(60))
        await append(http, "s", 60)
        assert await follower.events(1) == [60]


@pytest.mark.parametrize(
    "said", ["{", '{"grant": 0}', '{"grant": true}', '{"grant": 5, "x": 1}', "[" * 4000]
)
async def test_an_unexpected_message_closes_a_websocket(
    node: Nodes, http: aiohttp.ClientSession, said: str
) -> None:
    async with http.ws_connect("/v1/subscribe?stream=s") as socket:
        await socket.receive_json()
        await socket.send_str(said)
        async with asyncio.timeout(PATIENCE_S):
            while not socket.closed:
                await socket.receive()
    assert socket.close_code == 1003
    await until(lambda: long_polls_of(node) == 0, "its reads to be forgotten")


@pytest.mark.parametrize("dropped", ["Connection", "Sec-WebSocket-Version", "Sec-WebSocket-Key"])
async def test_an_incomplete_handshake_gets_the_usual_error(
    http: aiohttp.ClientSession, dropped: str
) -> None:
    """Many proxies forward one of the handshake's headers but not the others."""
    headers = dict(line.split(": ") for line in UPGRADE.splitlines())
    del headers[dropped]
    async with http.get("/v1/subscribe", headers=headers) as answer:
        body = await answer.json()
        assert (answer.status, body["error"], "handshake" in body["message"]) == (400, "invalid", True)


async def test_websocket_input_does_not_monopolize_the_loop(
    node: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both before and after the handshake response. Otherwise heartbeats would wait for all the input."""
    heard, most = 0, 0

    def grant_in(text: str) -> int:
        nonlocal heard
        heard += 1
        return 1

    monkeypatch.setattr(transports, "_grant_in", grant_in)
    says = b"\x81\x8b\0\0\0\0" + b'{"grant":1}'
    asks = f"GET /v1/subscribe?stream=s HTTP/1.1\r\nHost: localhost\r\n{UPGRADE}\r\n".encode()
    _, writer = await asyncio.open_connection("127.0.0.1", node.settings.nodes[0].http_port)
    async with asyncio.timeout(PATIENCE_S):
        for sent, goal in ((asks + 3000 * says, 3000), (10_000 * says, 13_000)):
            writer.write(sent)
            while heard < goal:
                before = heard
                await asyncio.sleep(0)
                most = max(most, heard - before)
    writer.close()
    assert most < 1000


async def test_a_page_of_another_origin_gets_no_websocket(http: aiohttp.ClientSession) -> None:
    with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
        await http.ws_connect("/v1/subscribe", headers={"Origin": "http://elsewhere.example"})
    assert refused.value.status == 403


async def test_a_websocket_whose_client_has_vanished_is_closed(
    node: Nodes, http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client that has used up its credit is sent nothing, so it would keep its slot forever."""
    monkeypatch.setattr(transports, "HEARTBEAT_S", 0.05)
    listener = node.running["n1"].parts.http._http_listener
    assert listener is not None
    async with http.ws_connect("/v1/subscribe?grant=1", autoping=False):
        await until(lambda: listener.streaming == 1)
        await until(lambda: listener.streaming == 0, "the connection to be given up")
