"""Reading and erasing by label on both ports of real nodes: formats, grants, audit and failures."""

import asyncio
import json
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import msgpack
import pytest

from allsource.client import AccessDenied, Client, InvalidRequest, NewEvent, NotFound, Timer, Unavailable
from allsource.cluster.protocol.requests import FindEvents, FoundPage, ReadTag, TagPage
from allsource.config.schema import AuthSettings
from allsource.node.http.identity import Identity
from allsource.storage.model.labels import Match
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.partition import partition_of, partition_of_tag
from tests.node.users import grant, listed, token_of, write_users
from tests.support.http_servers import Servers
from tests.support.nodes import Nodes, settings_in

USERS = {
    "ada": [grant("read", "delete")],
    "orders": [grant("read", "delete", streams="order-*")],
    "tagged": [grant("read", tags="t")],
    "careful": [grant("read"), grant("delete", streams="order-*")],
}
LABEL = "mail:é@example.org"
STREAMS = ["order-1", "invoice-1", "order-2", "seat-{t}", "invoice-2", "order-3{t}"]
PARTITIONS = 3


class Shop(NamedTuple):
    """Nodes with users, and one labelled event in each of `STREAMS`."""

    nodes: Nodes
    http: aiohttp.ClientSession
    client: Client

    async def ask(self, path: str, body: Any = None, user: str = "ada", accept: str = "*/*", **query: Any):
        url = f"http://127.0.0.1:{self.nodes.settings.nodes[0].http_port}{path}"
        headers = {"Authorization": f"Bearer {token_of(user).text}", "Accept": accept}
        method = "GET" if body is None else "POST"
        async with self.http.request(method, url, params=query, json=body, headers=headers) as answer:
            decode = msgpack.unpackb if answer.content_type.endswith("msgpack") else json.loads
            return answer.status, decode(await answer.read())

    def client_of(self, user: str) -> Client:
        return Client(f"127.0.0.1:{self.nodes.settings.nodes[0].port}", secret=token_of(user).text)

    async def found(self) -> list[str]:
        return [event.stream async for event in self.client.find([LABEL])]


@pytest.fixture
async def shop(servers: Servers, tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Shop]:
    users = write_users(tmp_path / "users.yaml", *(listed(name, grants) for name, grants in USERS.items()))
    settings = settings_in(
        tmp_path,
        getattr(request, "param", 1),
        partitions=PARTITIONS,
        replication_factor=1,
        durability="os",
        auth=AuthSettings(users_file=str(users)),
    )
    async with (
        servers.in_loop(settings) as nodes,
        aiohttp.ClientSession() as http,
        nodes.client() as client,
    ):
        for stream in STREAMS:
            await client.append(stream, NewEvent.json(stream[0].upper(), 1), labels=[LABEL, "x"])
        yield Shop(nodes, http, client)


async def test_every_format_has_the_labels(shop: Shop) -> None:
    await shop.client.append("order-1", NewEvent.json("Plain"))
    for accept in ("application/json", "application/msgpack"):
        _, page = await shop.ask("/v1/streams/order-1/events", accept=accept)
        assert [event.get("labels") for event in page["events"]] == [[LABEL, "x"], None]
    _, batch = await shop.ask("/v1/events", accept="application/cloudevents-batch+json", label=LABEL)
    assert [json.loads(event["allsourcelabels"]) for event in batch] == [[LABEL, "x"]] * len(STREAMS)
    await shop.client.erase("order-1")
    columns = [page.batch() async for page in shop.client.scan_pages()]
    rows = [row for batch in columns for row in zip(batch.streams, batch.labels, strict=True)]
    assert sorted(rows) == sorted([("order-1", ())] * 2 + [(name, (LABEL, "x")) for name in STREAMS[1:]])
    pages = [page async for page in shop.client.scan_pages()]
    assert sum(len(page.labels) for page in pages) == len(STREAMS) - 1, "an erased label is not sent"


@pytest.mark.regression
async def test_pages_follow_their_cursor_and_the_grants(servers: Servers, shop: Shop) -> None:
    for user, visible in (
        ("ada", STREAMS),
        ("orders", [*STREAMS[:3:2], STREAMS[5]]),
        ("tagged", STREAMS[3::2]),
    ):
        for direction, wanted in (("forward", visible), ("backward", visible[::-1])):
            streams, query = [], {"label": LABEL, "limit": 2, "direction": direction}
            while query.get("from", "") is not None:
                status, page = await shop.ask("/v1/events", user=user, **query)
                assert (status, page.get("restricted", False)) == (200, user != "ada")
                streams += [event["stream"] for event in page["events"]]
                query["from"] = page["next_from"]
            assert streams == wanted
        if not servers.are_nodes:
            continue
        async with shop.client_of(user) as client:
            assert [event.stream async for event in client.find([LABEL], limit=2)] == visible[:2]
            in_tag = [event.stream async for event in client.find([LABEL], tag="t")]
            assert in_tag == [stream for stream in visible if "{t}" in stream]
    _, page = await shop.ask("/v1/events", label=[LABEL, "x"], type=["O", "S"], not_type="O", tag="t")
    assert [event["stream"] for event in page["events"]] == ["seat-{t}"]


@pytest.mark.regression
@pytest.mark.parametrize("tag", [{}, {"tag": "u"}], ids=["partitions", "tag"])
async def test_a_search_passes_over_pages_of_hidden_events(shop: Shop, tag: dict[str, str]) -> None:
    for _ in range(2):
        for stream, count in (("invoice-{u}", 30), ("order-{u}", 3), ("invoice-{u}", 30)):
            await shop.client.append(stream, [NewEvent.json("T", n) for n in range(count)], labels=["y"])
    for direction, versions in (("forward", [1, 2, 3, 4, 5, 6]), ("backward", [6, 5, 4, 3, 2, 1])):
        found, query = [], {"label": "y", "limit": 2, "direction": direction, **tag}
        while query.get("from", "") is not None:
            _, page = await shop.ask("/v1/events", user="orders", **query)
            found += [(event["stream"], event["version"]) for event in page["events"]]
            query["from"] = page["next_from"]
        assert found == [("order-{u}", version) for version in versions]


async def test_a_query_reports_only_the_numbers_that_its_page_covers(shop: Shop) -> None:
    await shop.client.append("seat-{t}", NewEvent.json("S"))
    query = json.dumps([{"labels": [LABEL]}, {"types": ["Other"]}])
    for options, numbers, last_number in (
        ({}, [1, 2], 3),
        ({"limit": 1}, [1], 1),
        ({"limit": 1, "direction": "backward"}, [2], 3),
        ({"from": 1, "direction": "backward"}, [1], 1),
    ):
        _, page = await shop.ask("/v1/tags/t/events", query=query, **options)
        assert ([event["tag_number"] for event in page["events"]], page["last_number"]) == (
            numbers,
            last_number,
        )


async def test_bad_requests_are_rejected(shop: Shop) -> None:
    for query in ({}, {"label": ""}, {"label": "x", "from": "7"}, {"label": list(map(str, range(33)))}):
        assert (await shop.ask("/v1/events", **query))[0] in (400, 413)
    for text in ("{}", "[]", '[{"label": ["x"]}]', '[], "after": 1', '[{"labels": ["x"], "labels": []}]'):
        assert (await shop.ask("/v1/tags/t/events", query=text))[0] == 400
    for text in ('[{"types": []}]', '[{"labels": [], "types": ["S"]}]'):
        assert (await shop.ask("/v1/tags/t/events", query=text))[0] == 400
    assert (await shop.ask("/v1/tags/t/events", query="[{}]", type="S"))[0] == 400
    for body in ({}, {"labels": []}, {"labels": "x"}, {"labels": ["x"], "dryrun": True}):
        assert (await shop.ask("/v1/erasures", body))[0] == 400
    assert await shop.found() == STREAMS


@pytest.mark.needs_nodes("the native port")
async def test_bad_native_requests_are_rejected(shop: Shop) -> None:
    elsewhere = (partition_of_tag("t", PARTITIONS) + 1) % PARTITIONS
    for request, kind in (
        (FindEvents(0, ()), FoundPage),
        (FindEvents(0, ("",)), FoundPage),
        (FindEvents(elsewhere, ("x",), "t"), FoundPage),
        (ReadTag("t", query=(new_tuple(Match, (("",), ())),)), TagPage),
    ):
        with pytest.raises(InvalidRequest):
            await shop.client._fetch(request, kind)
    assert await shop.found() == STREAMS


async def test_the_copy_of_a_restricted_erasure_fails_too(shop: Shop, monkeypatch) -> None:
    monkeypatch.setattr("allsource.node.http.labels.identity_of", lambda request: Identity(b"key"))
    for events in (3, 0):
        status, result = await shop.ask("/v1/erasures", {"labels": [LABEL]}, "orders")
        assert (status, result["error"], result["events"]) == (403, "erasure_incomplete", events)


async def test_an_erasure_cancels_the_timers_of_its_appends(shop: Shop) -> None:
    timer = Timer("t", timedelta(days=1), NewEvent.json("T", "private"))
    await shop.client.append("order-1", NewEvent.json("T"), labels=["ada"], timers=[timer])
    assert (await shop.ask("/v1/erasures", {"labels": ["ada"]}))[1]["timers"] == 1
    assert await shop.client.timers("order-1") == []


@pytest.mark.regression
async def test_a_page_counts_only_the_deleted_events_that_the_user_may_read(shop: Shop) -> None:
    for stream in ("order-{x}", "invoice-{x}", "seat-{x}"):
        end = await shop.client.append(stream, [NewEvent.json("T") for _ in range(4)])
    for before in (2, 4):  # the second record supersedes the first
        await shop.client.truncate("invoice-{x}", before=before)
    await shop.client.delete("seat-{x}")
    await shop.client.truncate("order-{x}", before=3)

    async def deleted(path: str, user: str, **query: Any) -> int:
        status, page = await shop.ask(path, user=user, **query)
        assert status == 200, page
        return page.get("deleted", 0)

    assert (await deleted("/v1/log", "orders", prefix="order-"), await deleted("/v1/log", "ada")) == (2, 9)
    path = f"/v1/partitions/{end.partition}/events"
    for offset in range(12):
        query = {"prefix": "order-", "from": end.first_position - 8 + offset}
        assert await deleted(path, "orders", **query) == max(0, 2 - offset)
        assert await deleted(path, "orders", **query, direction="backward") == min(2, offset + 1)


@pytest.mark.regression
async def test_a_reader_of_all_streams_does_not_pay_for_a_count_by_prefix(shop: Shop, monkeypatch) -> None:
    monkeypatch.delattr("allsource.storage.postgres.pages.deleted_within")
    end = await shop.client.append("order-{x}", [NewEvent.json("T") for _ in range(4)])
    await shop.client.truncate("order-{x}", before=3)
    assert (await shop.client.read_partition(end.partition, prefix="order-")).deleted == 2
    assert (await shop.ask("/v1/log", user="ada", prefix="order-"))[1]["deleted"] == 2


async def test_an_erasure_fails_if_it_leaves_ended_timers(shop: Shop) -> None:
    body = {"labels": ["unused"]}
    assert (await shop.ask("/v1/erasures", body, "tagged"))[1]["roles"] == ["read", "delete"]
    assert (await shop.ask("/v1/erasures", body))[0] == 200


@pytest.mark.regression
async def test_an_erasure_follows_the_grants_and_is_audited_without_the_label(
    servers: Servers, shop: Shop
) -> None:
    body = {"labels": [LABEL]}
    assert (await shop.ask("/v1/erasures", body, "careful"))[0] == 403
    if servers.are_nodes:
        async with shop.client_of("careful") as client:
            with pytest.raises(AccessDenied):
                await client.erase_by_label([LABEL], dry_run=True)
    planned = await shop.ask("/v1/erasures", {**body, "dry_run": True})
    assert planned == (200, {"dry_run": True, "events": 6, "streams": dict.fromkeys(STREAMS, 1)})
    assert await shop.found() == STREAMS

    _, result = await shop.ask("/v1/erasures", body, "orders")
    assert (result["events"], result["error"], result["definite"]) == (3, "erasure_incomplete", False)
    assert await shop.found() == ["invoice-1", "seat-{t}", "invoice-2"]
    assert (await shop.ask("/v1/erasures", body))[1]["events"] == 3
    assert await shop.found() == []

    if not servers.are_nodes:  # only they store $audit
        return
    records: list[bytes] = []
    async with asyncio.timeout(30):
        while sum(b'"done"' in record for record in records) < len(STREAMS):
            await asyncio.sleep(0.01)
            try:
                records = [event.data async for event in shop.client.stream("$audit")]
            except NotFound:
                continue
    assert not any(b"example.org" in record for record in records)


@pytest.mark.long
@pytest.mark.parametrize("shop", [3], indirect=True)
@pytest.mark.needs_nodes("three nodes")
async def test_a_search_is_forwarded_with_its_scope_and_fails_without_a_partition(shop: Shop) -> None:
    _, page = await shop.ask("/v1/events", user="orders", label=LABEL)
    assert [event["stream"] for event in page["events"]] == ["order-1", "order-2", "order-3{t}"]
    owners = [partition["owner"] for partition in (await shop.client.cluster())["partitions"][:PARTITIONS]]
    needed = {"n1", owners[partition_of("seat-{t}", PARTITIONS)]}
    await shop.nodes.stop(next(owner for owner in owners if owner not in needed))
    address = f"127.0.0.1:{shop.nodes.settings.nodes[0].port}"
    async with Client(address, secret=token_of("ada").text, timeout_s=1) as client:
        with pytest.raises(Unavailable):
            await anext(client.find([LABEL]))
    assert (await shop.ask("/v1/events", label=LABEL, timeout="1s"))[0] == 503
    assert (await shop.ask("/v1/erasures", {"labels": [LABEL]}, timeout="1s"))[0] == 503
    assert [event.stream async for event in shop.client.find([LABEL], tag="t")] == STREAMS[3::2]
