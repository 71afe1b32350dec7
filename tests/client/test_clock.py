"""Clients and HTTP callers carry the highest timestamp that they have seen to their next append."""

import asyncio
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import aiohttp
import pytest

from allsource.client import AppendResult, Client, NewEvent, TimestampAhead
from allsource.repository import BlockingRepository
from allsource.storage.model.clock import AHEAD_MAX_US
from allsource.storage.model.times import rfc3339
from allsource.testing.node import MemoryNode
from tests.support.background import without_background_work

HEADER = "X-Allsource-Clock"
CAUSE, EFFECT = "cause{a}", "effect{b}"
DAY_US = 86_400_000_000
BODY = {"events": [{"type": "T", "data": 1}]}


class Clock:
    """A node's wall clock, which stands still."""

    def __init__(self) -> None:
        self.now_us = time.time_ns() // 1000

    def __call__(self) -> int:
        return self.now_us


@pytest.fixture(scope="module")
def shared() -> Iterator[tuple[MemoryNode, Clock]]:
    """A node without clock marks, which would take timestamps between those that the tests compare."""
    with without_background_work(), MemoryNode(partitions=4) as node:
        clock = node._node.parts.participation.member.requests.service._batcher._clock.wall_us = Clock()
        yield node, clock


@pytest.fixture
def node(shared: tuple[MemoryNode, Clock]) -> MemoryNode:
    return shared[0]


@pytest.fixture
def clock(shared: tuple[MemoryNode, Clock]) -> Clock:
    """The clock, later than every timestamp of earlier tests."""
    shared[1].now_us += 3 * AHEAD_MAX_US
    return shared[1]


@pytest.fixture
def cause(node: MemoryNode, clock: Clock) -> AppendResult:
    """Another client's append, two seconds ahead of the clock."""
    clock.now_us += 2_000_000
    with node.blocking_client() as other:
        result = other.append(CAUSE, NewEvent.json("Cause", 1), labels=["cause"])
    clock.now_us -= 2_000_000
    return result


async def drain(items: Any) -> None:
    assert [item async for item in items]


async def follow(client: Client, cause: AppendResult) -> None:
    async with client.subscribe(prefix="cause") as events:
        async for event in events:
            if event.position == cause.last_position:
                return


READS = {
    "read_stream": lambda client, cause: client.read_stream(CAUSE),
    "read_tag": lambda client, cause: client.read_tag("a", backward=True),
    "read_partition": lambda client, cause: client.read_partition(cause.partition),
    "stream": lambda client, cause: drain(client.stream(CAUSE)),
    "scan": lambda client, cause: drain(client.scan()),
    "scan_pages": lambda client, cause: drain(client.scan_pages()),
    "ordered scan": lambda client, cause: drain(client.scan(ordered=True)),
    "find": lambda client, cause: drain(client.find(labels=["cause"])),
    "subscribe": follow,
}


@pytest.mark.parametrize("how", READS)
async def test_every_read_orders_the_next_append(node: MemoryNode, cause: AppendResult, how: str) -> None:
    async with node.client() as client:
        unrelated = await client.append(EFFECT, NewEvent.json("T", 1))
        assert unrelated.timestamp_us < cause.timestamp_us
        await READS[how](client, cause)
        assert (await client.append(EFFECT, NewEvent.json("T", 1))).timestamp_us == cause.timestamp_us + 1


async def test_a_handlers_append_is_later_than_its_event(node: MemoryNode, cause: AppendResult) -> None:
    results = []
    async with node.client() as client:

        @client.consumer("reacting", prefix="cause")
        async def react(event: Any, context: Any) -> None:
            if event.position == cause.last_position:
                results.append(await client.append(EFFECT, NewEvent.json("T", 1)))
                react.stop()

        await react.run()
    assert results[0].timestamp_us > cause.timestamp_us


@pytest.mark.parametrize("kind", ["client", "repository"])
def test_the_blocking_forms_observe(node: MemoryNode, cause: AppendResult, kind: str) -> None:
    address = f"allsource://{node.address}?secret={node.secret}"
    with node.blocking_client() if kind == "client" else BlockingRepository(address) as writer:
        writer.observe(cause)
        assert writer.append(EFFECT, NewEvent.json("T", 1)).timestamp_us == cause.timestamp_us + 1


async def test_a_client_waits_for_a_clock_that_catches_up_in_time(
    node: MemoryNode, clock: Clock, cause: AppendResult, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen_us = clock.now_us + AHEAD_MAX_US + 30_000

    def ticking(self: Clock) -> int:
        self.now_us += 10_000
        return self.now_us

    monkeypatch.setattr(Clock, "__call__", ticking)
    async with node.client(timeout_s=60) as client:
        client.observe(cause._replace(timestamp_us=seen_us))
        assert (await client.append(EFFECT, NewEvent.json("T", 1))).timestamp_us == seen_us + 1
        assert seen_us <= clock.now_us + AHEAD_MAX_US
        client.observe(cause._replace(timestamp_us=2**63 - 1))
        with pytest.raises(TimestampAhead):
            await client.append(EFFECT, NewEvent.json("T", 1))


async def test_a_partition_in_the_future_stays_usable_and_drags_no_other(
    node: MemoryNode, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    event = partial(NewEvent.json, "T", 1)
    async with node.client() as client:
        clock.now_us += DAY_US
        future_us = (await client.append(CAUSE, event())).timestamp_us
        clock.now_us -= DAY_US
        try:
            assert (await client.append(CAUSE, event())).timestamp_us == future_us + 1
            results = await asyncio.gather(*[client.append(EFFECT, event()) for _ in range(3)])
            assert all(result.timestamp_us < clock.now_us + 10 for result in results)
            assert [each.levelname for each in caplog.records if each.name == "allsource.clock"] == [
                "WARNING"
            ]
            for _ in range(3):
                await client.read_stream(CAUSE)
                await client.append(CAUSE, event())
                assert (await client.append(EFFECT, event())).timestamp_us < clock.now_us + 10
        finally:
            clock.now_us += DAY_US


@pytest.mark.parametrize("ahead_us", [2_000_000, DAY_US])
async def test_only_an_observed_timestamp_beyond_the_limit_fails_appends(
    node: MemoryNode, clock: Clock, ahead_us: int
) -> None:
    event = partial(NewEvent.json, "T", 1)
    async with node.client() as client:
        clock.now_us += DAY_US
        future = await client.append(CAUSE, event())
        clock.now_us -= DAY_US
        try:
            client.observe(future._replace(timestamp_us=clock.now_us + ahead_us))
            appends = [client.append(EFFECT, event()) for _ in range(3)]
            for outcome in await asyncio.gather(*appends, return_exceptions=True):
                if ahead_us > AHEAD_MAX_US:
                    assert isinstance(outcome, TimestampAhead)
                else:
                    assert isinstance(outcome, AppendResult)
                    assert outcome.timestamp_us > clock.now_us + ahead_us
            assert (await client.append(EFFECT, event())).timestamp_us < clock.now_us + AHEAD_MAX_US
        finally:
            clock.now_us += DAY_US


@pytest.mark.parametrize(
    "path",
    [
        "/v1/streams/cause{a}/events",
        "/v1/tags/a/events?direction=backward",
        "/v1/events?label=cause",
        "/v1/log",
        "/v1/log?direction=backward",
    ],
)
async def test_an_http_caller_carries_the_clock_from_a_read_to_an_append(
    http: aiohttp.ClientSession, cause: AppendResult, path: str
) -> None:
    seen = (await http.get(path)).headers[HEADER]
    assert int(seen) == cause.timestamp_us
    appended = await http.post("/v1/streams/effect{b}/events", json=BODY, headers={HEADER: seen})
    assert int(appended.headers[HEADER]) == cause.timestamp_us + 1
    again = await http.get(path, headers={HEADER: appended.headers[HEADER]})
    assert again.headers[HEADER] == appended.headers[HEADER]


async def test_the_header_takes_the_timestamp_of_an_event(
    http: aiohttp.ClientSession, cause: AppendResult
) -> None:
    headers = {HEADER: rfc3339(cause.timestamp_us)}
    appended = await http.post("/v1/streams/effect{b}/events", json=BODY, headers=headers)
    assert int(appended.headers[HEADER]) == cause.timestamp_us + 1


@pytest.mark.parametrize(
    ("value", "status", "code"),
    [
        (str(2**63 - 1), 409, "timestamp_ahead"),
        ("9999-01-01T00:00:00Z", 409, "timestamp_ahead"),
        *[(text, 400, "invalid") for text in ("", "-1", "1.5", "soon", str(2**63), "9" * 5000)],
    ],
    ids=lambda value: str(value)[:20],
)
async def test_a_wrong_header_writes_nothing(
    http: aiohttp.ClientSession, value: str, status: int, code: str
) -> None:
    response = await http.post("/v1/streams/never/events", json=BODY, headers={HEADER: value})
    body = await response.json()
    assert (response.status, body["error"], body["definite"]) == (status, code, True)
    assert (await http.get("/v1/streams/never")).status == 404
