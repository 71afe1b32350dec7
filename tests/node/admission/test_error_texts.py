"""The text of a group's stored errors needs `read` on the stream of their event."""

import asyncio
from contextlib import suppress
from uuid import UUID

import httpx
import pytest

from allsource.client import Backoff, Client, HandlerFailed, NewEvent
from allsource.client.consuming import consumer, retry_reports
from allsource.cluster.consumer_groups import coordinator
from allsource.cluster.protocol.requests import ChunkSlice, ReadStream, StreamPage
from allsource.node.admission.grants import Grant
from allsource.node.admission.redaction import redacting
from allsource.node.admission.users import User
from allsource.storage.model.chunks import CHUNK_RAW_MAX, pack_events, unpack_chunk
from allsource.storage.model.deletion.stored_errors import CRASHED
from allsource.storage.model.stream_names.groups import PARKED
from allsource.testing.node import MemoryNode
from tests.node.users import grant, listed, token_of, write_users
from tests.waiting import DEADLINE_S

PIN = "pin#471"
CONSUME = grant("consume", groups="g")
BLIND = {
    "operator": [grant("ops")],
    "restarter": [CONSUME],
    "neighbour": [CONSUME, grant("read", streams="order-*")],
}
READERS = {
    "support": [grant("ops"), grant("read", streams="card-*")],
    "tagged": [CONSUME, grant("read", tags="ada")],
    "auditor": [CONSUME, grant("read")],
}


@pytest.mark.parametrize(("poison", "attempts"), [("park", 1), ("stop", 1), ("stop", 10**6)])
async def test_only_readers_of_the_stream_see_an_error(servers, tmp_path, monkeypatch, poison, attempts):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 100_000)
    monkeypatch.setattr(retry_reports, "QUIET_S", 0.02)
    users = write_users(tmp_path / "users.yaml", *(listed(*one) for one in (BLIND | READERS).items()))
    with servers.in_thread(partitions=1, users_file=users) as node:
        async with node.client(timeout_s=DEADLINE_S) as client:
            await client.append("card-{ada}", NewEvent.json("Issued", PIN))

            @client.consumer("g", retry=Backoff(attempts), poison=poison)
            async def handle(event, context):
                raise ValueError(event.json())

            running = asyncio.create_task(handle.run())
            try:
                record = await record_with_pin(client)
                for name in BLIND | READERS:
                    await check(node, servers.are_nodes, name, record, poison == "park")
            finally:
                handle.stop()
                with suppress(HandlerFailed):
                    await running


@pytest.mark.parametrize(("poison", "attempts"), [("park", 1), ("stop", 1), ("stop", 10**6)])
async def test_the_error_at_a_notice_is_for_the_readers_of_its_stream(monkeypatch, poison, attempts):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 100_000)
    monkeypatch.setattr(retry_reports, "QUIET_S", 0.02)
    with MemoryNode(partitions=1) as node:
        async with node.client(timeout_s=DEADLINE_S) as client:
            await client.append("card-1", NewEvent.json("Issued"))
            await client.erase("card-1")

            @client.consumer("g", retry=Backoff(attempts), poison=poison, notices=True)
            async def handle(event, context):
                if event.stream != "card-1":
                    raise ValueError(PIN)

            running = asyncio.create_task(handle.run())
            try:
                record = await record_with_pin(client)
                page = await client._fetch(read := ReadStream(record.stream), StreamPage, DEADLINE_S)
            finally:
                handle.stop()
                with suppress(HandlerFailed):
                    await running
    for name, may_see in (("support", True), ("neighbour", False)):
        shown = []
        redacting(User(name, grants=tuple((BLIND | READERS)[name])), read, shown.append)(page)
        assert any(PIN.encode() in event.data for event in shown[0].events()) == may_see


async def record_with_pin(client):
    async with asyncio.timeout(DEADLINE_S):
        while True:
            async for event in client.scan(prefix="$"):
                if PIN.encode() in event.data:
                    return event
            await asyncio.sleep(0.02)


async def check(node, has_native_port, name, record, is_parked):
    token = token_of(name).text
    paths = [
        "/v1/groups/g/parked" if is_parked else "/v1/groups/g",
        f"/v1/streams/{record.stream.replace('/', '%2F')}/events",
        "/v1/partitions/0/events?prefix=$group/g/",
        *([f"/v1/ids/{UUID(bytes=record.id)}/events"] if name in ("operator", "support") else []),
    ]
    headers = {"Authorization": f"Bearer {token}"}
    async with httpx.AsyncClient(base_url=node.http, headers=headers, timeout=60, trust_env=False) as http:
        seen = [(await http.get(path)).raise_for_status().text for path in paths]
    if has_native_port:
        async with Client(node.address, secret=token, timeout_s=DEADLINE_S) as client:
            state = await client.group("g").state()
            seen.append(repr([await client.group("g").parked(), state.failures, state.retries]))
    for text in seen:
        assert "card-{ada}" in text, (name, text)
        assert (PIN in text) == (name in READERS), (name, text)


def test_a_full_chunk_keeps_its_records_and_their_crashes():
    links = [
        NewEvent.json(PARKED, {"stream": "card", "version": 1, "position": 1, "error": error})
        for error in [f"{PIN}: 3 {CRASHED}", *[PIN] * (CHUNK_RAW_MAX // 100)]
    ]
    chunk, replies = pack_events(links)[0], []
    second = ChunkSlice("$group/g/p", 1, 1, 0, 0, 1, 1, chunk)
    page = StreamPage(second.stream, 0, 1, 0, 0, 0, True, (second,))
    redacting(User("u", grants=(Grant(frozenset(["ops"])),)), ReadStream(page.stream), replies.append)(page)
    shown = [data for _, _, data, _, _ in unpack_chunk(replies[0].slices[0].chunk)]
    assert len(shown) == chunk.count
    assert CRASHED.encode() in shown[0]
    assert PIN.encode() not in b"".join(shown)
