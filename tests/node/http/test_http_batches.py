"""`POST /v1/append/batch` treats each append as if it had come alone."""

import asyncio
import json
from collections.abc import AsyncIterator
from io import BytesIO
from pathlib import Path
from typing import Any
from uuid import UUID

import aiohttp
import msgpack
import pytest
from aiohttp.test_utils import TestClient, TestServer

from allsource.config.schema import Limits
from allsource.node.http.app import Health, make_app
from allsource.node.http.batches import APPENDS_MAX
from allsource.node.http.bodies import MSGPACK, MSGPACK_VALUES
from allsource.node.http.clock import CLOCK_HEADER
from allsource.storage.model.chunks import unpack_chunks
from allsource.storage.model.errors import OutcomeUnknown, Overloaded, WrongExpectedVersion
from tests.node.users import grant, listed, token_of, write_users
from tests.support.http_servers import Servers
from tests.support.tokens import bearer
from tests.toy_service import ToyService
from tests.waiting import until

PATH = "/v1/append/batch"
EVENT = {"type": "T", "data": 1}
LIMITS = Limits(append_events_max=3, event_bytes_max=1024, append_bytes_max=1 << 20)


def item(stream: Any, *events: Any, **options: Any) -> dict[str, Any]:
    return {"stream": stream, "append": {"events": list(events or [EVENT]), **options}}


def served(service: ToyService, *settings: Any) -> TestClient[Any, Any]:
    app = make_app(service, limits=LIMITS, health=Health(lambda: (b"", "text/plain"), list))
    app.update(dict.fromkeys(settings, True))
    return TestClient(TestServer(app))


async def send(http: Any, *items: Any, **query: str) -> list[Any]:
    answer = await http.post(PATH, json={"appends": items}, params=query)
    assert answer.status == 200, await answer.text()
    return list((await answer.json())["outcomes"])


def statuses(outcomes: list[Any]) -> list[int]:
    return [outcome["status"] for outcome in outcomes]


class HeldService(ToyService):
    """Holds the appends to the stream `slow` until the test answers them."""

    def __init__(self) -> None:
        super().__init__()
        self.held: list[Any] = []
        self.meet = self._hold

    def _hold(self, request: Any, reply: Any) -> Any:
        if request.parts[0].stream != "slow":
            return self.PASS
        self.held.append((request, reply))
        return self.SWALLOW

    def answer(self, index: int, error: Exception | None = None) -> None:
        request, reply = self.held[index]
        reply(error or self.store.answer(request))


@pytest.fixture
def service() -> HeldService:
    return HeldService()


@pytest.fixture
async def http(service: ToyService) -> AsyncIterator[TestClient[Any, Any]]:
    async with served(service) as client:
        yield client


async def test_each_outcome_is_the_response_of_a_single_append(http) -> None:
    known = EVENT | {"id": str(UUID(int=1))}
    items = [
        item("a", known, expected_version="no_stream"),
        item("a", known),
        item("a", known | {"data": 2}),
        item("a", expected_version=0),
        item("a", EVENT, EVENT, expected_version=1, labels=["x"]),
        item("b", {"type": "T"}),
        item("b", expected_versoin=0),
        item("b", *[EVENT] * 4),
        item("b", EVENT | {"data": "x" * 1024}),
        item("b", EVENT | {"data": "\ud800"}),
        item("$deletions-1"),
        item("x" * 129),
        {"stream": "b", "append": [1]},
        item("c"),
    ]
    alone = []
    async with served(ToyService()) as other:
        for one in items:
            answer = await other.post(f"/v1/streams/{one['stream']}/events", json=one["append"])
            alone.append({"status": answer.status, "result" if answer.ok else "error": await answer.json()})
    assert await send(http, *items) == alone
    assert set(statuses(alone)) == {200, 201, 400, 409, 413}


async def test_a_bad_stream_or_a_repeated_key_fails_only_its_append(http) -> None:
    names = [None, 1, ["a"], {}, "", "x" * 5000, "\ud800"]
    assert statuses(await send(http, *map(item, names), item("a"))) == [400] * len(names) + [201]
    body = json.dumps({"appends": [item("a", twice=0), item("a")]}).replace('"twice": 0', '"events": []')
    assert statuses((await (await http.post(PATH, data=body)).json())["outcomes"]) == [400, 201]


@pytest.mark.parametrize("form", ["application/json", MSGPACK])
@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({}, 400),
        ([], 400),
        ({"appends": []}, 400),
        ({"appends": [item("a"), 1]}, 400),
        ({"appends": [item("a"), {"stream": "a"}]}, 400),
        ({"appends": [item("a")], "other": 1}, 400),
        ({"appends": [item("a")] * (APPENDS_MAX + 1)}, 413),
        ({"appends": [item("a", EVENT | {"data": "x" * 2000})] * APPENDS_MAX}, 413),
    ],
)
async def test_a_malformed_or_large_batch_has_no_effect(http, service, form, body, status) -> None:
    data = msgpack.packb(body) if form == MSGPACK else json.dumps(body).encode()
    answer = await http.post(PATH, data=BytesIO(data), headers={"Content-Type": form})
    assert (answer.status, (await answer.json())["definite"], service.seen) == (status, True, [])


@pytest.mark.parametrize(("settings", "data"), [((), b"\xff"), ((MSGPACK_VALUES,), {"n": 1})])
async def test_a_batch_can_be_msgpack(service, settings, data) -> None:
    body = msgpack.packb({"appends": [item("a", {"type": "T"}), item("a", EVENT | {"data": data})]})
    async with served(service, *settings) as http:
        answer = await http.post(PATH, data=body, headers={"Content-Type": MSGPACK, "Accept": MSGPACK})
        assert statuses(msgpack.unpackb(await answer.read())["outcomes"]) == [400, 201]
    ((_, _, stored, _, _),) = unpack_chunks(service.seen[0].parts[0].chunks)
    assert stored == (b'{"n":1}' if settings else data)


async def test_an_append_waits_only_for_the_previous_one_to_its_stream(http, service) -> None:
    sending = asyncio.create_task(send(http, item("slow"), item("slow"), item("slow"), item("a")))
    for index, error in enumerate((None, WrongExpectedVersion("slow", 0, 1), None)):
        await until(lambda index=index: service.store.version("a") and len(service.held) > index)
        assert len(service.held) == index + 1
        service.answer(index, error)
    outcomes = await sending
    assert statuses(outcomes) == [201, 409, 201, 201]
    assert outcomes[2]["result"]["last_version"] == 2


async def test_unordered_appends_to_one_stream_do_not_wait(http, service) -> None:
    sending = asyncio.create_task(send(http, item("slow"), item("slow"), ordered="false"))
    await until(lambda: len(service.held) == 2)
    service.answer(1)
    service.answer(0)
    assert [outcome["result"]["last_version"] for outcome in await sending] == [2, 1]


async def test_no_append_overtakes_one_with_an_unknown_outcome(http, service) -> None:
    sending = asyncio.create_task(send(http, item("slow"), item("slow"), item("a"), item("slow")))
    await until(lambda: service.held)
    service.answer(0, OutcomeUnknown("no answer"))
    outcomes = await sending
    assert (statuses(outcomes), len(service.held)) == ([504, 503, 201, 503], 1)
    assert [outcomes[index]["error"]["definite"] for index in (0, 1, 3)] == [False, True, True]


async def test_no_append_overtakes_one_that_is_to_be_retried(http, service) -> None:
    sending = asyncio.create_task(send(http, item("slow"), item("slow"), item("a")))
    await until(lambda: service.held)
    service.answer(0, Overloaded("over the limit", retry_after_ms=5000))
    await until(lambda: sending.done() or len(service.held) > 1)
    assert len(service.held) == 1
    outcomes = await sending
    assert (statuses(outcomes), [one.get("retry_after") for one in outcomes]) == (
        [503, 503, 201],
        [5, 5, None],
    )


async def test_an_append_whose_turn_comes_after_the_timeout_is_not_submitted(http, service) -> None:
    def late(request: Any, reply: Any) -> Any:
        asyncio.get_running_loop().call_later(0.05, reply, service.store.answer(request))
        return service.SWALLOW

    service.meet = late
    _, second = await send(http, item("a"), item("a"), timeout="20ms")
    assert (second["error"]["error"], second["error"]["definite"]) == ("overloaded", True)
    assert len(service.seen) <= 1


@pytest.mark.regression
async def test_a_node_orders_a_full_batch_after_the_callers_clock_and_counts_it(servers: Servers) -> None:
    items = [item(f"s-{n % 100}", expected_version=n // 100) for n in range(APPENDS_MAX)]
    with servers.in_thread() as node:
        async with node.client(timeout_s=60) as client, aiohttp.ClientSession(node.http) as http:
            first = await http.post(PATH, json={"appends": [item("a")]}, params={"timeout": "60s"})
            seen_us = int(first.headers[CLOCK_HEADER]) + 2_000_000
            headers = {CLOCK_HEADER: str(seen_us), "X-Request-Timeout": "60s"}
            answer = await http.post(PATH, json={"appends": items}, headers=headers)
            assert statuses((await answer.json())["outcomes"]) == [201] * APPENDS_MAX
            times = [event.timestamp_us async for event in client.scan(prefix="s-")]
            assert seen_us < min(times) <= max(times) == int(answer.headers[CLOCK_HEADER])

            headers[CLOCK_HEADER] = str(seen_us + 3600 * 10**6)
            answer = await http.post(PATH, json={"appends": [item("a")]}, headers=headers)
            assert (await answer.json())["outcomes"][0]["error"]["error"] == "timestamp_ahead"
            assert CLOCK_HEADER not in answer.headers
            metrics = await (await http.get("/metrics")).text()
    assert f'allsource_http_batched_appends_total{{status="201"}} {APPENDS_MAX + 1}' in metrics


async def test_grants_and_limits_apply_to_each_append(servers: Servers, tmp_path: Path) -> None:
    user = listed("shop", [grant("append", streams="order-*")]) | {"limits": {"events_per_s": 1}}
    items = [item("invoice-1"), item("order-1", *[EVENT] * 1000), item("order-2")]
    with servers.in_thread(users_file=write_users(tmp_path / "users.yaml", user)) as node:
        async with aiohttp.ClientSession(node.http, headers=bearer(token_of("shop").text)) as http:
            outcomes = await send(http, *items, timeout="60s")
    assert statuses(outcomes) == [403, 201, 503]
    assert outcomes[2]["error"]["limit"] == "events_per_s"
    assert outcomes[2]["retry_after"] > 1
