"""The search for an event id finds every event that the caller may read, in bounded steps."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import aiohttp
import pytest

from allsource.client import Client, NewEvent
from allsource.cluster.protocol.requests import ChunkSlice, FindEventId, PartitionPage
from allsource.config.schema import AuthSettings
from allsource.node.admission.redaction import redacting
from allsource.node.admission.users import User
from allsource.storage.model.chunks import pack_events
from allsource.storage.reading import ids
from allsource.testing.node import MemoryNode
from tests.node.users import grant, listed, token_of, write_users
from tests.support.http_servers import Servers
from tests.support.imports import Commands
from tests.support.nodes import settings_in

USERS = {
    "ada": [grant("read")],
    "orders": [grant("read", streams="order-*", tags="shop")],
    "operator": [grant("ops")],
    "writer": [grant("append")],
}


class Store:
    """One node with three partitions and users."""

    def __init__(self, http: aiohttp.ClientSession, client: Client) -> None:
        self.http, self.client = http, client

    async def append(self, stream: str, count: int, data: Any = 1) -> list[UUID]:
        events = [NewEvent.json("T", data) for _ in range(count)]
        await self.client.append(stream, events, labels=[f"of {stream}"])
        return [UUID(bytes=event.id) for event in events]

    async def steps(self, id_: UUID, user: str = "ada") -> list[dict[str, Any]]:
        """The responses of a whole search."""
        steps: list[dict[str, Any]] = []
        headers = {"Authorization": f"Bearer {token_of(user).text}"}
        while not steps or steps[-1]["next_from"]:
            params = {"from": steps[-1]["next_from"]} if steps else {}
            async with self.http.get(f"/v1/ids/{id_}/events", params=params, headers=headers) as answer:
                assert answer.status == 200, await answer.text()
                steps.append(await answer.json())
        return steps

    async def find(self, id_: UUID, user: str = "ada") -> list[tuple[str, int]]:
        steps = await self.steps(id_, user)
        return [(event["stream"], event["version"]) for step in steps for event in step["events"]]


@pytest.fixture
async def store(servers: Servers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Store]:
    """Each page of a scan examines only one part, or 20 rows of a database."""
    monkeypatch.setattr("allsource.storage.postgres.listings.SCANNED_MAX", 20)
    monkeypatch.setattr(ids, "WORK_BYTES", 1)
    users = write_users(tmp_path / "users.yaml", *(listed(name, grants) for name, grants in USERS.items()))
    auth = AuthSettings(users_file=str(users))
    async with servers.in_loop(settings_in(tmp_path, 1, partitions=3, durability="os", auth=auth)) as nodes:
        url = f"http://127.0.0.1:{nodes.settings.nodes[0].http_port}"
        async with aiohttp.ClientSession(url) as http, nodes.client() as client:
            yield Store(http, client)


async def test_the_index_finds_a_first_event_and_a_scan_finds_any_other(store: Store) -> None:
    large = await store.append("large", 600, "compressible " * 20)  # several compressed chunks
    small = {f"s-{n}": await store.append(f"s-{n}", 2) for n in range(45)}
    assert len(await store.steps(large[0])) == 1
    for at in (0, 1, 255, 256, 599):
        assert await store.find(large[at]) == [("large", at + 1)]
    for stream in list(small)[::6]:
        assert await store.find(small[stream][1]) == [(stream, 2)]

    steps = await store.steps(uuid4())
    progress = [step["progress"] for step in steps]
    assert len(steps) > 3
    assert progress == sorted(set(progress))
    assert progress[-1] == 1
    assert not any(step["events"] for step in steps)


async def test_an_id_can_be_in_several_partitions(store: Store) -> None:
    event = NewEvent.json("T", 1)
    results = {}
    for stream in ("a", "b", "c", "d", "e"):
        results.setdefault((await store.client.append(stream, NewEvent.json("T", 0))).partition, stream)
    for stream in results.values():
        await store.client.append(stream, event)
    assert len(results) > 1
    assert sorted(await store.find(UUID(bytes=event.id))) == [(stream, 2) for stream in results.values()]


async def test_a_caller_finds_only_what_it_may_read(store: Store) -> None:
    streams = ("order-1", "cart-{shop}", "invoice-1")
    appended = {stream: (await store.append(stream, 2))[1] for stream in streams}
    await store.client.truncate("invoice-1", before=2)
    for user, readable in (("ada", streams), ("orders", streams[:2]), ("operator", ())):
        found = [place for id_ in appended.values() for place in await store.find(id_, user)]
        assert found == [(stream, 2) for stream in readable]
    assert await store.steps(appended["invoice-1"], "orders") == await store.steps(uuid4(), "orders")
    [found] = (await store.steps(appended["order-1"], "orders"))[-1]["events"]
    assert found["labels"] == ["of order-1"]


def test_the_labels_of_a_hidden_event_stay_on_the_node() -> None:
    [chunk] = pack_events([NewEvent.json("T")])
    piece = ChunkSlice("invoice-1", 1, 1, 0, 1, 0, 1, chunk)
    page = PartitionPage(0, 1, 0, False, (piece,), labels=((1, ("private",)),))
    sent: list[Any] = []
    redacting(User("orders", grants=tuple(USERS["orders"])), FindEventId(0, bytes(16)), sent.append)(page)
    assert sent == [PartitionPage(0, 1, 0, False, ())]


def test_the_command_scans_and_fails_if_there_is_no_such_event(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ids, "WORK_BYTES", 1)
    events = [NewEvent.json("T", number) for number in range(8)]
    wanted = UUID(bytes=events[1].id)
    with MemoryNode(partitions=2) as node, node.blocking_client() as client:
        for first in range(0, 8, 2):
            client.append("s", events[first : first + 2])
        cli = Commands(node, tmp_path, capsys)
        status, printed = cli("find", "--id", wanted, "--json")
        assert (status, json.loads(printed.splitlines()[0])["version"]) == (0, 2)
        assert cli("find", "--id", uuid4())[0] == 1
        assert cli("find", "--id", wanted, "--label", "a")[0] == cli("find")[0] == 2


async def test_an_erased_event_is_found_and_a_deleted_one_is_not(store: Store) -> None:
    appended = await store.append("s", 4)
    await store.client.truncate("s", before=3)
    await store.client.erase("s", versions=[4])
    assert [await store.find(id_) for id_ in appended] == [[], [], [("s", 3)], [("s", 4)]]
    [erased] = (await store.steps(appended[3]))[-1]["events"]
    assert (erased["erased"], erased["data"]) == (True, None)


async def test_a_bad_id_or_cursor_is_rejected(store: Store) -> None:
    headers = {"Authorization": f"Bearer {token_of('ada').text}"}
    for path in ("7/events", f"{uuid4().hex}/events", f"{uuid4()}/events?from=3:1"):
        async with store.http.get(f"/v1/ids/{path}", headers=headers) as answer:
            assert (answer.status, (await answer.json())["error"]) == (400, "invalid")


async def test_a_lookup_shows_what_the_caller_may_know(store: Store) -> None:
    order, secret = NewEvent.json("T"), NewEvent.json("T")
    done = await store.client.append_many(
        [("order-{t}", [order, NewEvent.json("T")], 0), ("x-{t}", secret, 0)]
    )

    async def look_up(user: str, stream: str = "order-{t}") -> tuple[int, Any]:
        params = [("event_id", str(UUID(bytes=each.id))) for each in (secret, order)]
        headers = {"Authorization": f"Bearer {token_of(user).text}"}
        async with store.http.get(
            f"/v1/streams/{stream}/appends", params=params, headers=headers
        ) as answer:
            return answer.status, (await answer.json()).get("parts")

    for user, streams in (("ada", ["order-{t}", "x-{t}"]), ("orders", ["order-{t}"])):
        status, (part,) = await look_up(user)
        assert (status, UUID(part["id"]).bytes, part["last_version"]) == (200, order.id, 2)
        assert part["append"]["token"] == done.token
        assert [each["stream"] for each in part["append"]["streams"]] == streams
    assert await look_up("orders", "order-none") == (200, [])
    assert await look_up("orders", "x-{t}") == (403, None)


async def test_a_writer_can_ask_for_a_comparison_by_data(store: Store) -> None:
    id_, headers = str(uuid4()), {"Authorization": f"Bearer {token_of('writer').text}"}

    async def status(path: str, trace: int, compare: str, data: int = 1) -> int:
        part = {
            "events": [{"id": id_, "type": "T", "data": data, "metadata": trace}],
            "labels": [str(trace)],
        }
        body = {"streams": [{"stream": "s", **part}]} if path == "/v1/append" else part
        async with store.http.post(path, params={"compare": compare}, json=body, headers=headers) as answer:
            return answer.status

    assert await status("/v1/append", 1, "all") == 201
    for path in ("/v1/append", "/v1/streams/s/events"):
        assert [await status(path, 2, compare) for compare in ("data", "all", "ids")] == [200, 409, 400]
        assert await status(path, 2, "data", data=2) == 409
