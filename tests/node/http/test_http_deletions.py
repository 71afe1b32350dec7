"""Deletion over HTTP, what reads show afterwards, and access control and audit on both ports."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import msgpack
import pytest

from allsource.client import AccessDenied, Client, NewEvent, NotFound, WrongExpectedVersion
from allsource.config.schema import AuthSettings, Limits
from allsource.node.audit.trail import AT_ONCE
from allsource.storage.model.deletion.deletions import TYPES, deletion
from allsource.storage.model.expected import NEVER_MET
from allsource.storage.model.partition import deletions_stream, partition_of
from tests.node.users import grant, listed, token_of, write_users
from tests.support.http_servers import Servers
from tests.support.nodes import Nodes, settings_in

USERS = {
    "ada": [grant("read", "append", "delete")],
    "all-but-delete": [grant("read", "append", "consume", "ops", "admin")],
}
MARKER = "private"
STREAM = "/v1/streams/{t}-s"
PARTITIONS = 3
PARTITION = partition_of("{t}-s", PARTITIONS)


class Shop:
    """Nodes with users, and the stream `{t}-s` with four events."""

    def __init__(self, nodes: Nodes, http: aiohttp.ClientSession, client: Client) -> None:
        self.nodes, self._http, self.client = nodes, http, client

    async def ask(
        self, line: str, body: Any = None, *, user: str = "ada", node: str = "n1", **headers: str
    ) -> tuple[int, Any]:
        method, path = line.split()
        url = f"http://127.0.0.1:{self.nodes.settings.node(node).http_port}{path}"
        data = body if body is None or isinstance(body, bytes) else json.dumps(body)
        sent = {"Authorization": f"Bearer {token_of(user).text}", "Content-Type": "application/json"}
        sent |= {name.replace("_", "-"): value for name, value in headers.items()}
        async with self._http.request(method, url, data=data, headers=sent) as answer:
            assert answer.headers["Cache-Control"] == "no-store"
            decode = msgpack.unpackb if answer.content_type.endswith("msgpack") else json.loads
            return answer.status, decode(await answer.read())

    def client_of(self, user: str) -> Client:
        return Client(f"127.0.0.1:{self.nodes.settings.nodes[0].port}", secret=token_of(user).text)

    async def is_intact(self) -> bool:
        return [event.json() async for event in self.client.stream("{t}-s")] == [MARKER] * 4

    async def audited(self, count: int) -> list[dict[str, Any]]:
        """The records of deletions, once there are this many."""
        async with asyncio.timeout(30):
            while True:
                try:
                    records = [event.json() async for event in self.client.stream("$audit")]
                except NotFound:
                    records = []
                if len(found := [one for one in records if "operation" in one]) >= count:
                    return found
                await asyncio.sleep(0.01)


@pytest.fixture
async def shop(servers: Servers, tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Shop]:
    users = write_users(tmp_path / "users.yaml", *(listed(name, grants) for name, grants in USERS.items()))
    count, auth = getattr(request, "param", 1), AuthSettings(users_file=str(users))
    limits = Limits(reserved_streams="allow")
    settings = settings_in(
        tmp_path, count, partitions=PARTITIONS, durability="os", auth=auth, limits=limits
    )
    async with (
        servers.in_loop(settings) as nodes,
        aiohttp.ClientSession() as http,
        nodes.client() as client,
    ):
        await client.append("{t}-s", [NewEvent.json("T", MARKER, metadata=MARKER) for _ in range(4)])
        yield Shop(nodes, http, client)


async def test_every_read_shows_truncation_and_erasure(shop: Shop) -> None:
    assert (await shop.ask(f"POST {STREAM}/truncate", {"before": 3, "expected_version": 4}))[0] == 200
    packed = msgpack.packb({"versions": [3]})
    status, erased = await shop.ask(f"POST {STREAM}/erase", packed, Content_Type="application/msgpack")
    assert (status, erased["stream"], erased["position"]) == (200, "{t}-s", 6)
    for path in (STREAM, "/v1/tags/t", f"/v1/partitions/{PARTITION}"):
        for accept in ("application/json", "application/msgpack"):
            _, page = await shop.ask(f"GET {path}/events?from=1", Accept=accept)
            gone, kept = page["events"]
            assert (gone["version"], gone["erased"], gone["data"], gone["metadata"]) == (
                3,
                True,
                None,
                None,
            )
            assert (kept["version"], "erased" in kept, page["deleted"]) == (4, False, 2)
            assert page.get("first_version") == (3 if path == STREAM else None)
        _, (gone, kept) = await shop.ask(f"GET {path}/events", Accept="application/cloudevents-batch+json")
        assert gone["erased"] is True
        assert not {"data", "data_base64"} & gone.keys()
        assert kept["data"] == MARKER
    assert (await shop.ask(f"GET {STREAM}"))[1]["first_version"] == 3
    assert [one["first_version"] for one in (await shop.ask("GET /v1/streams"))[1]["streams"]] == [3]
    _, page = await shop.ask(f"GET /v1/partitions/{PARTITION}/events?prefix=$", user="all-but-delete")
    assert [event["type"] for event in page["events"]] == [TYPES["truncate"], TYPES["erase"]]


async def test_a_deleted_stream_is_404_and_one_deleted_forever_is_410(shop: Shop) -> None:
    append = {"events": [{"type": "T", "data": 1}]}
    assert (await shop.ask(f"DELETE {STREAM}?expected_version=4"))[0] == 200
    assert [(await shop.ask(f"GET {STREAM}{end}"))[0] for end in ("", "/events")] == [404, 404]
    assert (await shop.ask("GET /v1/streams"))[1]["streams"] == []
    assert (await shop.ask(f"POST {STREAM}/events", append))[1]["first_version"] == 5
    assert (await shop.ask(f"DELETE {STREAM}?forever=true"))[0] == 200
    for line, body in (
        (f"GET {STREAM}", None),
        (f"GET {STREAM}/events", None),
        (f"POST {STREAM}/events", append),
    ):
        status, error = await shop.ask(line, body)
        assert (status, error["error"]) == (410, "stream_deleted")


async def test_bad_requests_change_nothing(shop: Shop) -> None:
    records = deletions_stream(PARTITION, PARTITIONS)
    forged = {"events": [{"type": TYPES["delete"], "data": json.loads(deletion("{t}-s").encode())}]}
    for line, body, status in (
        (f"DELETE {STREAM}?forever=1", None, 400),
        (f"DELETE {STREAM}?forevr=true", None, 400),
        (f"DELETE {STREAM}?expected_version=", None, 400),
        (f"DELETE {STREAM}?expected_version=3", None, 409),
        (f"DELETE {STREAM}", {"expected_version": 3}, 400),
        ("DELETE /v1/streams/nothing", None, 404),
        ("DELETE /v1/streams/$audit", None, 400),
        (f"POST {STREAM}/truncate", {}, 400),
        *((f"POST {STREAM}/truncate", {"before": one}, 400) for one in (0, 6, "2", True, 2.5, 2**63)),
        (f"POST {STREAM}/truncate", b'{"before": 1, "before": 3}', 400),
        (f"POST {STREAM}/truncate", {"before": 2, "expected_version": 3}, 409),
        (f"POST {STREAM}/truncate?expected_version=3", {"before": 2}, 400),
        *((f"POST {STREAM}/erase", body, 400) for body in (None, b"null", [], {"version": [1]})),
        *((f"POST {STREAM}/erase", {"versions": one}, 400) for one in (None, [], [0], [1, 5], 1, [True])),
        *((f"POST {STREAM}/erase", {"expected_version": one}, 400) for one in (None, True, -1, "4")),
        (f"POST /v1/streams/-/events?id={records}", forged, 400),
        ("POST /v1/append", {"streams": [{"stream": records, **forged}]}, 400),
    ):
        assert (await shop.ask(line, body))[0] == status, (line, body)
    for line, body in ((f"DELETE {STREAM}", None), (f"POST {STREAM}/erase", {})):
        assert (await shop.ask(line, body, Origin="http://other.example"))[1]["error"] == "cross_site"
    assert (await shop.ask(f"POST {STREAM}/erase", {}, Sec_Fetch_Site="none", Content_Type="text/plain"))[
        0
    ] == 415
    assert await shop.is_intact()


@pytest.mark.parametrize("shop", [3], indirect=True)
@pytest.mark.needs_nodes("three nodes")
async def test_every_node_checks_the_role_and_audits_once_on_both_ports(shop: Shop) -> None:
    """Two of the three nodes forward the request."""
    for node in shop.nodes.running:
        assert (await shop.ask(f"DELETE {STREAM}", user="all-but-delete", node=node))[0] == 403
    async with shop.client_of("all-but-delete") as client:
        with pytest.raises(AccessDenied) as denied:
            await client.erase("{t}-s")
        assert denied.value.details["role"] == "delete"
    assert await shop.is_intact()
    async with shop.client_of("ada") as client:
        with pytest.raises(WrongExpectedVersion):
            await client.delete("{t}-s", expected_version=NEVER_MET)  # a check, which leaves no record
        await client.erase("{t}-s", [1, 2, 4])
    for node in shop.nodes.running:
        assert (await shop.ask(f"POST {STREAM}/truncate", {"before": 2}, node=node))[0] == 200
    await shop.client.delete("{t}-s")
    records = await shop.audited(9)
    assert sorted((one["who"], one["operation"], one["result"]) for one in records) == [
        ("(the clients' key)", "delete", "done"),
        ("ada", "erase", "done"),
        *[("ada", "truncate", "done")] * 3,
        *[("all-but-delete", "delete", "access_denied")] * 3,
        ("all-but-delete", "erase", "access_denied"),
    ]
    assert {(one["stream"], one["address"]) for one in records} == {("{t}-s", "127.0.0.1")}
    assert {one["versions"] for one in records if "versions" in one} == {"all", "1-2,4"}
    assert MARKER not in json.dumps(records)


@pytest.mark.needs_nodes("the stream $audit")
async def test_a_burst_of_deletions_is_audited_completely(shop: Shop) -> None:
    count = 7 * AT_ONCE
    await asyncio.gather(*(shop.client.truncate("{t}-s", 2) for _ in range(count)))
    records = await shop.audited(count)
    assert len(records) == count
    assert not any("missing" in one for one in records)


@pytest.mark.needs_nodes("the native port")
async def test_a_reader_without_ops_gets_deletion_notices(shop: Shop) -> None:
    await shop.client.delete("{t}-s")
    async with shop.client_of("ada") as client, client.subscribe(notices=True) as events:
        async with asyncio.timeout(30):
            assert (await anext(aiter(events))).type == TYPES["delete"]
