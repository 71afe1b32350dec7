"""Ordered reading over HTTP: pages of the whole store in both directions, and ordered subscriptions."""

import asyncio
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import aiohttp
import pytest

from allsource import NewEvent
from allsource.client import BlockingClient
from allsource.config.schema import Limits
from allsource.node.http import log
from allsource.node.http.connection import HttpConnection
from allsource.node.http.submission import ServiceRoutes
from allsource.node.http.subscriptions import feed, heartbeat, subscribe
from allsource.node.http.subscriptions.feed import ordered_bytes
from allsource.node.requests.read import long_polls
from allsource.storage.model.partition import partition_of
from allsource.storage.model.times import as_microseconds, read_time
from allsource.testing.node import MemoryNode
from tests.support.followers import Follower, messages
from tests.support.server_fixtures import node_or_serve
from tests.waiting import DEADLINE_S


@pytest.fixture
def prefix() -> str:
    return f"{uuid4().hex}-"


node = node_or_serve(scope="module", partitions=8)


@pytest.fixture(scope="module")
def client(node: MemoryNode) -> Iterator[BlockingClient]:
    with node.blocking_client() as client:
        yield client


def write_chain(client: BlockingClient, prefix: str, numbers: range, padding: int = 0) -> None:
    for number in numbers:
        event = NewEvent.json("Odd" if number % 2 else "Even", number, metadata="x" * padding)
        client.append(f"{prefix}{number % 7}", event)


async def pages(http: aiohttp.ClientSession, **query: Any) -> list[dict[str, Any]]:
    read: list[dict[str, Any]] = []
    while not read or not read[-1]["is_last"]:
        query |= {"from": read[-1]["next_from"]} if read else {}
        async with http.get("/v1/log", params=query) as answer:
            assert answer.status == 200, await answer.text()
            read.append(await answer.json())
            for event in read[-1]["events"]:
                assert int(answer.headers["X-Allsource-Clock"]) >= as_microseconds(
                    read_time(event["timestamp"])
                )
    return read


def numbers_in(read: list[dict[str, Any]]) -> list[int]:
    return [event["data"] for page in read for event in page["events"]]


@pytest.mark.parametrize("limit", [1, 7, 1000])
async def test_pages_cover_the_store_in_both_directions(http, client, prefix, limit) -> None:
    write_chain(client, prefix, range(30))
    client.truncate(f"{prefix}0", 2)
    forward = await pages(http, prefix=prefix, limit=limit)
    backward = await pages(http, prefix=prefix, limit=limit, direction="backward")
    assert numbers_in(forward) == numbers_in(backward)[::-1] == list(range(1, 30))
    assert all(len(page["events"]) <= limit for page in forward + backward)
    assert (backward[-1]["next_from"], sum(page["deleted"] for page in forward) >= 1) == (None, True)

    write_chain(client, prefix, range(30, 33))
    end = forward[-1]["next_from"]
    assert numbers_in(await pages(http, prefix=prefix, **{"from": end})) == [30, 31, 32]
    followed = await messages(http, prefix=prefix, after=end, ordered="true")
    assert [message.data["data"] for message in followed if message.kind == "event"] == [30, 31, 32]


@pytest.mark.regression
@pytest.mark.parametrize("limit", [2, 7])
async def test_filtered_pages_count_each_deleted_event_once(http, client, prefix, limit) -> None:
    [start] = await pages(http, prefix=prefix)
    tagged = f"{prefix}{{{prefix}}}"  # one partition
    for number in range(8):
        client.append(f"{tagged}gone", NewEvent.json("Even", number))
        client.append(f"{tagged}kept", [NewEvent.json("Odd", number), NewEvent.json("Even", number)])
    client.append(f"{tagged}gone", NewEvent.json("Even", 8))
    client.delete(f"{tagged}gone")
    read = await pages(http, prefix=prefix, type="Even", limit=limit, **{"from": start["next_from"]})
    assert (numbers_in(read), sum(page["deleted"] for page in read)) == (list(range(8)), 9)


async def test_deleted_events_cost_a_filtered_page_few_reads(http, client, prefix, monkeypatch) -> None:
    [start] = await pages(http, prefix=prefix)
    tagged = f"{prefix}{{{prefix}}}"
    for number in range(30):
        client.append(f"{tagged}{number % 3}", [NewEvent.json("Odd", 1), NewEvent.json("Even", number)])
    client.delete(f"{tagged}0")
    reads, span_of = [], feed.span_of
    monkeypatch.setattr(feed, "span_of", lambda *a: reads.append(len(a[1])) or span_of(*a))
    [page] = await pages(http, prefix=prefix, type="Even", limit=1000, **{"from": start["next_from"]})
    assert (len(page["events"]), sum(map(bool, reads))) == (20, 1)


@pytest.mark.regression
@pytest.mark.pure
@pytest.mark.needs_nodes("a database has no replicas")
@pytest.mark.parametrize("ordered", ["true", "false"])
async def test_a_subscription_outlasts_its_nodes_replica(
    http, client, prefix, ordered, monkeypatch
) -> None:
    def refuse(self, context, *_, **__):
        context.refuse(long_polls.stale_replica(context.partition))

    monkeypatch.setattr(long_polls.LongPolls, "wait", refuse)
    ask = feed.ServiceFeed._ask

    def from_stale_replica(self, asked, *others, **named):
        number = {"from_position": 1 << 40} if asked.waits else {}  # a poll finds nothing
        return ask(self, asked._replace(**number), *others, **named)

    monkeypatch.setattr(feed.ServiceFeed, "_ask", from_stale_replica)
    async with http.get("/v1/subscribe", params={"prefix": prefix, "ordered": ordered}) as answer:
        follower = Follower(answer)
        async with asyncio.timeout(DEADLINE_S):
            while (await follower.next()).kind != "caught-up":
                pass
            for number in range(2):
                client.append(f"{prefix}a", NewEvent.json("T", number))
                while (message := await follower.next()).kind != "event":
                    pass
                assert message.data["data"] == number


async def test_a_page_reads_little_more_than_it_returns(http, client, prefix, monkeypatch) -> None:
    streams = {partition_of(name, 8): name for name in (f"{prefix}{each}" for each in range(500))}
    for _ in range(5):
        for stream in streams.values():
            client.append(stream, [NewEvent.json("T", number) for number in range(5)])
    counts, span_of = [], feed.span_of
    monkeypatch.setattr(feed, "span_of", lambda *a: counts.append(len(a[1])) or span_of(*a))
    async with http.get("/v1/log", params={"prefix": prefix, "limit": 80}) as answer:
        assert len((await answer.json())["events"]) == 80
    assert 80 <= sum(counts) < 2 * 80


async def test_pages_are_filtered_by_type_and_time(http, client, prefix) -> None:
    write_chain(client, prefix, range(12))
    [page] = await pages(http, prefix=prefix)
    times = {"since": page["events"][2]["timestamp"], "until": page["events"][8]["timestamp"]}
    for direction, step in (("forward", 1), ("backward", -1)):
        read = await pages(http, prefix=prefix, type="Even", direction=direction, limit=3, **times)
        assert numbers_in(read) == [2, 4, 6, 8][::step]


async def test_the_newest_events_may_all_be_in_one_partition(http, client, prefix, monkeypatch) -> None:
    write_chain(client, prefix, range(7))
    client.append(f"{prefix}0", [NewEvent.json("T", number) for number in range(7, 100)])
    client.erase(f"{prefix}0", [1])  # its record is the newest entry, and is not shown
    async with http.get("/v1/log?direction=backward&limit=95") as answer:
        assert numbers_in([await answer.json()]) == list(range(99, 4, -1))
    monkeypatch.setattr(log, "BACKWARD_STEPS", 1)
    read = await pages(http, prefix=prefix, direction="backward")
    assert (len(read) > 1, numbers_in(read)) == (True, [*range(99, 0, -1), None])


async def test_a_backward_page_ends_at_the_limit_of_bytes(http, client, prefix) -> None:
    padding = 500_000
    most = Limits().read_bytes_max // padding + 1
    write_chain(client, prefix, range(2 * most + 1), padding)
    read = await pages(http, prefix=prefix, direction="backward")
    assert numbers_in(read)[::-1] == list(range(2 * most + 1))
    assert max(len(page["events"]) for page in read) <= most


async def test_a_page_of_cloudevents_links_to_the_next(http, client, prefix) -> None:
    write_chain(client, prefix, range(3))
    headers = {"Accept": "application/cloudevents-batch+json"}
    async with http.get("/v1/log", params={"prefix": prefix, "limit": 2}, headers=headers) as answer:
        following = answer.links["next"]["url"]
    async with http.get(following.relative(), headers=headers) as answer:
        assert [event["data"] for event in await answer.json(content_type=None)] == [2]


@pytest.mark.parametrize(
    "url", ["log?from=nowhere", "log?from=x&direction=backward", "log?limit=0", "subscribe?ordered=1"]
)
async def test_an_invalid_query_is_rejected(http, url) -> None:
    async with http.get(f"/v1/{url}") as answer:
        assert (answer.status, (await answer.json())["error"]) == (400, "invalid")


async def test_each_server_sent_event_has_the_cursor_after_it(http, client, prefix) -> None:
    write_chain(client, prefix, range(10))
    query = {"prefix": prefix, "ordered": "true"}
    async with http.get("/v1/subscribe", params=query) as answer:
        follower = Follower(answer)
        assert await follower.events(4) == [0, 1, 2, 3]
    async with http.get(
        "/v1/subscribe", params=query, headers={"Last-Event-ID": follower.last_id}
    ) as answer:
        follower = Follower(answer)
        assert await follower.events(6) == [4, 5, 6, 7, 8, 9]
        write_chain(client, prefix, range(10, 20))
        assert await follower.events(10) == list(range(10, 20))


async def test_a_websocket_continues_in_order_after_its_credit_ran_out(http, client, prefix, monkeypatch):
    monkeypatch.setattr(subscribe, "UNWANTED_S", 0.001)
    write_chain(client, prefix, range(12))
    received: list[int] = []
    async with http.ws_connect(f"/v1/subscribe?prefix={prefix}&ordered=true&grant=3") as socket:
        while len(received) < 12:
            if (message := await socket.receive_json(timeout=60))["kind"] == "event":
                received.append(message["data"]["data"])
                if len(received) % 3 == 0:
                    await asyncio.sleep(0.01)
                    await socket.send_json({"grant": 3})
    assert received == list(range(12))


async def test_pages_that_together_exceed_the_read_ahead_do_not_block_the_merge(
    http, client, prefix
) -> None:
    write_chain(client, prefix, range(21), padding=60_000)
    for number in range(7):
        client.append(f"{prefix}{number}", NewEvent.json("Large", [21 + number, "x" * 500_000]))
    async with http.get("/v1/subscribe", params={"prefix": prefix, "ordered": "true"}) as answer:
        assert await Follower(answer).events(21) == list(range(21))
    assert [data[0] for data in numbers_in(await pages(http, prefix=prefix))[21:]] == list(range(21, 28))


async def test_a_subscription_gives_up_its_pages_while_memory_is_short(http, client, prefix, monkeypatch):
    """Otherwise several could each hold the memory that the others wait for."""
    write_chain(client, prefix, range(14))
    held = [0]

    def hold_ahead(connection: HttpConnection, more: int) -> None:
        held.append(held[-1] + more)

    monkeypatch.setattr(heartbeat, "HEARTBEAT_S", 0.05)
    monkeypatch.setattr(HttpConnection, "hold_ahead", hold_ahead)
    monkeypatch.setattr(HttpConnection, "has_room_ahead", lambda _: not held[-1] or 0 in held[1:])
    async with http.get("/v1/subscribe", params={"prefix": prefix, "ordered": "true"}) as answer:
        assert await Follower(answer).events(14) == list(range(14))


@pytest.mark.parametrize("route", ["/v1/log?direction=backward&prefix=", "/v1/events?label="])
async def test_a_page_ends_after_a_round_that_took_most_of_its_timeout(
    http: aiohttp.ClientSession,
    client: BlockingClient,
    prefix: str,
    route: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client.append(prefix, [NewEvent.json("E", number) for number in range(50)], labels=[prefix])

    def timer(*_: object) -> Any:
        left_ms = iter([60_000])
        return lambda: next(left_ms, 20_000)

    monkeypatch.setattr(ServiceRoutes, "timer", timer)
    async with http.get(f"{route}{prefix}&limit=50") as answer:
        page = await answer.json()
    assert 0 < len(page["events"]) < 50
    assert page["next_from"]


@pytest.mark.parametrize(
    "target",
    [
        "log?prefix=",
        "log?prefix=a&prefix=",
        "partitions/0/events?prefix=",
        "events?label=",
        "events?label=a&tag=",
        *(f"subscribe?{name}=" for name in ("stream", "tag", "partition", "prefix", "type", "steam")),
    ],
)
async def test_an_empty_selector_is_rejected(http: aiohttp.ClientSession, target: str) -> None:
    async with http.get(f"/v1/{target}") as answer:
        assert answer.status == 400


@pytest.mark.parametrize("budget", [32 << 20, 256 << 20, 1 << 40])
def test_a_crowd_of_ordered_readers_gets_little_more_memory_than_the_least(budget: int) -> None:
    shares = [ordered_bytes(budget, 32, others) for others in range(100)]
    assert shares[0] > shares[-1] == 1 << 20
    assert shares[0] <= 8 << 20
    assert sum(shares) <= 100 * shares[-1] + budget // 8
